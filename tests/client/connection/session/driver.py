"""A fake server and clock for the client's `SessionEngine`, and builders for calls and session messages."""

from dataclasses import dataclass, field
from random import Random
from typing import Any

from kvclient._connection import calls
from kvclient._connection.retry import Failure
from kvclient._connection.session.engine import DisconnectReason, SessionEngine
from kvclient._connection.session.pending import PendingCall
from kvclient.errors import Code
from kvclient.model.keys import single_key
from kvclient.model.transaction import Compare, Put, TransactionBuilder
from kvproto.session_pb2 import ClientBatch, Error, Opened, ServerBatch
from kvsim.actions import expand_put_batches

ENDPOINT = "a:1"
STALL_TIMEOUT_S = 1.0  # how long the engine waits for a response before it considers the stream stalled
CONNECTION_LOST = Failure(Code.UNAVAILABLE, "Socket closed", ENDPOINT)
NO_LEADER = "etcdserver: no leader"
SESSION_EXPIRED = Error(
    code=Code.NOT_FOUND, message="kvstore: session expired", session_expired=True, outcome_unknown=True
)


@dataclass
class RecordingFuture:
    """Replaces a call's future and records every result or error delivered to it."""

    outcomes: list[Any] = field(default_factory=list)

    @property
    def outcome(self) -> Any:
        assert len(self.outcomes) == 1, self.outcomes
        return self.outcomes[0]


def _submittable(call: PendingCall, deadline: float) -> PendingCall:
    call.deadline, call.future = deadline, RecordingFuture()
    return call


def put(key: str = "k", value: str = "v", *, deadline: float = 100.0) -> PendingCall:
    return _submittable(PendingCall.put(key.encode(), value.encode()), deadline)


def get(key: str = "k", *, deadline: float = 100.0) -> PendingCall:
    return _submittable(PendingCall.get(key.encode()), deadline)


def delete(key: str = "k", *, deadline: float = 100.0) -> PendingCall:
    return _submittable(PendingCall.from_call(calls.delete(single_key(key))), deadline)


def txn(key: str = "k", *, deadline: float = 100.0) -> PendingCall:
    parts = TransactionBuilder().when(Compare.exists(key)).then(Put(key, "new"))
    return _submittable(PendingCall.from_call(calls.transaction(parts)), deadline)


class EngineDriver:
    """Feeds stream events and time to an engine and delivers its results to the calls."""

    def __init__(self) -> None:
        self.engine = SessionEngine(endpoint=ENDPOINT, rng=Random(1), idle_clock=lambda: self.now)
        self.now = 1000.0

    def submit(self, *pending: PendingCall) -> None:
        """Queue calls, counting their deadlines from now."""
        for call in pending:
            call.deadline += self.now
            self.engine.submit(call)

    def open_stream(self, session: int = 7, *, requests_max: int = 100, bytes_max: int = 1 << 20) -> int:
        """Open a stream that is granted `session`. Return the session that the engine asked to resume, or 0."""
        request = self.engine.open_request()
        assert (request.HasField("open"), len(request.entries), len(request.reads)) == (True, 0, 0)
        opened = Opened(session=session, requests_max=requests_max, bytes_max=bytes_max)
        self.engine.on_opened(opened, endpoint=ENDPOINT, stall_timeout_s=STALL_TIMEOUT_S, now=self.now)
        self.resolve_futures()
        return request.open.session

    def open_and_send(self, *calls: PendingCall) -> None:
        """Submit `calls`, open session 7 and put them in flight."""
        self.submit(*calls)
        self.open_stream()
        self.take_batch()

    def disconnect_reason(self) -> DisconnectReason | None:
        return self.engine.disconnect_reason(self.now)

    def take_batch(self) -> ClientBatch | None:
        """Return the next batch, expanded to one entry per call."""
        batch = self.engine.take_batch(self.now)
        return expand_batch(batch) if batch is not None else None

    def take_sequences(self) -> list[int]:
        """Return the sequence numbers in the next batch, which must contain only writes."""
        batch = self.take_batch()
        assert batch is not None
        assert not batch.reads
        return [entry.sequence for entry in batch.entries]

    def receive(self, batch: ServerBatch) -> None:
        self.engine.on_batch(batch, self.now)
        self.resolve_futures()

    def ack_put(self, *, sequence: int, revision: int) -> None:
        self.receive(add_put_results(ServerBatch(), sequence, revision))

    def reject(self, *, sequence: int, error: Error) -> None:
        batch = ServerBatch()
        batch.writes.add(sequence=sequence).error.CopyFrom(error)
        self.receive(batch)

    def lose_stream(self, failure: Failure | None = CONNECTION_LOST) -> None:
        self.engine.on_stream_lost(failure, self.now)
        self.resolve_futures()

    def close_stream(self) -> None:
        """End the stream without a failure, as the client does when it switches servers or sessions."""
        self.lose_stream(failure=None)

    def advance_clock(self, seconds: float) -> None:
        self.now += seconds
        self.engine.tick(self.now)
        self.resolve_futures()

    def resolve_futures(self) -> None:
        for call, outcome in (*self.engine.take_results(), *self.engine.take_errors()):
            call.future.outcomes.append(outcome)


def unavailable(text: str = NO_LEADER, *, outcome_unknown: bool = False) -> Error:
    return Error(code=Code.UNAVAILABLE, message=text, outcome_unknown=outcome_unknown)


def expand_batch(batch: ClientBatch) -> ClientBatch:
    """Return a copy of `batch` with one entry per call. The client packs puts and gets into parallel lists."""
    expanded = ClientBatch()
    expanded.CopyFrom(batch)
    del expanded.entries[:]
    expanded.entries.extend(expand_put_batches(batch.entries))
    expanded.ClearField("gets")
    for number, key in zip(batch.gets.read_ids, batch.gets.keys, strict=True):
        expanded.reads.add(read_id=number).range.key = key
    return expanded


def add_put_results(responses: ServerBatch, sequence: int, revision: int, count: int = 1) -> ServerBatch:
    """Add results for `count` consecutive puts, starting at `sequence` and `revision`."""
    responses.put_sequences.append(sequence)
    responses.put_revisions.append(revision)
    responses.put_counts.append(count)
    return responses
