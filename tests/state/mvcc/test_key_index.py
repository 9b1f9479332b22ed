"""The in-memory key index and the encoded rows that it points to.

A *row* is one change of a key, and its *record* is the encoded `KeyValue`. `range_in_steps` is a generator that yields
the cost of each part of a read. `verify` checks a store for corruption.
"""

import sqlite3
import tracemalloc
from contextlib import closing, suppress
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kvproto.etcd.rpc_pb2 import KeyValue

from kvstore.state.database.connection import open_state
from kvstore.state.errors import ReadInterruptedBySnapshot, StateCorrupt, StateFull
from kvstore.state.leases import Lease
from kvstore.state.mvcc.encoding import encode_record, value_of
from kvstore.state.mvcc.key_index import KeyIndexLoader
from kvstore.state.resumable import finish
from kvstore.state.store import Store
from tests.seeds import fresh
from tests.state.helpers import (
    batch,
    collect_garbage,
    compact,
    crash_and_reopen,
    decode_key_value,
    delete,
    entry,
    get,
    grant,
    lease_keys,
    new_store,
    put,
    revoke,
    run_in_one_slot,
    txn,
    verify,
)

ALL_KEYS = (b"\0", b"\0")
# Includes the numbers at which a varint grows by a byte.
POSITIVE = st.integers(1, 2**63 - 1) | st.sampled_from([2**bits - less for bits in (7, 14, 21, 28) for less in (0, 1)])


def store_with_keys(count: int) -> Store:
    store = new_store()
    run_in_one_slot(store, *(put(b"key/%05d" % n, b"value %d" % n) for n in range(count)))
    return store


@given(
    st.binary(min_size=1), st.sampled_from([0, 1, 128, 20_000]), POSITIVE, POSITIVE, st.integers(-(2**63), 2**63 - 1)
)
def test_record_parses_as_protobuf(key, length, revision, version, lease):
    value = b"v" * length
    record = encode_record(key, value, 1, revision, version, lease)
    assert decode_key_value(record) == KeyValue(
        key=key, value=value, create_revision=1, mod_revision=revision, version=version, lease=lease
    )
    assert value_of(record, length) == value
    # The record of a deletion has only a key and a mod revision.
    assert decode_key_value(encode_record(key + value, b"", 0, revision, 0, 0)) == KeyValue(
        key=key + value, mod_revision=revision
    )


def test_cost_of_a_limited_read_does_not_grow_with_the_keys_that_it_counts():
    costs = []
    for count in (100, 3000):
        store = store_with_keys(count)
        old = store.revision
        run_in_one_slot(store, delete(b"key/00001"), delete(b"key/00090"), put(b"key/00002"), put(b"new"))
        page, old_page = get(*ALL_KEYS, limit=5), get(*ALL_KEYS, limit=5, revision=old)
        assert (store.range(page).count, store.range(old_page).count) == (count - 1, count)
        assert [kv.value for kv in store.range(old_page).kvs] == [b"value %d" % n for n in range(5)]
        costs.append([sum(store.range_in_steps(request)) for request in (page, old_page)])
        assert store.range(old_page) == crash_and_reopen(store).range(old_page)
    assert costs[0] == costs[1]


@pytest.mark.parametrize("first_revision", [1, 2**50])
def test_bulk_writes_have_the_same_effects_as_single_ones(first_revision, monkeypatch):
    def write() -> tuple[object, ...]:
        store = new_store()
        store.bump_revision_to(first_revision)
        new, leased, mixed = (
            txn(success=[put(b"%03d" % n, bytes(n), lease=lease * (n % 2)) for n in numbers])
            for numbers, lease in ((range(150), 0), (range(150, 200), 7), (range(220), 0))
        )
        responses = run_in_one_slot(store, grant(7), new, leased, delete(b"01", b"02"), mixed, leased, revoke(7))
        verify(store)
        pages = [store.range(get(*ALL_KEYS, limit=20, revision=n)) for n in range(first_revision, store.revision + 1)]
        return responses, pages, store.state_hash, store._connection.execute("SELECT * FROM revisions").fetchall()

    in_bulk = write()
    monkeypatch.setattr(
        "kvstore.state.transactions.txn.SMALL_COMMAND_BYTES", 0
    )  # every transaction now runs operation by operation
    monkeypatch.setattr("kvstore.state.mvcc.keyspace.BULK_ROWS_MIN", 1000)  # fewer rows are written one by one
    assert write() == in_bulk


def test_keys_of_adjacent_lease_ids_are_kept_apart(store):
    ids = (-(2**63), -2, -1, 1, 2, 2**63 - 1)
    run_in_one_slot(store, *map(grant, ids), *(put(b"\xff%d" % id_, lease=id_) for id_ in ids))
    store = crash_and_reopen(store)
    assert [lease_keys(store, id_) for id_ in ids] == [[b"\xff%d" % id_] for id_ in ids]


@pytest.mark.slow
def test_memory_estimate_is_close_and_falls_after_compaction():
    connection = store_with_keys(6000)._connection
    tracemalloc.start()
    try:
        store = Store(connection)
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.7 < allocated / store.key_index.memory_bytes < 1.1
    run_in_one_slot(store, delete(*ALL_KEYS), put(b"last"), compact(store.revision + 2))
    while store.collect_garbage(rows_max=5000):
        pass
    assert store.key_index.memory_bytes < 1000


@pytest.mark.parametrize(("count", "key_bytes"), [(3, 10_000), (100, 10)])
def test_deleting_and_compacting_at_that_revision_frees_the_quota(store, count, key_bytes):
    def fits() -> bool:
        return store.index_size_in_use_bytes() <= 5000

    puts = [put(n.to_bytes(key_bytes)) for n in range(count)]
    run_in_one_slot(store, *puts, delete(*ALL_KEYS))
    assert not fits()
    run_in_one_slot(store, compact(store.revision))
    assert fits()
    collect_garbage(store)
    run_in_one_slot(store, put(b"a"), delete(b"a"))
    assert fits()
    store = crash_and_reopen(store)
    assert fits()
    run_in_one_slot(store, compact(store.revision))
    assert fits()
    run_in_one_slot(store, *puts)
    assert not fits()


def test_index_loaded_in_the_background_is_the_same():
    store = store_with_keys(30)
    run_in_one_slot(
        store, grant(7), put(b"a", lease=7), delete(b"key/0001", b"key/0002"), put(b"key/00015"), compact(33)
    )
    collect_garbage(store)
    loaded, loader = Store(store._connection), KeyIndexLoader(in_background=True)
    for keys, headers in store._rows.all_keys_and_headers():
        loader.add(keys, headers)
    loaded.load_database(store._connection, loader.finish())
    assert loaded.key_index == store.key_index
    for revision in range(33, store.revision + 1):
        request = get(*ALL_KEYS, revision=revision, limit=12)
        assert loaded.range(request) == store.range(request)


def test_read_that_needs_only_the_index_ends_when_a_snapshot_is_installed():
    store = store_with_keys(10)
    read = store.range_in_steps(get(*ALL_KEYS, keys_only=True))
    next(read)
    store.close()
    store.load_database(sqlite3.connect(":memory:"))
    with pytest.raises(ReadInterruptedBySnapshot):
        finish(read)


def test_lost_row_of_compacted_history_is_never_taken_for_an_absent_key():
    store = store_with_keys(10)
    run_in_one_slot(store, put(b"key/00000"), compact(12))
    collect_garbage(store)
    store._connection.execute("DELETE FROM revisions WHERE id = 5")
    for detect in (crash_and_reopen, verify, lambda store: store.range(get(*ALL_KEYS))):
        with pytest.raises(StateCorrupt):
            detect(store)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "flips"), [(100, 100), fresh("bit-flips", 2000)])
@pytest.mark.parametrize("while_running", [False, True])
def test_bit_flip_in_the_rows_never_changes_a_response(seed, flips, while_running):
    """The test does not call `verify`, so the flip must be detected while the index is loaded or by a read."""
    store, rng = store_with_keys(70), Random(seed)
    run_in_one_slot(store, *(put(b"key/%05d" % n) for n in range(20)), delete(b"key/0003", b"key/0004"), compact(75))
    collect_garbage(store)
    reads = (
        lambda store: store.range(get(*ALL_KEYS)),
        lambda store: store.range(get(*ALL_KEYS, revision=80)),
        lambda store: store.changes.read(from_revision=75, rows_max=999, bytes_max=1 << 20),
        lambda store: store.changes.read(from_revision=85, rows_max=999, bytes_max=1 << 20),
    )
    expected, intact = [read(store) for read in reads], store._connection.serialize()
    # Offsets of the table's 4096-byte SQLite pages: its root, which is the second page, and those with keys.
    pages = [start for start in range(4096, len(intact), 4096) if start == 4096 or b"key/" in intact[start:][:4096]]
    passed = 0
    for _ in range(flips):
        content = bytearray(intact)
        # Half of the flips aim at the first 100 bytes of a page, which hold its header and cell pointers.
        content[rng.choice(pages) + rng.randrange(rng.choice([100, 4096]))] ^= 1 << rng.randrange(8)
        with closing(sqlite3.connect(":memory:")) as connection, suppress(StateCorrupt):
            connection.deserialize(content)
            store.load_database(connection, store.key_index if while_running else None)
            for read, response in zip(reads, expected, strict=True):
                with suppress(StateCorrupt):
                    assert read(store) == response
                    passed += 1
    assert 0 < passed < flips * len(reads)


def test_imported_keys_keep_their_revisions_and_leases(store):
    pairs = [
        KeyValue(key=b"a", value=b"1", create_revision=5, mod_revision=40, version=9, lease=7),
        KeyValue(key=b"b", create_revision=40, mod_revision=40, version=1),
    ]
    store.import_keys(pairs, leases=[Lease(7, ttl_s=60)], revision=100)
    store = crash_and_reopen(store)
    run_in_one_slot(store, put(b"b"), revoke(7))
    assert list(store.range(get(*ALL_KEYS, revision=100)).kvs) == pairs
    remaining = KeyValue(key=b"b", create_revision=40, mod_revision=101, version=2)
    assert list(store.range(get(*ALL_KEYS)).kvs) == [remaining]
    collect_garbage(store)
    verify(store)


@pytest.mark.parametrize(
    "read", [lambda store: store.range(get(*ALL_KEYS, revision=3)), lambda store: store.leases.all()]
)
def test_nothing_is_committed_after_a_read_finds_the_disk_full(tmp_path, read):
    """A read may flush buffered writes. Only its client sees the error, but SQLite rolls back all applied slots."""
    connection = open_state(tmp_path / "state.db")
    store = Store(connection)
    run_in_one_slot(store, grant(7), put(b"a"), put(b"b"))
    sqlite_committed_end = store.applied_end
    connection.execute("PRAGMA max_page_count = 1")  # stays at the current size
    commands = (revoke(7), put(b"a", bytes(100_000)), *(grant(2**62 + n) for n in range(1000)))
    store.apply(sqlite_committed_end, batch(*map(entry, commands)))
    with pytest.raises(StateFull):
        read(store)
    with suppress(sqlite3.ProgrammingError):
        connection.execute("PRAGMA max_page_count = 1000")
    for use in (lambda store: store.apply(store.applied_end, None), Store.checkpoint, read):
        with pytest.raises(StateFull):
            use(store)
    with closing(Store(open_state(tmp_path / "state.db"))) as restarted:
        assert (restarted.applied_end, restarted.leases.all()[0].id) == (sqlite_committed_end, 7)
        verify(restarted)
