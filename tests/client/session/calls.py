"""Calls for the engine, and what it says of them: nobody waits, so the handle is a list of outcomes."""

from dataclasses import dataclass, field
from random import Random
from typing import Any

from kvclient import _calls
from kvclient._retry import Failure
from kvclient._session.engine import SessionEngine
from kvclient._session.pending import PendingCall
from kvclient.errors import Code
from kvclient.keys import single_key
from kvclient.transaction import Compare, Put, TransactionBuilder
from kvproto.session_pb2 import ClientBatch, Error, Opened, ServerBatch

from tests.client.session.runs import add_puts, apart

SILENCE_S = 1.0
LOST = Failure(Code.UNAVAILABLE, "Socket closed", "a:1")
NO_LEADER = "etcdserver: no leader"


@dataclass
class Outcomes:
    """What the engine said of one call."""

    all: list[Any] = field(default_factory=list)

    @property
    def one(self) -> Any:
        """The only one."""
        assert len(self.all) == 1, self.all
        return self.all[0]


def put(key: str = "k", value: str = "v", *, deadline: float = 100.0) -> PendingCall:
    return PendingCall.put(key.encode(), value.encode(), deadline=deadline, future=Outcomes())


def get(key: str = "k", *, deadline: float = 100.0) -> PendingCall:
    return PendingCall.get(key.encode(), deadline=deadline, future=Outcomes())


def delete(key: str = "k", *, deadline: float = 100.0) -> PendingCall:
    return PendingCall.from_call(_calls.delete(single_key(key)), deadline=deadline, future=Outcomes())


def txn(key: str = "k", *, deadline: float = 100.0) -> PendingCall:
    parts = TransactionBuilder().when(Compare.exists(key)).then(Put(key, "new"))
    return PendingCall.from_call(_calls.transaction(parts), deadline=deadline, future=Outcomes())


class Driven:
    """An engine, a clock, and short words for what a stream does."""

    def __init__(self, *, alone: bool = False) -> None:
        self.engine = SessionEngine(endpoint="a:1", stall_timeout_s=SILENCE_S, single_endpoint=alone, rng=Random(1))
        self.now = 1000.0

    def submit(self, *pending: PendingCall) -> None:
        for call in pending:
            call.deadline += self.now
            self.engine.submit(call)

    def open(self, session: int = 7, *, requests_max: int = 100, bytes_max: int = 1 << 20) -> int:
        """A stream is opened; returns the session that the client asked for."""
        asked = self.engine.open_request(self.now)
        assert (asked.HasField("open"), len(asked.entries), len(asked.reads)) == (True, 0, 0)
        opened = Opened(session=session, requests_max=requests_max, bytes_max=bytes_max)
        self.engine.on_opened(opened, endpoint="a:1", now=self.now)
        self.settle()
        return asked.open.session

    def take(self) -> ClientBatch | None:
        """Runs are taken apart."""
        batch = self.engine.take_batch(self.now)
        return apart(batch) if batch is not None else None

    def sent(self) -> list[int]:
        """The sequences in the next batch, which is there and is all writes."""
        batch = self.take()
        assert batch is not None
        assert not batch.reads
        return [entry.sequence for entry in batch.entries]

    def receive(self, batch: ServerBatch) -> None:
        self.engine.on_batch(batch, self.now)
        self.settle()

    def answer_puts(self, **revisions: int) -> None:
        """``_1=5``: the put with sequence 1 made revision 5."""
        batch = ServerBatch()
        for name, revision in revisions.items():
            add_puts(batch, int(name[1:]), revision)
        self.receive(batch)

    def refuse(self, sequence: int, refusal: Error) -> None:
        batch = ServerBatch()
        batch.writes.add(sequence=sequence).error.CopyFrom(refusal)
        self.receive(batch)

    def lose(self, failure: Failure | None = LOST) -> None:
        self.engine.on_stream_lost(failure, self.now)
        self.settle()

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.engine.tick(self.now)
        self.settle()

    def settle(self) -> None:
        for call, outcome in (*self.engine.take_results(), *self.engine.take_errors()):
            call.future.all.append(outcome)


def unavailable(text: str = NO_LEADER, *, unknown: bool = False) -> Error:
    return Error(code=14, message=text, outcome_unknown=unknown)


EXPIRED = Error(code=5, message="kvstore: session expired", session_expired=True, outcome_unknown=True)
