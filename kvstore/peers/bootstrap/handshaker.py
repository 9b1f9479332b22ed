"""Creates and verifies peer handshakes with the data in the acceptor log, for the server and the simulator.

A node cannot tell that its whole data directory was restored from an old copy, but its peers can. A handshake carries
the sender's storage id, incarnation and log sequence. Peers remember the highest numbers that they have seen, and
reject lower ones. That also reveals a virtual machine that was reverted together with its memory.
"""

from dataclasses import replace

from kvstore.acceptor_log.log import AcceptorLog
from kvstore.acceptor_log.types import ClusterInfo
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import AcceptorId
from kvstore.peers.transport.handshake import Channel, Handshake, HandshakeContext, HandshakeRejection, verify_handshake
from kvstore.replica.requests.cluster_clock import ClusterClock
from kvstore.state.reader import StoreReader
from kvstore.state.slots.timeline import Run, TimelineTail


class LogHandshaker:
    """Creates a node's handshakes, and verifies its peers' handshakes.

    Args:
        log: The node's acceptor log. It supplies the node's identity, and stores each peer's highest log sequence.
        store: The node's state, whose timeline is compared with each peer's. None if the node has no state yet.
        start_id: A random number that identifies this start of the node.
        address: The peer address that the node advertises.
        release: The release of the node's software.
        clock: Supplies the node's time, and receives the peers' times.
    """

    def __init__(
        self,
        log: AcceptorLog,
        store: StoreReader | None = None,
        *,
        start_id: int = 0,
        address: str = "",
        release: str = "",
        clock: ClusterClock | None = None,
    ) -> None:
        self.acceptor_id = log.acceptor_id
        self.incarnation = log.identity.incarnation
        self.start_id = start_id
        self._log = log
        self._store = store
        self._log_sequence_at_start = log.sequence
        self._reported_sequences: dict[AcceptorId, int] = {}  # the log sequence in the latest refresh for each peer
        self._last_accepted: dict[AcceptorId, Handshake] = {}
        self._address = address
        self._release = release
        self._clock = clock

    @property
    def cluster(self) -> ClusterInfo:
        """The node's cluster, with the newest configuration that the node has stored."""
        assert self._log.cluster_info is not None, "the node has no cluster yet"
        return self._log.cluster_info

    @property
    def last_run(self) -> Run | None:
        """The newest run in the node's timeline, or None if the timeline is empty or the node has no state.

        A *run* is a series of consecutive slots with the same proposer.
        """
        return self._store.timeline.last_run if self._store else None

    def create(self, to: AcceptorId, channel: Channel = Channel.CONSENSUS) -> Handshake:
        """Return the handshake that opens a stream to the peer `to`. `channel` says what the stream will carry.

        Its log sequence is the last one that `refresh` has reported to that peer, or else the one with which this
        process started. The records that an old copy of the log has gained since then would otherwise hide the records
        that it lacks.
        """
        return Handshake(
            cluster_id=self.cluster.cluster_id,
            acceptor_id=self._log.acceptor_id,
            storage_id=self._log.identity.storage_id,
            incarnation=self._log.identity.incarnation,
            configuration=self.cluster.configuration,
            log_sequence=self.reported_sequence(to),
            to_acceptor_id=to,
            channel=channel,
            address=self._address,
            release=self._release,
            start_id=self.start_id,
            time_ms=self._clock.local_ms() if self._clock else 0,
            timeline=self._timeline(),
        )

    def refresh(self, to: AcceptorId, channel: Channel = Channel.CONSENSUS) -> Handshake:
        """Return a handshake with the current log sequence, for a stream that the peer `to` has accepted."""
        self._reported_sequences[to] = self._log.sequence
        return self.create(to, channel)

    def reported_sequence(self, peer: AcceptorId) -> int:
        """Return the highest log sequence that `peer` can remember for this node, unless the log has lost records."""
        return self._reported_sequences.get(peer, self._log_sequence_at_start)

    def _timeline(self) -> TimelineTail:
        return self._store.timeline.tail() if self._store else TimelineTail()

    def verify(self, handshake: Handshake, configuration: ClusterConfiguration) -> HandshakeRejection | None:
        """Return why a peer's handshake is rejected, or None to accept it.

        `configuration` is the newest configuration that this node knows.
        """
        last = self._last_accepted.get(handshake.acceptor_id)
        context = HandshakeContext(
            acceptor_id=self._log.acceptor_id,
            cluster_id=self.cluster.cluster_id,
            configuration=configuration,
            incarnation_seen=last.incarnation if last else 0,
            log_sequence_seen=self._log.peer_log_sequence(handshake.acceptor_id),
            diverged_slot=self.find_divergence(handshake.timeline),
            timeline=self._timeline(),
        )
        rejection = verify_handshake(handshake, context)
        if rejection and rejection.log_sequence_seen and last and last.start_id == handshake.start_id != 0:
            # Either the process was reverted with its memory, or a refresh on its other stream has overtaken this
            # handshake. Only the process can tell which, so the rejection must not make it reset its log unchecked.
            return replace(rejection, is_unconfirmed=True)
        return rejection

    def record_accepted_handshake(self, handshake: Handshake) -> None:
        """Remember a peer's incarnation and log sequence, so that `verify` rejects lower ones from now on."""
        peer = handshake.acceptor_id
        self._last_accepted[peer] = handshake
        if self._clock and handshake.time_ms:
            self._clock.on_peer_reading(peer, handshake.time_ms)
        self._log.record_peer_log_sequence(peer, log_sequence=handshake.log_sequence)

    def find_divergence(self, peer: TimelineTail) -> int | None:
        """Return a slot at or before which a peer's timeline differs from this node's, or None."""
        return self._store.timeline.find_divergence(peer) if self._store else None

    def find_diverged_peers(self) -> dict[AcceptorId, int]:
        """Compare this node's current timeline with the timeline in each peer's last accepted handshake.

        Returns:
            For each peer that has diverged, a slot at or before which the two timelines differ.
        """
        slots = {peer: self.find_divergence(handshake.timeline) for peer, handshake in self._last_accepted.items()}
        return {peer: slot for peer, slot in slots.items() if slot is not None}
