"""The geometric means of the suite `interfaces`, and the checks in its jobs."""

import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from kvclient import Client

from benchmarks import BenchmarkError, report
from benchmarks.clusters import KvStoreCluster
from benchmarks.harness import Harness, SharedClusters
from benchmarks.interfaces import grpc_api, jobs, json_api, libraries, shell
from benchmarks.load import workloads
from benchmarks.settings import Settings
from benchmarks.suites import interfaces

BRIEF = Settings(rounds=1, seconds=0.01, warmup_s=0.0)


def result(**times_ms: float) -> dict[str, Any]:
    return report.describe_run(BRIEF, []) | {"data": {store: [{"mean_ms": ms}] for store, ms in times_ms.items()}}


def test_each_interface_has_its_own_geometric_mean() -> None:
    results = {
        "via-script-puts-50": result(kvstore=8, etcd=1, baseline=8),
        "via-script-gets-50": result(kvstore=1, etcd=2, baseline=4),
        "via-shell-put": result(kvstore=10, etcd=1),
    }

    table = report.format_means(interfaces.SUITE, results)

    assert "| Shell scripts | 2 | 2.00× | 50 puts in a script: 8.00× | 0.50× |" in table
    assert "| Single shell commands | 1 of 7 | 10.00× |" in table
    assert "gRPC" not in table
    for path, render in ((report.PAGE, report.render_page), (report.TABLES, report.render_tables)):
        assert "| Shell scripts | 2 | 2.00× |" in render(path.read_text(encoding="utf-8"), results)


def test_results_name_their_interpreter() -> None:
    saved = result(kvstore=1, etcd=1)

    assert sys.version in saved["interpreter"]
    assert sys.version.split()[0] in report.format_table(interfaces.SUITE, {"via-grpc-put": saved})


@pytest.mark.slow
@pytest.mark.e2e
def test_jobs_accept_right_and_reject_wrong_results(tmp_path: Path) -> None:
    with SharedClusters() as shared, Harness(BRIEF, tmp_path, shared, show_progress=print) as harness:
        cluster = harness.start_cluster(KvStoreCluster, nodes=1)

        def run(job: jobs.Job[Any], connect: jobs.Connect[Any]) -> float:
            return workloads.run(partial(jobs.time_job, job, connect), cluster, BRIEF)["mean_ms"]

        reads = [(shell.get("", 100), shell.connect)]
        for interface in (grpc_api, json_api, libraries):
            reads += [(job, interface.connect) for job in (jobs.get(""), jobs.read_range(100), jobs.get_all(100))]
            assert run(jobs.put_to_event(""), interface.connect) > 0
        assert all(run(*read) > 0 for read in reads)

        with Client(cluster.endpoint(1)) as client:
            client.delete("jobs/", prefix=True)
        for read in reads:
            with pytest.raises(BenchmarkError, match="wrong response"):
                run(*read)
        with pytest.raises(BenchmarkError, match="wrong response"):
            run(replace(jobs.put(""), revisions=2), grpc_api.connect)
