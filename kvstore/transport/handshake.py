"""Who is calling: the first frame of every stream, and whether to listen to it.

Pure: building, reading and judging a handshake touch no socket and no clock. A refusal is a sentence that names both
values, for it is all that an operator on the refused side gets to see.

A node that was wiped (another birth id) or whose old directory was put back (a log that went back) may have forgotten
promises, so nobody listens to it (L11). The log sequence is the only trace of the second case: every node remembers the
highest that each peer has shown, and a peer shows it again while it runs.
"""

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from kvproto import paxos_pb2 as pb

from kvstore.paxos.types import NodeId
from kvstore.transport.wire import NUMBER_MAX, MalformedMessage

__all__ = [
    "PROTOCOL_VERSION",
    "Channel",
    "Handshake",
    "HandshakeContext",
    "HandshakeRejection",
    "PeerHistory",
    "handshake_from_wire",
    "handshake_to_wire",
    "verify_handshake",
]

PROTOCOL_VERSION: Final = 3


class Channel(enum.Enum):
    """A channel is a connection of its own: bulk never delays what keeps a leader alive."""

    PROTOCOL = "protocol"
    BULK = "bulk"


@dataclass(frozen=True, slots=True, kw_only=True)
class Handshake:
    """What the dialer says of itself. ``log_sequence``: of its last durable record at this moment."""

    cluster_id: bytes
    node_id: NodeId
    storage_id: bytes
    incarnation: int
    configuration_epoch: int
    log_sequence: int
    to_node_id: NodeId
    channel: Channel
    protocol_version: int = PROTOCOL_VERSION


@dataclass(frozen=True, slots=True, kw_only=True)
class HandshakeContext:
    """What the answering node knows, of itself and of the caller.

    ``members`` are those of its configuration, ``births`` those that the cluster formed with or learned since.
    ``incarnation_seen`` and ``log_sequence_seen`` are the highest that the caller has shown, 0 where it has shown none.
    """

    node_id: NodeId
    cluster_id: bytes
    members: tuple[NodeId, ...]
    storage_ids: Mapping[NodeId, bytes]
    incarnation_seen: int
    log_sequence_seen: int


@dataclass(frozen=True, slots=True)
class HandshakeRejection:
    """``log_sequence_seen``: where the caller's log went back, how far it was; otherwise 0. ``incarnation_seen``: where
    a later one of the caller was here already, which; otherwise 0."""

    reason: str
    log_sequence_seen: int = 0
    incarnation_seen: int = 0
    cluster_id: bytes = b""
    """The refusing node's cluster id if it differs from the caller's; otherwise empty."""


class PeerHistory:
    """What this node remembers of each peer: the highest incarnation and log sequence that it has shown (L11).

    ``stored_sequence`` and ``store_sequence`` reach the disk; incarnations are remembered while the process runs.
    """

    def __init__(
        self, *, load_sequence: Callable[[NodeId], int], store_sequence: Callable[[NodeId, int], None]
    ) -> None:
        self._load_sequence = load_sequence
        self._store_sequence = store_sequence
        self._incarnations: dict[NodeId, int] = {}

    def incarnation(self, node_id: NodeId) -> int:
        return self._incarnations.get(node_id, 0)

    def log_sequence(self, node_id: NodeId) -> int:
        return self._load_sequence(node_id)

    def record(self, handshake: Handshake) -> None:
        node_id = handshake.node_id
        self._incarnations[node_id] = max(self.incarnation(node_id), handshake.incarnation)
        self._store_sequence(node_id, handshake.log_sequence)


def verify_handshake(handshake: Handshake, context: HandshakeContext) -> HandshakeRejection | None:
    """Why the answering node does not listen to this caller, None where it does."""
    reason = _check_identity(handshake, context)
    if reason is not None:
        return HandshakeRejection(
            reason, cluster_id=b"" if handshake.cluster_id == context.cluster_id else context.cluster_id
        )
    if handshake.incarnation < context.incarnation_seen:
        return HandshakeRejection(
            f"node {handshake.node_id} comes with incarnation {handshake.incarnation}, but incarnation "
            f"{context.incarnation_seen} of it was here already",
            incarnation_seen=context.incarnation_seen,
        )
    if handshake.log_sequence < context.log_sequence_seen:
        return HandshakeRejection(
            f"node {handshake.node_id} cannot prove its log: its log went back: "
            f"it had {context.log_sequence_seen}, now says {handshake.log_sequence} (L11)",
            log_sequence_seen=context.log_sequence_seen,
        )
    return None


def _check_identity(handshake: Handshake, context: HandshakeContext) -> str | None:
    peer = handshake.node_id
    if handshake.protocol_version != PROTOCOL_VERSION:
        return f"node {peer} speaks protocol version {handshake.protocol_version}, this node {PROTOCOL_VERSION}"
    if handshake.cluster_id != context.cluster_id:
        return (
            f"node {peer} belongs to cluster {handshake.cluster_id.hex() or 'none'}, "
            f"this node to cluster {context.cluster_id.hex()}"
        )
    if handshake.to_node_id != context.node_id:
        return f"node {peer} wants node {handshake.to_node_id}, but reached node {context.node_id}"
    if peer == context.node_id:
        return f"node {peer} calls node {context.node_id}: two nodes run under one id"
    if peer not in context.members or peer not in context.storage_ids:
        members = ", ".join(str(member) for member in context.members)
        return f"node {peer} is not a member: the configuration has nodes {members}"
    storage_id = context.storage_ids[peer]
    if handshake.storage_id != storage_id:
        return (
            f"node {peer} has birth id {handshake.storage_id.hex()}, but the cluster knows it by {storage_id.hex()}: "
            "its data directory was wiped or replaced (L11)"
        )
    return None


def handshake_to_wire(handshake: Handshake) -> pb.Handshake:
    return pb.Handshake(
        protocol_version=handshake.protocol_version,
        cluster_id=handshake.cluster_id,
        node_id=handshake.node_id,
        storage_id=handshake.storage_id,
        incarnation=handshake.incarnation,
        configuration_epoch=handshake.configuration_epoch,
        log_sequence=handshake.log_sequence,
        to_node_id=handshake.to_node_id,
        channel=_CHANNEL_TO_WIRE[handshake.channel],
    )


def handshake_from_wire(frame: pb.Frame | pb.SnapshotRequest) -> Handshake:
    """The handshake in ``frame``. MalformedMessage where there is none, or one that no node can have sent."""
    if not frame.HasField("handshake"):
        raise MalformedMessage("a stream begins with a handshake, this one does not")
    wire = frame.handshake
    channel = _CHANNEL_FROM_WIRE.get(wire.channel)
    if channel is None:
        raise MalformedMessage(f"node {wire.node_id} asks for channel {wire.channel}, which does not exist")
    if wire.node_id == 0:
        raise MalformedMessage("a handshake from node 0, which is nobody")
    for name in ("incarnation", "configuration_epoch", "log_sequence"):
        if getattr(wire, name) > NUMBER_MAX:
            raise MalformedMessage(f"node {wire.node_id} has {name} {getattr(wire, name)}, above {NUMBER_MAX}")
    return Handshake(
        protocol_version=wire.protocol_version,
        cluster_id=wire.cluster_id,
        node_id=NodeId(wire.node_id),
        storage_id=wire.storage_id,
        incarnation=wire.incarnation,
        configuration_epoch=wire.configuration_epoch,
        log_sequence=wire.log_sequence,
        to_node_id=NodeId(wire.to_node_id),
        channel=channel,
    )


_CHANNEL_TO_WIRE = {Channel.PROTOCOL: pb.CHANNEL_PROTOCOL, Channel.BULK: pb.CHANNEL_BULK}
_CHANNEL_FROM_WIRE: dict[int, Channel] = {wire: channel for channel, wire in _CHANNEL_TO_WIRE.items()}
