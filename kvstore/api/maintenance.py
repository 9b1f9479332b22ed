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
from kvproto.status import Code

from kvstore.api.base import Context, Service
from kvstore.api.errors import ApiError, NoLeader
from kvstore.state.errors import RequestRejected

ETCD_API_VERSION = "3.4.0"
"""The API that is spoken, not this software's version: clients parse it as a plain dotted version and compare."""


class NotLeader(ApiError):
    def __init__(self) -> None:
        super().__init__(Code.FAILED_PRECONDITION, "etcdserver: not leader")


class BadTransferee(ApiError):
    def __init__(self) -> None:
        super().__init__(Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee")


class MaintenanceService(Service):
    """``etcdserverpb.Maintenance``."""

    async def status(self, _request: StatusRequest, context: Context) -> StatusResponse:
        """Answers from this node alone, so also while it knows no leader. Slots stand in for Raft's indexes."""
        await self._check_call(context)
        status = self._backend.status()
        store = self._backend.store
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
        self._fill_header(response)
        response.raftTerm = response.header.raft_term
        return response

    def _troubles(self) -> list[str]:
        """As etcd words them."""
        troubles = [] if self._backend.status().leader is not None else [NoLeader().message]
        return troubles + [
            f"memberID:{one.memberID} alarm:{AlarmType.Name(one.alarm)} " for one in self._backend.store.alarms()
        ]

    async def alarm(self, request: AlarmRequest, context: Context) -> AlarmResponse:
        """Raises alarms, ends them, or lists them."""
        await self._check_call(context)
        if request.action == AlarmRequest.GET:  # a read, because `etcdctl endpoint health` sends it with every probe
            await self._read_barrier(context)
            listed = AlarmResponse(
                alarms=[
                    alarm
                    for alarm in self._backend.store.alarms()
                    if request.memberID in (0, alarm.memberID) and request.alarm in (AlarmType.NONE, alarm.alarm)
                ]
            )
            listed.header.revision = self._backend.store.revision
            return self._fill_header(listed)
        response = await self._write(Entry(alarm=request), context)
        assert isinstance(response, AlarmResponse), f"an alarm was answered with {type(response).__name__}"
        return self._fill_header(response)

    async def defragment(self, _request: DefragmentRequest, _context: Context) -> DefragmentResponse:
        """Nothing is left to do: the node gives free pages back while it runs, a few at a time."""
        return DefragmentResponse()

    async def hash(self, _request: HashRequest, context: Context) -> HashResponse:
        """Of everything that this node has applied: the same on all that have applied as much."""
        await self._check_call(context)
        await self._wait_for_slot_boundary()
        store = self._backend.store
        response = HashResponse(hash=int.from_bytes(store.state_hash[:4], "big"))
        response.header.revision = store.revision
        return self._fill_header(response)

    async def hash_kv(self, request: HashKVRequest, context: Context) -> HashKVResponse:
        """Of the keys up to a revision, by which nodes can be compared that were compacted alike."""
        await self._check_call(context)
        await self._collect_garbage()
        store = self._backend.store
        try:
            scan = store.begin_hash(request.revision)
            response = HashKVResponse(compact_revision=scan.compacted_revision, hash_revision=scan.hashed_revision)
            response.header.revision = store.revision
            response.hash = await self._run(store.hash_in_steps(scan))
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None
        return self._fill_header(response)

    async def snapshot(
        self, _requests: AsyncIterator[SnapshotRequest], context: Context
    ) -> AsyncIterator[SnapshotResponse]:
        """This node's ``state.db``, and then the SHA-256 of it. It has every revision up to that of the headers."""
        await self._check_call(context)
        await self._wait_for_slot_boundary()  # only then can the current revision be committed for the copy
        revision = self._backend.store.revision
        async with self._backend.snapshot() as copy:
            digest = sha256()
            remaining = copy.size_bytes + digest.digest_size
            async for chunk in copy:
                digest.update(chunk)
                remaining -= len(chunk)
                yield self._snapshot_response(chunk, remaining, revision)
            yield self._snapshot_response(digest.digest(), 0, revision)

    async def move_leader(self, request: MoveLeaderRequest, context: Context) -> MoveLeaderResponse:
        """Only the node that leads can hand over. Returns once the other one leads."""
        await self._check_call(context)
        leader = self._backend.status().leader
        if leader != self._backend.header_fields().member_id:
            raise NotLeader
        if not any(one.node_id == request.targetID and not one.is_learner for one in self._backend.configuration()):
            raise BadTransferee
        if request.targetID != leader:
            await self._with_deadline(self._backend.move_leader(request.targetID), context)
        return MoveLeaderResponse()

    def _snapshot_response(self, blob: bytes, remaining_bytes: int, revision: int) -> SnapshotResponse:
        response = SnapshotResponse(blob=blob, remaining_bytes=remaining_bytes, version=ETCD_API_VERSION)
        response.header.revision = revision
        return self._fill_header(response)
