"""Every call in every phase of the store, and the steps in which a row is deleted, as another connection sees them."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.state.database.connection import open_state
from kvstore.state.errors import Compacted
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Phase, Store
from tests.state.helpers import batch, compact, delete, entry, get, put, run, run_in_one_slot, verify

CALLS: dict[str, Callable[[Store, Path], object]] = {
    "apply": lambda store, _: store.apply(store.applied_end, batch(entry(put(b"applied")))),
    "set configurations": lambda store, _: store.set_configurations([(0, b"members")]),
    "commit": lambda store, _: store.commit_to_sqlite(NOTHING_UNLOGGED),
    "begin checkpoint": lambda store, _: store.begin_checkpoint(),
    "end checkpoint": lambda store, _: store.end_checkpoint(),
    "copy": lambda store, path: store.copy_if_blocked(path.with_name("copy.db")),
    "load": lambda store, path: (store.close(), store.load_database(open_state(path))),
    "collect garbage": lambda store, _: store.collect_garbage(rows_max=100),
    "vacuum": lambda store, _: store.vacuum(),
    "read": lambda store, _: (store.range(get(b"a")), store.used_pages_bytes()),
}
ILLEGAL = {
    Phase.COMMITTED: {"end checkpoint"},
    Phase.UNCOMMITTED: {"begin checkpoint", "end checkpoint", "copy"},
    Phase.IN_SLOT: CALLS.keys() - {"collect garbage", "vacuum", "read"},  # clients can cause those three at any time
    Phase.CHECKPOINTING: {"apply", "set configurations", "begin checkpoint", "copy"},
}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "state.db"


@pytest.fixture
def store(path: Path) -> Iterator[Store]:
    with closing(Store(open_state(path))) as store:
        store.disable_automatic_checkpoints()
        yield store


def committed(path: Path, query: str) -> list[int]:
    with closing(sqlite3.connect(path)) as connection:
        return [value for (value,) in connection.execute(query)]


def committed_revisions(path: Path) -> list[int]:
    return committed(path, "SELECT revision FROM revisions ORDER BY id")


def enter(store: Store, phase: Phase) -> None:
    """Give the store garbage and free pages, and bring it into `phase`."""
    run_in_one_slot(store, put(b"a", bytes(500_000)), put(b"a"), compact(3))
    store.collect_garbage(rows_max=100)
    run_in_one_slot(store, put(b"a"), compact(4))
    if phase is Phase.UNCOMMITTED:
        store.apply(store.applied_end, batch(entry(put(b"b"))))
    elif phase is Phase.IN_SLOT:
        next(store.apply_in_steps(store.applied_end, batch(entry(put(b"b", bytes(100_000))), entry(put(b"c")))))
    elif phase is Phase.CHECKPOINTING:
        store.begin_checkpoint()()
    assert store.phase is phase


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("phase", Phase)
def test_no_call_commits_part_of_a_slot_or_writes_during_a_checkpoint(store, path, phase, call):
    enter(store, phase)
    before = committed_revisions(path), committed(path, "PRAGMA page_count")
    if call in ILLEGAL[phase]:
        with pytest.raises(AssertionError, match=phase):
            CALLS[call](store, path)
        assert store.phase is phase
    else:
        CALLS[call](store, path)
        assert store._connection.in_transaction == (store.phase in (Phase.UNCOMMITTED, Phase.IN_SLOT))
    if phase in (Phase.IN_SLOT, Phase.CHECKPOINTING):
        assert (committed_revisions(path), committed(path, "PRAGMA page_count")) == before
        assert store.phase is phase or call == "end checkpoint"
    store.close()
    with closing(Store(open_state(path))) as restarted:
        verify(restarted)


def test_row_is_deleted_after_a_delete_a_compaction_a_collection_and_a_commit(store, path):
    run_in_one_slot(store, put(b"a", b"old"), delete(b"a"))
    assert not store.collect_garbage(rows_max=100)
    assert store.range(get(b"a", revision=2)).kvs[0].value == b"old"

    run(store, compact(3))
    with pytest.raises(Compacted):
        store.range(get(b"a", revision=2))
    assert committed_revisions(path) == [2, 3]

    store.apply(store.applied_end, batch(entry(put(b"b"))))
    assert not store.collect_garbage(rows_max=100)
    assert committed_revisions(path) == [2, 3]
    store.commit_to_sqlite(NOTHING_UNLOGGED)
    assert committed_revisions(path) == [3, 4]  # a watch from revision 3 still needs the tombstone

    run(store, compact(4))
    assert not store.collect_garbage(rows_max=100)  # with no slot to wait for, it commits by itself
    assert committed_revisions(path) == [4]
