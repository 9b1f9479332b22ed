"""How a starting node becomes a member: it bootstraps a new cluster, or joins one and fetches a snapshot.

The decisions are made in `kvstore.peers.bootstrap`. This module makes the network calls and retries them for as long as
it takes. Every step can be interrupted, and the next start with the same settings continues it.

With `--auto-join`, an empty node tries to bootstrap, and joins instead as soon as any peer reports a cluster. A peer
that does not answer might belong to a cluster, so a bootstrap needs every node in `--peers` to answer and to be empty.
A member that has discarded its corrupt log never bootstraps: it must rejoin its cluster.

The *seeds* of a joining node are the peer addresses to which it first sends its request to join.

`membership.py` and `recovery.py` call these steps through `Startup`. A node has two ports: `--join` lists the client
ports (*endpoints*) of running members, and `--peers` lists peer ports.
"""

import asyncio
import itertools
import logging
import math
import os
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final, TypeVar

from kvcommon import shell
from kvproto import paxos_pb2 as pb
from kvproto.etcd.rpc_pb2 import MemberListResponse

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.directory import INIT_MARKER
from kvstore.acceptor_log.types import ClusterInfo
from kvstore.net import is_wildcard
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import (
    DEFAULT_RECONFIG_DELAY_SLOTS,
    AcceptorId,
    NodeId,
    Slot,
    node_id_of,
)
from kvstore.peers.bootstrap.initial_cluster import (
    BootstrapFailure,
    ClusterBootstrap,
    bootstrap_cluster,
    derive_cluster_id,
    describe_caller,
)
from kvstore.peers.bootstrap.join import ClusterContact, Joiner, JoinFailed, must_rejoin
from kvstore.peers.snapshot.install import SnapshotFetcher, SnapshotFiles
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.fields import configuration_from_wire
from kvstore.peers.transport.handshake import Handshake
from kvstore.peers.transport.link import BACKOFF_MAX_S
from kvstore.peers.transport.snapshots import ChunkHandler
from kvstore.peers.transport.transport import PeerTransport
from kvstore.peers.transport.wire import IDLE_TIMEOUT_S
from kvstore.recovery.replica import describe_missing_data, load_configurations
from kvstore.replica.membership.changes import RefusalReason, reason_node_must_exit
from kvstore.server.config.addresses import find_shared_addresses
from kvstore.server.config.loopback import advise_on_listed_loopback, advise_on_own_loopback, describe_bound_address
from kvstore.server.config.peer_list import remedy_for_shared_name
from kvstore.server.config.server_config import Address, ServerConfig
from kvstore.server.config.settings import Remedy, StartError
from kvstore.server.node.serving import StartStep
from kvstore.server.tls import NodeTls
from kvstore.state.auth.access_control import ACCESS_DENIED_MESSAGES
from kvstore.state.store import Store
from kvstore.system.threads import run_in_own_thread

logger = logging.getLogger(__name__)

T = TypeVar("T")

# A request to join gets this many election timeouts of extra time. It may ask to replace a member, and the leader
# agrees to that only after the old member has been silent for a whole election timeout.
_ELECTION_TIMEOUTS_PER_JOIN_CALL: Final = 5
# The time limit for the DNS lookup in `check_may_found`. By default, a resolver tries twice and waits 5 s each time.
_FOUNDING_LOOKUP_TIMEOUT_S: Final = 12.0
# A member dials a missing member at least every `BACKOFF_MAX_S`. The rest is for setting up the connection.
_MEMBER_CALL_WAIT_S: Final = 1.5 * BACKOFF_MAX_S
RETRY_S: Final = 0.2
"""How long a starting node pauses before it checks again for what it is waiting for."""
REPORT_INTERVAL_S: Final = 5.0
"""How often the same reason for waiting is logged again."""
STRAGGLER_WAIT_S: Final = 1.0
"""How long a starting node waits for peers whose answer is optional.

The wait is short because such a peer may no longer exist, or its name may not resolve.
"""

QUORUM_ADVICE: Final = (
    "A replacement needs a quorum of the old members. If a majority has lost its data, stop all nodes, run "
    "'kv-admin force-new-cluster DATA_DIR' on a survivor, start it, and add the others with --join instead of "
    "--replace (see docs/guides/quorum-loss.md)"
)


class ClusterMismatch(StartError):
    """This node's settings, version or data directory do not match the cluster, so it cannot take part."""


class ReplacementNeeded(ClusterMismatch):
    """The cluster knows this node's id, but with another data directory."""


class ClusterExists(ClusterMismatch):
    """A node with `--auto-join` has found an existing cluster, and must repeat its start-up steps to join it."""


class NodeRemoved(ClusterMismatch):
    """This node has just learned that it was removed from the cluster, or replaced."""


def membership_error(
    config: ServerConfig, configuration: ClusterConfiguration, acceptor_id: AcceptorId
) -> ClusterMismatch | None:
    """Return why a node must exit now that it knows `configuration`, or None if it may run."""
    reason = reason_node_must_exit(configuration, acceptor_id, uses_etcd_flags=config.uses_etcd_flags)
    if reason is None:
        return None
    # If the node is still a member, `reason` can only be that its release is too old for the cluster version.
    return ClusterMismatch(reason) if acceptor_id in configuration.members else NodeRemoved(reason)


def refusal_to_start_empty(config: ServerConfig) -> ClusterMismatch:
    """Return the error for an empty data directory on a node that may have belonged to a cluster."""
    return ClusterMismatch(
        f"{config.data_dir} holds no data. This node refuses to create a new cluster, because its peer address "
        "suggests that it already belongs to a cluster. If the node has lost its data, add --replace, and --join with "
        "a client endpoint of that cluster. To create a new cluster, give each node its own --id, and the same --peers "
        "with the ID=HOST:PORT of all nodes, even if there is only one"
    )


def _refusal_to_found_second_cluster(config: ServerConfig, call: Handshake, *, is_restored: bool) -> ClusterMismatch:
    """Return the error for a node that was about to found a cluster when a member of its earlier cluster called."""
    problem = (
        f"this node founds no cluster in {config.data_dir.absolute()}, because {describe_caller(call)}. If the node's "
        "data is elsewhere, correct --data-dir. To found a new cluster, first stop all members of the running cluster"
    )
    if is_restored:
        return ClusterMismatch(f"{problem}. To rejoin that cluster instead, start the node on an empty directory")
    if config.uses_etcd_flags:
        return ClusterMismatch(
            f"{problem}. If the data is lost, run 'etcdctl member remove' and 'etcdctl member add', and start the "
            "node with the flags that the second command prints"
        )
    addresses = {node_id_of(member): address for member, address in sorted(call.configuration.addresses.items())}
    flags: dict[str, str | int] = {
        "id": config.node_id,
        "peers": ",".join(f"{node_id}={address}" for node_id, address in sorted(addresses.items())),
    }
    if not config.data_dir.is_absolute():
        flags["data_dir"] = str(config.data_dir.absolute())
    if not config.auto_join:
        flags["replace"] = True
    return ClusterMismatch(f"{problem}. {QUORUM_ADVICE}", Remedy(f"If node {config.node_id} has lost its data", flags))


def _must_await_member_calls(config: ServerConfig) -> bool:
    """Return whether a node must give the members of an earlier cluster time to call, before it founds a cluster.

    A node with initial peers gets such calls while it polls its peers, but a single node would finish at once.
    """
    # `kv-cluster` and the test fixtures create `INIT_MARKER` to say that there are no other members. With
    # --require-init the file does not say so, because a node needs the file to replace a member too.
    is_known_to_be_new = not config.require_init and os.path.exists(config.data_dir / INIT_MARKER)
    return len(config.peers) == 1 and config.listen_peer is not None and not is_known_to_be_new


def refusal_to_join_restored(data_dir: Path, *, uses_etcd_flags: bool) -> ClusterMismatch:
    """Return the error for a node that was restored from a backup, and is told to join a running cluster."""
    remedy = "the same --peers, and neither --join nor --replace"
    if uses_etcd_flags:
        remedy = "the same --initial-cluster, and --initial-cluster-state new"
    return ClusterMismatch(
        f"{data_dir} was restored from a backup, so it cannot join a cluster. To start the restored cluster, give all "
        f"restored nodes {remedy}. To add this node to a cluster that is already running, move this directory away, "
        "and join with an empty one"
    )


def check_may_found(config: ServerConfig) -> None:
    """Raise `ClusterMismatch` if `--peers` lists just this node, under a host name that may stand for several nodes.

    A name may stand for several nodes if it resolves to several IP addresses, and this node does not listen on all of
    them. If several nodes were started with that name as their only member, each would create a separate cluster.

    This function does a DNS lookup. A name that does not resolve is accepted, because a new pod's name may not resolve
    until the pod is ready.
    """
    if len(config.peers) > 1:
        return
    entry = config.peers[config.node_id]
    listeners = config.peer_listeners
    shared_addresses = find_shared_addresses(entry, listeners, _FOUNDING_LOOKUP_TIMEOUT_S)
    if not shared_addresses:
        return

    own_addresses = (config.peer_addresses.get(config.node_id, entry), *listeners)
    specific = [address for address in own_addresses if address.host != entry.host and not is_wildcard(address.host)]
    own_address = specific[0] if specific else None
    etcd_scheme = config.peer_scheme if config.uses_etcd_flags else ""
    remedy = remedy_for_shared_name(shared_addresses, config.node_id, own_address, etcd_scheme=etcd_scheme)
    remedies = [remedy] if remedy else []

    flag = "--initial-cluster" if config.uses_etcd_flags else "--peers"
    hosts = ", ".join(address.host for address in shared_addresses)
    raise ClusterMismatch(
        f"{flag} lists only {entry}, but that name resolves to several addresses ({hosts}), and this node does not "
        "listen on all of them. If other nodes run at those addresses, each node would create a separate cluster. "
        "Give all nodes the same list, in which each node has an address of its own",
        *remedies,
    )


class Startup:
    """The start-up steps that wait for other nodes. Each raises `ClusterMismatch` if it can never succeed.

    Args:
        log: The node's acceptor log, which also stores the cluster that the node has formed or joined.
        on_step: Called with what the node is doing or waiting for.
    """

    def __init__(
        self,
        config: ServerConfig,
        log: SqliteAcceptorLog,
        store: Store,
        tls: NodeTls,
        *,
        on_step: Callable[[StartStep], None],
    ) -> None:
        self._connector = Connector(tls.peer)
        # If this node's client port uses TLS, assume that the other nodes' client ports do too. Connect to them with
        # this node's peer credentials or, if it has none, with the credentials of its client port.
        credentials = tls.peer or tls.client
        self._client_connector = Connector(credentials if tls.client else None, is_for_peer_port=False)
        self._config = config
        self._log = log
        self._store = store
        self._on_step = on_step
        self._contact = ClusterContact(log, call=self._call_join, find_seeds=self._find_seeds)
        # The reasons for waiting that were logged since `_reported_at`. This is a set because each member may give a
        # different reason.
        self._reported: set[str] = set()
        self._reported_at = -math.inf

    def must_join(self) -> bool:
        """Return whether a node that has no cluster in its log yet must join a cluster, instead of founding one."""
        may_bootstrap = self._config.may_bootstrap and not must_rejoin(self._log)
        if may_bootstrap and not self._store.applied_end and (reason := describe_missing_data(self._config.data_dir)):
            # The directory shows traces of lost data, so this node must not help to found a cluster. It must not even
            # answer its peers' bootstrap requests. If the peers are empty too, that answer would let them found a new,
            # empty cluster (see the invariant *Never empty* in docs/internals/protocol.md).
            logger.warning("this node founds no cluster, and waits for a running one", extra={"reason": reason})
            may_bootstrap = False
        return not may_bootstrap

    async def join(self, start_id: int) -> None:
        """Join a running cluster.

        The cluster may call this node back to verify it, so the caller must meanwhile answer the `Hello` RPC with
        `start_id`.
        """
        try:
            await self._join(start_id)
        except JoinFailed as error:
            error_type = ReplacementNeeded if error.reason is RefusalReason.ID_EXISTS else ClusterMismatch
            raise error_type(str(error)) from error

    async def bootstrap(self, bootstrap: ClusterBootstrap, rng: Random) -> ClusterInfo:
        """Form a new cluster with the initial peers. The caller must meanwhile serve their bootstrap RPCs."""
        config = self._config
        await run_in_own_thread(check_may_found, config)
        advice = await run_in_own_thread(describe_peer_listener, config)
        is_kv_server = not (config.uses_etcd_flags or config.embedded_socket)

        def report(reason: str) -> None:
            level = logging.WARNING if bootstrap.differences else logging.INFO
            reason += _describe_access_errors(self._connector.connection_errors) + advice
            # If a peer already belongs to a cluster that does not include this node, suggest --join. Do not suggest
            # --auto-join, which is riskier: if a member is started with that flag on the wrong, empty directory, it
            # joins as its own replacement, and its real data directory no longer counts towards a quorum.
            member = bootstrap.smaller_cluster_address if is_kv_server else None
            remedy = Remedy("To join that cluster", {"join": member}) if member else None
            self._report(reason, level, remedy)

        if _must_await_member_calls(config):
            await asyncio.sleep(_MEMBER_CALL_WAIT_S)
        outcome = await bootstrap_cluster(bootstrap, self._connector, rng=rng, report=report)
        if isinstance(outcome, BootstrapFailure):
            if outcome.cluster_exists and self._config.auto_join:
                raise ClusterExists(outcome.reason)
            if outcome.needs_replacement:
                raise ReplacementNeeded(outcome.reason)
            raise ClusterMismatch(outcome.reason)
        if bootstrap.member_call is not None:
            is_restored = self._store.applied_end > 0
            raise _refusal_to_found_second_cluster(config, bootstrap.member_call, is_restored=is_restored)
        # A store that lists members or configurations was used by an earlier cluster. A new or freshly restored store
        # lists neither.
        if self._store.members.all() or self._store.configurations():
            raise ClusterMismatch(
                f"{self._log.directory.state} belongs to an earlier cluster; to start a new cluster with its data, "
                "run kv-admin force-new-cluster --to-backup FILE on this directory, and then kv-admin restore FILE"
            )
        # If a new cluster's state already has applied slots, it was restored from a backup, and those slots are not in
        # this log. Mark the log as truncated, so that no node tries to rebuild the state from the log alone.
        if self._store.applied_end:
            self._log.truncate(first_slot=Slot(self._store.applied_end))

        cluster = ClusterInfo(
            cluster_id=outcome.cluster_id,
            storage_ids=outcome.storage_ids,
            peers=bootstrap.peers,
            reconfig_delay_slots=DEFAULT_RECONFIG_DELAY_SLOTS,  # slots until a decided membership change takes effect
        )
        self._log.store_cluster_info(cluster)
        bootstrap.on_persisted(outcome)  # the cluster id is durable, so it may now be announced to the peers
        logger.info(
            "cluster bootstrapped: founded a new cluster in %s",
            config.data_dir.absolute(),
            extra={"cluster_id": outcome.cluster_id.hex(), "nodes": [*bootstrap.peers]},
        )
        return self._cluster

    async def fetch_state(self, transport: PeerTransport, files: SnapshotFiles, *, min_applied_end: Slot) -> None:
        """Fetch snapshots from the other members in turn, until the store has all slots below `min_applied_end`."""

        async def fetch(source: AcceptorId, request: pb.SnapshotRequest, on_chunk: ChunkHandler) -> None:
            self._on_step(StartStep(f"this node is fetching a snapshot from node {node_id_of(source)}"))
            await transport.fetch_snapshot(source, request, on_chunk)

        async def refresh_peers() -> None:
            addresses = [*map(transport.address_of, transport.peers), *transport.early_callers]
            configuration = await self._contact.refresh_membership(addresses)
            if (failure := membership_error(self._config, configuration, self._log.acceptor_id)) is not None:
                raise failure
            transport.set_members(configuration)

        def report(reason: str | None) -> None:
            self._on_step(StartStep(reason or "this node is fetching a snapshot", is_blocked=reason is not None))

        def sources() -> list[AcceptorId]:
            # The fetcher stays with a source as long as data arrives, however slowly, so the first choice matters.
            # Prefer the peers that answered `_describe_cluster` soonest, because their links are probably best.
            ranks = {address: rank for rank, address in enumerate(answering)}
            return sorted(transport.peers, key=lambda peer: ranks.get(transport.address_of(peer), len(ranks)))

        transport.set_members(self._cluster.configuration)
        addresses = list(map(transport.address_of, transport.peers))
        answering = await _describe_cluster(self._connector, addresses) if len(addresses) > 1 else {}
        fetcher = SnapshotFetcher(self._store, files, fetch=fetch, report=report)
        await fetcher.install_first(min_applied_end=min_applied_end, peers=sources, refresh_peers=refresh_peers)

    @property
    def _cluster(self) -> ClusterInfo:
        assert self._log.cluster_info is not None, "the node has no cluster yet"
        return self._log.cluster_info

    async def check_cluster(self, cluster: ClusterInfo) -> None:
        """Check that a restarting node is still a member, and that its flags do not point to another cluster."""
        if (error := membership_error(self._config, cluster.configuration, self._log.acceptor_id)) is not None:
            raise ClusterMismatch(str(error))  # not `NodeRemoved`, with which the process would exit successfully

        # Do not require an answer from the nodes that the flags list, because they may have been removed long ago.
        responses = await _list_members(self._client_connector, self._config.join)
        cluster_ids = [f"{response.header.cluster_id:016x}" for response in responses]
        member_addresses = {*cluster.peers.values(), *cluster.configuration.addresses.values()}
        other_addresses = [address for address in self._config.other_peer_addresses if address not in member_addresses]
        replies = await _describe_cluster(self._connector, other_addresses)
        cluster_ids += [reply.cluster_id.hex() for reply in replies.values()]
        if cluster_ids and cluster.cluster_id.hex() not in cluster_ids:
            raise ClusterMismatch(
                f"data directory of another cluster: {self._config.data_dir} belongs to cluster "
                f"{cluster.cluster_id.hex()}, but the flags point to nodes of cluster {cluster_ids[0]}; keep this "
                "directory, which may be the last copy of its data, and correct the flags. If one of those nodes was "
                "started with an empty directory by mistake, stop that node"
            )

        config = self._config
        size = len(cluster.configuration.members)
        # If this node is its cluster's only member, it decides every membership change itself, and cannot have missed
        # one. So if another node of this cluster reports a later epoch, this data directory must be an old copy, from
        # before the cluster grew. Refuse to start now. Once running, this node would be a quorum by itself, and no peer
        # could stop it.
        epochs = [reply.configuration.epoch for reply in replies.values() if reply.cluster_id == cluster.cluster_id]
        has_missed_changes = any(epoch > cluster.configuration.epoch for epoch in epochs)
        if size == 1 and has_missed_changes:
            raise ClusterMismatch(
                f"{config.data_dir} is an old copy, from before its cluster grew, and would form a second cluster; "
                "move it away, and join with an empty directory"
            )
        if len(config.peers) > size and not config.auto_join:
            self._check_longer_peer_list(cluster)

    def _check_longer_peer_list(self, cluster: ClusterInfo) -> None:
        """Handle a `--peers` that lists more nodes than the cluster has.

        Usually the list is merely outdated, and this method only logs a warning. But if the cluster has one node, the
        operator may wrongly believe that the data is replicated to the other listed nodes. In that case, raise
        `ClusterMismatch`, unless one of the exceptions below applies.
        """
        config = self._config
        configuration = cluster.configuration
        size = len(configuration.members)
        problem = f"--peers lists {len(config.peers)} nodes, but {config.data_dir} belongs to a cluster of {size}"
        acceptor_ids = configuration.members + configuration.removed
        past_and_present = {*cluster.peers, *map(node_id_of, acceptor_ids)}

        # A cluster of one node may still start, with a warning, in these cases:
        # - Every node in --peers is a past or present member.
        # - The cluster was created by `kv-admin force-new-cluster`. Such a cluster is recognized by its id, which is
        #   random instead of derived from the storage ids.
        # - The node was started with etcd's flags, and etcd allows a longer list.
        # The last two cases do not apply to an embedded node, because nobody would read the warning in its log.
        was_forced = cluster.cluster_id != derive_cluster_id(cluster.storage_ids)
        may_keep_list = (was_forced or config.uses_etcd_flags) and not config.embedded_socket
        lists_only_known_nodes = config.peers.keys() <= past_and_present
        if size > 1 or may_keep_list or lists_only_known_nodes:
            reason = f"{problem}. --peers defines only a new cluster: remove the extra entries, and add nodes with"
            logger.warning("ignoring --peers", extra={"reason": f"{reason} --join"})
            return

        settings_to_grow: dict[str, str | int] = {"auto_join": True}
        if not config.data_dir.is_absolute():
            settings_to_grow["data_dir"] = str(config.data_dir.absolute())
        if configuration.addresses[self._log.acceptor_id] != str(config.advertise_peer):
            settings_to_grow["advertise_peer"] = str(config.advertise_peer)

        names = (f"{config.data_dir}.old{number or ''}" for number in itertools.count())
        unused_name = next(name for name in names if not os.path.lexists(name))
        set_aside = ("mv", str(config.data_dir), unused_name)
        raise ClusterMismatch(
            f"{problem}, so its writes would not be replicated",
            Remedy(
                "To keep its data and grow the cluster (the other nodes must then join this node)", settings_to_grow
            ),
            Remedy("To start afresh without its data", {}, first=set_aside),
        )

    async def _join(self, start_id: int) -> None:
        """Ask a running cluster to admit this node as a learner. Retry until the answer is final."""
        config = self._config
        # A node that was restored from a backup cannot join a cluster. Check for that now, because the wait for the
        # --join endpoints below may never end. Those endpoints may be restored nodes too, which do not answer until
        # this node has founded the new cluster with them.
        is_restored = self._store.applied_end > 0 and not self._store.configurations()
        if is_restored and not must_rejoin(self._log):
            raise refusal_to_join_restored(config.data_dir, uses_etcd_flags=config.uses_etcd_flags)

        seeds = await self._wait_for_seeds()
        own_advice = await run_in_own_thread(advise_on_own_loopback, config, [*seeds, *map(str, config.join)])
        seed_advice = await run_in_own_thread(advise_on_listed_loopback, config, seeds)
        if seed_advice and set(seeds) == {self._own_address()}:  # no address would be left to call
            raise ClusterMismatch(f"{seed_advice}; {own_advice}" if own_advice else seed_advice)

        joiner = Joiner(
            self._log,
            address=self._own_address(),
            start_id=start_id,
            seeds=seeds,
            stored_configurations=load_configurations(self._store),
            has_applied_entries=self._store.applied_end > 0,
            is_learner=config.learner,
            replace=config.replace,  # whether to take over from the member with the same node id
            auto_join=config.auto_join,
        )
        self._on_step(StartStep("this node is joining the cluster"))

        def report(reason: str) -> None:
            is_replacement = joiner.request.join.replace or must_rejoin(self._log)
            # `own_advice` says that this node listens only on loopback. Put it first, because it gives the cause,
            # whereas a member that refuses this node can only guess at the cause.
            if own_advice:
                reason = f"{own_advice}; {reason}"
            if joiner.is_unanswered and seed_advice:
                reason += f"; {seed_advice}"
            elif joiner.is_unanswered and is_replacement:
                reason += f". {QUORUM_ADVICE}"
            self._report(reason)

        # Log `QUORUM_ADVICE` before the first request to join. If the cluster has no quorum, that request takes many
        # seconds to fail, and the operator would see no advice until then.
        if joiner.request.join.replace:
            logger.info("asking to replace node %d", config.node_id, extra={"advice": QUORUM_ADVICE})
        await self._contact.join(joiner, report)
        logger.info("joined the cluster as a learner", extra={"cluster_id": self._cluster.cluster_id.hex()})

    async def _call_join(self, address: str, request: pb.JoinRequest) -> pb.JoinReply | None:
        """Send one `JoinRequest` to a peer address. Allow extra time if the request asks for a membership change."""
        timeout_s: float = IDLE_TIMEOUT_S
        if request.HasField("join"):
            timeout_s += _ELECTION_TIMEOUTS_PER_JOIN_CALL * self._config.election_timeout_ms / 1000
        return await self._connector.call_join(address, request, timeout_s=timeout_s)

    def _own_address(self) -> str:
        """Return the peer address under which this node asks to be listed.

        A rejoining member keeps its stored address, because `--peers` may be stale. Any of these overrides the stored
        address:

        - An entry for this node in `--peer-addresses`.
        - `--advertise-peer`.
        - A `--listen-peer` that is not a wildcard, if there is no `--peers`.
        """
        config = self._config
        stored = load_configurations(self._store)
        if stored and config.node_id not in config.peer_addresses:
            newest = ClusterConfiguration.of(stored[-1].configuration)
            if (member := newest.acceptor_id_of(config.node_id)) is not None:
                return newest.addresses[member]
        return str(config.advertise_peer)

    async def _wait_for_seeds(self) -> list[str]:
        """Return the peer addresses to which this node should send its request to join.

        If no address is known yet and the node depends on the `--join` endpoints for the addresses, wait until an
        endpoint answers.
        """
        while True:
            seeds = await self._find_seeds()
            depends_on_endpoints = bool(self._config.join) and not must_rejoin(self._log)
            if seeds or not depends_on_endpoints:
                return seeds
            self._report_unusable_endpoints()
            await asyncio.sleep(RETRY_S)

    async def _find_seeds(self) -> list[str]:
        """Return the peer addresses of other members, to which a request to join can be sent.

        The addresses come from this node's settings, and from the member lists that the `--join` endpoints return.
        """
        responses = await _list_members(self._client_connector, self._config.join)
        _check_one_cluster({f"{response.header.cluster_id:016x}" for response in responses})
        peers = self._config.other_peer_addresses
        if responses:
            preferred = _listed_peer_addresses(responses)
        elif not peers:
            return await self._find_peer_ports(self._config.join)
        elif len(peers) > 1:
            answering = await _describe_cluster(self._connector, peers)
            preferred = list(answering)
        else:
            return peers
        return list(dict.fromkeys(preferred + peers))

    async def _find_peer_ports(self, endpoints: Sequence[Address]) -> list[str]:
        """Return the `--join` endpoints that turn out to be members' peer ports instead of client ports.

        The request to join can be sent directly to these addresses.
        """
        # Use a separate connector, so that errors from this attempt are not reported. If the endpoints are client
        # ports, as they should be, those errors would only confuse the operator.
        connector = Connector(self._connector.tls)
        replies = await _describe_cluster(connector, list(map(str, endpoints)))
        _check_one_cluster({reply.cluster_id.hex() for reply in replies.values()})
        return list(replies)

    def _report_unusable_endpoints(self) -> None:
        """Explain why no `--join` endpoint has listed the members. Raise `ClusterMismatch` if waiting cannot help."""
        refusals = self._client_connector.access_errors  # the last TLS or permission error of each endpoint
        remedy = "add --peer-addresses ID=HOST:PORT with the id and peer address of a running member"
        for endpoint, refusal in refusals.items():
            if refusal in ACCESS_DENIED_MESSAGES:
                raise ClusterMismatch(
                    f"--join cannot list the members, because {endpoint} has authentication enabled ({refusal}); "
                    f"{remedy}, as shown by 'kv-client member list'"
                )

        endpoints = ",".join(map(str, self._config.join))
        reason = f"waiting for a client endpoint in --join to answer: {endpoints}"
        if refusals:
            reason += f"; correct the TLS settings, or {remedy}"
        self._report(reason)

    def _report(self, reason: str, level: int = logging.INFO, remedy: Remedy | None = None) -> None:
        """Report why the node is waiting. The `reason` appears on `/readyz`, in errors to clients and in the log.

        `remedy` goes only to the log, because it contains the node's command line.
        """
        access_errors = self._client_connector.access_errors | self._connector.access_errors
        reason += _describe_access_errors(access_errors)
        self._on_step(StartStep(reason, is_blocked=True))

        if time.monotonic() >= self._reported_at + REPORT_INTERVAL_S:
            self._reported = set()
            self._reported_at = time.monotonic()
        if reason not in self._reported:
            self._reported.add(reason)
            advice = {"advice": remedy.as_command()} if remedy else {}
            logger.log(level, "not ready", extra={"reason": reason, **advice})


async def find_own_node_id(connector: Connector, address: Address, peers: Sequence[Address]) -> NodeId:
    """Return the id that MemberAdd assigned to the peer address `address`.

    Raises:
        ClusterMismatch: If none of `peers` answers, or the cluster has no such member.
        ReplacementNeeded: If the member has started before.
    """
    replies = await _describe_cluster(connector, [str(peer) for peer in peers])
    if not replies:
        tried = ",".join(map(str, peers)) + _describe_access_errors(connector.access_errors)
        raise ClusterMismatch(
            f"cannot fetch the member list from any other peer URL: {tried}. Check that those members are running. A "
            "member on another host needs a network address, and not localhost, in its --listen-peer-urls and in the "
            "member list, which 'etcdctl member update' changes"
        )

    newest_reply = max(replies.values(), key=lambda reply: reply.configuration.epoch)
    newest = configuration_from_wire(newest_reply.configuration)
    member = newest.member_at_address(str(address))
    if member is None:
        url = f"{connector.scheme}://{address}"
        command = shell.join(["etcdctl", "member", "add", "NAME", f"--peer-urls={url}"])
        raise ClusterMismatch(f"no member has the peer URL {url}; first run: {command}")
    if member in newest.storage_ids:
        raise ReplacementNeeded(f"node {node_id_of(member)} is already a member, with another data directory")
    return node_id_of(member)


async def has_running_cluster(config: ServerConfig, connector: Connector) -> bool:
    """Return whether another node in `--peers` answers, and belongs to a cluster."""
    return bool(await _describe_cluster(connector, config.other_peer_addresses))


def describe_peer_listener(config: ServerConfig) -> str:
    """Return a clause for error messages that says which address the peer port is bound to.

    If other hosts cannot reach that address, the clause also says how to fix that. This function resolves host names.
    """
    if config.listen_peer is None:
        return ""
    advice = advise_on_own_loopback(config, map(str, config.peers.values()))
    return f"; {advice or describe_bound_address(config.listen_peer)}"


def _check_one_cluster(cluster_ids: set[str]) -> None:
    """Raise `ClusterMismatch` if the `--join` endpoints have reported more than one cluster id."""
    if len(cluster_ids) > 1:
        raise ClusterMismatch(f"--join lists endpoints of different clusters: {', '.join(sorted(cluster_ids))}")


def _listed_peer_addresses(responses: Sequence[MemberListResponse]) -> list[str]:
    """Return the members' peer addresses, starting with the members that sent the `responses`.

    The other members follow, except for those without a name. A member has no name if it has never started or is still
    joining.
    """
    answering_urls: list[str] = []
    named_urls: list[str] = []
    for response in responses:
        for member in response.members:
            if response.header.member_id == member.ID:
                answering_urls += member.peerURLs
            if member.name:
                named_urls += member.peerURLs
    return [url.rpartition("://")[2] for url in answering_urls + named_urls]


def _describe_access_errors(access_errors: dict[str, str]) -> str:
    """Format `access_errors`, which maps each address to its last error, as clauses to append to a message."""
    return "".join(f"; {address}: {refusal}" for address, refusal in sorted(access_errors.items()))


async def _describe_cluster(connector: Connector, peers: Sequence[str]) -> dict[str, pb.JoinReply]:
    """Return the cluster id and membership from each peer that answers.

    This sends an empty `JoinRequest`, which is only a query and adds no member.
    """

    async def describe(peer: str) -> pb.JoinReply | None:
        reply = await connector.call_join(peer, pb.JoinRequest())
        return reply if reply is not None and reply.HasField("configuration") else None

    return await _ask_all(peers, describe)


async def _list_members(connector: Connector, endpoints: Sequence[Address]) -> list[MemberListResponse]:
    """Return the member lists of those client endpoints that answer."""
    responses = await _ask_all(map(str, endpoints), connector.call_member_list)
    return list(responses.values())


async def _ask_all(addresses: Iterable[str], ask: Callable[[str], Coroutine[Any, Any, T | None]]) -> dict[str, T]:
    """Call `ask` for all addresses concurrently, and return the answers by address, in order of arrival.

    If `ask` returns None, that does not count as an answer. After the first answer, wait at most `STRAGGLER_WAIT_S` for
    the remaining answers.
    """
    answers: dict[str, T] = {}

    async def collect(address: str) -> None:
        answer = await ask(address)
        if answer is not None:
            answers[address] = answer

    tasks = [asyncio.create_task(collect(address)) for address in dict.fromkeys(addresses)]
    try:
        for next_task in asyncio.as_completed(tasks):
            await next_task
            if answers:
                done, _ = await asyncio.wait(tasks, timeout=STRAGGLER_WAIT_S)
                for task in done:
                    task.result()  # raises the task's exception, if any
                break
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return answers
