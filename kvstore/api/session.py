"""The pipelined stream: everything that is per call in the unary API is per batch here.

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
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final, NamedTuple, TypeVar

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import DeleteRangeResponse, PutResponse, TxnResponse
from kvproto.session_pb2 import ClientBatch, Open, ServerBatch

from kvstore.api.context import Context
from kvstore.api.errors import ApiError, NoLeader, TimedOut
from kvstore.api.port import ReplicaPort
from kvstore.api.service import Service
from kvstore.api.session_outbox import WRITE_BYTES_MAX, Outbox, refuse
from kvstore.api.session_reads import SessionReads
from kvstore.api.vacancy import Vacancy
from kvstore.mvcc import PutsAnswered, Refusal, Result
from kvstore.mvcc.errors import Code, Refused, ResponseDropped
from kvstore.mvcc.limits import ITEM_BYTES, SMALL_BYTES
from kvstore.mvcc.validate import check_delete_range, check_put, check_size, check_txn
from kvstore.mvcc.work import Work

__all__ = ["BYTES_MAX", "PUT_RUN_MAX", "REQUESTS_MAX", "Sessions"]

REQUESTS_MAX: Final = 4096
BYTES_MAX: Final = 32 << 20
PUT_RUN_MAX: Final = 512
"""Puts in one entry, which is never cut: it must leave room for others in a slot."""

_ANSWER_BYTES: Final = 256  # approximate memory of an answer without keys and values
_OPEN_S: Final = 1.0
_TOKEN_BYTES: Final = 16
_SEQUENCE_END: Final = 2**63

T = TypeVar("T")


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
        refusal = Refusal(NoLeader().code, NoLeader().text)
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
        if type(result) is PutsAnswered:
            revisions = result.revisions
            if type(revisions) is range:
                self._answer_puts(sequence, revisions.start, len(revisions))
            else:
                for place, one in enumerate(result.each()):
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
            result, size = Refusal.of(ResponseDropped()), 0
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
            case Refusal():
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
        if command == "put_run":
            taken = _Taken(self._length_of_run(entry), taken.size)
        if entry.sequence + taken.requests > _SEQUENCE_END:
            last = entry.sequence + taken.requests - 1
            raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: sequence {last} is not below 2^63; open a new session")
        self._count(taken.requests, taken.size)
        try:
            match command:
                case "put_run":
                    check_size(entry.put_run)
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
        except Refused as refused:
            self._count(-taken.requests, -taken.size)
            self._answer(entry.sequence, _refused(taken.requests, Refusal.of(refused)))
            return False
        self._taken[entry.sequence] = taken
        return True

    def _length_of_run(self, entry: Entry) -> int:
        keys, values = len(entry.put_run.keys), len(entry.put_run.values)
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


def _refused(requests: int, refusal: Refusal) -> Result:
    """The answer to an entry with so many requests, all of which are refused."""
    return PutsAnswered([0] * requests, dict.fromkeys(range(requests), refusal)) if requests > 1 else refusal
