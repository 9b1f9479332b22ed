"""`kvstore.open`, with real node processes."""

import asyncio
import gc
import os
import signal
import socket
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path

import psutil
import pytest
from kvclient import JSON, AsyncClient, Client

import kvstore
from kvstore.net.ports import free_base_port
from kvstore.net.tls.authority import ensure_certificates
from kvstore.system import processes
from tests.e2e.clusters import kv_admin
from tests.waiting import WAIT_S, block_until

pytestmark = pytest.mark.e2e

# Opens the store, and then evaluates each line of its input.
USER = """
import os, sys, kvstore
kv = kvstore.open(sys.argv[1], timeout=60)
print("open", flush=True)
for line in sys.stdin:
    print(eval(line), flush=True)
"""


@pytest.fixture
def data(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "data"
    block_until(lambda: not nodes_of(tmp_path))


@pytest.fixture
def start_user(data):
    with ExitStack() as cleanup:

        def start(prelude: str = "") -> subprocess.Popen:
            command = [sys.executable, "-c", prelude + USER, data]
            user = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            cleanup.enter_context(user)
            cleanup.callback(user.kill)
            return user

        yield start


def ask(user: subprocess.Popen, expression: str) -> str:
    print(expression, file=user.stdin, flush=True)
    return user.stdout.readline().strip()


def nodes_of(directory: Path) -> list[psutil.Process]:
    def is_node(arguments: list[str]) -> bool:
        return "kvstore.cli.server" in arguments and Path(arguments[-1]).is_relative_to(directory)

    return [p for p in psutil.process_iter(["cmdline"]) if is_node(p.info["cmdline"] or [])]


def kill_node(directory: Path) -> None:
    """Kill the node, and wait for a successor without making any call."""
    (node,) = nodes_of(directory)
    node.kill()
    block_until(lambda: set(nodes_of(directory)) - {node})


def contents(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


def test_store_is_private_and_outlives_its_node(data):
    with socket.create_server(("127.0.0.1", 0)) as inheritable:
        inheritable.set_inheritable(True)  # as gunicorn does
        kv = kvstore.open(data, timeout=WAIT_S)
    with kv:
        assert isinstance(kv, Client)
        kv.put("greeting", "hello")
        (node,) = nodes_of(data)
        assert node.ppid() == os.getpid()
        assert node.net_connections("inet") == []
        assert not any(path.stat().st_mode & 0o077 for path in (data, *data.iterdir()))
    assert not node.is_running(), "close returns once the node has exited, and leaves no zombie"

    port = free_base_port(nodes=1)
    command = [*processes.KV_SERVER, f"--listen-peer=127.0.0.1:{port + 1}", "--data-dir", str(data)]
    server = processes.spawn(command, log=data.with_name("server.log"), environment={})
    try:
        with Client(f"127.0.0.1:{port}", timeout=WAIT_S) as client:
            assert client.get("greeting").value == b"hello"
        names = set(os.listdir(data))
        with pytest.raises(kvstore.OpenError, match=rf"\b{server.pid}\b"):
            kvstore.open(data)
        assert set(os.listdir(data)) == names
    finally:
        processes.stop([server], timeout_s=WAIT_S)


@pytest.mark.slow
def test_restored_backup_opens(data):
    backup = data.with_name("backup")
    with kvstore.open(data / "old", values=JSON, timeout=WAIT_S) as kv:
        kv.put("key", [1])
        kv_admin("backup", kv.endpoints[0], backup)
    kv_admin("restore", backup, "--data-dir", data / "new")
    with kvstore.open(data / "new", timeout=WAIT_S) as kv:
        assert kv.get("key").value == b"[1]"


async def test_asyncio_form_shares_the_node(data):
    async with kvstore.open_async(data, timeout=WAIT_S) as kv:
        assert isinstance(kv, AsyncClient)
        await kv.put("key", "value")
        other = await kvstore.open_async(data, timeout=WAIT_S)
    assert (await other.get("key")).value == b"value"
    await other.close()
    assert not nodes_of(data)


@pytest.mark.slow
async def test_cancelled_open_leaves_no_node(data):
    opening = asyncio.ensure_future(kvstore.open_async(data))
    await asyncio.sleep(0)  # starts the thread that opens the store
    block_until(lambda: nodes_of(data))  # blocks the event loop, so that the task cannot finish first
    assert opening.cancel()
    await asyncio.to_thread(block_until, lambda: gc.collect() < 0 or not nodes_of(data))


@pytest.mark.slow
def test_processes_share_one_supervised_node(data, start_user):
    users = [start_user() for _ in range(3)]
    assert [user.stdout.readline() for user in users] == ["open\n"] * 3
    for number, user in enumerate(users):
        ask(user, f"kv.put('key/{number}', '')")
    (node,) = nodes_of(data)
    assert (data / "node.log").read_text().count("accepting client") == 1

    parent, survivor, other = sorted(users, key=lambda user: user.pid != node.ppid())
    parent.kill()
    ask(other, "kv.close()")
    assert ask(survivor, "kv.get('key/', prefix=True).count") == "3"
    assert nodes_of(data) == [node]
    kill_node(data)
    assert ask(survivor, "kv.get('key/', prefix=True).count") == "3"
    survivor.kill()  # the fixture checks that the node ends


@pytest.mark.slow
@pytest.mark.parametrize("gevent", ["never", "before open", "after fork"])
def test_forked_child_keeps_and_supervises_the_node(data, start_user, gevent):
    patch = "__import__('gevent.monkey').monkey.patch_all(ssl=False)"
    user = start_user(patch if gevent == "before open" else "")
    assert user.stdout.readline() == "open\n"
    ask(user, "kv.put('key', 'value')")
    (node,) = nodes_of(data)
    child = int(ask(user, "os._exit(0) if os.fork() else os.getpid()"))
    try:
        user.wait(WAIT_S)
        if gevent == "after fork":  # as in a gunicorn worker with --preload
            ask(user, patch)
        assert ask(user, "kv.get('key').value") == "b'value'"
        assert nodes_of(data) == [node]
        for _ in range(2):
            nodes_of(data)[0].kill()
            assert ask(user, "kv.get('key').value") == "b'value'"
    finally:
        os.kill(child, signal.SIGKILL)


@pytest.mark.slow
def test_running_node_refuses_other_settings_and_restarts_with_its_own(tmp_path, data):
    data = data / ("a, long name" * 10)  # the socket cannot be in this directory
    first = kvstore.open(data, max_txn_ops=5, watch_progress_interval=timedelta(seconds=1))
    for settings in ({"max_txn_ops": 6}, {"heartbeat_ms": 50}, {"speed": 3}):
        with pytest.raises(kvstore.OpenError, match=f"is running with {min(settings)}="):
            kvstore.open(data, **settings)
    with kvstore.open(data, id=1, heartbeat_ms=100, timeout=WAIT_S) as second:
        del first  # garbage collection releases a share too
        gc.collect()
        kill_node(data)
        assert second.get("key") is None
        assert "max_txn_ops = 5" in (data / "embedded.toml").read_text()

    before = contents(tmp_path)
    with pytest.raises(kvstore.OpenError, match="node 1"):
        kvstore.open(data, id=2, listen_peer=f"127.0.0.1:{free_base_port(nodes=1) + 1}")
    assert contents(tmp_path) == before


@pytest.mark.slow
def test_node_that_refuses_between_two_checks_is_not_started_again(tmp_path, monkeypatch):
    is_alive = processes.is_alive

    def answer_after_exit(process):
        was_alive = is_alive(process)
        block_until(lambda: not is_alive(process))
        return was_alive

    monkeypatch.setattr(processes, "is_alive", answer_after_exit)
    with pytest.raises(kvstore.OpenError, match="unknown setting 'speed'"):
        kvstore.open(tmp_path / "new", speed=3)
    assert contents(tmp_path) == {}


@pytest.mark.parametrize(
    ("path", "settings", "message"),
    [
        (".", {}, "not a kvstore data directory.*'notes.txt'"),
        ("notes.txt", {}, "Not a directory"),
        ("notes.txt/data", {}, "Not a directory"),
        ("/proc/sys/kvstore", {}, "cannot open /proc/sys/kvstore"),
        ("new", {"data_dir": "other"}, "data_dir cannot be set"),
        ("new", {"certs_dir": "~no-such-user/certs"}, "cannot resolve '~no-such-user/certs'"),
        ("new", {"heartbeat_ms": 0.5}, "heartbeat_ms is 0.5"),
        ("new/data", {"speed": 3}, "unknown setting 'speed'"),
        ("new", {"id": 4, "peers": {1: "127.0.0.1:2"}}, "4 is not in --peers"),
    ],
)
def test_refusal_changes_nothing(tmp_path, path, settings, message):
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(kvstore.OpenError, match=message):
        kvstore.open(tmp_path / path, **settings)
    assert contents(tmp_path) == {tmp_path / "notes.txt": b"mine"}


def test_database_of_another_program_is_refused(tmp_path):
    with closing(sqlite3.connect(tmp_path / "state.db")) as database:
        database.execute("CREATE TABLE orders (id)")
    with pytest.raises(kvstore.OpenError, match="not a kvstore data directory"):
        kvstore.open(tmp_path)
    assert os.listdir(tmp_path) == ["state.db"]


@pytest.mark.slow
def test_three_copies_form_a_cluster(tmp_path, data):
    port = free_base_port()
    peers = {i: f"127.0.0.1:{port + 10 * i - 9}" for i in (1, 2, 3)}
    certs = ensure_certificates(tmp_path / "certs", nodes=peers).path
    with ExitStack() as stack:
        copies = [
            stack.enter_context(kvstore.open(data / str(i), id=i, peers=peers, certs_dir=certs, timeout=WAIT_S))
            for i in peers
        ]
        copies[0].put("key", "1")
        copies[0].close()
        assert copies[1].compare_and_swap("key", "1", "2")
        assert copies[2].get("key").value == b"2"


@pytest.mark.slow
def test_single_directory_is_not_taken_for_a_replicated_one(data, monkeypatch):
    port = free_base_port()
    peers = {i: f"127.0.0.1:{port + 10 * i - 9}" for i in (1, 2, 3)}
    monkeypatch.setenv("HOME", str(data))
    with kvstore.open("~/1", timeout=WAIT_S) as kv:
        kv.put("key", "value")
    with pytest.raises(kvstore.OpenError, match=r"lists 3 nodes, but .* belongs to a cluster of 1.*--join"):
        kvstore.open(data / "1", id=1, peers=peers)
    with kvstore.open(data / "1", timeout=WAIT_S) as kv:
        assert kv.get("key").value == b"value"


@pytest.mark.slow
def test_single_directory_grows_into_a_cluster(data):
    port = free_base_port(nodes=2)
    with kvstore.open(data / "1", timeout=WAIT_S) as kv:
        kv.put("key", "value")
    with kvstore.open(data / "1", id=1, peers={1: f"127.0.0.1:{port + 1}"}, timeout=WAIT_S) as one:
        block_until(lambda: one.members()[0].peer_urls == (f"http://127.0.0.1:{port + 1}",))
        joining = {"id": 2, "listen_peer": f"127.0.0.1:{port + 11}", "join": [f"127.0.0.1:{port}"]}
        with kvstore.open(data / "2", **joining, timeout=WAIT_S) as two:
            assert two.get("key").value == b"value"
            block_until(lambda: {member.role for member in two.members()} == {"leader", "voter"})
    with pytest.raises(kvstore.OpenError, match="node 1 of a cluster of 2"):
        kvstore.open(data / "1")
