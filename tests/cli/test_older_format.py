"""Every command refuses a data directory or a backup of a development build, and changes no byte of it."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.cli import admin, etcd, server
from kvstore.net.ports import free_base_port
from kvstore.server.process import serve

REMEDY = "kv-admin import-etcd"


@pytest.fixture(params=[("acceptor.db", "state.db"), ("state.db",)], ids=["killed", "restored but never started"])
def old(request, tmp_path: Path) -> Path:
    """Provide a directory whose databases have no application id, and a WAL that opening them would checkpoint."""
    running = tmp_path / "running"
    running.mkdir()
    (old := tmp_path / "old").mkdir()
    for name in request.param:
        with closing(sqlite3.connect(running / name, isolation_level=None)) as connection:
            connection.executescript(
                "CREATE TABLE meta (name, value); PRAGMA journal_mode = WAL; INSERT INTO meta VALUES ('a', 'b')"
            )
            for suffix in ("", "-wal"):
                shutil.copy(running / (name + suffix), old)
    return old


def contents(directory: Path) -> dict[str, object]:
    paths = (directory, *directory.iterdir())
    return {p.name: (p.stat().st_mode, p.stat().st_mtime_ns, p.is_file() and p.read_bytes()) for p in paths}


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "check {old}",
        "dump-log {old}",
        "sql {old} select(1)",
        "rebuild {old}",
        "rebuild --log {old}",
        "reset-root-password {old}",
        "force-new-cluster {old} --to-backup {new}",
        "force-new-cluster {old} --accept-data-loss",
        "restore {old}/state.db --data-dir {new}",
    ],
)
def test_kv_admin(old: Path, command: str) -> None:
    before, new = contents(old), old.with_name("new")
    result = CliRunner().invoke(admin.cli, command.format(old=old, new=new).split())
    assert (result.exit_code, REMEDY in result.output) == (3, True), result.output
    assert contents(old) == before
    assert not new.exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "flags"),
    [
        (server, "--id 1 --peers 1=127.0.0.1:{peer}"),
        (server, "--id 1 --peers 1=127.0.0.1:{peer} --auto-join"),
        (server, "--id 1 --listen-peer 127.0.0.1:{peer}"),
        (etcd, ""),
    ],
)
def test_servers(old: Path, *, module, flags: str, config_or_exit_status, monkeypatch, capsys) -> None:
    monkeypatch.setattr(module, "serve", serve)
    before, port = contents(old), free_base_port(nodes=1)
    assert config_or_exit_status(module.main, f"--data-dir={old}", *flags.format(peer=port + 1).split()) == 2
    assert REMEDY in "".join(capsys.readouterr())
    assert contents(old) == before
