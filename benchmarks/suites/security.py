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
    label: str, workload: Callable[[workloads.Runner], Awaitable[Json]], field: str = "per_second"
) -> Benchmark:
    """Return a benchmark that compares `field` of a workload's results, with and without security."""
    return Benchmark(
        lambda harness: harness.compare_clusters(_clusters(harness), workload),
        lambda data: [compare_rounds(label, data["secure"], data["plaintext"], field)],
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
    yield compare_samples(label, [data["secure"] / MB], [data["plaintext"] / MB], " MB")


SUITE: Final = Suite(
    "security",
    "Measure the cost of mutual TLS and access control.",
    {
        # Memory is measured first, while both clusters still hold the same data.
        "secure-memory": Benchmark(_measure_memory, _summarize_memory),
        "secure-failover": _compare("Write outage, leader killed", workloads.failover, "outage_ms"),
        "secure-put": _compare("Puts, 256 in flight", workloads.puts),
        "secure-get": _compare("Gets, 256 in flight", workloads.gets),
        "secure-txn": _compare("Transactions, 64 in flight", workloads.transactions),
        "secure-mixed": _compare("Mixed reads, writes and watches", workloads.mixed),
    },
)
