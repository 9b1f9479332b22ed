"""Every command refuses the data of a pre-release build, and changes no byte of it.

`tests.releases.make_fixture` wrote `prerelease.tar.xz` under a build of cluster version 12.
"""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

import kvstore
from kvstore.acceptor_log.directory import RESTORE_MARKER
from kvstore.cli import admin, etcd, server
from kvstore.embedded.settings import OpenError
from kvstore.net.ports import free_base_port
from kvstore.server.process import serve
from kvstore.system.prerelease import is_prerelease_directory
from tests.releases import make_fixture

pytestmark = pytest.mark.slow

REMEDY = "kv-admin import-etcd"
RELEASED = Path(make_fixture.__file__).with_name("1.0.tar.xz")


@pytest.fixture
def files(tmp_path: Path) -> Path:
    return make_fixture.unpack(Path(__file__).with_name("prerelease.tar.xz"), tmp_path / "files")


@pytest.fixture(params=["data", "killed", "restored", "imported", "embedded", "lost log", "no application id"])
def old(request, files: Path) -> Path:
    if request.param == "lost log":
        for path in files.glob("killed/acceptor.db*"):
            path.unlink()
        return files / "killed"
    if request.param == "no application id":
        (files / "earliest").mkdir()
        execute(files / "earliest/state.db", "CREATE TABLE meta (name, value)")
        return files / "earliest"
    return files / request.param


def execute(database: Path, statement: str) -> None:
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute(statement)


def contents(directory: Path) -> dict[Path, object]:
    paths = (directory, *directory.rglob("*"))
    return {
        path: (path.stat().st_mode, path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in paths
    }


def check_refused(files: Path, *commands: str) -> None:
    before = contents(files)
    new = files.with_name("new")
    for command in commands:
        result = CliRunner().invoke(admin.cli, command.format(new=new).split())
        assert (result.exit_code, result.output.count(REMEDY)) == (3, 1), (command, result.output)
        assert contents(files) == before, command
        if command.startswith("restore") and "{new}" in command:
            assert [path.name for path in new.iterdir()] == [RESTORE_MARKER], command
            shutil.rmtree(new)
        assert not new.exists(), command


def test_kv_admin_refuses_a_directory(files: Path, old: Path) -> None:
    check_refused(
        files,
        f"check {old}",
        f"dump-log {old}",
        f"sql {old} select(1)",
        f"rebuild {old}",
        f"rebuild --log {old}",
        f"reset-root-password {old}",
        f"force-new-cluster {old} --to-backup {{new}}",
        f"force-new-cluster {old} --accept-data-loss",
    )


@pytest.mark.parametrize("old", ["no application id"], indirect=True)
def test_kv_admin_refuses_a_backup(files: Path, old: Path) -> None:
    for backup in (files / "backup.db", files / "data/state.db", files / "restored/state.db", old / "state.db"):
        check_refused(files, f"check {backup}", f"restore {backup} --data-dir {{new}}")


def test_kv_admin_refuses_an_archive(files: Path) -> None:
    restore = f"restore {files}/archive --data-dir {{new}}"
    check_refused(files, restore, f"{restore} --to 7", f"spans {files}/archive --verify")


@pytest.mark.parametrize("is_damaged", [False, True])
def test_files_after_a_prerelease_base_are_verified(files: Path, tmp_path: Path, is_damaged: bool) -> None:
    archive = make_fixture.unpack(RELEASED, tmp_path / "released") / "archive"
    old_base = next(files.glob("archive/*.base")).rename(archive / f"{1:016}-{1:016}-1-1.base")
    segment = next(archive.glob("*.log"))
    if is_damaged:
        segment.write_bytes(segment.read_bytes()[:-1])
    result = CliRunner().invoke(admin.cli, ["spans", str(archive), "--verify"])
    assert result.exit_code == 1, result.output
    assert result.stdout.startswith("from revision 3 ")
    assert old_base.name in result.stderr
    assert (segment.name in result.stderr) == is_damaged


@pytest.mark.long
def test_servers_refuse_a_directory(old: Path, config_or_exit_status, monkeypatch, capsys) -> None:
    before = contents(old)
    peer = f"127.0.0.1:{free_base_port(nodes=1) + 1}"
    for module, flags in (
        (server, f"--id 1 --peers 1={peer}"),
        (server, f"--id 1 --peers 1={peer} --auto-join"),
        (server, f"--id 1 --listen-peer {peer}"),
        (etcd, ""),
    ):
        monkeypatch.setattr(module, "serve", serve)
        assert config_or_exit_status(module.main, f"--data-dir={old}", *flags.split()) == 2, flags
        assert REMEDY in "".join(capsys.readouterr()), flags
        assert contents(old) == before, flags


@pytest.mark.parametrize("name", ["embedded", "killed", "restored"])
def test_embedded_store_refuses_a_directory(files: Path, name: str) -> None:
    before = contents(files)
    with pytest.raises(OpenError, match=REMEDY):
        kvstore.open(files / name)
    assert contents(files) == before


def test_copy_without_the_wal_indexes_is_recognized(files: Path) -> None:
    for path in files.glob("killed/*-shm"):
        path.unlink()
    assert is_prerelease_directory(files / "killed")


def test_flipped_bit_in_the_version_is_not_taken_for_a_prerelease(tmp_path: Path) -> None:
    directory = make_fixture.unpack(RELEASED, tmp_path) / "data"
    for name in ("acceptor.db", "state.db"):
        content = (directory / name).read_bytes()
        assert b'"version":13' in content
        (directory / name).write_bytes(content.replace(b'"version":13', b'"version":12'))
    assert not is_prerelease_directory(directory)
