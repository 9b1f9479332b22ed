"""The load that applications cause: many connections, spread over all nodes, with one unary request in flight on each.

The benchmarks in `compare` put many requests on each of a few connections, which hides whatever a node spends per
connection, and whether it batches across them.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from benchmarks import Json
from benchmarks.harness import Suite
from benchmarks.load import workloads
from benchmarks.suites.compare import compare_workload

COUNTS: Final = (1, 3, 12, 48, 384)
WORKLOADS: Final = {
    "puts": ("Puts", workloads.puts),
    "gets": ("Gets", workloads.gets),
    "txns": ("Transactions", workloads.transactions),
}


def describe_load(kind: str, connections: int) -> str:
    """Return the label of one of `WORKLOADS`."""
    return f"{WORKLOADS[kind][0]} from {connections} connection{'s' * (connections > 1)}"


def spread_load(kind: str, connections: int) -> Callable[[workloads.Runner], Awaitable[Json]]:
    """Return one of `WORKLOADS`, with one request in flight on each connection."""
    workload = partial(WORKLOADS[kind][1], in_flight=connections)
    return partial(workloads.over_all_nodes, workload, connections=connections)


SUITE: Final = Suite(
    "connections",
    "Compare with etcd under many connections that each have one request in flight.",
    {
        f"{kind}-{count}": compare_workload(describe_load(kind, count), spread_load(kind, count))
        for kind in WORKLOADS
        for count in COUNTS
    },
)
