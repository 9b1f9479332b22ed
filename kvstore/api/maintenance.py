"""etcd's Maintenance service: status, alarms, hashes, backups and leadership transfer.

Most of these calls concern the node that receives them, not the whole cluster. The module also serves kvstore's own
`LogRead` call, through which the archiver copies the log.
"""

import asyncio
import re
import struct
from collections.abc import AsyncIterator
from contextlib import aclosing, closing
from dataclasses import replace
from hashlib import sha256
from typing import cast

from kvproto.etcd.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    CallerDetails,
    DefragmentRequest,
    DefragmentResponse,
    DowngradeInfo,
    DowngradeRequest,
    DowngradeResponse,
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
from kvproto.log_pb2 import LogReadRequest, LogReadResponse
from kvproto.status import Code

from kvstore.api.backend import Backend
from kvstore.api.base import Service, fill_header
from kvstore.api.errors import (
    STEPPED_ASIDE_TAG,
    ApiError,
    BadLeaderTransferee,
    NoLeader,
    QuorumStalled,
    SnapshotFailed,
    TimedOut,
)
from kvstore.api.log_readers import LogReaders
from kvstore.api.method import Context
from kvstore.api.pacing import run_in_slices
from kvstore.api.pipeline.write_path import WritePath
from kvstore.callers import Reservation
from kvstore.paxos.types import node_id_of
from kvstore.state.store import Phase
from kvstore.system.release import RELEASE

ETCD_API_VERSION = "3.6.0"
"""The etcd API version reported to clients, which parse and compare it. The version of kvstore is `RELEASE`."""
_BACKUP_BYTES = 12 << 20  # approximate memory of a download: two frames, their rows, and a database connection
_LOG_PAGE_BYTES = 2 << 20  # approximate memory of a page of the log, as read and as a response


class BackupTrailer:
    """Computes the bytes that follow the snapshot in a backup: padding and a checksum.

    etcd's clients expect the data to be padded to a multiple of 512 bytes, and to be followed by its SHA-256. The last
    bytes of the padding hold the Unix time at which the backup was taken and the cluster's id, each 0 if it is unknown.
    Every release of kvstore ignores the padding when it restores a backup.
    """

    _CLUSTER_TAG = b"cluster:"
    _TAKEN_TAG = b"takenms:"
    _FIELD = struct.Struct(">8sQ")  # a tag and its number
    SIZE_MIN_BYTES = _FIELD.size + sha256().digest_size

    def __init__(self, cluster_id: int = 0, *, taken_ms: int = 0) -> None:
        self._taken_ms = taken_ms
        self._cluster_id = cluster_id
        self._digest = sha256()
        self._size_bytes = 0

    def update(self, chunk: bytes) -> None:
        """Add the next bytes of the snapshot."""
        self._digest.update(chunk)
        self._size_bytes += len(chunk)

    def finish(self) -> tuple[bytes, bytes]:
        """Return the padding, and the digest that follows it."""
        fields = self._FIELD.pack(self._TAKEN_TAG, self._taken_ms)
        fields += self._FIELD.pack(self._CLUSTER_TAG, self._cluster_id)
        padding = bytes(-(self._size_bytes + len(fields)) % 512) + fields
        self._digest.update(padding)
        return padding, self._digest.digest()

    @classmethod
    def parse_cluster_id(cls, end: bytes) -> int:
        """Return the cluster id in the last `SIZE_MIN_BYTES` of a backup, or 0 if there is none."""
        tag, cluster_id = cls._FIELD.unpack_from(end)
        return int(cluster_id) if tag == cls._CLUSTER_TAG else 0


class MaintenanceService(Service):
    """Handlers of `etcdserverpb.Maintenance`."""

    def __init__(self, backend: Backend, writes: WritePath, log_readers: LogReaders | None = None) -> None:
        super().__init__(backend, writes.waits)
        self._writes = writes
        self._log_readers = log_readers or LogReaders()
        # Only one HashKV scan runs at a time, because a scan holds a page of rows between steps.
        self._hashing = asyncio.Lock()

    async def status(self, request: StatusRequest, context: Context) -> StatusResponse:
        """Return this node's status. The call needs no leader. Paxos slots are reported as Raft indexes."""
        if not request.with_caller:
            return self._status(request, context)
        # Logins are replicated through the log, so a lagging node may not know the caller's token yet.
        await self._authorize_or_catch_up_and_retry(lambda: context.check_policy(self._backend.store.auth), context)
        return await self._build_response(lambda: self._status(request, context), context)

    def _status(self, request: StatusRequest, context: Context) -> StatusResponse:
        status = self._backend.status()
        store = self._backend.store
        response = StatusResponse(
            header=self._header(),
            version=ETCD_API_VERSION,
            dbSize=store.size_bytes(),
            dbSizeInUse=store.size_in_use_bytes(),
            dbSizeQuota=self._backend.limits.quota_bytes or -1,  # -1: no quota
            storageVersion=ETCD_API_VERSION,
            downgradeInfo=DowngradeInfo(enabled=False),
            leader=status.leader or 0,
            raftIndex=status.decided_end,
            raftAppliedIndex=store.applied_end,
            isLearner=status.is_learner,
            errors=[NoLeader().message] if status.leader is None else [],
        )

        if status.step_aside_reason:
            response.errors.append(STEPPED_ASIDE_TAG + status.step_aside_reason)
        for alarm in store.alarms.all():  # in etcd's format, including the trailing space
            member = f"memberID:{alarm.memberID} " if alarm.memberID else ""
            response.errors.append(f"{member}alarm:{AlarmType.Name(alarm.alarm)} ")
        response.raftTerm = response.header.raft_term
        if request.with_release:
            response.release = RELEASE
            response.origin = StatusResponse.RESTORED if store.is_restored else StatusResponse.FOUNDED
        if request.with_caller:
            self._describe_caller(response.caller, context)
        return response

    def _describe_caller(self, caller: CallerDetails, context: Context) -> None:
        """Fill in the calling user's name and readable key ranges. etcd's API does not have these fields."""
        auth = self._backend.store.auth
        caller.user = context.user if auth.is_enabled else ""
        for start, end in auth.permissions(context.principal).readable:
            caller.readable.add(key=start or b"\0", range_end=end or b"\0")

    async def alarm(self, request: AlarmRequest, context: Context) -> AlarmResponse:
        """Activate, deactivate or list alarms."""
        if request.action != AlarmRequest.GET:
            return cast("AlarmResponse", await self._writes.write_one(request, context))
        # Serve a listing as a read. `etcdctl endpoint health` lists the alarms each time it runs, so a listing that
        # went through the log would make every health check add a log entry.
        await self._waits.wait_for_read_index(context)
        # A read needs no disk. But etcd's listing fails if the log cannot be written, and health checks rely on that.
        if self._backend.status().is_quorum_stalled:
            raise QuorumStalled
        response = AlarmResponse(header=self._header())
        for alarm in self._backend.store.alarms.all():
            matches_member = request.memberID in (0, alarm.memberID)
            matches_type = request.alarm in (AlarmType.NONE, alarm.alarm)
            if matches_member and matches_type:
                response.alarms.append(alarm)
        return response

    async def defragment(self, _request: DefragmentRequest, context: Context) -> DefragmentResponse:
        """Free the space of this node's compacted history now, instead of leaving that to the background work."""
        await self._delete_compacted_rows(context, and_vacuum=True)
        return DefragmentResponse()

    async def downgrade(self, request: DowngradeRequest, _context: Context) -> DowngradeResponse:
        """Refuse with etcd's errors, because no version of etcd can read this cluster's data.

        Raises:
            ApiError: Always.
        """
        if request.action == DowngradeRequest.CANCEL:
            raise ApiError(Code.FAILED_PRECONDITION, "etcdserver: no inflight downgrade job")
        if not re.fullmatch(r"\d+\.\d+(\.\d+)?", request.version):
            raise ApiError(Code.INVALID_ARGUMENT, "etcdserver: wrong downgrade target version format")
        raise ApiError(Code.INVALID_ARGUMENT, "etcdserver: invalid downgrade target version")

    async def hash(self, _request: HashRequest, context: Context) -> HashResponse:
        """Return the first 32 bits of the state hash, which is equal on all nodes that have applied the same slots."""
        await self._wait_for_slot_boundary()
        context.check_policy(self._backend.store.auth)
        short_hash = int.from_bytes(self._backend.store.state_hash[:4], "big")
        return HashResponse(header=self._header(), hash=short_hash)

    async def hash_kv(self, request: HashKVRequest, context: Context) -> HashKVResponse:
        """Hash the key history up to a revision. Two hashes can be compared only if their compact revisions match."""
        async with self._hashing:
            return await self._hash_kv(request, context)

    async def _hash_kv(self, request: HashKVRequest, context: Context) -> HashKVResponse:
        # The hash covers all stored rows, including compacted rows that have not been deleted yet. Nodes delete those
        # rows at their own pace, so finish deleting first, or the nodes' hashes could differ.
        await self._delete_compacted_rows(context)
        context.check_policy(self._backend.store.auth)
        store = self._backend.store
        scan = store.begin_hash_kv(request.revision)
        response = HashKVResponse(compact_revision=scan.compacted_revision, hash_revision=scan.hashed_revision)
        response.header.revision = store.revision
        with store.pin(scan.compacted_revision):
            response.hash = await run_in_slices(store.hash_kv_in_steps(scan), context.account)
        return fill_header(self._backend, response)

    async def snapshot(
        self, _requests: AsyncIterator[SnapshotRequest], context: Context
    ) -> AsyncIterator[SnapshotResponse]:
        """Stream a backup in chunks.

        The backup contains at least the revision that the responses' headers report, and may contain later revisions.
        The `remaining_bytes` field of the responses is only an estimate.
        """
        await self._catch_up_for_backup(context)
        await context.account.wait_until(context.account.can_build_large_response)

        store = self._backend.store
        trailer = BackupTrailer(self._backend.header_fields().cluster_id, taken_ms=self._backend.time_ms())
        revision = store.revision
        remaining_bytes = store.used_pages_bytes()
        with closing(Reservation(context.account, _BACKUP_BYTES)):
            async with aclosing(self._backend.snapshot()) as chunks:
                async for chunk in chunks:
                    trailer.update(chunk)
                    remaining_bytes -= len(chunk)
                    yield self._snapshot_response(chunk, max(remaining_bytes, 1), revision)

        padding, digest = trailer.finish()
        yield self._snapshot_response(padding, len(digest), revision)
        yield self._snapshot_response(digest, 0, revision)

    async def read_log(self, request: LogReadRequest, context: Context) -> LogReadResponse:
        """Return a page of the log.

        The call first waits for a read index, so it fails on a node that is cut off from the leader. The archiver then
        tries another node.
        """
        await self._waits.wait_for_read_index(context)
        self._log_readers.record(context.account, request.first_slot, applied_end=self._backend.store.applied_end)
        await context.account.wait_until(context.account.can_build_large_response)
        with closing(Reservation(context.account, _LOG_PAGE_BYTES)):
            page = await self._with_deadline(self._backend.read_log(request.first_slot), context)
        # Check the caller's access again, because the page may include slots that were applied after the previous
        # check.
        context.check_policy(self._backend.store.auth)
        return fill_header(self._backend, page)

    async def move_leader(self, request: MoveLeaderRequest, context: Context) -> MoveLeaderResponse:
        """Transfer leadership to another voter and wait until that voter leads. Only the leader accepts this call.

        Raises:
            ApiError: If this node does not lead, the target is not a voter or cannot lead, or the transfer times out.
        """
        leader = self._backend.status().leader
        if leader != self._backend.header_fields().member_id:
            raise ApiError(Code.FAILED_PRECONDITION, "etcdserver: not leader")
        voter_ids = [node_id_of(voter) for voter in self._backend.configuration().voters]
        if request.targetID not in voter_ids:
            raise BadLeaderTransferee
        if request.targetID != leader:
            await self._with_deadline(self._backend.move_leader(request.targetID), context)
        return MoveLeaderResponse()

    async def _wait_for_slot_boundary(self) -> None:
        """Wait until no log slot is partly applied. Applying a large slot takes several event loop iterations."""
        # Check in every iteration, because the gap between two slots may last only a single iteration.
        while self._backend.store_maintainer.phase is Phase.IN_SLOT:  # noqa: ASYNC110
            await asyncio.sleep(0)

    async def _catch_up_for_backup(self, context: Context) -> None:
        """Wait until all acknowledged writes are applied here, or raise `SnapshotFailed`. This needs a leader."""
        try:
            await self._waits.wait_for_read_index(replace(context, timeout_s=context.timeout_s / 2))
        except TimedOut:
            raise SnapshotFailed(
                "this node did not catch up with a leader; use another node or, if the quorum is lost, "
                "kv-admin force-new-cluster --to-backup"
            ) from None

    def _snapshot_response(self, blob: bytes, remaining_bytes: int, revision: int) -> SnapshotResponse:
        response = SnapshotResponse(blob=blob, remaining_bytes=remaining_bytes, version=ETCD_API_VERSION)
        response.header.revision = revision
        return fill_header(self._backend, response)
