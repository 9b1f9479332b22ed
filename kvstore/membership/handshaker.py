"""Peer handshakes that are backed by the acceptor log. The server and the simulator both use them.

A node cannot tell that its whole data directory was restored from an old copy, but its peers can. A handshake carries
the random id of the sender's log (*storage id*), how often the sender has started (*incarnation*) and the number of
its last log record (*log sequence*). Peers remember the highest numbers that they have seen, and reject lower ones.
"""

from kvstore.paxos.types import AcceptorId, Configuration
from kvstore.storage.log import AcceptorLog
from kvstore.storage.types import ClusterInfo
from kvstore.transport.handshake import Channel, Handshake, HandshakeContext, HandshakeRejection, verify_handshake


class LogHandshaker:
    """Creates a node's handshakes, and verifies those of its peers.

    Args:
        log: The node's acceptor log. It supplies the node's identity, and stores each peer's highest log sequence.
        address: The peer address that the node advertises.
    """

    def __init__(self, log: AcceptorLog, *, address: str = "") -> None:
        self.acceptor_id = log.acceptor_id
        self.incarnation = log.identity.incarnation
        self._log = log
        self._address = address
        self._incarnations_seen: dict[AcceptorId, int] = {}

    @property
    def cluster(self) -> ClusterInfo:
        """The node's cluster, with the newest configuration (member list) that the node has stored."""
        assert self._log.cluster_info is not None, "the node has no cluster yet"
        return self._log.cluster_info

    def create(self, to: AcceptorId, channel: Channel = Channel.CONSENSUS) -> Handshake:
        """Return this node's handshake for the peer `to`. `channel` says what the connection will carry."""
        return Handshake(
            cluster_id=self.cluster.cluster_id,
            acceptor_id=self._log.acceptor_id,
            storage_id=self._log.identity.storage_id,
            incarnation=self._log.identity.incarnation,
            configuration=self.cluster.configuration,
            log_sequence=self._log.sequence,
            to_acceptor_id=to,
            channel=channel,
            address=self._address,
        )

    def verify(self, handshake: Handshake, configuration: Configuration) -> HandshakeRejection | None:
        """Return the rejection of a peer's handshake, or None. `configuration` is the newest that this node knows."""
        context = HandshakeContext(
            acceptor_id=self._log.acceptor_id,
            cluster_id=self.cluster.cluster_id,
            configuration=configuration,
            incarnation_seen=self._incarnations_seen.get(handshake.acceptor_id, 0),
            log_sequence_seen=self._log.peer_log_sequence(handshake.acceptor_id),
        )
        return verify_handshake(handshake, context)

    def record_accepted_handshake(self, handshake: Handshake) -> None:
        """Remember a peer's incarnation and log sequence, so that `verify` rejects lower ones from now on."""
        peer = handshake.acceptor_id
        self._incarnations_seen[peer] = max(self._incarnations_seen.get(peer, 0), handshake.incarnation)
        self._log.record_peer_log_sequence(peer, log_sequence=handshake.log_sequence)
