"""The handshake that opens every peer stream, and its verification. Free of I/O, so that the simulator runs it too.

A node whose data directory was wiped or restored from an old copy may have lost promises, so its peers reject it. A
wiped node has a new *storage id*, the random id of its data directory. A restored node shows a lower *log sequence*,
the number of its last durable log record: each node reports that number periodically, and its peers persist the highest
value. Peers also reject a node whose *incarnation*, the count of its starts, has gone down.

The listener compares its newest decided configuration (member list) with the dialer's. The configuration with the
higher *epoch*, which counts membership changes, says who is a member. A lagging node thus admits a leader that it has
never heard of, and a removed node learns of its removal when it dials.

An acceptor id combines the node id (`--id`) with a *generation* that counts replacements of the node's disk.
"""

import enum
from dataclasses import dataclass
from typing import Final, Protocol

from kvproto import paxos_pb2 as pb

from kvstore.paxos.membership import check_version, format_nodes
from kvstore.paxos.types import LATEST_CLUSTER_VERSION, AcceptorId, Configuration, node_id_of
from kvstore.transport.codec import configuration_from_wire, configuration_to_wire
from kvstore.transport.wire import SQLITE_INTEGER_MAX, MalformedMessage

PROTOCOL_VERSION: Final = LATEST_CLUSTER_VERSION


class Channel(enum.Enum):
    """A traffic class. Each has its own connection, so that bulk transfers never delay heartbeats."""

    CONSENSUS = "consensus"  # votes, heartbeats and other messages that must not wait
    BULK = "bulk"  # catch-up data and forwarded writes


_CHANNEL_TO_WIRE = {Channel.CONSENSUS: pb.CHANNEL_CONSENSUS, Channel.BULK: pb.CHANNEL_BULK}
_CHANNEL_FROM_WIRE: dict[int, Channel] = {wire: channel for channel, wire in _CHANNEL_TO_WIRE.items()}


@dataclass(frozen=True, slots=True, kw_only=True)
class Handshake:
    """The dialing node's identity.

    Attributes:
        configuration: The newest decided configuration that the dialer knows. None if it runs an old release that does
            not support membership changes.
        log_sequence: Sequence number of its last durable log record.
        address: Its advertised peer address.
        version: Highest cluster version that it supports. As in etcd, that version gates features during an upgrade.
    """

    cluster_id: bytes
    acceptor_id: AcceptorId
    storage_id: bytes
    incarnation: int
    configuration: Configuration | None
    log_sequence: int
    to_acceptor_id: AcceptorId
    channel: Channel
    address: str = ""
    version: int = LATEST_CLUSTER_VERSION


@dataclass(frozen=True, slots=True, kw_only=True)
class HandshakeContext:
    """The listening node's view of the cluster.

    The `_seen` fields are the highest values that the dialer has reported before, or 0.
    """

    acceptor_id: AcceptorId
    cluster_id: bytes
    configuration: Configuration
    incarnation_seen: int
    log_sequence_seen: int
    version: int = LATEST_CLUSTER_VERSION


@dataclass(frozen=True, slots=True)
class HandshakeRejection:
    """Why a handshake was rejected.

    Each optional field holds the listener's own value, and is set only if the corresponding check failed. For
    `configuration`, those are the checks of version, membership and destination.
    """

    reason: str  # gives the expected and actual values, because it is all that the rejected node's operator sees
    log_sequence_seen: int = 0
    incarnation_seen: int = 0
    cluster_id: bytes = b""
    configuration: Configuration | None = None


class Handshaker(Protocol):
    """A node's identity and what it remembers of its peers. `kvstore.membership.handshaker` implements this."""

    acceptor_id: AcceptorId
    incarnation: int

    def create(self, to: AcceptorId, channel: Channel) -> Handshake:
        """Return this node's handshake for the peer `to`."""

    def verify(self, handshake: Handshake, configuration: Configuration) -> HandshakeRejection | None:
        """Return the rejection of a peer's handshake, or None. This has no side effects."""

    def record_accepted_handshake(self, handshake: Handshake) -> None:
        """Remember a peer's incarnation and log sequence."""


def verify_handshake(handshake: Handshake, context: HandshakeContext) -> HandshakeRejection | None:
    """Return the rejection of an unacceptable handshake, or None to accept it."""
    peer = node_id_of(handshake.acceptor_id)
    if handshake.cluster_id != context.cluster_id:
        return HandshakeRejection(
            f"node {peer} belongs to cluster {handshake.cluster_id.hex() or 'none'}, "
            f"this node to cluster {context.cluster_id.hex()}",
            cluster_id=context.cluster_id,
        )
    newest = context.configuration
    if handshake.configuration is not None and handshake.configuration.epoch > newest.epoch:
        newest = handshake.configuration
    # Each check returns an error message or None. Both nodes must support the cluster version that `newest` records.
    reason = (
        check_version(newest, peer, handshake.version)
        or check_version(newest, node_id_of(context.acceptor_id), context.version)
        or _check_member(handshake, newest)
        or _check_destination(handshake, context.acceptor_id)
    )
    if reason is not None:
        return HandshakeRejection(reason, configuration=context.configuration)
    if handshake.incarnation < context.incarnation_seen:
        return HandshakeRejection(
            f"node {peer} has incarnation {handshake.incarnation}, below the last seen, "
            f"{context.incarnation_seen}; is it running twice, or on an old copy of its data directory?",
            incarnation_seen=context.incarnation_seen,
        )
    if handshake.log_sequence < context.log_sequence_seen:
        return HandshakeRejection(
            f"node {peer} has log sequence {handshake.log_sequence}, below the last seen, "
            f"{context.log_sequence_seen}; was its data directory restored from an old copy?",
            log_sequence_seen=context.log_sequence_seen,
        )
    return None


def _check_member(handshake: Handshake, configuration: Configuration) -> str | None:
    peer = node_id_of(handshake.acceptor_id)
    storage_id = configuration.storage_ids.get(handshake.acceptor_id)
    if storage_id is None:
        if configuration.acceptor_id_of(peer) not in (None, handshake.acceptor_id):
            return f"node {peer} was replaced, and this is its old data directory"
        return f"node {peer} is not a member: the configuration has nodes {format_nodes(configuration.members)}"
    if handshake.storage_id != storage_id:
        return (
            f"node {peer} has storage id {handshake.storage_id.hex()}, but the cluster expects {storage_id.hex()}: "
            "its data directory was wiped or replaced"
        )
    return None


def _check_destination(handshake: Handshake, acceptor_id: AcceptorId) -> str | None:
    peer, dialed, reached = map(node_id_of, (handshake.acceptor_id, handshake.to_acceptor_id, acceptor_id))
    if handshake.to_acceptor_id != acceptor_id:
        found = "another generation of it" if dialed == reached else f"node {reached}"
        return f"node {peer} dialed node {dialed}, but reached {found}"
    if handshake.acceptor_id == acceptor_id:
        return f"two nodes are running with node id {peer}"
    return None


def rejection_to_wire(rejection: HandshakeRejection) -> pb.HandshakeReply:
    """Convert a rejection to its protobuf form."""
    return pb.HandshakeReply(
        reason=rejection.reason,
        log_sequence_seen=rejection.log_sequence_seen,
        incarnation_seen=rejection.incarnation_seen,
        cluster_id=rejection.cluster_id,
        configuration=configuration_to_wire(rejection.configuration) if rejection.configuration else None,
    )


def rejection_from_wire(reply: pb.HandshakeReply) -> HandshakeRejection:
    """Extract the rejection from a reply. Raises `MalformedMessage` if its configuration is invalid."""
    return HandshakeRejection(
        reply.reason, reply.log_sequence_seen, reply.incarnation_seen, reply.cluster_id, _configuration_of(reply)
    )


def _configuration_of(wire: pb.Handshake | pb.HandshakeReply) -> Configuration | None:
    return configuration_from_wire(wire.configuration) if wire.HasField("configuration") else None


def handshake_to_wire(handshake: Handshake) -> pb.Handshake:
    """Convert a handshake to its protobuf form."""
    return pb.Handshake(
        protocol_version=handshake.version,
        cluster_id=handshake.cluster_id,
        acceptor_id=handshake.acceptor_id,
        storage_id=handshake.storage_id,
        incarnation=handshake.incarnation,
        configuration=configuration_to_wire(handshake.configuration) if handshake.configuration else None,
        address=handshake.address,
        log_sequence=handshake.log_sequence,
        to_acceptor_id=handshake.to_acceptor_id,
        channel=_CHANNEL_TO_WIRE[handshake.channel],
    )


def handshake_from_wire(frame: pb.Frame | pb.SnapshotRequest) -> Handshake:
    """Extract the handshake from `frame`. Raises `MalformedMessage` if it is missing or invalid."""
    if not frame.HasField("handshake"):
        raise MalformedMessage("the stream does not start with a handshake")
    wire = frame.handshake
    peer = node_id_of(AcceptorId(wire.acceptor_id))
    channel = _CHANNEL_FROM_WIRE.get(wire.channel)
    if channel is None:
        raise MalformedMessage(f"node {peer} requested unknown channel {wire.channel}")
    if wire.acceptor_id == 0:
        raise MalformedMessage("handshake has the invalid node id 0")
    for name in ("acceptor_id", "incarnation", "log_sequence"):
        if getattr(wire, name) > SQLITE_INTEGER_MAX:
            raise MalformedMessage(f"node {peer} has {name} {getattr(wire, name)}, above {SQLITE_INTEGER_MAX}")
    return Handshake(
        version=wire.protocol_version,
        cluster_id=wire.cluster_id,
        acceptor_id=AcceptorId(wire.acceptor_id),
        storage_id=wire.storage_id,
        incarnation=wire.incarnation,
        configuration=_configuration_of(wire),
        address=wire.address,
        log_sequence=wire.log_sequence,
        to_acceptor_id=AcceptorId(wire.to_acceptor_id),
        channel=channel,
    )
