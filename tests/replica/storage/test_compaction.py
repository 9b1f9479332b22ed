"""Which history is kept: by age, by revisions, and under the default retention by size.

`CounterSampler` records a counter periodically, and `poll` returns a recorded value once it is `age_s` seconds old.
"""

from random import Random
from unittest.mock import Mock

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import CORRUPT, AlarmRequest, CompactionRequest, DeleteRangeRequest, RangeRequest

from kvstore.replica.config import RETAIN_ALL, HistoryRetention
from kvstore.replica.storage.compaction import AutoCompactor, CounterSampler, revision_to_compact
from kvstore.replica.storage.quota import HistoryLimit, Pressure
from kvstore.state.mvcc.garbage_collection import GarbageCollector
from kvstore.state.mvcc.history_size import HistorySize
from kvstore.state.results import Rejection
from tests.replica.cluster import Cluster, Member, put

DEFAULT = HistoryRetention(seconds=3600, yields_to_quota=True)
QUOTA_BYTES = 2_000_000
VALUE = "x" * 20_000  # a hundredth of the quota
DISARM = AlarmRequest(action=AlarmRequest.DEACTIVATE)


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


class Compactor:
    """A leader's `AutoCompactor`, on a store that has only revision numbers."""

    def __init__(self, retention: HistoryRetention) -> None:
        self._store = Mock(is_blocked_by_corruption=False)
        self._store.quotas.has_history_until.return_value = False
        self.inner = AutoCompactor(retention, self._store, Mock(history_budgets=list))

    def poll(self, now: float, revision: int, compacted: int = 0) -> int | None:
        self._store.revision, self._store.compacted_revision = revision, compacted
        return self.inner.poll(now, is_leader=True)


def test_periodic_compaction() -> None:
    compactor = Compactor(HistoryRetention(seconds=80.0))
    assert compactor.poll(now=0.0, revision=10) is None
    assert compactor.poll(now=10.0, revision=20) is None
    assert compactor.poll(now=79.0, revision=30) is None
    assert compactor.poll(now=80.0, revision=40) == 10
    assert compactor.poll(now=90.0, revision=50) == 20


def test_revision_is_compacted_only_once() -> None:
    compactor = Compactor(HistoryRetention(seconds=8.0))
    assert [compactor.poll(now=float(now), revision=10) for now in range(20)].count(10) == 1
    assert all(compactor.poll(now=float(now), revision=100, compacted=100) is None for now in range(20, 40))


def test_revision_compaction_advances_in_steps() -> None:
    compactor = Compactor(HistoryRetention(revisions=50_000))
    compacted = [
        revision for revision in range(0, 100_000, 10) if compactor.poll(now=0.0, revision=revision) is not None
    ]
    # Each step is an eighth of the number of revisions to retain.
    assert compacted == [*range(56_250, 100_000, 6250)]


def test_retain_all_never_compacts() -> None:
    compactor = Compactor(RETAIN_ALL)
    assert compactor.poll(now=1e9, revision=10**9) is None


def test_new_leader_repeats_a_compaction_that_was_not_applied() -> None:
    compactor = Compactor(HistoryRetention(seconds=8.0))
    compactor.poll(now=0.0, revision=10)
    assert compactor.poll(now=8.0, revision=20) == 10
    compactor.inner.resume(paused_s=0.0)
    assert compactor.poll(now=8.1, revision=30) == 10


@pytest.mark.parametrize(
    ("expired", "quiet_bytes", "budget_bytes", "revision"),
    [
        (90, 0, 1000, 90),  # the retention alone
        (90, 1000, 1000, 0),  # a quiet store
        (90, 400, 1000, 65),  # the expired history that fits is kept
        (20, 400, 1000, 20),  # and all that has not expired
        (20, 400, 800, 30),  # unless it exceeds the budget
        (20, 400, 80, 93),
    ],
)
def test_rule(expired: int, quiet_bytes: int, budget_bytes: int, revision: int) -> None:
    history = HistorySize()
    for number in range(1, 101):
        history.add(10, number)
    quiet, budget = HistoryLimit(history, quiet_bytes), HistoryLimit(history, budget_bytes)
    assert revision_to_compact(compacted=0, expired=expired, quiet=quiet, budgets=[budget]) == revision


def start(size: int = 1, **settings: object) -> tuple[Cluster, Member]:
    cluster = Cluster(size, **{"history": DEFAULT, "quota_bytes": QUOTA_BYTES} | settings)
    return cluster, cluster.elect()[0]


def write(cluster: Cluster, member: Member, entry: Entry) -> bool:
    is_accepted = not isinstance(cluster.write(member, entry), Rejection)
    cluster.run(0.05)
    return is_accepted


def fill(cluster: Cluster, leader: Member, share: float) -> None:
    while leader.store.size_in_use_bytes() < share * QUOTA_BYTES:
        assert write(cluster, leader, put(f"live/{leader.store.revision}", VALUE))


@pytest.mark.long
@pytest.mark.parametrize(("live_share", "pause_s"), [(0.0, 0.0), (0.5, 0.05), (0.85, 0.0)])
def test_rewriting_ten_quotas_keeps_the_room_as_history(live_share: float, pause_s: float) -> None:
    """Without pauses no time passes, so no timer helps."""
    cluster, leader = start(use_state_checker=False)
    fill(cluster, leader, live_share)
    store, kept = leader.store, []
    for _ in range(1000):
        assert not isinstance(cluster.write(leader, put("hot", VALUE)), Rejection)
        cluster.run(pause_s)
        kept.append(store.revision - store.compacted_revision)
    assert 0.7 <= min(kept[500:]) / (100 * (1 - live_share)) < max(kept[500:]) / (100 * (1 - live_share)) <= 1.1
    assert leader.replica.compactor.early_count > 0


def test_expired_history_is_kept_while_it_is_small() -> None:
    cluster, leader = start(history=HistoryRetention(seconds=1, quiet_bytes=200_000), quota_bytes=None)
    for count in range(1, 30):
        assert write(cluster, leader, put("hot", VALUE))
        cluster.run(1.5)
        assert min(count, 8) <= leader.store.revision - max(leader.store.compacted_revision, 1) <= 10
    assert leader.replica.compactor.early_count == 0


@pytest.mark.slow
def test_deleted_keys_give_way_to_the_quota_of_the_index() -> None:
    cluster, leader = start(quota_bytes=None, index_quota_bytes=10_000)
    for number in range(200):
        assert write(cluster, leader, put(f"door/{number}"))
        assert write(cluster, leader, Entry(delete_range=DeleteRangeRequest(key=b"door/%d" % number)))
        assert leader.store.key_index.memory_bytes < 10_000


def test_retention_that_the_operator_set_is_kept() -> None:
    cluster, leader = start(history=HistoryRetention(seconds=3600))
    assert not all(write(cluster, leader, put("hot", VALUE)) for _ in range(110))
    assert leader.store.compacted_revision == 0


@pytest.mark.slow
@pytest.mark.parametrize("quota", [{}, {"quota_bytes": None, "index_quota_bytes": 20_000}], ids=["database", "index"])
@pytest.mark.parametrize("seed", range(3))
def test_small_history_survives_new_keys_up_to_the_quota(quota: dict[str, int], seed: int) -> None:
    cluster, leader = start(**quota)
    rng = Random(seed)
    for value in ("good", *["next"] * rng.randrange(100), "evil"):
        assert write(cluster, leader, put("setting", value))
    while write(cluster, leader, put(f"junk/{leader.store.revision}", VALUE[: rng.randrange(len(VALUE))])):
        pass
    assert leader.store.alarms.all()
    assert write(cluster, leader, Entry(delete_range=DeleteRangeRequest(key=b"junk/", range_end=b"junk0")))
    cluster.run(10)
    assert leader.store.range(RangeRequest(key=b"setting", revision=2)).kvs[0].value == b"good"
    assert write(cluster, leader, Entry(alarm=DISARM))
    cluster.run(1)
    assert write(cluster, leader, put("setting", "good"))


def test_history_gives_way_to_live_data_before_the_alarm_is_raised() -> None:
    cluster, leader = start()
    for _ in range(45):
        assert write(cluster, leader, put("hot", VALUE))
    assert sum(write(cluster, leader, put(f"live/{number}", VALUE)) for number in range(110)) > 80
    assert leader.store.alarms.all()


def test_full_index_raises_the_alarm_although_the_database_has_history() -> None:
    cluster, leader = start(index_quota_bytes=10_000)
    for _ in range(10):
        assert write(cluster, leader, put("hot", VALUE))
    assert not all(write(cluster, leader, put(f"live/{number}")) for number in range(60))
    assert leader.store.alarms.all()


def test_full_store_without_an_alarm_takes_writes_once_keys_are_deleted() -> None:
    cluster, leader = start(raises_quota_alarm=False)
    assert not all(write(cluster, leader, put(f"live/{number}", VALUE)) for number in range(110))
    assert write(cluster, leader, Entry(delete_range=DeleteRangeRequest(key=b"live/", range_end=b"live0")))
    assert write(cluster, leader, put("large", 50 * VALUE))


@pytest.mark.slow
def test_snapshot_holds_back_garbage_only_while_the_leader_can_afford_it() -> None:
    cluster, leader = start(use_state_checker=False)
    leader.store.pause_garbage_collection("backup", size_bytes_max=100 * QUOTA_BYTES)
    version = leader.store.history_version
    for count in range(300):
        assert write(cluster, leader, put("hot", VALUE))
        assert count > 80 or leader.store.history_version == version


@pytest.mark.slow
def test_writes_are_slowed_only_once_a_transfer_is_short_of_room() -> None:
    cluster, leader = start(use_state_checker=False)

    def rewrite_s(count: int) -> float:
        started_at = cluster.now
        for _ in range(count):
            assert not isinstance(cluster.write(leader, put("hot", VALUE)), Rejection)
        return cluster.now - started_at

    leader.store.pause_garbage_collection("backup", size_bytes_max=100 * QUOTA_BYTES)
    assert rewrite_s(110) < 0.05
    assert 0.1 < rewrite_s(50) < 1
    assert leader.store.is_garbage_collection_paused
    leader.store.resume_garbage_collection("backup")
    assert rewrite_s(50) < 0.05


@pytest.mark.slow
def test_nothing_is_proposed_while_garbage_collection_is_owed(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader = start(use_state_checker=False)
    with monkeypatch.context() as patch:
        patch.setattr(GarbageCollector, "step", Mock())  # a collection that gets nowhere
        for _ in range(150):
            request = leader.replica.writes.add(put("hot", VALUE))
            for _ in range(5):
                cluster.run_loop_iteration(leader.node_id)
            if request not in leader.results:
                break
        assert request not in leader.results
        assert leader.replica.quota.pressure() is Pressure.KEEP_PACE
    cluster.run_until(lambda: request in leader.results)
    assert not isinstance(leader.results[request], Rejection)


@pytest.mark.slow
def test_garbage_in_the_index_ends_a_transfer_before_writes_are_refused() -> None:
    cluster, leader = start(quota_bytes=None, index_quota_bytes=30_000, use_state_checker=False)
    leader.store.pause_garbage_collection("backup", size_bytes_max=100 * QUOTA_BYTES)
    pressures = set()
    for number in range(200):
        assert write(cluster, leader, put(f"door/{number}"))
        assert write(cluster, leader, Entry(delete_range=DeleteRangeRequest(key=b"door/%d" % number)))
        if leader.store.is_garbage_collection_paused:
            pressures.add(leader.replica.quota.pressure())
    assert pressures >= {Pressure.NONE, Pressure.KEEP_PACE, Pressure.SAVE_ROOM}
    assert not leader.store.is_garbage_collection_paused


@pytest.mark.slow
def test_garbage_that_a_reader_needs_is_bounded_and_raises_no_alarm() -> None:
    cluster, leader = start(use_state_checker=False)
    with leader.store.pin(1):
        assert not all(write(cluster, leader, put("hot", VALUE)) for _ in range(250))
        assert QUOTA_BYTES < leader.store.used_pages_bytes() < 2.1 * QUOTA_BYTES
    cluster.run(0.1)
    assert write(cluster, leader, put("hot", VALUE))


def test_compaction_makes_room_before_its_rows_are_deleted() -> None:
    cluster, leader = start(history=RETAIN_ALL)
    assert not all(write(cluster, leader, put("hot", VALUE)) for _ in range(110))
    with leader.store.pin(1):
        assert write(cluster, leader, Entry(compaction=CompactionRequest(revision=leader.store.revision)))
        assert write(cluster, leader, Entry(alarm=DISARM))
        assert write(cluster, leader, put("large", 50 * VALUE))


def test_compaction_that_an_alarm_blocks_follows_its_end() -> None:
    cluster, leader = start(history=HistoryRetention(seconds=1), use_state_checker=False)
    assert write(cluster, leader, put("k"))
    leader.store.alarms.active.append((leader.node_id, CORRUPT))
    cluster.run(3)
    assert leader.store.compacted_revision < leader.store.revision
    assert write(cluster, leader, Entry(alarm=DISARM))
    cluster.run(0.2)
    assert leader.store.compacted_revision == leader.store.revision


@pytest.mark.slow
@pytest.mark.parametrize(
    ("quota", "key_count"),
    [({"quota_bytes": 200_000}, 800), ({"quota_bytes": None, "index_quota_bytes": 200_000}, 730)],
    ids=["database", "index"],
)
@pytest.mark.parametrize("restarts", [0, 2])
def test_deleted_keys_are_kept_until_writes_need_their_space(
    quota: dict[str, int], key_count: int, restarts: int
) -> None:
    cluster, leader = start(3, **quota, use_state_checker=False)
    for number in range(key_count):
        cluster.write(leader, put(f"old/{number}"))
    cluster.run(1)
    assert write(cluster, leader, Entry(delete_range=DeleteRangeRequest(key=b"old/", range_end=b"old0")))
    for _ in range(restarts):
        cluster.run(60)  # for a checkpoint, or the nodes would see the delete again when they replay their logs
        for node_id in (1, 2, 3):
            cluster.crash(node_id)
        for node_id in (1, 2, 3):
            cluster.start(node_id)
        leader = cluster.elect()[0]
    for number in range(10):
        assert write(cluster, leader, put(f"small/{number}"))
        cluster.run(1)
    assert leader.store.compacted_revision == 0

    assert all(write(cluster, leader, put(f"new/{number}")) for number in range(key_count))
    assert leader.store.compacted_revision > key_count
