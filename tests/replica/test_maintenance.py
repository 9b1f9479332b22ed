"""Background maintenance: auto-compaction, garbage collection and batched SQLite commits.

A store's `applied_end`, `sqlite_committed_end` and `durable_end` are the first log slots that it has not yet applied,
committed to SQLite and synced to disk, respectively.

`CounterSampler` records a counter periodically, and `poll` returns a recorded value once it is `age_s` seconds old.
Throughout, `next_deadline` is the time at which an object next has work to do, or infinity if it has none.
"""

from contextlib import closing
from math import inf
from pathlib import Path

import pytest
from kvproto.etcd.rpc_pb2 import PutRequest

from kvstore.acceptor_log.directory import open_state_read_only
from kvstore.paxos.types import Slot
from kvstore.replica import maintenance
from kvstore.replica.config import RETAIN_ALL, HistoryRetention, ReplicaConfig
from kvstore.replica.maintenance import AutoCompactor, CounterSampler, GarbageCollectionScheduler, MaintenanceScheduler
from kvstore.state.database.connection import open_state
from kvstore.state.errors import Compacted
from kvstore.state.store import Store
from tests.replica.cluster import Cluster, put, replica_config
from tests.state.helpers import apply_batches, batch, compact, crash_and_reopen, dump, entry, get, new_store, run, txn
from tests.state.helpers import put as put_request


def test_sampler_returns_samples_once_old_enough() -> None:
    sampler = CounterSampler(age_s=8.0)
    assert sampler.poll(100.0, counter=10) is None
    assert sampler.next_deadline == 101.0  # it takes eight samples per `age_s`
    assert sampler.poll(100.9, counter=15) is None
    assert sampler.poll(101.0, counter=20) is None
    assert sampler.poll(107.9, counter=30) is None
    assert sampler.next_deadline == 108.0
    assert sampler.poll(108.0, counter=40) == 10
    assert sampler.poll(108.5, counter=50) is None
    assert sampler.poll(109.0, counter=60) == 20


def test_sampler_does_not_count_a_pause() -> None:
    sampler = CounterSampler(age_s=8.0)
    sampler.poll(100.0, counter=10)
    sampler.resume(paused_s=20.0)
    assert sampler.poll(127.9, counter=50) is None
    assert sampler.poll(128.0, counter=60) == 10


def test_sampler_returns_old_sample_after_long_pause() -> None:
    sampler = CounterSampler(age_s=8.0)
    sampler.poll(100.0, counter=10)
    assert sampler.poll(1000.0, counter=90) == 10
    assert sampler.poll(1000.0, counter=90) is None


def poll(compactor: AutoCompactor, now: float, revision: int, compacted: int = 0) -> int | None:
    return compactor.poll(now, revision=revision, compacted_revision=compacted)


def test_periodic_compaction() -> None:
    compactor = AutoCompactor(HistoryRetention(seconds=80.0))
    assert poll(compactor, now=0.0, revision=10) is None
    assert poll(compactor, now=10.0, revision=20) is None
    assert poll(compactor, now=79.0, revision=30) is None
    assert poll(compactor, now=80.0, revision=40) == 10
    assert poll(compactor, now=90.0, revision=50) == 20


def test_revision_is_compacted_only_once() -> None:
    compactor = AutoCompactor(HistoryRetention(seconds=8.0))
    assert [poll(compactor, now=float(now), revision=10) for now in range(20)].count(10) == 1
    assert all(poll(compactor, now=float(now), revision=100, compacted=100) is None for now in range(20, 40))


def test_revision_compaction_advances_in_steps() -> None:
    compactor = AutoCompactor(HistoryRetention(revisions=50_000))
    compacted = [
        revision for revision in range(0, 100_000, 10) if poll(compactor, now=0.0, revision=revision) is not None
    ]
    # Each step is a tenth of the number of revisions to retain.
    assert compacted == [55_000, 60_000, 65_000, 70_000, 75_000, 80_000, 85_000, 90_000, 95_000]


def test_retain_all_never_compacts() -> None:
    compactor = AutoCompactor(RETAIN_ALL)
    assert poll(compactor, now=1e9, revision=10**9) is None


def test_new_leader_repeats_a_compaction_that_was_not_applied() -> None:
    compactor = AutoCompactor(HistoryRetention(seconds=8.0))
    poll(compactor, now=0.0, revision=10)
    assert poll(compactor, now=8.0, revision=20) == 10
    compactor.resume(paused_s=0.0)
    assert poll(compactor, now=8.1, revision=30) == 10


def test_frequent_elections_delay_neither_compaction_nor_session_expiry() -> None:
    cluster = Cluster(history=HistoryRetention(seconds=4.0), session_ttl_s=4.0)
    leader, *_ = cluster.elect_and_put_via_each_member()
    for second in range(1, 7):
        cluster.leader().replica.transfer_leadership(cluster.now)
        cluster.run(0.9)
        assert second > 3 or leader.store.compacted_revision <= 1
    assert leader.store.compacted_revision == leader.store.revision
    assert not leader.store.has_session_unused_since(leader.store.applied_end)


@pytest.mark.slow
def test_all_replicas_compact_and_collect_garbage() -> None:
    cluster = Cluster(history=HistoryRetention(seconds=4.0))
    members = cluster.elect_and_put_via_each_member()
    for number in range(400):
        members[0].replica.writes.add(put("k", str(number)))
        if number % 5 == 4:
            cluster.run(0.1)
    cluster.run(5.0)
    cluster.run_until(cluster.converged)
    (compacted,) = {member.store.compacted_revision for member in members}
    assert compacted == members[0].store.revision
    for member in members:
        # One row remains for "k", and one for the key that `elect_and_put_via_each_member` wrote.
        assert member.connection.execute("SELECT count(*) FROM revisions").fetchone() == (2,)
        assert member.value("k") == "399"


def test_garbage_collection_outpaces_writes_and_resumes_after_restart() -> None:
    store = new_store()
    apply_batches(store, *(batch(entry(put_request(b"k"))) for _ in range(5000)), batch(entry(compact(5001))))
    # The first collector is abandoned unfinished after three runs, as by a restart. The second must finish in ten.
    for restart, (collector, steps_max) in enumerate(
        ((GarbageCollectionScheduler(store), 3), (GarbageCollectionScheduler(store), 10))
    ):
        for step in range(steps_max):
            collector.run_due(float(step))
            apply_batches(
                store, *(batch(entry(txn(success=[put_request(b"k"), put_request(b"l")]))) for _ in range(250))
            )
        assert (collector.next_deadline == inf) == (restart == 1)
    assert not store.collect_garbage(rows_max=1)


def test_garbage_collection_shrinks_database_and_wal(tmp_path: Path) -> None:
    store = Store(open_state(tmp_path / "state.db"))
    with closing(open_state_read_only(tmp_path / "state.db")) as reader:
        reader.execute("BEGIN")  # An open reader blocks checkpoints, so the WAL grows.
        reader.execute("SELECT * FROM revisions").fetchall()
        for _ in range(100):
            run(store, put_request(b"k", bytes(100_000)))
            store.commit_to_sqlite()
    run(store, compact(store.revision))
    store.disable_automatic_checkpoints()
    scheduler, now = MaintenanceScheduler(replica_config(), store, first_slot=Slot(0), log_bytes=0), 0.0
    while scheduler.due_at < inf:
        scheduler.run_due(now)
        now += 1.0
    assert scheduler.needs_checkpoint
    scheduler.begin_checkpoint()()
    scheduler.end_checkpoint()
    assert store.durable_end == store.applied_end
    size_bytes, wal_bytes = ((tmp_path / name).stat().st_size for name in ("state.db", "state.db-wal"))
    assert size_bytes < 500_000
    assert wal_bytes < 6_000_000
    store.close()


def test_garbage_collection_pauses_between_steps() -> None:
    store = new_store()
    apply_batches(store, *(batch(entry(put_request(b"k"))) for _ in range(1000)))
    collector = GarbageCollectionScheduler(store)
    collector.run_due(0.0)
    assert collector.next_deadline == inf
    run(store, compact(1001))
    collector.run_due(1.0)
    assert collector.next_deadline == 1.01  # the pause lasts 10 ms
    rows = store.changes.read(from_revision=1001, rows_max=9, bytes_max=99)
    collector.run_due(1.009)
    assert collector.next_deadline == 1.01
    assert rows == store.changes.read(from_revision=1001, rows_max=9, bytes_max=99)


def test_compacted_changes_stay_readable_for_watchers_until_next_iteration() -> None:
    store = new_store()
    collector = GarbageCollectionScheduler(store)
    apply_batches(store, batch(entry(put_request(b"k"))), batch(entry(put_request(b"k"))), batch(entry(compact(3))))
    collector.run_due(0.0)
    assert [change.revision for change in store.changes.read(from_revision=2, rows_max=9, bytes_max=99)] == [2, 3]
    collector.run_due(1.0)
    with pytest.raises(Compacted):
        store.changes.read(from_revision=2, rows_max=9, bytes_max=99)


def test_consecutive_writes_share_one_delayed_sqlite_commit() -> None:
    cluster = Cluster(1)
    (node,) = cluster.elect_and_put_via_each_member()
    cluster.run(1.0)
    committed = node.store.sqlite_committed_end
    assert committed == node.store.applied_end
    started_at = cluster.now
    request_ids = []
    for number in range(3):
        request_ids.append(node.replica.writes.add(put(f"k{number}")))
        cluster.run_until_idle()
    assert set(request_ids) <= set(node.results)
    assert (node.store.sqlite_committed_end, node.store.applied_end) == (committed, committed + 3)
    cluster.run_until(lambda: node.store.sqlite_committed_end == committed + 3)
    assert cluster.now - started_at <= 0.2


def test_row_limit_forces_commit(monkeypatch) -> None:
    monkeypatch.setattr(maintenance, "_COMMIT_ROWS_MAX", 4)
    cluster = Cluster(1)
    (node,) = cluster.elect_and_put_via_each_member()
    cluster.run(1.0)
    for number in range(4):
        assert node.store.changes_since_sqlite_commit == number
        node.replica.writes.add(put(f"k{number}"))
        cluster.run_until_idle()
    assert node.store.changes_since_sqlite_commit == 0


def test_uncommitted_slots_are_reapplied_after_crash(cluster: Cluster) -> None:
    leader, *_ = cluster.elect_and_put_via_each_member()
    leader.replica.writes.add(put("k", "v"))
    cluster.run_until_idle()
    end = leader.store.applied_end
    assert leader.store.sqlite_committed_end < end
    cluster.crash(leader.node_id)
    cluster.start(leader.node_id)
    assert leader.store.applied_end < end
    cluster.run_until(cluster.converged)
    assert leader.value("k") == "v"
    assert leader.times_put("k") == 1


QUIET = HistoryRetention(seconds=8.0, quiet_seconds=800.0)


@pytest.mark.parametrize(
    ("writes_per_s", "has_room", "kept_s"),
    [(1, True, 800), (1000, True, 100), (100_000, True, 8), (1, False, 8)],
    ids=["quiet", "limited by revisions", "busy", "large"],
)
def test_history_is_kept_longer_while_it_costs_little(writes_per_s: int, has_room: bool, kept_s: int) -> None:
    compactor, compacted = AutoCompactor(QUIET, lambda: has_room), 0
    for now in range(1, 3000):
        compacted = poll(compactor, now, now * writes_per_s, compacted) or compacted
        assert min(now, kept_s) <= now - compacted / writes_per_s <= kept_s * 9 / 8 + 8


@pytest.mark.parametrize(
    ("quotas", "is_compacted"), [({}, False), ({"quota_bytes": 2 << 20}, True), ({"index_quota_bytes": 400}, True)]
)
def test_extra_history_gives_way_to_the_quotas(quotas: dict[str, int], is_compacted: bool) -> None:
    store = new_store()
    run(store, PutRequest(key=b"k", value=bytes(1 << 20)))
    config = ReplicaConfig(acceptor_id=1, incarnation=1, history=QUIET, **quotas)
    scheduler = MaintenanceScheduler(config, store, first_slot=0, log_bytes=0)
    scheduler.on_leadership_changed(0.0, has_leader=True)
    commands = [command for now in range(20) for command in scheduler.take_due_commands(now)]
    assert [command.compaction.revision for command in commands] == ([2] if is_compacted else [])


def test_short_runs_finish_a_long_pass_of_garbage_collection() -> None:
    store = new_store()
    keys = [b"live/%d" % number for number in range(500)] + [b"hot"] * 100
    apply_batches(store, batch(*(entry(put_request(key)) for key in keys)), batch(entry(compact(601))))
    for _ in range(7):
        has_garbage = store.collect_garbage(rows_max=100)
        store.commit_to_sqlite()
        store = crash_and_reopen(store)
    assert not has_garbage
    assert store.range(get(b"hot")).kvs[0].version == 100
    assert sum(line.startswith('INSERT INTO "revisions"') for line in dump(store)) == 501
