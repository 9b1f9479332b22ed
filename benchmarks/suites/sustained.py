"""Minutes of writes to a store that compacts its history, and so has to delete old rows while it adds new ones.

The other suites are over before the first compaction. Here each store runs alone on a new cluster, one after the other,
because a store goes on deleting rows after its load has stopped.
"""

from collections.abc import Callable, Iterator
from functools import partial
from statistics import mean, median
from typing import Final

from benchmarks import Json
from benchmarks.clusters import Cluster
from benchmarks.harness import MB, Benchmark, Harness, Row, Suite, compare_samples
from benchmarks.load import workloads

_CONNECTIONS: Final = 48
_VALUE_BYTES: Final = 1000
_PERIODS_PER_COMPACTION: Final = 3
# The first compaction comes after two intervals. The figures in the tables cover only the time after it.
WARMUP_PERIODS: Final = 2 * _PERIODS_PER_COMPACTION


def series(data: Json, store: str, field: str) -> list[float]:
    """Return one figure, such as `p99_ms`, for each period of a store's run."""
    return [period[field] for period in data[store]["periods"]]


def _sustained(label: str, *, keys: int, intervals: int, delete_share: float = 0.0) -> Benchmark:
    """Return a benchmark whose runs last `intervals` times the interval between two compactions."""

    def run(harness: Harness, store: type[Cluster]) -> Json:
        harness.show_progress(store.name)
        settings = harness.settings
        workload = partial(
            workloads.sustained_writes,
            data=workloads.Dataset(b"key-", min(keys, settings.large_key_count), _VALUE_BYTES),
            delete_share=delete_share,
            periods=intervals * _PERIODS_PER_COMPACTION,
            period_s=settings.compaction_s / _PERIODS_PER_COMPACTION,
            periods_per_compaction=_PERIODS_PER_COMPACTION,
        )
        cluster = harness.start_cluster(store)
        result = workloads.run(partial(workloads.over_all_nodes, workload, connections=_CONNECTIONS), cluster, settings)
        cluster.stop()
        return result

    def measure(harness: Harness) -> Json:
        return {store.name: run(harness, store) for store in harness.stores}

    def summarize(data: Json) -> Iterator[Row]:
        def compare(row_label: str, field: str, combine: Callable[[list[float]], float], unit: str) -> Row:
            ours, theirs = (combine(series(data, store, field)[WARMUP_PERIODS:]) for store in ("kvstore", "etcd"))
            return compare_samples(row_label, [ours], [theirs], unit)

        yield compare(label, "per_second", mean, "/s")
        yield compare("Its p99 latency in the median period", "p99_ms", median, " ms")
        yield compare("Its p99 latency in the worst period", "p99_ms", max, " ms")
        yield compare("Its largest data directory", "disk_bytes", lambda sizes: max(sizes) / MB, " MB")

    return Benchmark(measure, summarize, requires=("etcd",))


SUITE: Final = Suite(
    "sustained",
    "Compare with etcd under minutes of writes, while the history is compacted every minute.",
    {
        "sustained-puts": _sustained("Sustained puts of 1 kB to 200,000 keys", keys=200_000, intervals=7),
        "sustained-deletes": _sustained(
            "The same, but a quarter of the requests are deletes", keys=200_000, intervals=4, delete_share=0.25
        ),
        "sustained-hot-keys": _sustained("Sustained puts of 1 kB to 100 keys", keys=100, intervals=4),
    },
)
