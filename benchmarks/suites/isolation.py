"""Benchmarks of what a bystander notices while one caller floods the leader, in kvstore and in etcd."""

from collections.abc import Iterator
from functools import partial
from typing import Final, cast

from benchmarks import Json
from benchmarks.clusters import Cluster
from benchmarks.harness import MB, Benchmark, Harness, Row, Suite
from benchmarks.isolation import bystander
from benchmarks.isolation.clusters import (
    PasswordBaselineCluster,
    PasswordCluster,
    PasswordEtcdCluster,
    PasswordKvStoreCluster,
)
from benchmarks.isolation.floods import FLOODS

_FAILURES: Final = {
    "elections": "elections",
    "lost_locks": "lost locks",
    "failed_probes": "failed probes",
    "failed_puts": "failed puts",
    "failed_logins": "failed logins",
}


def _measure(flood: str, harness: Harness) -> Json:
    results, flood_s = {}, harness.settings.flood_s
    baselines = [PasswordBaselineCluster] if harness.settings.baseline else []
    stores: list[type[Cluster]] = [PasswordKvStoreCluster, *baselines, PasswordEtcdCluster]
    for store in stores:
        harness.show_progress(f"{flood}: {store.name}")
        cluster = cast("PasswordCluster", harness.shared_cluster(store))
        results[store.name] = bystander.measure(cluster, flood, quiet_s=flood_s / 6, flood_s=flood_s)
    return results


def _summarize(flood: str, data: Json) -> Iterator[Row]:
    ours, theirs = data["kvstore"], data["etcd"]
    latencies = (f"{one['p99_ms']:,.0f} ms (quiet: {one['quiet_p99_ms']:,.0f})" for one in (ours, theirs))
    label = f"{FLOODS[flood].description}: p99 of the bystander's puts"
    yield Row(label, " vs ".join(latencies))
    failures = [
        ", ".join(f"{words}: {one[field]}" for field, words in _FAILURES.items() if one[field]) or "none"
        for one in (ours, theirs)
    ]
    yield Row("Failures", " vs ".join(failures))
    yield Row("Memory growth", " vs ".join(f"{one['memory_growth_bytes'] / MB:,.0f} MB" for one in (ours, theirs)))


SUITE: Final = Suite(
    "isolation",
    "Compare with etcd what a bystander notices while one caller floods the leader.",
    {
        f"flood-{name}": Benchmark(partial(_measure, name), partial(_summarize, name), requires=("etcd",))
        for name in FLOODS
    },
)
