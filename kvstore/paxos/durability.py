"""Stable storage: log records and the durability barrier ("Paxos Made Simple", §2.5).

A Promise, an Accepted or a new ballot may leave a node only after its record is on disk (the "Persist before send"
invariant). The `Paxos` class enforces this itself: it withholds such a message until its caller, which does all I/O,
has reported the write as durable.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Self

from kvstore.paxos.messages import Accepted, Envelope, Message
from kvstore.paxos.types import ZERO_BALLOT, Ballot, Configuration, Slot, Value, WriteId


@dataclass(frozen=True, slots=True)
class PromiseRecord:
    """This acceptor promised `ballot`."""

    ballot: Ballot


@dataclass(frozen=True, slots=True)
class AcceptRecord:
    """This acceptor voted for `value` in `slot`, which implies a promise of `ballot`."""

    slot: Slot
    ballot: Ballot
    value: Value


@dataclass(frozen=True, slots=True)
class LearnRecord:
    """`value` is known to be chosen in `slot`. This is not a vote, and `ballot` implies no promise."""

    slot: Slot
    ballot: Ballot
    value: Value


Record = PromiseRecord | AcceptRecord | LearnRecord


@dataclass(frozen=True, slots=True)
class LogWrite:
    """An ordered batch of records to append atomically, with one fsync."""

    write_id: WriteId
    records: tuple[Record, ...]


@dataclass(frozen=True, slots=True)
class AcceptedValue:
    """The latest record of a slot. `learned` is set if the value is known to be chosen."""

    ballot: Ballot
    value: Value
    learned: bool = False


@dataclass(frozen=True, slots=True)
class EffectiveConfiguration:
    """A configuration and the slot at which it takes effect."""

    from_slot: Slot
    configuration: Configuration


@dataclass(frozen=True, slots=True)
class RecoveredState:
    """The state that a node reads from disk at startup.

    Attributes:
        configurations: Configurations that apply to slots ≥ `decided_end`, in slot order.
        promised: Highest ballot promised.
        accepted: Latest record of each slot ≥ `decided_end`. Earlier slots are ignored.
        first_slot: Start of the log.
        decided_end: First slot that the state machine has not applied. It may exceed the end of the log, because a
            leader can decide with its followers' votes before its own write completes.
    """

    configurations: tuple[EffectiveConfiguration, ...]
    promised: Ballot = ZERO_BALLOT
    accepted: dict[Slot, AcceptedValue] = field(default_factory=dict)
    first_slot: Slot = Slot(0)
    decided_end: Slot = Slot(0)

    @classmethod
    def from_records(
        cls,
        records: Iterable[Record],
        *,
        configurations: tuple[EffectiveConfiguration, ...],
        first_slot: int = 0,
        decided_end: int = 0,
    ) -> Self:
        """Replay a log's records, oldest first. A truncated log must still hold its latest `PromiseRecord`."""
        promised = ZERO_BALLOT
        accepted: dict[Slot, AcceptedValue] = {}
        for record in records:
            is_learned = isinstance(record, LearnRecord)
            if not is_learned:
                promised = max(promised, record.ballot)
            if not isinstance(record, PromiseRecord):
                accepted[record.slot] = AcceptedValue(record.ballot, record.value, learned=is_learned)
        return cls(configurations, promised, accepted, Slot(first_slot), Slot(decided_end))


class DurabilityBarrier:
    """Batches records into writes and holds back messages until those writes are durable.

    A message waits for all earlier records, even unrelated ones. This is always safe and preserves message order.
    """

    def __init__(self, *, durable_promise: Ballot) -> None:
        self.durable_promise = durable_promise  # highest promise known to be on disk
        self._records: list[Record] = []
        self._next_write_id = WriteId(1)
        self._durable_write_id = WriteId(0)
        self._waiting: deque[tuple[WriteId, Envelope[Message]]] = deque()
        self._promises: deque[tuple[WriteId, Ballot]] = deque()

    def record(self, record: Record) -> None:
        """Add `record` to the next write."""
        self._records.append(record)
        if isinstance(record, PromiseRecord):
            self._promises.append((self._next_write_id, record.ballot))

    @property
    def latest_write_id(self) -> WriteId:
        """Id of the write that contains the most recent record."""
        return self._next_write_id if self._records else WriteId(self._next_write_id - 1)

    def is_durable(self, write_id: WriteId) -> bool:
        """Return whether the caller has reported this write as durable."""
        return write_id <= self._durable_write_id

    def send_when_durable(self, envelope: Envelope[Message]) -> Envelope[Message] | None:
        """Return `envelope` if all records are already durable; otherwise hold it and return None."""
        write_id = self.latest_write_id
        if self.is_durable(write_id):
            return envelope
        if not self._coalesce_accepted(write_id, envelope):
            self._waiting.append((write_id, envelope))
        return None

    def take_write(self) -> LogWrite | None:
        """Return the records added since the last call, if any, as one write."""
        if not self._records:
            return None
        write = LogWrite(self._next_write_id, tuple(self._records))
        self._next_write_id = WriteId(self._next_write_id + 1)
        self._records.clear()
        return write

    def on_persisted(self, write_id: WriteId) -> list[Envelope[Message]]:
        """Mark all writes up to `write_id` as durable and return the messages that waited for them."""
        assert write_id < self._next_write_id, f"write {write_id} was reported persisted but never handed out"
        self._durable_write_id = max(self._durable_write_id, write_id)
        while self._promises and self._promises[0][0] <= self._durable_write_id:
            self.durable_promise = max(self.durable_promise, self._promises.popleft()[1])
        envelopes = []
        while self._waiting and self._waiting[0][0] <= self._durable_write_id:
            envelopes.append(self._waiting.popleft()[1])
        return envelopes

    def _coalesce_accepted(self, write_id: WriteId, envelope: Envelope[Message]) -> bool:
        """Try to merge an Accepted into the last waiting one. Their slot ranges must be adjacent."""
        if not self._waiting or not isinstance(envelope.message, Accepted):
            return False
        last_write_id, last = self._waiting[-1]
        previous, new = last.message, envelope.message
        if (
            last_write_id != write_id
            or last.to != envelope.to
            or not isinstance(previous, Accepted)
            or previous.ballot != new.ballot
            or previous.end != new.start
        ):
            return False
        self._waiting[-1] = (write_id, Envelope(last.to, Accepted(previous.ballot, previous.start, new.end)))
        return True
