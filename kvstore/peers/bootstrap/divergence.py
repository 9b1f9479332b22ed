"""What a node does about peers on another timeline (`kvstore.state.timeline`). The server and the simulator use it.

Such peers reject each other's handshakes, so they never form a quorum or copy slots or snapshots from each other.
Either side may hold acknowledged writes, so neither is repaired automatically. The side that has a quorum goes on.
"""

from kvstore.paxos.types import AcceptorId, Configuration, node_id_of
from kvstore.replica.membership.changes import format_nodes


class Divergence:
    """Tracks which peers have another timeline than the node `acceptor_id`, and which are known to share it."""

    def __init__(self, acceptor_id: AcceptorId) -> None:
        self._acceptor_id = acceptor_id
        self._diverged_slots: dict[AcceptorId, int] = {}
        self._agreeing = {acceptor_id}

    def on_diverged(self, peer: AcceptorId, slot: int) -> None:
        """Record that `peer` has applied another value at or before `slot`."""
        self._diverged_slots[peer] = slot
        self._agreeing.discard(peer)

    def on_link_up(self, peer: AcceptorId) -> None:
        """Record that this node and `peer` have each accepted the other's handshake."""
        self._diverged_slots.pop(peer, None)
        self._agreeing.add(peer)

    def on_link_lost(self, peer: AcceptorId) -> None:
        """Record that `peer` must be compared again."""
        self._agreeing.discard(peer)

    def is_confirmed(self, configuration: Configuration) -> bool:
        """Return whether the node is connected to a quorum that shares its timeline."""
        return len(self._agreeing.intersection(configuration.voters)) >= configuration.quorum_size

    def is_in_doubt(self, configuration: Configuration) -> bool:
        """Return whether the node must serve nothing for now, because it may be the one that has diverged."""
        has_diverged_member = not self._diverged_slots.keys().isdisjoint(configuration.members)
        return has_diverged_member and not self.is_confirmed(configuration)

    def is_outvoted(self, configuration: Configuration) -> bool:
        """Return whether the node must stop for good, because the voters that may share its timeline are no quorum."""
        possibly_agreeing = configuration.voters - self._diverged_slots.keys()
        return len(possibly_agreeing) < configuration.quorum_size

    def describe(self) -> str:
        """Describe the divergence for the operator. At least one peer must have diverged."""
        peers = tuple(self._diverged_slots)
        noun = "nodes" if len(peers) > 1 else "node"
        slot = min(self._diverged_slots.values())
        return (
            f"the history of node {node_id_of(self._acceptor_id)} has diverged from that of "
            f"{noun} {format_nodes(peers)} at or before slot {slot}, "
            "probably because a data directory was restored from an old copy"
        )
