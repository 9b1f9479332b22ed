"""The handshake that opens every peer stream, and its verification. Free of I/O, so that the simulator runs it too.

A node whose data directory was wiped or restored from an old copy may have lost promises, so its peers reject it (the
Log integrity invariant). A wiped node has a new storage id. A restored node shows a lower log sequence than before:
each node reports its sequence periodically, and its peers persist the highest value. A node's *incarnation* counts its
starts.
"""

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from kvproto import paxos_pb2 as pb

from kvstore.paxos.types import NodeId
from kvstore.transport.wire import NUMBER_MAX, MalformedMessage

PROTOCOL_VERSION: Final = 3


class Channel(enum.Enum):
    """A traffic class. Each has its own connection, so that bulk transfers never delay heartbeats."""

    PROTOCOL = "protocol"
    BULK = "bulk"


_CHANNEL_TO_WIRE = {Channel.PROTOCOL: pb.CHANNEL_PROTOCOL, Channel.BULK: pb.CHANNEL_BULK}
_CHANNEL_FROM_WIRE: dict[int, Channel] = {wire: channel for channel, wire in _CHANNEL_TO_WIRE.items()}


@dataclass(frozen=True, slots=True, kw_only=True)
class Handshake:
    """The dialing node's identity. `log_sequence` is the sequence number of its last durable log record."""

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
    """The listening node's view of the cluster. The `_seen` fields are the dialer's highest earlier values, or 0."""

    node_id: NodeId
    cluster_id: bytes
    members: tuple[NodeId, ...]
    storage_ids: Mapping[NodeId, bytes]
    incarnation_seen: int
    log_sequence_seen: int


@dataclass(frozen=True, slots=True)
class HandshakeRejection:
    """Why a handshake was rejected. Each optional field holds the rejecting node's value if that check failed."""

    reason: str  # names both values, because it is all that the rejected node's operator sees
    log_sequence_seen: int = 0
    incarnation_seen: int = 0
    cluster_id: bytes = b""


class PeerHistory:
    """The highest incarnation (in memory) and log sequence (persisted by the callbacks) seen from each peer."""

    def __init__(
        self, *, load_sequence: Callable[[NodeId], int], store_sequence: Callable[[NodeId, int], None]
    ) -> None:
        self._load_sequence = load_sequence
        self._store_sequence = store_sequence
        self._incarnations: dict[NodeId, int] = {}

    def incarnation(self, node_id: NodeId) -> int:
        """Return the peer's highest incarnation, or 0."""
        return self._incarnations.get(node_id, 0)

    def log_sequence(self, node_id: NodeId) -> int:
        """Return the peer's highest log sequence, or 0."""
        return self._load_sequence(node_id)

    def record(self, handshake: Handshake) -> None:
        """Record an accepted handshake."""
        node_id = handshake.node_id
        self._incarnations[node_id] = max(self.incarnation(node_id), handshake.incarnation)
        self._store_sequence(node_id, handshake.log_sequence)


def verify_handshake(handshake: Handshake, context: HandshakeContext) -> HandshakeRejection | None:
    """Return the rejection of an unacceptable handshake, or None to accept it."""
    reason = _check_identity(handshake, context)
    if reason is not None:
        cluster_id = b"" if handshake.cluster_id == context.cluster_id else context.cluster_id
        return HandshakeRejection(reason, cluster_id=cluster_id)
    if handshake.incarnation < context.incarnation_seen:
        return HandshakeRejection(
            f"node {handshake.node_id} has incarnation {handshake.incarnation}, below the last seen, "
            f"{context.incarnation_seen}; is it running twice, or on an old copy of its data directory?",
            incarnation_seen=context.incarnation_seen,
        )
    if handshake.log_sequence < context.log_sequence_seen:
        return HandshakeRejection(
            f"node {handshake.node_id} has log sequence {handshake.log_sequence}, below the last seen, "
            f"{context.log_sequence_seen}; was its data directory restored from an old copy?",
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
        return f"node {peer} dialed node {handshake.to_node_id}, but reached node {context.node_id}"
    if peer == context.node_id:
        return f"two nodes are running with node id {peer}"
    if peer not in context.members or peer not in context.storage_ids:
        members = ", ".join(str(member) for member in context.members)
        return f"node {peer} is not a member: the configuration has nodes {members}"
    storage_id = context.storage_ids[peer]
    if handshake.storage_id != storage_id:
        return (
            f"node {peer} has storage id {handshake.storage_id.hex()}, but the cluster expects {storage_id.hex()}: "
            "its data directory was wiped or replaced"
        )
    return None


def handshake_to_wire(handshake: Handshake) -> pb.Handshake:
    """Convert a handshake to its protobuf form."""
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
    """Extract the handshake from `frame`. Raises `MalformedMessage` if it is missing or invalid."""
    if not frame.HasField("handshake"):
        raise MalformedMessage("the stream does not start with a handshake")
    wire = frame.handshake
    channel = _CHANNEL_FROM_WIRE.get(wire.channel)
    if channel is None:
        raise MalformedMessage(f"node {wire.node_id} requested unknown channel {wire.channel}")
    if wire.node_id == 0:
        raise MalformedMessage("handshake has the invalid node id 0")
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
