"""All links of one node: two lanes out to every peer, one listener for what they dial in.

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
from kvstore.transport.handshake import Expectation, Handshake, Lane, PeerMemory, Refusal, refusal
from kvstore.transport.link import LinkStats, OutboundQueue, PeerLink
from kvstore.transport.link_state import BULK_MESSAGES, Direction, LinkState
from kvstore.transport.listener import PeerListener
from kvstore.transport.snapshots import SnapshotBroken, SnapshotDestination, SnapshotSupply, fetch_snapshot

__all__ = ["Mesh", "Permits", "permits_all"]

logger = logging.getLogger(__name__)

_QUEUE_MESSAGES_MAX: Final = 8192
_QUEUE_BYTES_MAX: Final = 64 << 20

Permits: TypeAlias = Callable[[NodeId, NodeId], bool]
"""Whether a message of the first node may reach the second now."""


def permits_all(_sender: NodeId, _receiver: NodeId) -> bool:
    return True


class Mesh:
    """``introduce`` makes this node's handshake for a lane to a peer; the callbacks run in the loop, must not raise.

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
        memory: PeerMemory,
        introduce: Callable[[NodeId, Lane], Handshake],
        answer_hello: Callable[[pb.HelloRequest], pb.HelloReply],
        on_messages: Callable[[NodeId, list[PeerMessage]], None],
        on_up: Callable[[NodeId], None],
        on_lost: Callable[[NodeId], None],
        on_forgotten: Callable[[str], None],
        on_outdated: Callable[[str], None],
        on_wrong_cluster: Callable[[str], None],
        supply_snapshot: SnapshotSupply,
        permits: Permits = permits_all,
        spawn: Spawn = asyncio.create_task,
    ) -> None:
        self._me = node_id
        self._rng = rng
        self._memory = memory
        self._introduce = introduce
        self._on_messages = on_messages
        self._state = LinkState(on_up=on_up, on_lost=on_lost)
        self._on_forgotten = on_forgotten
        self._on_outdated = on_outdated
        self._on_wrong_cluster = on_wrong_cluster
        self._same_cluster: dict[NodeId, bool] = {}
        self._told: dict[NodeId, int] = {}
        """The highest log sequence that this process has told each peer."""
        self._permits = permits
        self._spawn = spawn
        self._cluster_id: bytes | None = None
        self._births: Mapping[NodeId, bytes] = {}
        self._addresses: Mapping[NodeId, str] = {}
        self._links: dict[NodeId, dict[Lane, PeerLink]] = {}
        self._encoded: tuple[PeerMessage | None, bytes] = (None, b"")
        self._listener = PeerListener(
            node_id=node_id,
            incarnation=incarnation,
            address=listen,
            verify=self._verify,
            answer_hello=answer_hello,
            on_introduced=self._on_introduced,
            on_messages=self._heard,
            on_lost=lambda peer: self._state.closed(peer, Direction.INBOUND, Lane.PROTOCOL),
            supply_snapshot=supply_snapshot,
        )

    async def listen(self) -> int:
        """Answers ``Hello`` from now on, and streams once ``join`` was called. Raises OSError."""
        return await self._listener.start(self._spawn)

    def join(self, *, cluster_id: bytes, births: Mapping[NodeId, bytes], addresses: Mapping[NodeId, str]) -> None:
        """The cluster has formed: dial every other node of ``addresses``, and hear those that dial us."""
        assert self._cluster_id is None, "a node joins one cluster, once"
        self._cluster_id = cluster_id
        self._births = births
        self._addresses = addresses
        self._listener.take_streams()
        for peer, address in addresses.items():
            if peer == self._me:
                continue
            self._links[peer] = {lane: self._link(peer, address, lane) for lane in Lane}
            for link in self._links[peer].values():
                link.start(self._spawn)

    def send(self, to: NodeId, message: PeerMessage) -> None:
        """Never blocks; may drop. A message to a node without a link is dropped."""
        lanes = self._links.get(to)
        if lanes is None or not self._permits(self._me, to):
            return
        known, encoded = self._encoded
        if known is not message:
            encoded = encode(message)
            self._encoded = (message, encoded)
        lanes[Lane.BULK if isinstance(message, BULK_MESSAGES) else Lane.PROTOCOL].send(encoded)

    async def fetch_snapshot(self, source: NodeId, into: SnapshotDestination) -> None:
        """Returns when ``into`` has a whole snapshot of ``source``. Raises SnapshotBroken."""
        if source not in self._addresses or not self._permits(source, self._me):
            raise SnapshotBroken(f"node {source} cannot be reached")
        await fetch_snapshot(self._addresses[source], self._introduction(source, Lane.BULK), into)

    def stats(self) -> dict[tuple[NodeId, Lane], LinkStats]:
        return {(peer, lane): link.stats() for peer, lanes in self._links.items() for lane, link in lanes.items()}

    async def close(self, grace_s: float) -> None:
        """What is queued may still leave within ``grace_s``."""
        links = [link.close(grace_s) for lanes in self._links.values() for link in lanes.values()]
        await asyncio.gather(*links)
        await self._listener.close(grace_s)

    def _link(self, peer: NodeId, address: str, lane: Lane) -> PeerLink:
        return PeerLink(
            peer=peer,
            address=address,
            lane=lane,
            introduce=lambda: self._introduction(peer, lane),
            queue=OutboundQueue(lane, messages_max=_QUEUE_MESSAGES_MAX, bytes_max=_QUEUE_BYTES_MAX),
            rng=self._rng,
            on_up=lambda _: self._accepted(peer, lane),
            on_lost=lambda _: self._state.closed(peer, Direction.OUTBOUND, lane),
            on_refused=self._refused,
        )

    def _introduction(self, peer: NodeId, lane: Lane) -> Handshake:
        handshake = self._introduce(peer, lane)
        self._told[peer] = max(self._told.get(peer, 0), handshake.log_sequence)
        return handshake

    def _accepted(self, peer: NodeId, lane: Lane) -> None:
        self._same_cluster[peer] = True
        self._state.opened(peer, Direction.OUTBOUND, lane)

    def _refused(self, peer: NodeId, refused: Refusal) -> None:
        logger.warning("node %s refuses this node: %s", peer, refused.reason)
        # Two lanes keep no order, so one may come in behind what the other has told; that is no proof.
        if refused.log_sequence_seen > self._told[peer]:
            self._on_forgotten(refused.reason)
        if refused.incarnation_seen:
            self._on_outdated(refused.reason)
        if refused.cluster_id and peer not in self._same_cluster:
            self._count_foreign_peer(peer, refused.cluster_id)

    def _count_foreign_peer(self, peer: NodeId, cluster_id: bytes) -> None:
        assert self._cluster_id is not None, "links are dialed only after joining"
        self._same_cluster[peer] = False
        remaining = sum(self._same_cluster.get(node, True) for node in self._addresses)
        if remaining <= len(self._addresses) // 2:
            self._on_wrong_cluster(
                f"data directory of another cluster: node {self._me} belongs to cluster {self._cluster_id.hex()}, "
                f"node {peer} at {self._addresses[peer]} to cluster {cluster_id.hex()}; "
                "start it with its own cluster's --peers, or with its own data directory"
            )

    def _heard(self, sender: NodeId, messages: list[PeerMessage]) -> None:
        if self._permits(sender, self._me):
            self._on_messages(sender, messages)

    def _on_introduced(self, handshake: Handshake) -> None:
        self._memory.remember(handshake)
        self._state.opened(handshake.node_id, Direction.INBOUND, handshake.lane)
        for link in self._links.get(handshake.node_id, {}).values():
            link.nudge()

    def _verify(self, handshake: Handshake) -> Refusal | None:
        assert self._cluster_id is not None, "it takes no streams before"
        caller = handshake.node_id
        return refusal(
            handshake,
            Expectation(
                node_id=self._me,
                cluster_id=self._cluster_id,
                members=tuple(sorted(self._births)),
                births=self._births,
                incarnation_seen=self._memory.incarnation(caller),
                log_sequence_seen=self._memory.log_sequence(caller),
            ),
        )
