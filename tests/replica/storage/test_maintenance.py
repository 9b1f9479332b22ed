"""Background maintenance: auto-compaction, garbage collection and batched SQLite commits.

A store's `applied_end`, `sqlite_committed_end` and `durable_end` are the first log slots that it has not yet applied,
committed to SQLite and synced to disk, respectively.

`next_deadline` is the time at which an object next has work to do, or infinity if it has none.
"""

from contextlib import closing
from functools import partial
from math import inf
from pathlib import Path

import pytest
from kvproto.command_pb2 import Entry

from kvstore.acceptor_log.directory import open_state_read_only
from kvstore.paxos.types import Slot
from kvstore.replica.config import HistoryRetention
from kvstore.replica.storage import disk_scheduler
from kvstore.replica.storage.disk_scheduler import DiskScheduler, GarbageCollectionScheduler
from kvstore.replica.storage.quota import Quota
from kvstore.state.database.connection import open_state
from kvstore.state.errors import Compacted
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from tests.replica.cluster import Cluster, put, replica_config
from tests.replica.requests.test_leases import transfer
from tests.state.helpers import apply_batches, batch, compact, crash_and_reopen, dump, entry, get, new_store, run, txn
from tests.state.helpers import put as put_request


def new_collector(store: Store) -> GarbageCollectionScheduler:
    return GarbageCollectionScheduler(store, Quota(replica_config(), store))


def test_frequent_elections_delay_neither_compaction_nor_session_expiry() -> None:
    cluster = Cluster(history=HistoryRetention(seconds=4.0), session_ttl_s=4.0)
    leader, *_ = cluster.elect_and_put_via_each_member()
    for second in range(1, 7):
        transfer(cluster)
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


@pytest.mark.slow
def test_garbage_collection_outpaces_writes_and_resumes_after_restart() -> None:
    store = new_store()
    apply_batches(store, *(batch(entry(put_request(b"k"))) for _ in range(5000)), batch(entry(compact(5001))))
    # The first collector is abandoned unfinished after three runs, as by a restart. The second must finish in ten.
    for restart, (collector, steps_max) in enumerate(((new_collector(store), 3), (new_collector(store), 10))):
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
            store.commit_to_sqlite(NOTHING_UNLOGGED)
    assert (tmp_path / "state.db-wal").stat().st_size > 10_000_000
    run(store, compact(store.revision))
    store.disable_automatic_checkpoints()
    config, now = replica_config(), 0.0
    commit = partial(store.commit_to_sqlite, NOTHING_UNLOGGED)
    scheduler = DiskScheduler(config, store, Quota(config, store), commit=commit, first_slot=Slot(0), log_bytes=0)
    while scheduler.due_at < inf:
        scheduler.run_due(now, is_leader=True)
        now += 1.0
        if scheduler.needs_checkpoint:
            scheduler.begin_checkpoint(now)()
            scheduler.end_checkpoint(now)
    assert store.durable_end == store.applied_end
    size_bytes, wal_bytes = ((tmp_path / name).stat().st_size for name in ("state.db", "state.db-wal"))
    assert size_bytes < 500_000
    assert wal_bytes < 6_000_000
    store.close()


def test_garbage_collection_pauses_between_steps() -> None:
    store = new_store()
    apply_batches(store, *(batch(entry(put_request(b"k"))) for _ in range(1000)))
    collector = new_collector(store)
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
    collector = new_collector(store)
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


def hold_lease(cluster: Cluster, *, ttl_s: int = 61) -> None:
    """Grant lease 7, let that be committed, and renew the lease. By default it is too long to be delegated."""
    leader, *_ = cluster.elect_and_put_via_each_member()
    cluster.write(leader, Entry(lease_grant={"ID": 7, "TTL": ttl_s}))
    cluster.run(0.5)
    leader.replica.keep_alive([7])
    cluster.run(0.5)


@pytest.mark.slow
def test_renewals_and_clock_updates_are_committed_rarely(cluster: Cluster) -> None:
    hold_lease(cluster)
    committed_ends = {member.node_id: set() for member in cluster.up}
    for _ in range(12):
        cluster.leader().replica.keep_alive([7])
        cluster.run(0.9)
        for member in cluster.up:
            committed_ends[member.node_id].add(member.store.sqlite_committed_end)
    assert all(2 <= len(ends) <= 4 for ends in committed_ends.values())


@pytest.mark.parametrize(
    "command",
    [
        put("key"),
        Entry(auth={"user_add": {"name": "user"}}),
        Entry(publish_member={"node_id": 1, "name": "renamed"}),
        Entry(lease_grant={"ID": 8, "TTL": 10}),
        Entry(lease_revoke={"ID": 7}),
    ],
    ids=lambda command: command.WhichOneof("command"),
)
def test_uncommitted_renewals_delay_no_other_commit(command: Entry) -> None:
    cluster = Cluster(1)
    hold_lease(cluster)
    node = cluster.leader()
    cluster.write(node, command)
    end = node.store.applied_end
    node.replica.keep_alive([7])
    cluster.run(0.2)
    assert node.store.sqlite_committed_end >= end


def test_an_expiry_is_committed_as_soon_as_a_write() -> None:
    cluster = Cluster(1)
    hold_lease(cluster, ttl_s=2)
    store = cluster.leader().store
    cluster.run_until(lambda: store.leases.get(7) is None)
    cluster.run(0.2)
    assert store.sqlite_committed_end == store.applied_end


def test_uncommitted_renewals_and_clock_updates_survive_a_crash_of_all_nodes(cluster: Cluster) -> None:
    hold_lease(cluster)
    cluster.run(2.0)
    cluster.leader().replica.keep_alive([7])
    cluster.run(2.0)
    store = cluster.leader().store
    assert store.applied_end - store.sqlite_committed_end > 5
    end = store.applied_end
    clock_ms = store.leases.clock.now_ms
    remaining_s = store.leases.remaining_s(7)

    node_ids = [member.node_id for member in cluster.up]
    for node_id in node_ids:
        cluster.crash(node_id)
    for node_id in node_ids:
        cluster.start(node_id)
    cluster.run_until(lambda: all(member.store.applied_end >= end for member in cluster.up))
    for member in cluster.up:
        assert member.store.leases.clock.now_ms >= clock_ms
        assert remaining_s - 1 <= member.store.leases.remaining_s(7) <= remaining_s


def test_row_limit_forces_commit(monkeypatch) -> None:
    monkeypatch.setattr(disk_scheduler, "_COMMIT_ROWS_MAX", 4)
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


def test_collection_keeps_up_with_a_compaction_before_every_step() -> None:
    store = new_store()
    collector = new_collector(store)
    for step in range(50):
        apply_batches(store, batch(entry(put_request(b"k")), entry(compact(store.revision + 1))))
        collector.run_due(step / 200)
    assert sum(line.startswith('INSERT INTO "revisions"') for line in dump(store)) < 10


def deletions_per_checkpoint(*, every: int, write_s: float) -> list[int]:
    """Collect every n-th of 6,000 rows of 8 kB, on a disk that takes `write_s` for a scattered write."""
    store, keys = new_store(), [b"%d" % number for number in range(6000)]
    apply_batches(store, batch(*(entry(put_request(key, bytes(8000))) for key in keys)))
    apply_batches(store, batch(*(entry(put_request(key)) for key in keys[::every])))
    run(store, compact(store.revision))
    collector, now, counts = new_collector(store), 0.0, []
    while store.has_garbage:
        now = max(now, collector.next_deadline)
        if collector.run_due(now) and store.has_garbage:
            counts.append(store.scattered_writes.count)
            duration_s = counts[-1] * write_s
            collector.on_checkpointed(now := now + duration_s, duration_s=duration_s)
            assert collector.next_deadline >= now + duration_s
            assert store.is_garbage_collection_blocked, "a client's request must not shorten the pause"
    return counts


@pytest.mark.slow
def test_pace_of_collection_follows_the_disk_and_the_scatter() -> None:
    assert deletions_per_checkpoint(every=1, write_s=1 / 120) == []
    assert set(deletions_per_checkpoint(every=10, write_s=1 / 120)) == {32}
    assert deletions_per_checkpoint(every=10, write_s=1e-5) == [32, 64, 128, 256]


def test_short_runs_finish_a_long_pass_of_garbage_collection() -> None:
    store = new_store()
    keys = [b"live/%d" % number for number in range(500)] + [b"hot"] * 100
    apply_batches(store, batch(*(entry(put_request(key)) for key in keys)), batch(entry(compact(601))))
    for _ in range(7):
        has_garbage = store.collect_garbage(rows_max=100)
        store.commit_to_sqlite(NOTHING_UNLOGGED)
        store = crash_and_reopen(store)
    assert not has_garbage
    assert store.range(get(b"hot")).kvs[0].version == 100
    assert sum(line.startswith('INSERT INTO "revisions"') for line in dump(store)) == 501
