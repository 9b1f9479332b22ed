"""The handshake that opens every peer stream, and its verification. Free of I/O, so that the simulator runs it too.

The *dialer* opens the connection and sends a `Handshake`. The *listener* checks it with `verify_handshake`.

A node whose data directory was wiped or restored from an old copy may have lost promises, so its peers reject it. They
recognize a wiped node by its new storage id. To recognize a restored node, they use its log sequence. Each node reports
that number periodically, and its peers persist the highest value. They reject a node whose log sequence is lower than
that value, or whose incarnation has gone down.

The listener also checks membership. For that, it uses its own newest decided configuration or the dialer's, whichever
has the higher epoch. A lagging node can therefore accept a leader that it has never heard of, and a removed node learns
of its removal when it dials.
"""

import enum
from dataclasses import dataclass, field
from typing import Final, Protocol

from kvproto import paxos_pb2 as pb

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import AcceptorId, node_id_of
from kvstore.peers.transport.fields import configuration_from_wire, configuration_to_wire
from kvstore.peers.transport.wire import SQLITE_INTEGER_MAX, MalformedMessage
from kvstore.replica.membership.changes import check_version, format_nodes
from kvstore.state.slots.timeline import TAIL_RUNS_MAX, Run, TimelineTail
from kvstore.system.versions import LATEST_CLUSTER_VERSION

PROTOCOL_VERSION: Final = LATEST_CLUSTER_VERSION
_RELEASE_CHARACTERS_MAX: Final = 64


class Channel(enum.StrEnum):
    """A traffic class. Each has its own connection, so that bulk transfers never delay heartbeats."""

    CONSENSUS = "consensus"  # votes, heartbeats and other messages that must not wait
    BULK = "bulk"  # catch-up data and forwarded writes


_CHANNEL_TO_WIRE = {Channel.CONSENSUS: pb.CHANNEL_CONSENSUS, Channel.BULK: pb.CHANNEL_BULK}
_CHANNEL_FROM_WIRE: dict[int, Channel] = {wire: channel for channel, wire in _CHANNEL_TO_WIRE.items()}


@dataclass(frozen=True, slots=True, kw_only=True)
class Handshake:
    """The dialing node's identity.

    Attributes:
        configuration: The newest decided configuration that the dialer knows.
        log_sequence: The sequence number of a durable record in the dialer's log. In a refresh, it is the last one.
        address: The dialer's advertised peer address.
        start_id: A random number that identifies this start of the dialer, or 0 if unknown.
        time_ms: Unix time on the dialer's clock, or 0 if unknown.
        version: The highest cluster version that the dialer supports.
        release: The release of the dialer's software. It is only shown to operators.
    """

    cluster_id: bytes
    acceptor_id: AcceptorId
    storage_id: bytes
    incarnation: int
    configuration: ClusterConfiguration
    log_sequence: int
    to_acceptor_id: AcceptorId
    channel: Channel
    address: str = ""
    start_id: int = 0
    time_ms: int = 0
    timeline: TimelineTail = TimelineTail()  # noqa: RUF009 - immutable
    version: int = LATEST_CLUSTER_VERSION
    release: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class HandshakeContext:
    """The listening node's view of the cluster.

    The `_seen` fields are the highest values that the dialer has reported before, or 0. `diverged_slot` is a slot at or
    before which the two nodes' timelines differ, or None if no difference was found.
    """

    acceptor_id: AcceptorId
    cluster_id: bytes
    configuration: ClusterConfiguration
    incarnation_seen: int
    log_sequence_seen: int
    diverged_slot: int | None = None
    timeline: TimelineTail = TimelineTail()  # noqa: RUF009 - immutable
    version: int = LATEST_CLUSTER_VERSION


@dataclass(frozen=True, slots=True)
class HandshakeRejection:
    """Why the listening node has rejected the dialing node's handshake.

    Each optional field holds the listener's own value, and is set only if the corresponding check failed. For example,
    `cluster_id` is the listener's cluster id if the dialer belongs to another cluster. `configuration` is set if the
    dialer is not a member, if it has reached the wrong node, or if either node does not support the cluster version.

    `log_sequence_seen` or `incarnation_seen` is set if the listener remembers a higher number for the dialer than the
    handshake contains. That suggests that the dialer runs on an old copy of its data directory, but the number is
    meaningful only if both nodes are on the same timeline. The dialer may have diverged since it sent the handshake. So
    the listener sends its `timeline` along with either number, and the dialer compares the timelines again.

    `is_unconfirmed` means that the listener has not yet reached the dialing process at the member's listed address, so
    the dialer could be a clone. See `confirmation.py`. Together with `log_sequence_seen`, it means that the listener
    cannot tell whether the dialer has lost records or its handshake was merely overtaken by a later one.
    """

    # A message for the operator. It includes the expected and the actual values, because this message is all that the
    # operator of the rejected node sees.
    reason: str
    log_sequence_seen: int = 0
    incarnation_seen: int = 0
    cluster_id: bytes = b""
    configuration: ClusterConfiguration | None = None
    diverged_slot: int | None = None
    timeline: TimelineTail = field(default=TimelineTail(), compare=False)
    is_unconfirmed: bool = False

    @property
    def is_about_history(self) -> bool:
        """Whether the dialer has diverged, or runs on an old copy of its data directory."""
        return self.diverged_slot is not None or bool(self.log_sequence_seen or self.incarnation_seen)


class Handshaker(Protocol):
    """A node's identity and what it remembers of its peers. `kvstore.peers.bootstrap.handshaker` implements this."""

    acceptor_id: AcceptorId
    incarnation: int
    start_id: int

    @property
    def last_run(self) -> Run | None:
        """The newest run in this node's timeline, or None if there is none.

        A *run* is a series of consecutive slots with the same proposer.
        """

    def create(self, to: AcceptorId, channel: Channel) -> Handshake:
        """Return the handshake that opens a stream to the peer `to`."""

    def refresh(self, to: AcceptorId, channel: Channel) -> Handshake:
        """Return a handshake with the current log sequence, for a stream that the peer `to` has accepted."""

    def reported_sequence(self, peer: AcceptorId) -> int:
        """Return the highest log sequence that `peer` can remember for this node, unless the log has lost records."""

    def verify(self, handshake: Handshake, configuration: ClusterConfiguration) -> HandshakeRejection | None:
        """Return why a peer's handshake is rejected, or None. This does not record the handshake as accepted."""

    def record_accepted_handshake(self, handshake: Handshake) -> None:
        """Remember a peer's incarnation and log sequence."""

    def find_divergence(self, peer: TimelineTail) -> int | None:
        """Return a slot at or before which a peer's timeline differs from this node's, or None."""

    def find_diverged_peers(self) -> dict[AcceptorId, int]:
        """Return the peers whose handshakes were accepted, but whose timelines now differ from this node's.

        Each peer is mapped to a slot at or before which the two timelines differ.
        """


def verify_handshake(handshake: Handshake, context: HandshakeContext) -> HandshakeRejection | None:
    """Return why the handshake is rejected, or None to accept it."""
    peer = node_id_of(handshake.acceptor_id)
    if handshake.cluster_id != context.cluster_id:
        return HandshakeRejection(
            f"node {peer} belongs to cluster {handshake.cluster_id.hex() or 'none'}, "
            f"this node to cluster {context.cluster_id.hex()}",
            cluster_id=context.cluster_id,
        )

    # Check divergence early: a diverged peer's configuration and log sequence cannot be compared with this node's.
    if context.diverged_slot is not None:
        return HandshakeRejection(
            f"node {peer} and node {node_id_of(context.acceptor_id)} have different histories: they applied different "
            f"values at or before slot {context.diverged_slot}",
            diverged_slot=context.diverged_slot,
        )

    newest = context.configuration
    if handshake.configuration.epoch > newest.epoch:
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
            timeline=context.timeline,
        )
    if handshake.log_sequence < context.log_sequence_seen:
        return HandshakeRejection(
            f"node {peer} has log sequence {handshake.log_sequence}, below the last seen, "
            f"{context.log_sequence_seen}; was its data directory restored from an old copy?",
            log_sequence_seen=context.log_sequence_seen,
            timeline=context.timeline,
        )
    return None


def _check_member(handshake: Handshake, configuration: ClusterConfiguration) -> str | None:
    """Return why the dialer is not a member of `configuration` with the expected storage id, or None if it is."""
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
    """Return an error message if the dialer meant to reach another node, or has the listener's own id."""
    peer = node_id_of(handshake.acceptor_id)
    dialed = node_id_of(handshake.to_acceptor_id)
    reached = node_id_of(acceptor_id)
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
        diverged_slot=rejection.diverged_slot,
        applied_end=rejection.timeline.applied_end,
        runs=_runs_to_wire(rejection.timeline),
        configuration=configuration_to_wire(rejection.configuration) if rejection.configuration else None,
        is_unconfirmed=rejection.is_unconfirmed,
    )


def rejection_from_wire(reply: pb.HandshakeReply) -> HandshakeRejection:
    """Extract the rejection from a reply. Raises `MalformedMessage` if its configuration is invalid."""
    configuration = configuration_from_wire(reply.configuration) if reply.HasField("configuration") else None
    return HandshakeRejection(
        reply.reason,
        reply.log_sequence_seen,
        reply.incarnation_seen,
        reply.cluster_id,
        configuration,
        reply.diverged_slot if reply.HasField("diverged_slot") else None,
        _timeline_from_wire(reply),
        reply.is_unconfirmed,
    )


def _runs_to_wire(timeline: TimelineTail) -> list[pb.Run]:
    return [pb.Run(first_slot=first_slot, digest=digest) for first_slot, digest in timeline.runs]


def _timeline_from_wire(wire: pb.Handshake | pb.HandshakeReply) -> TimelineTail:
    runs = tuple(Run(run.first_slot, run.digest) for run in wire.runs)
    return TimelineTail(wire.applied_end, runs)


def handshake_to_wire(handshake: Handshake) -> pb.Handshake:
    """Convert a handshake to its protobuf form."""
    return pb.Handshake(
        protocol_version=handshake.version,
        cluster_id=handshake.cluster_id,
        acceptor_id=handshake.acceptor_id,
        storage_id=handshake.storage_id,
        incarnation=handshake.incarnation,
        configuration=configuration_to_wire(handshake.configuration),
        address=handshake.address,
        start_id=handshake.start_id,
        time_ms=handshake.time_ms,
        release=handshake.release,
        applied_end=handshake.timeline.applied_end,
        runs=_runs_to_wire(handshake.timeline),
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
    for name in ("acceptor_id", "incarnation", "log_sequence", "time_ms"):
        number = getattr(wire, name)
        if number > SQLITE_INTEGER_MAX:
            raise MalformedMessage(f"node {peer} has {name} {number}, above {SQLITE_INTEGER_MAX}")
    if len(wire.runs) > TAIL_RUNS_MAX:
        raise MalformedMessage(f"node {peer} sent {len(wire.runs)} runs, more than {TAIL_RUNS_MAX}")
    if not wire.HasField("configuration"):
        raise MalformedMessage(f"node {peer} sent a handshake without a configuration")

    return Handshake(
        version=wire.protocol_version,
        cluster_id=wire.cluster_id,
        acceptor_id=AcceptorId(wire.acceptor_id),
        storage_id=wire.storage_id,
        incarnation=wire.incarnation,
        configuration=configuration_from_wire(wire.configuration),
        address=wire.address,
        start_id=wire.start_id,
        time_ms=wire.time_ms,
        release=wire.release[:_RELEASE_CHARACTERS_MAX],
        timeline=_timeline_from_wire(wire),
        log_sequence=wire.log_sequence,
        to_acceptor_id=AcceptorId(wire.to_acceptor_id),
        channel=channel,
    )
