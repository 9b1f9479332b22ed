"""Read leases: linearizable reads without a quorum round trip ("Paxos Made Live", §5.2; Raft thesis, §6.4.1).

With each HeartbeatReply an acceptor undertakes to ignore other candidates for the lease duration. While a quorum of
these grants is unexpired, no other leader can be elected. The leader counts each lease from when it *sent* the
heartbeat, which is before the acceptor starts counting, and shortens the lease by the fraction `clock_drift_max`.

This is the only place where safety depends on clocks, which is why leases are off by default. Clock rates must differ
by less than `clock_drift_max`, and no clock may stop while its process runs.

The *holder* is the ballot that has this acceptor's lease. Heartbeats do not raise the promised ballot, so the promised
ballot does not tell who the holder is. Grants therefore have rules of their own:

- A ballot below the holder's gets no lease. An old leader's delayed heartbeat must not displace a newer grant.
- A higher ballot gets no lease until the holder's expires or is released by a leadership transfer. After a membership
  change, other voters may have elected the new leader while the old one still relies on this grant.
- While the lease lasts, another candidate's Prepare is ignored even if its ballot is already the promised one. An
  Accept also raises the promised ballot, so this acceptor may never have answered a Prepare from that candidate.
- Grants are not persisted, so a restarted acceptor ignores all candidates for one full lease duration.
"""

from kvstore.paxos.durability import DurabilityBarrier
from kvstore.paxos.types import ZERO_BALLOT, Ballot


class ReadLeaseGrants:
    """The acceptor's side of read leases.

    Args:
        barrier: Numbers the writes to the acceptor's log, and tracks which of them are durable.
        pre_restart_grants_until: The time until which grants from before a restart may last.
    """

    def __init__(self, barrier: DurabilityBarrier, *, pre_restart_grants_until: float) -> None:
        self._barrier = barrier
        self._required_write_id = barrier.latest_write_id  # no lease is granted until this write is durable
        self._pre_restart_grants_until = pre_restart_grants_until
        self._until = float("-inf")
        self._holder = ZERO_BALLOT

    def suspend_grants_until_durable(self) -> None:
        """Suspend grants until all log records so far are durable.

        The lease duration is a cluster setting that is replicated through the log. Call this when a decided slot may
        have changed the setting. A restarted acceptor waits only for the longest duration that it finds on disk, so a
        longer lease must not be granted until the new duration is there.
        """
        self._required_write_id = self._barrier.latest_write_id

    def grant(self, ballot: Ballot, *, now: float, until: float) -> bool:
        """Grant or extend the lease of the leader of `ballot` if that is safe, and return whether it was granted."""
        if ballot < self._holder or (ballot != self._holder and now < self._until):
            return False
        if not self._barrier.is_durable(self._required_write_id):
            return False
        self._until = max(self._until, until)
        self._holder = ballot
        return True

    def on_promise(self, ballot: Ballot) -> None:
        """Make the newly promised `ballot` the holder. The previous lease has expired or been released."""
        self._holder = ballot

    def blocks_candidate(self, *, transferred_from: Ballot | None, now: float, ballot: Ballot | None = None) -> bool:
        """Return whether an unexpired lease requires ignoring the candidate with `ballot`.

        The holder itself is exempt, because after a membership change it sends Prepare again to get promises from a
        quorum of the new voters. A candidate to which the holder has transferred leadership is also exempt, and names
        the holder in `transferred_from`. No candidate is exempt from a lease granted before a restart, because that
        lease's holder is unknown.
        """
        return now < self._pre_restart_grants_until or (
            now < self._until and self._holder not in (ballot, transferred_from)
        )

    @property
    def until(self) -> float:
        """The time by which all grants have expired, including those from before a restart."""
        return max(self._pre_restart_grants_until, self._until)
