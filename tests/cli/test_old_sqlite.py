"""With an SQLite that cannot make snapshots, whatever needs them refuses at its start. The client still runs."""

import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.acceptor_log.directory import RESTORE_MARKER
from kvstore.system.sqlite import describe_unsuitable_sqlite
from tests.cli.test_admin import admin
from tests.docs.pages import ROOT
from tests.waiting import WAIT_S

# Python leaves these methods out if the library lacks them when Python is compiled.
WITHOUT_SERIALIZE = """
import gc, sqlite3
(methods,) = gc.get_referents(vars(sqlite3.Connection))
del methods["serialize"], methods["deserialize"]
"""


def run(command: str, tmp_path: Path) -> "subprocess.CompletedProcess[str]":
    # An embedded node searches the working directory last, and would find Debian's own sitecustomize first.
    site = tmp_path / "site"
    site.mkdir(exist_ok=True)
    (site / "sitecustomize.py").write_text(WITHOUT_SERIALIZE)
    variables = {"PYTHONPATH": str(site), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    return subprocess.run(
        f"exec {command}",
        shell=True,
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        "kv-server --data-dir data",
        "kvstore-etcd --data-dir data",
        "kv-sim",
        """python -c 'import kvstore; kvstore.open("data")'""",
    ],
)
def test_program_refuses_to_start(command: str, tmp_path: Path) -> None:
    result = run(command, tmp_path)
    assert result.returncode
    assert "SQLite 3.36" in result.stderr
    assert not (tmp_path / "data").exists()


@pytest.mark.long
def test_client_and_the_download_of_a_backup_work(kv_cluster, tmp_path: Path) -> None:
    endpoint = kv_cluster.endpoint(1)
    assert run(f"kv-client --endpoints {endpoint} --timeout {WAIT_S} put key value", tmp_path).returncode == 0
    assert run(f"kv-admin backup {endpoint} backup.db", tmp_path).returncode == 0


@pytest.mark.needs("make")
def test_make_does_not_use_such_a_python(tmp_path: Path) -> None:
    venv = tmp_path / "venv"
    result = run(f"make -C {ROOT} {venv}/.runtime-set-up VENV={venv} PYTHON=python INSTALL=false", tmp_path)
    assert "SQLite" in result.stderr
    assert not venv.exists()


@pytest.mark.parametrize(
    "command",
    [
        "check backup.db",
        "backup host:1 . --keep 1",
        "archive host:1 archive --once",
        "spans . --verify",
        "import-etcd host:1 backup.db",
        "restore backup.db --data-dir data",
        "force-new-cluster .",
    ],
)
def test_kv_admin_refuses_before_it_begins(command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sqlite3, "Connection", object)
    result = admin(*command.split())
    assert (result.exit_code, "SQLite 3.36" in result.output) == (3, True), result.output
    expected = {"data", RESTORE_MARKER} if command.startswith("restore") else set()
    assert {path.name for path in tmp_path.rglob("*")} == expected


def test_json_functions_are_needed_too(monkeypatch: pytest.MonkeyPatch) -> None:
    assert describe_unsuitable_sqlite() is None
    connection = sqlite3.connect(":memory:")
    connection.execute("CREATE TABLE json_each (hides_the_function)")
    monkeypatch.setattr(sqlite3, "connect", lambda _path: connection)
    assert describe_unsuitable_sqlite()
