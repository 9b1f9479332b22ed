"""The session stream that kvclient uses: pipelined requests with exactly-once writes (see `session.proto`).

A *session* is unrelated to etcd's lease-based sessions. Its client numbers each write with a *sequence*, and the state
machine keeps the results, so that a retry is not applied again. *Gets* are single-key reads in a compact encoding.

A stream serves one session. Writes are submitted as they arrive, and the reads of a batch share one read barrier.
Responses accumulate in a single `ServerBatch` until the client is ready for it.

**Ownership.** Session ids are sequential and repeat after a restore, so resuming a session also takes the cluster id
and a random token. Only the token's hash is replicated: logs and backups do not reveal it. The sessions that a node
opens for the writes of plain etcd clients have no token and cannot be resumed. A token ends in the id of the user who
opened the session, and no other user can resume it. Writes are authorized after deduplication, so a retry gets its
first result even if access was revoked since.

**Flow control.** A client that exceeds `REQUESTS_MAX` or `BYTES_MAX` in flight loses its stream. While the replica is
overloaded, the stream stops reading and HTTP/2 flow control blocks the client.

A *read barrier* waits until the local state has reached the leader's read index. A slot is a position in the replicated
log.
"""

import asyncio
import hashlib
import math
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, TypeVar

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import DeleteRangeResponse, PutResponse, TxnResponse
from kvproto.session_pb2 import ClientBatch, Error, Open, Read, ReadResponse, ServerBatch
from kvproto.status import Code

from kvstore.api.backend import Backend
from kvstore.api.base import NoLeaderMonitor, Service
from kvstore.api.errors import ApiError, NoLeader, TimedOut
from kvstore.api.method import Context
from kvstore.api.metrics import Measurement, RequestMetrics
from kvstore.state import PutBatchResult, Rejection, Result, txn_is_readonly
from kvstore.state.auth import DENIAL_MESSAGES
from kvstore.state.errors import LimitExceeded, RequestRejected, ResponseDropped
from kvstore.state.limits import ITEM_OVERHEAD_BYTES, REQUEST_BYTES_MAX, SMALL_COMMAND_BYTES, TXN_NESTED_OPERATIONS_MAX
from kvstore.state.resumable import Work
from kvstore.state.txn import txn_may_be_expensive
from kvstore.state.validation import check_delete_range, check_put, check_size, check_txn

REQUESTS_MAX: Final = 4096
BYTES_MAX: Final = 32 << 20
PUT_BATCH_MAX: Final = 512  # a batch cannot be split across slots, and must leave space in its slot for other entries
READ_BYTES_MAX: Final = 8 << 20
"""With this many bytes of unsent responses to reads, further reads wait."""
WRITE_BYTES_MAX: Final = 128 << 20
"""With this many bytes of unsent responses to writes, a stream takes no more writes and drops large responses."""

_GET_OVERHEAD_BYTES: Final = 32  # approximate size of a response without keys and values
_WRITE_OVERHEAD_BYTES: Final = 256
_OPEN_TIMEOUT_S: Final = 1.0
_TOKEN_BYTES: Final = 16
_SEQUENCE_LIMIT: Final = 2**63
_ETCD_METHODS: Final[dict[str | None, str]] = {
    "range": "/etcdserverpb.KV/Range",
    "put": "/etcdserverpb.KV/Put",
    "put_batch": "/etcdserverpb.KV/Put",
    "delete_range": "/etcdserverpb.KV/DeleteRange",
    "txn": "/etcdserverpb.KV/Txn",
}
"""The method under which each kind of request appears in the metrics."""

T = TypeVar("T")


class _ResponseBuffer:
    """A stream's unsent responses. Producers add to `batch`, update the byte counts and call `wake`."""

    def __init__(self) -> None:
        self.batch = ServerBatch()
        self.parts: list[bytes] = []  # large range responses, encoded as further fields of `batch`
        self.read_bytes = self.write_bytes = 0
        self._wakeup = asyncio.Event()
        self._drained = asyncio.Event()

    def wake(self) -> None:
        self._wakeup.set()

    async def wait_for_wakeup(self) -> None:
        await self._wakeup.wait()
        self._wakeup.clear()

    def add_encoded_range(self, number: int, parts: list[bytes]) -> None:
        size = sum(map(len, parts))
        prefix = ReadResponse(number=number).SerializeToString() + _field_prefix(ReadResponse.RANGE_FIELD_NUMBER, size)
        self.parts += (_field_prefix(ServerBatch.READS_FIELD_NUMBER, len(prefix) + size) + prefix, *parts)
        self.read_bytes += size

    def take_parts(self) -> list[bytes]:
        parts, self.parts = self.parts, []
        return parts

    def take(self) -> ServerBatch:
        batch, self.batch = self.batch, ServerBatch()
        self.read_bytes = self.write_bytes = 0
        self._drained.set()
        return batch

    @property
    def is_full(self) -> bool:
        return self.read_bytes > READ_BYTES_MAX

    async def wait_for_write_capacity(self) -> None:
        while self.write_bytes > WRITE_BYTES_MAX:
            self._drained.clear()
            await self._drained.wait()

    async def wait_for_read_capacity(self) -> None:
        while self.is_full:
            self._drained.clear()
            await self._drained.wait()


def _field_prefix(number: int, size: int) -> bytes:
    """Encode the protobuf tag and varint length of an embedded message whose field number is below 16."""
    prefix = [number << 3 | 2]
    while size > 0x7F:
        prefix.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes((*prefix, size))


def _fill_error(wire: Error, rejection: Rejection, context: Context) -> None:
    if rejection.message in DENIAL_MESSAGES:
        context.audit_denial(rejection.message)
    wire.code = rejection.code
    wire.message = rejection.message
    wire.session_expired = rejection.session_expired
    wire.outcome_unknown = rejection.outcome_unknown


class _Measurements(dict[str | None, Measurement]):
    """The request metrics of one batch, by kind of request. Each is created, with a count of 0, on first use."""

    def __init__(self, metrics: RequestMetrics, context: Context) -> None:
        self._metrics = metrics
        self._context = context

    def __missing__(self, kind: str | None) -> Measurement:
        measurement = self[kind] = self._metrics.measure(_ETCD_METHODS.get(kind, ""), self._context, 0)
        return measurement


class _StreamReads:
    """Executes the reads of one stream. `on_complete` receives the number of reads that have just completed."""

    def __init__(
        self,
        backend: Backend,
        service: "SessionService",
        buffer: _ResponseBuffer,
        context: Context,
        on_complete: Callable[[int], None],
    ) -> None:
        self._context = context
        self._backend = backend
        self._service = service
        self._buffer = buffer
        self._on_complete = on_complete
        self._tasks: set[asyncio.Task[None]] = set()
        self.failure: BaseException | None = None
        """An unexpected exception of a read. The stream must end with it, or reads would stay unanswered."""

    def start(self, batch: ClientBatch) -> None:
        task = asyncio.get_running_loop().create_task(self._serve_with_metrics(batch))
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.failure = self.failure or error
            self._buffer.wake()

    async def close(self) -> None:
        tasks = tuple(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _serve_with_metrics(self, batch: ClientBatch) -> None:
        context = Context(caller=self._context.caller, user=self._context.user)
        measurements = _Measurements(self._service.metrics, context)
        try:
            await self._serve_batch(batch, context, measurements)
        except BaseException as error:
            for measurement in measurements.values():
                measurement.abort(error)
            raise

    async def _serve_batch(self, batch: ClientBatch, context: Context, measurements: _Measurements) -> None:
        """Serve serializable ranges immediately, and all other reads after one shared read barrier."""
        gets, ranges = batch.gets, measurements["range"]
        ranges.add(len(gets.numbers))
        linearizable = []
        for read in batch.reads:
            kind = read.WhichOneof("request")
            measurement = measurements[kind]
            measurement.add(1)
            if kind == "range" and read.range.serializable:
                await self._serve_read(read, measurement)
            else:
                linearizable.append((read, measurement))
        if not (linearizable or gets.numbers):
            return
        try:
            with self._service.leader_monitor.fail_if_leaderless():
                await self._service.wait_for_read_index(context)
        except ApiError as error:
            rejection = Rejection(error.code, error.message)
            self._reject(ranges, gets.numbers, rejection)
            for read, measurement in linearizable:
                self._reject(measurement, [read.number], rejection)
            return
        if gets.numbers:
            await self._serve_gets(zip(gets.numbers, gets.keys, strict=True), ranges)
        for read, measurement in linearizable:
            await self._serve_read(read, measurement)

    async def _serve_gets(self, gets: Iterator[tuple[int, bytes]], measurement: Measurement) -> None:
        await self._buffer.wait_for_read_capacity()
        self._buffer_gets(gets, measurement)
        while self._buffer.is_full:
            await self._buffer.wait_for_read_capacity()
            self._buffer_gets(gets, measurement)

    def _buffer_gets(self, gets: Iterator[tuple[int, bytes]], measurement: Measurement) -> None:
        """Consume `gets` until it ends or the results exceed `READ_BYTES_MAX`."""
        get, buffer = self._backend.store.get, self._buffer
        results = buffer.batch.get_results
        count = size = 0
        auth = self._backend.store.auth
        for number, key in gets:
            try:
                if auth.is_enabled:
                    auth.check_get(self._context.credential, key)
                value, create_revision, mod_revision, version, lease = get(key)
            except RequestRejected as error:
                self._reject(measurement, [number], Rejection.from_error(error))
                continue
            results.numbers.append(number)
            results.values.append(value)
            results.create_revisions.append(create_revision)
            results.mod_revisions.append(mod_revision)
            results.versions.append(version)
            results.leases.append(lease)
            count += 1
            size += len(value) + _GET_OVERHEAD_BYTES
            if size > READ_BYTES_MAX:
                break
        buffer.read_bytes += size
        measurement.end(count)
        self._on_complete(count)
        buffer.wake()

    async def _serve_read(self, read: Read, measurement: Measurement) -> None:
        await self._buffer.wait_for_read_capacity()
        store = self._backend.store
        try:
            match read.WhichOneof("request"):
                case "range":
                    parts, range_response = await self._read(
                        read.range, lambda: store.encoded_range_in_steps(read.range)
                    )
                    if parts:
                        self._buffer.add_encoded_range(read.number, [*parts, range_response.SerializeToString()])
                        measurement.end()
                        self._on_complete(1)
                        self._buffer.wake()
                        return
                    response = self._buffer.batch.reads.add()
                    response.range.CopyFrom(range_response)
                case "txn":
                    operations_max = self._backend.limits.txn_operations_max
                    check_txn(read.txn, store.limits, operations_max=operations_max)
                    if not txn_is_readonly(read.txn):
                        self._reject(
                            measurement,
                            [read.number],
                            Rejection(Code.INVALID_ARGUMENT, "kvstore: a read must not write"),
                        )
                        return
                    txn_response = await self._read(read.txn, lambda: store.read_txn_in_steps(read.txn, operations_max))
                    response = self._buffer.batch.reads.add()
                    response.txn.CopyFrom(txn_response)
                case _:
                    self._reject(
                        measurement,
                        [read.number],
                        Rejection(Code.INVALID_ARGUMENT, "kvstore: read has no range or txn"),
                    )
                    return
        except RequestRejected as error:
            self._reject(measurement, [read.number], Rejection.from_error(error))
            return
        response.number = read.number
        self._buffer.read_bytes += response.ByteSize()
        measurement.end()
        self._on_complete(1)
        self._buffer.wake()

    async def _read(self, request: Message, start: Callable[[], Work[T]]) -> T:
        """Run a read. It may have to queue, so permissions and the buffer's capacity are checked when it starts."""

        def start_unless_full() -> Work[T | None]:
            if self._buffer.is_full:
                return None
            return (yield from self._service.authorized_read(request, start(), self._context))

        while (response := await self._service.pacer.run_with_memory_limit(start_unless_full)) is None:
            await self._buffer.wait_for_read_capacity()
        return response

    def _reject(self, measurement: Measurement, numbers: Iterable[int], rejection: Rejection) -> None:
        for number in numbers:
            response = self._buffer.batch.reads.add()
            response.number = number
            _fill_error(response.error, rejection, self._context)
            measurement.end(1, rejection.code)
            self._on_complete(1)
        self._buffer.wake()


class SessionService(Service):
    """Handler of `kvstore.session.v1.Session`. Create it on the event loop that will run it."""

    def __init__(self, backend: Backend, metrics: RequestMetrics | None = None) -> None:
        super().__init__(backend)
        self.metrics = metrics or RequestMetrics()
        self.leader_monitor = NoLeaderMonitor(backend)
        self._readers: dict[int, asyncio.Task[None]] = {}
        """The task that reads each session's newest stream on this node."""

    async def stream(
        self, batches: AsyncIterator[ClientBatch], context: Context
    ) -> AsyncIterator[ServerBatch | list[bytes]]:
        """Open or resume a session and serve its requests.

        Yields:
            The response that opens the session, then batches of results, as messages or already encoded.

        Raises:
            ApiError: If the client violates the protocol, or the session cannot be opened or resumed.
        """
        await self._enforce_metadata(context)
        first = await anext(batches, None)
        if first is None:
            return
        if not first.HasField("open") or first.entries or first.reads or first.HasField("gets"):
            raise ApiError(Code.INVALID_ARGUMENT, "kvstore: the first batch of a session stream must contain only open")
        if first.open.session:
            await self._authorize_resume(first.open, context)
            session, token = first.open.session, first.open.token
        else:
            token = secrets.token_bytes(_TOKEN_BYTES) + self._user_id(context)
            session = await self._open_session(token, context)
        if session in self._readers:
            self._readers[session].cancel()
        stream = _Stream(self._backend, session, self, context)
        self._backend.attach_session(session, stream.on_results)
        stop_watching = self._backend.add_leader_listener(stream.on_leadership_change)
        unsubscribe = self.leader_monitor.subscribe(stream.reject_unproposed)
        reader = self._readers[session] = asyncio.get_running_loop().create_task(stream.receive(batches))
        reader.add_done_callback(lambda _: stream.buffer.wake())
        try:
            yield stream.first_response(token)
            async for responses in stream.responses(reader):
                yield responses
        finally:
            reader.cancel()
            if self._readers.get(session) is reader:
                del self._readers[session]
            stop_watching()
            unsubscribe()
            self._backend.detach_session(session, stream.on_results)
            stream.abandon_writes()
            await asyncio.gather(reader, stream.reads.close(), return_exceptions=True)

    async def _authorize_resume(self, request: Open, context: Context) -> None:
        """Raise ApiError unless the request proves that its client owns the session."""
        if self._owns_session(request, context):
            return
        # A rejection makes the client abandon the session, so it must not come from a node that has yet to apply the
        # opening, or from a leftover node of a replaced cluster.
        with self.leader_monitor.fail_if_leaderless():
            await self.wait_for_read_index(Context())
        if request.cluster_id:
            self._check_cluster_id(request.cluster_id)
        # This raises if the login was revoked, so that the client logs in again instead of abandoning the session.
        self._backend.store.auth.permissions(context.credential)
        if not self._owns_session(request, context):
            raise ApiError(
                Code.NOT_FOUND,
                f"kvstore: cannot resume session {request.session}: it has expired, or the cluster id, token or user "
                "is missing or wrong; open a new session",
            )

    def _user_id(self, context: Context) -> bytes:
        user = self._backend.store.auth.owner(context.credential)
        return b"" if user is None else user.id.to_bytes(8)

    def _owns_session(self, request: Open, context: Context) -> bool:
        # A session from before authentication was enabled has no user, and belongs to whoever has its token.
        if self._backend.store.auth.is_enabled and request.token[_TOKEN_BYTES:] not in (b"", self._user_id(context)):
            return False
        return request.cluster_id == self._backend.header_fields().cluster_id and secrets.compare_digest(
            _hash_token(request.token), self._backend.store.session_token_hash(request.session)
        )

    async def _open_session(self, token: bytes, context: Context) -> int:
        """Open a session with a short timeout, so that the client of a leaderless node can soon try another."""
        if self.leader_monitor.is_leaderless:
            raise NoLeader  # otherwise abandoned openings would pile up until there is a leader
        opening = self._backend.open_session(_hash_token(token))
        try:
            return await self._with_deadline(opening, Context(min(context.timeout_s, _OPEN_TIMEOUT_S)))
        except TimedOut:
            if self._backend.status().leader is None:
                raise NoLeader from None
            raise


class _Stream:
    """One open stream: validates requests, tracks those in flight and encodes their results."""

    def __init__(self, backend: Backend, session: int, service: SessionService, context: Context) -> None:
        self._context = context
        self._service = service
        self._backend = backend
        self._session = session
        self._leader_monitor = service.leader_monitor
        self.buffer = _ResponseBuffer()
        self.reads = _StreamReads(
            backend, service, self.buffer, context, on_complete=lambda count: self._add_in_flight(-count, 0)
        )
        self._in_flight = 0
        self._in_flight_bytes = 0
        self._pending: dict[int, _PendingWrite] = {}
        # With `inf`, the slow-request log attributes a write's whole duration to consensus.
        self._write_context = Context(caller=context.caller, user=context.user, consensus_s=math.inf)
        self._leader_known = False

    def first_response(self, token: bytes) -> ServerBatch:
        batch = self.buffer.batch
        batch.opened.session = self._session
        batch.opened.token = token
        batch.opened.requests_max = REQUESTS_MAX
        batch.opened.bytes_max = BYTES_MAX
        return self._take_batch()

    async def responses(self, reader: "asyncio.Task[None]") -> AsyncIterator[ServerBatch | list[bytes]]:
        """Yield batches until the client has half-closed and nothing is in flight. Re-raises errors of `reader`."""
        while True:
            await self.buffer.wait_for_wakeup()
            if self.reads.failure is not None:
                raise self.reads.failure
            if reader.cancelled():
                raise ApiError(Code.UNAVAILABLE, f"kvstore: session {self._session} was resumed on another stream")
            if reader.done():
                reader.result()
            is_last = reader.done() and not self._in_flight  # checked now: more results can arrive during the yield
            batch = self._take_batch()
            has_responses = batch.put_sequences or batch.writes or batch.reads or batch.get_results.numbers
            if self.buffer.parts:
                yield [batch.SerializeToString(), *self.buffer.take_parts()]
            elif has_responses or batch.HasField("leader"):
                yield batch
            if is_last:
                return

    def _take_batch(self) -> ServerBatch:
        """Take the buffered responses. Every batch repeats the leader until its client URLs are known."""
        batch = self.buffer.take()
        if not self._leader_known:
            batch.leader.CopyFrom(self._backend.leader())
            self._leader_known = bool(batch.leader.client_urls)
        header = batch.header
        header.cluster_id, header.member_id, header.raft_term = self._backend.header_fields()
        header.revision = self._backend.store.revision
        return batch

    def on_leadership_change(self) -> None:
        self._leader_known = False
        self.buffer.wake()

    def abandon_writes(self) -> None:
        """Count the unanswered writes of a stream that has ended as cancelled."""
        for pending in self._pending.values():
            pending.measurement.end(pending.requests, Code.CANCELLED)

    def reject_unproposed(self) -> None:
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
        for sequence, result in responses:
            pending = self._pending.pop(sequence, None)
            if pending is not None:
                self._in_flight -= pending.requests
                self._in_flight_bytes -= pending.size
                pending.record(result)
            self._buffer_result(sequence, result)
        self.buffer.wake()

    def _buffer_result(self, sequence: int, result: Result) -> None:
        if type(result) is PutBatchResult:
            revisions = result.revisions
            if type(revisions) is range:  # all succeeded, with consecutive revisions
                self._buffer_puts(sequence, revisions.start, len(revisions))
            else:
                for offset, put_result in enumerate(result.results()):
                    self._buffer_result(sequence + offset, put_result)
        elif type(result) is PutResponse and not result.HasField("prev_kv"):
            self._buffer_puts(sequence, result.header.revision, 1)
        else:
            self._buffer_write(sequence, result)

    def _buffer_puts(self, sequence: int, revision: int, count: int) -> None:
        batch = self.buffer.batch
        batch.put_sequences.append(sequence)
        batch.put_revisions.append(revision)
        batch.put_counts.append(count)
        self.buffer.write_bytes += ITEM_OVERHEAD_BYTES

    def _buffer_write(self, sequence: int, result: Result) -> None:
        size = result.ByteSize() if isinstance(result, Message) else 0
        if size > SMALL_COMMAND_BYTES and self.buffer.write_bytes > WRITE_BYTES_MAX:
            result, size = Rejection.from_error(ResponseDropped()), 0
        self.buffer.write_bytes += size + _WRITE_OVERHEAD_BYTES
        response = self.buffer.batch.writes.add()
        response.sequence = sequence
        match result:
            case PutResponse():
                response.put.CopyFrom(result)
            case DeleteRangeResponse():
                response.delete_range.CopyFrom(result)
            case TxnResponse():
                response.txn.CopyFrom(result)
            case Rejection():
                _fill_error(response.error, result, self._context)
            case _:
                raise AssertionError(f"unexpected result of a client write: {result}")

    async def receive(self, batches: AsyncIterator[ClientBatch]) -> None:
        """Process request batches until the client half-closes."""
        async for batch in batches:
            if batch.HasField("open"):
                raise ApiError(Code.INVALID_ARGUMENT, "kvstore: the session stream is already open")
            if batch.entries:
                await self.buffer.wait_for_write_capacity()
                await self._submit_writes(batch)
            if batch.reads or batch.HasField("gets"):
                self._start_reads(batch)

    async def _submit_writes(self, batch: ClientBatch) -> None:
        first_new_sequence = batch.first_new_sequence or _SEQUENCE_LIMIT  # writes with lower sequences may be retries
        measurements = _Measurements(self._service.metrics, self._write_context)
        affordable = [
            entry
            for entry in batch.entries
            if entry.sequence < first_new_sequence or not await self._reject_if_expensive(entry, measurements)
        ]
        entries = [
            part
            for entry in affordable
            for part in self._split_oversized(entry)
            if self._admit(part, measurements, is_new=part.sequence >= first_new_sequence)
        ]
        if not entries:
            self.buffer.wake()
            return
        if self._leader_monitor.is_leaderless:
            self._reject_no_leader([entry.sequence for entry in entries])
            return
        if batch.acknowledged_below:  # lets the state machine drop the results that the client has received
            entries[0].acknowledged_below = batch.acknowledged_below
        await self._backend.submit_writes(self._session, entries)

    async def _reject_if_expensive(self, entry: Entry, measurements: _Measurements) -> bool:
        """Reject a write that would read or return too much. Not for retries, which may already have been applied."""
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
            measurement.add(1)
            measurement.end(1, error.code)
            self._buffer_result(entry.sequence, Rejection.from_error(error))
            self.buffer.wake()
            return True
        except (ApiError, RequestRejected):
            pass  # admitting and proposing the entry reports these
        return False

    def _split_oversized(self, entry: Entry) -> list[Entry]:
        """Turn a put batch above a lowered `--max-request-bytes` into single puts, since the limit is per request."""
        puts, bytes_max = entry.put_batch, self._backend.limits.request_bytes_max
        if bytes_max >= REQUEST_BYTES_MAX or puts.ByteSize() <= bytes_max or entry.sequence >= _SEQUENCE_LIMIT:
            return [entry]
        return [
            Entry(
                session=entry.session, sequence=entry.sequence + i, put={"key": puts.keys[i], "value": puts.values[i]}
            )
            for i in range(self._put_batch_length(entry))
        ]

    def _admit(self, entry: Entry, measurements: _Measurements, *, is_new: bool) -> bool:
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
        pending = _PendingWrite(requests, entry.ByteSize(), measurements[command])
        if entry.sequence + pending.requests > _SEQUENCE_LIMIT:
            last = entry.sequence + pending.requests - 1
            raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: sequence {last} is not below 2^63; open a new session")
        self._add_in_flight(pending.requests, pending.size)
        bytes_max = self._backend.limits.request_bytes_max
        if not is_new:  # a retry, which a node with a higher limit may have applied
            bytes_max = max(bytes_max, REQUEST_BYTES_MAX)
        try:
            match command:
                case "put_batch":
                    check_size(entry.put_batch, bytes_max)
                case "put":
                    check_put(entry.put)
                    if pending.size > bytes_max:
                        check_size(entry.put, bytes_max)
                case "delete_range":
                    check_delete_range(entry.delete_range)
                    check_size(entry.delete_range, bytes_max)
                case "txn":
                    # The entry carries this node's --max-txn-ops, which the state machine checks after deduplication.
                    entry.txn_operations_max = self._service.replicated_txn_operations_max()
                    check_txn(entry.txn, self._backend.store.limits, operations_max=TXN_NESTED_OPERATIONS_MAX)
                    check_size(entry.txn, bytes_max)
                case other:
                    raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: unsupported session command: {other or 'none'}")
        except RequestRejected as error:
            self._add_in_flight(-pending.requests, -pending.size)
            pending.measurement.add(requests)
            pending.measurement.end(requests, error.code)
            self._buffer_result(entry.sequence, _rejected_result(pending.requests, Rejection.from_error(error)))
            return False
        entry.credential = self._context.credential  # never the client's claim
        self._pending[entry.sequence] = pending
        pending.measurement.add(requests)
        return True

    def _put_batch_length(self, entry: Entry) -> int:
        if entry.put_batch.leases:  # members of an earlier release would ignore them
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
        numbers, keys = len(batch.gets.numbers), len(batch.gets.keys)
        if numbers != keys:
            raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: gets have {keys} keys but {numbers} request numbers")
        self._add_in_flight(len(batch.reads) + keys, 0)
        self.reads.start(batch)

    def _add_in_flight(self, requests: int, size: int) -> None:
        self._in_flight += requests
        self._in_flight_bytes += size
        if self._in_flight > REQUESTS_MAX or self._in_flight_bytes > BYTES_MAX:
            raise ApiError(
                Code.RESOURCE_EXHAUSTED,
                f"kvstore: session {self._session} has {self._in_flight} requests and {self._in_flight_bytes} bytes "
                f"in flight; the limits are {REQUESTS_MAX} requests and {BYTES_MAX} bytes",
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


def _hash_token(token: bytes) -> bytes:
    return hashlib.sha256(token).digest()


def _rejected_result(requests: int, rejection: Rejection) -> Result:
    """Return the result of an entry whose requests were all rejected."""
    return PutBatchResult([0] * requests, dict.fromkeys(range(requests), rejection)) if requests > 1 else rejection
