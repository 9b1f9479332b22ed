"""The Maintenance service. The fake replica is member 1 in term 7."""

import asyncio
from hashlib import sha256

import pytest
from kvproto.command_pb2 import Entry, PublishMember
from kvproto.etcd.rpc_pb2 import (
    AlarmMember,
    AlarmRequest,
    HashKVRequest,
    HashRequest,
    MoveLeaderRequest,
    SnapshotRequest,
    StatusRequest,
    StatusResponse,
)
from kvproto.status import Code

from kvstore.api import ApiError, Context, Policy
from kvstore.api.errors import NoLeader
from kvstore.api.maintenance import MaintenanceService
from kvstore.api.pipeline.write_path import WritePath
from kvstore.api.waits import ConsensusWaits
from kvstore.state.resumable import finish
from tests.api.fake_replica import REQUIRE_LEADER, FakeReplica, etcd_methods, header, members
from tests.api.helpers import api_error, stream_of
from tests.state.accounts import enable_auth
from tests.state.helpers import batch, compact, entry, put


def service(replica: FakeReplica) -> MaintenanceService:
    return MaintenanceService(replica, WritePath(replica))


async def test_status(replica):
    replica.apply(Entry(put=put(b"a")))

    response = await service(replica).status(StatusRequest(), Context())

    assert response == StatusResponse(
        header=header(revision=2),
        version="3.6.0",
        storageVersion="3.6.0",
        dbSizeQuota=-1,  # no quota
        downgradeInfo={},
        dbSize=replica.store.size_bytes(),
        dbSizeInUse=replica.store.size_in_use_bytes(),
        leader=1,
        raftIndex=1,
        raftAppliedIndex=1,
        raftTerm=7,
    )
    assert response.dbSize > 0


async def test_status_reports_missing_leader(replica):
    replica.has_leader = False
    replica.lose_quorum()
    replica.is_learner = True

    response = await service(replica).status(StatusRequest(), Context())

    assert (response.leader, list(response.errors), response.isLearner) == (0, ["etcdserver: no leader"], True)


@pytest.mark.parametrize("path", ["/etcdserverpb.Maintenance/Status", "/etcdserverpb.Cluster/MemberList"])
async def test_require_leader_fails_without_leader(path, replica):
    method = etcd_methods(replica)[path]
    replica.has_leader = False

    error = await api_error(method.handler(method.request_class(), REQUIRE_LEADER))
    assert error == (Code.UNAVAILABLE, "etcdserver: no leader")


def test_alarm_lifecycle(replica):
    replica.apply(Entry(publish_member=PublishMember(node_id=1)))
    maintenance = service(replica)

    def alarm(action):
        response = asyncio.run(maintenance.alarm(AlarmRequest(action=action, memberID=1, alarm="NOSPACE"), Context()))
        assert response.header == header(revision=1)
        return list(response.alarms)

    def status_errors():
        return list(asyncio.run(maintenance.status(StatusRequest(), Context())).errors)

    assert alarm("ACTIVATE") == alarm("GET") == [AlarmMember(memberID=1, alarm="NOSPACE")]
    assert status_errors() == ["memberID:1 alarm:NOSPACE "]
    assert alarm("DEACTIVATE") == [AlarmMember(memberID=1, alarm="NOSPACE")]
    assert (alarm("GET"), status_errors()) == ([], [])


def test_hash_depends_on_applied_entries():
    first, second = FakeReplica(), FakeReplica()
    hashes = []
    for replica in (first, second, first):
        replica.apply(Entry(put=put(b"a")))
        hashes.append(asyncio.run(service(replica).hash(HashRequest(), Context())))

    assert hashes[0].hash == hashes[1].hash != hashes[2].hash
    assert hashes[2].header == header(revision=3)


async def test_hash_kv_after_compaction(replica):
    for command in ({"put": put(b"a")}, {"put": put(b"a")}, {"compaction": compact(2)}):
        replica.apply(Entry(**command))
    response = await service(replica).hash_kv(HashKVRequest(), Context())

    assert (response.header.revision, response.compact_revision, response.hash_revision) == (3, 2, 3)
    assert response.hash
    with pytest.raises(ApiError, match="has been compacted"):
        await service(replica).hash_kv(HashKVRequest(revision=2), Context())


async def test_backup_is_padded_and_followed_by_its_sha256(replica):
    replica.apply_all([Entry(put=put(b"%d" % number, bytes(1000))) for number in range(500)])
    parts = [part async for part in service(replica).snapshot(stream_of(SnapshotRequest()), Context())]

    backup = b"".join(part.blob for part in parts)
    assert len(parts) > 2
    assert len(backup) % 512 == 32  # how etcd's client recognizes an appended SHA-256
    assert sha256(backup[:-32]).digest() == backup[-32:]
    assert [part.remaining_bytes for part in parts][-2:] == [32, 0]
    assert {part.header.revision for part in parts} == {501}
    assert backup.startswith(b"".join([chunk async for chunk in replica.snapshot()]))


@pytest.mark.parametrize("case", ["catches up", "no leader", "loses leader", "stays behind"])
async def test_snapshot_waits_for_acknowledged_writes(case):
    class Lagging(FakeReplica):
        async def wait_for_read_index(self) -> None:
            self.has_leader = case != "loses leader"
            if case != "catches up":
                await asyncio.Event().wait()
            self.apply(Entry(put=put(b"acknowledged")))

    replica = Lagging()
    replica.has_leader = case != "no leader"
    writes = WritePath(replica, ConsensusWaits(replica, request_timeout_s=0.01))
    parts = MaintenanceService(replica, writes).snapshot(None, Context())
    if case != "catches up":
        with pytest.raises(ApiError, match="did not catch up"):
            await anext(parts)
    else:
        assert {part.header.revision async for part in parts} == {2}


def test_move_leader_requires_leader_and_voting_target(replica):
    replica.members = members(1, 2, learners=(3,))

    def move(target: int) -> None:
        asyncio.run(service(replica).move_leader(MoveLeaderRequest(targetID=target), Context()))

    move(1)
    assert replica.transferee is None, "member 1 is already the leader"
    move(2)
    assert replica.transferee == 2
    for non_voter in (3, 4):
        with pytest.raises(ApiError, match="etcdserver: bad leader transferee"):
            move(non_voter)
    replica.has_leader = False
    with pytest.raises(ApiError, match="etcdserver: not leader"):
        move(2)


async def test_hash_waits_for_the_end_of_a_slot(replica):
    store = replica.store
    work = store.apply_in_steps(store.applied_end, batch(entry(put(b"a", bytes(100_000))), entry(put(b"b"))))
    while store.revision < 2:  # stop between the two puts
        next(work)
    task = asyncio.create_task(service(replica).hash(HashRequest(), Context()))
    await asyncio.sleep(0)
    finish(work)  # runs the remaining steps
    assert (await task).header.revision == 3


async def test_status_that_cannot_confirm_a_denial_reports_the_missing_leader(replica):
    replica.apply_all(enable_auth())
    replica.lose_quorum()
    replica.has_leader = False
    anonymous = Context(policy=Policy.USER, timeout_s=0.01)

    with pytest.raises(NoLeader):
        await service(replica).status(StatusRequest(with_caller=True), anonymous)
