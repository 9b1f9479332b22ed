"""Phase 1: collecting promises and selecting the values that a new leader must propose again.

In each slot for which the promises report votes, the leader must propose the value of the vote with the highest ballot.
For example, if one acceptor reports value A in ballot 2.1 and another reports value B in ballot 3.2, the leader
proposes B. This is the "Value selection" invariant, P2c in "Paxos Made Simple", §2.2.

The rule preserves any value that was already chosen. Suppose that value V was chosen in an earlier ballot b. A quorum
voted for V, and any two quorums overlap, so at least one promise reports a vote in ballot b or higher. The leaders of
all ballots above b followed the same rule, so they too proposed V. The vote with the highest ballot is therefore for V.

An acceptor that has already decided a slot reports no vote for it, but only that it is decided. The leader proposes
nothing in that slot, even if other acceptors report votes there (see `PhaseOne.reported_decided_end`).

This module only keeps track of the promises. `Proposer` sends the messages.
"""

from dataclasses import dataclass, field
from math import inf

from kvstore.paxos.messages import AcceptedEntry, Promise
from kvstore.paxos.types import AcceptorId, Ballot, Slot


@dataclass(slots=True)
class _PartialPromise:
    """The part of one acceptor's promise that has arrived so far, while more pages are to come."""

    next_page_start: Slot
    entries: list[AcceptedEntry] = field(default_factory=list)


class PhaseOne:
    """Collects promises for all slots ≥ `from_slot` at once ("Paxos Made Simple", §3).

    Attributes:
        resend_at: When to retransmit Prepare to the voters that have not promised.
        promised_by: Nodes whose promise has arrived in full. A promise can span several pages.
        reported_decided_end: The highest `decided_end` or `first_slot` in any promise. The slots below it are already
            chosen, but the acceptor that decided or truncated them reports no votes for them. The leader must therefore
            never propose in those slots, and fetches their values with catch-up instead.
        recovered_end: One past the highest slot reported as accepted or decided.
        adopted: The highest-ballot vote reported for each slot. The leader must propose its value (§2.2, P2c).
    """

    def __init__(self, ballot: Ballot, from_slot: Slot) -> None:
        self.ballot = ballot
        self.from_slot = from_slot
        self.resend_at = inf
        self.promised_by: dict[AcceptorId, None] = {}
        self.reported_decided_end = from_slot
        self.recovered_end = from_slot
        self.adopted: dict[Slot, AcceptedEntry] = {}
        self._partial: dict[AcceptorId, _PartialPromise] = {}

    def next_page_start(self, acceptor_id: AcceptorId) -> Slot | None:
        """Return the first slot of the next page to request from `acceptor_id`, or None if its promise is complete."""
        if acceptor_id in self.promised_by:
            return None
        partial = self._partial.get(acceptor_id)
        return partial.next_page_start if partial else self.from_slot

    def receive(self, sender: AcceptorId, promise: Promise) -> bool:
        """Add one page of a promise. Return False, changing nothing, for a duplicate or unrequested page."""
        assert promise.ballot == self.ballot
        if promise.page_start != self.next_page_start(sender):
            return False
        partial = self._partial.setdefault(sender, _PartialPromise(self.from_slot))
        partial.entries.extend(promise.accepted)
        self.reported_decided_end = max(self.reported_decided_end, promise.decided_end, promise.first_slot)
        self.recovered_end = max(self.recovered_end, self.reported_decided_end)
        if promise.next_page_start is not None:
            assert promise.next_page_start > partial.next_page_start, "promise pages must advance"
            partial.next_page_start = promise.next_page_start
            return True
        del self._partial[sender]
        self.promised_by[sender] = None
        for entry in partial.entries:
            self._adopt(entry)
        return True

    def _adopt(self, entry: AcceptedEntry) -> None:
        self.recovered_end = max(self.recovered_end, Slot(entry.slot + 1))
        best = self.adopted.get(entry.slot)
        if best is None or entry.ballot > best.ballot:
            self.adopted[entry.slot] = entry
        elif entry.ballot == best.ballot:
            assert entry.value == best.value, f"two values in slot {entry.slot} at ballot {entry.ballot}"
