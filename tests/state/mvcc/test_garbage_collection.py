"""Garbage collection works in rounds, each of which first searches for garbage and then deletes it in row order."""

import sqlite3
from collections import Counter
from functools import partial
from itertools import count
from pathlib import Path
from random import Random

import pytest

from kvstore.peers.snapshot.stream import SnapshotReader, SnapshotWriter, open_frame
from kvstore.state.database.connection import PAGE_BYTES, open_state
from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.mvcc.history_size import ROW_OVERHEAD_BYTES
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from tests.seeds import seeds
from tests.state.helpers import (
    collect_garbage,
    collection_stage,
    compact,
    crash_and_reopen,
    delete,
    get,
    new_store,
    put,
    run,
    run_in_one_slot,
    verify,
)


def row_ids(store: Store) -> set[int]:
    return {row for (row,) in store._connection.execute("SELECT id FROM revisions")}


def rows_to_keep(uncollected: Store) -> set[int]:
    """Work out from a store that has all its rows which of them must survive the last compaction."""
    compacted, newest, kept = uncollected.compacted_revision, {}, set()
    for row, key, revision, version in uncollected._connection.execute(
        "SELECT id, key, revision, version FROM revisions ORDER BY id"
    ):
        if revision > compacted:
            kept.add(row)
        else:
            newest[key] = row if version or revision == compacted else None
    return kept | set(filter(None, newest.values()))


def rebuild_from_snapshot(store: Store) -> Store:
    """Copy a store as a snapshot or a backup does."""
    writer = SnapshotWriter(sqlite3.connect(":memory:", isolation_level=None), store.limits, in_background=False)
    reader = SnapshotReader(store, partial(open_frame, store._connection.serialize()), first_row=writer.next_row)
    while writer.index is None:
        writer.write(reader.read())
    store.close()
    store.load_database(writer.connection, writer.index)
    return store


def random_write(rng: Random):
    key = b"%02d" % rng.randrange(25)
    if rng.random() < 0.35:
        return delete(key, b"%02d" % rng.randrange(25) if rng.random() < 0.1 else b"")
    return put(key, bytes(rng.randrange(50)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(range(2), "generated", per_run=10))
def test_collection_can_be_interrupted_at_every_stage(seed: int) -> None:
    """Keys are deleted and written again during the collection. A twin that never collects knows the right answers."""
    rng, store, uncollected = Random(seed), new_store(), new_store()
    interruptions: Counter[tuple[str, str]] = Counter()

    def apply(*commands) -> None:
        assert run_in_one_slot(store, *commands) == run_in_one_slot(uncollected, *commands)

    for _ in range(40):
        apply(*(random_write(rng) for _ in range(60)))
        apply(compact(store.revision - rng.randrange(5)))
        while store.collect_garbage(rows_max=rng.randint(1, 4), delete_at_once=rng.random() < 0.05):
            if rng.random() < 0.3:
                apply(random_write(rng))
            if rng.random() < 0.01 and store.compacted_revision < store.revision:
                apply(compact(store.revision))
            if rng.random() < 0.1:
                interrupt = rng.choice((crash_and_reopen, rebuild_from_snapshot))
                interruptions[interrupt.__name__, collection_stage(store)] += 1
                verify(store, rows_max=1000)
                store = interrupt(store)
            everything = get(b"0", b"z", revision=rng.randint(store.compacted_revision, store.revision))
            assert store.range(everything) == uncollected.range(everything)
        assert row_ids(store) == rows_to_keep(uncollected)
        verify(store, rows_max=1000)
    for stage in ("searching", "deleting", "between rounds"):
        assert interruptions["crash_and_reopen", stage]
        assert interruptions["rebuild_from_snapshot", stage]


def store_with_rewrites(store: Store, *, keys: int, rewrites: int) -> Store:
    """Put values of 1 kB to random keys, and compact all of that history."""
    rng = Random(0)
    run_in_one_slot(store, *(put(b"%d" % rng.randrange(keys), bytes(1000)) for _ in range(keys * rewrites)))
    run(store, compact(store.revision))
    return store


@pytest.mark.slow
def test_rewrites_of_random_keys_are_collected_with_few_writes_per_page(tmp_path: Path) -> None:
    store = Store(open_state(tmp_path / "state.db"), StateLimits())
    collect_garbage(store_with_rewrites(store, keys=4000, rewrites=1))  # the first rounds of a process are small
    store_with_rewrites(store, keys=4000, rewrites=2)
    pages = store.size_bytes() // PAGE_BYTES
    store._connection.execute("PRAGMA wal_autocheckpoint = 0")
    store._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    while store.collect_garbage(rows_max=200):
        pass

    _, pages_written, _ = store._connection.execute("PRAGMA wal_checkpoint").fetchone()
    assert pages_written < 3 * pages


def test_each_deleted_row_stops_counting_against_the_quota_at_once() -> None:
    store = store_with_rewrites(new_store(), keys=100, rewrites=5)
    history = store.key_index.history_in_database
    all_rows = f"SELECT sum({ROW_OVERHEAD_BYTES} + 2 * length(key) + value_length) FROM revisions"
    stages = set()
    while store.collect_garbage(rows_max=10):
        stages.add(collection_stage(store))
        assert store.key_index.live_bytes + history.stored_bytes == store._connection.execute(all_rows).fetchone()[0]
    assert "deleting" in stages


def test_deleted_keys_leave_the_index_at_the_pace_of_the_search() -> None:
    """The index has a quota of its own, which must not wait while the old values of a large delete are deleted."""
    store = new_store()
    run_in_one_slot(store, *(put(b"%d" % number) for number in range(500)))
    run(store, compact(store.revision))
    collect_garbage(store)
    run_in_one_slot(store, delete(b"0", b"z"), put(b"z"))
    run(store, compact(store.revision))
    memory_bytes = store.key_index.memory_bytes

    store.collect_garbage(rows_max=260)

    assert collection_stage(store) == "searching"
    assert store.key_index.memory_bytes < memory_bytes / 2


def test_writes_do_not_wait_for_a_search() -> None:
    store = store_with_rewrites(new_store(), keys=100, rewrites=5)
    while collection_stage(store) != "searching":
        store.scattered_writes.owed_bytes = 1 << 20
        store.collect_garbage(rows_max=10)
    assert store.scattered_writes.owed_bytes == 0


def test_store_that_is_short_of_space_deletes_in_every_step() -> None:
    store = store_with_rewrites(new_store(), keys=1, rewrites=500)
    for step in range(1, 50):
        store.collect_garbage(rows_max=10, delete_at_once=True)
        assert len(row_ids(store)) == 501 - 10 * step


@pytest.mark.slow
def test_step_deletes_a_bounded_number_of_bytes() -> None:
    """The rows that reveal the garbage are small, so only the sizes of the deleted rows can end the step."""
    store, keys = new_store(), [b"%d" % number for number in range(30)]
    for key in keys:
        run(store, put(key, bytes(1 << 20)))
    run(store, compact(store.revision))
    collect_garbage(store)
    run_in_one_slot(store, *map(put, keys))
    run(store, compact(store.revision))

    store.collect_garbage(rows_max=1000)
    store.commit_to_sqlite(NOTHING_UNLOGGED)

    assert 45 < len(row_ids(store)) < 60


def test_one_step_per_start_finishes_a_pass_over_deleted_keys() -> None:
    """Each tombstone reveals two rows of garbage: the tombstone itself, and the value that it hides."""
    store = new_store()
    run_in_one_slot(store, *(put(b"%d" % number) for number in range(50)), delete(b"0", b"z"), put(b"z"))
    run(store, compact(store.revision))
    for _ in range(11):
        store = crash_and_reopen(store)
        store.collect_garbage(rows_max=10)
    assert not store.has_garbage
    assert len(row_ids(store)) == 1


def test_tombstones_that_the_previous_pass_kept_do_not_hide_new_garbage() -> None:
    store = new_store()
    run_in_one_slot(store, *(put(b"old/%d" % number) for number in range(200)), delete(b"old/", b"old0"))
    run(store, compact(store.revision))
    collect_garbage(store)
    tombstones = row_ids(store)
    run_in_one_slot(store, *(put(b"hot") for _ in range(100)))
    run(store, compact(store.revision))
    history = store.key_index.history_in_database
    garbage_bytes = history.garbage_bytes(store.compacted_revision)

    while len(row_ids(store) & tombstones) > 50:
        store.collect_garbage(rows_max=10)

    assert history.garbage_bytes(store.compacted_revision) == garbage_bytes > 0


def test_step_respects_the_limit_on_writes_once_its_search_has_paid_what_was_owed() -> None:
    store = store_with_rewrites(new_store(), keys=100, rewrites=5)
    writes = store.scattered_writes
    writes.limit, writes.owed_bytes = 0, 1

    store.collect_garbage(rows_max=200)

    assert writes.owed_bytes < 0
    assert len(row_ids(store)) == 500


def move_to_copy(store: Store) -> None:
    """Switch to a copy of the database and keep the key index, as a node does when a reader blocks its checkpoints."""
    copy = open_frame(store._connection.serialize())
    store.close()
    store.load_database(copy, store.key_index)


def test_round_is_repeated_in_a_copy_although_its_tombstones_have_left_the_index() -> None:
    store = new_store()
    run_in_one_slot(store, *(put(b"%d" % number) for number in range(50)), delete(b"0", b"z"), put(b"z"))
    run(store, compact(store.revision))
    while store.key_index.key_count_with_deleted == 51:
        store.collect_garbage(rows_max=2)
    assert collection_stage(store) == "searching"

    move_to_copy(store)
    collect_garbage(store)

    assert len(row_ids(store)) == 1
    verify(store)


def test_deleted_rows_do_not_count_against_the_quota_again_in_a_copy() -> None:
    store = store_with_rewrites(new_store(), keys=100, rewrites=5)
    while len(row_ids(store)) > 300:
        store.collect_garbage(rows_max=10)
    stored_bytes = store.key_index.history_in_database.stored_bytes

    move_to_copy(store)

    assert store.key_index.history_in_database.stored_bytes == stored_bytes


def test_step_that_ends_early_does_not_read_the_rows_that_it_leaves() -> None:
    """Looking up the size of a row reads the row's page, so thousands of large rows would take over 100 MB of reads."""

    def count_sqlite_instructions(rows_max: int) -> int:
        store = store_with_rewrites(new_store(), keys=100, rewrites=5)
        store.scattered_writes.limit = 1  # each step ends after its first deletion
        store.collect_garbage(rows_max=1000)
        store.scattered_writes.clear()
        instructions = count()
        store._connection.set_progress_handler(lambda: next(instructions) < 0, 1)
        store.collect_garbage(rows_max=rows_max)
        assert len(row_ids(store)) == 498
        return next(instructions)

    assert count_sqlite_instructions(rows_max=1000) < 1.1 * count_sqlite_instructions(rows_max=5)
