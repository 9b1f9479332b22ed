"""Benchmarks of kvstore with mutual TLS and access control, against kvstore without either."""

from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from benchmarks import Json
from benchmarks.clusters import Cluster, KvStoreCluster, SecureKvStoreCluster
from benchmarks.harness import MB, Benchmark, Harness, Row, Suite, compare_rounds, compare_samples
from benchmarks.load import workloads


def _clusters(harness: Harness) -> dict[str, Cluster]:
    return {"secure": harness.shared_cluster(SecureKvStoreCluster), "plaintext": harness.shared_cluster(KvStoreCluster)}


def _compare(
    label: str, workload: Callable[[workloads.Runner], Awaitable[Json]], field: str, **ratio_bounds: float
) -> Benchmark:
    """Return a benchmark whose target is a bound on the secure-to-plaintext ratio of the result's `field`.

    The workload runs for several rounds on each cluster, and each round gives one result.
    """
    return Benchmark(
        lambda harness: harness.compare_clusters(_clusters(harness), workload),
        lambda data: [compare_rounds(label, data["secure"], data["plaintext"], field, **ratio_bounds)],
    )


def _measure_memory(harness: Harness) -> Json:
    clusters = _clusters(harness)
    key_count = harness.settings.listed_keys  # as many keys as the range benchmarks read
    for cluster in clusters.values():
        harness.write_keys(cluster, key_count)
    rss_bytes = {name: max(cluster.rss_bytes().values()) for name, cluster in clusters.items()}
    return {"keys": key_count, **rss_bytes}


def _summarize_memory(data: Json) -> Iterator[Row]:
    label = f"Memory, {data['keys']:,} keys"
    yield compare_samples(label, [data["secure"] / MB], [data["plaintext"] / MB], " MB", target_ratio_max=1.2)


SUITE: Final = Suite(
    "security",
    "Measure the cost of mutual TLS and access control.",
    {
        # Memory is measured first, while both clusters still hold the same data.
        "secure-memory": Benchmark(_measure_memory, _summarize_memory),
        "secure-failover": _compare("Write outage, leader killed", workloads.failover, "outage_ms", target_ratio_max=2),
        "secure-put": _compare("Puts, 256 in flight", workloads.puts, "per_second", target_ratio_min=0.8),
        "secure-get": _compare("Gets, 256 in flight", workloads.gets, "per_second", target_ratio_min=0.8),
        "secure-txn": _compare(
            "Transactions, 64 in flight", workloads.transactions, "per_second", target_ratio_min=0.8
        ),
        "secure-mixed": _compare(
            "Mixed reads, writes and watches", workloads.mixed, "per_second", target_ratio_min=0.8
        ),
    },
)
