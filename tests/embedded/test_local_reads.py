"""Gets that an embedded store's client answers itself, with real node processes."""

import asyncio
import json
import os
import random
import sqlite3
import subprocess
import sys
import time
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from unittest import mock

import psutil
import pytest
from kvclient import Client, ClientClosed, Codec, DeadlineExceeded, KvError, Put

import kvstore
from kvstore.embedded import local_reads
from kvstore.embedded import node as embedded_node
from kvstore.net.ports import free_base_port
from kvstore.server.embedding.row_publisher import VALID_S
from kvstore.server.embedding.row_table import open_table
from tests.e2e.clusters import kv_admin
from tests.embedded import histories
from tests.embedded.histories import Call, User
from tests.embedded.test_open import ask, data, kill_node, nodes_of, start_user  # noqa: F401  # fixtures
from tests.kernel import require_peer_credentials
from tests.mutants.mutant import ROOT
from tests.waiting import WAIT_S, block_until

# ruff: noqa: F811  # the imported fixtures

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@pytest.fixture
def kv(data, monkeypatch) -> Iterator[Client]:
    """A store whose row table does not expire."""
    require_peer_credentials()  # which is how a client finds the table
    monkeypatch.setattr(embedded_node, "KV_SERVER", histories.NODE_COMMAND)
    with kvstore.open(data, timeout=WAIT_S) as kv:
        yield kv


def is_local(kv: Client, read: Callable[[], object]) -> bool:
    with mock.patch.object(kv._dispatcher, "run_prepared", wraps=kv._dispatcher.run_prepared) as call_node:
        read()
    return not call_node.called


def wait_until_stored(kv: Client) -> None:
    """Wait until a client that has cached nothing reads all that has been written without the node."""
    kv.put("newest", "")

    def is_stored() -> bool:
        kv._reads.reset_after_fork()
        return is_local(kv, partial(kv.get, "newest"))

    block_until(is_stored)


def put_all(kv: Client, keys: list[str], value: bytes = b"") -> None:
    for start in range(0, len(keys), 128):
        kv.txn().then(*(Put(key, value) for key in keys[start : start + 128])).commit()


@contextmanager
def frozen(directory: Path) -> Iterator[None]:
    (node,) = nodes_of(directory)
    node.suspend()
    try:
        block_until(lambda: node.status() == psutil.STATUS_STOPPED)
        yield
    finally:
        node.resume()


# Histories


def write_and_read(user: User) -> None:
    """Follow writes with reads at once, while the client has the earlier values in its cache."""
    block_until(lambda: is_local(user.kv, partial(user.kv.get, "missing")))
    user.read()
    for _ in range(10):
        user.write()
        user.read()
    histories.check(user.calls)


def disturb_single_store(user: User, data: Path, cleanup: ExitStack) -> None:
    kv = user.kv
    write_and_read(user)

    kill_node(data)
    user.write()
    user.read()
    write_and_read(user)

    with frozen(data):
        user.read(timeout=0.1)
    kv.maintenance.compact(kv.put("other", "").revision, physical=True)
    write_and_read(user)

    kv.auth.add_user("root", "secret")
    kv.auth.grant_role("root", "root")
    block_until(lambda: is_local(kv, partial(kv.get, "other")))
    kv.auth.enable()
    enabled_at = time.monotonic()
    for read in (partial(kv.get, "other"), partial(kv.get_many, ["other"])):
        with pytest.raises(KvError, match="user name is empty"):
            read()
    with kvstore.open(data, user="root", password="secret", timeout=WAIT_S) as root:
        User(root, user.calls).write()
        user.read()
        disabled_at = time.monotonic()
        root.auth.disable()
    cleanup.callback(check_only_root_was_served, user.calls, enabled_at, disabled_at)
    write_and_read(user)

    put_all(kv, [f"filler/{number}" for number in range(33_000)])  # more than the first table has room for
    write_and_read(user)

    kv_admin("backup", kv.endpoints[0], data.with_name("backup"))
    write_and_read(user)
    (node,) = nodes_of(data)
    data.rename(data.with_name("old"))
    node.kill()
    kv_admin("restore", data.with_name("backup"), "--data-dir", data)
    restored = User(cleanup.enter_context(kvstore.open(data, timeout=WAIT_S)), user.calls)
    restored.write()  # at a higher revision than any of the old store
    user.read(timeout=0.1)
    write_and_read(restored)


def check_only_root_was_served(calls: list[Call], start: float, end: float) -> None:
    assert [call.kind for call in calls if start < call.started_at and call.ended_at < end] == ["write"]


def grow_and_freeze_first_node(user: User, data: Path, cleanup: ExitStack) -> None:
    port = free_base_port()
    peers = {i: f"127.0.0.1:{port + 10 * i - 9}" for i in (1, 2, 3)}
    settings = {"peers": peers, "auto_join": True, "timeout": WAIT_S}
    cleanup.enter_context(kvstore.open(data, id=1, **settings))
    write_and_read(user)

    two = cleanup.enter_context(kvstore.open(data.with_name("2"), id=2, **settings))
    block_until(lambda: any(member.member_id == 2 and member.name for member in user.kv.members()))  # it has started
    assert not is_local(user.kv, partial(user.kv.get, "missing"))
    cleanup.enter_context(kvstore.open(data.with_name("3"), id=3, **settings))
    block_until(lambda: [member.role for member in user.kv.members()].count("voter") == 2)
    two.put("other", "old")
    for _ in range(2):  # only the second get is sure to find the write applied here
        user.kv.get("other")  # would stay in a cache, whatever the writer does meanwhile
    with frozen(data):
        User(two, user.calls).write()
        user.read(timeout=0.1)
        two.put("other", "new")
        with pytest.raises(KvError):
            user.kv.get("other", timeout=0.1)
    user.read()


@pytest.mark.parametrize("disturb", [disturb_single_store, grow_and_freeze_first_node])
def test_histories_are_linearizable(kv, data, disturb):
    user = User(kv, [])
    user.write()
    with ExitStack() as cleanup:
        others = []
        for role in ("writer", "reader"):
            command = [sys.executable, "-m", histories.__name__, data, role]
            other = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            others.append(cleanup.enter_context(other))
            cleanup.callback(other.kill)
        assert [other.stdout.readline() for other in others] == ["open\n"] * 2
        disturb(user, data, cleanup)
        for other in others:
            calls = json.loads(other.communicate(timeout=WAIT_S)[0])
            assert calls
            user.calls += map(Call._make, calls)
    histories.check(user.calls)


def test_store_that_takes_over_the_path_is_not_read(kv, data):
    with kvstore.open(data.with_name("other"), timeout=WAIT_S) as other:
        other.put("key", "theirs")
        wait_until_stored(other)
    kv.put("key", "ours")  # in a row with the same id
    wait_until_stored(kv)
    kv._reads.reset_after_fork()
    assert kv.get("absent") is None  # finds the table again, but opens no database yet
    with frozen(data):  # so that it cannot notice
        data.rename(data.with_name("moved"))
        data.with_name("other").rename(data)
        with pytest.raises(KvError):
            kv.get("key", timeout=0.1)


def test_watched_write_is_seen_by_every_thread(kv):
    kv.put("key", "0")
    wait_until_stored(kv)

    def follow(watch) -> None:
        for event in watch:
            assert kv.get("key").mod_revision >= event.kv.mod_revision
            if event.kv.value == b"200":
                return

    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        followers = [pool.submit(follow, stack.enter_context(kv.watch("key"))) for _ in range(3)]
        for _ in range(200):
            kv.incr("key")
        for follower in followers:
            follower.result()


def test_write_through_a_successor_is_seen(kv, data):
    kv.put("key", "old")
    wait_until_stored(kv)
    with mock.patch.object(kv._reads, "_keys_until_pause", 100):  # a pause would also notice the successor
        kv.get("key")
        kill_node(data)
        kv.put("key", "new")
        assert kv.get("key").value == b"new"


def test_transaction_in_the_middle_of_a_read_is_seen_whole(kv):
    put_all(kv, ["a", "b"], b"old")
    wait_until_stored(kv)
    load = local_reads._Cache.load

    def write_before_second_key(cache, key):
        if key == b"b":
            put_all(kv, ["a", "b"], b"new")
            block_until(lambda: load(cache, key))
        return load(cache, key)

    with mock.patch.object(local_reads._Cache, "load", write_before_second_key):
        assert [pair.value for pair in kv.get_many(["a", "b"])] == [b"new", b"new"]


# The same results and errors


def outcome(call: Callable[[], object]) -> object:
    try:
        return repr(call())
    except Exception as error:
        return type(error), str(error).removeprefix("Async")  # Python names the class of a method


VIEWS = [("", "bytes"), ("", "json"), ("n/", "bytes"), ("n/", "text"), ("n/", Codec(str, int))]
KEYS = ["a", b"\xff\0", "caf\udce9", "n/", "n/a", "n/n/a", "never", "k" * 1024, "k" * 1025]
ODD_KEYS = ["", b"", None, 1, bytearray(b"a"), memoryview(b"a"), "\ud800", "k" * 3_000_000]
VALUES = [b"", b"1", b'{"a": [1]}', b"\xff", bytes(100_000)]
OPTIONS = [
    *({"timeout": timeout} for timeout in (WAIT_S, timedelta(minutes=1), 0, -1, "1", float("nan"))),
    *({"revision": revision} for revision in (0, 2, -1, 1 << 40, None, "")),
    {"serializable": True},
    {"limit": 1},
]


@pytest.mark.parametrize("settings", [{}, {"max_txn_ops": 3, "max_request_bytes": 200_000}], ids=["default", "limited"])
def test_results_and_errors_are_those_of_the_node(data, settings):
    require_peer_credentials()
    rng = random.Random(1)
    with (
        kvstore.open(data, timeout=WAIT_S, **settings) as kv,
        Client(kv.endpoints, timeout=WAIT_S) as remote,
        asyncio.Runner() as runner,
        ExitStack() as cleanup,
    ):
        async_kv = runner.run(kvstore.open_async(data, timeout=WAIT_S).__aenter__())
        cleanup.callback(lambda: runner.run(async_kv.close()))

        def compare(method: str, argument: object, **options: object) -> None:
            prefix, values = rng.choice(VIEWS)
            expected, blocking, awaited = (
                partial(getattr(client.namespace(prefix, values=values), method), argument, **options)
                for client in (remote, kv, async_kv)
            )
            outcomes = [outcome(call) for call in (blocking, lambda: runner.run(awaited())) * 2]
            assert outcomes == [outcome(expected)] * 4, (prefix, method, repr(argument)[:100], options)

        lease = kv.grant_lease(600).lease_id
        for step in range(8):
            for key in rng.sample(KEYS[:-3] + KEYS[-2:], 4):
                remote.put(key, rng.choice(VALUES), lease=rng.choice([None, lease]))
            revision = remote.delete(rng.choice(KEYS)).revision
            if step % 4 == 3:
                remote.maintenance.compact(revision, physical=True)
            if step % 2:
                wait_until_stored(kv)
                block_until(lambda: is_local(kv, partial(kv.get_many, ["newest", "never"])))
            for key in KEYS:
                compare("get", key)
                compare("get_many", rng.choices(KEYS, k=rng.choice([0, 1, 3, 4])))
        for key in ODD_KEYS:
            compare("get", key)
            compare("get_many", ["a", key])
        for options in OPTIONS:
            compare("get", "a", **options)
            compare("get_many", ["a"], **options)
        remote.put("large", bytes(150_000))
        remote.put("n/large", bytes(150_000))
        for keys in ("a", None, ["a", "never"] * 200, ["large"] * 128):  # the last is too large for one response
            compare("get_many", keys)

        runner.run(async_kv.close())
        for client in (kv, remote):
            client.close()
        compare("get", "a")
        compare("get_many", ["a"])


def test_changing_a_result_does_not_change_the_next(kv):
    documents = kv.namespace("documents/", values="json")
    documents.put("key", {"list": []})
    wait_until_stored(kv)
    for read in (lambda: documents.get("key"), lambda: documents.get_many(["key"])[0]) * 2:
        assert read().value == {"list": []}
        assert is_local(kv, lambda read=read: read().value["list"].append(1))
    kv.close()
    with pytest.raises(ClientClosed):
        documents.get("key")


# Faults


def test_frozen_node_stops_local_reads_and_a_reader_restarts_a_dead_one(data):
    require_peer_credentials()
    with kvstore.open(data, timeout=WAIT_S) as kv:
        kv.put("kept", "value")
        wait_until_stored(kv)
        kv.put("key", "value", ttl=2)
        kv.get("key")
        with frozen(data):
            time.sleep(VALID_S)
            with pytest.raises(DeadlineExceeded):
                kv.get("key", timeout=0.1)
        nodes_of(data)[0].kill()
        block_until(lambda: kv.get("key") is None)
        block_until(lambda: is_local(kv, partial(kv.get, "kept")))


def test_damaged_database_sends_reads_to_the_node(kv, data):
    kv.put("the key", "the value")
    wait_until_stored(kv)
    content = (data / "state.db").read_bytes()
    kv._node.state_db = copy = data.with_name("copy.db")  # so that the node's own file stays intact
    altered = [content.replace(b"the value", b"the vAlue"), content.replace(b"the key", b"the kEy")]
    for replacement in (None, *altered, content[:20_000], bytes(len(content)), content):
        if replacement is not None:
            copy.write_bytes(replacement)
        kv._reads.reset_after_fork()
        assert is_local(kv, partial(kv.get, "the key")) == (replacement is content)
        assert kv.get("the key").value == b"the value"

    rng = random.Random(1)
    used = [offset for offset, byte in enumerate(content) if byte]
    for _ in range(200):
        torn = bytearray(content)
        for offset in rng.sample(used, 10):
            torn[offset] = rng.randrange(256)
        copy.write_bytes(torn)
        kv._reads.reset_after_fork()
        assert kv.get("the key").value == b"the value"


def test_node_that_finds_its_data_corrupt_is_not_read_locally(kv, data):
    kv.put("key", "the value")
    kv.close()
    (data / "state.db").write_bytes((data / "state.db").read_bytes().replace(b"the value", b"THE value"))
    with kvstore.open(data, timeout=WAIT_S) as reopened:
        block_until(lambda: is_local(reopened, partial(reopened.get, "missing")))
        table = reopened._reads._cache.table
        with suppress(KvError):  # unless the node has rebuilt its data by then
            assert reopened.get("key", timeout=0.5).value == b"the value"
        block_until(lambda: not table.is_published())


def test_reader_has_no_lock_on_the_database_and_leaves_those_of_its_process(kv, data):
    def locked_files() -> set[str]:
        locks = [line.split() for line in Path("/proc/locks").read_text().splitlines()]
        inodes = {int(lock[5].rpartition(":")[2]) for lock in locks if lock[4] == str(os.getpid())}
        return {path.name for path in data.glob("state.db*") if path.stat().st_ino in inodes}

    wait_until_stored(kv)
    for _ in kv._reads._cache._rows._connection.execute("SELECT * FROM sqlite_master"):  # in the middle of a read
        assert locked_files() == set()
        assert str(data) not in Path("/proc/self/maps").read_text()
    with closing(sqlite3.connect(data / "state.db")) as own:
        own.execute("SELECT count(*) FROM revisions").fetchall()
        wait_until_stored(kv)  # which closes connections
        assert locked_files() == {"state.db", "state.db-shm"}


def test_checkpoints_pass_a_reader_that_has_stopped_in_the_middle_of_a_read(kv, data):
    wait_until_stored(kv)
    read = kv._reads._cache._rows._connection.execute("SELECT * FROM sqlite_master")
    read.fetchone()
    with kvstore.open(data, timeout=WAIT_S) as other:
        wait_until_stored(other)  # only a checkpoint brings a row to the main file
    assert read.fetchone()


def test_table_cannot_be_truncated_and_is_invisible_until_published():
    script = """
import sys
from kvstore.server.embedding.row_table import RowTableWriter
table = RowTableWriter("name", capacity=0, txn_operations_max=1)
for step in (lambda: table.publish(valid_until=1e12, checkpointed_end=0), table.withdraw, lambda: None):
    print(table._fd, flush=True)
    sys.stdin.readline()
    step()
"""
    with subprocess.Popen(
        [sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as node:
        fd = int(node.stdout.readline())
        assert open_table(node.pid, "name") is None
        ask(node, "")
        assert open_table(node.pid, "another name") is None
        table = open_table(node.pid, "name")
        with pytest.raises(PermissionError):
            os.truncate(f"/proc/{node.pid}/fd/{fd}", 0)
        assert table.is_valid()
        ask(node, "")
        assert not table.is_published()
        assert table.find_cell(b"key")[1] == 0


def test_keys_that_share_a_cell_are_told_apart(kv):
    kv.put("key", "value")
    wait_until_stored(kv)
    table = kv._reads._cache.table
    with mock.patch.object(table, "find_cell", return_value=table.find_cell(b"key")):
        assert kv.get("another key") is None


# Resources


def test_store_that_outgrows_its_table_gets_one_with_room_for_four_times_its_keys(kv):
    def capacity() -> int:
        wait_until_stored(kv)
        return len(kv._reads._cache.table.words) // 3  # twice as many cells as keys, and a tail for long searches

    keys = [f"key/{number}" for number in range(capacity() + 1000)]
    put_all(kv, keys, b"value")
    assert 4 * (len(keys) - 1010) <= capacity() <= 4 * (len(keys) + 10)
    for key in keys[::1000]:
        assert is_local(kv, partial(kv.get, key))
        assert kv.get(key).value == b"value"


def test_cache_is_bounded_in_bytes(kv, monkeypatch):
    monkeypatch.setattr(local_reads, "CACHE_BYTES_MAX", 1 << 20)
    large = [f"large/{number}" for number in range(50)]
    for key in large:
        kv.put(key, bytes(100_000))
    wait_until_stored(kv)
    tracemalloc.start()
    try:
        for keys in (large, (f"missing/{number}" for number in range(10_000))):
            for key in keys:
                kv.get(key)
            assert tracemalloc.get_traced_memory()[0] < 1.2 * (1 << 20)
    finally:
        tracemalloc.stop()


async def test_task_that_keeps_reading_lets_others_run(kv, data):
    wait_until_stored(kv)
    async with kvstore.open_async(data, timeout=WAIT_S) as async_kv:
        for read in (partial(async_kv.get, "newest"), partial(async_kv.get_many, ["newest"])):
            await read()
            other = asyncio.create_task(asyncio.sleep(0))
            for _ in range(1000):
                await read()
            assert other.done()


def test_greenlet_that_keeps_reading_lets_others_run(kv, start_user):
    wait_until_stored(kv)
    user = start_user("import gevent.monkey; gevent.monkey.patch_all(ssl=False)")
    assert user.stdout.readline() == "open\n"
    ask(user, "kv.get('newest')")
    assert ask(user, "(other := gevent.spawn(int), [kv.get('newest') for _ in range(1000)])[0].ready()") == "True"


def test_daemon_reads_locally_and_keeps_its_own_descriptors(kv, data, start_user):
    kv.put("key", "value")
    wait_until_stored(kv)
    user = start_user()
    assert user.stdout.readline() == "open\n"
    with frozen(data):
        assert ask(user, "kv.get('key').value") == "b'value'"
        daemon = psutil.Process(int(ask(user, "os._exit(0) if os.fork() else os.getpid()")))
        try:
            for _ in range(2):
                assert ask(user, "kv.get('key').value") == "b'value'"
                ask(user, "os.closerange(3, 1024), (own := [os.open(os.devnull, os.O_RDONLY) for _ in range(20)])")
            links = "{os.readlink(f'/proc/self/fd/{fd}') for fd in own}"
            assert ask(user, f"kv.get('key').value, kv.close(), {links}") == "(b'value', None, {'/dev/null'})"
        finally:
            daemon.kill()
