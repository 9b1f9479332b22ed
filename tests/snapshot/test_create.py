"""Snapshots are consistent under concurrent writes and leave no temporary files."""

import asyncio
import os
from pathlib import Path

import pytest
from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import PutRequest, RangeRequest

from kvstore.snapshot.create import BackupStream, Snapshotter
from kvstore.state import Store, open_state
from kvstore.state.errors import StateCorrupt
from tests.waiting import start_task

KEYS = 50


def put_all(store: Store, digit: int) -> None:
    """Set every key to the same value in one commit, so that a torn snapshot would show two values."""
    batch = CommandBatch()
    batch.entries.extend(Entry(put=PutRequest(key=b"%d" % key, value=b"%d" % digit * 500)) for key in range(KEYS))
    store.begin_applying()
    # `applied_end` is the first slot that has not been applied.
    store.apply(store.applied_end, batch)
    store.commit_to_sqlite()


async def save_snapshot(snapshotter: Snapshotter, path: Path) -> Path:
    with await snapshotter.create() as file:
        stream = BackupStream(file)
        content = b"".join([chunk async for chunk in stream])
        assert len(content) == stream.size_bytes
    await asyncio.to_thread(path.write_bytes, content)
    return path


async def test_snapshot_is_consistent_under_writes(tmp_path: Path) -> None:
    connection = open_state(tmp_path / "state.db")
    store = Store(connection)
    put_all(store, 0)
    snapshotter = Snapshotter(tmp_path / "state.db")
    hashes = {store.applied_end: store.state_hash}
    for digit in range(1, 6):
        task = asyncio.ensure_future(save_snapshot(snapshotter, tmp_path / f"{digit}.db"))
        while not task.done():
            put_all(store, digit)
            hashes[store.applied_end] = store.state_hash
            await asyncio.wait((task,), timeout=0.005)
        copy = open_state(await task)
        snapshot = Store(copy)
        assert snapshot.state_hash == hashes[snapshot.applied_end]
        response = snapshot.range(RangeRequest(key=b"0", range_end=b"\0"))
        assert len(response.kvs) == KEYS
        assert len({kv.value for kv in response.kvs}) == 1
        assert copy.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        assert copy.execute("SELECT count(*) FROM current_keys").fetchone() == (KEYS,)
        copy.close()
    connection.close()
    assert not [name for name in os.listdir(tmp_path) if ".copy" in name]


async def test_cancellation_removes_temporary_file(tmp_path: Path) -> None:
    connection = open_state(tmp_path / "state.db")
    put_all(Store(connection), 0)
    snapshotter = Snapshotter(tmp_path / "state.db")
    task = await start_task(save_snapshot(snapshotter, tmp_path / "never.db"))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert sorted(os.listdir(tmp_path)) == ["state.db", "state.db-shm", "state.db-wal"]
    await save_snapshot(snapshotter, tmp_path / "next.db")
    connection.close()


async def test_corrupt_database_yields_no_snapshot(tmp_path: Path) -> None:
    (tmp_path / "state.db").write_bytes(b"no database" * 100)
    with pytest.raises(StateCorrupt, match="not a database"):
        await save_snapshot(Snapshotter(tmp_path / "state.db"), tmp_path / "never.db")
