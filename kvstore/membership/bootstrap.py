"""How a cluster comes into being, once: every node hears from every other who it is, and that it heard the same.

Each node knows the nodes it was told of (``--peers``) by number and address. It asks each, again and again, for its
birth id and for the births it has heard so far, and believes about a node only what that node says itself. It forms
when its set is complete and every other node has answered with the same complete set. The cluster's id is a digest of
that set.

No two nodes can form with different sets. Say 1 forms with S while 3 forms with T. 1 counts only answers to questions
it asked after its set became S (``generation``), so 3 had S at some moment t while 1 had S and until 1 formed; for the
same reason 1 had T at some moment u while 3 had T and until 3 formed. A formed node's set stays. So t lies before 3
came to T, hence before u; and u lies before 1 came to S, hence before t: impossible. A node that crashes between
deciding and storing has told nobody: it answers with a cluster id only once that is stored (``stored``).

A node that has not formed and meets one that has adopts its set if it is in it under its own birth id. If the set has
another birth id for its number, its disk was wiped or replaced, and it must not vote (L11).
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from kvproto import paxos_pb2 as pb

from kvstore.paxos.types import NodeId
from kvstore.transport.handshake import PROTOCOL_VERSION

__all__ = [
    "STORAGE_ID_BYTES",
    "BootstrapFailure",
    "ClusterBootstrap",
    "ClusterIdentity",
    "HelloQuery",
    "derive_cluster_id",
    "normalize_peers",
]

STORAGE_ID_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """The cluster's identity: 8 bytes, as an unsigned number not zero, and who its first members are."""

    cluster_id: bytes
    storage_ids: Mapping[NodeId, bytes]


@dataclass(frozen=True, slots=True)
class BootstrapFailure:
    """This node can never be part of the cluster that it was told of, as things are. ``reason`` says what to do."""

    reason: str


@dataclass(frozen=True, slots=True)
class HelloQuery:
    """A request, and which state of our knowledge it carries: needed to judge its answer."""

    request: pb.HelloRequest
    generation: int


def derive_cluster_id(storage_ids: Mapping[NodeId, bytes]) -> bytes:
    """8 bytes that every node derives alike from the same set, never all zero: etcd's clients take 0 for unknown."""
    digest = hashlib.sha256()
    for node_id in sorted(storage_ids):
        digest.update(node_id.to_bytes(8, "big") + storage_ids[node_id])
    cluster_id = digest.digest()[:8]
    return cluster_id if any(cluster_id) else b"\x00" * 7 + b"\x01"


def normalize_peers(peers: Mapping[NodeId, str]) -> str:
    """``1=host:port,2=host:port``, by number: equal for equal sets, however they were written."""
    return ",".join(f"{node_id}={peers[node_id]}" for node_id in sorted(peers))


class ClusterBootstrap:
    """Pure: hears answers, gives questions and answers. ``peers`` has this node too; ``formed`` is what was stored.

    ``settings`` are what else all must have been told alike, in words.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        storage_id: bytes,
        peers: Mapping[NodeId, str],
        settings: str = "",
        identity: ClusterIdentity | None = None,
    ) -> None:
        assert len(storage_id) == STORAGE_ID_BYTES, f"a birth id of {len(storage_id)} bytes"
        assert node_id in peers or identity is not None, f"node {node_id} is not among the peers {sorted(peers)}"
        self.node_id = node_id
        self.peers = dict(sorted(peers.items()))
        self.outcome: ClusterIdentity | BootstrapFailure | None = identity
        self._storage_id = storage_id
        self._peers_text = normalize_peers(peers) + (f" with {settings}" if settings else "")
        self._storage_ids: dict[NodeId, bytes] = {node_id: storage_id}
        self._generation = 0
        self._confirmed: set[NodeId] = set()
        self._persisted = identity
        self._finish_if_confirmed()

    @property
    def others(self) -> dict[NodeId, str]:
        return {node_id: address for node_id, address in self.peers.items() if node_id != self.node_id}

    @property
    def waiting_for(self) -> tuple[NodeId, ...]:
        """Those that have not said who they are or not confirmed the whole set yet."""
        if self.outcome is not None:
            return ()
        return tuple(node_id for node_id in self.others if node_id not in self._confirmed)

    def make_query(self) -> HelloQuery:
        request = pb.HelloRequest(
            protocol_version=PROTOCOL_VERSION,
            node_id=self.node_id,
            storage_id=self._storage_id,
            known=_encode_storage_ids(self._storage_ids),
            peers=self._peers_text,
        )
        return HelloQuery(request, self._generation)

    def on_reply(self, node_id: NodeId, query: HelloQuery, reply: pb.HelloReply) -> None:
        """What the node at ``node_id``'s address answered to ``question``."""
        if self.outcome is not None:
            return
        if reply.error:
            self._fail(reply.error)
        elif reply.node_id != node_id:
            self._fail(
                f"{self.peers[node_id]} should be node {node_id}, but is node {reply.node_id}: "
                f"correct --peers, which is {self._peers_text}"
            )
        elif reply.cluster_id:
            self._adopt_identity(node_id, reply)
        elif reply.peers != self._peers_text:
            self._fail(_describe_peers_mismatch(self.node_id, self._peers_text, node_id, reply.peers))
        elif len(reply.storage_id) == STORAGE_ID_BYTES:
            self._record_peer(node_id, query.generation, reply)

    def handle_hello(self, request: pb.HelloRequest) -> pb.HelloReply:
        """The answer for another node: who we are, what we know, and why it can never belong to us, if so."""
        storage_ids = self._persisted.storage_ids if self._persisted else self._storage_ids
        return pb.HelloReply(
            node_id=self.node_id,
            storage_id=self._storage_id,
            known=_encode_storage_ids(storage_ids),
            cluster_id=self._persisted.cluster_id if self._persisted else b"",
            peers=self._peers_text,
            error=self._check_request(request) or "",
        )

    def on_persisted(self, identity: ClusterIdentity) -> None:
        """The outcome is on the disk: from now on others may rely on it."""
        assert identity == self.outcome, "only what was decided is stored"
        self._persisted = identity

    def _record_peer(self, node_id: NodeId, generation: int, reply: pb.HelloReply) -> None:
        if self._storage_ids.get(node_id) != reply.storage_id:
            duplicates = [other for other, storage_id in self._storage_ids.items() if storage_id == reply.storage_id]
            if duplicates:
                self._fail(
                    f"nodes {duplicates[0]} and {node_id} have one birth id, {reply.storage_id.hex()}: a directory was "
                    "copied; give one of them an empty one"
                )
                return
            self._storage_ids[node_id] = reply.storage_id
            self._generation += 1
            self._confirmed.clear()
        complete = len(self._storage_ids) == len(self.peers)
        if complete and generation == self._generation and _decode_storage_ids(reply) == self._storage_ids:
            self._confirmed.add(node_id)
        self._finish_if_confirmed()

    def _adopt_identity(self, node_id: NodeId, reply: pb.HelloReply) -> None:
        storage_ids = _decode_storage_ids(reply)
        if derive_cluster_id(storage_ids) != reply.cluster_id:
            self._fail(
                f"node {node_id} names cluster {reply.cluster_id.hex()}, "
                f"but its members make {derive_cluster_id(storage_ids).hex()}"
            )
        elif storage_ids.get(self.node_id) != self._storage_id:
            self._fail(_describe_non_member(self.node_id, self._storage_id, reply.cluster_id, storage_ids))
        elif sorted(storage_ids) != sorted(self.peers):
            self._fail(_describe_peers_mismatch(self.node_id, self._peers_text, node_id, reply.peers))
        else:
            self.outcome = ClusterIdentity(reply.cluster_id, storage_ids)

    def _finish_if_confirmed(self) -> None:
        if self.outcome is None and len(self._confirmed) == len(self.others):
            storage_ids = {node_id: self._storage_ids[node_id] for node_id in sorted(self._storage_ids)}
            self.outcome = ClusterIdentity(derive_cluster_id(storage_ids), storage_ids)

    def _fail(self, reason: str) -> None:
        self.outcome = BootstrapFailure(reason)

    def _check_request(self, request: pb.HelloRequest) -> str | None:
        caller = NodeId(request.node_id)
        if request.protocol_version != PROTOCOL_VERSION:
            return (
                f"node {caller} speaks protocol version {request.protocol_version}, "
                f"node {self.node_id} {PROTOCOL_VERSION}"
            )
        if caller == self.node_id and request.storage_id != self._storage_id:
            return f"node {caller} calls node {self.node_id}: two nodes run under one id"
        if self._persisted is not None:
            if self._persisted.storage_ids.get(caller) != request.storage_id:
                return _describe_non_member(
                    caller, request.storage_id, self._persisted.cluster_id, self._persisted.storage_ids
                )
            return None
        if request.peers != self._peers_text:
            return _describe_peers_mismatch(caller, request.peers, self.node_id, self._peers_text)
        return None


def _describe_non_member(
    node_id: NodeId, storage_id: bytes, cluster_id: bytes, storage_ids: Mapping[NodeId, bytes]
) -> str:
    if node_id not in storage_ids:
        members = ", ".join(str(member) for member in sorted(storage_ids))
        return f"cluster {cluster_id.hex()} was formed by nodes {members}: node {node_id} is not one of them"
    return (
        f"this node's data directory was wiped or replaced: the cluster {cluster_id.hex()} knows node {node_id} by "
        f"birth id {storage_ids[node_id].hex()}, this directory has {storage_id.hex()}; it may lack promises "
        "and must not vote (L11). Start it with its former directory, be it an old copy; without one the others go on "
        "alone, or make a new cluster from a backup"
    )


def _describe_peers_mismatch(one: NodeId, one_peers: str, other: NodeId, other_peers: str) -> str:
    return f"--peers differ: node {one} was told {one_peers}, node {other} was told {other_peers}; give all the same"


def _encode_storage_ids(storage_ids: Mapping[NodeId, bytes]) -> list[pb.MemberIdentity]:
    return [pb.MemberIdentity(node_id=node_id, storage_id=storage_ids[node_id]) for node_id in sorted(storage_ids)]


def _decode_storage_ids(reply: pb.HelloReply) -> dict[NodeId, bytes]:
    return {
        NodeId(member.node_id): member.storage_id for member in sorted(reply.known, key=lambda member: member.node_id)
    }
