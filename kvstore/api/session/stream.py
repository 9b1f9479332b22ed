"""One session stream, kvclient's RPC for pipelined requests: validation, submission of writes and flow control.

Within a *session*, which is unrelated to etcd's lease sessions, the client gives each write a sequence number, by which
the state machine recognizes a retry. Writes are authorized after that deduplication, so a retry gets the result of the
first attempt even if access was revoked since.

A client that exceeds the in-flight limits loses its stream. While the replica is overloaded, the stream stops reading
and HTTP/2 flow control blocks the client.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Sequence
from typing import Final, NamedTuple

from kvproto.command_pb2 import Entry
from kvproto.session_pb2 import ClientBatch, ServerBatch
from kvproto.status import Code

from kvstore.api.backend import Backend
from kvstore.api.base import NoLeaderMonitor, Service
from kvstore.api.errors import ApiError, NoLeader
from kvstore.api.method import Context
from kvstore.api.metrics import BatchMeasurements, Measurement, RequestMetrics
from kvstore.api.session.reads import SessionReads
from kvstore.api.session.responses import ResponseBuffer
from kvstore.state import PutBatchResult, Rejection, Result
from kvstore.state.errors import LimitExceeded, RequestRejected
from kvstore.state.limits import REQUEST_BYTES_MAX, TXN_TOTAL_OPERATIONS_MAX
from kvstore.state.txn import txn_may_be_expensive
from kvstore.state.validation import check_delete_range, check_put, check_size, check_txn

IN_FLIGHT_REQUESTS_MAX: Final = 4096
IN_FLIGHT_BYTES_MAX: Final = 32 << 20
PUT_BATCH_MAX: Final = 512
"""The most puts in one entry. An entry cannot span Paxos slots, and must leave space in its slot for other entries."""
_SEQUENCE_LIMIT: Final = 2**63


class SessionStream:
    """Validates the requests of one stream and tracks those in flight."""

    def __init__(
        self,
        backend: Backend,
        session: int,
        service: Service,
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
        self.buffer = ResponseBuffer(context.audit_denial)  # the callback writes denied requests to the audit log
        self.reads = SessionReads(
            backend, service, self.buffer, context, leader_monitor=leader_monitor, metrics=metrics
        )
        self._writes_in_flight = 0
        self._write_bytes_in_flight = 0
        self._pending: dict[int, _PendingWrite] = {}  # by sequence number
        # With `consensus_s=inf`, the slow-request log attributes a write's whole duration to waiting for consensus.
        self._write_context = Context(caller=context.caller, user=context.user, consensus_s=math.inf)
        self._has_sent_leader_urls = False

    def first_response(self, token: bytes) -> ServerBatch:
        """Return the response that tells the client its session, the token for resuming it and the limits."""
        batch, _ = self.buffer.take()
        batch.opened.session = self._session
        batch.opened.token = token
        batch.opened.requests_max = IN_FLIGHT_REQUESTS_MAX
        batch.opened.bytes_max = IN_FLIGHT_BYTES_MAX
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

    def record_unanswered_writes_in_metrics(self) -> None:
        """Record the unanswered writes as cancelled in the metrics, after the stream has ended."""
        for pending in self._pending.values():
            pending.measurement.end(pending.requests, Code.CANCELLED)

    def reject_unproposed_writes(self) -> None:
        """Fail the writes that were certainly not proposed, so that the client can retry them on another node."""
        self._reject_no_leader(
            [sequence for sequence in self._pending if self._backend.withdraw_write(self._session, sequence)]
        )

    def _reject_no_leader(self, sequences: list[int]) -> None:
        rejection = Rejection(NoLeader().code, NoLeader().message)
        self.on_results(
            [(sequence, _rejected_result(self._pending[sequence].requests, rejection)) for sequence in sequences]
        )

    def on_results(self, responses: Sequence[tuple[int, Result]]) -> None:
        """Buffer the results of writes, given as (sequence number, result)."""
        for sequence, result in responses:
            pending = self._pending.pop(sequence, None)
            if pending is not None:
                self._writes_in_flight -= pending.requests
                self._write_bytes_in_flight -= pending.size
                pending.record(result)
            self.buffer.add_write_result(sequence, result)
        self.buffer.wake_sender()

    async def receive(self, batches: AsyncIterator[ClientBatch]) -> None:
        """Process request batches until the client half-closes."""
        async for batch in batches:
            if batch.HasField("open"):
                raise ApiError(Code.INVALID_ARGUMENT, "kvstore: the session stream is already open")
            if batch.entries:
                await self.buffer.wait_for_write_capacity()
                await self._submit_writes(batch)
            if batch.reads or batch.HasField("gets"):  # `gets` is a compact encoding of single-key reads
                self._start_reads(batch)
                await self.reads.wait_for_capacity()

    async def _submit_writes(self, batch: ClientBatch) -> None:
        first_new_sequence = batch.first_new_sequence or _SEQUENCE_LIMIT  # writes with lower sequences may be retries
        measurements = BatchMeasurements(self._metrics, self._write_context)
        within_cost_limits = [
            entry
            for entry in batch.entries
            if entry.sequence < first_new_sequence or not await self._reject_if_expensive(entry, measurements)
        ]
        entries = [
            part
            for entry in within_cost_limits
            for part in self._split_oversized(entry)
            if self._admit(part, measurements, is_new=part.sequence >= first_new_sequence)
        ]
        if not entries:
            return
        if self._leader_monitor.is_leaderless:
            self._reject_no_leader([entry.sequence for entry in entries])
            return
        if batch.acknowledged_below:  # lets the state machine drop the results that the client has received
            entries[0].acknowledged_below = batch.acknowledged_below
        await self._backend.submit_writes(self._session, entries)

    async def _reject_if_expensive(self, entry: Entry, measurements: BatchMeasurements) -> bool:
        """Reject a write that would read or return too much.

        Do not call this for a retry, whose first attempt may already have been applied.

        Returns:
            Whether the write was rejected.
        """
        command = entry.WhichOneof("command")
        if command not in ("txn", "delete_range") or self._leader_monitor.is_leaderless:
            return False
        measurement = measurements[command]
        try:
            if command == "delete_range":
                check_delete_range(entry.delete_range)
            elif txn_may_be_expensive(entry.txn):
                check_txn(entry.txn, self._backend.store.limits, operations_max=self._backend.limits.txn_operations_max)
            else:
                return False
            await self._service.reject_if_too_expensive(entry, Context(credential=self._context.credential))
        except LimitExceeded as error:
            self._reject(entry.sequence, error, measurement)
            return True
        except (ApiError, RequestRejected):
            pass  # the client gets these errors later, when the entry is validated or proposed
        return False

    def _split_oversized(self, entry: Entry) -> list[Entry]:
        """Split a put batch into single puts if it exceeds a `--max-request-bytes` that is set below the default."""
        # The limit applies to each put, and not to the batch in which the client happened to send it.
        puts, bytes_max = entry.put_batch, self._backend.limits.request_bytes_max
        if bytes_max >= REQUEST_BYTES_MAX or puts.ByteSize() <= bytes_max or entry.sequence >= _SEQUENCE_LIMIT:
            return [entry]
        return [
            Entry(
                session=entry.session, sequence=entry.sequence + i, put={"key": puts.keys[i], "value": puts.values[i]}
            )
            for i in range(self._put_batch_length(entry))
        ]

    def _admit(self, entry: Entry, measurements: BatchMeasurements, *, is_new: bool) -> bool:
        """Return whether to propose `entry`. An invalid request gets an error response; a protocol violation raises."""
        if entry.session != self._session or not entry.sequence:
            raise ApiError(
                Code.INVALID_ARGUMENT,
                f"kvstore: expected session {self._session} and a non-zero sequence, "
                f"got session {entry.session}, sequence {entry.sequence}",
            )
        if entry.sequence in self._pending:
            return False  # the response to the pending copy answers this one too
        command = entry.WhichOneof("command")
        requests = self._put_batch_length(entry) if command == "put_batch" else 1
        size, measurement = entry.ByteSize(), measurements[command]
        if (last := entry.sequence + requests - 1) >= _SEQUENCE_LIMIT:
            raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: sequence {last} is not below 2^63; open a new session")
        self._check_in_flight_limits(requests, size)
        try:
            self._validate(entry, command, size, is_new=is_new)
        except RequestRejected as error:
            self._reject(entry.sequence, error, measurement, requests)
            return False
        entry.credential = self._context.credential  # overwrites any identity that the client claims
        self._pending[entry.sequence] = _PendingWrite(requests, size, measurement)
        self._writes_in_flight += requests
        self._write_bytes_in_flight += size
        measurement.add(requests)
        return True

    def _validate(self, entry: Entry, command: str | None, size: int, *, is_new: bool) -> None:
        bytes_max = self._backend.limits.request_bytes_max
        if not is_new:  # a retry, which a node with a higher limit may have applied
            bytes_max = max(bytes_max, REQUEST_BYTES_MAX)
        match command:
            case "put_batch":
                check_size(entry.put_batch, bytes_max)
            case "put":
                check_put(entry.put)
                if size > bytes_max:
                    check_size(entry.put, bytes_max)
            case "delete_range":
                check_delete_range(entry.delete_range)
                check_size(entry.delete_range, bytes_max)
            case "txn":
                # The entry carries this node's --max-txn-ops, which the state machine checks after deduplication.
                entry.txn_operations_max = self._service.txn_operations_max_for_log_entry()
                # Only the fixed upper limit is checked here, so that a retry still gets the first attempt's result.
                check_txn(entry.txn, self._backend.store.limits, operations_max=TXN_TOTAL_OPERATIONS_MAX)
                check_size(entry.txn, bytes_max)
            case other:
                raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: unsupported session command: {other or 'none'}")

    def _reject(self, sequence: int, error: RequestRejected, measurement: Measurement, requests: int = 1) -> None:
        measurement.add(requests)
        measurement.end(requests, error.code)
        self.buffer.add_write_result(sequence, _rejected_result(requests, Rejection.from_error(error)))
        self.buffer.wake_sender()

    def _put_batch_length(self, entry: Entry) -> int:
        """Validate the entry's put batch and return the number of puts, each of which takes one sequence number."""
        if entry.put_batch.leases:  # members that run an older server version would ignore the leases
            raise ApiError(Code.INVALID_ARGUMENT, "kvstore: a session's put batch cannot have leases; send single puts")
        keys, values = len(entry.put_batch.keys), len(entry.put_batch.values)
        if not 0 < keys == values <= PUT_BATCH_MAX:
            raise ApiError(
                Code.INVALID_ARGUMENT,
                f"kvstore: put batch {entry.sequence} of session {self._session} has {keys} keys and {values} "
                f"values; expected 1 to {PUT_BATCH_MAX} pairs",
            )
        return keys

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

    def record(self, result: Result) -> None:
        """Count the entry's requests by their outcome."""
        if type(result) is Rejection:
            self.measurement.end(self.requests, result.code)
        elif type(result) is PutBatchResult and result.rejections:
            for index in range(self.requests):
                self.measurement.end(1, result.rejections[index].code if index in result.rejections else Code.OK)
        else:
            self.measurement.end(self.requests)


def _rejected_result(requests: int, rejection: Rejection) -> Result:
    """Return the result of an entry whose requests were all rejected."""
    revisions = [0] * requests
    return PutBatchResult(revisions, dict.fromkeys(range(requests), rejection)) if requests > 1 else rejection
