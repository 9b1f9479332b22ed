"""How one node is, what it holds, and who shall lead."""

from collections.abc import AsyncIterator
from hashlib import sha256

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    DefragmentRequest,
    DefragmentResponse,
    HashKVRequest,
    HashKVResponse,
    HashRequest,
    HashResponse,
    MoveLeaderRequest,
    MoveLeaderResponse,
    SnapshotRequest,
    SnapshotResponse,
    StatusRequest,
    StatusResponse,
)

from kvstore.api.base import Context, Service
from kvstore.api.errors import ApiError, NoLeader
from kvstore.state.errors import Code, RequestRejected

__all__ = ["ETCD_API_VERSION", "Maintenance"]

ETCD_API_VERSION = "3.4.0"
"""The API that is spoken, not this software's version: clients parse it as a plain dotted version and compare."""


class NotLeader(ApiError):
    def __init__(self) -> None:
        super().__init__(Code.FAILED_PRECONDITION, "etcdserver: not leader")


class BadTransferee(ApiError):
    def __init__(self) -> None:
        super().__init__(Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee")


class Maintenance(Service):
    """``etcdserverpb.Maintenance``."""

    async def status(self, _request: StatusRequest, context: Context) -> StatusResponse:
        """Answers from this node alone, so also while it knows no leader. Slots stand in for Raft's indexes."""
        await self._admit(context)
        status = self._port.status()
        store = self._port.store
        response = StatusResponse(
            version=ETCD_API_VERSION,
            dbSize=store.size_bytes(),
            dbSizeInUse=store.size_in_use_bytes(),
            leader=status.leader or 0,
            raftIndex=status.decided_end,
            raftAppliedIndex=store.applied_end,
            isLearner=status.is_learner,
            errors=self._troubles(),
        )
        response.header.revision = store.revision
        self._signed(response)
        response.raftTerm = response.header.raft_term
        return response

    def _troubles(self) -> list[str]:
        """As etcd words them."""
        troubles = [] if self._port.status().leader is not None else [NoLeader().text]
        return troubles + [
            f"memberID:{one.memberID} alarm:{AlarmType.Name(one.alarm)} " for one in self._port.store.alarms()
        ]

    async def alarm(self, request: AlarmRequest, context: Context) -> AlarmResponse:
        """Raises alarms, ends them, or lists them."""
        await self._admit(context)
        if request.action == AlarmRequest.GET:  # a read, because `etcdctl endpoint health` sends it with every probe
            await self._linearizable(context)
            listed = AlarmResponse(
                alarms=[
                    alarm
                    for alarm in self._port.store.alarms()
                    if request.memberID in (0, alarm.memberID) and request.alarm in (AlarmType.NONE, alarm.alarm)
                ]
            )
            listed.header.revision = self._port.store.revision
            return self._signed(listed)
        response = await self._write(Entry(alarm=request), context)
        assert isinstance(response, AlarmResponse), f"an alarm was answered with {type(response).__name__}"
        return self._signed(response)

    async def defragment(self, _request: DefragmentRequest, _context: Context) -> DefragmentResponse:
        """Nothing is left to do: the node gives free pages back while it runs, a few at a time."""
        return DefragmentResponse()

    async def hash(self, _request: HashRequest, context: Context) -> HashResponse:
        """Of everything that this node has applied: the same on all that have applied as much."""
        await self._admit(context)
        await self._between_slots()
        store = self._port.store
        response = HashResponse(hash=int.from_bytes(store.state_hash[:4], "big"))
        response.header.revision = store.revision
        return self._signed(response)

    async def hash_kv(self, request: HashKVRequest, context: Context) -> HashKVResponse:
        """Of the keys up to a revision, by which nodes can be compared that were compacted alike."""
        await self._admit(context)
        await self._sweep()
        store = self._port.store
        try:
            scan = store.begin_hash(request.revision)
            response = HashKVResponse(compact_revision=scan.compacted_revision, hash_revision=scan.hashed_revision)
            response.header.revision = store.revision
            response.hash = await self._run(store.hash_in_steps(scan))
        except RequestRejected as refused:
            raise ApiError.of(refused) from None
        return self._signed(response)

    async def snapshot(
        self, _requests: AsyncIterator[SnapshotRequest], context: Context
    ) -> AsyncIterator[SnapshotResponse]:
        """This node's ``state.db``, and then the SHA-256 of it. It has every revision up to that of the headers."""
        await self._admit(context)
        await self._between_slots()  # only then can the current revision be committed for the copy
        revision = self._port.store.revision
        async with self._port.snapshot() as copy:
            digest = sha256()
            remaining = copy.size_bytes + digest.digest_size
            async for chunk in copy:
                digest.update(chunk)
                remaining -= len(chunk)
                yield self._part(chunk, remaining, revision)
            yield self._part(digest.digest(), 0, revision)

    async def move_leader(self, request: MoveLeaderRequest, context: Context) -> MoveLeaderResponse:
        """Only the node that leads can hand over. Returns once the other one leads."""
        await self._admit(context)
        leader = self._port.status().leader
        if leader != self._port.header_fields().member_id:
            raise NotLeader
        if not any(one.node_id == request.targetID and not one.is_learner for one in self._port.configuration()):
            raise BadTransferee
        if request.targetID != leader:
            await self._in_time(self._port.move_leader(request.targetID), context)
        return MoveLeaderResponse()

    def _part(self, blob: bytes, remaining_bytes: int, revision: int) -> SnapshotResponse:
        response = SnapshotResponse(blob=blob, remaining_bytes=remaining_bytes, version=ETCD_API_VERSION)
        response.header.revision = revision
        return self._signed(response)
