"""Node lifecycle: wires storage, peer transport, replica and client frontend together, and shuts them down.

Start-up order:

1. Check the ports, then open and verify the acceptor log before contacting any peer. A node must not vote with a
   corrupt log, because it may have forgotten earlier votes.
2. On the first start, or after a damaged or outdated log was discarded, bootstrap or join the cluster (see `startup`).
3. Recover the replica. Verify the state database (state.db), unless it is unchanged since a clean shutdown.
4. Start the node loop, connect to peers and serve clients. Before this step, clients get UNAVAILABLE.

A graceful stop transfers leadership, drains requests, and closes peer connections and databases.

A *quarantined* node has found its state corrupt: it still votes, but serves no clients. A node's *storage id*
is the random id of its data directory, and its *incarnation* counts its starts.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Coroutine, Iterator
from functools import partial
from random import Random
from typing import Any, Final

from kvproto import paxos_pb2 as pb
from kvproto.etcd.rpc_pb2 import CORRUPT, AlarmMember
from prometheus_client import CollectorRegistry, ProcessCollector

from kvstore.api import ApiError, NodeLimits, all_methods
from kvstore.api.auth.audit import AuditLog
from kvstore.api.auth.recovery import apply_root_password_reset
from kvstore.api.metrics import RequestMetrics
from kvstore.frontend import Frontend
from kvstore.integrity import consume_shutdown_marker, mark_clean_shutdown, scrub, verify_state
from kvstore.membership.handshaker import LogHandshaker
from kvstore.membership.initial_cluster import ClusterBootstrap, ClusterIdentity
from kvstore.membership.join import make_join_reply, parse_join_request
from kvstore.net.http2 import CallRejected
from kvstore.net.ports import check_bind
from kvstore.net.tls import Certificate
from kvstore.paxos.effects import Status
from kvstore.paxos.types import AcceptorId, Configuration, PaxosConfig
from kvstore.platform import monotonic_clock, notify_systemd_ready
from kvstore.recovery import (
    SnapshotNeeded,
    mark_log_rolled_back,
    mark_state_corrupt,
    open_log,
    open_store,
    recover_replica,
    reset_log_if_removed,
)
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.replica import Replica
from kvstore.server.advertise import publish_member, publish_peer_address, warn_while_unreachable
from kvstore.server.config import ConfigError, ServerConfig
from kvstore.server.disk_space import DiskSpaceMonitor
from kvstore.server.metrics import NodeMetrics, NodeState, ServerMetrics
from kvstore.server.node import Node
from kvstore.server.startup import ClusterMismatch, Startup, membership_error
from kvstore.server.tls import NodeTls
from kvstore.snapshot.create import SnapshotCache
from kvstore.snapshot.install import SnapshotFetcher
from kvstore.state import Store
from kvstore.state.auth import ROOT
from kvstore.state.errors import StateCorrupt
from kvstore.state.restore import bump_revision_after_restore, describe_restored_backup
from kvstore.storage import SqliteAcceptorLog
from kvstore.storage.directory import DataDirectory
from kvstore.storage.errors import LogRollbackDetected
from kvstore.timing import StageTimers
from kvstore.transport.connector import Connector
from kvstore.transport.identity import PeerCertificateChecker
from kvstore.transport.snapshots import SnapshotSource
from kvstore.transport.transport import MessageFilter, PeerTransport

logger = logging.getLogger(__name__)

_LEADERSHIP_TRANSFER_TIMEOUT_S: Final = 2.0
_CLIENT_GRACE_S: Final = 1.5
_PEER_GRACE_S: Final = 0.5
_QUARANTINE_TIMEOUT_S: Final = 5.0
_REBUILD_BACKOFF_S: Final = 60.0


class Server:
    """One complete node, on the running event loop.

    Args:
        config: The node's settings.
        message_filter: Decides which peer messages are delivered. Tests use it to create partitions.

    Attributes:
        failure: Completes with the cause when the node must exit or restart.
        has_been_member: Whether the cluster has accepted the node at some time since `start`.
    """

    def __init__(self, config: ServerConfig, *, message_filter: MessageFilter | None = None) -> None:
        self._config = config
        self._message_filter = message_filter
        self._rng = Random()  # noqa: S311  only used for jitter
        self._cleanup = contextlib.AsyncExitStack()
        self._audit = AuditLog(config.audit_log or config.data_dir / "audit.log")
        self._cleanup.callback(self._audit.close)
        self._node: Node | None = None
        self._snapshots: SnapshotCache | None = None
        self._node_task: asyncio.Task[None] | None = None
        self._metrics = CollectorRegistry()
        ProcessCollector(registry=self._metrics)
        self._tls = NodeTls(config)
        self._metrics.register(self._tls)
        # These measure how long it takes to sync the log, to apply commands and to commit the state database.
        self._timers = StageTimers(time.perf_counter, slow_apply_s=config.slow_apply_s)
        self._request_metrics = RequestMetrics(self._timers, slow_s=config.slow_request_s)
        self._frontend = Frontend(
            {},  # The RPC methods are added by `resume` once the node runs.
            metrics=self._metrics,
            request_metrics=self._request_metrics,
            request_bytes_max=config.request_bytes_max,
            trusted_hosts=config.trusted_hosts,
            on_corruption=lambda error: self._started_node().quarantine(error),
        )
        self._crashing = self._is_leaving = False
        self._is_verified = False  # whether state.db was closed cleanly or has been checked for corruption
        self.has_been_member = False
        self.failure: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()

    async def start(self) -> None:
        """Start the node and return once it serves clients. Call `stop` even if this raises."""
        config = self._config
        _check_listen_addresses(config)
        self._run_until_stop(self._tls.watch(), name="certificates")
        peers = {node_id: str(address) for node_id, address in config.peers.items()}
        disk_monitor = DiskSpaceMonitor(DataDirectory(config.data_dir).path, free_min_bytes=config.disk_free_min_bytes)
        await disk_monitor.wait_for_space()
        # A node that may not form a new cluster joins an existing one, so it has peers even if none are listed.
        has_peers = len(peers) > 1 or not config.may_bootstrap
        if config.auto_join:  # With this flag, a node that was removed from the cluster joins it again.
            reset_log_if_removed(config.data_dir, node_id=config.node_id)
        log = open_log(config.data_dir, node_id=config.node_id, has_peers=has_peers, read_lease_ms=config.read_lease_ms)
        self._cleanup.callback(self._close_log, log)
        self._is_verified = consume_shutdown_marker(log.directory.state)
        connection, store = open_store(log, self._timers, after_crash=not self._is_verified)
        self._cleanup.callback(store.close)
        self._cleanup.callback(self._commit_state, store)

        metrics = ServerMetrics(config, self._timers, disk_monitor, lambda: (self._node_state(), self._node))
        self._metrics.register(metrics)
        self._run_until_stop(metrics.sample_loop_lag(), name="event loop lag")
        await self._open_client_ports()

        startup = Startup(config, log, store, self._frontend, self._tls)
        is_first_start = log.cluster_info is None
        await startup.join_if_needed()
        cluster = log.cluster_info
        bootstrap = ClusterBootstrap(
            node_id=config.node_id,
            storage_id=log.identity.storage_id,
            peers=peers if cluster is None else cluster.peers,
            settings=_describe_shared_settings(config, restored_from=describe_restored_backup(connection)),
            identity=None if cluster is None else ClusterIdentity(cluster.cluster_id, cluster.storage_ids),
        )
        transport = self._create_transport(log, store, bootstrap)
        self._cleanup.push_async_callback(lambda: transport.close(self._grace_s(_PEER_GRACE_S)))
        with _reporting_bind_errors("--listen-peer"):
            await transport.listen()
        cluster = cluster or await startup.bootstrap(bootstrap, self._rng)
        self.has_been_member = is_first_start  # a restarting node may have been removed while it was down
        # A cluster restored from a backup raises its revision, so as not to reuse any that clients have already seen.
        bump_revision_after_restore(connection, store, bootstrap_time_ms=cluster.created_at_ms)
        replica = await self._recover(log, store, startup, transport)
        await self._start_node(replica, log, transport, disk_monitor)

    async def _open_client_ports(self) -> None:
        """Serve health probes and metrics. Clients get UNAVAILABLE until the node runs."""
        config = self._config
        self._frontend.suspend("this node is starting")
        self._cleanup.push_async_callback(self._frontend.stop, grace_s=0)
        with _reporting_bind_errors("--listen-client"):
            for address in config.client_listeners:
                self._frontend.listen(str(address), tls=self._tls.credentials_for(address))
        with _reporting_bind_errors("--listen-metrics-urls"):
            for address in config.listen_metrics:
                self._frontend.listen(str(address), tls=self._tls.credentials_for(address), probes_only=True)
        await self._frontend.start(self._spawn)

    async def _start_node(
        self, replica: Replica, log: SqliteAcceptorLog, transport: PeerTransport, disk_monitor: DiskSpaceMonitor
    ) -> None:
        config, frontend, store = self._config, self._frontend, replica.store
        timeout_s = config.election_timeout_ms / 1000
        limits = NodeLimits(config.request_bytes_max, config.txn_operations_max, config.quota_bytes)
        node = self._node = Node(
            replica,
            log,
            transport,
            release_disk_reserve=disk_monitor.release_reserve,  # deletes a placeholder file when the disk is full
            election_timeout_s=timeout_s,
            limits=limits,
        )
        snapshots = self._snapshots = SnapshotCache(node)  # keeps a recent snapshot for peers to download
        self._cleanup.push_async_callback(snapshots.close)
        # When this node lags too far, a peer offers it a snapshot. The fetcher downloads that, and installs it through
        # `replace_state`, which keeps the replica from using the store meanwhile.
        fetcher = SnapshotFetcher(
            log.directory.state, store, fetch=transport.fetch_snapshot, run_exclusive=node.replace_state
        )
        self._run_until_stop(fetcher.run(node.next_snapshot_offer), name="snapshot fetcher")
        methods = all_methods(
            node,
            peer_scheme=config.peer_scheme,
            watch_progress_interval_s=config.watch_progress_interval_s,
            token_ttl_s=config.auth_token_ttl_s,
            audit=self._audit,
            metrics=self._request_metrics,
        )
        self._metrics.register(NodeMetrics(node, log, transport))
        self._run_until_stop(self._restart_when_quarantined(node, frontend, snapshots), name="quarantine")
        node.add_leader_listener(lambda: self._on_leader_change(has_leader=replica.status().leader is not None))
        node.add_membership_listener(lambda: self._on_membership_change(node, log.acceptor_id))
        self._cleanup.push_async_callback(self._stop_node)
        self._cleanup.push_async_callback(lambda: frontend.stop(grace_s=self._grace_s(_CLIENT_GRACE_S)))
        if not self._is_verified:
            frontend.suspend("this node is starting and verifying its data")
            await self._verify_state(log, node)
        self._node_task = self._spawn(node.run(), name="node")
        assert log.cluster_info is not None
        transport.connect(log.cluster_info.cluster_id, node.configuration())
        if not self._is_verified:
            return  # quarantined: the node has connected to its peers only to raise the CORRUPT alarm
        frontend.resume(methods)
        self._start_maintenance(node, log, store, disk_monitor)
        # An operator may have left a new root password in the data directory while the node was stopped.
        self._run_until_stop(apply_root_password_reset(config.data_dir, node, self._audit), name="root password")
        self._run_until_stop(warn_while_unreachable(config, transport), name="reachability")
        # Tools that launch a node wait for this exact text.
        logger.info("ready to serve client requests on %s", config.listen_client)

    async def stop(self) -> None:
        """Transfer leadership, drain requests and release all resources. Calling it again does nothing."""
        if self._node_task is not None and not self.failure.done():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_LEADERSHIP_TRANSFER_TIMEOUT_S):
                    await self._started_node().transfer_leadership()
        await self._cleanup.aclose()

    async def crash(self) -> None:
        """Simulate SIGKILL for in-process tests: release ports and files, but send and write nothing more."""
        self._crashing = True
        if self._node_task is not None:
            self._node_task.cancel()
        await self._cleanup.aclose()

    def status(self) -> Status | None:
        """Return the replica's status, or None before recovery has finished."""
        return None if self._node is None else self._node.replica.status()

    def configuration(self) -> Configuration:
        """Return the newest membership that the node knows. Recovery must have finished."""
        return self._started_node().configuration()

    def _node_state(self) -> NodeState:
        if self._node is None:
            return NodeState.STARTING
        if self._node.corruption is not None:
            return NodeState.QUARANTINED
        if not self._is_verified:
            return NodeState.VERIFYING
        return NodeState.LEARNER if self._node.status().is_learner else NodeState.VOTER

    # Start-up and background tasks

    def _start_maintenance(
        self, node: Node, log: SqliteAcceptorLog, store: Store, disk_monitor: DiskSpaceMonitor
    ) -> None:
        config = self._config
        # Bring this node's name, URLs and peer address up to date in the replicated member list.
        self._run_until_stop(publish_member(config, node), name="publish")
        self._run_until_stop(publish_peer_address(config, node, log.acceptor_id), name="peer address")
        database_starts_within_quota = store.is_within_quotas(
            database_bytes=config.quota_bytes, index_bytes=config.index_quota_bytes
        )
        self._run_until_stop(
            disk_monitor.run(node, node_id=config.node_id, database_starts_within_quota=database_starts_within_quota),
            name="disk space",
        )
        self._run_until_stop(scrub(log), name="scrub")  # rereads both databases to find corruption

    def _run_until_stop(self, work: Coroutine[Any, Any, None], *, name: str) -> None:
        """Run `work` in a supervised task that is cancelled when the server stops."""
        self._cleanup.push_async_callback(_cancel_task, self._spawn(work, name=name))

    def _spawn(self, work: Coroutine[Any, Any, None], *, name: str) -> asyncio.Task[None]:
        """Start a supervised task: `StateCorrupt` quarantines the node, and any other exception stops the node."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled() or (error := task.exception()) is None:
            return
        if task.cancelling() and isinstance(error, ApiError):
            return  # a write that is cancelled before it was proposed raises ApiError, not CancelledError
        if isinstance(error, StateCorrupt) and task is not self._node_task:
            self._started_node().quarantine(error)
        else:
            logger.error("background task failed", extra={"task": task.get_name(), "reason": repr(error)})
            self._fail(error)

    def _open_snapshot(self, snapshot_id: bytes) -> contextlib.AbstractAsyncContextManager[SnapshotSource]:
        assert self._snapshots is not None, "peers are accepted only once the node runs"
        return self._snapshots.acquire(snapshot_id)

    def _create_transport(self, log: SqliteAcceptorLog, store: Store, bootstrap: ClusterBootstrap) -> PeerTransport:
        addresses = {node_id: str(address) for node_id, address in self._config.peer_addresses.items()}
        tls = self._config.peer_tls
        certificate_checker = PeerCertificateChecker(
            bootstrap.peers,
            addresses,
            # Whether a peer's certificate must have one of the configured common names or host names.
            has_name_allowlist=bool(tls and (tls.allowed_cns or tls.allowed_hostnames)),
            is_unprivileged_user=partial(self._is_unprivileged_user, store),
        )
        return PeerTransport(
            # The handshake introduces this node to a peer by the identity that is stored in its log.
            handshaker=LogHandshaker(log, address=str(self._config.advertise_peer)),
            listen_addresses=list(map(str, self._config.peer_listeners)),
            connector=Connector(self._tls.peer),
            certificate_checker=certificate_checker,
            address_overrides=addresses,
            rng=self._rng,
            handle_hello=bootstrap.handle_hello,  # the RPC by which the nodes of a new cluster exchange their ids
            handle_join=partial(self._handle_join, log),
            on_configuration=lambda configuration: self._started_node().learn_configuration(configuration),
            on_messages=lambda sender, messages: self._started_node().receive(sender, messages),
            on_up=lambda peer: self._started_node().link_up(peer),
            on_lost=lambda peer: self._started_node().link_lost(peer),
            on_log_rollback=self._on_log_rollback,
            on_stale_incarnation=self._on_stale_incarnation,
            on_wrong_cluster=lambda reason: self._fail(ClusterMismatch(reason)),
            open_snapshot=self._open_snapshot,
            message_filter=self._message_filter,
            spawn=self._spawn,
        )

    def _is_unprivileged_user(self, store: Store, common_name: str) -> bool:
        """Return whether a certificate with this name identifies a non-root user, who must not pass for a peer."""
        tls, user = self._config.client_tls, store.auth.users.get(common_name)
        return bool(tls and tls.identifies_users and store.auth.is_enabled and user and ROOT not in user.roles)

    async def _handle_join(
        self, log: SqliteAcceptorLog, request: pb.JoinRequest, certificate: Certificate | None
    ) -> pb.JoinReply:
        assert log.cluster_info is not None, "peers are accepted only once the node runs"
        parsed = parse_join_request(request, log.cluster_info)
        if isinstance(parsed, pb.JoinReply):  # The request is invalid, or only asks for the member list.
            return parsed
        try:
            outcome = await self._started_node().change_members(parsed)
        except ApiError as error:
            raise CallRejected(error.code, error.message) from error
        if outcome.refusal is None:
            common_name = certificate.common_name if certificate else ""
            self._audit.record(
                "admin",
                method="Join",
                outcome="ok",
                node=str(parsed.node_id),
                address=parsed.address,
                certificate=common_name,
            )
        return make_join_reply(log.cluster_info, outcome)

    async def _recover(
        self, log: SqliteAcceptorLog, store: Store, startup: Startup, transport: PeerTransport
    ) -> Replica:
        """Recover the replica, first fetching a snapshot if the node is new or has lost its state."""
        config = self._config
        timing = PaxosConfig(
            acceptor_id=log.acceptor_id,
            heartbeat_s=config.heartbeat_ms / 1000,
            election_timeout_s=config.election_timeout_ms / 1000,
        )
        settings = ReplicaConfig(
            acceptor_id=log.acceptor_id,
            incarnation=log.identity.incarnation,
            request_to_leader_retry_s=3 * timing.heartbeat_s,
            forwarded_write_timeout_s=timing.election_timeout_s,
            log_slots_max=config.log_retention_slots,
            log_bytes_max=config.log_retention_mib << 20,
            history=config.auto_compaction,
            quota_bytes=config.quota_bytes,
            index_quota_bytes=config.index_quota_bytes,
        )
        recover = partial(recover_replica, log, store, paxos_config=timing, replica_config=settings, rng=self._rng)
        try:
            replica = recover(now=monotonic_clock())
        except SnapshotNeeded as needed:
            logger.info("waiting for a snapshot from a peer", extra={"reason": needed})
            # The snapshot must cover all slots below `min_applied_end`.
            await startup.fetch_state(transport, min_applied_end=needed.min_applied_end)
            self._is_verified = True  # the sender verified the snapshot, and its digest matched
            replica = recover(now=monotonic_clock())
        _, log_end = log.slot_range
        logger.info(
            "recovered",
            extra={
                "incarnation": log.identity.incarnation,
                "promised": str(replica.promised),
                "last_index": log_end,
                "applied_index": store.applied_end,
            },
        )
        return replica

    async def _verify_state(self, log: SqliteAcceptorLog, node: Node) -> None:
        """Verify the tables that were not read when the store was opened, and quarantine the node on corruption.

        A corrupt page can hide rows without any read failing, so the tables must be checked before use. The node
        connects to its peers only afterwards: otherwise it could become leader while it serves no clients, and expire
        the leases that they could not renew.
        """
        logger.info("verifying state.db, which was not closed cleanly or has been modified since")
        try:
            # Opening the store checked the history's keys and headers. Its values are checked when they are read.
            await verify_state(log.directory.state, with_history=False)
        except StateCorrupt as error:
            node.quarantine(error)
        else:
            self._is_verified = True
            logger.info("verified state.db")

    # Failure and shutdown

    async def _restart_when_quarantined(self, node: Node, frontend: Frontend, snapshots: SnapshotCache) -> None:
        """Once the node is quarantined, take it out of service and request a restart that rebuilds its state.

        The acceptor log is intact, so the node keeps voting until its CORRUPT alarm is decided and another node leads.
        """
        corruption = await node.wait_quarantined()
        logger.error("quarantined: no longer serving clients or snapshots", extra={"reason": corruption})
        mark_state_corrupt(self._config.data_dir)
        was_corrupt_before = AlarmMember(memberID=self._config.node_id, alarm=CORRUPT) in node.store.alarms()
        snapshots.clear()
        # Unlike `suspend`, this is permanent and also ends the calls in progress.
        await frontend.disable("this node has found its data corrupt and is about to rebuild it")
        with contextlib.suppress(TimeoutError):  # there may be no quorum
            async with asyncio.timeout(_QUARANTINE_TIMEOUT_S):
                await node.wait_corrupt_alarm()
                await node.transfer_leadership()
        if was_corrupt_before:
            logger.error("state.db is corrupt again; delaying the restart", extra={"delay_s": _REBUILD_BACKOFF_S})
            await asyncio.sleep(_REBUILD_BACKOFF_S)
        self._fail(corruption)

    def _on_leader_change(self, *, has_leader: bool) -> None:
        self._frontend.set_health_status(serving=has_leader)
        if has_leader:
            self.has_been_member = True
            try:
                notify_systemd_ready()  # only now, as in etcd, so that `systemctl restart` waits for a quorum
            except OSError as error:
                logger.warning("cannot report readiness to systemd", extra={"reason": error})

    def _on_membership_change(self, node: Node, acceptor_id: AcceptorId) -> None:
        configuration = node.configuration()
        if (error := membership_error(configuration, acceptor_id)) is not None:
            self._fail(error)
        elif acceptor_id in configuration.leaving:
            # Refuse new requests: once the node is removed, it cannot learn the outcome of those still in progress.
            self._frontend.suspend("this node is being removed from the cluster")
            self._is_leaving = True
        elif self._is_leaving:  # the removal was called off: this node was promoted back to a voter
            self._frontend.resume({})  # with the same methods as before
            self._is_leaving = False

    def _on_stale_incarnation(self, reason: str) -> None:
        # A peer has seen a later start of this node, so this directory is an old copy. The next start resets its log.
        # Do not restart now: two processes with the same node id would keep evicting each other.
        mark_log_rolled_back(self._config.data_dir, reason)

    def _on_log_rollback(self, reason: str) -> None:
        """Restart with an empty log, because a peer has seen this node's log longer than it is now."""
        self._fail(LogRollbackDetected(reason))
        mark_log_rolled_back(self._config.data_dir, reason)

    def _fail(self, error: BaseException) -> None:
        if not self.failure.done():
            self.failure.set_result(error)

    def _started_node(self) -> Node:
        assert self._node is not None, "the node has not started"
        return self._node

    async def _stop_node(self) -> None:
        if self._node_task is not None:
            self._started_node().stop()
            await asyncio.wait([self._node_task])

    def _grace_s(self, grace_s: float) -> float:
        return 0.0 if self._crashing else grace_s

    @property
    def _is_stopping_cleanly(self) -> bool:
        is_quarantined = self._node is not None and self._node.corruption is not None
        return not (self._crashing or self.failure.done() or is_quarantined)

    def _commit_state(self, store: Store) -> None:
        if self._is_stopping_cleanly:
            store.commit_to_sqlite()

    def _close_log(self, log: SqliteAcceptorLog) -> None:
        if self._crashing:
            log.abandon()  # closes the files without committing anything more
            return
        if self._is_verified and self._is_stopping_cleanly:
            mark_clean_shutdown(log.directory.state)
        stats = log.stats()
        log.close()
        logger.info("stopped", extra={"commits": stats.commits, "log_records": stats.records})


def _check_listen_addresses(config: ServerConfig) -> None:
    """Raise `ConfigError` if a port cannot be bound, and warn about ports that expose plaintext."""
    for flag, addresses in (("--listen-client", config.client_listeners), ("--listen-peer", config.peer_listeners)):
        for address in addresses:
            if problem := check_bind(str(address)):
                raise ConfigError(f"{flag}: cannot listen on {address}; {problem}")
    if exposed := config.exposed_plaintext_addresses():
        logger.warning("listening without TLS; traffic can be read and forged", extra={"addresses": exposed})


def _describe_shared_settings(config: ServerConfig, *, restored_from: str) -> str:
    """Describe the settings that all nodes must share. Peers compare this text, so it is part of the protocol."""
    # A read lease is the time for which the leader may serve reads without asking a quorum.
    reads = f"reads by a lease of {config.read_lease_ms} ms" if config.read_lease_ms else ""
    token = f"the token {config.cluster_token!r}" if config.cluster_token else ""
    backup = f"the backup {restored_from}" if restored_from else ""
    return " and ".join(filter(None, (reads, token, backup)))


@contextlib.contextmanager
def _reporting_bind_errors(flag: str) -> Iterator[None]:
    """Convert bind errors to `ConfigError`: another process can take a port after the initial check."""
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{flag}: {error}") from error


async def _cancel_task(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
