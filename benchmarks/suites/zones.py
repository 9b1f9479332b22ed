"""The workloads of `connections` where clusters usually run: in three zones of a region, on network disks.

A proxy delays the traffic between nodes, and strace delays their syncs. Both take processor time, and not equally from
both stores, so the *control* runs through them too, with no delay.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final

from benchmarks import Json
from benchmarks.harness import Benchmark, Row, Suite, compare_rounds
from benchmarks.load import workloads
from benchmarks.suites.connections import WORKLOADS, describe_load, spread_load

_COUNTS: Final = (1, 12, 48, 384)
_REQUIRES: Final = ("etcd", "strace")
_ZONES: Final = {"round_trip_ms": 1, "sync_delay_ms": 2}
_SLOW_DISKS: Final = {"round_trip_ms": 1, "sync_delay_ms": 4}
_CONTROL: Final = {"round_trip_ms": 0, "sync_delay_ms": 0}


def _compare_rate(kind: str, connections: int, delays: Json) -> Benchmark:
    return Benchmark(
        lambda harness: harness.compare_clusters(harness.shared_stores(**delays), spread_load(kind, connections)),
        lambda data: [compare_rounds(describe_load(kind, connections), data["kvstore"], data["etcd"])],
        _REQUIRES,
    )


def _compare_gets_beside_puts(delays: Json) -> Benchmark:
    workload = partial(workloads.gets_beside_puts, readers=3, writers=12)

    def summarize(data: Json) -> Iterator[Row]:
        label = "Gets from 3 connections, beside puts from 12"
        yield compare_rounds(label, data["kvstore"], data["etcd"])
        ours, theirs = ([result["puts"] for result in data[store]] for store in ("kvstore", "etcd"))
        yield compare_rounds("Those puts", ours, theirs)

    return Benchmark(
        lambda harness: harness.compare_clusters(harness.shared_stores(**delays), workload), summarize, _REQUIRES
    )


def _sweep(name: str, delays: Json) -> dict[str, Benchmark]:
    return {f"{name}-{kind}-{count}": _compare_rate(kind, count, delays) for kind in WORKLOADS for count in _COUNTS}


SUITE: Final = Suite(
    "zones",
    "Compare with etcd between zones: syncs are 2 ms slower, and nodes 1 ms apart.",
    # Consecutive benchmarks with equal delays share their clusters.
    {
        **_sweep("zones", _ZONES),
        "zones-beside": _compare_gets_beside_puts(_ZONES),
        "sync-4ms-beside": _compare_gets_beside_puts(_SLOW_DISKS),
        **_sweep("control", _CONTROL),
        "control-beside": _compare_gets_beside_puts(_CONTROL),
    },
)
