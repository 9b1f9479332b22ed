"""Smoke runs of every benchmark at tiny sizes, and the checks in their workloads."""

import json
import re
import sys
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
from kvclient import Client
from kvproto.etcd.rpc_pb2 import PutRequest

from benchmarks import BenchmarkError
from benchmarks.clusters import KvStoreCluster
from benchmarks.harness import Harness, SharedClusters
from benchmarks.load import workloads
from benchmarks.settings import Settings
from benchmarks.suites import SUITES

TINY = Settings(
    rounds=1,
    seconds=0.2,
    warmup_s=0.1,
    settle_s=0.0,  # pause between the phases of a benchmark
    idle_s=0.2,  # how long idle CPU usage is sampled
    flood_s=1.0,
    compaction_s=0.6,
    keys=100,
    listed_keys=600,  # keys under "objects/", which the range benchmarks read
    bulk_keys=150,  # keys per bulk load or range delete
    large_key_count=1_000,  # size of the large key space
    store_gigabytes=0.003,
    fleet_divisor=100,
    fleet_ttl_s=3,
)


def one_of_each_kind() -> list[object]:
    """Leave out the benchmarks that differ from another only in a size, or in the flood. One is a regression test."""
    kinds = {}
    for suite in SUITES:
        for name, benchmark in suite.benchmarks.items():
            marks = () if name == "commits" else pytest.mark.release("benchmarks")
            kinds.setdefault(re.sub(r"-\d.*|(?<=^flood)-.*", "-N", name), pytest.param(benchmark, id=name, marks=marks))
    return list(kinds.values())


@pytest.mark.slow
@pytest.mark.e2e
@pytest.mark.parametrize("benchmark", one_of_each_kind())
def test_benchmark_produces_rows(benchmark, tmp_path: Path) -> None:
    if missing := benchmark.missing_requirements(TINY):
        pytest.skip(f"not installed: {', '.join(missing)}")
    with SharedClusters() as shared, Harness(TINY, tmp_path, shared, show_progress=print) as harness:
        data = benchmark.measure(harness)
    rows = list(benchmark.summarize(json.loads(json.dumps(data))))
    assert rows
    assert not [row for row in rows if "nan" in row.value or "unfinished" in row.value]


@pytest.mark.slow
@pytest.mark.e2e
def test_workloads_accept_right_and_reject_wrong_responses(tmp_path: Path) -> None:
    with SharedClusters() as shared, Harness(TINY, tmp_path, shared, show_progress=print) as harness:
        cluster = harness.start_cluster(KvStoreCluster, nodes=1)
        for workload in (workloads.gets, workloads.mixed, workloads.watch_replay, workloads.large_puts):
            assert workloads.run(workload, cluster, TINY)["per_second"] > 0
        with Client(cluster.endpoint(1)) as client:
            # Delete keys that the single-key, paginated and count-only reads below expect to find.
            client.delete("key-", prefix=True)
            client.delete("objects/000000599")
        for workload in (workloads.gets, workloads.pages, workloads.counts):
            with pytest.raises(BenchmarkError, match="wrong response"):
                workloads.run(workload, cluster, TINY)
        with pytest.raises(BenchmarkError, match="key is not provided"):
            workloads.run(lambda runner: runner.channels[0].call("KV/Put", PutRequest()), cluster, TINY)


@pytest.mark.slow
@pytest.mark.e2e
def test_each_build_gets_its_own_shared_cluster(tmp_path: Path) -> None:
    settings = replace(TINY, baseline=str(Path(sys.executable).with_name("kv-server")))
    with SharedClusters() as shared:
        for is_baseline in (False, True):
            with Harness(settings, tmp_path, shared, show_progress=print, is_baseline=is_baseline) as harness:
                server = psutil.Process(harness.shared_cluster(KvStoreCluster).pid(1))
                assert (settings.baseline in server.cmdline()) == is_baseline
