"""Read leases: how a leader may answer reads without asking anybody (L7), where the cluster's configuration says so.

With each HeartbeatReply an acceptor promises to hear no other candidate for a while. A leader that holds such promises
of a quorum knows that nobody can have been elected beside it, so what it has decided is all that was chosen. It counts
a lease from the moment at which it *sent* the heartbeat, which lies before the acceptor's own beginning, and shorter by
the drift that two clocks may have: this is the one place where safety leans on clocks (L14), and why leases are off
unless asked for. What must hold is that two nodes' clocks run at rates that differ by less than ``clock_drift_max``
over one lease, and that no clock stands still while its process runs.

A restarted acceptor does not know what it granted, so it hears no candidate for one whole lease. A leader that hands
over stops reading by its lease first, and its successor says so to the acceptors.

A grant binds though nothing was promised. A leader's late heartbeat may come after a newer one's, and must not undo
what the newer one was granted: to lower ballots nothing is granted any more. Nor may a newer leader's heartbeat undo
what an older one still relies on: where voters have come and gone, the newer one may have been elected by others. So
nobody is granted a lease before the holder's has ended or the holder gave it up; and no Prepare is answered before, not
even in the ballot of the present promise, which may come from an Accept alone.
"""

from kvstore.paxos.durability import DurabilityBarrier
from kvstore.paxos.types import ZERO_BALLOT, Ballot

__all__ = ["LeaseGrants"]


class LeaseGrants:
    """The acceptor's side: until when it hears nobody but the leader of one ballot."""

    def __init__(self, barrier: DurabilityBarrier, *, restart_hold_until: float) -> None:
        self._barrier = barrier
        self._duration_write_id = barrier.latest_write_id
        """The write that has the newest length of leases. A restarted node reads there for how long to hold back."""
        self._restart_hold_until = restart_hold_until
        self._until = float("-inf")
        self._holder = ZERO_BALLOT

    def on_duration_changed(self) -> None:
        """A configuration was recorded that may want longer leases: none is granted before that record is durable."""
        self._duration_write_id = self._barrier.latest_write_id

    def grant(self, ballot: Ballot, *, now: float, until: float) -> bool:
        """The leader of ``ballot`` is heard alone from now on until then.

        False where another one relies on that, or where a restart would not know yet for how long to hold back.
        """
        if ballot < self._holder or (ballot != self._holder and now < self._until):
            return False
        if not self._barrier.is_durable(self._duration_write_id):
            return False
        self._until = max(self._until, until)
        self._holder = ballot
        return True

    def on_promise(self, ballot: Ballot) -> None:
        """The candidate of ``ballot`` gets an answer. Whoever held a lease has none any more."""
        self._holder = ballot

    def blocks_candidate(self, *, transferred_from: Ballot | None, now: float, ballot: Ballot | None = None) -> bool:
        """Whether a candidate must not be heard yet; ``released``: the ballot whose leader asked it to take over.

        The leader itself, in its own ``ballot``, is heard: it asks on where a new configuration brings new voters. What
        was granted before a restart nobody can release: it is not known whose it was.
        """
        return now < self._restart_hold_until or (now < self._until and self._holder not in (ballot, transferred_from))

    @property
    def until(self) -> float:
        """From when on no grant of this node runs any more, be it of this process or of one before."""
        return max(self._restart_hold_until, self._until)
