"""Benchmarks of large key spaces: reads, memory and restart time against etcd, and puts as the key space grows."""

import time
from collections.abc import Iterator
from functools import partial
from typing import Final

from kvclient import Client

from benchmarks import Json
from benchmarks.clusters import Cluster, EtcdCluster, KvStoreCluster
from benchmarks.harness import MB, Benchmark, Harness, Row, Suite, compare_rounds, compare_samples
from benchmarks.load import workloads
from benchmarks.suites.compare import compare_workload
from kvstore.admin.import_etcd import import_etcd


def _measure_footprint(harness: Harness) -> Json:
    settings, stores = harness.settings, harness.shared_stores()
    data = workloads.default_dataset(settings, settings.large_key_count)
    for cluster in stores.values():
        workloads.run(lambda runner: runner.write_missing_keys(data), cluster, settings)
    time.sleep(settings.settle_s)  # Let the clusters become idle.
    return {
        "keys": data.count,
        "rss_bytes": {name: max(cluster.rss_bytes().values()) for name, cluster in stores.items()},
        "disk_bytes": {name: max(cluster.disk_bytes().values()) for name, cluster in stores.items()},
        **harness.run_alternating({name: partial(_restart_follower, cluster) for name, cluster in stores.items()}),
    }


def _restart_follower(cluster: Cluster) -> Json:
    """Kill a follower, and measure the time from its restart until it serves a linearizable read."""
    node_id = cluster.find_follower()
    cluster.kill(node_id)
    start = time.monotonic()
    cluster.restart(node_id)
    cluster.wait_serving(node_id, read_timeout_s=0.1)  # Retry often, so that the measured time is precise.
    return {"restart_ms": (time.monotonic() - start) * 1000}


def _summarize_footprint(data: Json) -> Iterator[Row]:
    size = f"{data['keys']:,} keys"
    for label, field in (("Memory", "rss_bytes"), ("Disk space", "disk_bytes")):
        kvstore, etcd = ([data[field][store] / MB] for store in ("kvstore", "etcd"))
        yield compare_samples(f"{label}, {size}", kvstore, etcd, " MB")
    yield compare_rounds(f"Restart time, {size}", data["kvstore"], data["etcd"], "restart_ms")


def _compare_sizes(factor: float) -> Benchmark:
    """Return a benchmark that compares put throughput in a large and a small key space.

    The large one has `factor * settings.large_key_count` keys, and the small one has `settings.keys`.
    """

    def measure(harness: Harness) -> Json:
        settings = harness.settings
        keys = round(factor * settings.large_key_count)
        # Other benchmarks fill the shared cluster with `large_key_count` keys, so smaller sizes need a new one.
        large = harness.shared_cluster(KvStoreCluster) if factor >= 1 else harness.start_cluster()
        variants = {
            "large": partial(workloads.run, partial(workloads.puts, keys=keys), large, settings),
            "small": partial(workloads.run, workloads.puts, harness.start_cluster(), settings),
        }
        rounds = harness.run_alternating(variants)
        return {"keys": keys, "small_keys": settings.keys, "rss_bytes": max(large.rss_bytes().values()), **rounds}

    def summarize(data: Json) -> Iterator[Row]:
        label = f"Puts, {data['keys']:,} keys ({data['rss_bytes'] / MB:,.0f} MB of memory) vs {data['small_keys']:,}"
        yield compare_rounds(label, data["large"], data["small"])

    return Benchmark(measure, summarize)


def _measure_import(harness: Harness) -> Json:
    """Measure what `kv-admin import-etcd` costs the etcd that it reads, at three sizes."""
    etcd, backup, sizes = harness.start_cluster(EtcdCluster, nodes=1), harness.scratch / "imported.db", []
    for factor in (1, 4, 8):
        harness.write_keys(etcd, factor * harness.settings.bulk_keys)
        cpu_before_s = etcd.total_cpu_seconds()
        with Client(etcd.endpoint(1)) as client:
            keys = import_etcd(client, backup).keys
        sizes.append({"keys": keys, "etcd_cpu_s": etcd.total_cpu_seconds() - cpu_before_s})
        backup.unlink()
    return {"sizes": sizes}


def _summarize_import(data: Json) -> Iterator[Row]:
    for size in data["sizes"]:
        keys, cpu_s = size["keys"], size["etcd_cpu_s"]
        yield Row(
            f"etcd's CPU time for `import-etcd`, {keys:,} keys", f"{cpu_s:.1f} s: {cpu_s / keys * 1e6:.0f} µs a key"
        )


SUITE: Final = Suite(
    "keys",
    "Measure key spaces of up to 5,000,000 keys.",
    {
        # Paginated range reads that start at random keys.
        "uncached-page": compare_workload("Pages over 1,000,000 keys", workloads.uncached_pages),
        "footprint": Benchmark(_measure_footprint, _summarize_footprint, requires=("etcd",)),
        "keys-10k": _compare_sizes(factor=0.01),
        "keys-100k": _compare_sizes(factor=0.1),
        "keys-1m": _compare_sizes(factor=1),
        "keys-5m": _compare_sizes(factor=5),
        "import": Benchmark(_measure_import, _summarize_import, requires=("etcd",), takes_baseline=False),
    },
)
