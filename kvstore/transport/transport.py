"""All links of one node: two channels out to every peer, one listener for what they dial in.

The rooms inside say ``send(to, message)`` and get ``on_messages``, ``on_up`` and ``on_lost``; lanes, handshakes, queues
and dialing stay in here. A message for several peers is encoded once. Catch-up and forwarded writes take the bulk lane,
so that they never delay what keeps a leader alive.

Before the cluster has formed nobody may open a stream: the listener only answers ``Hello``.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from random import Random
from typing import Final, TypeAlias

from kvproto import paxos_pb2 as pb

from kvstore.net import Spawn
from kvstore.paxos.types import NodeId
from kvstore.transport.codec import PeerMessage, encode
from kvstore.transport.handshake import (
    Channel,
    Handshake,
    HandshakeContext,
    HandshakeRejection,
    PeerHistory,
    verify_handshake,
)
from kvstore.transport.link import LinkStats, OutboundQueue, PeerLink
from kvstore.transport.link_state import BULK_MESSAGES, Direction, LinkState
from kvstore.transport.listener import PeerListener
from kvstore.transport.snapshots import SnapshotDestination, SnapshotProvider, SnapshotTransferError, fetch_snapshot

__all__ = ["MessageFilter", "PeerTransport", "allow_all"]

logger = logging.getLogger(__name__)

_QUEUE_MESSAGES_MAX: Final = 8192
_QUEUE_BYTES_MAX: Final = 64 << 20

MessageFilter: TypeAlias = Callable[[NodeId, NodeId], bool]
"""Whether a message of the first node may reach the second now."""


def allow_all(_sender: NodeId, _receiver: NodeId) -> bool:
    return True


class PeerTransport:
    """``introduce`` makes this node's handshake for a channel to a peer; the callbacks run in the loop, must not raise.

    ``on_up`` and ``on_lost`` report whether a peer is usable, as defined by ``LinkState``.
    ``permits`` is asked for every message, out and in: one that it does not permit is lost, as on a network that
    swallows packets, and the connections stay.

    ``on_forgotten`` comes with the reason when a peer has seen more of this node's log than this process ever had: the
    log is an old copy, put back (L11). ``on_outdated`` comes when it has seen a later process of this node: it is
    the same, or that one runs elsewhere.

    ``on_wrong_cluster`` is called with an error message when so many peers belong to another cluster that no quorum is
    left. Peers that have accepted this process before do not count: in that case it is they that changed.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        incarnation: int,
        listen: str,
        rng: Random,
        history: PeerHistory,
        make_handshake: Callable[[NodeId, Channel], Handshake],
        handle_hello: Callable[[pb.HelloRequest], pb.HelloReply],
        on_messages: Callable[[NodeId, list[PeerMessage]], None],
        on_up: Callable[[NodeId], None],
        on_lost: Callable[[NodeId], None],
        on_log_rollback: Callable[[str], None],
        on_stale_incarnation: Callable[[str], None],
        on_wrong_cluster: Callable[[str], None],
        open_snapshot: SnapshotProvider,
        message_filter: MessageFilter = allow_all,
        spawn: Spawn = asyncio.create_task,
    ) -> None:
        self._node_id = node_id
        self._rng = rng
        self._history = history
        self._make_handshake = make_handshake
        self._on_messages = on_messages
        self._state = LinkState(on_up=on_up, on_lost=on_lost)
        self._on_log_rollback = on_log_rollback
        self._on_stale_incarnation = on_stale_incarnation
        self._on_wrong_cluster = on_wrong_cluster
        self._same_cluster: dict[NodeId, bool] = {}
        self._reported_sequence: dict[NodeId, int] = {}
        """The highest log sequence that this process has told each peer."""
        self._allows = message_filter
        self._spawn = spawn
        self._cluster_id: bytes | None = None
        self._storage_ids: Mapping[NodeId, bytes] = {}
        self._addresses: Mapping[NodeId, str] = {}
        self._links: dict[NodeId, dict[Channel, PeerLink]] = {}
        self._last_encoded: tuple[PeerMessage | None, bytes] = (None, b"")
        self._listener = PeerListener(
            node_id=node_id,
            incarnation=incarnation,
            address=listen,
            verify=self._verify,
            handle_hello=handle_hello,
            on_handshake=self._on_handshake,
            on_messages=self._deliver,
            on_lost=lambda peer: self._state.closed(peer, Direction.INBOUND, Channel.PROTOCOL),
            open_snapshot=open_snapshot,
        )

    async def listen(self) -> int:
        """Answers ``Hello`` from now on, and streams once ``join`` was called. Raises OSError."""
        return await self._listener.start(self._spawn)

    def join(self, *, cluster_id: bytes, storage_ids: Mapping[NodeId, bytes], addresses: Mapping[NodeId, str]) -> None:
        """The cluster has formed: dial every other node of ``addresses``, and hear those that dial us."""
        assert self._cluster_id is None, "a node joins one cluster, once"
        self._cluster_id = cluster_id
        self._storage_ids = storage_ids
        self._addresses = addresses
        self._listener.accept_streams()
        for peer, address in addresses.items():
            if peer == self._node_id:
                continue
            self._links[peer] = {channel: self._create_link(peer, address, channel) for channel in Channel}
            for link in self._links[peer].values():
                link.start(self._spawn)

    def send(self, to: NodeId, message: PeerMessage) -> None:
        """Never blocks; may drop. A message to a node without a link is dropped."""
        channels = self._links.get(to)
        if channels is None or not self._allows(self._node_id, to):
            return
        last_message, encoded = self._last_encoded
        if last_message is not message:
            encoded = encode(message)
            self._last_encoded = (message, encoded)
        channels[Channel.BULK if isinstance(message, BULK_MESSAGES) else Channel.PROTOCOL].send(encoded)

    async def fetch_snapshot(self, source: NodeId, destination: SnapshotDestination) -> None:
        """Returns when ``into`` has a whole snapshot of ``source``. Raises SnapshotBroken."""
        if source not in self._addresses or not self._allows(source, self._node_id):
            raise SnapshotTransferError(f"node {source} cannot be reached")
        await fetch_snapshot(self._addresses[source], self._handshake_for(source, Channel.BULK), destination)

    def stats(self) -> dict[tuple[NodeId, Channel], LinkStats]:
        return {
            (peer, channel): link.stats()
            for peer, channels in self._links.items()
            for channel, link in channels.items()
        }

    async def close(self, grace_s: float) -> None:
        """What is queued may still leave within ``grace_s``."""
        links = [link.close(grace_s) for channels in self._links.values() for link in channels.values()]
        await asyncio.gather(*links)
        await self._listener.close(grace_s)

    def _create_link(self, peer: NodeId, address: str, channel: Channel) -> PeerLink:
        return PeerLink(
            peer=peer,
            address=address,
            channel=channel,
            make_handshake=lambda: self._handshake_for(peer, channel),
            queue=OutboundQueue(channel, messages_max=_QUEUE_MESSAGES_MAX, bytes_max=_QUEUE_BYTES_MAX),
            rng=self._rng,
            on_up=lambda _: self._on_link_up(peer, channel),
            on_lost=lambda _: self._state.closed(peer, Direction.OUTBOUND, channel),
            on_rejected=self._handle_rejection,
        )

    def _handshake_for(self, peer: NodeId, channel: Channel) -> Handshake:
        handshake = self._make_handshake(peer, channel)
        self._reported_sequence[peer] = max(self._reported_sequence.get(peer, 0), handshake.log_sequence)
        return handshake

    def _on_link_up(self, peer: NodeId, channel: Channel) -> None:
        self._same_cluster[peer] = True
        self._state.opened(peer, Direction.OUTBOUND, channel)

    def _handle_rejection(self, peer: NodeId, rejection: HandshakeRejection) -> None:
        logger.warning("node %s refuses this node: %s", peer, rejection.reason)
        # Two channels keep no order, so one may come in behind what the other has told; that is no proof.
        if rejection.log_sequence_seen > self._reported_sequence[peer]:
            self._on_log_rollback(rejection.reason)
        if rejection.incarnation_seen:
            self._on_stale_incarnation(rejection.reason)
        if rejection.cluster_id and peer not in self._same_cluster:
            self._count_foreign_peer(peer, rejection.cluster_id)

    def _count_foreign_peer(self, peer: NodeId, cluster_id: bytes) -> None:
        assert self._cluster_id is not None, "links are dialed only after joining"
        self._same_cluster[peer] = False
        remaining = sum(self._same_cluster.get(node, True) for node in self._addresses)
        if remaining <= len(self._addresses) // 2:
            self._on_wrong_cluster(
                f"data directory of another cluster: node {self._node_id} belongs to cluster {self._cluster_id.hex()}, "
                f"node {peer} at {self._addresses[peer]} to cluster {cluster_id.hex()}; "
                "start it with its own cluster's --peers, or with its own data directory"
            )

    def _deliver(self, sender: NodeId, messages: list[PeerMessage]) -> None:
        if self._allows(sender, self._node_id):
            self._on_messages(sender, messages)

    def _on_handshake(self, handshake: Handshake) -> None:
        self._history.record(handshake)
        self._state.opened(handshake.node_id, Direction.INBOUND, handshake.channel)
        for link in self._links.get(handshake.node_id, {}).values():
            link.redial_now()

    def _verify(self, handshake: Handshake) -> HandshakeRejection | None:
        assert self._cluster_id is not None, "it takes no streams before"
        peer = handshake.node_id
        return verify_handshake(
            handshake,
            HandshakeContext(
                node_id=self._node_id,
                cluster_id=self._cluster_id,
                members=tuple(sorted(self._storage_ids)),
                storage_ids=self._storage_ids,
                incarnation_seen=self._history.incarnation(peer),
                log_sequence_seen=self._history.log_sequence(peer),
            ),
        )
