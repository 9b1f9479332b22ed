"""A state that has outgrown its quota stops the cluster from growing, until somebody has made room and says so."""

from kvproto.command_pb2 import Entry, PublishMember
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmMember, AlarmRequest, CompactionRequest, DeleteRangeRequest
from kvproto.status import Code

from kvstore.state.results import Rejection
from tests.replica.cluster import Cluster, put


def test_nospace_alarm_blocks_writes_until_disarmed() -> None:
    no_space = Rejection(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
    cluster = Cluster(quota_bytes=400_000)
    members = cluster.ready()
    for member in members:
        cluster.write(member, Entry(publish_member=PublishMember(node_id=member.node_id)))
    count = 0
    while cluster.write(members[1], put(f"k{count}", 10_000 * "x")) != no_space:
        count += 1
        cluster.run(0.05)
        assert count < 100
    assert count >= 20
    assert AlarmMember(memberID=1, alarm=NOSPACE) in members[0].store.alarms()

    cluster.write(members[2], Entry(delete_range=DeleteRangeRequest(key=b"k", range_end=b"l")))
    cluster.write(members[2], Entry(compaction=CompactionRequest(revision=members[2].store.revision)))
    cluster.run(1.0)
    assert cluster.write(members[0], put("k", "x")) == no_space
    cluster.write(members[0], Entry(alarm=AlarmRequest(action=AlarmRequest.DEACTIVATE)))
    assert cluster.write(members[0], put("k", "x")) != no_space
    cluster.run(1.0)
    assert [member.store.alarms() for member in members] == [[], [], []]
