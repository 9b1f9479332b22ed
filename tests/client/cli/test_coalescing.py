"""`kv-client watch --coalesce`: few runs, and always one after the last change."""

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from kvcli.common import ExitCode
from kvclient import Client
from kvclient.shared.backoff import BACKGROUND_PATIENCE_S

from kvstore.admin.restore import restore
from tests.client.cli.runner import COMMAND, error_line
from tests.client.servers import unused_endpoint
from tests.e2e.clusters import connect, retry, run_cluster
from tests.waiting import WAIT_S, block_until

pytestmark = pytest.mark.slow


class Watcher:
    """A watch whose command records its revision, and then waits for the test to give it an exit code."""

    def __init__(self, directory: Path, endpoint: str, *arguments: str) -> None:
        self._runs, self._errors = directory / "runs", directory / "errors"
        self._runs.touch()
        self._seen_runs = 0
        os.mkfifo(directory / "codes")
        self._codes = os.open(directory / "codes", os.O_RDWR)
        script = "echo $KV_EVENT_REVISION >> runs; read code < codes; exit $code"
        options = ["--endpoints", endpoint, "--timeout", str(WAIT_S), "--coalesce"]
        with self._errors.open("w") as errors:
            command = [*COMMAND, "watch", *options, *arguments, "--", "sh", "-c", script]
            self.process = subprocess.Popen(command, cwd=directory, stderr=errors, start_new_session=True)

    def __enter__(self) -> "Watcher":
        return self

    def __exit__(self, *_: object) -> None:
        self.process.terminate()
        self.process.wait(WAIT_S)
        os.close(self._codes)
        print(self.errors())

    def next_run(self) -> int:
        """Wait until the next run has started, and return its revision."""
        block_until(lambda: self._runs.read_text().count("\n") > self._seen_runs)
        self._seen_runs += 1
        return int(self._runs.read_text().split()[self._seen_runs - 1])

    def end_run(self, code: int = 0) -> None:
        os.write(self._codes, b"%d\n" % code)

    def errors(self) -> str:
        return self._errors.read_text()

    @contextmanager
    def paused(self) -> Iterator[None]:
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)


@pytest.fixture(
    params=["kvstore", pytest.param("etcd", marks=[pytest.mark.needs("etcd"), pytest.mark.release("parity")])]
)
def node(request, tmp_path):
    """Start a cluster of one process."""
    if request.param == "etcd":
        yield request.getfixturevalue("real_etcd")
    else:
        with run_cluster(tmp_path / "cluster", nodes=1) as cluster:
            yield cluster


def put(node, key: str, value: str = "") -> int:
    with connect(node) as client:
        return retry(client.put, key, value).revision


@pytest.mark.long
@pytest.mark.parametrize("keys", [["app/k"], ["--prefix", "app/"], ["--prefix", ""]], ids=" ".join)
def test_changes_during_a_run_cause_one_more(endpoint, tmp_path, keys):
    with Client(endpoint, timeout=WAIT_S) as client, Watcher(tmp_path, endpoint, *keys) as watcher:
        watcher.next_run()  # although there are no keys
        for number in range(30):
            last = client.put("app/k", str(number)).revision
        client.maintenance.compact(last)
        watcher.end_run()
        assert watcher.next_run() == last
        client.put("app/k", "")
        deleted = client.delete("app/k").revision
        watcher.end_run()
        assert watcher.next_run() == deleted

        client.put("app/k", "the run may have read this")
        deleted = client.delete("app/k").revision
        watcher.end_run()
        assert watcher.next_run() == deleted


def test_failed_run_is_repeated_with_growing_pauses(endpoint, tmp_path):
    with Client(endpoint, timeout=WAIT_S) as client, Watcher(tmp_path, endpoint, "k") as watcher:
        for code in (7, 7, 7, 7, 7, 0):
            watcher.next_run()
            watcher.end_run(code)
        revision = client.put("k", "").revision
        assert watcher.next_run() == revision
        watcher.end_run(7)
        watcher.next_run()
        *pauses_s, after_success_s = map(float, re.findall(r"with 7\D+([\d.]+) s", watcher.errors()))
        assert len(pauses_s) == 5
        assert pauses_s[-1] > 4 * max(pauses_s[0], after_success_s)


def test_run_follows_an_outage_a_compaction_and_a_restore(tmp_path):
    with (
        run_cluster(tmp_path / "cluster", nodes=1) as node,
        Watcher(tmp_path, node.endpoint(1), "k") as watcher,
    ):
        watcher.next_run()
        with connect(node) as client:
            client.maintenance.snapshot(tmp_path / "backup.db")
        node.kill(1)
        watcher.end_run(1)
        node.restart(1)
        watcher.next_run()
        watcher.end_run()

        with watcher.paused():
            node.kill(1)
            node.restart(1)
            put(node, "k")
            with connect(node) as client:
                client.maintenance.compact(latest := put(node, "other"))
        assert watcher.next_run() == latest

        with watcher.paused():
            node.kill(1)
            shutil.rmtree(node.node_dir(1))
            restore(tmp_path / "backup.db", node.node_dir(1))
            node.restart(1)
        watcher.end_run()
        assert watcher.next_run() > latest


@pytest.mark.long
@pytest.mark.parametrize(
    ("lost", "new"),
    [(["other", "other"], []), (["k"], ["k"]), (["k"], ["other", "other"])],
    ids=["earlier revision", "same revision", "later revision"],
)
def test_run_follows_a_restore_that_keeps_the_cluster_id_unless_the_revision_is_lower(node, tmp_path, lost, new):
    put(node, "k", "saved")
    node.kill(1)
    shutil.copytree(node.node_dir(1), tmp_path / "copy")
    node.restart(1)
    for key in lost:
        put(node, key, "lost")
    with Watcher(tmp_path, node.endpoint(1), "--prefix", "k") as watcher:
        watcher.next_run()
        with watcher.paused():
            node.kill(1)
            shutil.rmtree(node.node_dir(1))
            (tmp_path / "copy").rename(node.node_dir(1))
            node.restart(1)
            for key in new:
                put(node, key, "new")
        watcher.end_run()
        if len(new) < len(lost):
            block_until(lambda: "has lost data" in watcher.errors())
            assert (tmp_path / "runs").read_text().split() == [str(2 + len(lost))]
        else:
            assert watcher.next_run() == 2 + len(new)


def test_reconnection_alone_causes_no_run(node, tmp_path):
    put(node, "k")
    with Watcher(tmp_path, node.endpoint(1), "k") as watcher:
        watcher.next_run()
        watcher.end_run()
        with watcher.paused():
            node.kill(1)
            node.restart(1)
            put(node, "other")
        with pytest.raises(subprocess.TimeoutExpired):  # leaves time for a needless run
            watcher.process.wait(1.5 * BACKGROUND_PATIENCE_S)
        revision = put(node, "k")
        assert watcher.next_run() == revision


@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGINT], ids=lambda number: number.name)
def test_signal_ends_the_watch_and_its_command(server, tmp_path, ending):
    with Watcher(tmp_path, server.endpoint, "k") as watcher:
        watcher.next_run()
        watcher.process.send_signal(ending)
        assert (watcher.process.wait(WAIT_S), watcher.errors()) == (-ending, "")
        with pytest.raises(ProcessLookupError):
            os.killpg(watcher.process.pid, 0)


def test_lost_access_ends_the_watch(endpoint, tmp_path):
    with Client(endpoint, timeout=WAIT_S) as client, Watcher(tmp_path, endpoint, "k") as watcher:
        watcher.next_run()
        client.auth.add_user("root", "root")
        client.auth.grant_role("root", "root")
        client.auth.enable()
        watcher.end_run(1)
        assert watcher.process.wait(WAIT_S) == ExitCode.FAILED


def test_wrong_endpoint_fails_without_a_run(cli, tmp_path):
    with unused_endpoint() as endpoint:
        options = ["--endpoints", endpoint, "--timeout", "0.1"]
        assert cli("watch", *options, "k", "--coalesce", "--", "touch", str(tmp_path / "ran")).code == ExitCode.FAILED
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("rest", ["", "--rev 2 -- true", "--prev-kv -- true", "--per-revision -- true"])
def test_options_for_events_are_refused(cli, rest):
    result = cli("watch", "k", "--coalesce", *rest.split())
    assert result.code == ExitCode.USAGE
    assert "--coalesce" in error_line(result.err)
