"""The storage quotas are checked before a write, with the same result on every replica."""

import pytest
from kvproto.command_pb2 import Entry, PutBatch
from kvproto.etcd.rpc_pb2 import (
    NOSPACE,
    AlarmMember,
    AlarmRequest,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
    RequestOp,
    TxnRequest,
)
from kvproto.status import Code

from kvstore.paxos.messages import Accepted
from kvstore.replica.config import HistoryRetention
from kvstore.state.results import PutBatchResult, Rejection
from tests.replica.cluster import Cluster, put
from tests.state.accounts import enable_auth

NO_SPACE = Rejection(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
QUOTA_BYTES = 2_000_000
LARGE = "x" * 1_400_000
LARGE_PUT = RequestOp(request_put=PutRequest(key=b"b", value=LARGE.encode()))


@pytest.mark.slow
@pytest.mark.parametrize(
    "second",
    [
        put("b", LARGE),
        Entry(put=PutRequest(key=b"a", ignore_value=True)),
        Entry(txn=TxnRequest(success=[LARGE_PUT])),
        Entry(txn=TxnRequest(success=[RequestOp(request_txn=TxnRequest(success=[LARGE_PUT]))])),
    ],
    ids=["put", "ignore_value", "txn", "nested txn"],
)
def test_write_that_would_exceed_the_quota_is_rejected(second: Entry) -> None:
    cluster = Cluster(quota_bytes=QUOTA_BYTES)
    leader, follower, _ = cluster.elect()
    assert cluster.write(follower, put("a", LARGE)) != NO_SPACE
    revision = follower.store.revision
    assert cluster.write(follower, second) == NO_SPACE
    assert cluster.write(leader, Entry(lease_grant=LeaseGrantRequest(ID=1, TTL=60))) == NO_SPACE
    cluster.run_until(cluster.converged)
    for member in cluster.up:
        assert member.store.revision == revision
        assert member.store.alarms.all() == [AlarmMember(memberID=leader.node_id, alarm=NOSPACE)]


@pytest.mark.slow
@pytest.mark.parametrize("key_bytes", [8, 3000])
def test_deleting_everything_at_the_quota_stays_below_twice_the_quota(key_bytes: int) -> None:
    """Empty values are the worst case, because a deletion's row repeats only the key."""
    cluster = Cluster(quota_bytes=QUOTA_BYTES)
    leader, _, _ = cluster.elect()
    count = 1 + 800 // key_bytes
    while not leader.store.alarms.active:
        keys = [b"%0*d" % (key_bytes, leader.store.key_change_count + number) for number in range(count)]
        cluster.write(leader, Entry(txn=TxnRequest(success=[{"request_put": {"key": key}} for key in keys])))
    full_bytes = leader.store.size_in_use_bytes()
    assert cluster.write(leader, Entry(delete_range=DeleteRangeRequest(key=b"\0", range_end=b"\0"))).deleted
    assert full_bytes < leader.store.size_in_use_bytes() < 2 * QUOTA_BYTES


def test_batches_in_flight_count_toward_the_quota() -> None:
    cluster = Cluster(quota_bytes=QUOTA_BYTES)
    leader, _, _ = cluster.elect_and_put_via_each_member()
    for key in "abc":
        leader.replica.writes.add(put(key, LARGE))
    cluster.run(1.0)
    for member in cluster.up:
        assert [member.value(key) is not None for key in "abc"] == [True, False, False]


def test_puts_of_one_slot_are_admitted_until_the_room_is_used() -> None:
    cluster = Cluster(quota_bytes=800_000)
    leader, _, _ = cluster.elect()
    keys = [b"%d" % number for number in range(9)]
    result = cluster.write(leader, Entry(put_batch=PutBatch(keys=keys, values=[bytes(100_000)] * len(keys))))
    assert isinstance(result, PutBatchResult)
    admitted = min(result.rejections)
    assert admitted >= 4
    assert result.rejections == dict.fromkeys(range(admitted, len(keys)), NO_SPACE)
    assert leader.store.size_in_use_bytes() <= 800_000


def test_lease_grant_is_rejected_at_the_quota() -> None:
    cluster = Cluster(quota_bytes=1)
    leader, _, _ = cluster.elect()
    assert cluster.write(leader, Entry(lease_grant=LeaseGrantRequest(ID=1, TTL=60))) == NO_SPACE


# The first quota limits the size of the database, and the second the memory of the key index.
@pytest.mark.slow
@pytest.mark.parametrize("quota", [{"quota_bytes": 400_000}, {"index_quota_bytes": 6000}])
def test_nospace_alarm_blocks_writes_until_disarmed(quota: dict[str, int]) -> None:
    cluster = Cluster(**quota)
    members = cluster.elect_and_put_via_each_member()
    count = 0
    while cluster.write(members[1], put(f"k{count}", 10_000 * "x")) != NO_SPACE:
        count += 1
        cluster.run(0.05)
        assert count < 100
    assert count >= 20
    assert AlarmMember(memberID=cluster.leader().node_id, alarm=NOSPACE) in members[0].store.alarms.all()

    cluster.write(members[2], Entry(delete_range=DeleteRangeRequest(key=b"k", range_end=b"l")))
    cluster.write(members[2], Entry(compaction=CompactionRequest(revision=members[2].store.revision)))
    cluster.run(1.0)  # lets garbage collection finish
    assert cluster.write(members[0], put("k", "x")) == NO_SPACE
    cluster.write(members[0], Entry(alarm=AlarmRequest(action=AlarmRequest.DEACTIVATE)))
    assert cluster.write(members[0], put("k", "x")) != NO_SPACE
    cluster.run(1.0)
    assert [member.store.alarms.all() for member in members] == [[], [], []]


def test_put_that_lost_its_value_is_rejected_even_if_the_alarm_ends_first() -> None:
    cluster = Cluster()
    leader, _, _ = cluster.elect()
    cluster.write(leader, Entry(alarm=AlarmRequest(action=AlarmRequest.ACTIVATE, alarm=NOSPACE)))
    leader.replica.writes.add(Entry(alarm=AlarmRequest(action=AlarmRequest.DEACTIVATE)))
    assert cluster.write(leader, put("k", "value")) == NO_SPACE  # shares a slot with the deactivation
    assert (leader.value("k"), leader.store.alarms.all()) == (None, [])


def test_put_is_admitted_once_a_follower_has_acknowledged_the_end_of_the_alarm() -> None:
    cluster = Cluster()
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    cluster.write(leader, Entry(alarm=AlarmRequest(action=AlarmRequest.ACTIVATE, alarm=NOSPACE)))
    cluster.hold_if = lambda packet: isinstance(packet.message, Accepted) and packet.to == leader.node_id
    cluster.write(follower, Entry(alarm=AlarmRequest(action=AlarmRequest.DEACTIVATE)))
    assert leader.store.alarms.all()
    assert cluster.write(follower, put("k", "value")) != NO_SPACE
    assert follower.value("k") == "value"


@pytest.mark.slow
@pytest.mark.parametrize("yields_to_quota", [False, True])
@pytest.mark.parametrize(
    "denied",
    [
        Entry(put=PutRequest(key=b"b/1", ignore_value=True)),
        Entry(put_batch={"keys": [b"a/1", b"b/1"], "values": [b"", LARGE.encode()]}),
    ],
    ids=["put", "put batch"],
)
def test_leader_gives_no_room_to_a_write_that_it_knows_will_be_denied(denied: Entry, yields_to_quota: bool) -> None:
    """A follower that has yet to learn of a revocation forwards such a write."""
    cluster = Cluster(quota_bytes=2_400_000, history=HistoryRetention(seconds=3600, yields_to_quota=yields_to_quota))
    leader, _, _ = cluster.elect_and_put_via_each_member()
    for entry in (put("b/1", LARGE), *enable_auth()):
        cluster.write(leader, entry)
    alice, bob = (leader.store.auth.users[name].id for name in ("alice", "bob"))
    for entry, principal in ((denied, alice), (put("b/2", "x"), bob)):
        (sent := Entry()).CopyFrom(entry)
        sent.principal = principal
        leader.replica.writes.add(sent)
        for _ in range(2):  # it is proposed and synced, but no vote arrives
            cluster.run_loop_iteration(leader.node_id)
    cluster.run(1.0)
    assert (leader.value("b/2"), leader.store.compacted_revision, leader.store.alarms.all()) == ("x", 0, [])
