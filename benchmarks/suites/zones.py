"""The workloads of `connections` where clusters usually run: in three zones of a region, on network disks.

A proxy delays the traffic between nodes, and strace delays their syncs. Both take processor time, and more from etcd.
"""

from typing import Final

from benchmarks.harness import Benchmark, Suite, compare_rounds
from benchmarks.suites.connections import WORKLOADS, describe_load, spread_load

COUNTS: Final = (1, 12, 384)


def _compare_rate(kind: str, connections: int) -> Benchmark:
    return Benchmark(
        lambda harness: harness.compare_clusters(
            harness.shared_stores(round_trip_ms=1, sync_delay_ms=2), spread_load(kind, connections)
        ),
        lambda data: [compare_rounds(describe_load(kind, connections), data["kvstore"], data["etcd"])],
        requires=("etcd", "strace"),
    )


SUITE: Final = Suite(
    "zones",
    "Compare with etcd between zones: syncs are 2 ms slower, and nodes 1 ms apart.",
    {f"zones-{kind}-{count}": _compare_rate(kind, count) for kind in WORKLOADS for count in COUNTS},
)
