"""The acceptor: what one node promised and accepted, and nothing else ("Paxos Made Simple", §2.2 and §2.5).

It keeps L1 (never below its promise) and, through the gate, L2 (durable before it counts). It does not know who leads,
what is chosen or why it is asked.
"""

from kvstore.paxos.durability import AcceptedValue, AcceptRecord, DurabilityBarrier, LearnRecord, PromiseRecord
from kvstore.paxos.messages import AcceptedEntry, DecidedEntry
from kvstore.paxos.types import Ballot, Payload, Slot, Value, WriteId

__all__ = ["Acceptor", "size_of"]


def size_of(value: Value) -> int:
    """Roughly the bytes that ``value`` takes on the wire."""
    return len(value.data) + 32 if isinstance(value, Payload) else 256


class Acceptor:
    def __init__(
        self, barrier: DurabilityBarrier, *, promised: Ballot, accepted: dict[Slot, AcceptedValue], first_slot: Slot
    ) -> None:
        self._barrier = barrier
        self.promised = promised
        """Below it nothing is promised or accepted (L1). Volatile until the gate's write is persisted."""
        self.accepted = dict(accepted)
        """The newest record of each slot that has one: of all undecided slots, and of the newest decided ones."""
        self.first_slot = first_slot
        """The log begins here: lower slots exist only in the state."""
        self._pending_overwrites: dict[Slot, WriteId] = {}
        """Slots whose log may hold an older record of another value, and the write that overrules it."""

    def prepare(self, ballot: Ballot) -> bool:
        """Phase 1b: promises ``ballot``; False where a higher promise forbids it."""
        if ballot < self.promised:
            return False
        if ballot > self.promised:
            self.promised = ballot
            self._barrier.record(PromiseRecord(ballot))
        return True

    def accept(self, ballot: Ballot, slot: Slot, value: Value) -> bool:
        """Phase 2b: votes for ``value``, or has done so before.

        False where a higher promise forbids it, or another value is known to be chosen.
        """
        if ballot < self.promised:
            return False
        assert slot >= self.first_slot, f"slot {slot} lies below the log's first slot {self.first_slot} (L4)"
        stored = self.accepted.get(slot)
        if stored is not None and stored.ballot == ballot and not stored.learned:
            assert stored.value == value, f"two values in slot {slot} at ballot {ballot} (L3)"
            return True
        learned = stored is not None and stored.learned
        if stored is not None and stored.learned and stored.value != value:
            return False  # another value is chosen, at a higher ballot than this one: the log keeps what is chosen
        if ballot > self.promised:
            self.prepare(ballot)
        self._barrier.record(AcceptRecord(slot, ballot, value))
        self._store(slot, AcceptedValue(ballot, value, learned))
        return True

    def learn(self, entry: DecidedEntry) -> None:
        """Records a value that is known to be chosen. This is no vote: no promise forbids it, and it raises none."""
        stored = self.accepted.get(entry.slot)
        if stored is not None and stored.value == entry.value:
            self.accepted[entry.slot] = AcceptedValue(stored.ballot, stored.value, learned=True)
            return
        assert stored is None or not stored.learned, f"slot {entry.slot}: two chosen values (L5)"
        self._barrier.record(LearnRecord(entry.slot, entry.ballot, entry.value))
        self._store(entry.slot, AcceptedValue(entry.ballot, entry.value, learned=True))

    def is_safe_to_decide(self, slot: Slot) -> bool:
        """False while the disk may still have another value in ``slot``, whose newer record is under way.

        Until then the slot is not given out as decided. For the state that contains it may become durable before the
        log does; after a crash the older record would then be read, and told to others, as the decided value (L5).
        """
        write_id = self._pending_overwrites.get(slot)
        if write_id is not None and self._barrier.is_durable(write_id):
            del self._pending_overwrites[slot]
            return True
        return write_id is None

    def read_page(
        self, from_slot: Slot, *, entries_max: int, bytes_max: int
    ) -> tuple[tuple[AcceptedEntry, ...], Slot | None]:
        """The accepted values from ``from_slot`` on, in slot order, and where the next page begins, if there is one.

        A page always has at least one entry where there is one, however large.
        """
        entries: list[AcceptedEntry] = []
        size = 0
        for slot in sorted(s for s in self.accepted if s >= from_slot):
            stored = self.accepted[slot]
            size += size_of(stored.value)
            if entries and (size > bytes_max or len(entries) == entries_max):
                return tuple(entries), slot
            entries.append(AcceptedEntry(slot, stored.ballot, stored.value))
        return tuple(entries), None

    def evict(self, slot: Slot) -> None:
        """Drops a decided slot from memory: the log on the disk still has it."""
        self.accepted.pop(slot, None)
        self._pending_overwrites.pop(slot, None)

    def _store(self, slot: Slot, newest: AcceptedValue) -> None:
        stored = self.accepted.get(slot)
        if stored is not None and (stored.value != newest.value or slot in self._pending_overwrites):
            self._pending_overwrites[slot] = self._barrier.latest_write_id
        self.accepted[slot] = newest
