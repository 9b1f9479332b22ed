"""Checks of read leases, which let a leader read without a quorum round trip and make safety depend on clocks.

A *grant* is an acceptor's commitment to the leader (the *holder*) not to help elect another leader for some time. The
grant starts when the acceptor sends a HeartbeatReply, is timed by that acceptor's clock, and survives restarts.

- During a grant, the grantor neither promises nor campaigns in a higher ballot, unless the holder has begun a
  leadership transfer. The grantor may accept in a higher ballot, because other nodes elected that ballot's leader.
- A leader that reads without a quorum round trip has received unexpired grants from a quorum, and has not begun a
  leadership transfer.

Violations are reported under "Clock independence", the invariant that only read leases may rely on clocks for safety.
"""

from collections.abc import Callable, Collection
from typing import Final

from kvstore.paxos.messages import HeartbeatReply, Prepare, Promise, Transfer
from kvstore.paxos.types import AcceptorId, Ballot
from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.sim.engine.events import AnyMessage

_ROUNDING_S: Final = 1e-9


class ReadLeaseChecker:
    """Tracks grants. `elapsed_s` returns the seconds that a node's clock has counted since the run began."""

    def __init__(self, tracker: InvariantTracker, *, elapsed_s: Callable[[AcceptorId], float]) -> None:
        self._tracker = tracker
        self._elapsed_s = elapsed_s
        self._grants: dict[AcceptorId, dict[Ballot, float]] = {}
        """Expiry times by grantor and ballot."""
        self._replies: dict[tuple[AcceptorId, Ballot, int], float] = {}
        """Expiry time of the grant in a node's first reply to each heartbeat."""
        self._received_grants: dict[Ballot, dict[AcceptorId, float]] = {}
        self._transferred: set[Ballot] = set()
        self.reads_served = 0
        """Number of reads confirmed by a lease alone."""

    def on_send(self, acceptor_id: AcceptorId, message: AnyMessage) -> None:
        """Record a grant or leadership transfer, or check that no grant forbids a Prepare or Promise."""
        match message:
            case HeartbeatReply(ballot=ballot, heartbeat_number=heartbeat_number, lease_s=lease_s) if lease_s > 0:
                until = self._elapsed_s(acceptor_id) + lease_s
                self._replies.setdefault((acceptor_id, ballot, heartbeat_number), until)
                self._grants.setdefault(acceptor_id, {})[ballot] = until
            case Transfer(ballot):
                self._transferred.add(ballot)
            case Promise(ballot=ballot) | Prepare(ballot=ballot):
                self._check_no_active_grant(acceptor_id, ballot)

    def on_receive(self, sender: AcceptorId, reply: HeartbeatReply) -> None:
        """Record that the leader received a heartbeat reply."""
        until = self._replies.get((sender, reply.ballot, reply.heartbeat_number))
        if until is not None:
            grants = self._received_grants.setdefault(reply.ballot, {})
            grants[sender] = max(until, grants.get(sender, until))

    def shorten_grants(self, acceptor_id: AcceptorId, *, lease_s: float) -> None:
        """Make a restarted node's grants expire within `lease_s`, the cluster's new and shorter lease duration.

        The node does not remember its grants, so it honors them by waiting for the duration that is configured now.
        """
        limit = self._elapsed_s(acceptor_id) + lease_s
        self._grants[acceptor_id] = {
            holder_ballot: min(until, limit) for holder_ballot, until in self._grants.get(acceptor_id, {}).items()
        }

    def _check_no_active_grant(self, acceptor_id: AcceptorId, ballot: Ballot) -> None:
        for holder_ballot, until in self._grants.get(acceptor_id, {}).items():
            if holder_ballot >= ballot or holder_ballot in self._transferred:
                continue
            self._tracker.checks["Clock independence"] += 1
            left_s = until - self._elapsed_s(acceptor_id)
            if left_s > _ROUNDING_S:
                self._tracker.fail(
                    "Clock independence",
                    f"node {acceptor_id} promises {ballot}; its grant to {holder_ballot} has {left_s:g} s left",
                )

    def has_grants(self, ballot: Ballot) -> bool:
        """Return whether the leader of `ballot` ever received a grant."""
        return ballot in self._received_grants

    def on_read_ready(
        self, acceptor_id: AcceptorId, ballot: Ballot, *, is_quorum: Callable[[Collection[AcceptorId]], bool]
    ) -> None:
        """Check a read that the leader of `ballot` served without a quorum round trip."""
        self.reads_served += 1
        self._tracker.checks["Clock independence"] += 1
        left_s = {grantor: until - self._elapsed_s(grantor) for grantor, until in self._received_grants[ballot].items()}
        unexpired = [grantor for grantor, left in left_s.items() if left > -_ROUNDING_S]
        if ballot in self._transferred:
            self._tracker.fail(
                "Clock independence", f"node {acceptor_id} serves a lease read during a leadership transfer"
            )
        if not is_quorum((acceptor_id, *unexpired)):
            self._tracker.fail(
                "Clock independence", f"node {acceptor_id} lacks a quorum of grants; seconds left: {left_s}"
            )
