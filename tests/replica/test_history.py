"""How far back clients can read: what the leader compacts, and what each replica deletes thereafter."""

from contextlib import closing
from math import inf
from pathlib import Path

import pytest

from kvstore.replica.maintenance import RETAIN_ALL, AutoCompactor, GarbageCollector, HistoryRetention
from kvstore.state import Store, open_state
from kvstore.state.errors import Compacted
from kvstore.storage.directory import open_state_read_only
from tests.replica.cluster import Cluster, put
from tests.state.helpers import apply_batches, batch, compact, entry, new_store, run, txn
from tests.state.helpers import put as mvcc_put


def due(history: AutoCompactor, now: float, revision: int, compacted: int = 0) -> int | None:
    return history.poll(now, revision=revision, compacted_revision=compacted)


def test_history_is_kept_for_a_time() -> None:
    """What was the newest revision so long ago is the oldest that stays."""
    history = AutoCompactor(HistoryRetention(seconds=80.0))
    assert due(history, 0.0, 10) is None
    assert history.next_deadline == 10.0
    assert due(history, 10.0, 20) is None
    assert due(history, 79.0, 30) is None
    assert due(history, 80.0, 40) == 10
    assert due(history, 90.0, 50) == 20


def test_nothing_is_compacted_twice() -> None:
    """Neither where nothing was written, nor where someone else was there first."""
    history = AutoCompactor(HistoryRetention(seconds=8.0))
    assert [due(history, float(now), 10) for now in range(20)].count(10) == 1
    assert all(due(history, float(now), 100, compacted=100) is None for now in range(20, 40))


def test_history_is_kept_by_number_and_cut_in_runs() -> None:
    history = AutoCompactor(HistoryRetention(revisions=50_000))
    compacted = [revision for revision in range(0, 100_000, 10) if due(history, 0.0, revision) is not None]
    assert compacted == [55_000, 60_000, 65_000, 70_000, 75_000, 80_000, 85_000, 90_000, 95_000]
    assert history.next_deadline == inf


def test_all_of_it_stays_unless_someone_asked() -> None:
    history = AutoCompactor(RETAIN_ALL)
    assert due(history, 1e9, 10**9) is None
    assert history.next_deadline == inf


def test_a_new_leader_keeps_history_for_the_whole_time_again() -> None:
    history = AutoCompactor(HistoryRetention(seconds=8.0))
    due(history, 0.0, 10)
    history.on_leadership_lost()
    assert due(history, 8.0, 20) is None
    assert due(history, 16.0, 30) == 20


def test_replicas_compact_alike_and_delete_what_that_lets_go() -> None:
    """The leader's clock says when; rows go in small steps, on each node, while writes go on."""
    cluster = Cluster(history=HistoryRetention(seconds=4.0))
    members = cluster.ready()
    for number in range(400):
        members[0].replica.write(put("k", str(number)))
        cluster.run(0.02)
    cluster.run(5.0)
    cluster.run_until(cluster.agreed)
    (compacted,) = {member.store.compacted_revision for member in members}
    assert compacted == members[0].store.revision, "all of it is older than that"
    for member in members:
        assert member.connection.execute("SELECT count(*) FROM revisions").fetchone() == (2,)  # "first" and "k"
        assert member.value("k") == "399"


def test_a_sweep_ends_though_more_is_written_than_a_step_looks_at() -> None:
    """Each step takes as many more rows as were written since the last; one in progress goes on after a restart."""
    store = new_store()
    apply_batches(store, *(batch(entry(mvcc_put(b"k"))) for _ in range(5000)), batch(entry(compact(5001))))
    for restart, (upkeep, steps_max) in enumerate(((GarbageCollector(store), 3), (GarbageCollector(store), 10))):
        for step in range(steps_max):
            upkeep.run_due(float(step))
            apply_batches(store, *(batch(entry(txn(success=[mvcc_put(b"k"), mvcc_put(b"l")]))) for _ in range(250)))
        assert (upkeep.next_deadline == inf) == (restart == 1)
    assert not store.collect_garbage(rows_max=1)


def test_in_the_end_the_file_is_small(tmp_path: Path) -> None:
    """And its WAL no larger than it is between two checkpoints, whoever read while it grew."""
    store = Store(open_state(tmp_path / "state.db"))
    with closing(open_state_read_only(tmp_path / "state.db")) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM revisions").fetchall()
        for _ in range(100):
            run(store, mvcc_put(b"k", bytes(100_000)))
            store.commit()
    run(store, compact(store.revision))
    upkeep, now = GarbageCollector(store), 0.0
    while upkeep.next_deadline < inf:
        upkeep.run_due(now)
        now += 1.0
    run(store, mvcc_put(b"k"))
    store.commit()
    assert store.durable_end == store.applied_end - 1
    size_bytes, wal_bytes = ((tmp_path / name).stat().st_size for name in ("state.db", "state.db-wal"))
    assert size_bytes < 500_000
    assert wal_bytes < 6_000_000
    store.close()


def test_a_step_is_followed_by_a_pause() -> None:
    store = new_store()
    apply_batches(store, *(batch(entry(mvcc_put(b"k"))) for _ in range(1000)))
    upkeep = GarbageCollector(store)
    upkeep.run_due(0.0)
    assert upkeep.next_deadline == inf
    run(store, compact(1001))
    upkeep.run_due(1.0)
    assert upkeep.next_deadline == 1.01
    rows = store.changes(from_revision=1001, rows_max=9, bytes_max=9)
    upkeep.run_due(1.009)
    assert upkeep.next_deadline == 1.01
    assert rows == store.changes(from_revision=1001, rows_max=9, bytes_max=9)


def test_what_a_turn_has_written_and_compacted_can_still_be_read_when_it_ends() -> None:
    """Watchers that keep up lose nothing, on any node."""
    store = new_store()
    upkeep = GarbageCollector(store)
    apply_batches(store, batch(entry(mvcc_put(b"k"))), batch(entry(mvcc_put(b"k"))), batch(entry(compact(3))))
    upkeep.run_due(0.0)
    assert [change.revision for change in store.changes(from_revision=2, rows_max=9, bytes_max=9)] == [2, 3]
    upkeep.run_due(1.0)
    with pytest.raises(Compacted):
        store.changes(from_revision=2, rows_max=9, bytes_max=9)
