"""The production peer handshake, without the wire encoding, and the addresses of simulated machines.

A node cannot tell that its whole data directory was restored from an old copy, but its peers can. A handshake carries
the random id of the sender's log (*storage id*), its number of starts (*incarnation*) and the number of its last log
record (*log sequence*). Peers remember the highest numbers that they have seen, and reject lower ones.
"""

from collections.abc import Mapping
from random import Random

from kvstore.paxos.types import AcceptorId, NodeId
from kvstore.sim.engine.events import MachineId
from kvstore.storage.memory_log import MemoryAcceptorLog
from kvstore.storage.types import STORAGE_ID_BYTES, ClusterInfo
from kvstore.transport.handshake import (
    Channel,
    Handshake,
    HandshakeContext,
    HandshakeRejection,
    PeerHistory,
    verify_handshake,
)


def address_of(machine_id: int) -> str:
    """Return the peer address of a machine."""
    return f"node{machine_id}:2380"


def machine_of(address: str) -> MachineId:
    """Return the machine that has a peer address."""
    return int(address.removeprefix("node").partition(":")[0])


def bootstrapped_cluster(
    initial_members: Mapping[MachineId, Random], *, reconfig_delay_slots: int, read_lease_ms: int = 0
) -> ClusterInfo:
    """Return what the initial members agree on when they form a cluster.

    Args:
        initial_members: The initial members, each with the generator from which its storage id is drawn.
        reconfig_delay_slots: Number of slots after which a decided membership change takes effect.
        read_lease_ms: Duration of the leader's read lease; 0 disables it.
    """
    return ClusterInfo(
        cluster_id=b"simulate",
        storage_ids={NodeId(node_id): rng.randbytes(STORAGE_ID_BYTES) for node_id, rng in initial_members.items()},
        peers={NodeId(node_id): address_of(node_id) for node_id in initial_members},
        reconfig_delay_slots=reconfig_delay_slots,
        read_lease_ms=read_lease_ms,
    )


class Handshaker:
    """Creates and verifies handshakes for the process that owns `log`."""

    def __init__(self, log: MemoryAcceptorLog) -> None:
        self._log = log
        self._history = PeerHistory(
            load_sequence=log.peer_log_sequence,
            store_sequence=lambda peer, sequence: log.record_peer_log_sequence(peer, log_sequence=sequence),
        )

    @property
    def cluster(self) -> ClusterInfo:
        """The node's cluster, with the newest configuration that it has stored."""
        assert self._log.cluster_info is not None, "the node has not joined"
        return self._log.cluster_info

    def peer_machines(self) -> dict[AcceptorId, MachineId]:
        """Return the machine of each acceptor that this node dials: the other members that have ever started."""
        configuration = self.cluster.configuration
        return {
            member: machine_of(configuration.addresses[member])
            for member in configuration.members
            if member != self._log.acceptor_id and member in configuration.storage_ids
        }

    def create(self, to: AcceptorId) -> Handshake:
        """Return this node's handshake for the acceptor `to`."""
        return Handshake(
            cluster_id=self.cluster.cluster_id,
            acceptor_id=self._log.acceptor_id,
            storage_id=self._log.identity.storage_id,
            incarnation=self._log.identity.incarnation,
            configuration=self.cluster.configuration,
            log_sequence=self._log.sequence,
            to_acceptor_id=to,
            channel=Channel.CONSENSUS,
        )

    def verify(self, peer: Handshake) -> HandshakeRejection | None:
        """Return the rejection of a peer's handshake, or None if it is accepted."""
        context = HandshakeContext(
            acceptor_id=self._log.acceptor_id,
            cluster_id=self.cluster.cluster_id,
            configuration=self.cluster.configuration,
            incarnation_seen=self._history.incarnation(peer.acceptor_id),
            log_sequence_seen=self._history.log_sequence(peer.acceptor_id),
        )
        rejection = verify_handshake(peer, context)
        if rejection is None:
            self._history.record(peer)
        return rejection
