"""The judge of read leases (L14): whether they run is told by the clocks of those who granted them, in true time.

A grant begins when its HeartbeatReply leaves the acceptor. It runs for the seconds that it names, as that acceptor's
clock counts them, whatever becomes of the process. Two things are held against it:

- **Who granted** a lease to a leader neither promises nor stands in a higher ballot while the grant runs, unless that
  leader has asked somebody to take over. To accept in a higher ballot is no such promise: its leader needed those of
  others, and tells nobody.
- **Who reads** without a quorum's confirmation has taken grants of a quorum that run at that moment, each by itself,
  and has not begun to hand over.

Neither asks what a core believes about its leases.
"""

from collections.abc import Callable, Collection
from typing import Final

from kvstore.paxos.messages import HeartbeatReply, Prepare, Promise, Transfer
from kvstore.paxos.types import Ballot, NodeId
from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.sim.engine.events import AnyMessage

__all__ = ["ReadLeaseChecker"]

_ROUNDING_S: Final = 1e-9
"""Of two sums of seconds that should be equal."""


class ReadLeaseChecker:
    """``ran_s``: how many seconds a node's clock has counted since the world began. Grants end at a reading of it."""

    def __init__(self, tracker: InvariantTracker, *, elapsed_s: Callable[[NodeId], float]) -> None:
        self._tracker = tracker
        self._elapsed_s = elapsed_s
        self._grants: dict[NodeId, dict[Ballot, float]] = {}
        """To which leaders' ballots each node granted a lease, and until when."""
        self._replies: dict[tuple[NodeId, Ballot, int], float] = {}
        """Until when a node granted by its first reply to a round."""
        self._received_grants: dict[Ballot, dict[NodeId, float]] = {}
        """What the leader of a ballot has been granted, as far as it knows."""
        self._transferred: dict[Ballot, None] = {}
        self.reads = 0
        """How many were answered by a lease alone."""

    # What leaves a node, and what it takes

    def on_send(self, node_id: NodeId, message: AnyMessage) -> None:
        match message:
            case HeartbeatReply(ballot=ballot, read_round=read_round, lease_s=lease_s) if lease_s > 0:
                until = self._elapsed_s(node_id) + lease_s
                self._replies.setdefault((node_id, ballot, read_round), until)
                self._grants.setdefault(node_id, {})[ballot] = until
            case Transfer(ballot):
                self._transferred[ballot] = None
            case Promise(ballot=ballot) | Prepare(ballot=ballot):
                self._check_no_active_grant(node_id, ballot)
            case _:
                pass

    def on_receive(self, sender: NodeId, reply: HeartbeatReply) -> None:
        """The leader takes a reply out of its inbox."""
        until = self._replies.get((sender, reply.ballot, reply.read_round))
        if until is not None:
            grants = self._received_grants.setdefault(reply.ballot, {})
            grants[sender] = max(until, grants.get(sender, until))

    def shorten_grants(self, node_id: NodeId, *, lease_s: float) -> None:
        """Bind a restarted node for at most `lease_s`, because a configuration with that shorter lease took effect."""
        limit = self._elapsed_s(node_id) + lease_s
        self._grants[node_id] = {holder: min(until, limit) for holder, until in self._grants.get(node_id, {}).items()}

    # What they may do

    def _check_no_active_grant(self, node_id: NodeId, ballot: Ballot) -> None:
        for holder, until in self._grants.get(node_id, {}).items():
            if holder >= ballot or holder in self._transferred:
                continue
            self._tracker.checks["Clock independence"] += 1
            left_s = until - self._elapsed_s(node_id)
            if left_s > _ROUNDING_S:
                self._tracker.fail(
                    "Clock independence",
                    f"node {node_id} hears the candidate of {ballot}; its lease to {holder} has {left_s:g} s left",
                )

    def has_grants(self, ballot: Ballot) -> bool:
        """Whether any lease ever came to the leader of ``ballot``."""
        return ballot in self._received_grants

    def on_read_ready(
        self, node_id: NodeId, ballot: Ballot, *, is_quorum: Callable[[Collection[NodeId]], bool]
    ) -> None:
        """The leader of ``ballot`` answers a read that no quorum confirmed."""
        self.reads += 1
        self._tracker.checks["Clock independence"] += 1
        left_s = {grantor: until - self._elapsed_s(grantor) for grantor, until in self._received_grants[ballot].items()}
        unexpired = [grantor for grantor, left in left_s.items() if left > -_ROUNDING_S]
        if ballot in self._transferred:
            self._tracker.fail(
                "Clock independence", f"node {node_id} reads by the lease of {ballot}, which it is handing over"
            )
        if not is_quorum((node_id, *unexpired)):
            self._tracker.fail(
                "Clock independence",
                f"node {node_id} reads by leases of {sorted(unexpired)} alone; seconds left of all: {left_s}",
            )
