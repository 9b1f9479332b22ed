"""The acceptor: one node's promise and votes ("Paxos Made Simple", §2.2 and §2.5).

It enforces the Promise invariant: never promise or accept below the promised ballot. The acceptor sends no messages
itself; `Follower` calls it and sends the replies.

A value is *chosen* once a quorum has accepted it, even if no node knows that yet. It is marked `learned` when this node
finds out, and is *decided* once the values of all earlier slots are known too.
"""

from kvstore.paxos.durability import AcceptedValue, AcceptRecord, DurabilityBarrier, LearnRecord, PromiseRecord
from kvstore.paxos.messages import AcceptedEntry, DecidedEntry
from kvstore.paxos.types import Ballot, Payload, Slot, Value, WriteId


def size_of(value: Value) -> int:
    """Estimate the encoded size in bytes: a payload's data plus overhead, or a flat amount for any other value."""
    return len(value.data) + 32 if isinstance(value, Payload) else 256


class Acceptor:
    """In-memory acceptor state. Every promise and vote is also queued for the log on disk.

    `barrier` collects those log records, and holds back replies until they are durable.

    Attributes:
        promised: Highest ballot promised, possibly not yet durable.
        accepted: Latest record of each undecided or recently decided slot.
        first_slot: Start of the log. Earlier slots exist only in the state machine.
    """

    def __init__(
        self, barrier: DurabilityBarrier, *, promised: Ballot, accepted: dict[Slot, AcceptedValue], first_slot: Slot
    ) -> None:
        self._barrier = barrier
        self.promised = promised
        self.accepted = dict(accepted)
        self.first_slot = first_slot
        # Slots that may still hold a different value on disk, with the write that replaces it.
        self._pending_overwrites: dict[Slot, WriteId] = {}

    def prepare(self, ballot: Ballot) -> bool:
        """Promise `ballot` (phase 1b). Return False if a higher ballot was already promised."""
        if ballot < self.promised:
            return False
        if ballot > self.promised:
            self.promised = ballot
            self._barrier.record(PromiseRecord(ballot))
        return True

    def accept(self, ballot: Ballot, slot: Slot, value: Value) -> bool:
        """Vote for `value` (phase 2b). Return False if a higher ballot was promised or another value is chosen."""
        if ballot < self.promised:
            return False
        assert slot >= self.first_slot, f"slot {slot} is below the log's first slot {self.first_slot}"
        stored = self.accepted.get(slot)
        if stored is not None and stored.ballot == ballot and not stored.learned:
            assert stored.value == value, f"two values in slot {slot} at ballot {ballot}"
            return True
        if stored is not None and stored.learned and stored.value != value:
            return False  # Never overwrite a chosen value with a stale leader's proposal.
        if ballot > self.promised:
            self.prepare(ballot)
        self._barrier.record(AcceptRecord(slot, ballot, value))
        self._store(slot, AcceptedValue(ballot, value, learned=stored is not None and stored.learned))
        return True

    def learn(self, entry: DecidedEntry) -> None:
        """Record a value known to be chosen. This is not a vote, so it neither checks nor raises the promise."""
        stored = self.accepted.get(entry.slot)
        if stored is not None and stored.value == entry.value:
            self.accepted[entry.slot] = AcceptedValue(stored.ballot, stored.value, learned=True)
            return
        assert stored is None or not stored.learned, f"slot {entry.slot}: two chosen values"
        self._barrier.record(LearnRecord(entry.slot, entry.ballot, entry.value))
        self._store(entry.slot, AcceptedValue(entry.ballot, entry.value, learned=True))

    def is_safe_to_decide(self, slot: Slot) -> bool:
        """Return False while the log on disk may still hold a different, older value for `slot`.

        The state machine can reach disk before the log does. If the slot were applied now and the node crashed, the
        restarted node would send its peers the older value as the decided one and break the Agreement invariant.
        """
        write_id = self._pending_overwrites.get(slot)
        if write_id is not None and self._barrier.is_durable(write_id):
            del self._pending_overwrites[slot]
            return True
        return write_id is None

    def read_page(
        self, page_start: Slot, *, entries_max: int, bytes_max: int
    ) -> tuple[tuple[AcceptedEntry, ...], Slot | None]:
        """Return the accepted entries from `page_start` on, and the start of the next page if there is one.

        The first entry is included even if it exceeds `bytes_max`.
        """
        entries: list[AcceptedEntry] = []
        size = 0
        for slot in sorted(s for s in self.accepted if s >= page_start):
            stored = self.accepted[slot]
            size += size_of(stored.value)
            if entries and (size > bytes_max or len(entries) == entries_max):
                return tuple(entries), slot
            entries.append(AcceptedEntry(slot, stored.ballot, stored.value))
        return tuple(entries), None

    def evict(self, slot: Slot) -> None:
        """Drop a decided slot from memory."""
        self.accepted.pop(slot, None)
        self._pending_overwrites.pop(slot, None)

    def _store(self, slot: Slot, newest: AcceptedValue) -> None:
        stored = self.accepted.get(slot)
        if stored is not None and (stored.value != newest.value or slot in self._pending_overwrites):
            self._pending_overwrites[slot] = self._barrier.latest_write_id
        self.accepted[slot] = newest
