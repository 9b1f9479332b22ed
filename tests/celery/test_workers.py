"""Real `celery worker` processes, on an embedded store and on clusters."""

import itertools
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from celery import chord, exceptions, group
from kombu import Connection
from kvclient import Client, errors
from kvclient.celery import MessageRejected

from kvstore.state.store import Store
from tests.celery.application import new_app
from tests.e2e.clusters import run_cluster
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

SHORT_TTL_S = 3


class Deployment:
    """The application in this process, and workers for it."""

    def __init__(self, url: str, directory: Path, cleanup: ExitStack) -> None:
        self.app = cleanup.enter_context(new_app(url, set_as_current=False))
        self._url = url
        self._directory = directory
        self._cleanup = cleanup
        self._numbers = itertools.count(1)

    def task(self, name: str, *arguments, **keywords):
        return self.app.tasks[name].s(*arguments, **keywords)

    def starts(self) -> Counter:
        with suppress(FileNotFoundError):
            return Counter((self._directory / "starts").read_text().split())
        return Counter()

    def spawn(self, *arguments: str, ttl_s: float = WAIT_S) -> tuple[subprocess.Popen, Path]:
        """Start a command of `celery`, and return it with the path of its output."""
        log_path = self._directory / f"celery{next(self._numbers)}.log"
        settings = {"TEST_URL": self._url, "TEST_TTL_S": str(ttl_s), "PYTHONPATH": str(Path(__file__).parents[2])}
        command = [sys.executable, "-m", "celery", "-A", f"{__package__}.application", *arguments]
        with log_path.open("w") as log:
            process = subprocess.Popen(
                command, cwd=self._directory, env=os.environ | settings, stdout=log, stderr=log, start_new_session=True
            )
        self._cleanup.callback(lambda: print(log_path.read_text()))
        self._cleanup.callback(kill, process)
        return process, log_path

    def start_worker(self, name: str, *arguments: str, **options) -> subprocess.Popen:
        process, log_path = self.spawn("worker", "-n", f"{name}@test", "-l", "info", "-c", "1", *arguments, **options)
        block_until(lambda: f"{name}@test ready" in log_path.read_text() or process.poll() is not None)
        return process

    def ask(self, name: str, command: str):
        return getattr(self.app.control.inspect([f"{name}@test"], timeout=WAIT_S), command)()[f"{name}@test"]


def kill(process: subprocess.Popen) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def stop(process: subprocess.Popen) -> None:
    process.terminate()
    assert process.wait(WAIT_S) == 0


@contextmanager
def deploy(url: str, directory: Path) -> Iterator[Deployment]:
    with ExitStack() as cleanup:
        yield Deployment(url, directory, cleanup)


def check_features(site: Deployment) -> None:
    """Use Celery's features on a worker named "a" with one process or thread."""
    task = site.task

    def run(signature, **options):
        return signature.apply_async(**options).get(timeout=WAIT_S, interval=0.05)

    sent_at = time.monotonic()
    assert run(task("add", 1, 2), countdown=1) == 3
    assert time.monotonic() - sent_at >= 1
    assert run(task("third_time")) == 2
    assert run(task("add", 1, 2) | task("add", 3) | task("add", 4)) == 10
    assert run(group([task("add", number, 1) for number in range(3)], app=site.app)) == [1, 2, 3]
    inner = chord([task("add", 1), task("add", 2)], task("total"), app=site.app)
    assert run(chord([inner, task("fan_out", 4), task("add", 10)], task("total"), app=site.app)) == 19
    with pytest.raises(exceptions.BackendStoreError, match="rejected a result of 2,000,"):
        run(task("repeat", "x", 2_000_000))

    assert site.ask("a", "ping") == {"ok": "pong"}
    assert "secret" not in str(site.ask("a", "stats")) + str(site.ask("a", "conf")).replace("secret_key", "")
    site.app.control.cancel_consumer("celery", destination=["a@test"], reply=True, timeout=WAIT_S)
    task("note", "purged").delay()
    task("note", "purged").apply_async(countdown=3600, priority=5)
    assert site.app.control.purge() == 2
    results = [task("note", name).apply_async(priority=priority) for name, priority in [("low", 0), ("high", 9)]]
    site.app.control.add_consumer("celery", destination=["a@test"])
    assert [result.get(timeout=WAIT_S) for result in results] == ["low", "high"]
    assert [name for name in site.starts() if name != "tick"] == ["high", "low"]


def test_prefork_pool_and_beat_on_an_embedded_store(tmp_path):
    with deploy(f"kvstore://{tmp_path}/store", tmp_path) as site:
        worker = site.start_worker("a", "--max-tasks-per-child", "10")
        check_features(site)
        stop(worker)
        site.start_worker("b", "--beat")
        block_until(lambda: site.starts()["tick"] >= 2)


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_warm_shutdown_acknowledges_the_running_task_and_returns_the_others(url, client, tmp_path, pool):
    queue = client.queue("celery/queues/celery/0")
    with deploy(url, tmp_path) as site:
        worker = site.start_worker("a", "--pool", pool, "--without-mingle")
        running = site.task("note", "running", wait_for="release").delay()
        block_until(site.starts)
        site.task("note", "prefetched").delay()
        block_until(lambda: queue.stats().taken == 2)
        worker.terminate()
        block_until(lambda: "Warm shutdown" in (tmp_path / "celery1.log").read_text())
        (tmp_path / "release").touch()
        assert worker.wait(WAIT_S) == 0
        assert running.state == "SUCCESS"
        stats = queue.stats()
        assert (stats.taken, stats.waiting + site.starts()["prefetched"]) == (0, 1)


def test_tasks_that_run_or_wait_for_longer_than_the_ttl_run_once(url, client, tmp_path):
    queue = client.queue("celery/queues/celery/0")
    with deploy(url, tmp_path) as site:
        site.start_worker("a", "-c", "2", "--without-mingle", ttl_s=SHORT_TTL_S)
        long = site.task("note", "long", wait_for="release").delay()
        block_until(site.starts)
        site.task("note", "delayed").apply_async(countdown=2 * SHORT_TTL_S).get(timeout=WAIT_S)
        block_until(lambda: len(queue) == queue.stats().taken == 1)  # the claim is still being renewed
        (tmp_path / "release").touch()
        long.get(timeout=WAIT_S)
        block_until(lambda: not len(queue))
        assert site.starts() == {"long": 1, "delayed": 1}


def test_workers_start_and_drain_a_store_that_is_full(tmp_path):
    with (
        run_cluster(tmp_path / "cluster", nodes=1, flags=(f"--quota-backend-bytes={4 << 20}",)) as cluster,
        Client(cluster.endpoints, timeout=WAIT_S) as client,
        deploy(f"kvstore://{cluster.endpoint(1)}?timeout={WAIT_S}", tmp_path) as site,
    ):
        site.start_worker("elsewhere", "-c", "1", "-Q", "other")  # for the next worker to greet
        with suppress(MessageRejected):
            for number in itertools.count():
                site.task("note", f"{number}-" + "x" * 200_000).apply_async(ignore_result=True)
        assert client.maintenance.alarms()
        site.start_worker("late", "-c", "1")
        block_until(lambda: not len(client.queue("celery/queues/celery/0")))
        block_until(lambda: len(site.starts()) == number)
        client.maintenance.disarm(*client.maintenance.alarms())
        block_until(lambda: site.app.control.ping(["late@test"]))


def test_thread_pool_with_tls_and_a_login(tmp_path):
    with run_cluster(tmp_path / "cluster", nodes=1, secure=True) as cluster:
        with Client(cluster.endpoints, timeout=WAIT_S, **cluster.client_options) as root:
            root.auth.add_role("tasks")
            root.auth.grant_permission("tasks", "readwrite", "celery/", prefix=True)
            root.auth.add_user("app", "secret/@")
            root.auth.grant_role("app", "tasks")
        files = "&".join(f"{name}={path}" for name, path in cluster.client_options.items())
        location = f"{cluster.endpoints[0]}?{files}&timeout={WAIT_S}"
        with pytest.raises(errors.AuthenticationFailed):
            Connection(f"kvstores://app:wrong@{location}", connect_timeout=WAIT_S).connect()
        with deploy(f"kvstores://app:secret%2F%40@{location}", tmp_path) as site:
            worker = site.start_worker("a", "--pool", "threads")
            check_features(site)
            stop(worker)


def test_no_task_is_lost_when_the_leader_and_the_worker_are_killed(tmp_path):
    with (
        run_cluster(tmp_path / "cluster") as cluster,
        Client(cluster.endpoints, timeout=WAIT_S) as client,
        deploy(f"kvstore://{','.join(cluster.endpoints)}?timeout={WAIT_S}", tmp_path) as site,
    ):
        worker = site.start_worker("doomed", "-c", "2", ttl_s=SHORT_TTL_S)
        results = [site.task("note", "long", wait_for="release").delay()]
        block_until(lambda: site.starts()["long"])

        def send_through_a_leader_kill(first: int) -> None:
            leader = cluster.wait_settled()
            for number in range(first, first + 40):
                results.append(site.task("note", number).delay())
                if number == first + 20:
                    cluster.kill(leader)
            assert results[-1].get(timeout=WAIT_S) == first + 39
            cluster.restart(leader)

        send_through_a_leader_kill(0)
        block_until(lambda: site.app.control.ping(["doomed@test"]))
        kill(worker)
        site.app.control.revoke("unread mail")
        # After an election, an expired claim is extended by the TTL of the worker that finds it.
        worker = site.start_worker("heir", "-c", "2", ttl_s=WAIT_S / 3)
        block_until(lambda: site.starts()["long"] >= 2)
        long_starts = site.starts()["long"]
        send_through_a_leader_kill(40)
        (tmp_path / "release").touch()
        assert [result.get(timeout=WAIT_S) for result in results] == ["long", *range(80)]
        assert {site.starts()[str(number)] for number in range(40, 80)} == {1}
        assert site.starts()["long"] == long_starts

        block_until(lambda: not [row for row in client.scan("celery/", keys_only=True) if b"doomed" in row.key])
        stop(worker)
        stats = client.queue("celery/queues/celery/0").stats()
        assert (stats.waiting, stats.delayed, stats.taken, stats.failed) == (0, 0, 0, 0)


def test_revoked_task_does_not_run_after_a_rolling_restart(url, tmp_path):
    with deploy(url, tmp_path) as site:
        old = site.start_worker("old")
        signature = site.task("note", "revoked")
        result = signature.freeze()
        site.app.control.revoke(result.id)
        assert result.id in site.ask("old", "revoked")
        # Mingle waits only a second for answers, which a busy machine may miss.
        block_until(
            lambda: (new := site.start_worker("new")) and (result.id in site.ask("new", "revoked") or kill(new))
        )
        stop(old)
        result.forget()
        signature.delay()
        block_until(lambda: result.state == "REVOKED")
        assert not site.starts()


def test_idle_workers_cause_no_queue_steps(url, client, tmp_path, monkeypatch):
    commands, apply = [], Store.apply_in_steps

    def record(store, slot, batch, **options):
        commands.extend(entry.WhichOneof("command") for entry in (batch.entries if batch else ()))
        return apply(store, slot, batch, **options)

    with deploy(url, tmp_path) as site:
        site.start_worker("a", "-Q", "celery,other", "--task-events")
        assert site.task("add", 1).delay().get(timeout=WAIT_S) == 1
        block_until(lambda: not client.queue("celery/queues/celery/0").stats().taken)
        monkeypatch.setattr(Store, "apply_in_steps", record)
        time.sleep(5)  # two of the worker's heartbeats
        assert not {"txn", "put", "put_batch"} & set(commands)
        site.task("add", 1).delay()
        assert "txn" in commands


@pytest.mark.soak
def test_only_the_task_that_kills_its_worker_is_set_aside(url, client, tmp_path):
    queue = client.queue("celery/queues/celery/0")
    with deploy(url, tmp_path) as site:
        site.task("kill_worker").delay()
        results = [site.task("note", number).delay() for number in range(15)]
        for _ in range(12):
            worker = site.start_worker("a", "--prefetch-multiplier", "16", "--without-mingle", ttl_s=SHORT_TTL_S)
            block_until(lambda worker=worker: worker.poll() is not None or not len(queue))
            if not len(queue):
                break
        assert [result.get(timeout=WAIT_S) for result in results] == list(range(15))
        assert (len(queue), queue.stats().failed) == (0, 1)
