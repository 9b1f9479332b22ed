"""Status, MemberList, and the registry."""

import asyncio
from collections.abc import AsyncIterator
from hashlib import sha256

import pytest
from kvproto.command_pb2 import Entry, PublishMember
from kvproto.etcd.rpc_pb2 import (
    AlarmMember,
    AlarmRequest,
    HashKVRequest,
    HashRequest,
    Member,
    MemberListRequest,
    MoveLeaderRequest,
    ResponseHeader,
    SnapshotRequest,
    SnapshotResponse,
    StatusRequest,
    StatusResponse,
)
from kvproto.status import Code

from kvstore.api import ApiError, ConfiguredMember, Context, etcd_methods
from kvstore.api.cluster import ClusterService
from kvstore.api.errors import TooManyRequests
from kvstore.api.maintenance import MaintenanceService
from kvstore.state import Store, open_state
from tests.api.fake_replica import FakeReplica
from tests.state.helpers import compact, put

CONTEXT = Context()
HAS_LEADER = Context(metadata=(("hasleader", "true"),))
PUBLISH = PublishMember(node_id=1, name="one", client_urls=["http://c:1"], peer_urls=["http://p:1"])


def test_status_tells_what_this_node_knows():
    replica = FakeReplica()
    replica.apply(Entry(put=put(b"a")))

    answer = asyncio.run(MaintenanceService(replica).status(StatusRequest(), CONTEXT))

    assert answer == StatusResponse(
        header=ResponseHeader(cluster_id=0xC1, member_id=1, raft_term=7, revision=2),
        version="3.4.0",
        dbSize=replica.store.size_bytes(),
        dbSizeInUse=replica.store.size_in_use_bytes(),
        leader=1,
        raftIndex=1,
        raftAppliedIndex=1,
        raftTerm=7,
    )
    assert answer.dbSize > 0


def test_status_is_answered_without_a_leader_and_says_so():
    replica = FakeReplica()
    replica.has_leader = False
    replica.quorum.clear()
    replica.is_learner = True

    answer = asyncio.run(MaintenanceService(replica).status(StatusRequest(), CONTEXT))

    assert (answer.leader, list(answer.errors), answer.isLearner) == (0, ["etcdserver: no leader"], True)


def test_members_are_those_of_the_configuration_in_their_own_words():
    """A learner that has said nothing yet has an address and no name; who left is no member, whatever it once said."""
    replica = FakeReplica()
    replica.members = [
        ConfiguredMember(node_id=1, peer_address="127.0.0.1:2380"),
        ConfiguredMember(node_id=2, peer_address="127.0.0.1:2390", is_learner=True),
    ]
    replica.apply(Entry(publish_member=PUBLISH))
    replica.apply(Entry(publish_member=PublishMember(node_id=3, name="gone")))

    answer = asyncio.run(ClusterService(replica).member_list(MemberListRequest(), CONTEXT))

    assert answer.header == ResponseHeader(cluster_id=0xC1, member_id=1, raft_term=7, revision=1)
    assert list(answer.members) == [
        Member(ID=1, name="one", clientURLs=["http://c:1"], peerURLs=["http://p:1"]),
        Member(ID=2, peerURLs=["http://127.0.0.1:2390"], isLearner=True),
    ]
    assert replica.read_barriers == 0


def test_a_linearizable_member_list_waits_for_the_state():
    async def story() -> None:
        replica = FakeReplica()
        replica.quorum.clear()
        asking = asyncio.create_task(ClusterService(replica).member_list(MemberListRequest(linearizable=True), CONTEXT))
        await replica.has_waiters.wait()
        replica.apply(Entry(publish_member=PUBLISH))
        replica.quorum.set()

        answer = await asking

        assert answer.members[0].name == "one"
        assert replica.read_barriers == 1

    asyncio.run(story())


@pytest.mark.parametrize("path", ["/etcdserverpb.Maintenance/Status", "/etcdserverpb.Cluster/MemberList"])
def test_they_too_refuse_a_client_that_wants_a_leader_where_there_is_none(path):
    replica = FakeReplica()
    replica.has_leader = False
    method = etcd_methods(replica)[path]

    with pytest.raises(ApiError) as caught:
        asyncio.run(method.handler(method.request_class(), HAS_LEADER))

    assert (caught.value.code, caught.value.message) == (Code.UNAVAILABLE, "etcdserver: no leader")


@pytest.mark.parametrize("change", ["Add", "Remove", "Update", "Promote"])
def test_members_cannot_be_changed_and_the_client_hears_why(change):
    method = etcd_methods(FakeReplica())[f"/etcdserverpb.Cluster/Member{change}"]

    with pytest.raises(ApiError, match="members cannot be changed yet") as caught:
        asyncio.run(method.handler(method.request_class(), CONTEXT))

    assert caught.value.code is Code.UNIMPLEMENTED


def test_an_alarm_is_raised_listed_told_and_ended():
    replica = FakeReplica()
    replica.apply(Entry(publish_member=PublishMember(node_id=1)))
    maintenance = MaintenanceService(replica)

    def ask(action):
        response = asyncio.run(maintenance.alarm(AlarmRequest(action=action, memberID=1, alarm="NOSPACE"), CONTEXT))
        assert response.header == ResponseHeader(cluster_id=0xC1, member_id=1, raft_term=7, revision=1)
        return list(response.alarms)

    def troubles():
        return list(asyncio.run(maintenance.status(StatusRequest(), CONTEXT)).errors)

    assert ask("ACTIVATE") == ask("GET") == [AlarmMember(memberID=1, alarm="NOSPACE")]
    assert troubles() == ["memberID:1 alarm:NOSPACE "]
    assert ask("DEACTIVATE") == [AlarmMember(memberID=1, alarm="NOSPACE")]
    assert (ask("GET"), troubles()) == ([], [])


def test_a_hash_covers_all_that_was_applied():
    one, other = FakeReplica(), FakeReplica()
    hashes = []
    for replica in (one, other, one):
        replica.apply(Entry(put=put(b"a")))
        hashes.append(asyncio.run(MaintenanceService(replica).hash(HashRequest(), CONTEXT)))

    assert hashes[0].hash == hashes[1].hash != hashes[2].hash
    assert hashes[2].header == ResponseHeader(cluster_id=0xC1, member_id=1, raft_term=7, revision=3)


def test_keys_are_hashed_after_the_sweep():
    replica = FakeReplica()
    for command in ({"put": put(b"a")}, {"put": put(b"a")}, {"compaction": compact(2)}):
        replica.apply(Entry(**command))
    response = asyncio.run(MaintenanceService(replica).hash_kv(HashKVRequest(), CONTEXT))

    assert (response.header.revision, response.compact_revision, response.hash_revision) == (3, 2, 3)
    assert response.hash
    with pytest.raises(ApiError, match="has been compacted"):
        asyncio.run(MaintenanceService(replica).hash_kv(HashKVRequest(revision=2), CONTEXT))


def test_a_snapshot_is_the_state_and_its_digest(tmp_path):
    async def story() -> list[SnapshotResponse]:
        async def nothing() -> AsyncIterator[SnapshotRequest]:
            yield SnapshotRequest()

        return [part async for part in MaintenanceService(replica).snapshot(nothing(), CONTEXT)]

    replica = FakeReplica()
    replica.apply_all([Entry(put=put(b"%d" % number, bytes(1000))) for number in range(500)])
    parts = asyncio.run(story())

    whole = b"".join(part.blob for part in parts)
    assert len(parts) > 2
    assert len(whole) % 512 == 32
    assert sha256(whole[:-32]).digest() == whole[-32:]
    assert [part.remaining_bytes for part in parts][-2:] == [32, 0]
    assert {part.header.revision for part in parts} == {501}
    (tmp_path / "state.db").write_bytes(whole[:-32])
    assert Store(open_state(tmp_path / "state.db")).state_hash == replica.store.state_hash


def test_the_leader_hands_over_to_another_voter():
    replica = FakeReplica()
    replica.members = [ConfiguredMember(node_id=n, peer_address="", is_learner=n == 3) for n in (1, 2, 3)]

    def move(target: int) -> None:
        asyncio.run(MaintenanceService(replica).move_leader(MoveLeaderRequest(targetID=target), CONTEXT))

    move(1)
    assert replica.transferee is None, "it leads already"
    move(2)
    assert replica.transferee == 2
    for nobody in (3, 4):
        with pytest.raises(ApiError, match="etcdserver: bad leader transferee"):
            move(nobody)
    replica.has_leader = False
    with pytest.raises(ApiError, match="etcdserver: not leader"):
        move(2)


def test_the_registry_names_etcds_paths_and_their_messages():
    """A method's messages bear its name, with these exceptions."""
    others = {"/etcdserverpb.KV/Compact": "Compaction", "/v3electionpb.Election/Observe": "Leader"}
    methods = etcd_methods(FakeReplica())

    assert "/etcdserverpb.KV/Range" in methods
    for path, method in methods.items():
        assert path == method.path == f"/{method.service}/{method.name}"
        named = others.get(path, method.name)
        assert (method.request_class.__name__, method.response_class.__name__) == (
            f"{named}Request",
            f"{named}Response",
        )


def test_the_text_of_overload_is_etcds():
    error = TooManyRequests()

    assert (error.code, error.message) == (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
