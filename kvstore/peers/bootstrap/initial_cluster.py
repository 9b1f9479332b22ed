"""Cluster bootstrap: the initial members agree on each other's storage ids, from which the cluster id is derived.

Each node polls the other nodes in `--peers` with the `Hello` call, and learns a peer's storage id only from that peer.
A peer has *confirmed* once it has replied with the same complete set of ids that the node holds. The node finishes when
every peer has confirmed.

Two nodes cannot finish with different sets. Suppose that node A finishes with the set S, and node B with a different
set T. A counts only replies to queries that it sent after the last change of its set (`ids_version` counts the
changes). So B still held S at some time after A's last change. B finished with T, so B's last change came later than
A's. The same argument with A and B swapped shows that A's last change came later than B's, which is a contradiction.

A node announces the cluster id only after persisting it, so no peer can have adopted an id that the node forgets in a
crash.

A node may reach a peer that has already finished. If the peer's set contains the node's own storage id, the node adopts
that set. If the set lists a different storage id for the node, the node's data directory was replaced. The node may
then have lost promises and must not vote.

A peer with a different member list or different settings is never counted. Neither node can tell which of them is
wrong, so both report a *difference*, which is a message for the operator. They keep polling until one of them is
restarted with the right flags. The same happens if two nodes support different cluster versions, so a cluster is
founded at the newest version of one release. A node that finishes late may have been upgraded meanwhile, and therefore
adopts the version together with the set.

`--peers` does not list the members that were added later. If all listed nodes lose their data, they would therefore
found a second cluster beside those members. But the members keep dialing the nodes that they miss. A node that gets
such a call does not found a cluster, and does not confirm its peers either.
"""

import asyncio
import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from kvproto import paxos_pb2 as pb

from kvstore.acceptor_log.types import STORAGE_ID_BYTES
from kvstore.paxos.types import NodeId, node_id_of
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.handshake import PROTOCOL_VERSION, Handshake
from kvstore.system.versions import LATEST_CLUSTER_VERSION

_POLL_INTERVAL_S: Final = 0.1
# A node may find that another node's settings, such as `--peers`, differ from its own. It reports the difference to the
# operator until it has not seen the difference for this many rounds of polling.
_DIFFERENCE_LIFETIME_POLLS: Final = 30
_DIFFERENCES_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """The non-zero 8-byte cluster id, the storage ids of the initial members, and the initial cluster version."""

    cluster_id: bytes
    storage_ids: Mapping[NodeId, bytes]
    version: int = LATEST_CLUSTER_VERSION


@dataclass(frozen=True, slots=True)
class BootstrapFailure:
    """This node cannot join the configured cluster. `reason` is a message for the operator."""

    reason: str
    needs_replacement: bool = False  # in the cluster's records, this node has a different data directory
    cluster_exists: bool = False  # a peer belongs to a cluster that was formed without this data directory


@dataclass(frozen=True, slots=True)
class HelloQuery:
    """A `Hello` request, with a version number that shows later whether the reply is outdated.

    `ids_version` says how often the sender's set of known storage ids had changed when the sender built the request.
    The reply counts as a confirmation only if the set has not changed again by the time the reply arrives.
    """

    request: pb.HelloRequest
    ids_version: int


def derive_cluster_id(storage_ids: Mapping[NodeId, bytes]) -> bytes:
    """Hash the storage ids to a cluster id of 8 bytes.

    The result is never zero, because etcd clients treat a cluster id of zero as unknown.
    """
    digest = hashlib.sha256()
    for node_id in sorted(storage_ids):
        digest.update(node_id.to_bytes(8, "big") + storage_ids[node_id])
    cluster_id = digest.digest()[:8]
    return cluster_id if any(cluster_id) else b"\x00" * 7 + b"\x01"


def _format_peers(peers: Mapping[Any, str]) -> str:
    """Format addresses by node id as in `--peers`."""
    return ",".join(f"{node_id}={peers[node_id]}" for node_id in sorted(peers))


class ClusterBootstrap:
    """The state machine of cluster bootstrap. It performs no I/O, and is driven by `bootstrap_cluster`.

    Args:
        storage_id: The id of this node's acceptor log.
        peers: Addresses of all initial members, including this node.
        cluster_token: Must be equal on all members.
        restored_from: Identifies the backup that the node was restored from, if any. Must be equal on all members.
        identity: The persisted result of an earlier bootstrap, if any.
        auto_join: Whether the node is to join any cluster that it finds, instead of waiting to form a new cluster.
        peers_flag: The name of the flag that `peers` came from, for use in error messages.

    Attributes:
        outcome: The agreed identity or the failure, or None while the bootstrap is in progress.
        member_call: The handshake of a member that knows this node with another data directory, if one has called. The
            node must then not persist an agreed identity.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        storage_id: bytes,
        peers: Mapping[NodeId, str],
        cluster_token: str = "",
        restored_from: str = "",
        identity: ClusterIdentity | None = None,
        auto_join: bool = False,
        peers_flag: str = "--peers",
    ) -> None:
        assert len(storage_id) == STORAGE_ID_BYTES, f"storage id has {len(storage_id)} bytes"
        assert node_id in peers or identity is not None, f"node {node_id} is not among the peers {sorted(peers)}"

        self.node_id = node_id
        self.peers = dict(sorted(peers.items()))
        self.outcome: ClusterIdentity | BootstrapFailure | None = identity
        self.member_call: Handshake | None = None
        self.other_nodes = [peer for peer in self.peers if peer != node_id]

        self._storage_id = storage_id
        self._settings = pb.InitialSettings(cluster_token=cluster_token, restored_from=restored_from)
        self._settings.peers.update(peers.items())
        # `_storage_ids` holds the ids learned so far, and `_ids_version` counts its changes. `_confirmed` holds the
        # peers that have replied with the same complete set of ids since the last change.
        self._storage_ids: dict[NodeId, bytes] = {node_id: storage_id}
        self._ids_version = 0
        self._confirmed: set[NodeId] = set()
        self._persisted = identity
        self._auto_join = auto_join
        self._peers_flag = peers_flag
        # A *difference* is a message for the operator about a mismatch with another node. This maps each difference to
        # the number of further `make_query` calls after which the message is forgotten.
        self._differences: dict[str, int] = {}
        # A peer may report a cluster that excludes this node and has fewer than half of the nodes in `peers`. This dict
        # records only the latest such report. Its key is the report's message in `_differences`, and its value is the
        # peer's address.
        self._smaller_cluster: dict[str, str] = {}
        self._finish_if_confirmed()

    @property
    def differences(self) -> list[str]:
        """Messages that say how other nodes have recently disagreed with this node, and what to do about it."""
        own = [] if self.member_call is None else [self._describe_member_call(self.member_call)]
        return sorted({*own, *self._differences})

    @property
    def smaller_cluster_address(self) -> str | None:
        """The address of a peer that recently reported a smaller cluster without this node, or None.

        A cluster counts as smaller if it has fewer than half as many members as `peers` lists.
        """
        for difference, address in self._smaller_cluster.items():
            if difference in self._differences:
                return address
        return None

    @property
    def waiting_for(self) -> tuple[NodeId, ...]:
        """The peers that have not yet confirmed the complete set of storage ids."""
        if self.outcome is not None:
            return ()
        return tuple(node_id for node_id in self.other_nodes if node_id not in self._confirmed)

    def make_query(self) -> HelloQuery:
        """Build the next `Hello` request for a peer.

        The messages in `differences` expire after a number of these calls, so this also drops the expired messages.
        """
        self._differences = {text: queries - 1 for text, queries in self._differences.items() if queries}
        request = pb.HelloRequest(
            protocol_version=PROTOCOL_VERSION,
            node_id=self.node_id,
            storage_id=self._storage_id,
            known_storage_ids=_encode_storage_ids(self._storage_ids),
            settings=self._settings,
        )
        return HelloQuery(request, self._ids_version)

    def on_reply(self, node_id: NodeId, query: HelloQuery, reply: pb.HelloReply) -> None:
        """Process the reply to `query` that came from the address of `node_id`. This may set `outcome`."""
        if self.outcome is not None:
            return
        if reply.cluster_id:
            self._on_cluster_found(node_id, reply)
        elif reply.settings != self._settings:
            self._note(self._describe_mismatch(reply.node_id, reply.settings))
        elif reply.node_id != node_id:
            self._note(
                f"{self.peers[node_id]} should be node {node_id}, but is node {reply.node_id}: "
                "restart it with the right id and peer address"
            )
        elif reply.error:
            self._note(reply.error)
        elif len(reply.storage_id) == STORAGE_ID_BYTES:
            self._record_peer(node_id, query.ids_version, reply)

    def handle_hello(self, request: pb.HelloRequest) -> pb.HelloReply:
        """Return this node's identity and known storage ids, with an error if it refuses the caller."""
        # Compare the caller's settings with this node's here too, and not only when a peer replies to this node's
        # `Hello`. If the caller listens at the wrong address, this node cannot call it, so only the caller's own
        # requests reveal the mistake.
        if self.outcome is None and request.HasField("settings"):
            if request.settings != self._settings:
                self._note(self._describe_mismatch(request.node_id, request.settings))
            elif request.protocol_version != PROTOCOL_VERSION:
                self._note(self._describe_other_release(request))

        storage_ids = self._persisted.storage_ids if self._persisted else self._storage_ids
        return pb.HelloReply(
            node_id=self.node_id,
            storage_id=self._storage_id,
            known_storage_ids=_encode_storage_ids(storage_ids),
            cluster_id=self._persisted.cluster_id if self._persisted else b"",
            initial_version=self._persisted.version if self._persisted else 0,
            settings=self._settings,
            error=self._check_request(request) or "",
        )

    def on_member_call(self, handshake: Handshake) -> None:
        """Process the handshake of a member of a running cluster that has dialed this node."""
        # A caller that is in `peers` needs no attention, because the bootstrap cannot finish without asking it.
        is_polled = handshake.address in (self.peers[peer] for peer in self.other_nodes)
        expected_storage_id = handshake.configuration.storage_ids.get(handshake.to_acceptor_id)
        is_for_this_node = node_id_of(handshake.to_acceptor_id) == self.node_id
        if self._persisted is None and is_for_this_node and not is_polled and expected_storage_id != self._storage_id:
            self.member_call = handshake

    def on_persisted(self, identity: ClusterIdentity) -> None:
        """Start announcing the cluster identity, which is now durable."""
        assert identity == self.outcome, "the persisted identity differs from the outcome"
        self._persisted = identity

    def _record_peer(self, node_id: NodeId, ids_version: int, reply: pb.HelloReply) -> None:
        """Record the storage id in a peer's reply.

        The peer counts as confirmed if this node knows the storage ids of all nodes, and the reply lists the same ids.
        The reply must also answer a query that was made after this node's ids last changed, which `ids_version` shows.
        """
        if self._storage_ids.get(node_id) != reply.storage_id:
            duplicates = [other for other, storage_id in self._storage_ids.items() if storage_id == reply.storage_id]
            if duplicates:
                self._fail(
                    f"nodes {duplicates[0]} and {node_id} have the same storage id {reply.storage_id.hex()}: "
                    "a data directory was copied; start one of them with an empty directory"
                )
                return
            self._storage_ids[node_id] = reply.storage_id
            self._ids_version += 1
            self._confirmed.clear()

        is_complete = len(self._storage_ids) == len(self.peers)
        is_query_current = ids_version == self._ids_version
        if is_complete and is_query_current and _decode_storage_ids(reply) == self._storage_ids:
            self._confirmed.add(node_id)
        self._finish_if_confirmed()

    def _on_cluster_found(self, node_id: NodeId, reply: pb.HelloReply) -> None:
        """Handle the reply of a peer that already has a cluster: adopt that cluster, fail, or keep waiting."""
        storage_ids = _decode_storage_ids(reply)
        identity = ClusterIdentity(reply.cluster_id, storage_ids, reply.initial_version)
        listed_storage_id = storage_ids.get(self.node_id)
        is_outsider = listed_storage_id != self._storage_id
        # A peer that was started with an incomplete member list may have formed a cluster of fewer than half of the
        # nodes in this node's list. If this node was left out of such a cluster, it does not fail. It reports the
        # problem to the operator and keeps waiting.
        is_minority = reply.node_id in storage_ids and 2 * len(storage_ids) < len(self.peers)

        if is_outsider and is_minority and not self._auto_join:
            difference = (
                f"the node at {self.peers[node_id]} has formed a cluster of {_format_peers(reply.settings.peers)}: to "
                "keep its data, restart this node so that it joins that cluster; only if you need none of its data, "
                f"move that node's data directory aside, and restart that node with the full {self._peers_flag}"
            )
            self._smaller_cluster = {difference: self.peers[node_id]}
            self._note(difference)
        elif reply.error:
            self.outcome = BootstrapFailure(
                reply.error, needs_replacement=is_outsider and bool(listed_storage_id), cluster_exists=is_outsider
            )
        elif derive_cluster_id(storage_ids) != reply.cluster_id:
            self._fail(
                f"node {node_id} reports cluster id {reply.cluster_id.hex()}, "
                f"but its members' storage ids hash to {derive_cluster_id(storage_ids).hex()}"
            )
        elif is_outsider:
            self._fail(_describe_non_member(self.node_id, self._storage_id, identity))
        elif reply.settings.peers != self._settings.peers:
            self._fail(self._describe_mismatch(reply.node_id, reply.settings))
        else:
            self.outcome = identity

    def _finish_if_confirmed(self) -> None:
        if self.outcome is None and len(self._confirmed) == len(self.other_nodes):
            storage_ids = {node_id: self._storage_ids[node_id] for node_id in sorted(self._storage_ids)}
            self.outcome = ClusterIdentity(derive_cluster_id(storage_ids), storage_ids)

    def _fail(self, reason: str) -> None:
        self.outcome = BootstrapFailure(reason)

    def _note(self, difference: str) -> None:
        """Add a message about a mismatch with another node to `differences`, unless the list is full.

        Messages expire after `_DIFFERENCE_LIFETIME_POLLS`. If this message is listed already, its lifetime starts
        again.
        """
        if difference in self._differences or len(self._differences) < _DIFFERENCES_MAX:
            self._differences[difference] = _DIFFERENCE_LIFETIME_POLLS * len(self.other_nodes)

    def _describe_mismatch(self, other: int, theirs: pb.InitialSettings) -> str:
        ours = self._settings
        if ours.peers == theirs.peers:
            return (
                f"server or restore options differ: node {self.node_id} has {_describe_options(ours)}, "
                f"node {other} has {_describe_options(theirs)}; use the same on all nodes"
            )

        our_peers = set(ours.peers.items())
        their_peers = set(theirs.peers.items())
        only_ours = _format_peers(dict(our_peers - their_peers))
        only_theirs = _format_peers(dict(their_peers - our_peers))
        address = theirs.peers.get(other, "no address")
        return (
            f"{self._peers_flag} differs: node {other} ({address}) has {only_theirs or 'no entry'} where this node has "
            f"{only_ours or 'no entry'}; each node's list must name all nodes, itself included, in the same order. "
            "Restart the nodes whose lists do not"
        )

    def _check_request(self, request: pb.HelloRequest) -> str | None:
        """Return the reason to refuse a `Hello` request, or None."""
        caller = NodeId(request.node_id)
        if caller == self.node_id and request.storage_id != self._storage_id:
            return f"two nodes are running with node id {caller}"
        if self._persisted is not None and self._persisted.storage_ids.get(caller) != request.storage_id:
            return _describe_non_member(caller, request.storage_id, self._persisted)
        if request.protocol_version != PROTOCOL_VERSION:
            return self._describe_other_release(request)
        if self.member_call is not None and request.HasField("settings"):
            return self._describe_member_call(self.member_call)
        return None

    def _describe_other_release(self, request: pb.HelloRequest) -> str:
        return (
            f"node {request.node_id} speaks protocol version {request.protocol_version}, node {self.node_id} version "
            f"{PROTOCOL_VERSION}; run the same release on all nodes that found a cluster"
        )

    def _describe_member_call(self, call: Handshake) -> str:
        return (
            f"node {self.node_id} founds no cluster, because {describe_caller(call)}. To keep that cluster's data, "
            "replace the nodes that have lost theirs, or see docs/operate/recover.md#quorum-loss if they are a "
            f"majority. To start afresh, stop all members of that cluster, and then restart node {self.node_id}"
        )


def describe_caller(call: Handshake) -> str:
    """Return a clause that says which member has sent the handshake `ClusterBootstrap.member_call`."""
    return (
        f"node {node_id_of(call.acceptor_id)} of the running cluster {call.cluster_id.hex()} calls it from "
        f"{call.address}, and knows it as a member with another data directory"
    )


def _describe_options(settings: pb.InitialSettings) -> str:
    options = []
    if settings.cluster_token:
        options.append(f"the token {settings.cluster_token!r}")
    if settings.restored_from:
        options.append(f"the backup {settings.restored_from}")
    return " and ".join(options) or "the defaults"


def _describe_non_member(node_id: NodeId, storage_id: bytes, identity: ClusterIdentity) -> str:
    cluster = identity.cluster_id.hex()
    storage_ids = identity.storage_ids
    if node_id not in storage_ids:
        return (
            f"node {node_id} is not among the initial members {sorted(storage_ids)} of cluster {cluster}; "
            "to add it, start it with --join instead of --peers"
        )
    return (
        f"this node's data directory was wiped or replaced: the cluster {cluster} knows node {node_id} by "
        f"storage id {storage_ids[node_id].hex()}, but this directory has {storage_id.hex()}. The node may have lost "
        "promises and must not vote"
    )


def _encode_storage_ids(storage_ids: Mapping[NodeId, bytes]) -> list[pb.MemberStorageId]:
    return [pb.MemberStorageId(node_id=node_id, storage_id=storage_ids[node_id]) for node_id in sorted(storage_ids)]


def _decode_storage_ids(reply: pb.HelloReply) -> dict[NodeId, bytes]:
    members = sorted(reply.known_storage_ids, key=lambda member: member.node_id)
    return {NodeId(member.node_id): member.storage_id for member in members}


async def bootstrap_cluster(
    bootstrap: ClusterBootstrap,
    connector: Connector,
    *,
    rng: Random,
    report: Callable[[str], None] = lambda _reason: None,
) -> ClusterIdentity | BootstrapFailure:
    """Poll all initial peers until the bootstrap succeeds or fails. The caller must serve `Hello` meanwhile.

    Args:
        rng: Source of polling jitter.
        report: Called repeatedly with a message that lists the missing peers and any disagreements with other nodes.
    """
    if bootstrap.outcome is not None:
        return bootstrap.outcome
    unreachable = set(bootstrap.other_nodes)

    async def poll(node_id: NodeId) -> None:
        address = bootstrap.peers[node_id]
        # With TLS, refuse a peer whose certificate does not identify it as the expected node.
        peer_connector = connector.with_certificate_check(
            lambda certificate: certificate.node_mismatch_reason(node_id, [address])
        )
        while True:
            query = bootstrap.make_query()
            reply = await peer_connector.call_hello(address, query.request)
            if reply is None:
                unreachable.add(node_id)
            else:
                unreachable.discard(node_id)
                bootstrap.on_reply(node_id, query, reply)
            if bootstrap.outcome is not None:
                return
            await asyncio.sleep(_POLL_INTERVAL_S * (0.5 + rng.random()))
            report_missing_peers()

    def report_missing_peers() -> None:
        # A peer can confirm only once it knows the storage ids of all members, so one unreachable node keeps every peer
        # from confirming. So if there are unreachable peers, report only them. Otherwise report the peers that have not
        # confirmed.
        missing = unreachable or bootstrap.waiting_for
        if not missing:
            return
        addresses = {peer: bootstrap.peers[peer] for peer in missing}
        waiting = f"waiting for initial members {_format_peers(addresses)}"
        needed = f"a new cluster needs all {len(bootstrap.peers)}"
        report("; ".join([waiting, needed, *bootstrap.differences]))

    tasks = [asyncio.create_task(poll(node_id)) for node_id in bootstrap.other_nodes]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    assert bootstrap.outcome is not None
    return bootstrap.outcome
