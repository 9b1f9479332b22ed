"""Celery on kvstore against Celery on a Redis that syncs every write. One process sends, and a worker with two runs."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from kvclient import Client

import kvstore
from benchmarks import Json
from benchmarks.harness import Benchmark, Harness, Row, Suite, compare_rounds
from benchmarks.suites.embedded import start_redis

_APP: Final = "benchmarks.celery_app"
_ROUND_FACTOR: Final = 3  # a round ends with a backlog to drain, so it needs longer than one of single calls
_TIMEOUT_S: Final = 300


def _new_directory(harness: Harness) -> Path:
    return Path(harness.enter_context(tempfile.TemporaryDirectory(dir=harness.scratch))).absolute()


def _start_worker(harness: Harness, url: str) -> Callable[[str], Json]:
    """Start a worker, and return a function that measures a task's rate."""
    directory = _new_directory(harness)
    settings = {"CELERY_BROKER_URL": url, "CELERY_RESULT_BACKEND": url, "PYTHONPATH": str(Path(__file__).parents[2])}
    environment = {**os.environ, **settings}
    log = harness.enter_context((directory / "worker.log").open("w"))
    command = [sys.executable, "-m", "celery", "-A", _APP, "worker", "--concurrency", "2"]
    worker = subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)
    harness.callback(harness.enter_context(worker).terminate)

    def measure(task: str) -> Json:
        command = [sys.executable, "-m", _APP, task, str(_ROUND_FACTOR * harness.settings.seconds)]
        rate = subprocess.check_output(command, cwd=directory, env=environment, timeout=_TIMEOUT_S)
        return {"per_second": float(rate)}

    return measure


def _start_embedded(harness: Harness) -> tuple[str, Client[bytes]]:
    directory = _new_directory(harness) / "store"
    return f"kvstore://{directory}", harness.enter_context(kvstore.open(directory))


def _start_cluster(harness: Harness) -> tuple[str, Client[bytes]]:
    endpoints = ",".join(harness.start_cluster().endpoints_leader_first())
    return f"kvstore://{endpoints}", harness.enter_context(Client(endpoints))


def _compare(label: str, start: Callable[[Harness], tuple[str, Client[bytes]]], target_ratio_min: float) -> Benchmark:
    def measure(harness: Harness) -> Json:
        url, client = start(harness)
        redis_socket = start_redis(harness, _new_directory(harness)).get_connection_kwargs()["path"]
        urls = {"kvstore": url, "redis": f"redis+socket://{redis_socket}"}
        workers = {name: _start_worker(harness, url) for name, url in urls.items()}
        data: Json = {
            task: harness.run_alternating({name: partial(run, task) for name, run in workers.items()})
            for task in ("no-op", "no-op-with-result")
        }
        time.sleep(max(1, harness.settings.settle_s))  # for the last acknowledgements and results
        before = client.put("idle", "").revision
        time.sleep(harness.settings.idle_s)
        return {**data, "idle_revisions": client.put("idle", "").revision - before - 1}

    def summarize(data: Json) -> Iterator[Row]:
        plain, with_result, idle = data["no-op"], data["no-op-with-result"], data["idle_revisions"]
        yield compare_rounds(
            f"No-op tasks, {label}", plain["kvstore"], plain["redis"], target_ratio_min=target_ratio_min
        )
        yield compare_rounds("The same with stored results", with_result["kvstore"], with_result["redis"])
        yield Row("Revisions that an idle worker adds", str(idle), target="0", meets_target=idle == 0)

    return Benchmark(measure, summarize, requires=("redis-server", "redis", "celery"), takes_baseline=False)


SUITE: Final = Suite(
    "celery",
    "Compare Celery's rate of tasks on kvstore and on Redis.",
    {
        "celery-embedded": _compare("embedded", _start_embedded, target_ratio_min=0.8),
        "celery-cluster": _compare("three nodes", _start_cluster, target_ratio_min=0.6),
    },
)
