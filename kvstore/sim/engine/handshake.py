"""The production peer handshake, without the wire encoding.

A log that was rolled back together with its high-water mark passes local verification. Only peers can detect the
rollback: each remembers the node's highest log sequence and rejects a lower one (the Log integrity invariant).

The *high-water mark* records the log's end in a separate file, to detect lost commits.
"""

from kvstore.paxos.types import NodeId
from kvstore.storage.memory_log import MemoryAcceptorLog
from kvstore.transport.handshake import Channel, Handshake, HandshakeContext, PeerHistory, verify_handshake


class Handshaker:
    """Creates and verifies handshakes for the process that owns `log`."""

    def __init__(self, log: MemoryAcceptorLog) -> None:
        self._log = log
        self._memory = PeerHistory(
            load_sequence=log.peer_sequence,
            store_sequence=lambda node_id, sequence: log.record_peer_sequence(node_id, log_sequence=sequence),
        )

    def create(self, to: NodeId) -> Handshake:
        """Return this node's handshake for the peer `to`."""
        identity = self._log.identity
        assert identity.cluster_id is not None, "all nodes of a world belong to one cluster"
        return Handshake(
            cluster_id=identity.cluster_id,
            node_id=identity.node_id,
            storage_id=identity.storage_id,
            incarnation=identity.incarnation,
            configuration_epoch=0,
            log_sequence=self._log.sequence,
            to_node_id=to,
            channel=Channel.PROTOCOL,
        )

    def verify(self, peer: Handshake) -> str | None:
        """Return the reason for rejecting a peer's handshake, or None if it is accepted."""
        identity = self._log.identity
        assert identity.cluster_id is not None
        expected = HandshakeContext(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            members=(peer.node_id,),
            storage_ids={peer.node_id: peer.storage_id},
            incarnation_seen=self._memory.incarnation(peer.node_id),
            log_sequence_seen=self._memory.log_sequence(peer.node_id),
        )
        rejection = verify_handshake(peer, expected)
        if rejection is not None:
            return rejection.reason
        self._memory.record(peer)
        return None
