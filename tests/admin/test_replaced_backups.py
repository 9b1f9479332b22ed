"""A backup replaces only a backup whose writes it has."""

import shutil
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import fsspec
import pytest
from kvclient import Client

from kvstore.admin.file_systems import FsspecDirectory
from kvstore.admin.restore import verify_backup
from tests.cli.test_admin import admin
from tests.e2e.clusters import kv_admin
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]


@pytest.fixture(autouse=True)
def _patient_commands(monkeypatch):
    monkeypatch.setattr("kvstore.cli.admin.backup.Client", partial(Client, timeout=WAIT_S))


@pytest.fixture
def file(tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp("backups") / "backup.db"


def replace_disk(cluster, copy: Path | None = None) -> None:
    cluster.kill(1)
    shutil.rmtree(cluster.node_dir(1))
    if copy is not None:
        shutil.copytree(copy, cluster.node_dir(1))
    cluster.restart(1)
    cluster.wait_settled()


def write(cluster, count: int) -> None:
    with Client(cluster.endpoints, timeout=WAIT_S) as client:
        for _ in range(count):
            client.put("k", "v")


@pytest.mark.parametrize("writer", ["path", "url", "library"])
@pytest.mark.parametrize("loss", ["emptied", "reverted", "reverted and overtaken"])
def test_backup_with_lost_writes_is_kept(kv_cluster, file, tmp_path_factory, caplog, *, writer, loss):
    def back_up() -> str:
        if writer == "library":
            with Client(kv_cluster.endpoints, timeout=WAIT_S) as client:
                client.maintenance.snapshot(file)
            return caplog.text
        result = admin("backup", kv_cluster.endpoint(1), file if writer == "path" else file.as_uri())
        assert result.exit_code == 0, result.output
        return result.output

    copy = tmp_path_factory.mktemp("copy") / "disk"
    back_up()
    kv_cluster.kill(1)
    shutil.copytree(kv_cluster.node_dir(1), copy, ignore=shutil.ignore_patterns("*.sock"))
    kv_cluster.restart(1)
    kv_cluster.wait_settled()
    write(kv_cluster, 3)
    back_up()
    assert list(file.parent.iterdir()) == [file]
    good = file.read_bytes()

    replace_disk(kv_cluster, None if loss == "emptied" else copy)
    write(kv_cluster, 20 if loss == "reverted and overtaken" else 0)
    output = back_up()
    back_up()
    (kept,) = set(file.parent.iterdir()) - {file}
    assert (kept.read_bytes(), kept.name in output) == (good, True)
    assert (verify_backup(file).cluster_id == verify_backup(kept).cluster_id) == (loss != "emptied")


@pytest.mark.parametrize("damage", ["truncated", "header altered", "other format", "empty"])
def test_unreadable_file_is_kept_unless_it_is_empty(kv_client, file, damage):
    kv_client.maintenance.snapshot(file)
    good = file.read_bytes()
    content = {"truncated": good[:-100], "header altered": good[:20] + good[21:], "other format": b"etcd", "empty": b""}
    file.write_bytes(content[damage])
    kv_client.maintenance.snapshot(file)
    assert [path.read_bytes() for path in file.parent.glob("*.kept-*")] == [content[damage]] * (damage != "empty")


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.parametrize("call", ["fsync", "rename", "replace"])
def test_killed_backup_loses_nothing_and_leaves_nothing(kv_cluster, kv_client, file, call):
    kv_client.put("k", "v")
    kv_client.maintenance.snapshot(file)
    good = file.read_bytes()
    replace_disk(kv_cluster)
    script = f"import os; from kvstore.cli.admin import cli; os.{call} = lambda *_: os.kill(os.getpid(), 9); cli()"
    killed = subprocess.run([sys.executable, "-c", script, "backup", kv_cluster.endpoint(1), str(file)], check=False)
    assert killed.returncode == -signal.SIGKILL
    assert admin("backup", kv_cluster.endpoint(1), file).exit_code == 0
    (kept,) = set(file.parent.iterdir()) - {file}
    assert kept.read_bytes() == good


def test_job_that_may_only_write_creates_backups_but_replaces_none(kv_cluster, monkeypatch):
    def refuse(*_arguments):
        raise PermissionError("may not read")

    url = "memory://write-only/backup.db"
    monkeypatch.setattr(FsspecDirectory, "size", refuse)
    files, path = fsspec.url_to_fs(url)
    try:
        assert admin("backup", kv_cluster.endpoint(1), url).exit_code == 0
        first = files.cat_file(path)
        write(kv_cluster, 1)
        assert admin("backup", kv_cluster.endpoint(1), url).exit_code == 3
        assert files.cat_file(path) == first
    finally:
        files.rm(path)


@pytest.mark.long
@pytest.mark.needs("weed")
def test_s3(kv_cluster, bucket, file):
    def run(code: str) -> str:
        prelude = "import sys, pathlib; from kvstore.admin.object_store import Location; folder = Location(sys.argv[1])"
        command = [sys.executable, "-c", f"{prelude}\n{code}", folder, str(file)]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    folder = f"{bucket}/nightly"
    for is_emptied in (False, False, True, False):
        write(kv_cluster, 1)
        if is_emptied:
            replace_disk(kv_cluster)
        kv_admin("backup", kv_cluster.endpoint(1), f"{folder}/backup.db")
    _, kept = sorted(run("print(*folder.versions())").split())
    assert '"revision": 3' in kv_admin("check", f"{folder}/{kept}", "-o", "json")

    file.write_bytes(b"new")
    create = "print(*(folder.create(name, pathlib.Path(sys.argv[2])) for name in ('backup.db', 'new.db')))"
    assert run(create).split() == ["False", "True"]
