"""The load that applications cause: many connections, spread over all nodes, with one unary request in flight on each.

The benchmarks in `compare` put many requests on each of a few connections, which hides whatever a node spends per
connection, and whether it batches across them.
"""

from functools import partial
from typing import Final

from benchmarks.harness import Suite
from benchmarks.load import workloads
from benchmarks.suites.compare import compare_workload

_WORKLOADS: Final = {
    "puts": ("Puts", workloads.puts),
    "gets": ("Gets", workloads.gets),
    "txns": ("Transactions", workloads.transactions),
}

SUITE: Final = Suite(
    "connections",
    "Compare with etcd under many connections that each have one request in flight.",
    {
        f"{name}-{connections}": compare_workload(
            f"{label} from {connections} connection{'s' * (connections > 1)}",
            partial(workloads.over_all_nodes, partial(workload, in_flight=connections), connections=connections),
        )
        for name, (label, workload) in _WORKLOADS.items()
        for connections in (1, 3, 12, 48, 384)
    },
    takes_baseline=True,
)
