"""The load that applications cause: many connections, spread over all nodes, with one unary request in flight on each.

The benchmarks in `compare` put many requests on each of a few connections, which hides whatever a node spends per
connection, and whether it batches across them.
"""

from functools import partial
from typing import Final

from benchmarks.harness import Suite
from benchmarks.load import workloads
from benchmarks.suites.compare import compare_workload

COUNTS: Final = (1, 3, 12, 48, 384)
WORKLOADS: Final = {  # the label, the workload, and the target for each count as a ratio to etcd
    "puts": ("Puts", workloads.puts, (0.8, 0.8, 1, 1.2, 1.4)),
    "gets": ("Gets", workloads.gets, (1.2, 1.2, 1.2, 1.1, 1.1)),
    "txns": ("Transactions", workloads.transactions, (0.7, 0.7, 0.9, 0.9, 0.9)),
}

SUITE: Final = Suite(
    "connections",
    "Compare with etcd under many connections that each have one request in flight.",
    {
        f"{name}-{connections}": compare_workload(
            f"{label} from {connections} connection{'s' * (connections > 1)}",
            partial(workloads.over_all_nodes, partial(workload, in_flight=connections), connections=connections),
            target,
        )
        for name, (label, workload, targets) in WORKLOADS.items()
        for connections, target in zip(COUNTS, targets, strict=True)
    },
)
