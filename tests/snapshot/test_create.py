"""A copy of the state holds exactly one commit, whoever writes meanwhile, and leaves nothing behind."""

import asyncio
import os
import sqlite3
from pathlib import Path

import pytest
from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import PutRequest, RangeRequest

from kvstore.snapshot.create import BackupStream, Snapshotter
from kvstore.state import Store, open_state
from kvstore.state.errors import StateCorrupt
from tests.waiting import start_task

KEYS = 50


def put_all(store: Store, number: int) -> None:
    """One slot, in which every key gets the same value."""
    batch = CommandBatch()
    batch.entries.extend(Entry(put=PutRequest(key=b"%d" % key, value=b"%d" % number * 500)) for key in range(KEYS))
    store.begin()
    store.apply(store.applied_end, batch)
    store.commit()


async def saved(copies: Snapshotter, into: Path) -> Path:
    with await copies.create() as file:
        copy = BackupStream(file)
        content = b"".join([chunk async for chunk in copy])
        assert len(content) == copy.size_bytes
    save(into, content)
    return into


def save(into: Path, content: bytes) -> None:
    into.write_bytes(content)


def test_a_copy_is_one_commit_while_others_follow(tmp_path: Path) -> None:
    """All keys change together, so a copy that had two commits in it would show two values."""

    async def story() -> None:
        connection = open_state(tmp_path / "state.db")
        store = Store(connection)
        put_all(store, 0)
        copies = Snapshotter(tmp_path / "state.db")
        hashes = {store.applied_end: store.state_hash}
        for number in range(1, 6):
            making = asyncio.ensure_future(saved(copies, tmp_path / f"{number}.db"))
            while not making.done():
                put_all(store, number)
                hashes[store.applied_end] = store.state_hash
                await asyncio.wait((making,), timeout=0.005)
            copied = open_state(await making)
            then = Store(copied)
            assert then.state_hash == hashes[then.applied_end]
            found = then.range(RangeRequest(key=b"0", range_end=b"\0"))
            assert len(found.kvs) == KEYS
            assert len({kv.value for kv in found.kvs}) == 1
            assert copied.execute("PRAGMA integrity_check").fetchone() == ("ok",)
            copied.close()
        connection.close()
        assert not [name for name in os.listdir(tmp_path) if ".copy" in name]

    asyncio.run(story())


def test_a_copy_that_nobody_waits_for_any_more_leaves_nothing(tmp_path: Path) -> None:
    async def story() -> None:
        connection = open_state(tmp_path / "state.db")
        put_all(Store(connection), 0)
        copies = Snapshotter(tmp_path / "state.db")
        making = await start_task(saved(copies, tmp_path / "never.db"))
        making.cancel()
        with pytest.raises(asyncio.CancelledError):
            await making
        assert sorted(os.listdir(tmp_path)) == ["state.db", "state.db-shm", "state.db-wal"]
        await saved(copies, tmp_path / "next.db")
        connection.close()

    asyncio.run(story())


def test_a_state_that_cannot_be_read_gives_no_copy(tmp_path: Path) -> None:
    async def story() -> None:
        (tmp_path / "state.db").write_bytes(b"no database" * 100)
        with pytest.raises(StateCorrupt, match="not a database"):
            await saved(Snapshotter(tmp_path / "state.db"), tmp_path / "never.db")

    asyncio.run(story())


def test_the_copy_opens_as_a_database_of_its_own(tmp_path: Path) -> None:
    async def story() -> None:
        connection = open_state(tmp_path / "state.db")
        put_all(Store(connection), 7)
        copy = await saved(Snapshotter(tmp_path / "state.db"), tmp_path / "copy.db")
        connection.close()
        copied = sqlite3.connect(copy)
        assert copied.execute("SELECT count(*) FROM current_keys").fetchone() == (KEYS,)
        copied.close()

    asyncio.run(story())
