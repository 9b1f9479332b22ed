"""Benchmarks of a large key space: reads, memory and restart time against etcd."""

import time
from collections.abc import Iterator
from functools import partial
from typing import Final

from benchmarks import Json
from benchmarks.clusters import Cluster
from benchmarks.harness import MB, Benchmark, Harness, Row, Suite, compare_rounds, compare_samples
from benchmarks.load import workloads
from benchmarks.suites.compare import compare_workload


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


SUITE: Final = Suite(
    "keys",
    "Compare with etcd at 1,000,000 keys.",
    {
        # Paginated range reads that start at random keys.
        "uncached-page": compare_workload("Pages over 1,000,000 keys", workloads.uncached_pages),
        "footprint": Benchmark(_measure_footprint, _summarize_footprint, requires=("etcd",)),
    },
)
