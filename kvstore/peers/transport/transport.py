"""A node's peer transport: one listener, and an outbound link to every peer on each channel.

The newest known configuration lists the peers to dial and admit, with their addresses. A caller could be a clone of the
member that it claims to be. So it is admitted only after this node has dialed that member's address and reached the
same process there (`confirmation.py`). Dialing a wrong address is safe, because the certificate and the handshake
verify who is at the other end.

A *link* (`PeerLink`) is an outgoing connection that redials itself. Each peer gets two links, one per *channel*. The
consensus channel carries votes and heartbeats, and the bulk channel carries catch-up data and forwarded writes.
"""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from random import Random
from typing import Final, Protocol, TypeAlias

from kvproto import paxos_pb2 as pb

from kvstore.callers import Scheduler
from kvstore.net import Spawn
from kvstore.net.tls import Certificate
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.configurations import is_quorum
from kvstore.paxos.messages import Envelope
from kvstore.paxos.types import AcceptorId, NodeId, node_id_of
from kvstore.peers.transport.codec import PeerMessage, encode
from kvstore.peers.transport.confirmation import Confirmations, UnconfirmedCallers
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.handshake import PROTOCOL_VERSION, Channel, Handshake, Handshaker, HandshakeRejection
from kvstore.peers.transport.host_monitor import Traffic
from kvstore.peers.transport.identity import PeerCertificateChecker
from kvstore.peers.transport.link import OutboundQueue, PeerLink
from kvstore.peers.transport.link_state import BULK_MESSAGES, Direction, LinkState
from kvstore.peers.transport.listener import PeerListener
from kvstore.peers.transport.snapshots import ChunkHandler, SnapshotTransferError, fetch_snapshot
from kvstore.state.slots.timeline import Run

logger = logging.getLogger(__name__)

_QUEUE_MESSAGES_MAX: Final = 8192
_QUEUE_BYTES_MAX: Final = 64 << 20
_REMOVED_PEER_GRACE_S: Final = 0.5

MessageFilter: TypeAlias = Callable[[NodeId, NodeId], bool]
"""Takes the node ids of a sender and a receiver, and returns whether a message may pass between them.

Tests use it to simulate network partitions.
"""


class PeerHandler(Protocol):
    """Answers the requests of peers and receives their messages. The `on_` methods must not raise."""

    async def handle_join(self, request: pb.JoinRequest, certificate: Certificate | None) -> pb.JoinReply:
        """Answer a request to become a member, or raise `CallRejected` or `MalformedMessage`."""

    def open_snapshot(self, request: pb.SnapshotRequest) -> AsyncGenerator[bytes, None]:
        """Stream this node's state to a peer."""

    def on_configuration(self, configuration: ClusterConfiguration) -> None:
        """Receive the newest configuration that a peer knows. This node may already know a newer configuration."""

    def on_messages(self, sender: AcceptorId, messages: list[PeerMessage]) -> None:
        """Receive the messages of one frame, in the order in which they were sent."""

    def heard_from(self, sender: AcceptorId, channel: Channel) -> None:
        """Note that parts of an incomplete message are arriving. Called at a limited rate."""

    def on_link_up(self, peer: AcceptorId) -> None:
        """Note that a peer has become usable, as `LinkState` defines it."""

    def on_link_lost(self, peer: AcceptorId) -> None:
        """Note that a peer is no longer usable, or that its consensus connection to this node has closed."""

    def on_diverged(self, peer: AcceptorId, slot: int) -> None:
        """Note that a peer is on another timeline, which differs from this node's at or before `slot`."""

    def on_log_rollback(self, reason: str) -> None:
        """Note that a peer remembers a higher log sequence for this node, whose log is therefore an old copy."""

    def on_stale_incarnation(self, reason: str) -> None:
        """Note that a peer remembers a higher incarnation for this node than this process has.

        Either this node's data directory is an old copy, or two processes are running as this node.
        """

    def on_wrong_cluster(self, reason: str) -> None:
        """Note that so many peers belong to another cluster that no quorum is left.

        This suggests that this node was started with another cluster's data directory. A peer is not counted if it has
        completed a handshake with this process before. In that case it is the peer that has switched clusters, not this
        node.
        """


class PeerTransport:
    """Sends messages to peers, and delivers incoming messages to the handler that is passed to `connect`.

    The handler is called on the event loop.

    Args:
        handle_hello: Answers a request for this node's identity, which the nodes of a new cluster send each other.
        on_early_call: See `PeerListener`.
        handshaker: Creates this node's handshakes and verifies its peers' handshakes.
        connector: Opens outgoing connections. The listener uses the same TLS credentials.
        certificate_checker: Matches certificates with members. The transport tells it when the members change.
        address_overrides: Addresses to dial instead of the addresses in the configuration, by node id. A member's
            override is dropped when its configured address changes, or when a connection to its configured address
            succeeds.
        message_filter: Drops inbound and outbound messages without closing connections.
        local_client_port: See `PeerListener`.

    Attributes:
        unconfirmed_callers: The callers that were rejected because they may be clones of members.
    """

    # Set by `connect`. It is not used before that: there are no links yet, and the listener refuses the calls that need
    # a handler.
    _handler: PeerHandler

    def __init__(
        self,
        *,
        handle_hello: Callable[[pb.HelloRequest], pb.HelloReply],
        on_early_call: Callable[[Handshake], None] = lambda _handshake: None,
        handshaker: Handshaker,
        listen_addresses: Sequence[str],
        connector: Connector,
        certificate_checker: PeerCertificateChecker,
        address_overrides: Mapping[NodeId, str],
        rng: Random,
        message_filter: MessageFilter | None = None,
        spawn: Spawn = asyncio.create_task,
        scheduler: Scheduler | None = None,
        local_client_port: int = 0,
    ) -> None:
        self._handshaker = handshaker
        self._acceptor_id = handshaker.acceptor_id
        self._connector = connector
        self._certificate_checker = certificate_checker
        self._rng = rng
        self._link_state = LinkState[AcceptorId](
            on_up=lambda peer: self._handler.on_link_up(peer),  # noqa: PLW0108 - there is no handler yet
            on_lost=lambda peer: self._handler.on_link_lost(peer),  # noqa: PLW0108
        )
        # The value of `handshaker.last_run` when `on_applied` last compared this node's timeline with its peers'
        # timelines.
        self._compared_run: Run | None = None
        # A peer has no entry until a handshake shows which cluster it belongs to.
        self._is_in_same_cluster: dict[AcceptorId, bool] = {}
        self._message_filter = message_filter
        self._spawn = spawn

        # None until `connect`.
        self._cluster_id: bytes | None = None
        self._configuration = ClusterConfiguration(epoch=0, voters=(self._acceptor_id,))
        self._address_overrides = dict(address_overrides)
        self._confirmations = Confirmations()
        self.unconfirmed_callers = UnconfirmedCallers()
        self.peer_releases: dict[int, str] = {}  # the release in each peer's latest handshake, by acceptor id
        self._closing_links: set[asyncio.Task[None]] = set()
        self._links: dict[AcceptorId, dict[Channel, PeerLink]] = {}

        self._listener = PeerListener(
            acceptor_id=self._acceptor_id,
            incarnation=handshaker.incarnation,
            start_id=handshaker.start_id,
            addresses=listen_addresses,
            tls=connector.tls,
            scheduler=scheduler,
            local_client_port=local_client_port,
            certificate_checker=self._certificate_checker,
            verify=lambda handshake: handshaker.verify(handshake, self._configuration),
            confirm=self._confirm,
            on_unconfirmed=self._on_unconfirmed,
            on_diverged=self._handle_divergence,
            on_early_call=on_early_call,
            on_handshake=self._on_handshake,
            heard_from=self._report_partial_message,
            on_messages=self._deliver,
            on_lost=lambda peer: self._link_state.closed(peer, Direction.INBOUND, Channel.CONSENSUS),
            handle_hello=handle_hello,
            handle_join=lambda request, certificate: self._handler.handle_join(request, certificate),  # noqa: PLW0108
            open_snapshot=lambda request: self._handler.open_snapshot(request),  # noqa: PLW0108
        )

    async def listen(self) -> int:
        """Open the peer port and return its number, or raise `OSError`.

        Until `connect` is called, the port serves only `Hello`.
        """
        return await self._listener.start(self._spawn)

    def connect(self, handler: PeerHandler, cluster_id: bytes, configuration: ClusterConfiguration) -> None:
        """Start dialing the other members and accepting their streams."""
        assert self._cluster_id is None, "already connected to a cluster"
        self._handler = handler
        self._cluster_id = cluster_id
        self._listener.mark_bootstrapped()  # enables the RPCs other than `Hello`
        self.set_members(configuration)

    def set_members(self, configuration: ClusterConfiguration) -> None:
        """Adopt a newer configuration. If `connect` has been called, dial new members and disconnect removed ones."""
        previous = self._configuration
        self._configuration = configuration
        self._certificate_checker.set_members(configuration)
        self._listener.mark_members_known()
        for peer, address in previous.addresses.items():
            if configuration.addresses.get(peer) != address:
                self._address_overrides.pop(node_id_of(peer), None)

        if self._cluster_id is None:
            return
        for peer in self._links.keys() - configuration.members:
            self._disconnect(peer)
        for peer in self.peers:
            if peer not in self._links:
                self._links[peer] = {channel: self._start_link(peer, channel) for channel in Channel}
            for link in self._links[peer].values():
                link.set_addresses([self._configured_address(peer)])

    @property
    def peers(self) -> list[AcceptorId]:
        """The other members, with the voters first. Members that were added but have never started are left out."""
        started = self._configuration.storage_ids  # A member has a storage id only once it has started.
        return [peer for peer in self._configuration.members if peer != self._acceptor_id and peer in started]

    @property
    def early_callers(self) -> list[str]:
        """The addresses of new members that dialed this node while it was still starting, before `connect`.

        These members joined the cluster too recently to be in this node's member list.
        """
        return list(self._listener.early_callers.values())

    @property
    def unconfirmed_by(self) -> set[AcceptorId]:
        """The peers that reject this node because they have not yet reached this process at its listed address."""
        return {peer for peer, links in self._links.items() if links[Channel.CONSENSUS].is_unconfirmed}

    @property
    def has_dialed_all_peers(self) -> bool:
        """Whether every peer is either usable, or has had at least one failed or rejected connection.

        A rejection is not counted if its only reason is that the peer has not yet confirmed this process, which is
        normal just after a start.
        """
        return all(
            self._link_state.is_usable(peer) or links[Channel.CONSENSUS].failed_connections
            for peer, links in self._links.items()
        )

    def address_of(self, peer: AcceptorId) -> str:
        """Return the address at which a member is dialed."""
        if peer in self._links:
            return self._links[peer][Channel.BULK].address
        return self._configured_address(peer)

    async def identify(self, member: AcceptorId) -> pb.HelloReply | None:
        """Ask who is at a member's address. Return None if nobody answers there."""
        request = pb.HelloRequest(protocol_version=PROTOCOL_VERSION)
        return await self._connector_for(member).call_hello(self.address_of(member), request)

    def send(self, envelopes: Iterable[Envelope[PeerMessage]]) -> None:
        """Write messages to the sockets, in one frame per socket, without blocking.

        If a socket cannot take more data, its messages are queued until it drains. Messages may be lost. Messages to an
        unknown peer are dropped.
        """
        by_link: dict[PeerLink, list[bytes]] = {}
        message = None
        encoded = b""
        for envelope in envelopes:
            channels = self._links.get(envelope.to)
            if channels is None:
                continue
            if self._message_filter and not self._allows(self._acceptor_id, envelope.to):
                continue
            if envelope.message is not message:  # a broadcast is encoded once
                message = envelope.message
                encoded = encode(envelope.message)
            channel = Channel.BULK if isinstance(message, BULK_MESSAGES) else Channel.CONSENSUS
            by_link.setdefault(channels[channel], []).append(encoded)

        for link, batch in by_link.items():
            link.send(batch)

    def on_applied(self) -> None:
        """Compare timelines with the peers again if the slots just applied have started a new run.

        A *run* is a series of consecutive slots with the same proposer (see `kvstore.state.slots.timeline`). Two
        timelines can diverge only where a run starts. After a new run has started, the next frame to each peer also
        carries a fresh handshake. So each peer compares the timelines too, before it acts on this node's next message.

        Call this before any client sees the applied slots.
        """
        run = self._handshaker.last_run
        if run is not self._compared_run:
            self._compared_run = run
            for link in self.links:
                link.refresh_handshake_now()
            for peer, slot in self._handshaker.find_diverged_peers().items():
                self._handle_divergence(peer, slot)

    async def fetch_snapshot(self, source: AcceptorId, request: pb.SnapshotRequest, on_chunk: ChunkHandler) -> None:
        """Download a snapshot from the peer `source`. Raises `SnapshotTransferError`."""
        if source not in self.peers or not self._allows(source, self._acceptor_id):
            raise SnapshotTransferError(f"node {node_id_of(source)} cannot be reached")
        handshake = self._handshaker.create(source, Channel.BULK)
        await fetch_snapshot(self._connector_for(source), self.address_of(source), handshake, request, on_chunk)

    @property
    def links(self) -> list[PeerLink]:
        """All outbound links."""
        return [link for channels in self._links.values() for link in channels.values()]

    def bytes_received(self, peer: AcceptorId) -> int:
        """Return the total size of the messages that `peer` has sent to this process."""
        return self._listener.bytes_received[peer]

    def traffic(self, peer: AcceptorId) -> Traffic | None:
        """Return the state of the consensus connection to `peer`, or None if it is unknown.

        `Traffic.received` also counts the peer's messages on all other connections.
        """
        if peer not in self._links:
            return None
        traffic = self._links[peer][Channel.CONSENSUS].traffic()
        if traffic is None:
            return None
        return traffic._replace(received=traffic.received + self.bytes_received(peer))

    def send_probe(self, peer: AcceptorId) -> None:
        """Send a probe to a member. The member's kernel acknowledges it even if the member's process is busy."""
        self._links[peer][Channel.CONSENSUS].send_keepalive()

    async def close(self, grace_s: float) -> None:
        """Flush the links for up to `grace_s`, then close all connections."""
        await asyncio.gather(*(link.close(grace_s) for link in self.links), *self._closing_links)
        await self._listener.close(grace_s)

    def _connector_for(self, peer: AcceptorId) -> Connector:
        """Return a connector that accepts only the certificate of `peer`."""
        return self._connector.with_certificate_check(
            lambda certificate: self._certificate_checker.check_member(certificate, node_id_of(peer))
        )

    def _configured_address(self, peer: AcceptorId) -> str:
        return self._address_overrides.get(node_id_of(peer)) or self._configuration.addresses[peer]

    def _allows(self, sender: AcceptorId, receiver: AcceptorId) -> bool:
        return self._message_filter is None or self._message_filter(node_id_of(sender), node_id_of(receiver))

    def _disconnect(self, peer: AcceptorId) -> None:
        for channel, link in self._links.pop(peer).items():
            task = self._spawn(link.close(_REMOVED_PEER_GRACE_S), name="close link")
            self._closing_links.add(task)
            task.add_done_callback(self._closing_links.discard)
            self._link_state.closed(peer, Direction.OUTBOUND, channel)
        self._listener.disconnect(peer)

    def _start_link(self, peer: AcceptorId, channel: Channel) -> PeerLink:
        link = PeerLink(
            peer=peer,
            connector=self._connector_for(peer),
            address=self.address_of(peer),
            channel=channel,
            make_handshake=lambda: self._handshaker.create(peer, channel),
            make_refresh=lambda: self._handshaker.refresh(peer, channel),
            queue=OutboundQueue(channel, messages_max=_QUEUE_MESSAGES_MAX, bytes_max=_QUEUE_BYTES_MAX),
            rng=self._rng,
            on_answer=self._confirmations.on_answer,
            on_up=lambda _: self._on_link_up(peer, channel),
            on_lost=lambda _: self._link_state.closed(peer, Direction.OUTBOUND, channel),
            on_rejected=self._handle_rejection,
        )
        link.start(self._spawn)
        return link

    def _on_link_up(self, peer: AcceptorId, channel: Channel) -> None:
        if peer in self._links and self._links[peer][channel].address == self._configuration.addresses[peer]:
            self._address_overrides.pop(node_id_of(peer), None)
        self._is_in_same_cluster[peer] = True
        self._link_state.opened(peer, Direction.OUTBOUND, channel)

    def _handle_rejection(self, peer: AcceptorId, rejection: HandshakeRejection) -> None:
        """React to a peer's rejection of this node's handshake.

        The peer fills in an optional field only if the corresponding check failed. For example, `cluster_id` is the
        id of the peer's cluster if that differs from this node's, and is empty otherwise.
        """
        if (slot := self._handshaker.find_divergence(rejection.timeline)) is not None:
            # A rejection includes a timeline if the peer believes that this node runs on an old copy of its data
            # directory. But the timelines differ, because this node has applied other values than the peer since it
            # sent the handshake. Report only that divergence. A report of an old copy would make this node reset its
            # log and stop voting. The nodes that share this node's history could then lose their quorum, even if the
            # nodes that share the peer's history have no quorum either.
            self._handle_divergence(peer, slot)
            return
        if 0 < rejection.log_sequence_seen <= self._handshaker.reported_sequence(peer):
            return  # a refresh on the other channel has overtaken the handshake, and the next dial will succeed

        logger.warning("handshake rejected by peer", extra={"peer": node_id_of(peer), "reason": rejection.reason})
        if rejection.configuration is not None and not rejection.cluster_id:
            self._handler.on_configuration(rejection.configuration)
        if rejection.diverged_slot is not None:
            self._handle_divergence(peer, rejection.diverged_slot)
        if rejection.log_sequence_seen:
            self._handler.on_log_rollback(rejection.reason)
        if rejection.incarnation_seen:
            self._handler.on_stale_incarnation(rejection.reason)
        if rejection.cluster_id and peer in self._links and peer not in self._is_in_same_cluster:
            self._count_foreign_peer(peer, rejection.cluster_id)

    def _confirm(self, handshake: Handshake, rejection: HandshakeRejection | None) -> HandshakeRejection | None:
        connected = [self._acceptor_id, *filter(self._link_state.is_usable, self._links)]
        is_cut_off = self.has_dialed_all_peers and not is_quorum(self._configuration, connected)
        return self._confirmations.check(handshake, rejection, self._configuration, is_cut_off=is_cut_off)

    def _on_unconfirmed(self, handshake: Handshake, host: str) -> None:
        """Record a caller that was rejected as a possible clone, and at once dial the member that it claims to be.

        The caller is probably the real member, and has just restarted. If so, the same process answers at the member's
        address, and the caller's next attempt is no longer rejected as unconfirmed.
        """
        peer = handshake.acceptor_id
        if peer not in self._links:
            return
        address = self._configured_address(peer)
        origin = host if handshake.address == address else f"{handshake.address} ({host})"
        now = time.monotonic()
        self.unconfirmed_callers.add(handshake.start_id, node_id_of(peer), address=address, origin=origin, now=now)

        for link in self._links[peer].values():
            # The caller says that it has a different address than the address that this node dials. The member may have
            # moved, while this node still dials an old override from `--peer-addresses`. So also try the member's
            # address in the configuration.
            if handshake.address != address:
                link.set_addresses([self._configuration.addresses[peer], address])
            link.redial_now()

    def _handle_divergence(self, peer: AcceptorId, slot: int) -> None:
        if peer in self._links:
            self._listener.disconnect(peer)
            self._handler.on_diverged(peer, slot)

    def _count_foreign_peer(self, peer: AcceptorId, cluster_id: bytes) -> None:
        """Record that `peer` belongs to another cluster, and tell the handler if too few voters remain for a quorum."""
        assert self._cluster_id is not None, "links are dialed only after joining"
        self._is_in_same_cluster[peer] = False
        remaining = [voter for voter in self._configuration.voters if self._is_in_same_cluster.get(voter, True)]
        if len(remaining) < self._configuration.quorum_size:
            self._handler.on_wrong_cluster(
                f"data directory of another cluster: node {node_id_of(self._acceptor_id)} belongs to cluster "
                f"{self._cluster_id.hex()}, node {node_id_of(peer)} at {self.address_of(peer)} to cluster "
                f"{cluster_id.hex()}; keep this directory, which may be the last copy of its data. If the other nodes "
                "have started empty by mistake, stop them; otherwise start this one with its own data directory, or "
                "with a new one and --join"
            )

    def _deliver(self, sender: AcceptorId, messages: list[PeerMessage]) -> None:
        if self._message_filter is None or self._allows(sender, self._acceptor_id):
            self._handler.on_messages(sender, messages)

    def _report_partial_message(self, sender: AcceptorId, channel: Channel) -> None:
        if self._allows(sender, self._acceptor_id):
            self._handler.heard_from(sender, channel)

    def _on_handshake(self, handshake: Handshake) -> None:
        """Record a handshake that a peer has sent, either to open a stream or to refresh an earlier handshake.

        The peer is evidently up, so redial it without a backoff.
        """
        self._handshaker.record_accepted_handshake(handshake)
        self._handler.on_configuration(handshake.configuration)

        peer = handshake.acceptor_id
        self.peer_releases[peer] = handshake.release
        self._is_in_same_cluster[peer] = True

        self._link_state.opened(peer, Direction.INBOUND, handshake.channel)
        for link in self._links.get(peer, {}).values():
            link.redial_now()
