"""Under the default retention, history gives way to live data."""

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import CORRUPT, AlarmRequest, DeleteRangeRequest

from kvstore.replica.config import HistoryRetention
from kvstore.state.results import Rejection
from tests.replica.cluster import Cluster, Member, put

DEFAULT = HistoryRetention(seconds=3600, yields_to_quota=True)
QUOTA_BYTES = 2_000_000
VALUE = "x" * 20_000  # a hundredth of the quota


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


@pytest.mark.parametrize(("live_share", "compactions_max"), [(0.0, 8), (0.5, 20), (0.85, 75)])
def test_history_uses_a_part_of_the_room_that_live_data_leaves(live_share: float, compactions_max: int) -> None:
    cluster, leader = start()
    fill(cluster, leader, live_share)
    store, kept = leader.store, []
    for _ in range(300):
        assert write(cluster, leader, put("hot", VALUE))
        assert store.size_in_use_bytes() < QUOTA_BYTES
        kept.append(store.revision - store.compacted_revision)
    assert min(kept[150:]) >= 100 * (1 - live_share) / 5
    assert 0 < leader.replica.early_compactor.count <= compactions_max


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


def test_nearly_full_store_that_hardly_grows_keeps_its_history() -> None:
    cluster, leader = start()
    fill(cluster, leader, 0.9)
    count = leader.replica.early_compactor.count
    assert count <= 3
    for _ in range(100):
        assert write(cluster, leader, put("small"))
    cluster.run(60)
    assert leader.replica.early_compactor.count <= count + 1


@pytest.mark.parametrize("raises_quota_alarm", [True, False])
def test_live_data_is_rejected_at_the_quota_without_further_compactions(raises_quota_alarm: bool) -> None:
    cluster, leader = start(raises_quota_alarm=raises_quota_alarm)
    assert not all(write(cluster, leader, put(f"live/{number}", VALUE)) for number in range(110))
    count = leader.replica.early_compactor.count
    assert count < 15
    assert not any(write(cluster, leader, put("more", VALUE)) for _ in range(20))
    assert leader.replica.early_compactor.count == count


def test_full_store_without_an_alarm_takes_writes_as_soon_as_keys_are_deleted() -> None:
    cluster, leader = start(raises_quota_alarm=False)
    assert not all(write(cluster, leader, put(f"live/{number}", VALUE)) for number in range(110))
    assert write(cluster, leader, Entry(delete_range=DeleteRangeRequest(key=b"live/", range_end=b"live0")))
    assert write(cluster, leader, put("large", 50 * VALUE))


@pytest.mark.parametrize("through", [0, 1], ids=["leader", "follower"])
def test_burst_of_several_quotas_waits_for_garbage_collection(through: int) -> None:
    cluster = Cluster(history=DEFAULT, quota_bytes=QUOTA_BYTES, batch_bytes_max=200_000)
    members = cluster.elect_and_put_via_each_member()
    member = members[through]
    requests = [member.replica.writes.add(put("hot", 10 * VALUE)) for _ in range(50)]
    cluster.run_until(lambda: set(requests) <= member.results.keys())
    assert not [request for request in requests if isinstance(member.results[request], Rejection)]
    assert members[0].store.size_in_use_bytes() <= QUOTA_BYTES


def test_snapshot_puts_off_compaction_until_a_write_needs_the_room() -> None:
    cluster, leader = start()
    leader.store.pause_garbage_collection("backup", size_bytes_max=2 * QUOTA_BYTES)
    for _ in range(200):
        assert write(cluster, leader, put("hot", VALUE))
        assert leader.store.revision > 90 or not leader.store.compacted_revision


def test_write_does_not_wait_for_a_reader_that_needs_the_history() -> None:
    cluster, leader = start(raises_quota_alarm=False)
    with leader.store.pin(1):
        assert not all(write(cluster, leader, put("hot", VALUE)) for _ in range(110))
    assert write(cluster, leader, put("hot", VALUE))


def test_write_does_not_wait_for_a_compaction_that_an_alarm_blocks() -> None:
    cluster, leader = start(use_state_checker=False)
    fill(cluster, leader, 0.6)
    leader.store.alarms.active.append((leader.node_id, CORRUPT))
    assert not write(cluster, leader, put("large", 50 * VALUE))
    assert write(cluster, leader, Entry(alarm=AlarmRequest(action=AlarmRequest.DEACTIVATE)))
