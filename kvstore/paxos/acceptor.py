"""The acceptor: phases 1b and 2b ("Paxos Made Simple", §2.2 and §2.5).

It enforces the Promise invariant: never promise or accept below the promised ballot. Every node is an acceptor, and
handles its own Prepare and Accept messages like any peer's.

Nothing here touches a disk. A record goes to the `DurabilityBarrier`, which hands it to the driver in
`Effects.log_write`, and holds back the reply until the driver has called `Paxos.on_persisted`.
"""

from kvstore.paxos.durability import (
    AcceptedValue,
    AcceptRecord,
    DurabilityBarrier,
    LearnRecord,
    PromiseRecord,
    RecoveredState,
)
from kvstore.paxos.effects import Outbox
from kvstore.paxos.messages import Accept, Accepted, AcceptedEntry, DecidedEntry, Nack, Prepare, Promise
from kvstore.paxos.types import AcceptorId, Ballot, PaxosConfig, Payload, Slot, Value, WriteId


def size_of(value: Value) -> int:
    """Estimate the encoded size in bytes: a payload's data plus overhead, or a flat amount for any other value."""
    return len(value.data) + 32 if isinstance(value, Payload) else 256


class Acceptor:
    """Answers Prepare and Accept. Each promise and vote is queued for the log, and its reply waits for the disk.

    Attributes:
        promised: Highest ballot promised, possibly not yet durable.
        accepted: Latest vote or learned value of each undecided or recently decided slot.
        first_slot: The oldest slot that is still in the log. Earlier slots have been applied and then deleted from the
            log.
    """

    def __init__(
        self, config: PaxosConfig, recovered: RecoveredState, *, barrier: DurabilityBarrier, outbox: Outbox
    ) -> None:
        self._config = config
        self._barrier = barrier
        self._outbox = outbox
        self.promised = recovered.promised
        self.accepted = {slot: stored for slot, stored in recovered.accepted.items() if slot >= recovered.decided_end}
        self.first_slot = recovered.first_slot
        # Slots whose value has been replaced in memory, while the disk may still hold the old value. Each slot maps to
        # the log write that stores the new value.
        self._pending_overwrites: dict[Slot, WriteId] = {}

    def on_prepare(self, sender: AcceptorId, message: Prepare, *, decided_end: Slot) -> bool:
        """Run phase 1b: promise the ballot and report this acceptor's votes, or reject the ballot with a Nack.

        The Promise holds one *page* of votes: as many as fit in one message. The candidate requests each further page
        with another Prepare.

        Returns:
            Whether the ballot was promised.
        """
        if message.ballot < self.promised:
            # It would be safe to send this Nack at once. But this node may be a candidate itself, with a Prepare that
            # is still waiting for the disk. If the Nack overtook that Prepare, the rejected node would campaign again,
            # and the two candidates would keep preempting each other. So the Nack waits for the disk too.
            self._outbox.send_when_durable(sender, Nack(self.promised))
            return False
        self._promise(message.ballot)
        entries, next_page_start = self._read_page(max(message.page_start, decided_end))
        self._outbox.send_when_durable(
            sender,
            Promise(
                ballot=message.ballot,
                page_start=message.page_start,
                accepted=entries,
                next_page_start=next_page_start,
                decided_end=decided_end,
                first_slot=self.first_slot,
            ),
        )
        return True

    def on_accept(self, sender: AcceptorId, message: Accept, *, decided_end: Slot) -> bool:
        """Run phase 2b: vote for the value, ignore the Accept (abstain), or reject the ballot with a Nack.

        Returns:
            Whether the ballot is current, meaning that it is not below the promised ballot. If it is current, this node
            may treat the sender as its leader. The result is True both after a vote and after an abstention.
        """
        ballot = message.ballot
        slot = message.slot
        value = message.value
        if ballot < self.promised:
            self._outbox.send(sender, Nack(self.promised))
            return False
        stored = self.accepted.get(slot)
        if self._must_abstain(message, stored, decided_end):
            return True  # no vote in this slot, but the ballot is current
        # A retransmitted Accept whose vote is already recorded needs no new record, only another reply.
        if stored is None or stored.ballot != ballot or stored.learned:
            self._promise(ballot)
            self._barrier.record(AcceptRecord(slot, ballot, value))
            self._store(slot, AcceptedValue(ballot, value, learned=stored is not None and stored.learned))
        self._outbox.send_when_durable(sender, Accepted(ballot, slot, Slot(slot + 1)))
        return True

    def _promise(self, ballot: Ballot) -> None:
        if ballot > self.promised:
            self.promised = ballot
            self._barrier.record(PromiseRecord(ballot))

    def _must_abstain(self, message: Accept, stored: AcceptedValue | None, decided_end: Slot) -> bool:
        """Return whether to ignore an Accept although its ballot is high enough. Not voting is always safe (§2.2)."""
        # Slots below `first_slot` are already decided and have been deleted from the log. Slots far ahead of
        # `decided_end` are refused too. Every vote stays in memory until its slot is decided, so without this limit the
        # memory use of a lagging node would grow without bound.
        if not self.first_slot <= message.slot < decided_end + self._config.lookahead_slots:
            return True
        # A vote must not overwrite a decided value. The promise alone does not prevent that, because the value may have
        # been chosen in a higher ballot that this node never promised.
        if stored is None:
            # If the slot is already decided, its value has been evicted from memory. This node then cannot check that
            # the Accept has the same value, so it abstains.
            return message.slot < decided_end
        # The stored value must not change if it is known to be chosen (learned or decided), or if it was accepted in
        # this same ballot. A proposer normally sends only one value per slot and ballot. But if its disk was rolled
        # back to an old copy, it can reuse a ballot with a different value.
        is_fixed = stored.learned or message.slot < decided_end or stored.ballot == message.ballot
        return is_fixed and stored.value != message.value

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

        Suppose that the slot were applied now, and the node crashed after the state machine had reached the disk but
        before the log had. After the restart, the slot would count as decided, while the log still held the older
        value. The node would send that older value to lagging peers as the decided value, and they would disagree with
        the rest of the cluster.
        """
        write_id = self._pending_overwrites.get(slot)
        if write_id is not None and self._barrier.is_durable(write_id):
            del self._pending_overwrites[slot]
            return True
        return write_id is None

    def _read_page(self, page_start: Slot) -> tuple[tuple[AcceptedEntry, ...], Slot | None]:
        """Return the accepted entries from `page_start` on, and the start of the next page if there is one.

        The first entry is included even if it exceeds `page_bytes_max`.
        """
        entries: list[AcceptedEntry] = []
        size = 0
        for slot in sorted(s for s in self.accepted if s >= page_start):
            stored = self.accepted[slot]
            size += size_of(stored.value)
            if entries and (size > self._config.page_bytes_max or len(entries) == self._config.page_entries_max):
                return tuple(entries), slot
            entries.append(AcceptedEntry(slot, stored.ballot, stored.value))
        return tuple(entries), None

    def evict(self, slot: Slot) -> None:
        """Drop a decided slot from memory."""
        self.accepted.pop(slot, None)
        self._pending_overwrites.pop(slot, None)

    def _store(self, slot: Slot, newest: AcceptedValue) -> None:
        """Keep `newest` as the latest record of `slot`.

        If it replaces a different value, also remember which log write stores it. `is_safe_to_decide` returns False
        until that write is durable.
        """
        stored = self.accepted.get(slot)
        if stored is not None and (stored.value != newest.value or slot in self._pending_overwrites):
            self._pending_overwrites[slot] = self._barrier.latest_write_id
        self.accepted[slot] = newest
