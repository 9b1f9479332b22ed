"""Compaction, garbage collection, HashKV, vacuum, and reading changes for watches.

`run` applies and commits one command, and `apply_batches` does so for batches of commands, one per log slot. The first
write has revision 2. Methods named `*_in_steps` return generators, which `next` advances and `finish` completes.

`store.collect_garbage` and `store.vacuum` do one step and return whether work remains. A row is *committed* once its
SQLite transaction is; the word does not refer to consensus here.
"""

import sqlite3

import pytest
from kvproto.etcd.rpc_pb2 import CompactionResponse, KeyValue, ResponseHeader

from kvstore.state.database.connection import PAGE_BYTES, open_state
from kvstore.state.errors import Compacted, RequestRejected
from kvstore.state.resumable import finish
from kvstore.state.store import Store
from tests.state.helpers import (
    apply_batches,
    batch,
    collect_garbage,
    compact,
    crash_and_reopen,
    decode_key_value,
    delete,
    entry,
    get,
    new_store,
    put,
    run,
    run_in_one_slot,
    to_model_format,
    txn,
    verify,
)
from tests.state.model import COMPACTED, FUTURE_REVISION


def rows(store):
    """Return the (revision, key, version) of each stored change. Version 0 is a tombstone."""
    return store._connection.execute("SELECT revision, key, version FROM revisions ORDER BY id").fetchall()


def read(store, key, revision):
    return [kv.value for kv in store.range(get(key, revision=revision)).kvs]


def test_compaction_advances_oldest_readable_revision(store):
    """`to_model_format` converts a rejection to (gRPC status name, message)."""
    for value in (b"2", b"3", b"4"):
        run(store, put(b"a", value))
    assert run(store, compact(3)) == CompactionResponse(header=ResponseHeader(revision=4))
    for revision, rejection in ((3, COMPACTED), (2, COMPACTED), (0, COMPACTED), (-1, COMPACTED), (5, FUTURE_REVISION)):
        assert to_model_format(run(store, compact(revision))) == rejection
    with pytest.raises(Compacted, match="has been compacted"):
        read(store, b"a", 2)
    assert (store.compacted_revision, read(store, b"a", 3), read(store, b"a", 4)) == (3, [b"3"], [b"4"])


def test_gc_keeps_only_readable_rows(store):
    """Tombstones at the compacted revision survive until the next compaction."""
    run_in_one_slot(
        store, put(b"a"), put(b"a"), put(b"gone"), put(b"late"), delete(b"gone"), delete(b"late"), put(b"new")
    )
    run(store, compact(7))
    assert store.collect_garbage(rows_max=1)  # garbage remains
    collect_garbage(store)
    assert rows(store) == [(3, b"a", 2), (7, b"late", 0), (8, b"new", 1)]
    assert not store.collect_garbage(rows_max=1)

    run(store, compact(8))
    collect_garbage(store)
    assert rows(store) == [(3, b"a", 2), (8, b"new", 1)]
    verify(store)  # checks the tables and the key index for corruption
    run(store, put(b"gone", b"again"))
    (again,) = store.range(get(b"gone")).kvs
    assert (again.create_revision, again.version) == (9, 1)


def test_compacted_changes_stay_readable_until_gc(store):
    """A compaction may be applied before watchers have seen the writes that precede it."""
    apply_batches(store, *(batch(entry(command)) for command in (put(b"a"), put(b"a"), delete(b"a"), compact(4))))
    assert [c.revision for c in store.changes.read(from_revision=2, rows_max=9, bytes_max=99)] == [2, 3, 4]
    collect_garbage(store)
    with pytest.raises(Compacted) as error:
        store.changes.read(from_revision=3, rows_max=9, bytes_max=99)
    assert error.value.first_revision == 4  # the oldest revision that is still available
    (deletion,) = store.changes.read(from_revision=4, rows_max=9, bytes_max=99)
    assert (deletion.key, deletion.version, decode_key_value(store.changes.encoded_prev_kv(deletion))) == (
        b"a",
        0,
        None,
    )


def test_gc_waits_for_range_in_progress(store):
    apply_batches(store, *(batch(entry(put(b"%04d" % n, b"old"))) for n in range(1500)))
    scan = store.range_in_steps(get(b"\0", b"\0"))
    next(scan)
    apply_batches(store, *(batch(entry(put(b"%04d" % n, b"new"))) for n in range(1500)), batch(entry(compact(3001))))
    for _ in range(10):
        assert store.collect_garbage(rows_max=1000)
    assert {kv.value for kv in finish(scan).kvs} == {b"old"}
    assert len(rows(store)) == 3000
    del scan
    collect_garbage(store)
    assert len(rows(store)) == 1500


def test_gc_resumes_after_restart(store):
    for _ in range(9):
        run(store, put(b"a"))
    run(store, compact(10))
    store.collect_garbage(rows_max=3)
    again = crash_and_reopen(store)
    with pytest.raises(Compacted):
        again.changes.read(from_revision=9, rows_max=1, bytes_max=1)
    collect_garbage(again)
    assert rows(again) == [(10, b"a", 9)]
    assert not crash_and_reopen(store).collect_garbage(rows_max=1)


def test_state_hash_covers_compaction_but_not_gc():
    """Replicas compare `state_hash` to detect divergence. It is separate from etcd's HashKV."""
    collected, uncollected, less_compacted = new_store(), new_store(), new_store()
    for store in (collected, uncollected, less_compacted):
        run_in_one_slot(store, put(b"a"), put(b"a"))
    for store in (collected, uncollected):
        run(store, compact(3))
    run(less_compacted, compact(2))
    collect_garbage(collected)
    assert collected.state_hash == uncollected.state_hash != less_compacted.state_hash


def kv_hash(store, revision=0):
    collect_garbage(store)
    scan = store.hash_kv_in_steps(store.begin_hash_kv(revision))
    return finish(scan)


@pytest.mark.slow
def test_kv_hash_ignores_earlier_compactions():
    once, twice, never = new_store(), new_store(), new_store()
    for store in (once, twice, never):
        run_in_one_slot(store, *(put(b"%d" % (n % 7), b"%d" % n) for n in range(2500)), delete(b"3"))
    run(twice, compact(1200))
    collect_garbage(twice)
    for store in (twice, once):
        run(store, compact(2000))
    assert kv_hash(once, 2001) == kv_hash(twice, 2001) != kv_hash(never, 2001)
    assert kv_hash(once) == kv_hash(twice) == kv_hash(once, 2502) != kv_hash(once, 2501)
    for revision, rejection in ((2000, "has been compacted"), (2503, "is a future revision")):
        with pytest.raises(RequestRejected, match=rejection):
            once.begin_hash_kv(revision)


def test_kv_hash_includes_uncommitted_rows():
    committed, applied = new_store(), new_store()
    command = batch(entry(put(b"a")))
    apply_batches(committed, command)
    applied.apply(applied.applied_end, command)  # `applied_end` is the next slot to apply
    assert kv_hash(applied) == kv_hash(committed) != kv_hash(new_store())


@pytest.mark.slow
def test_kv_hash_blocks_gc_but_not_writes():
    store, reference = new_store(), new_store()
    for replica in (store, reference):
        apply_batches(replica, *(batch(entry(put(b"%d" % n))) for n in range(1500)))
    scan = store.hash_kv_in_steps(store.begin_hash_kv(0))
    with store.pin(store.compacted_revision):
        next(scan)
        apply_batches(store, *(batch(entry(delete(b"%d" % n))) for n in range(1500)), batch(entry(compact(3001))))
        assert store.collect_garbage(rows_max=5000)
        assert finish(scan) == kv_hash(reference)


def test_vacuum_shrinks_file_in_steps_and_keeps_a_reserve(tmp_path):
    connection = open_state(tmp_path / "state.db")
    store = Store(connection)
    for _ in range(100):
        run(store, put(b"a", bytes(100_000)))
    run(store, compact(store.revision))
    assert not store.vacuum(pages_max=10)
    collect_garbage(store)
    full = store.size_bytes()
    assert store.used_pages_bytes() < full // 10
    assert store.vacuum(pages_max=10)
    # SQLite may also free pointer-map pages.
    assert full - 12 * PAGE_BYTES <= store.size_bytes() <= full - 10 * PAGE_BYTES
    while store.vacuum(pages_max=100):
        pass
    # One free page is kept for every four in use.
    assert store.size_bytes() - store.used_pages_bytes() == store.used_pages_bytes() // 4 // PAGE_BYTES * PAGE_BYTES
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    assert (tmp_path / "state.db").stat().st_size == store.size_bytes()
    connection.close()


def test_vacuum_skips_file_without_auto_vacuum(tmp_path):
    connection = sqlite3.connect(tmp_path / "state.db")
    Store(connection)
    connection.close()
    connection = open_state(tmp_path / "state.db")
    store = Store(connection)
    for _ in range(10):
        run(store, put(b"a", bytes(100_000)))
    run(store, compact(store.revision))
    collect_garbage(store)
    assert not store.vacuum(pages_max=10)
    connection.close()


def revisions(changes):
    return [change.revision for change in changes]


def test_revision_is_split_only_if_it_alone_exceeds_a_limit(store):
    run(store, put(b"a", bytes(50)))
    run(store, txn(success=[put(b"b"), put(b"c"), put(b"d")]))
    run(store, put(b"e"))
    read = store.changes.read
    size = len(read(from_revision=1, rows_max=1, bytes_max=100)[0].record)  # the stored size of the first change
    assert revisions(read(from_revision=1, rows_max=1, bytes_max=100)) == [2]
    assert revisions(read(from_revision=1, rows_max=3, bytes_max=100)) == [2, 3, 3, 3]
    assert revisions(read(from_revision=1, rows_max=100, bytes_max=size)) == [2]
    assert revisions(read(from_revision=1, rows_max=100, bytes_max=size + 1)) == [2, 3, 3, 3]
    first = read(from_revision=3, rows_max=2, bytes_max=100)
    assert [change.key for change in first] == [b"b", b"c"]
    revision, row = store.changes.position_after(first[-1])
    rest = read(from_revision=revision, from_row=row, rows_max=2, bytes_max=100)
    assert [change.key for change in rest] == [b"d", b"e"]
    assert store.changes.position_after(rest[0]) == (4, 0)  # the start of revision 4


def test_change_readers_are_independent(store):
    apply_batches(store, *(batch(entry(put(b"a", b"%d" % n))) for n in range(2, 50)))
    positions = [1, 20, 40]
    for _ in range(5):
        for reader, position in enumerate(positions):
            (change,) = store.changes.read(from_revision=position, rows_max=1, bytes_max=100)
            assert change.revision == max(position, 2)
            positions[reader] = change.revision + 1
    assert store.changes.read(from_revision=50, rows_max=1, bytes_max=1) == []
    run(store, put(b"b"))
    assert revisions(store.changes.read(from_revision=50, rows_max=1, bytes_max=1)) == [50]


def test_change_links_to_previous_value(store):
    run_in_one_slot(store, put(b"a", b"1"), put(b"a", b"2"), delete(b"a"), put(b"a", b"3"))
    before = [
        decode_key_value(store.changes.encoded_prev_kv(c))
        for c in store.changes.read(from_revision=1, rows_max=100, bytes_max=100)
    ]
    assert before == [
        None,
        KeyValue(key=b"a", value=b"1", create_revision=2, mod_revision=2, version=1),
        KeyValue(key=b"a", value=b"2", create_revision=2, mod_revision=3, version=2),
        None,
    ]
