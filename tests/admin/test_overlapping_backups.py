"""Backups that run at the same time, to one file or to one directory."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from functools import partial
from itertools import permutations
from pathlib import Path
from threading import Event
from types import SimpleNamespace

import pytest
from kvclient import Client
from pyrage import x25519

from kvstore.admin import restore
from kvstore.admin.errors import AdminError
from kvstore.admin.quorum_loss import salvage
from kvstore.admin.restore import verify_backup
from kvstore.cli.admin import cli
from kvstore.system import platform
from tests.cli.test_admin import admin
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S

pytestmark = pytest.mark.kv_cluster(nodes=1)


@pytest.fixture(autouse=True)
def _same_second(monkeypatch):
    monkeypatch.setattr("kvstore.cli.admin.backup.Client", partial(Client, timeout=WAIT_S))
    now = datetime.now(UTC)
    monkeypatch.setattr("kvstore.admin.retention.datetime", SimpleNamespace(now=lambda _zone: now))


@pytest.fixture
def directory(tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp("backups")


@contextmanager
def paused(job: Callable[[], object]) -> Iterator[Callable[..., None]]:
    """Run `job` until it syncs its backup. Yield a function that lets it go on, or makes that sync fail."""
    has_paused, may_continue, failures, fsync = Event(), Event(), [], os.fsync

    def pause(descriptor: int) -> None:
        if not has_paused.is_set() and os.readlink(f"/proc/self/fd/{descriptor}").endswith((".part", ".backup")):
            has_paused.set()
            assert may_continue.wait(WAIT_S)
            if failures:
                raise failures[0]
        fsync(descriptor)

    def finish(*failure: Exception) -> None:
        failures.extend(failure)
        may_continue.set()
        running.result()

    with ThreadPoolExecutor(1) as pool:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "fsync", pause)
            running = pool.submit(job)
            assert has_paused.wait(WAIT_S)
        try:
            yield finish
        finally:
            may_continue.set()


def back_up(*arguments: object) -> Callable[[], object]:
    """Return a job that runs `kv-admin backup`. Unlike `admin`, several of these can run at once."""
    return partial(cli.main, ["backup", *map(str, arguments)], standalone_mode=False)


def run_overlapping(jobs: list[Callable[[], object]], order: tuple[int, ...]) -> None:
    with ExitStack() as stack:
        finishers = [stack.enter_context(paused(job)) for job in jobs]
        for index in order:
            finishers[index]()


def kill_midway(*arguments: object) -> None:
    script = "import os; from kvstore.cli.admin import cli; os.fsync = lambda _: os.kill(os.getpid(), 9); cli()"
    killed = subprocess.run([sys.executable, "-c", script, "backup", *map(str, arguments)], check=False)
    assert killed.returncode == -signal.SIGKILL


@pytest.mark.long
@pytest.mark.parametrize("first", ["library", "path", "url"])
@pytest.mark.parametrize("second", ["library", "path", "url"])
def test_success_means_that_ones_own_backup_is_there(kv_cluster, kv_client, directory, first, second):
    file = directory / "backup.db"
    writers = {
        "library": partial(kv_client.maintenance.snapshot, file),
        "path": back_up(kv_cluster.endpoint(1), file),
        "url": back_up(kv_cluster.endpoint(1), file.as_uri()),
    }
    for order in permutations(range(2)):
        for does_other_fail in (False, True):
            with ExitStack() as stack:
                runs = []
                for name in (first, second):
                    revision = kv_client.put("k", name).revision
                    runs.append((revision, stack.enter_context(paused(writers[name]))))
                for index in order:
                    revision, finish = runs[index]
                    if index == 1 and does_other_fail:
                        with pytest.raises(Exception, match="failed sync"):
                            finish(OSError("failed sync"))
                    else:
                        finish()
                        assert verify_backup(file).progress.revision == revision
            assert list(directory.iterdir()) == [file]


@pytest.mark.long
@pytest.mark.e2e
def test_killed_backup_harms_no_other_and_the_next_removes_its_remains(kv_cluster, kv_client, directory):
    file, revision = directory / "backup.db", kv_client.put("k", "first").revision
    with paused(back_up(kv_cluster.endpoint(1), file)) as finish:
        kv_client.put("k", "second")
        kill_midway(kv_cluster.endpoint(1), file)
        finish()
    assert verify_backup(file).progress.revision == revision
    kv_client.maintenance.snapshot(file)
    assert list(directory.iterdir()) == [file]

    kill_midway(kv_cluster.endpoint(1), directory, "--keep=1")
    back_up(kv_cluster.endpoint(1), directory, "--keep=1")()
    assert [path.suffix for path in directory.iterdir()] == [".db", ".db"]


@pytest.mark.slow
def test_command_that_refuses_an_existing_file_also_refuses_one_that_appears(kv_cluster, directory, monkeypatch):
    kv_cluster.kill(1)
    file = directory / "backup.db"
    monkeypatch.setattr(restore, "platform", SimpleNamespace(fsync=lambda _: file.write_text("another backup")))
    with pytest.raises(AdminError, match="already exists"):
        salvage(kv_cluster.node_dir(1), file)
    assert file.read_bytes() == b"another backup"


@pytest.mark.slow
def test_each_cluster_keeps_its_own_backups_and_they_say_so(kv_cluster, kv_client, directory, tmp_path):
    with InProcessCluster(tmp_path / "other", nodes=1) as other, Client(other.endpoints, timeout=WAIT_S) as client:
        cluster_ids = {f"{each.maintenance.read_log(0).header.cluster_id:016x}" for each in (kv_client, client)}
        jobs = [back_up(cluster.endpoint(1), directory, "--keep=1") for cluster in (kv_cluster, other)]
        rounds = [partial(run_overlapping, jobs, order) for order in permutations(range(2))]
        for run in [*rounds, *jobs]:
            run()
            checked = {path: json.loads(admin("check", path, "-o", "json").output)[0] for path in directory.iterdir()}
            assert len(checked) == 2
            assert {result["cluster_id"] for result in checked.values()} == cluster_ids
            for path, result in checked.items():
                assert result["cluster_id"] in path.name
                assert result["cluster_id"] in result["detail"]


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=3)
def test_all_nodes_back_up_to_one_directory(kv_cluster, kv_client, directory, capsys):
    jobs = [back_up(kv_cluster.endpoint(node_id), directory, "--keep=1") for node_id in kv_cluster.node_ids]
    for order in permutations(range(3)):
        revision = kv_client.put("k", "v").revision
        run_overlapping(jobs, order)
        assert [verify_backup(path).progress.revision for path in directory.iterdir()] == [revision] * 3
    jobs[0]()
    assert len(list(directory.iterdir())) == 1
    assert "warning" not in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("is_url", [False, True])
def test_other_programs_file_that_appears_during_a_backup_is_kept(kv_cluster, directory, is_url, is_encrypted):
    file = directory / "backup.db"
    options = ["--encrypt-to", x25519.Identity.generate().to_public()] if is_encrypted else []
    sync = platform.fsync if is_encrypted else os.fsync

    def write_and_sync(descriptor: int) -> None:
        if not any(directory.glob("backup.*db")):
            file.write_text("not a backup")
        sync(descriptor)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(platform if is_encrypted else os, "fsync", write_and_sync)
        back_up(kv_cluster.endpoint(1), file.as_uri() if is_url else file, *options)()
    assert [kept.read_text() for kept in directory.glob("backup.kept-*.db")] == ["not a backup"]
    assert file.stat().st_size > 1000
