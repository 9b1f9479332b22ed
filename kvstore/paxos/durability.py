"""Stable storage: log records and the durability barrier ("Paxos Made Simple", §2.5).

A Promise, an Accepted or the Prepare of a new ballot may leave a node only after the corresponding log record is on
disk (the "Persist before send" invariant). Otherwise a crash could make the node forget a promise or vote that other
nodes rely on, or use a ballot twice.

The `Paxos` class enforces this itself: it withholds such a message until its caller, which does all I/O, has reported
the write as durable.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Self

from kvstore.paxos.messages import Accepted, Message
from kvstore.paxos.types import ZERO_BALLOT, AcceptorId, Ballot, Configuration, Slot, Value, WriteId, immutable


@immutable
class PromiseRecord:
    """This acceptor promised `ballot`."""

    ballot: Ballot


@immutable
class AcceptRecord:
    """This acceptor voted for `value` in `slot`, which implies a promise of `ballot`."""

    slot: Slot
    ballot: Ballot
    value: Value


@immutable
class LearnRecord:
    """This node has learned that `value` is chosen in `slot`.

    Unlike an `AcceptRecord`, this record is not a vote, and does not imply a promise of `ballot`.
    """

    slot: Slot
    ballot: Ballot
    value: Value


Record = PromiseRecord | AcceptRecord | LearnRecord


@immutable
class LogWrite:
    """An ordered batch of records to append atomically, with one fsync."""

    write_id: WriteId
    records: tuple[Record, ...]


@immutable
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
        self._records: list[Record] = []  # the records of the next write
        self.latest_write_id = WriteId(0)  # the write that contains the most recent record
        self._durable_write_id = WriteId(0)
        # `_waiting` has the messages that are held back, and `_promises` has the promises that are not durable yet.
        # Each item starts with the id of the log write that it waits for.
        self._waiting: deque[tuple[WriteId, AcceptorId, Message]] = deque()
        self._promises: deque[tuple[WriteId, Ballot]] = deque()

    def record(self, record: Record) -> None:
        """Add `record` to the next write."""
        if not self._records:
            self.latest_write_id = WriteId(self.latest_write_id + 1)
        self._records.append(record)
        if isinstance(record, PromiseRecord):
            self._promises.append((self.latest_write_id, record.ballot))

    def is_durable(self, write_id: WriteId) -> bool:
        """Return whether the caller has reported this write as durable."""
        return write_id <= self._durable_write_id

    @property
    def is_syncing(self) -> bool:
        """Whether any record is not durable yet."""
        return not self.is_durable(self.latest_write_id)

    def hold(self, to: AcceptorId, message: Message) -> bool:
        """Hold `message` until all records so far are durable. Return False, holding nothing, if they already are."""
        write_id = self.latest_write_id
        if self.is_durable(write_id):
            return False
        is_merged = self._coalesce_accepted(write_id, to, message)
        if not is_merged:
            self._waiting.append((write_id, to, message))
        return True

    def take_write(self) -> LogWrite | None:
        """Return the records added since the last call as one write, or None if there are none."""
        if not self._records:
            return None
        write = LogWrite(self.latest_write_id, tuple(self._records))
        self._records.clear()
        return write

    def on_persisted(self, write_id: WriteId) -> list[tuple[AcceptorId, Message]]:
        """Mark all writes up to `write_id` as durable, and return the messages that waited, with their receivers."""
        taken_id = self.latest_write_id - 1 if self._records else self.latest_write_id
        assert write_id <= taken_id, f"write {write_id} was reported persisted but never handed out"
        self._durable_write_id = max(self._durable_write_id, write_id)
        while self._promises and self.is_durable(self._promises[0][0]):
            _, ballot = self._promises.popleft()
            self.durable_promise = max(self.durable_promise, ballot)
        released = []
        while self._waiting and self.is_durable(self._waiting[0][0]):
            _, to, message = self._waiting.popleft()
            released.append((to, message))
        return released

    def _coalesce_accepted(self, write_id: WriteId, to: AcceptorId, new: Message) -> bool:
        """Merge `new` into the last waiting message if possible, and return whether it was merged.

        Two Accepted messages can be merged if they have the same receiver and ballot, wait for the same write, and
        cover adjacent slots. For example, votes for [5, 7) and [7, 8) become one message for [5, 8).
        """
        if not self._waiting:
            return False
        last_write_id, last_to, previous = self._waiting[-1]
        if last_write_id != write_id or last_to != to:
            return False
        if not (isinstance(previous, Accepted) and isinstance(new, Accepted)):
            return False
        if previous.ballot != new.ballot or previous.end != new.start:
            return False
        self._waiting[-1] = (write_id, to, Accepted(previous.ballot, previous.start, new.end))
        return True
