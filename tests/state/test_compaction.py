"""Compaction: what can be read afterwards, and how its rows leave the file; that no answer changes, the model shows."""

import sqlite3

import pytest
from kvproto.etcd.rpc_pb2 import CompactionResponse, ResponseHeader

from kvstore.state import Store, open_state
from kvstore.state.errors import Compacted, RequestRejected
from kvstore.state.work import finish
from tests.state.helpers import (
    apply_batches,
    batch,
    collect_garbage,
    compact,
    delete,
    entry,
    get,
    new_store,
    normalize,
    put,
    run,
)

COMPACTED = ("OUT_OF_RANGE", "etcdserver: mvcc: required revision has been compacted")
FUTURE = ("OUT_OF_RANGE", "etcdserver: mvcc: required revision is a future revision")


def rows(store):
    return store._connection.execute("SELECT revision, key, version FROM revisions ORDER BY id").fetchall()


def read(store, key, revision):
    return [kv.value for kv in store.range(get(key, revision=revision)).kvs]


def test_compacting_moves_the_oldest_readable_revision():
    """Forward only, and not beyond the present."""
    store = new_store()
    for value in (b"2", b"3", b"4"):
        run(store, put(b"a", value))
    assert run(store, compact(3)) == CompactionResponse(header=ResponseHeader(revision=4))
    for revision, refusal in ((3, COMPACTED), (2, COMPACTED), (0, COMPACTED), (-1, COMPACTED), (5, FUTURE)):
        assert normalize(run(store, compact(revision))) == refusal
    with pytest.raises(Compacted, match="has been compacted"):
        read(store, b"a", 2)
    assert (store.compacted_revision, read(store, b"a", 3), read(store, b"a", 4)) == (3, [b"3"], [b"4"])


def test_a_sweep_leaves_what_can_still_be_read():
    """Of each key its newest row; of deleted ones nothing, unless the compacted revision itself deleted them."""
    store = new_store()
    for command in (put(b"a"), put(b"a"), put(b"gone"), put(b"late"), delete(b"gone"), delete(b"late"), put(b"new")):
        run(store, command)
    run(store, compact(7))
    assert store.collect_garbage(rows_max=1)  # there is more
    collect_garbage(store)
    assert rows(store) == [(3, b"a", 2), (7, b"late", 0), (8, b"new", 1)]
    assert not store.collect_garbage(rows_max=1)

    run(store, compact(8))
    collect_garbage(store)
    assert rows(store) == [(3, b"a", 2), (8, b"new", 1)]
    assert store._connection.execute("SELECT key FROM head ORDER BY key").fetchall() == [(b"a",), (b"new",)]
    run(store, put(b"gone", b"again"))
    (again,) = store.range(get(b"gone")).kvs
    assert (again.create_revision, again.version) == (9, 1)


def test_who_keeps_up_with_the_changes_loses_none_by_a_compaction():
    """One at the head may come in the same turn as the writes before it; rows go with the first step of the sweep."""
    store = new_store()
    apply_batches(store, *(batch(entry(command)) for command in (put(b"a"), put(b"a"), delete(b"a"), compact(4))))
    assert [c.revision for c in store.changes(from_revision=2, rows_max=9, bytes_max=9)] == [2, 3, 4]
    collect_garbage(store)
    with pytest.raises(Compacted) as refused:
        store.changes(from_revision=3, rows_max=9, bytes_max=9)
    assert refused.value.first_revision == 4
    (deletion,) = store.changes(from_revision=4, rows_max=9, bytes_max=9)
    assert (deletion.key, deletion.version, store.key_value(deletion.previous)) == (b"a", 0, None)


def test_no_sweep_overtakes_a_range_that_is_being_read():
    """It was begun at a revision and ends at that one, whatever is compacted meanwhile."""
    store = new_store()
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


def test_a_restart_in_the_middle_of_a_sweep_goes_on_with_it():
    connection = sqlite3.connect(":memory:")
    store = Store(connection)
    for _ in range(9):
        run(store, put(b"a"))
    run(store, compact(10))
    store.collect_garbage(rows_max=3)
    again = Store(connection)
    with pytest.raises(Compacted):
        again.changes(from_revision=9, rows_max=1, bytes_max=1)
    collect_garbage(again)
    assert rows(again) == [(10, b"a", 9)]
    assert not Store(connection).collect_garbage(rows_max=1)


def test_a_sweep_is_no_part_of_the_state_hash_and_a_compaction_is():
    swept, unswept, uncompacted = new_store(), new_store(), new_store()
    for store in (swept, unswept, uncompacted):
        apply_batches(store, batch(entry(put(b"a")), entry(put(b"a"))))
    for store in (swept, unswept):
        run(store, compact(3))
    run(uncompacted, compact(2))
    collect_garbage(swept)
    assert swept.state_hash == unswept.state_hash != uncompacted.state_hash


def hash_of(store, revision=0):
    collect_garbage(store)
    scan = store.hash_in_steps(store.begin_hash(revision))
    return finish(scan)


def test_replicas_that_were_compacted_alike_hash_alike():
    """However each came to have what it has; at any revision after the compacted one."""
    once, twice, never = new_store(), new_store(), new_store()
    for store in (once, twice, never):
        apply_batches(
            store, *(batch(entry(put(b"%d" % (n % 7), b"%d" % n))) for n in range(2500)), batch(entry(delete(b"3")))
        )
    run(twice, compact(1200))
    collect_garbage(twice)
    for store in (twice, once):
        run(store, compact(2000))
    assert hash_of(once, 2001) == hash_of(twice, 2001) != hash_of(never, 2001)
    assert hash_of(once) == hash_of(twice) == hash_of(once, 2502) != hash_of(once, 2501)
    for revision, refusal in ((2000, "has been compacted"), (2503, "is a future revision")):
        with pytest.raises(RequestRejected, match=refusal):
            once.begin_hash(revision)


def test_a_hash_covers_what_was_applied_and_not_committed_yet():
    committed, applied = new_store(), new_store()
    command = batch(entry(put(b"a")))
    apply_batches(committed, command)
    applied.begin()
    applied.apply(applied.applied_end, command)
    applied.end_iteration()
    assert hash_of(applied) == hash_of(committed) != hash_of(new_store())


def test_a_hash_holds_up_sweeps_and_no_writes():
    store, still = new_store(), new_store()
    for one in (store, still):
        apply_batches(one, *(batch(entry(put(b"%d" % n))) for n in range(1500)))
    scan = store.hash_in_steps(store.begin_hash(0))
    next(scan)
    apply_batches(store, *(batch(entry(delete(b"%d" % n))) for n in range(1500)), batch(entry(compact(3001))))
    assert store.collect_garbage(rows_max=5000)
    assert finish(scan) == hash_of(still)


def test_the_file_gets_smaller_in_small_steps(tmp_path):
    """What is free is given back but for a share that the next rows will need."""
    connection = open_state(tmp_path / "state.db")
    store = Store(connection)
    for _ in range(100):
        run(store, put(b"a", bytes(100_000)))
    run(store, compact(store.revision))
    assert not store.vacuum(pages_max=10)
    collect_garbage(store)
    full = store.size_bytes()
    assert store.size_in_use_bytes() < full // 10
    assert store.vacuum(pages_max=10)
    assert full - 12 * 4096 <= store.size_bytes() <= full - 10 * 4096  # its own bookkeeping included
    while store.vacuum(pages_max=100):
        pass
    assert store.size_bytes() - store.size_in_use_bytes() == store.size_in_use_bytes() // 4 // 4096 * 4096
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    assert (tmp_path / "state.db").stat().st_size == store.size_bytes()
    connection.close()


def test_a_file_that_was_not_made_for_it_keeps_its_size(tmp_path):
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
