"""One session stream, kvclient's RPC for pipelined requests: decoding, sequence numbers and flow control.

`SessionService` creates a `SessionStream` once the session is open. A put takes these steps:

1. The reader task, `_receive`, decodes the put and passes it to `WritePath.write`, which checks and proposes it.
2. Once the put is applied, the backend calls `on_results`, which adds the result to a `ResponseBuffer`.
3. `responses` yields the contents of that buffer to the client.

The client sends each write as a log entry with a sequence number. A put batch takes one number for each put. A write is
*pending* from when it is decoded until its result is in the buffer. `SessionReads` handles the reads.

If a client exceeds the limits on requests in flight, its stream fails. While the replica is overloaded, the stream
stops reading and HTTP/2 flow control blocks the client.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Final, final

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.session_pb2 import ClientBatch, ServerBatch
from kvproto.status import Code

from kvstore.api.backend import Backend
from kvstore.api.errors import ApiError, CannotApply, NoLeader
from kvstore.api.method import Context
from kvstore.api.metrics import Measurement, RequestMetrics, SessionMeasurements
from kvstore.api.pipeline.read_path import ReadPath
from kvstore.api.pipeline.write_admission import PART_UNITS
from kvstore.api.pipeline.write_path import ClientSession, WritePath
from kvstore.api.request import Outcome, SessionWrite
from kvstore.api.session.reads import SessionReads
from kvstore.api.session.responses import ResponseBuffer
from kvstore.callers import Reservation, write_units
from kvstore.state.auth.access_control import PermissionDenied
from kvstore.state.results import PutBatchResult, Rejection, Result
from kvstore.state.retry_sessions import result_query
from kvstore.state.transactions.put_batch import count_requests, split_entry, split_result

# Limits on one stream's unanswered requests, and on the total size of its unanswered writes.
IN_FLIGHT_REQUESTS_MAX: Final = 4096
IN_FLIGHT_BYTES_MAX: Final = 32 << 20
PUT_BATCH_MAX: Final = 512
"""The most puts in one log entry.

The limit is needed because an entry cannot span several slots, and must leave space in its slot for other entries.
"""

_WRITE_BYTES: Final = 1024  # approximate memory of a pending entry without its keys and values
# The commands allowed in a session.
_COMMANDS: Final = ("put", "put_batch", "delete_range", "txn", "increment", "lease_revoke")
_SEQUENCE_LIMIT: Final = 2**63


class SessionStream:
    """Decodes the requests in `batches`, and tracks each request until it is answered."""

    def __init__(
        self,
        backend: Backend,
        session: ClientSession,
        context: Context,
        metrics: RequestMetrics,
        *,
        read_path: ReadPath,
        write_path: WritePath,
        batches: AsyncIterator[ClientBatch],
    ) -> None:
        self.context = context.for_request()
        self._write_path = write_path
        self._backend = backend
        self._session = session
        self._metrics = metrics
        self.buffer = ResponseBuffer(context.account)
        self.reads = SessionReads(read_path, self.buffer, context, metrics)

        # Writes with this or a higher sequence number are first attempts, and writes with a lower number may be
        # retries. The client states the number in each message.
        self._first_new_sequence = 0
        self._writes_in_flight = 0
        self._write_bytes_in_flight = 0
        self._pending: dict[int, _Write] = {}  # by sequence number
        # With `consensus_s=inf`, the slow-request log attributes a write's whole duration to waiting for consensus.
        self._write_context = Context(caller=context.caller, user=context.user, consensus_s=math.inf)

        self._has_sent_leader_urls = False
        self._has_progress = False  # whether to send the next message even if it has no responses
        self._window = context.account.scheduler.writes
        self._reservation = Reservation(context.account)
        self._reader = context.account.spawn(self._receive(batches))
        # When the reader task finishes or fails, wake `responses`, so that it can finish or fail too.
        self._reader.add_done_callback(lambda _: self.buffer.wake_sender())

    # Receive requests

    async def _receive(self, batches: AsyncIterator[ClientBatch]) -> None:
        """Process messages until the client closes its sending side of the stream."""
        async for batch in batches:
            if batch.HasField("open"):
                raise ApiError(Code.INVALID_ARGUMENT, "kvstore: the session stream is already open")
            if len(batch.entries) > IN_FLIGHT_REQUESTS_MAX:  # fail before any of the entries is submitted
                self._check_in_flight_limits(len(batch.entries))
            if batch.entries:
                await self.buffer.wait_for_write_capacity()
                await self._decode_writes(batch)
            if batch.reads or batch.HasField("gets"):  # `gets` is a compact encoding of single-key reads
                self._start_reads(batch)
                await self.reads.wait_for_capacity()
            # The message is no longer charged to the account, so do not keep it in memory while the stream is idle.
            del batch

    async def _decode_writes(self, batch: ClientBatch) -> None:
        """Track the batch's writes as pending, and pass them to the write path.

        The writes are passed in parts of about `PART_UNITS` write units each.
        """
        self._first_new_sequence = batch.first_new_sequence or _SEQUENCE_LIMIT
        self._session.acknowledged_below = batch.acknowledged_below
        measurements = SessionMeasurements(self._metrics, self._write_context)
        writes = []
        count = 0
        size_bytes = 0
        for entry in batch.entries[:]:
            command = entry.WhichOneof("command") or ""
            self._check_protocol(entry, command)
            if entry.sequence in self._pending:
                continue  # This is a duplicate of a pending write. One response will answer both.
            message = getattr(entry, command)
            write = _Write(self, entry, message, measurements[type(message)])
            self._check_in_flight_limits(write.count, write.size_bytes)
            write.measurement.add(write.count)
            writes.append(self._track(write))
            count += write.count
            size_bytes += write.size_bytes
            if write_units(count, size_bytes) >= PART_UNITS:
                await self._write(writes)
                writes = []
                count = 0
                size_bytes = 0
        await self._write(writes)

    async def _write(self, writes: "list[_Write]") -> None:
        """Pass writes to the write path, which checks and proposes them. Return without waiting for their results."""
        self._count_writes()
        if self.context.is_user_provisional:
            self.context.update_user(self._backend.store.auth)
        try:
            await self._write_path.write(writes, self.context, self._session)
        # Reject only the writes. The stream stays open, because it can still serve serializable reads.
        except (NoLeader, CannotApply) as error:
            unsubmitted = [sequence for sequence, write in self._pending.items() if not write.is_submitted]
            self.reject(unsubmitted, error)

    def _start_reads(self, batch: ClientBatch) -> None:
        read_id_count = len(batch.gets.read_ids)
        key_count = len(batch.gets.keys)
        if read_id_count != key_count:
            raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: gets have {key_count} keys but {read_id_count} read ids")
        self._check_in_flight_limits(len(batch.reads) + key_count)
        self.reads.start(batch)

    def _check_protocol(self, entry: Entry, command: str) -> None:
        """Raise `ApiError`, which ends the stream, if no correct client would send `entry`."""
        puts = entry.put_batch
        requests = count_requests(entry)
        if entry.session != self._session.id:
            problem = f"names session {entry.session}"
        elif command not in _COMMANDS:
            problem = f"has the unsupported command {command!r}"
        elif not 0 < entry.sequence <= _SEQUENCE_LIMIT - requests:
            problem = "needs sequence numbers from 1 to below 2^63"
        elif command == "put_batch" and not 0 < requests == len(puts.values) <= PUT_BATCH_MAX:
            problem = f"has {requests} keys and {len(puts.values)} values; expected 1 to {PUT_BATCH_MAX} pairs"
        elif command == "increment" and len(entry.increment.deltas) != 1:
            problem = f"has {len(entry.increment.deltas)} deltas; expected 1"
        elif len(puts.leases) not in (0, requests):
            problem = f"has {requests} keys and {len(puts.leases)} leases"
        else:
            return
        raise ApiError(
            Code.INVALID_ARGUMENT, f"kvstore: write {entry.sequence} of session {self._session.id} {problem}"
        )

    def _check_in_flight_limits(self, new_requests: int, new_write_bytes: int = 0) -> None:
        requests = self._writes_in_flight + self.reads.in_flight + new_requests
        size = self._write_bytes_in_flight + new_write_bytes
        if requests > IN_FLIGHT_REQUESTS_MAX or size > IN_FLIGHT_BYTES_MAX:
            raise ApiError(
                Code.RESOURCE_EXHAUSTED,
                f"kvstore: session {self._session.id} has {requests} requests and {size} bytes "
                f"in flight; the limits are {IN_FLIGHT_REQUESTS_MAX} requests and {IN_FLIGHT_BYTES_MAX} bytes",
            )

    # Send responses

    def on_results(self, responses: Sequence[tuple[int, Result]], *, is_from_log: bool = True) -> None:
        """Buffer the results of writes, given as (sequence number, result)."""
        for sequence, result in responses:
            write = self._pending.get(sequence)
            if write is None:
                continue
            if is_from_log and not write.is_submitted:
                # This write is a retry that has not been submitted to the replica yet, because it is still being
                # checked. So the result belongs to an attempt that the client sent on an earlier stream. Ignore the
                # result: the retry must go through its own checks before it is answered.
                continue
            self._untrack(write)
            write.record(result)
            if write.ticket is not None:
                self._window.leave(write.ticket, is_applied=type(result) is not Rejection)
            self.buffer.add_write_result(sequence, result, write.count)
        self._count_writes()
        self.buffer.wake_sender()

    def reject(self, sequences: list[int], error: ApiError) -> None:
        """Answer writes that were not proposed."""
        rejection = Rejection.from_error(error)
        self.on_results([(sequence, rejection) for sequence in sequences], is_from_log=False)

    def first_response(self, token: bytes) -> ServerBatch:
        """Return the first response, which has the session's id, the token for resuming the session, and the limits."""
        batch, _ = self.buffer.take()
        batch.opened.session = self._session.id
        batch.opened.token = token
        batch.opened.requests_max = IN_FLIGHT_REQUESTS_MAX
        batch.opened.bytes_max = IN_FLIGHT_BYTES_MAX
        batch.opened.round_trip_timeout_ms = int(self._backend.status().round_trip_timeout_s * 1000)
        self._add_header_and_leader(batch)
        return batch

    async def responses(self) -> AsyncIterator[ServerBatch | list[bytes]]:
        """Yield messages until the client has closed its sending side and all requests have been answered."""
        while True:
            await self.buffer.wait_for_wakeup()
            if self.reads.failure is not None:
                raise self.reads.failure
            if self._reader.done():
                self._reader.result()  # re-raises the reader task's error, if any

            # Decide before yielding whether this is the last message. During the yield, the last results could arrive.
            # A check after the yield would then end the stream while those results are still in the buffer.
            is_last = self._reader.done() and not self._pending and not self.reads.in_flight
            batch, encoded_ranges = self.buffer.take()
            self._add_header_and_leader(batch)
            # A response can be in any of four fields. The results of simple puts and gets are stored compactly, in
            # `put_sequences` and `get_results`. All other results are in `writes` and `reads`.
            has_responses = batch.put_sequences or batch.writes or batch.reads or batch.get_results.read_ids
            has_progress = self._has_progress
            self._has_progress = False

            if encoded_ranges:  # range results that are already serialized; the parts are sent as one message
                yield [batch.SerializeToString(), *encoded_ranges]
            elif has_responses or has_progress or batch.HasField("leader"):
                yield batch
            if is_last:
                return
            # The responses are no longer charged to the account, so do not keep them in memory while the stream is
            # idle.
            del batch, encoded_ranges, has_responses

    def _add_header_and_leader(self, batch: ServerBatch) -> None:
        """Fill in the header. Also say who the leader is, until the client has been sent the current leader's URLs."""
        if not self._has_sent_leader_urls:
            batch.leader.CopyFrom(self._backend.leader())
            self._has_sent_leader_urls = bool(batch.leader.client_urls)
        header = batch.header
        header.cluster_id, header.member_id, header.raft_term = self._backend.header_fields()
        header.revision = self._backend.store.revision

    # Track pending writes

    def _track(self, write: "_Write") -> "_Write":
        write.may_be_retry = write.sequence < self._first_new_sequence
        self._pending[write.sequence] = write
        self._writes_in_flight += write.count
        self._write_bytes_in_flight += write.size_bytes
        return write

    def _untrack(self, write: "_Write") -> None:
        del self._pending[write.sequence]
        self._writes_in_flight -= write.count
        self._write_bytes_in_flight -= write.size_bytes

    def _count_writes(self) -> None:
        """Charge the account for the memory of the pending writes."""
        self._reservation.set(2 * self._write_bytes_in_flight + _WRITE_BYTES * len(self._pending))

    def split(self, puts: "_Write") -> "list[_Write]":
        """Replace a pending put batch with its puts. Skip any put whose sequence number is already pending."""
        self._untrack(puts)
        entries = [entry for entry in split_entry(puts.entry) if entry.sequence not in self._pending]
        puts.measurement.end(puts.count - len(entries), Code.CANCELLED)
        return [self._track(_Write(self, entry, entry.put, puts.measurement)) for entry in entries]

    # React to changes in the node's state

    def on_leadership_change(self) -> None:
        """Announce the new leader to the client."""
        self._has_sent_leader_urls = False
        self.buffer.wake_sender()

    def report_progress(self) -> None:
        """Show a client that is waiting for a write that the node is making progress, so that it does not resend.

        The client is sent a message even if there are no responses to put in it.
        """
        if self._pending:
            self._has_progress = True
            self.buffer.wake_sender()

    def reject_unproposed_writes(self) -> None:
        """Fail the writes that were certainly not proposed, so that the client can retry them on another node."""
        withdrawn = []
        for sequence in self._pending:
            is_withdrawn = self._backend.withdraw_write(self._session.id, sequence)
            if is_withdrawn:
                withdrawn.append(sequence)
        self.reject(withdrawn, NoLeader())

    def on_cannot_apply(self) -> None:
        """Fail the stream, because this node cannot apply the log. The client then resumes its session elsewhere.

        If the client opens a new stream to this node instead, that stream serves only serializable reads.
        """
        self.reads.failure = CannotApply(self._backend.cannot_apply)
        self.buffer.wake_sender()

    # Close

    def abandon(self) -> None:
        """Stop receiving and give up the unanswered writes, because the stream has ended or been replaced."""
        self.reads.failure = ApiError(
            Code.UNAVAILABLE, f"kvstore: session {self._session.id} was resumed on another stream"
        )
        self._reader.cancel()
        self._backend.detach_session(self._session.id, self.on_results)
        for write in self._pending.values():
            if write.ticket is not None:
                self._backend.after_abandoned_writes(partial(self._window.leave, write.ticket, is_applied=False))
            # This write is a retry for which the user lacks the permission, so the node has proposed only a query for
            # its first attempt's result. Record the denial now, or a client could avoid the audit record by
            # disconnecting before that result arrives.
            if write.is_command_withheld:
                write.audit(PermissionDenied.message)
            write.measurement.end(write.count, Code.CANCELLED)
        self._pending.clear()
        self._reservation.set(0)
        self.buffer.wake_sender()

    async def wait_closed(self) -> None:
        """Wait for the tasks of an abandoned stream, and release its memory."""
        await asyncio.gather(self._reader, self.reads.close(), return_exceptions=True)
        del self._reader  # avoids a reference cycle: the reader's exception refers to this object
        self.buffer.take()


@final
class _Write(SessionWrite):
    """A write of the stream that has no result yet. It is one log entry, which can be a batch of puts."""

    # Whether to propose only a query for an earlier attempt's result. See `Request.withhold_command`.
    is_command_withheld = False

    def __init__(self, stream: SessionStream, entry: Entry, message: Message, measurement: Measurement) -> None:
        self.stream = stream
        self.message = message
        self.measurement = measurement
        self.entry = entry
        self.sequence = entry.sequence
        self.count = count_requests(entry)
        self.size_bytes = entry.ByteSize()

    def answer(self, outcome: Outcome) -> None:
        assert isinstance(outcome, ApiError), "results from the log go to `on_results`"
        self.stream.reject([self.sequence], outcome)

    def audit(self, denial: str) -> None:
        self.stream.context.audit_denial(denial, self.message)

    def withhold_command(self) -> None:
        self.is_command_withheld = True

    def to_entry(self) -> Entry:
        return result_query(self.entry) if self.is_command_withheld else self.entry

    def split(self) -> "Sequence[_Write]":
        return self.stream.split(self)

    def record(self, result: Result) -> None:
        """Count the entry's requests in the metrics by their outcome, and audit each denied request."""
        has_rejected_puts = type(result) is PutBatchResult and result.rejections
        if type(result) is not Rejection and not has_rejected_puts:
            self.measurement.end(self.count)
            return
        for entry, response in zip(split_entry(self.entry), split_result(result, self.count), strict=True):
            if type(response) is Rejection:
                self.measurement.end(1, response.code)
                request = entry.put if entry.HasField("put") else self.message
                self.stream.context.audit_denial(response.message, request)
            else:
                self.measurement.end(1, Code.OK)
