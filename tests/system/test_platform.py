"""The macOS branches of `kvstore.system.platform`, run on Linux by removing the calls that macOS lacks."""

import os
import resource
import sys
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.acceptor_log import schema as log_schema
from kvstore.system import platform
from tests.e2e.clusters import connect, read_output, run_cluster

# Runs kv-server, and prints every F_FULLFSYNC and each setting of SQLite's equivalent. A plain fsync fails.
SERVER_AS_ON_MACOS = """
import fcntl, os, socket, sqlite3, time
fsync, real_fcntl, real_connect = os.fsync, fcntl.fcntl, sqlite3.connect

def fake_fcntl(fd, command, *arguments):
    if command != fcntl.F_FULLFSYNC:
        return real_fcntl(fd, command, *arguments)
    print("F_FULLFSYNC", os.readlink(f"/proc/self/fd/{fd}"), flush=True)
    fsync(fd)

def traced_connect(path, *arguments, **options):
    connection = real_connect(path, *arguments, **options)
    connection.set_trace_callback(lambda sql: "fullfsync" in sql and print(path, sql, flush=True))
    return connection

fcntl.F_FULLFSYNC = 51  # its value on macOS
fcntl.fcntl, sqlite3.connect = fake_fcntl, traced_connect
socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
del os.fsync, os.fdatasync, os.posix_fallocate, os.posix_fadvise, os.eventfd, os.pipe2
del socket.TCP_KEEPIDLE, socket.TCP_USER_TIMEOUT, socket.TCP_QUICKACK, socket.TCP_CORK, time.CLOCK_BOOTTIME

from kvstore.cli.server import main
main()
"""


@pytest.mark.e2e
@pytest.mark.slow
def test_cluster_runs_and_flushes_the_drive_without_linux_calls(tmp_path: Path) -> None:
    with run_cluster(tmp_path, server_command=(sys.executable, "-c", SERVER_AS_ON_MACOS)) as cluster:
        with connect(cluster) as client:
            client.put("key", "before")
            cluster.kill(leader := cluster.wait_settled())
            client.put("key", "after")
        cluster.restart(leader)
        with connect(cluster, leader) as client:
            assert client.get("key").value == b"after"
        log = read_output(cluster, leader)
    assert "Traceback" not in log
    flushed = {Path(line.split(" ", 1)[1]) for line in log.splitlines() if line.startswith("F_FULLFSYNC")}
    assert any(path.is_dir() for path in flushed)
    assert any(path.is_file() for path in flushed)
    for database in ("acceptor.db", "state.db"):
        assert f"{database} PRAGMA fullfsync = ON" in log


def test_sqlite_accepts_the_full_fsync_settings(tmp_path: Path) -> None:
    with closing(log_schema.connect(tmp_path / "acceptor.db")) as connection:
        for setting in ("fullfsync", "checkpoint_fullfsync"):
            assert connection.execute(f"PRAGMA {setting}").fetchone() == (1,)


@pytest.mark.parametrize("size", [2, 3_000_000])
def test_allocation_without_fallocate_keeps_contents(tmp_path: Path, monkeypatch, size: int) -> None:
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    path = tmp_path / "wal"
    path.write_bytes(b"frames")
    with path.open("r+b") as file:
        platform.allocate(file.fileno(), size)
    assert path.read_bytes() == b"frames".ljust(size, b"\0")


def test_open_file_limit_is_raised_despite_a_hidden_maximum(monkeypatch) -> None:
    limits = [256, resource.RLIM_INFINITY]

    def set_limits(_: int, new: tuple[int, int]) -> None:
        if not 0 < new[0] <= 24_576:  # a typical kern.maxfilesperproc
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = new

    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(resource, "setrlimit", set_limits)
    assert platform.raise_open_file_limit() == limits[0] > 10_000
