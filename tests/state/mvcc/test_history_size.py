"""The counted size of the history agrees with the rows, however the store came by them."""

import sqlite3
from random import Random

import pytest

from kvstore.state.mvcc.history_size import ROW_OVERHEAD_BYTES, HistorySize
from kvstore.state.mvcc.key_index import KeyIndexLoader
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from tests.seeds import seeds
from tests.state.helpers import collect_garbage, compact, crash_and_reopen, delete, grant, new_store, put, run, txn

_LEASE = 1
_SIZE = f"total({ROW_OVERHEAD_BYTES} + 2 * length(old.key) + old.value_length)"


def freed_later(connection: sqlite3.Connection, revision: int) -> float:
    """Return the size of the values that are superseded after `revision`, and of the later tombstones."""
    superseded = "revisions new JOIN revisions old ON old.id = new.previous WHERE old.version AND new.revision > ?"
    tombstones = "revisions old WHERE NOT version AND revision > ?"
    queries = (f"SELECT {_SIZE} FROM {rows}" for rows in (superseded, tombstones))
    return sum(connection.execute(query, (revision,)).fetchone()[0] for query in queries)


def change(store: Store, rng: Random) -> None:
    keys = [b"key/%d" % number for number in rng.sample(range(30), rng.choice((1, 1, 1, 12)))]
    if rng.random() < 0.2:
        run(store, delete(keys[0], rng.choice((b"", b"z"))))
    else:
        lease = rng.choice((0, 0, _LEASE))
        run(store, txn(success=[put(key, bytes(rng.randrange(500)), lease=lease) for key in keys]))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(range(5), "generated", per_run=20))
def test_size_matches_the_rows(seed: int) -> None:
    store, rng = new_store(), Random(seed)
    run(store, grant(_LEASE, 60))
    for _ in range(12):
        for _ in range(15):
            change(store, rng)
        if rng.random() < 0.5:
            run(store, compact(rng.randint(store.compacted_revision + 1, store.revision)))
            store.collect_garbage(rows_max=rng.randint(1, 200))
        store.commit_to_sqlite(NOTHING_UNLOGGED)
        if rng.random() < 0.3:
            store = crash_and_reopen(store)
        loader = KeyIndexLoader(in_background=True)  # as for a snapshot
        for page in store._rows.all_keys_and_headers():
            loader.add(*page)
        live = f"SELECT {_SIZE} FROM revisions old WHERE version AND id NOT IN (SELECT previous FROM revisions)"
        assert store.key_index.live_bytes == loader.finish().live_bytes == store._connection.execute(live).fetchone()[0]
        for history in (store.key_index.history_in_database, loader.finish().history_in_database):
            for revision in range(store.compacted_revision, store.revision + 1):
                assert history.kept_bytes(revision) == pytest.approx(freed_later(store._connection, revision), abs=500)
    collect_garbage(store)
    assert store.key_index.history_in_database.garbage_bytes(store.compacted_revision) == 0


def test_long_history_has_few_marks_and_stays_accurate() -> None:
    history = HistorySize()
    for revision in range(1, 200_001):
        history.add(100, revision)
    assert len(history._revisions) < 8000
    assert history.revision_keeping(5_000_000) == pytest.approx(150_000, abs=200)
    history.on_collected(100_000)
    assert history.garbage_bytes(150_000) == pytest.approx(5_000_000, abs=20_000)
    assert history.kept_bytes(150_000) == pytest.approx(5_000_000, abs=20_000)
