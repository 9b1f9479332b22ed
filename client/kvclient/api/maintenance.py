"""Operator calls: compaction and etcd's Maintenance service (alarms, hashes, leadership transfer, snapshots)."""

import asyncio
import errno
import hashlib
import logging
import os
import re
import sys
from collections.abc import Callable
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, TypeAlias, TypeVar

from google.protobuf.message import DecodeError, Message
from kvcommon.backup_files import Position, Replacement, find_position, name_to_keep
from kvcommon.data_files import refuse_node_file
from kvcommon.partial_files import PartialFile, remove_abandoned
from kvproto.backups_pb2 import BackupRecordRequest, BackupRecordResponse
from kvproto.callers_pb2 import CallerListRequest, CallerListResponse
from kvproto.erasure_pb2 import EraseRequest, EraseResponse
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.history_pb2 import UsageRequest, UsageResponse
from kvproto.log_pb2 import LogReadRequest, LogReadResponse
from kvproto.methods import PATHS

from kvclient._connection.calls import REQUIRE_LEADER, Call, members, range_, status
from kvclient._connection.failover import Request
from kvclient._connection.manager import ConnectionManager
from kvclient._connection.retry import Failure, leaves_write_in_doubt, to_error
from kvclient.api.history import to_revision
from kvclient.errors import Code, Compacted, FutureRevision, NoLeader, UnknownOutcome, Unsupported
from kvclient.model.arguments import Duration, Moment
from kvclient.model.keys import Text, single_key, to_bytes
from kvclient.model.reports import Alarm, CallerUsage, EndpointCallers, EndpointHash, PrefixUsage
from kvclient.shared.clock import monotonic, remaining_s
from kvclient.shared.process import run_in_thread

logger = logging.getLogger(__name__)

_CATCH_UP_POLL_S: Final = 0.02
# The default timeout of a call that reads a node's whole history. It can be this long because the connection's probes
# detect a dead node much sooner.
_SCAN_TIMEOUT_S: Final = 1800.0
_DIGEST_BYTES: Final = hashlib.sha256().digest_size

Progress: TypeAlias = Callable[[int, int], None]  # called with the bytes received and the bytes remaining
T = TypeVar("T")


def _parse_alarms(response: rpc.AlarmResponse) -> tuple[Alarm, ...]:
    return tuple(Alarm(alarm.memberID, rpc.AlarmType.Name(alarm.alarm)) for alarm in response.alarms)


# The errors which mean that a directory cannot be synced: either the process lacks permission to open it, or its file
# system does not support syncing directories. Some file systems report the second case as EBADF.
_CANNOT_SYNC: Final = {errno.EACCES, errno.EPERM, errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EBADF}


def _parse_caller_usage(message: Message) -> CallerUsage:
    values = [getattr(message, field.name) for field in fields(CallerUsage)]
    return CallerUsage(*values)


def _hash_kv_call(endpoint: str, revision: int) -> Call[EndpointHash]:
    def parse(response: rpc.HashKVResponse) -> EndpointHash:
        hashed = revision or response.header.revision
        return EndpointHash(endpoint, hash=response.hash, revision=hashed, compact_revision=response.compact_revision)

    request = rpc.HashKVRequest(revision=revision)
    return Call(PATHS["Maintenance/HashKV"], request, rpc.HashKVResponse, parse, is_read=True, needs_leader=False)


class _TrailingDigest:
    """Incrementally verifies a snapshot, which ends with the SHA-256 of its contents as in etcd."""

    def __init__(self) -> None:
        self._digest = hashlib.sha256()
        self._tail = b""  # the latest bytes, which are not hashed yet because they may be the digest itself

    def update(self, chunk: bytes) -> None:
        data = self._tail + chunk
        self._digest.update(data[:-_DIGEST_BYTES])
        self._tail = data[-_DIGEST_BYTES:]

    @property
    def is_valid(self) -> bool:
        return self._digest.digest() == self._tail


async def _download(
    connections: ConnectionManager,
    write: Callable[[bytes], object],
    restart: Callable[[], object],
    progress: Progress | None,
) -> int:
    """Download a snapshot from the first endpoint that can provide one, and return its size."""
    failover = connections.context.new_failover()
    deadline = monotonic() + connections.context.timeout_s
    while True:
        result = await _download_from(connections, failover.endpoint, write, progress)
        if not isinstance(result, Failure):
            return result

        if failover.untried_count > 1:  # every endpoint gets one attempt, even after the deadline
            failover.on_failure(result, Request.STREAM)
        else:
            pause_s = failover.on_failure(result, Request.READ, left_s=deadline - monotonic())
            await asyncio.sleep(pause_s)
        await run_in_thread(restart)


def _empty(file: BinaryIO) -> None:
    file.seek(0)
    file.truncate()


async def _download_from(
    connections: ConnectionManager, endpoint: str, write: Callable[[bytes], object], progress: Progress | None
) -> int | Failure:
    """Download a snapshot from one endpoint and verify it. Return its size in bytes, or the failure."""
    size = 0
    digest = _TrailingDigest()
    pool = connections.pool()
    # Retrying would be safe, but `is_safe_to_retry` is deliberately False. With True, the connection would give up
    # sooner on a server that falls silent, and a short pause could force the whole download to start over.
    stream = await pool.open(endpoint, PATHS["Maintenance/Snapshot"], REQUIRE_LEADER, is_safe_to_retry=False)
    if isinstance(stream, Failure):
        return stream

    with stream:
        stream.send(rpc.SnapshotRequest().SerializeToString(), is_last=True)
        while isinstance(result := await stream.read(), bytes):
            try:
                response = rpc.SnapshotResponse.FromString(result)
            except DecodeError as error:
                return Failure(Code.INTERNAL, f"malformed response: {error}", endpoint)
            digest.update(response.blob)
            await run_in_thread(write, response.blob)
            size += len(response.blob)
            if progress is not None:
                progress(size, response.remaining_bytes)

    if result is not None:
        return pool.on_failure(stream, result)
    if not digest.is_valid:
        return Failure(Code.DATA_LOSS, "snapshot SHA-256 checksum mismatch", endpoint)
    return size


def _begin_backup(target: Path) -> PartialFile:
    refuse_node_file(target)
    remove_abandoned(target.parent, re.escape(target.name))
    return PartialFile(target)


def _make_way(replacement: Replacement, target: Path, download: Path) -> None:
    def set_aside() -> str:
        return str(target.rename(target.with_name(name_to_keep(target.name))))

    replacement.keep_unless_continued(find_position(download) or Position(), set_aside, logger.warning)


def _sync(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())
    if sys.platform == "darwin":  # on macOS, fsync leaves the data in the drive's volatile cache
        import fcntl  # noqa: PLC0415  # Windows lacks it

        try:
            fcntl.fcntl(file.fileno(), fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno != errno.ENOTSUP:  # network file systems may not support F_FULLFSYNC
                raise


def _sync_directory(directory: Path) -> None:
    """Sync `directory`, to make a rename in it durable.

    Do nothing where that is impossible, as on Windows or in a directory that this user may write but not read.
    """
    try:
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno not in _CANNOT_SYNC:
            problem = f"{error.strerror}; the backup may not survive a power loss, so take it again"
            raise OSError(error.errno, problem, str(directory)) from error


class AsyncMaintenance:
    """The asyncio version of `Maintenance`, available as `AsyncClient.maintenance`."""

    def __init__(self, connections: ConnectionManager) -> None:
        self._connections = connections

    async def compact(
        self, revision: Moment, *, physical: bool = False, erase: bool = False, timeout: Duration | None = None
    ) -> None:
        """Discard history older than `revision`. Reads and watches of older revisions then raise `Compacted`.

        Args:
            revision: The oldest revision that stays readable. It can also be given as a time, or as a duration such as
                `"1h"`, which means one hour ago.
            physical: Wait until the old versions have been deleted from the database. Their bytes can remain in
                the nodes' files.
            erase: Wait until no file of any node contains a discarded value. Backups and archives still have the
                values. `revision` may be compacted already, so a call that has failed can be repeated. If neither this
                call nor the client was given a `timeout`, the call waits up to half an hour.

        Raises:
            Compacted: If `revision` is not newer than the last compaction, unless `erase` is set.
            FutureRevision: If `revision` is newer than the current revision.
            FailedPrecondition: With `erase`, if a node may still have a value. The message names the node and why.
            Unsupported: With `erase`, if the server is etcd or an older release.
        """
        deadline = monotonic() + self._connections.context.timeout_or_default(timeout)
        revision = await to_revision(self._connections, revision, timeout)
        if erase:
            await self._erase(revision, timeout)
            return
        request = rpc.CompactionRequest(revision=revision, physical=physical)
        call = Call(PATHS["KV/Compact"], request, rpc.CompactionResponse, lambda _: None, is_read=False)
        await self._connections.run_unary(call, remaining_s(deadline, monotonic()))

    async def _erase(self, revision: int, timeout: Duration | None) -> None:
        request = EraseRequest(revision=revision)
        call = Call(PATHS["Erasure/Erase"], request, EraseResponse, lambda _: None, is_read=False)
        try:
            await self._run_long(call, timeout)
        except Unsupported as error:
            message = (
                "this server is etcd or an older release of kvstore, and cannot erase, so nothing was compacted; "
                "upgrade all nodes, then run `kv-client finalize-upgrade`"
            )
            raise Unsupported(code=error.code, message=message, endpoint=error.endpoint) from None

    async def alarms(self, *, timeout: Duration | None = None) -> tuple[Alarm, ...]:
        """List the active alarms."""
        request = rpc.AlarmRequest(action="GET")
        call = Call(PATHS["Maintenance/Alarm"], request, rpc.AlarmResponse, _parse_alarms, is_read=True)
        return await self._connections.run_unary(call, timeout)

    async def disarm(self, alarm: Alarm, *, timeout: Duration | None = None) -> None:
        """Clear an alarm that `alarms` returned. Fix its cause first."""
        request = rpc.AlarmRequest(action="DEACTIVATE", memberID=alarm.member_id, alarm=alarm.name)
        call = Call(PATHS["Maintenance/Alarm"], request, rpc.AlarmResponse, _parse_alarms, is_read=False)
        await self._connections.run_unary(call, timeout)

    async def hash_kv(self, revision: Moment = 0, *, timeout: Duration | None = None) -> tuple[EndpointHash, ...]:
        """Hash the key history on every endpoint.

        If two endpoints report the same `compact_revision` but different hashes, the data of one of them is corrupt.

        If neither this call nor the client was given a `timeout`, the call waits up to half an hour for each node, as
        long as the node stays reachable.

        Args:
            revision: The last revision to include, or a time; 0 for the latest.

        Returns:
            One entry per endpoint. A failure sets that entry's `error` instead of raising.
        """
        timeout_s = self._connections.context.timeout_or_default(timeout)
        deadline = monotonic() + timeout_s
        last_revision = await to_revision(self._connections, revision, timeout_s)
        if not last_revision:
            last_revision = await self._current_revision(timeout_s)

        async def fetch_hash_at(endpoint: str, hashed_revision: int) -> EndpointHash:
            while True:
                call = _hash_kv_call(endpoint, hashed_revision)
                if self._is_timeout_unset(timeout):
                    result = await self._scan(call, endpoint)
                else:
                    result = await self._connections.call_endpoint(call, endpoint, remaining_s(deadline, monotonic()))
                if not isinstance(result, Failure):
                    return result
                error = to_error(result)
                is_out_of_time = monotonic() + 2 * _CATCH_UP_POLL_S >= deadline
                if not isinstance(error, FutureRevision) or is_out_of_time:
                    return EndpointHash(endpoint, error)
                await asyncio.sleep(_CATCH_UP_POLL_S)  # the endpoint has not applied the revision yet

        async def fetch_hash(endpoint: str) -> EndpointHash:
            answer = await fetch_hash_at(endpoint, last_revision)
            # The latest revision may be the very revision at which the store was compacted, for example after a
            # restore. A node refuses to hash that revision if the request gives its number. But the node does hash it
            # if the request gives revision 0, which means the latest.
            if revision == 0 and isinstance(answer.error, Compacted):
                latest = await fetch_hash_at(endpoint, 0)
                if latest.error is not None or latest.revision == last_revision:
                    return latest
            return answer

        return tuple(await asyncio.gather(*map(fetch_hash, self._connections.context.endpoints)))

    async def callers(self, *, timeout: Duration | None = None) -> tuple[EndpointCallers, ...]:
        """List how much time and memory each caller uses on each endpoint.

        A caller is a user, a host while authentication is off, or all clients on one port that have not logged in. This
        call needs the root role, and is not available on etcd.

        Returns:
            One entry per endpoint. A failure sets that entry's `error` instead of raising.
        """
        method = PATHS["Callers/CallerList"]
        request = CallerListRequest()
        call = Call(method, request, CallerListResponse, lambda response: response, is_read=True, needs_leader=False)
        timeout_s = self._connections.context.timeout_or_default(timeout)

        async def fetch(endpoint: str) -> EndpointCallers:
            result = await self._connections.call_endpoint(call, endpoint, timeout_s)
            if isinstance(result, Failure):
                return EndpointCallers(endpoint, to_error(result))
            callers = tuple(_parse_caller_usage(usage) for usage in result.callers)
            return EndpointCallers(endpoint, None, callers, result.memory_max_bytes)

        return tuple(await asyncio.gather(*map(fetch, self._connections.context.endpoints)))

    async def usage(self, prefix: Text = b"", *, timeout: Duration | None = None) -> tuple[PrefixUsage, ...]:
        """Sum the sizes of the keys under `prefix`, grouped by their next `/` segment.

        For example, with the prefix `app/`, the keys `app/users/1` and `app/users/2` both count towards `app/users/`.
        This call needs the root role, and is not available on etcd.

        The node reads its whole history, which takes about a second per 300,000 changes. If neither this call nor the
        client was given a `timeout`, the call waits up to half an hour, as long as the node stays reachable.

        Returns:
            At most 10,000 entries, largest first. If there would be more, long prefixes are shortened, so that their
            entries merge.
        """

        def parse(response: UsageResponse) -> tuple[PrefixUsage, ...]:
            return tuple(
                PrefixUsage(entry.prefix, entry.keys, entry.live_bytes, entry.history_bytes)
                for entry in response.prefixes
            )

        method = PATHS["History/Usage"]
        request = UsageRequest(prefix=to_bytes(prefix))
        call = Call(method, request, UsageResponse, parse, is_read=True)
        return await self._run_long(call, timeout)

    async def _run_long(self, call: Call[T], timeout: Duration | None) -> T:
        """Send a call that is safe to repeat to any endpoint. Unless a timeout is set, allow it `_SCAN_TIMEOUT_S`."""
        if not self._is_timeout_unset(timeout):
            return await self._connections.run_unary(call, timeout)

        context = self._connections.context
        for _ in range(len(context.endpoints)):
            # `_scan` does not fail over, so first make a cheap read to find a working endpoint. `new_failover` then
            # starts at the endpoint that answered the read.
            await self._current_revision(None)
            result = await self._scan(call, context.new_failover().endpoint)
            if not isinstance(result, Failure):
                return result
            failure = result
            if failure.code is not Code.UNAVAILABLE:
                break
        raise to_error(failure)

    async def move_leader(self, member_id: int, *, timeout: Duration | None = None) -> None:
        """Transfer leadership to another voter.

        Raises:
            NoLeader: If the current leader is not among the client's endpoints.
        """
        timeout_s = self._connections.context.timeout_or_default(timeout)
        deadline = monotonic() + timeout_s
        # If any node is unresponsive, `fetch_statuses` uses up its whole timeout. Give it only half of the time, so
        # that the other half is left for the transfer.
        statuses = await self._connections.fetch_statuses(timeout_s / 2)
        leaders = [status for status in statuses if status.leader != 0 and status.leader == status.member_id]
        if not leaders:
            text = "the leader is not among the endpoints"
            raise NoLeader(code=Code.UNAVAILABLE, message=text, endpoint=",".join(self._connections.context.endpoints))

        # If several nodes claim to lead, the newest leader has the highest ballot round, which is like Raft's term.
        leader = max(leaders, key=lambda status: status.ballot_round)
        request = rpc.MoveLeaderRequest(targetID=member_id)
        call = Call(PATHS["Maintenance/MoveLeader"], request, rpc.MoveLeaderResponse, lambda _: None, is_read=False)
        await self._call_endpoint(call, leader.endpoint, remaining_s(deadline, monotonic()))

    async def defragment(self, *, timeout: Duration | None = None) -> None:
        """Release unused database space on one endpoint at a time.

        An etcd server blocks other requests while it defragments.

        Args:
            timeout: Time limit per endpoint in seconds.
        """
        method = PATHS["Maintenance/Defragment"]
        request = rpc.DefragmentRequest()
        call = Call(method, request, rpc.DefragmentResponse, lambda _: None, is_read=False, needs_leader=False)
        for endpoint in tuple(self._connections.context.endpoints):
            await self._call_endpoint(call, endpoint, self._connections.context.timeout_or_default(timeout))

    async def snapshot(self, path: str | os.PathLike[str], *, progress: Progress | None = None) -> int:
        """Save a consistent backup from the first endpoint that can provide one, and return its size in bytes.

        An existing backup at `path` is replaced only if the new backup has all of its writes. Otherwise, for example if
        the store has come back empty, it is renamed, as in `backup.kept-9f3a01bc.db`, and a warning is logged.

        Args:
            path: The file to write. It is made readable only by its owner, and does not appear until the backup's
                checksum has been verified.
            progress: Called on the client's event loop with the bytes received and the bytes remaining.

        Raises:
            OSError: If the file cannot be written, if it holds an encrypted backup, or if `path` is in a node's data
                directory and has a name that the node uses for its own files.
        """
        with await run_in_thread(_begin_backup, Path(path)) as partial_file:
            find = partial(find_position, Path(path))
            replacement = await run_in_thread(partial(Replacement, os.fspath(path), find, is_encrypted=False))
            size = await _download(
                self._connections, partial_file.file.write, partial(_empty, partial_file.file), progress
            )
            await run_in_thread(_sync, partial_file.file)
            await run_in_thread(_make_way, replacement, Path(path), Path(partial_file.file.name))
            partial_file.publish()
        await run_in_thread(_sync_directory, Path(path).parent)
        return size

    async def download_snapshot(
        self, write: Callable[[bytes], object], *, restart: Callable[[], object], progress: Progress | None = None
    ) -> int:
        """Pass a backup to `write` in chunks, and return its size in bytes.

        The backup is complete and verified only if the call returns. `write` and `restart` run in a worker thread.

        Args:
            restart: Must discard the chunks so far. It is called when a download has failed and begins again.
            progress: Called on the client's event loop with the bytes received and the bytes remaining.
        """
        return await _download(self._connections, write, restart, progress)

    async def record_backup(self, cluster_id: int, *, timeout: Duration | None = None) -> None:
        """Tell the nodes that a backup has reached its storage, for the alert `KvstoreBackupOverdue`.

        `kv-admin backup` makes this call. It goes to the client's endpoints and to the other members, and succeeds if
        any node records it. It needs the root role, and is not available on etcd.

        Args:
            cluster_id: The cluster that the backup is from, as in `status`. Nodes of other clusters record nothing.
        """
        context = self._connections.context
        timeout_s = context.timeout_or_default(timeout)
        nodes = await self._connections.run_unary(members(serializable=True), timeout_s)
        advertised = context.allowed_addresses(url for node in nodes for url in node.client_urls)
        method = PATHS["Backups/BackupRecord"]
        request = BackupRecordRequest(cluster_id=cluster_id)
        # Like a read, the call is safe to repeat.
        call = Call(method, request, BackupRecordResponse, lambda _: None, is_read=True, needs_leader=False)
        endpoints = dict.fromkeys([*context.endpoints, *advertised])
        results = await asyncio.gather(*(self._connections.call_endpoint(call, each, timeout_s) for each in endpoints))
        failures = [result for result in results if isinstance(result, Failure)]
        if len(failures) == len(results):
            raise to_error(failures[0])

    async def read_log(self, first_slot: int, *, timeout: Duration | None = None) -> LogReadResponse:
        """Return a page of the replicated log, for `kv-admin archive`.

        If the node that answers no longer has `first_slot` in its log, the other endpoints and members are asked. The
        page has `is_truncated` set only if none of them returns the slot.

        This call needs the root role, and is not available on etcd.

        Args:
            first_slot: The position in the log at which the page starts.
        """
        method = PATHS["Log/LogRead"]
        request = LogReadRequest(first_slot=first_slot)
        call: Call[LogReadResponse] = Call(method, request, LogReadResponse, lambda page: page, is_read=True)
        page = await self._connections.run_unary(call, timeout)
        if not page.is_truncated:
            return page

        context = self._connections.context
        # Like the read of the log, a serializable call also reaches a cluster that has lost data.
        nodes = await self._connections.run_unary(members(serializable=True), timeout)
        advertised = context.allowed_addresses(url for node in nodes for url in node.client_urls)
        for endpoint in dict.fromkeys([*context.endpoints, *advertised]):
            other_page = await self._connections.call_endpoint(call, endpoint, context.timeout_or_default(timeout))
            if isinstance(other_page, Failure):
                continue
            if other_page.values and other_page.header.cluster_id == page.header.cluster_id:
                return other_page
        return page

    async def _current_revision(self, timeout_s: float | None) -> int:
        cheap_read = range_(single_key(b"\0"), count_only=True)  # any read returns the current revision
        return (await self._connections.run_unary(cheap_read, timeout_s)).revision

    def _is_timeout_unset(self, timeout: Duration | None) -> bool:
        return timeout is None and self._connections.context.has_default_timeout

    async def _scan(self, call: Call[T], endpoint: str) -> T | Failure:
        """Send a call that reads a node's whole history, and allow it `_SCAN_TIMEOUT_S`.

        A status request with the usual timeout is sent first, so that the call fails quickly if the node is
        unreachable.
        """
        answer = await self._connections.call_endpoint(status(endpoint), endpoint, self._connections.context.timeout_s)
        if isinstance(answer, Failure):
            return answer
        return await self._connections.call_endpoint(call, endpoint, _SCAN_TIMEOUT_S)

    async def _call_endpoint(self, call: Call[T], endpoint: str, timeout_s: float) -> T:
        """Send `call` to one endpoint. Raise its error, which is `UnknownOutcome` if a write may have been applied."""
        result = await self._connections.call_endpoint(call, endpoint, timeout_s)
        if isinstance(result, Failure):
            is_in_doubt = not call.is_read and leaves_write_in_doubt(result)
            if is_in_doubt:
                raise result.as_error(UnknownOutcome)
            raise to_error(result)
        return result
