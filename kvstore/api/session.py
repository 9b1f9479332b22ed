"""What a session's stream has for its client: answers gather in one message until the client takes it.

The reads of a session's stream: those of a batch share one confirmation (L7), and are answered as the client reads.

A client that reads no answers gets none made: its reads wait until it does (L13).

The pipelined stream: everything that is per call in the unary API is per batch here.

A stream speaks for one session. Its writes go to the replica as they come and are answered as they are applied, all
that a turn applied in one message; plain puts in columns. For its reads see ``session_reads``.

**Ownership.** Session ids are sequential and repeat after a restore, so resuming a session also takes the cluster id
and a random token. Only the token's hash is replicated: logs and backups do not reveal it. A node's own sessions have
no token and cannot be resumed.

**Flow control (L13).** The client may have ``REQUESTS_MAX`` requests and ``BYTES_MAX`` bytes of them unanswered; more
ends the stream. Where the replica itself has too much to do, the stream reads on when there is room again; meanwhile
HTTP/2 holds the client back.
"""

import asyncio
import hashlib
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol, TypeVar

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import DeleteRangeResponse, PutResponse, TxnResponse
from kvproto.session_pb2 import ClientBatch, Open, Read, ServerBatch
from kvproto.session_pb2 import Refusal as WireRefusal

from kvstore.api.backend import ReplicaPort
from kvstore.api.base import Context, Service, Vacancy
from kvstore.api.errors import ApiError, NoLeader, TimedOut
from kvstore.state import PutBatchResult, Rejection, Result, txn_is_readonly
from kvstore.state.errors import Code, RequestRejected, ResponseDropped
from kvstore.state.validation import ITEM_BYTES, SMALL_BYTES, check_delete_range, check_put, check_size, check_txn
from kvstore.state.work import Work

__all__ = [
    "BYTES_MAX",
    "PUT_RUN_MAX",
    "READ_BYTES_MAX",
    "REQUESTS_MAX",
    "WRITE_BYTES_MAX",
    "Outbox",
    "Reader",
    "SessionReads",
    "Sessions",
    "refuse",
]

READ_BYTES_MAX: Final = 8 << 20
"""Answers to reads beyond this wait until the client has read what is there."""

WRITE_BYTES_MAX: Final = 128 << 20
"""With this many bytes of unsent responses to writes, a stream takes no more writes and drops large responses."""


class Outbox:
    """``batch`` is the message in the making: another one after each ``take``. Who has filled it calls ``wake``.

    ``read_bytes``: of answers to reads in it, which whoever adds some counts.
    """

    def __init__(self) -> None:
        self.batch = ServerBatch()
        self.read_bytes = self.write_bytes = 0
        self._news = asyncio.Event()
        self._taken = asyncio.Event()

    def wake(self) -> None:
        """There is something for the client, or to be looked after."""
        self._news.set()

    async def news(self) -> None:
        """Returns when it was woken since the last time."""
        await self._news.wait()
        self._news.clear()

    def take(self) -> ServerBatch:
        batch, self.batch = self.batch, ServerBatch()
        self.read_bytes = self.write_bytes = 0
        self._taken.set()
        return batch

    @property
    def is_full(self) -> bool:
        """No more answers to reads, for now."""
        return self.read_bytes > READ_BYTES_MAX

    async def room_for_writes(self) -> None:
        """Wait until the client has read enough responses for the stream to take more writes."""
        while self.write_bytes > WRITE_BYTES_MAX:
            self._taken.clear()
            await self._taken.wait()

    async def room(self) -> None:
        """Returns when there is room for answers to reads."""
        while self.is_full:
            self._taken.clear()
            await self._taken.wait()


def refuse(wire: WireRefusal, refusal: Rejection) -> None:
    """The refusal as it travels."""
    wire.code = refusal.code
    wire.text = refusal.message
    wire.session_expired = refusal.session_expired
    wire.unknown = refusal.outcome_unknown


_GET_BYTES: Final = 32
"""Of an answer to a get beside its value, generously."""

T = TypeVar("T")


class Reader(Protocol):
    """How the reads of all streams are done."""

    async def confirm(self) -> None:
        """Returns when the state may serve the linearizable reads that are here now. Raises ApiError."""

    async def read(self, start: Callable[[], Work[T]]) -> T:
        """Raises Refused."""


class SessionReads:
    """``answered`` is told how many were."""

    def __init__(self, port: ReplicaPort, reader: Reader, outbox: Outbox, answered: Callable[[int], None]) -> None:
        self._port = port
        self._reader = reader
        self._outbox = outbox
        self._answered = answered
        self._tasks: set[asyncio.Task[None]] = set()
        self.failure: BaseException | None = None
        """An unexpected exception of a read. The stream must end with it, or reads would stay unanswered."""

    def take(self, batch: ClientBatch) -> None:
        """Those in the batch, of which there is one at least."""
        task = asyncio.get_running_loop().create_task(self._answer(batch))
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.failure = self.failure or error
            self._outbox.wake()

    async def close(self) -> None:
        """Gives up those that are not answered."""
        tasks = tuple(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _answer(self, batch: ClientBatch) -> None:
        """The serializable ones at once, the others after one confirmation for all."""
        waiting = []
        for read in batch.reads:
            if read.WhichOneof("request") == "range" and read.range.serializable:
                await self._answer_read(read)
            else:
                waiting.append(read)
        gets = batch.gets
        if not (waiting or gets.numbers):
            return
        try:
            await self._reader.confirm()
        except ApiError as error:
            self._refuse([*gets.numbers, *(read.number for read in waiting)], Rejection(error.code, error.text))
            return
        if gets.numbers:
            await self._answer_gets(zip(gets.numbers, gets.keys, strict=True))
        for read in waiting:
            await self._answer_read(read)

    async def _answer_gets(self, gets: Iterator[tuple[int, bytes]]) -> None:
        await self._outbox.room()
        self._answer_some(gets)
        while self._outbox.is_full:
            await self._outbox.room()
            self._answer_some(gets)

    def _answer_some(self, gets: Iterator[tuple[int, bytes]]) -> None:
        """As many as there is room for."""
        get, outbox = self._port.store.get, self._outbox
        found = outbox.batch.found
        answered = size = 0
        for number, key in gets:
            try:
                value, create_revision, mod_revision, version, lease = get(key)
            except RequestRejected as refused:
                self._refuse([number], Rejection.from_error(refused))
                continue
            found.numbers.append(number)
            found.values.append(value)
            found.create_revisions.append(create_revision)
            found.mod_revisions.append(mod_revision)
            found.versions.append(version)
            found.leases.append(lease)
            answered += 1
            size += len(value) + _GET_BYTES
            if size > READ_BYTES_MAX:
                break
        outbox.read_bytes += size
        self._answered(answered)
        outbox.wake()

    async def _answer_read(self, read: Read) -> None:
        await self._outbox.room()
        store = self._port.store
        try:
            match read.WhichOneof("request"):
                case "range":
                    ranged = await self._read(lambda: store.range_in_steps(read.range))
                    answer = self._outbox.batch.reads.add()
                    answer.range.CopyFrom(ranged)
                case "txn":
                    check_txn(read.txn, store.limits)
                    if not txn_is_readonly(read.txn):
                        self._refuse([read.number], Rejection(Code.INVALID_ARGUMENT, "kvstore: a read must not write"))
                        return
                    done = await self._read(lambda: store.read_txn_in_steps(read.txn))
                    answer = self._outbox.batch.reads.add()
                    answer.txn.CopyFrom(done)
                case _:
                    self._refuse([read.number], Rejection(Code.INVALID_ARGUMENT, "kvstore: an empty read"))
                    return
        except RequestRejected as refused:
            self._refuse([read.number], Rejection.from_error(refused))
            return
        answer.number = read.number
        self._outbox.read_bytes += answer.ByteSize()
        self._answered(1)
        self._outbox.wake()

    async def _read(self, start: Callable[[], Work[T]]) -> T:
        """Run a read. It may have to queue, so it checks for room in the outbox when it actually starts."""

        def if_room() -> Work[T | None]:
            return None if self._outbox.is_full else (yield from start())

        while (response := await self._reader.read(if_room)) is None:
            await self._outbox.room()
        return response

    def _refuse(self, numbers: Iterable[int], refusal: Rejection) -> None:
        for number in numbers:
            answer = self._outbox.batch.reads.add()
            answer.number = number
            refuse(answer.refusal, refusal)
            self._answered(1)
        self._outbox.wake()


REQUESTS_MAX: Final = 4096
BYTES_MAX: Final = 32 << 20
PUT_RUN_MAX: Final = 512
"""Puts in one entry, which is never cut: it must leave room for others in a slot."""

_ANSWER_BYTES: Final = 256  # approximate memory of an answer without keys and values
_OPEN_S: Final = 1.0
_TOKEN_BYTES: Final = 16
_SEQUENCE_END: Final = 2**63


class Sessions(Service):
    """``kvstore.session.v1.Session``. Belongs to the event loop that it is made in."""

    def __init__(self, port: ReplicaPort) -> None:
        super().__init__(port)
        self.vacancy = Vacancy(port)
        self._readers: dict[int, asyncio.Task[None]] = {}
        """The task that reads each session's newest stream on this node."""

    async def stream(self, batches: AsyncIterator[ClientBatch], context: Context) -> AsyncIterator[ServerBatch]:
        """Raises ApiError where the client breaks the protocol, or no session can be opened in time."""
        await self._admit(context)
        first = await anext(batches, None)
        if first is None:
            return
        if not first.HasField("open") or first.entries or first.reads or first.HasField("gets"):
            raise ApiError(Code.INVALID_ARGUMENT, "kvstore: a session stream begins with open, and nothing else")
        if first.open.session:
            await self._authorize_resume(first.open)
            session, token = first.open.session, first.open.token
        else:
            token = secrets.token_bytes(_TOKEN_BYTES)
            session = await self._opened(token, context)
        if session in self._readers:
            self._readers[session].cancel()
        stream = _Stream(self._port, session, self)
        self._port.attach(session, stream.answered)
        stop_watching = self._port.watch_leadership(stream.leadership_changed)
        stop_telling = self.vacancy.tell(stream.hand_back)
        reading = self._readers[session] = asyncio.get_running_loop().create_task(stream.read(batches))
        reading.add_done_callback(lambda _: stream.outbox.wake())
        try:
            yield stream.opened(token)
            async for answers in stream.answers(reading):
                yield answers
        finally:
            reading.cancel()
            if self._readers.get(session) is reading:
                del self._readers[session]
            stop_watching()
            stop_telling()
            self._port.detach(session, stream.answered)
            await asyncio.gather(reading, stream.reads.close(), return_exceptions=True)

    async def _authorize_resume(self, request: Open) -> None:
        """Raise ApiError unless the request proves that its client owns the session."""
        if self._owns_session(request):
            return
        # A rejection makes the client abandon the session, so it must not come from a node that has yet to apply the
        # opening, or from a leftover node of a replaced cluster.
        await self.confirm()
        if request.cluster_id:
            self._check_cluster_id(request.cluster_id)
        if not self._owns_session(request):
            raise ApiError(
                Code.NOT_FOUND,
                f"kvstore: cannot resume session {request.session}: it has expired, or the cluster id or token is "
                "missing or wrong; open a new session",
            )

    def _owns_session(self, request: Open) -> bool:
        return request.cluster_id == self._port.header_fields().cluster_id and secrets.compare_digest(
            _hash_token(request.token), self._port.store.session_token_hash(request.session)
        )

    async def _opened(self, token: bytes, context: Context) -> int:
        """A new session. Where nobody leads the client hears of it soon, and may ask another node."""
        if self.vacancy.is_long:
            raise NoLeader  # otherwise abandoned openings would pile up until there is a leader
        opening = self._port.open_session(_hash_token(token))
        try:
            return await self._in_time(opening, Context(min(context.timeout_s, _OPEN_S)))
        except TimedOut:
            if self._port.status().leader is None:
                raise NoLeader from None
            raise

    async def confirm(self) -> None:
        """For reads, all that are here now (L7). Raises ApiError, NoLeader as soon as nobody has led for long."""
        if self.vacancy.is_long:
            raise NoLeader
        confirming = asyncio.ensure_future(self._linearizable(Context()))

        def give_up() -> None:
            confirming.cancel()

        stop_telling = self.vacancy.tell(give_up)
        try:
            await confirming
        except asyncio.CancelledError:
            if self.vacancy.is_long:
                raise NoLeader from None
            raise
        finally:
            stop_telling()

    async def read(self, start: Callable[[], Work[T]]) -> T:
        """Raises Refused."""
        return await self._read(start)


class _Stream:
    def __init__(self, port: ReplicaPort, session: int, service: Sessions) -> None:
        self._port = port
        self._session = session
        self._vacancy = service.vacancy
        self.outbox = Outbox()
        self.reads = SessionReads(port, service, self.outbox, answered=lambda count: self._count(-count, 0))
        self._unanswered = 0
        self._unanswered_bytes = 0
        self._taken: dict[int, _Taken] = {}
        self._leader_known = False

    # Out

    def opened(self, token: bytes) -> ServerBatch:
        batch = self.outbox.batch
        batch.opened.session = self._session
        batch.opened.token = token
        batch.opened.requests_max = REQUESTS_MAX
        batch.opened.bytes_max = BYTES_MAX
        return self._take()

    async def answers(self, reading: "asyncio.Task[None]") -> AsyncIterator[ServerBatch]:
        """Until the client has closed its side and everything is answered. Raises what ``reading`` raised."""
        while True:
            await self.outbox.news()
            if self.reads.failure is not None:
                raise self.reads.failure
            if reading.cancelled():
                raise ApiError(Code.UNAVAILABLE, f"kvstore: session {self._session} was resumed on another stream")
            if reading.done():
                reading.result()
            batch = self._take()
            if batch.put_sequences or batch.writes or batch.reads or batch.found.numbers or batch.HasField("leader"):
                yield batch
            if reading.done() and not self._unanswered:
                return

    def _take(self) -> ServerBatch:
        """What gathered since the last time. A leader whose address nobody knew is looked up again each time."""
        batch = self.outbox.take()
        if not self._leader_known:
            batch.leader.CopyFrom(self._port.leader())
            self._leader_known = bool(batch.leader.client_urls)
        fields = self._port.header_fields()
        header = batch.header
        header.cluster_id, header.member_id, header.raft_term = fields
        header.revision = self._port.store.revision
        return batch

    def leadership_changed(self) -> None:
        self._leader_known = False
        self.outbox.wake()

    def hand_back(self) -> None:
        """Nobody leads: what certainly was not proposed is the client's again."""
        self._refuse_all([sequence for sequence in self._taken if self._port.forget(self._session, sequence)])

    def _refuse_all(self, sequences: list[int]) -> None:
        refusal = Rejection(NoLeader().code, NoLeader().text)
        self.answered([(sequence, _refused(self._taken[sequence].requests, refusal)) for sequence in sequences])

    def answered(self, answers: Sequence[tuple[int, Result]]) -> None:
        """The sink of this session's answers."""
        for sequence, result in answers:
            taken = self._taken.pop(sequence, None)
            if taken is not None:
                self._unanswered -= taken.requests
                self._unanswered_bytes -= taken.size
            self._answer(sequence, result)
        self.outbox.wake()

    def _answer(self, sequence: int, result: Result) -> None:
        if type(result) is PutBatchResult:
            revisions = result.revisions
            if type(revisions) is range:
                self._answer_puts(sequence, revisions.start, len(revisions))
            else:
                for place, one in enumerate(result.results()):
                    self._answer(sequence + place, one)
        elif type(result) is PutResponse and not result.HasField("prev_kv"):
            self._answer_puts(sequence, result.header.revision, 1)
        else:
            self._answer_write(sequence, result)

    def _answer_puts(self, sequence: int, revision: int, count: int) -> None:
        batch = self.outbox.batch
        batch.put_sequences.append(sequence)
        batch.put_revisions.append(revision)
        batch.put_counts.append(count)
        self.outbox.write_bytes += ITEM_BYTES

    def _answer_write(self, sequence: int, result: Result) -> None:
        size = result.ByteSize() if isinstance(result, Message) else 0
        if size > SMALL_BYTES and self.outbox.write_bytes > WRITE_BYTES_MAX:
            result, size = Rejection.from_error(ResponseDropped()), 0
        self.outbox.write_bytes += size + _ANSWER_BYTES
        answer = self.outbox.batch.writes.add()
        answer.sequence = sequence
        match result:
            case PutResponse():
                answer.put.CopyFrom(result)
            case DeleteRangeResponse():
                answer.delete_range.CopyFrom(result)
            case TxnResponse():
                answer.txn.CopyFrom(result)
            case Rejection():
                refuse(answer.refusal, result)
            case _:
                raise AssertionError(f"a client's request was answered with {result}")

    # In

    async def read(self, batches: AsyncIterator[ClientBatch]) -> None:
        """Takes what the client sends until it closes its side. Raises ApiError."""
        async for batch in batches:
            if batch.HasField("open"):
                raise ApiError(Code.INVALID_ARGUMENT, "kvstore: a session stream opens once")
            if batch.entries:
                await self.outbox.room_for_writes()
                await self._write(batch)
            if batch.reads or batch.HasField("gets"):
                self._read(batch)

    async def _write(self, batch: ClientBatch) -> None:
        entries = [entry for entry in batch.entries if self._admits(entry)]
        if not entries:
            self.outbox.wake()
            return
        if self._vacancy.is_long:
            self._refuse_all([entry.sequence for entry in entries])
            return
        if batch.unanswered_from:
            entries[0].unanswered_from = batch.unanswered_from
        await self._port.submit(self._session, entries)

    def _admits(self, entry: Entry) -> bool:
        """Whether the entry may be proposed; one that could not succeed is refused at once."""
        if entry.session != self._session or not entry.sequence:
            raise ApiError(
                Code.INVALID_ARGUMENT,
                f"kvstore: the stream of session {self._session} got request {entry.sequence} of {entry.session}",
            )
        if entry.sequence in self._taken:
            return False  # the response to the pending copy answers this one too
        taken = _Taken(1, entry.ByteSize())
        command = entry.WhichOneof("command")
        if command == "put_batch":
            taken = _Taken(self._length_of_run(entry), taken.size)
        if entry.sequence + taken.requests > _SEQUENCE_END:
            last = entry.sequence + taken.requests - 1
            raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: sequence {last} is not below 2^63; open a new session")
        self._count(taken.requests, taken.size)
        try:
            match command:
                case "put_batch":
                    check_size(entry.put_batch)
                case "put":
                    check_put(entry.put)
                    if taken.size > 1 << 20:
                        check_size(entry.put)
                case "delete_range":
                    check_delete_range(entry.delete_range)
                    check_size(entry.delete_range)
                case "txn":
                    check_txn(entry.txn, self._port.store.limits)
                    check_size(entry.txn)
                case other:
                    raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: a client may not send {other or 'nothing'}")
        except RequestRejected as refused:
            self._count(-taken.requests, -taken.size)
            self._answer(entry.sequence, _refused(taken.requests, Rejection.from_error(refused)))
            return False
        self._taken[entry.sequence] = taken
        return True

    def _length_of_run(self, entry: Entry) -> int:
        keys, values = len(entry.put_batch.keys), len(entry.put_batch.values)
        if not 0 < keys == values <= PUT_RUN_MAX:
            raise ApiError(
                Code.INVALID_ARGUMENT,
                f"kvstore: request {entry.sequence} of session {self._session} is a run of {keys} keys and {values} "
                f"values; as many of either, from 1 to {PUT_RUN_MAX}, may be",
            )
        return keys

    def _read(self, batch: ClientBatch) -> None:
        numbers, keys = len(batch.gets.numbers), len(batch.gets.keys)
        if numbers != keys:
            raise ApiError(
                Code.INVALID_ARGUMENT, f"kvstore: session {self._session} gets {keys} keys under {numbers} numbers"
            )
        self._count(len(batch.reads) + keys, 0)
        self.reads.take(batch)

    def _count(self, requests: int, size: int) -> None:
        self._unanswered += requests
        self._unanswered_bytes += size
        if self._unanswered > REQUESTS_MAX or self._unanswered_bytes > BYTES_MAX:
            raise ApiError(
                Code.RESOURCE_EXHAUSTED,
                f"kvstore: {self._unanswered} requests of {self._unanswered_bytes} bytes are unanswered in session "
                f"{self._session}; {REQUESTS_MAX} of {BYTES_MAX} may be",
            )


class _Taken(NamedTuple):
    """What an entry that is unanswered counts for."""

    requests: int
    size: int


def _hash_token(token: bytes) -> bytes:
    return hashlib.sha256(token).digest()


def _refused(requests: int, refusal: Rejection) -> Result:
    """The answer to an entry with so many requests, all of which are refused."""
    return PutBatchResult([0] * requests, dict.fromkeys(range(requests), refusal)) if requests > 1 else refusal
