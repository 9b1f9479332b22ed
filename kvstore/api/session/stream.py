"""One session stream, kvclient's RPC for pipelined requests: validation, submission of writes and flow control.

A forbidden write may be a retry, which must get the result of its first attempt even if access was revoked since. Only
the log can tell, because that attempt may still be on its way. The write is therefore replaced with `_STAND_IN`, which
gets the cached result if there is one, and is otherwise denied in its place.

A client that exceeds the in-flight limits loses its stream. While the replica is overloaded, the stream stops reading
and HTTP/2 flow control blocks the client.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Sequence
from typing import Final, NamedTuple

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import DeleteRangeRequest
from kvproto.session_pb2 import ClientBatch, ServerBatch
from kvproto.status import Code

from kvstore.api.backend import Backend
from kvstore.api.base import NoLeaderMonitor
from kvstore.api.errors import ApiError, CannotApply, NoLeader
from kvstore.api.kv import KvService
from kvstore.api.method import Context
from kvstore.api.metrics import BatchMeasurements, Measurement, RequestMetrics
from kvstore.api.pacing import run_in_slices
from kvstore.api.session.reads import SessionReads
from kvstore.api.session.responses import ResponseBuffer
from kvstore.callers import WINDOW_UNITS, Holding, Ticket, write_units
from kvstore.state.auth import AccessDenied, PermissionDenied
from kvstore.state.errors import LimitExceeded, RequestRejected
from kvstore.state.limits import RESPONSE_BYTES_MAX
from kvstore.state.put_batch import count_requests, split_entry, split_result
from kvstore.state.results import PutBatchResult, Rejection, Result

IN_FLIGHT_REQUESTS_MAX: Final = 4096
IN_FLIGHT_BYTES_MAX: Final = 32 << 20
PUT_BATCH_MAX: Final = 512
"""The most puts in one entry. An entry cannot span Paxos slots, and must leave space in its slot for other entries."""
_WRITE_BYTES: Final = 1024  # approximate memory of a pending entry without its keys and values
_READING_COMMANDS: Final = ("txn", "delete_range", "put")
_SUBMIT_UNITS: Final = 128  # a large batch enters the write window in parts of this size
_COMMANDS: Final = ("put", "put_batch", "delete_range", "txn", "increment", "lease_revoke")
_SEQUENCE_LIMIT: Final = 2**63
_STAND_IN: Final = DeleteRangeRequest()
"""Costs nothing and never writes: no role can permit the empty key, and it is invalid even for root."""


class SessionStream:
    """Validates the requests of one stream and tracks those in flight."""

    def __init__(
        self,
        backend: Backend,
        session: int,
        service: KvService,
        context: Context,
        *,
        leader_monitor: NoLeaderMonitor,
        metrics: RequestMetrics,
    ) -> None:
        self._context = context
        self._service = service
        self._backend = backend
        self._session = session
        self._leader_monitor = leader_monitor
        self._metrics = metrics
        self.buffer = ResponseBuffer(context.audit_denial, context.account)
        self.reads = SessionReads(
            backend, service, self.buffer, context, leader_monitor=leader_monitor, metrics=metrics
        )
        self._writes_in_flight = 0
        self._write_bytes_in_flight = 0
        self._pending: dict[int, _PendingWrite] = {}  # by sequence number
        # With `consensus_s=inf`, the slow-request log attributes a write's whole duration to waiting for consensus.
        self._write_context = Context(caller=context.caller, user=context.user, consensus_s=math.inf)
        self._has_sent_leader_urls = False
        self._window = context.account.scheduler.writes
        self._tickets: dict[int, Ticket] = {}  # by the sequence number of the last write that each admitted
        self._holding = Holding(context.account)

    def first_response(self, token: bytes) -> ServerBatch:
        """Return the response that tells the client its session, the token for resuming it and the limits."""
        batch, _ = self.buffer.take()
        batch.opened.session = self._session
        batch.opened.token = token
        batch.opened.requests_max = IN_FLIGHT_REQUESTS_MAX
        batch.opened.bytes_max = IN_FLIGHT_BYTES_MAX
        batch.opened.round_trip_timeout_ms = int(self._backend.status().round_trip_timeout_s * 1000)
        self._add_header_and_leader(batch)
        return batch

    async def responses(self, reader: "asyncio.Task[None]") -> AsyncIterator[ServerBatch | list[bytes]]:
        """Yield batches until the client has half-closed and nothing is in flight."""
        while True:
            await self.buffer.wait_for_wakeup()
            if self.reads.failure is not None:
                raise self.reads.failure
            if reader.cancelled():  # `reader` is the task that runs `receive`
                raise ApiError(Code.UNAVAILABLE, f"kvstore: session {self._session} was resumed on another stream")
            if reader.done():
                reader.result()  # re-raises its error, if any
            # This must be checked before yielding, because more results can arrive meanwhile.
            is_last = reader.done() and not self._pending and not self.reads.in_flight
            batch, encoded_ranges = self.buffer.take()
            self._add_header_and_leader(batch)
            # Results of simple puts and gets have compact fields of their own. All others are in `writes` and `reads`.
            has_responses = batch.put_sequences or batch.writes or batch.reads or batch.get_results.read_ids
            if encoded_ranges:  # range results that are already serialized; the parts are sent as one message
                yield [batch.SerializeToString(), *encoded_ranges]
            elif has_responses or batch.HasField("leader"):
                yield batch
            if is_last:
                return
            del batch, encoded_ranges, has_responses

    def _add_header_and_leader(self, batch: ServerBatch) -> None:
        """Fill in the header. Also name the leader, unless the client has already been sent that leader's URLs."""
        if not self._has_sent_leader_urls:
            batch.leader.CopyFrom(self._backend.leader())
            self._has_sent_leader_urls = bool(batch.leader.client_urls)
        header = batch.header
        header.cluster_id, header.member_id, header.raft_term = self._backend.header_fields()
        header.revision = self._backend.store.revision

    def on_leadership_change(self) -> None:
        """Announce the new leader to the client."""
        self._has_sent_leader_urls = False
        self.buffer.wake_sender()

    def abandon_writes(self) -> None:
        """Release the unanswered writes and record them as cancelled, after the stream has ended."""
        self._service.leave_window_when_applied(list(self._tickets.values()), self._context)
        self._tickets.clear()
        self._holding.set(0)
        for pending in self._pending.values():
            if not pending.is_permitted:  # a client must not avoid the record by hanging up
                self._context.audit_denial(PermissionDenied.message)
            pending.measurement.end(pending.requests, Code.CANCELLED)

    def reject_unproposed_writes(self) -> None:
        """Fail the writes that were certainly not proposed, so that the client can retry them on another node."""
        withdrawn = [sequence for sequence in self._pending if self._backend.withdraw_write(self._session, sequence)]
        self._reject(withdrawn, NoLeader())

    def on_cannot_apply(self) -> None:
        """End the stream, so that the client resumes it elsewhere. One that returns can still read serializably."""
        self.reads.failure = CannotApply(self._backend.cannot_apply)
        self.buffer.wake_sender()

    def _reject(self, sequences: list[int], error: ApiError) -> None:
        rejection = Rejection(error.code, error.message)
        self.on_results([(sequence, rejection) for sequence in sequences])

    def on_results(self, responses: Sequence[tuple[int, Result]]) -> None:
        """Buffer the results of writes, given as (sequence number, result)."""
        for sequence, result in responses:
            requests = 1
            if (pending := self._pending.pop(sequence, None)) is not None:
                requests = pending.requests
                self._writes_in_flight -= requests
                self._write_bytes_in_flight -= pending.size
                pending.record(result)
            if (ticket := self._tickets.pop(sequence, None)) is not None:
                self._window.leave(ticket, is_applied=type(result) is not Rejection)
            self.buffer.add_write_result(sequence, result, requests)
        self._count_writes()
        self.buffer.wake_sender()

    def _count_writes(self) -> None:
        self._holding.set(2 * self._write_bytes_in_flight + _WRITE_BYTES * len(self._pending))

    async def receive(self, batches: AsyncIterator[ClientBatch]) -> None:
        """Process request batches until the client half-closes."""
        async for batch in batches:
            if batch.HasField("open"):
                raise ApiError(Code.INVALID_ARGUMENT, "kvstore: the session stream is already open")
            if len(batch.entries) > IN_FLIGHT_REQUESTS_MAX:  # before any of them is submitted
                self._check_in_flight_limits(len(batch.entries))
            if batch.entries:
                await self.buffer.wait_for_write_capacity()
                await self._submit_writes(batch)
            if batch.reads or batch.HasField("gets"):  # `gets` is a compact encoding of single-key reads
                self._start_reads(batch)
                await self.reads.wait_for_capacity()
            del batch  # it is no longer counted while the stream is idle

    async def _submit_writes(self, batch: ClientBatch) -> None:
        first_new_sequence = batch.first_new_sequence or _SEQUENCE_LIMIT  # writes with lower sequences may be retries
        measurements = BatchMeasurements(self._metrics, self._write_context)
        account, acknowledged_below = self._context.account, batch.acknowledged_below
        entries: list[Entry] = []
        request_units = read_units = 0
        has_caught_up = False
        for entry in batch.entries:
            self._check_protocol(entry)
            is_permitted = not self._backend.store.auth.is_enabled or await self._permits(entry)
            if not (is_permitted or has_caught_up):  # one read index serves all that arrived before it
                await self._catch_up()
                has_caught_up, is_permitted = True, await self._permits(entry)
            # The size limit applies to each put, and not to the batch in which the client happened to send it.
            is_oversized = entry.put_batch.ByteSize() > self._backend.limits.request_bytes_max
            for part in split_entry(entry) if is_oversized or not is_permitted else (entry,):
                units = await self._admit(
                    part,
                    measurements,
                    is_permitted=is_permitted or (part is not entry and await self._permits(part)),
                    may_be_retry=part.sequence < first_new_sequence,
                )
                if units is not None:
                    entries.append(part)
                    request_units += units[0]
                    read_units += units[1]
            if request_units + read_units >= _SUBMIT_UNITS:
                await self._submit(entries, request_units, read_units, acknowledged_below)
                entries = []
                request_units = read_units = 0
            if account.is_slice_over():
                await asyncio.sleep(0)
        if entries:
            await self._submit(entries, request_units, read_units, acknowledged_below)

    async def _permits(self, entry: Entry) -> bool:
        """Return whether the local state permits all writes of an entry."""
        store, credential = self._backend.store, self._context.credential
        request = getattr(entry, entry.WhichOneof("command") or "")
        if (is_permitted := store.auth.permits(credential, request)) is not None:
            return is_permitted
        try:
            await run_in_slices(store.authorize_in_steps(credential, request), self._context.account)
        except AccessDenied:
            return False
        return True

    async def _catch_up(self) -> None:
        """Learn of new permissions, or raise `ApiError`, which ends the stream and sends the client elsewhere."""
        try:
            with self._leader_monitor.fail_if_leaderless():
                await self._service.wait_for_read_index(Context())
        except BaseException:
            self._context.audit_denial(PermissionDenied.message)
            raise

    async def _submit(self, entries: list[Entry], request_units: int, read_units: int, acknowledged_below: int) -> None:
        self._count_writes()
        if self._backend.cannot_apply:
            self._reject([entry.sequence for entry in entries], CannotApply(self._backend.cannot_apply))
            return
        if not self._leader_monitor.is_leaderless:
            ticket = await self._service.enter_window(entries, self._context.account, request_units, read_units)
            if entries[-1].sequence in self._pending:
                self._tickets[entries[-1].sequence] = ticket
            else:
                self._window.leave(ticket, is_applied=False)
        if self._leader_monitor.is_leaderless:
            self._reject([entry.sequence for entry in entries], NoLeader())
            return
        if acknowledged_below:  # lets the state machine drop the results that the client has received
            entries[0].acknowledged_below = acknowledged_below
        await self._backend.submit_writes(self._session, entries)

    def _check_protocol(self, entry: Entry) -> None:
        """Raise `ApiError`, which ends the stream, if no correct client would send `entry`."""
        command, puts, requests = entry.WhichOneof("command"), entry.put_batch, count_requests(entry)
        if entry.session != self._session:
            problem = f"names session {entry.session}"
        elif command not in _COMMANDS:
            problem = f"has the unsupported command {command}"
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
        raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: write {entry.sequence} of session {self._session} {problem}")

    async def _admit(
        self, entry: Entry, measurements: BatchMeasurements, *, is_permitted: bool, may_be_retry: bool
    ) -> tuple[int, int] | None:
        """Return what the entry and what the values that it reads count towards the write window.

        If it is invalid or too expensive, respond and return None.
        """
        if entry.sequence in self._pending:
            return None  # the response to the pending copy answers this one too
        command, requests, size = entry.WhichOneof("command"), count_requests(entry), entry.ByteSize()
        request, measurement = getattr(entry, command or ""), measurements[command]
        self._check_in_flight_limits(requests, size)
        self._pending[entry.sequence] = _PendingWrite(requests, size, measurement, is_permitted)
        self._writes_in_flight += requests
        self._write_bytes_in_flight += size
        measurement.add(requests)
        read_units = 0
        try:
            self._service.check_write(request, may_be_retry=may_be_retry)
            if not is_permitted:
                entry.delete_range.CopyFrom(_STAND_IN)
                size = 0
            elif command in _READING_COMMANDS and not self._leader_monitor.is_leaderless:
                read_units = await self._measure(request, may_be_retry=may_be_retry)
        except RequestRejected as error:
            self.on_results([(entry.sequence, Rejection.from_error(error))])
            return None
        entry.credential = self._context.credential  # overwrites any identity that the client claims
        if command == "txn":
            self._service.stamp_txn_limit(entry)
        return write_units(requests, size), read_units

    async def _measure(self, request: Message, *, may_be_retry: bool) -> int:
        """Return the units of what a write reads. Raise `LimitExceeded` if that is too much, unless it is a retry."""
        context = Context(account=self._context.account, credential=self._context.credential)
        try:
            return await self._service.reject_if_too_expensive(request, context)
        except LimitExceeded:
            if not may_be_retry:  # whose first attempt may have been applied, however expensive it would be now
                raise
        except ApiError:
            pass  # a node that cannot catch up leaves the decision to the state machine
        return WINDOW_UNITS + write_units(0, RESPONSE_BYTES_MAX)  # the most that any write can return

    def _start_reads(self, batch: ClientBatch) -> None:
        read_ids, keys = len(batch.gets.read_ids), len(batch.gets.keys)
        if read_ids != keys:
            raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: gets have {keys} keys but {read_ids} read ids")
        self._check_in_flight_limits(len(batch.reads) + keys)
        self.reads.start(batch)

    def _check_in_flight_limits(self, new_requests: int, new_write_bytes: int = 0) -> None:
        requests = self._writes_in_flight + self.reads.in_flight + new_requests
        size = self._write_bytes_in_flight + new_write_bytes
        if requests > IN_FLIGHT_REQUESTS_MAX or size > IN_FLIGHT_BYTES_MAX:
            raise ApiError(
                Code.RESOURCE_EXHAUSTED,
                f"kvstore: session {self._session} has {requests} requests and {size} bytes "
                f"in flight; the limits are {IN_FLIGHT_REQUESTS_MAX} requests and {IN_FLIGHT_BYTES_MAX} bytes",
            )


class _PendingWrite(NamedTuple):
    """The requests and bytes that one entry counts towards the in-flight limits."""

    requests: int
    size: int
    measurement: Measurement
    is_permitted: bool

    def record(self, result: Result) -> None:
        """Count the entry's requests by their outcome."""
        if type(result) is PutBatchResult and not result.rejections:
            self.measurement.end(self.requests)
            return
        for response in split_result(result, self.requests):
            self.measurement.end(1, response.code if type(response) is Rejection else Code.OK)
