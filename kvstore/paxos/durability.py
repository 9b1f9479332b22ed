"""What an acceptor must not forget, and the records that carry it to the disk.

A ``Write`` is one atomic batch: one commit, one fsync. ``DurableState`` is what the log gives back after a restart.

The durability gate (L2), in code and not in a comment: what must be durable before it leaves waits here.

Records gather into one write per drain. A message that speaks for records is held back until the write that carries the
newest of them is reported persisted. Holding it for *everything* recorded so far, even records that it does not speak
for, is always safe and keeps messages in the order in which they were made.

Where messages leave. Those to oneself come back as inputs; those that speak for records wait at the gate (L2).
"""

from collections import deque
from dataclasses import dataclass, field

from kvstore.paxos.messages import Accepted, Envelope, Message
from kvstore.paxos.types import ZERO_BALLOT, Ballot, Configuration, NodeId, Slot, Value, WriteId

__all__ = [
    "AcceptRecord",
    "AcceptedValue",
    "DurabilityBarrier",
    "DurableState",
    "EffectiveConfiguration",
    "LearnRecord",
    "Outbox",
    "PromiseRecord",
    "Record",
    "RecoveryDoneRecord",
    "Write",
]


@dataclass(frozen=True, slots=True)
class PromiseRecord:
    """This acceptor promised ``ballot`` (L1)."""

    ballot: Ballot


@dataclass(frozen=True, slots=True)
class AcceptRecord:
    """This acceptor accepted ``value`` in ``slot`` at ``ballot``; it thereby promised ``ballot`` as well."""

    slot: Slot
    ballot: Ballot
    value: Value


@dataclass(frozen=True, slots=True)
class LearnRecord:
    """``value`` is chosen in ``slot``: another replica, which knew it decided, said so. Not a vote.

    ``ballot`` is one at which somebody had accepted it; it says nothing about this node's promise.
    """

    slot: Slot
    ballot: Ballot
    value: Value


@dataclass(frozen=True, slots=True)
class RecoveryDoneRecord:
    """From here on a log that was begun anew counts as whole: every other voter has promised ``ballot`` (L11)."""

    ballot: Ballot


Record = PromiseRecord | AcceptRecord | LearnRecord | RecoveryDoneRecord


@dataclass(frozen=True, slots=True)
class Write:
    """One atomic batch of records, in the order in which they happened."""

    write_id: WriteId
    records: tuple[Record, ...]


@dataclass(frozen=True, slots=True)
class AcceptedValue:
    """The newest record of one slot. ``learned``: it is known to be chosen."""

    ballot: Ballot
    value: Value
    learned: bool = False


@dataclass(frozen=True, slots=True)
class EffectiveConfiguration:
    """``configuration`` governs the slots from ``from_slot`` on, until the next one does."""

    from_slot: Slot
    configuration: Configuration


@dataclass(frozen=True, slots=True)
class DurableState:
    """All that a restarted node knows.

    ``accepted`` has the newest record of every slot ≥ ``decided_end`` (lower ones may be left out: a reader of the log
    serves them). ``decided_end`` is the state machine's durable applied end: it may exceed the end of the local log,
    because a leader can decide through its followers before its own commit returns. ``configurations`` are those that
    govern a slot ≥ ``decided_end``, in slot order, as the state machine stores them. ``is_amnesiac``: the log was begun
    anew, after another one was lost, and has no ``HealedRecord`` yet.
    """

    configurations: tuple[EffectiveConfiguration, ...]
    promised: Ballot = ZERO_BALLOT
    accepted: dict[Slot, AcceptedValue] = field(default_factory=dict)
    first_slot: Slot = Slot(0)
    decided_end: Slot = Slot(0)
    is_recovering: bool = False

    @property
    def lease_s(self) -> float:
        """The longest read lease that this node may have granted before it stopped."""
        values: list[Value] = [g.configuration for g in self.configurations]
        values += [accepted.value for accepted in self.accepted.values()]
        return max(value.lease_ms for value in values if isinstance(value, Configuration)) / 1000


class DurabilityBarrier:
    def __init__(self, *, durable_promise: Ballot) -> None:
        self.durable_promise = durable_promise
        """The highest ballot whose promise is known to be on the disk."""
        self._records: list[Record] = []
        self._next_write_id = WriteId(1)
        self._durable_write_id = WriteId(0)
        self._waiting: deque[tuple[WriteId, Envelope[Message]]] = deque()
        self._promises: deque[tuple[WriteId, Ballot]] = deque()

    def record(self, record: Record) -> None:
        """Adds to the write that the next drain takes."""
        self._records.append(record)
        if not isinstance(record, PromiseRecord):
            return
        self._promises.append((self._next_write_id, record.ballot))

    @property
    def latest_write_id(self) -> WriteId:
        """The write that carries the newest record so far."""
        return self._next_write_id if self._records else WriteId(self._next_write_id - 1)

    def is_durable(self, write_id: WriteId) -> bool:
        """Whether this write was reported to be on the disk."""
        return write_id <= self._durable_write_id

    def send_when_durable(self, envelope: Envelope[Message]) -> Envelope[Message] | None:
        """The envelope itself where all that was recorded is durable already; else None, and it waits."""
        write_id = self.latest_write_id
        if self.is_durable(write_id):
            return envelope
        if not self._coalesce_accepted(write_id, envelope):
            self._waiting.append((write_id, envelope))
        return None

    def take_write(self) -> Write | None:
        """All that was recorded since the last call; None where that is nothing."""
        if not self._records:
            return None
        write = Write(self._next_write_id, tuple(self._records))
        self._next_write_id = WriteId(self._next_write_id + 1)
        self._records.clear()
        return write

    def on_persisted(self, write_id: WriteId) -> list[Envelope[Message]]:
        """All writes up to ``write_id`` are on the disk: returns the messages that waited for them, in their order."""
        assert write_id < self._next_write_id, f"write {write_id} was reported persisted but never handed out"
        self._durable_write_id = max(self._durable_write_id, write_id)
        while self._promises and self._promises[0][0] <= self._durable_write_id:
            self.durable_promise = max(self.durable_promise, self._promises.popleft()[1])
        envelopes = []
        while self._waiting and self._waiting[0][0] <= self._durable_write_id:
            envelopes.append(self._waiting.popleft()[1])
        return envelopes

    def _coalesce_accepted(self, write_id: WriteId, envelope: Envelope[Message]) -> bool:
        """Merges neighbouring Accepted of one ballot into one run, which never spans a hole."""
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


class Outbox:
    def __init__(self, node_id: NodeId, barrier: DurabilityBarrier) -> None:
        self._node_id = node_id
        self._barrier = barrier
        self._messages: list[Envelope[Message]] = []
        self.to_self: deque[Message] = deque()

    def send(self, to: NodeId, message: Message) -> None:
        """Leaves with the next drain."""
        self._post(Envelope(to, message))

    def send_when_durable(self, to: NodeId, message: Message) -> None:
        """Leaves once everything recorded so far is on the disk."""
        envelope = self._barrier.send_when_durable(Envelope(to, message))
        if envelope is not None:
            self._post(envelope)

    def on_persisted(self, write_id: WriteId) -> None:
        """Releases the messages that waited for this write, or for one before it."""
        for envelope in self._barrier.on_persisted(write_id):
            self._post(envelope)

    def take(self) -> tuple[Envelope[Message], ...]:
        messages, self._messages = self._messages, []
        return tuple(messages)

    def _post(self, envelope: Envelope[Message]) -> None:
        if envelope.to == self._node_id:
            self.to_self.append(envelope.message)
        else:
            self._messages.append(envelope)
