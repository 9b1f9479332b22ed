"""Decides whether a node may keep serving when its history differs from a peer's.

Two nodes have *diverged* if they have applied different values in the same slot. They detect this by comparing
timelines (`kvstore.state.slots.timeline`), and then reject each other's handshakes. So they never form a quorum
together, or copy slots or snapshots from each other.

Either side may hold acknowledged writes, so neither is repaired automatically. The side that has a quorum keeps
serving. The server and the simulator both use this module.
"""

from kvstore.paxos.types import AcceptorId, Configuration, node_id_of
from kvstore.replica.membership.changes import format_nodes


class Divergence:
    """Tracks which peers have diverged from the node `acceptor_id`, and which are known to share its timeline."""

    def __init__(self, acceptor_id: AcceptorId) -> None:
        self._acceptor_id = acceptor_id
        # For each diverged peer, a slot at or before which the two histories differ.
        self._diverged_slots: dict[AcceptorId, int] = {}
        # This node and the connected peers that share its timeline.
        self._agreeing = {acceptor_id}

    def on_diverged(self, peer: AcceptorId, slot: int) -> None:
        """Record that `peer` and this node have applied different values at or before `slot`."""
        self._diverged_slots[peer] = slot
        self._agreeing.discard(peer)

    def on_link_up(self, peer: AcceptorId) -> None:
        """Record that this node and `peer` have each accepted the other's handshake."""
        self._diverged_slots.pop(peer, None)
        self._agreeing.add(peer)

    def on_link_lost(self, peer: AcceptorId) -> None:
        """Stop counting `peer` as agreeing, until new handshakes have compared the timelines again."""
        self._agreeing.discard(peer)

    def is_confirmed(self, configuration: Configuration) -> bool:
        """Return whether the node is connected to a quorum that shares its timeline."""
        return len(self._agreeing.intersection(configuration.voters)) >= configuration.quorum_size

    def is_in_doubt(self, configuration: Configuration) -> bool:
        """Return whether the node must stop serving for now.

        That is the case if a member has diverged from this node, and the node is not yet connected to a quorum that
        shares its timeline.
        """
        has_diverged_member = not self._diverged_slots.keys().isdisjoint(configuration.members)
        return has_diverged_member and not self.is_confirmed(configuration)

    def is_outvoted(self, configuration: Configuration) -> bool:
        """Return whether the node must stop for good, because the voters that have not diverged are not a quorum."""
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
