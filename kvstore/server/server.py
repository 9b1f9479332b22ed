"""Node lifecycle: wires storage, peer transport, replica and client frontend together, and shuts them down.

Start-up order:

1. Check the ports, then open and verify the acceptor log before contacting any peer. A node must not vote with a
   corrupt log, because it may have forgotten earlier votes.
2. On the first start, or after a damaged or outdated log was discarded, bootstrap or join the cluster (see `startup`).
3. Recover the replica. Verify the state database (state.db), unless it is unchanged since a clean shutdown.
4. Start the node loop, connect to peers and serve clients. Before this step, clients get UNAVAILABLE.

A graceful stop transfers leadership, drains requests, and closes peer connections and databases.
"""

import asyncio
import contextlib
import logging
import os
import secrets
import time
from collections.abc import AsyncGenerator, Coroutine
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final

from kvproto import paxos_pb2 as pb
from kvproto.etcd.rpc_pb2 import CORRUPT, AlarmMember
from prometheus_client import CollectorRegistry, ProcessCollector

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.directory import DATA_FILES, DataDirectory
from kvstore.acceptor_log.errors import DirectoryUnusable, LogRollbackDetected
from kvstore.acceptor_log.opening import reassign_unused_log
from kvstore.acceptor_log.space import DirectoryVolume, DiskSpace
from kvstore.acceptor_log.types import ClusterInfo
from kvstore.api import ApiError, all_methods
from kvstore.api.auth.audit import AuditLog
from kvstore.api.auth.root_reset import apply_root_password_reset
from kvstore.api.backend import NodeLimits
from kvstore.api.callers import CallerMetrics
from kvstore.api.frontend import Frontend
from kvstore.api.metrics import RequestMetrics
from kvstore.callers import Scheduler
from kvstore.net import unix
from kvstore.net.http2 import CallRejected
from kvstore.net.ports import check_bind
from kvstore.net.tls import Certificate
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.effects import Status
from kvstore.paxos.types import AcceptorId, NodeId, PaxosConfig
from kvstore.peers.bootstrap.divergence import Divergence
from kvstore.peers.bootstrap.handshaker import LogHandshaker
from kvstore.peers.bootstrap.initial_cluster import ClusterBootstrap, ClusterIdentity
from kvstore.peers.bootstrap.join import make_join_reply, parse_join_request
from kvstore.peers.snapshot.files import DiskSnapshotFiles
from kvstore.peers.snapshot.install import SnapshotFetcher, SnapshotFiles
from kvstore.peers.transport.codec import PeerMessage
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.handshake import Channel
from kvstore.peers.transport.host_monitor import HostMonitor
from kvstore.peers.transport.identity import PeerCertificateChecker
from kvstore.peers.transport.transport import MessageFilter, PeerHandler, PeerTransport
from kvstore.recovery.integrity import consume_shutdown_marker, mark_clean_shutdown, scrub, verify_state
from kvstore.recovery.replica import (
    SnapshotNeeded,
    check_not_diverged,
    mark_diverged,
    mark_log_rolled_back,
    mark_state_corrupt,
    open_log,
    open_store,
    recover_replica,
    reset_log_if_removed,
)
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.leadership.member_state import Impairment
from kvstore.replica.membership.changes import RaiseVersion
from kvstore.replica.replica import Replica
from kvstore.replica.requests.cluster_clock import ClusterClock
from kvstore.server.advertise import announce_ready, publish_peer_address, warn_while_unreachable
from kvstore.server.config import ConfigError, ServerConfig
from kvstore.server.disk_space import report_low_space, wait_for_space
from kvstore.server.memory import process_memory
from kvstore.server.metrics import NodeMetrics, NodeState, ServerMetrics
from kvstore.server.node import Node
from kvstore.server.peer_list import standard_client_ports
from kvstore.server.row_publisher import RowPublisher
from kvstore.server.serving import NodeFacts, StartStep, bind_client_ports, reporting_bind_errors, serving_state
from kvstore.server.settings import Remedy
from kvstore.server.startup import STRAGGLER_WAIT_S, ClusterMismatch, Startup, membership_error, refusal_to_start_empty
from kvstore.server.stuck_readers import leave_stuck_readers
from kvstore.server.tls import NodeTls
from kvstore.state.auth import ROOT
from kvstore.state.errors import StateCorrupt
from kvstore.state.restore import bump_revision_after_restore, describe_restored_backup
from kvstore.state.store import Phase, Store
from kvstore.system.node_output import READY_MESSAGE
from kvstore.system.platform import boot_id, monotonic_clock, notify_systemd_ready
from kvstore.system.release import RELEASE
from kvstore.system.threads import run_in_own_thread, start_in_own_thread
from kvstore.system.timing import StageTimers
from kvstore.system.versions import LATEST_CLUSTER_VERSION

logger = logging.getLogger(__name__)

_CLIENT_GRACE_S: Final = 1.5
_PEER_GRACE_S: Final = 0.5
_QUARANTINE_TIMEOUT_S: Final = 5.0
_COMPARISON_TIMEOUT_S: Final = 3.0  # how long a starting node waits for a peer that neither answers nor refuses
_EXPIRY_TIMEOUT_S: Final = 3.0  # further leases expire while the node serves, so that live holders can renew theirs
_START_POLL_S: Final = 0.005
_REBUILD_BACKOFF_S: Final = 60.0
_FILE_CHECK_S: Final = 0.5


class Server(PeerHandler):
    """One complete node, on the running event loop.

    Args:
        message_filter: Decides which peer messages are delivered. Tests use it to create partitions.
        disk_space: That of the previous `Server` of this node, which remembers whether the disk was full.
        owns_process: Nothing else runs in this process, so that its growth counts against the limit for clients.
        rng: Decides the node's random delays. Tests pass a seeded one.

    Attributes:
        failure: Completes with the cause when the node must exit or restart.
        has_been_member: Whether the cluster has accepted the node at some time since `start`.
    """

    def __init__(
        self,
        config: ServerConfig,
        *,
        message_filter: MessageFilter | None = None,
        disk_space: DiskSpace | None = None,
        owns_process: bool = False,
        rng: Random | None = None,
    ) -> None:
        self._config = config
        self._message_filter = message_filter
        self.disk_space = disk_space or DiskSpace(
            DirectoryVolume(config.data_dir), free_min_bytes=config.disk_free_min_bytes
        )
        self._rng = rng or Random()  # noqa: S311  only used for jitter
        self._cleanup = contextlib.AsyncExitStack()
        self._audit = AuditLog(config.audit_log or config.data_dir / "audit.log")
        self._cleanup.callback(self._audit.close)
        self._node: Node | None = None
        self._node_task: asyncio.Task[None] | None = None
        self._row_publisher: RowPublisher | None = None
        self._metrics = CollectorRegistry()
        ProcessCollector(registry=self._metrics)
        self._tls = NodeTls(config)
        self._metrics.register(self._tls)
        # These measure how long it takes to sync the log, to apply commands and to commit the state database.
        self._timers = StageTimers(time.perf_counter, slow_apply_s=config.slow_apply_s)
        self._request_metrics = RequestMetrics(self._timers, slow_s=config.slow_request_s)
        self._scheduler = Scheduler(
            memory_max=config.client_memory_max_bytes,
            process=process_memory(self._index_bytes) if owns_process else None,
            is_applying=lambda: self._node is not None and self._node.store.phase is Phase.IN_SLOT,
        )
        self._metrics.register(CallerMetrics(self._scheduler))
        self._frontend = Frontend(
            {},  # The RPC methods are added once the node runs.
            metrics=self._metrics,
            request_metrics=self._request_metrics,
            request_bytes_max=config.request_bytes_max,
            scheduler=self._scheduler,
            trusted_hosts=config.trusted_hosts,
            on_corruption=lambda error: self._started_node().quarantine(error),
        )
        self._start_id = secrets.randbits(64)
        self._clock = ClusterClock(
            wall=time.time,
            monotonic=monotonic_clock,
            boot_id=boot_id(),
            has_remote_clients=not all(address.is_unix for address in config.client_listeners),
        )
        self._crashing = False
        self._is_verified = False  # whether state.db was closed cleanly or has been checked for corruption
        self.has_been_member = False
        self.failure: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()

    async def start(self) -> None:
        """Start the node and return once it serves clients. Call `stop` even if this raises."""
        config = self._config
        await run_in_own_thread(_check_listen_addresses, config)  # which resolves names
        local_client_port = await run_in_own_thread(config.find_local_client_port)
        if config.needs_data and not any((config.data_dir / name).exists() for name in DATA_FILES):
            raise refusal_to_start_empty(config)
        self._run_until_stop(self._tls.watch(), name="certificates")
        peers = {node_id: str(address) for node_id, address in config.peers.items()}
        await wait_for_space(self.disk_space, config, self._tls)
        check_not_diverged(DataDirectory(config.data_dir))  # this also creates the directory
        # A node that may not form a new cluster joins an existing one, so it has peers even if none are listed.
        has_peers = len(peers) > 1 or not config.may_bootstrap
        if config.auto_join:  # With this flag, a node that was removed from the cluster joins it again.
            reset_log_if_removed(config.data_dir, node_id=config.node_id)
        if config.may_bootstrap:
            reassign_unused_log(config.data_dir, node_id=config.node_id)
        log = open_log(config.data_dir, node_id=config.node_id, has_peers=has_peers)
        self._cleanup.callback(self._close_log, log)
        self._is_verified = consume_shutdown_marker(log.directory.state)
        connection, store = open_store(log, self._timers, after_crash=not self._is_verified)
        self._cleanup.callback(store.close)
        self._cleanup.callback(self._commit_state)

        metrics = ServerMetrics(config, self._timers, self.disk_space, lambda: (self._node_state(), self._node))
        self._metrics.register(metrics)
        self._run_until_stop(metrics.sample_loop_lag(), name="event loop lag")
        self._set_start_step(StartStep("this node is starting"))  # until it has started, clients get UNAVAILABLE
        self._cleanup.push_async_callback(self._frontend.stop, grace_s=0)
        await bind_client_ports(self._frontend, config, self._tls)
        await self._frontend.start(self._spawn)

        startup = Startup(config, log, store, self._tls, on_step=self._set_start_step)
        is_first_start = log.cluster_info is None
        if log.cluster_info is None:
            await startup.join_if_needed()
        else:
            await self._check_cluster(startup, log.cluster_info)
        cluster = log.cluster_info
        if config.needs_data and cluster is None and not store.applied_end:  # only the files of an unfinished join
            raise refusal_to_start_empty(config)
        bootstrap = ClusterBootstrap(
            node_id=config.node_id,
            storage_id=log.identity.storage_id,
            peers=peers if cluster is None else cluster.peers,
            cluster_token=config.cluster_token,
            restored_from=describe_restored_backup(connection),
            identity=None if cluster is None else ClusterIdentity(cluster.cluster_id, cluster.storage_ids),
            auto_join=config.auto_join,
            peers_flag="--initial-cluster" if config.name else "--peers",  # only `kvstore-etcd` names its node
        )
        self._log, self._bootstrap, self._divergence = log, bootstrap, Divergence(log.acceptor_id)
        transport = self._create_transport(log, store, bootstrap, local_client_port)
        self._cleanup.push_async_callback(lambda: transport.close(self._grace_s(_PEER_GRACE_S)))
        with reporting_bind_errors(config.listen_peer_flag):
            await transport.listen()
        cluster = cluster or await startup.bootstrap(bootstrap, self._rng)
        self.has_been_member = is_first_start  # a restarting node may have been removed while it was down
        # A cluster restored from a backup raises its revision, so as not to reuse any that clients have already seen.
        bump_revision_after_restore(connection, store, bootstrap_time_ms=cluster.created_at_ms)
        files = DiskSnapshotFiles(log.directory.state, lambda: self.disk_space.available_bytes)
        replica = await self._recover(log, store, startup, transport, files)
        await self._start_node(replica, log, transport, files)

    async def _start_node(
        self, replica: Replica, log: SqliteAcceptorLog, transport: PeerTransport, files: SnapshotFiles
    ) -> None:
        config, frontend, store = self._config, self._frontend, replica.store
        timeout_s = config.election_timeout_ms / 1000
        limits = NodeLimits(config.request_bytes_max, config.txn_operations_max, config.quota_bytes)
        fetcher = SnapshotFetcher(store, files, fetch=transport.fetch_snapshot, report=self._report_room_for_snapshot)
        node = self._node = Node(
            replica,
            log,
            transport,
            release_disk_reserve=self.disk_space.release_reserve,
            room_bytes=self.disk_space.spare_bytes,
            on_snapshot_offer=fetcher.offer,
            election_timeout_s=timeout_s,
            limits=limits,
        )
        node.add_apply_listener(transport.on_applied)  # before the watches, which are notified in order
        self._run_until_stop(fetcher.run(replica, node.post), name="snapshot fetcher")
        methods = all_methods(
            node,
            peer_scheme=config.peer_scheme,
            watch_progress_interval_s=config.watch_progress_interval_s,
            token_ttl_s=config.auth_token_ttl_s,
            audit=self._audit,
            metrics=self._request_metrics,
        )
        self._metrics.register(NodeMetrics(node, log, transport))
        self._run_until_stop(self._restart_when_quarantined(node), name="quarantine")
        node.add_leader_listener(self._on_leader_change)
        node.health_listeners.add(self._update_serving)
        node.membership_listeners.add(lambda: self._on_membership_change(node))
        self._inform_write_window(node)
        self._cleanup.push_async_callback(self._stop_node)
        self._cleanup.push_async_callback(lambda: frontend.stop(grace_s=self._grace_s(_CLIENT_GRACE_S)))
        if not self._is_verified:
            self._set_start_step(StartStep("this node is starting and verifying its data"))
            await self._verify_state(log, node)
        self._node_task = self._spawn(node.run(), name="node")
        assert log.cluster_info is not None
        transport.connect(log.cluster_info.cluster_id, node.configuration())
        self._run_until_stop(self._monitor_leader_host(node, transport), name="host monitor")
        if not self._is_verified:
            return  # quarantined: the node has connected to its peers only to raise the CORRUPT alarm
        await self._compare_timelines(transport)
        await self._expire_overdue_leases(replica)
        await self._finalize_upgrade_if_alone(node)
        frontend.add_methods(methods)
        if config.embedded_socket is not None:
            self._row_publisher = RowPublisher(node, log.directory.path)
            self._run_until_stop(self._row_publisher.run(), name="row table")
        self._set_start_step(None)
        self._start_maintenance(node, log)
        # An operator may have left a new root password in the data directory while the node was stopped.
        self._run_until_stop(apply_root_password_reset(config.data_dir, node, self._audit), name="root password")
        self._run_until_stop(warn_while_unreachable(config, transport), name="reachability")
        logger.info("%s%s", READY_MESSAGE, config.listen_client)

    async def stop(self) -> None:
        """Transfer leadership, drain requests and release all resources. Calling it again does nothing."""
        if self._node_task is not None and not self.failure.done():
            self._started_node().set_impairment(Impairment.STOPPING, "it is stopping")
            await self._started_node().wait_for_handover()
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

    def configuration(self) -> ClusterConfiguration:
        """Return the newest membership that the node knows. Recovery must have finished."""
        return self._started_node().configuration()

    def _node_state(self) -> NodeState:
        if self._node is None:
            return NodeState.STARTING
        if self._node.corruption is not None:
            return NodeState.QUARANTINED
        if not self._is_verified:
            return NodeState.VERIFYING
        if self._node.health.has_stepped_aside:
            return NodeState.STEPPED_ASIDE
        return NodeState.LEARNER if self._node.status().is_learner else NodeState.VOTER

    def _set_start_step(self, step: StartStep | None) -> None:
        self._start_step = step
        self._update_serving()

    def _update_serving(self) -> None:
        """Tell the frontend whether to serve. Call this whenever one of the facts may have changed."""
        facts = NodeFacts(self._start_step)
        if (node := self._node) is not None:
            status, configuration = node.replica.status(), node.configuration()
            facts = NodeFacts(
                self._start_step,
                is_corrupt=node.corruption is not None,
                divergence=self._divergence.describe() if self._divergence.is_in_doubt(configuration) else None,
                is_leaving=status.acceptor_id in configuration.leaving,
                has_leader=status.leader is not None,
                health=node.health,
            )
        state = serving_state(facts)
        if self._row_publisher is not None:
            self._row_publisher.set_serving(is_serving=state.refusal is None and not state.refuses_grpc)
        self._frontend.set_state(state)

    # Start-up and background tasks

    async def _check_cluster(self, startup: Startup, cluster: ClusterInfo) -> None:
        """Start comparing the flags with the cluster, and leave that to the background if some node is slow to answer.

        A sole member waits, because it may be an old copy that would found a second cluster.
        """
        check = asyncio.create_task(startup.check_cluster(cluster), name="cluster check")
        self._cleanup.push_async_callback(_cancel_task, check)
        await asyncio.wait([check], timeout=STRAGGLER_WAIT_S if len(cluster.configuration.members) > 1 else None)
        if check.done():
            check.result()
        else:
            check.add_done_callback(self._on_task_done)

    def _start_maintenance(self, node: Node, log: SqliteAcceptorLog) -> None:
        config = self._config
        # Bring this node's name, URLs and peer address up to date in the replicated member list.
        self._run_until_stop(announce_ready(config, node, log.acceptor_id), name="publish")
        self._run_until_stop(publish_peer_address(config, node, log.acceptor_id), name="peer address")
        self._run_until_stop(report_low_space(self.disk_space, node), name="disk space")
        self._run_until_stop(leave_stuck_readers(node, log.directory.state, self.disk_space), name="readers")
        self._run_until_stop(self._stop_without_files(log.directory), name="files")
        self._run_until_stop(scrub(log.directory.state, node.read_decided, node.replica.status), name="scrub")

    async def _stop_without_files(self, directory: DataDirectory) -> None:
        """Fail once another program has deleted a file that the node needs. The log also checks at each write."""
        socket = self._config.embedded_socket  # its users restart the node, which binds it again
        others = [directory.state, *([Path(socket.host.removeprefix(unix.SCHEME))] if socket else [])]
        while (missing := directory.find_missing(*others)) is None:  # noqa: ASYNC110 - there is no portable event
            await asyncio.sleep(_FILE_CHECK_S)
        self._fail(DirectoryUnusable(missing, reason="it has been deleted or moved"))

    def _index_bytes(self) -> int:
        return 0 if self._node is None else self._node.store.key_index.memory_bytes

    def _inform_write_window(self, node: Node) -> None:
        """Tell the write window what writes cost, and when their latency may have changed."""
        window, apply_timer = self._scheduler.writes, self._timers.apply
        charged_s = apply_timer.sum_s

        def on_applied() -> None:
            nonlocal charged_s
            window.charge(apply_timer.sum_s - charged_s)
            charged_s = apply_timer.sum_s

        node.add_apply_listener(on_applied)
        node.add_leader_listener(window.forget_latency)
        node.membership_listeners.add(window.forget_latency)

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

    def _report_room_for_snapshot(self, problem: str | None) -> None:
        self._started_node().set_impairment(Impairment.NO_ROOM_FOR_SNAPSHOT, problem)

    def _create_transport(
        self, log: SqliteAcceptorLog, store: Store, bootstrap: ClusterBootstrap, local_client_port: int
    ) -> PeerTransport:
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
            self,
            # The handshake introduces this node to a peer by the identity that is stored in its log.
            handshaker=LogHandshaker(
                log,
                store,
                start_id=self._start_id,
                address=str(self._config.advertise_peer),
                release=RELEASE,
                clock=self._clock,
            ),
            listen_addresses=list(map(str, self._config.peer_listeners)),
            connector=Connector(self._tls.peer),
            certificate_checker=certificate_checker,
            address_overrides=addresses,
            rng=self._rng,
            message_filter=self._message_filter,
            spawn=self._spawn,
            local_client_port=local_client_port,
            scheduler=self._scheduler,
        )

    def _is_unprivileged_user(self, store: Store, common_name: str) -> bool:
        """Return whether a certificate with this name identifies a non-root user, who must not pass for a peer."""
        tls, user = self._config.client_tls, store.auth.users.get(common_name)
        return bool(tls and tls.identifies_users and store.auth.is_enabled and user and ROOT not in user.roles)

    async def _recover(
        self, log: SqliteAcceptorLog, store: Store, startup: Startup, transport: PeerTransport, files: SnapshotFiles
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
            start_id=self._start_id,
            finalizes_upgrades=self._finalizes_upgrades,
            leader_priority=config.leader_priority,
            request_to_leader_retry_s=3 * timing.heartbeat_s,
            forwarded_write_timeout_s=timing.election_timeout_s,
            log_slots_max=config.log_retention_slots,
            log_bytes_max=config.log_retention_mib << 20,
            history=config.auto_compaction,
            quota_bytes=config.quota_bytes,
            index_quota_bytes=config.index_quota_bytes,
            raises_quota_alarm=config.embedded_socket is None,  # an embedded store has no operator to disarm it
        )
        recover = partial(
            recover_replica, log, store, paxos_config=timing, replica_config=settings, rng=self._rng, clock=self._clock
        )
        try:
            replica = recover(now=monotonic_clock())
        except SnapshotNeeded as needed:
            logger.info("waiting for a snapshot from a peer", extra={"reason": needed})
            # The snapshot must cover all slots below `min_applied_end`.
            await startup.fetch_state(transport, files, min_applied_end=needed.min_applied_end)
            self._is_verified = True  # the sender verified the snapshot, and its checksums matched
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

    async def _compare_timelines(self, transport: PeerTransport) -> None:
        """Wait until a quorum shares this node's timeline, or until no further peer can be asked."""
        self._set_start_step(StartStep("this node is starting and comparing its history with its peers"))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_COMPARISON_TIMEOUT_S):
                while not self._divergence.is_confirmed(self.configuration()):
                    if transport.has_dialed_all_peers:
                        return
                    await asyncio.sleep(_START_POLL_S)

    async def _expire_overdue_leases(self, replica: Replica) -> None:
        """Wait until the leases that ran out while a sole voter was down have ended, so that no client sees them."""
        self._set_start_step(StartStep("this node is starting and ending the leases that ran out while it was down"))
        deadline = monotonic_clock() + _EXPIRY_TIMEOUT_S
        while replica.is_behind_downtime and monotonic_clock() < deadline:  # noqa: ASYNC110 - no event marks this
            await asyncio.sleep(_START_POLL_S)

    @property
    def _finalizes_upgrades(self) -> bool:
        """Whether the node is embedded, and so has no operator to wait for, and was not told to wait anyway."""
        return self._config.embedded_socket is not None and not self._config.hold_cluster_version

    async def _finalize_upgrade_if_alone(self, node: Node) -> None:
        """Wait for the new cluster version, so that an upgraded application can use its features at once."""
        is_alone = len(node.configuration().members) == 1
        if self._finalizes_upgrades and is_alone and node.cluster_version() < LATEST_CLUSTER_VERSION:
            self._set_start_step(StartStep("this node is starting and raising the cluster version"))
            await node.change_members(RaiseVersion(LATEST_CLUSTER_VERSION))

    # `PeerHandler`, which documents these methods. Until the node has started, peers can only say hello.

    def handle_hello(self, request: pb.HelloRequest) -> pb.HelloReply:
        return self._bootstrap.handle_hello(request)

    async def handle_join(self, request: pb.JoinRequest, certificate: Certificate | None) -> pb.JoinReply:
        cluster = self._log.cluster_info
        assert cluster is not None, "peers are accepted only once the node runs"
        parsed = parse_join_request(request, cluster)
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
        return make_join_reply(cluster, outcome)

    def open_snapshot(self, request: pb.SnapshotRequest) -> AsyncGenerator[bytes, None]:
        return self._started_node().snapshots.stream(request)

    def on_configuration(self, configuration: ClusterConfiguration) -> None:
        self._started_node().learn_configuration(configuration)

    def on_messages(self, sender: AcceptorId, messages: list[PeerMessage]) -> None:
        assert self._node is not None, "the node has not started"
        self._node.receive(sender, messages)

    def heard_from(self, sender: AcceptorId, channel: Channel) -> None:
        self._started_node().heard_from(sender, channel)

    def on_link_up(self, peer: AcceptorId) -> None:
        self._started_node().link_up(peer)
        self._divergence.on_link_up(peer)
        self._update_serving()

    def on_link_lost(self, peer: AcceptorId) -> None:
        self._started_node().link_lost(peer)
        self._divergence.on_link_lost(peer)
        self._update_serving()

    def on_diverged(self, peer: AcceptorId, slot: int) -> None:
        self._divergence.on_diverged(peer, slot)
        self._update_serving()
        if peer == self._started_node().replica.status().leader:
            self._frontend.end_calls()  # waiting reads may have a read index from the other timeline
        if self._divergence.is_outvoted(self.configuration()) and not self.failure.done():
            self._fail(mark_diverged(self._config.data_dir, self._divergence.describe()))

    def on_stale_incarnation(self, reason: str) -> None:
        # A peer has seen a later start of this node, so this directory is an old copy. The next start resets its log.
        # Do not restart now: two processes with the same node id would keep evicting each other.
        mark_log_rolled_back(self._config.data_dir, reason)

    def on_log_rollback(self, reason: str) -> None:
        self._fail(LogRollbackDetected(reason))  # the process restarts, with an empty log
        mark_log_rolled_back(self._config.data_dir, reason)

    def on_wrong_cluster(self, reason: str) -> None:
        self._fail(ClusterMismatch(reason))

    # Failure and shutdown

    async def _restart_when_quarantined(self, node: Node) -> None:
        """Once the node is quarantined, take it out of service and request a restart that rebuilds its state.

        The acceptor log is intact, so the node keeps voting until its CORRUPT alarm is decided and another node leads.
        """
        corruption = await node.wait_quarantined()
        logger.error("quarantined: no longer serving clients or snapshots", extra={"reason": corruption})
        mark_state_corrupt(self._config.data_dir)
        was_corrupt_before = AlarmMember(memberID=self._config.node_id, alarm=CORRUPT) in node.store.alarms.all()
        self._update_serving()
        with contextlib.suppress(TimeoutError):  # there may be no quorum
            async with asyncio.timeout(_QUARANTINE_TIMEOUT_S):
                await node.wait_corrupt_alarm()
                await node.wait_for_handover()
        if was_corrupt_before:
            logger.error("state.db is corrupt again; delaying the restart", extra={"delay_s": _REBUILD_BACKOFF_S})
            await asyncio.sleep(_REBUILD_BACKOFF_S)
        self._fail(corruption)

    def _on_leader_change(self) -> None:
        self._update_serving()
        if self._started_node().replica.status().leader is not None:
            self.has_been_member = True
            # Only now, as in etcd, so that `systemctl restart` waits for a quorum.
            if address := os.environ.pop("NOTIFY_SOCKET", None):
                start_in_own_thread(_notify_systemd, address)

    def _on_membership_change(self, node: Node) -> None:
        configuration, acceptor_id = node.configuration(), node.replica.status().acceptor_id
        if (error := membership_error(configuration, acceptor_id)) is not None:
            self._fail(error)
        else:
            self._update_serving()

    async def _monitor_leader_host(self, node: Node, transport: PeerTransport) -> None:
        monitor = HostMonitor(
            heartbeat_s=self._config.heartbeat_ms / 1000,
            election_timeout_s=self._config.election_timeout_ms / 1000,
            traffic=transport.traffic,
            send_probe=transport.send_probe,
            on_vanished=node.host_vanished,
        )
        while True:
            await asyncio.sleep(monitor.interval_s)
            monitor.poll(node.replica.leader)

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
            self._started_node().wait_for_disk_threads()

    def _grace_s(self, grace_s: float) -> float:
        return 0.0 if self._crashing else grace_s

    @property
    def _is_stopping_cleanly(self) -> bool:
        is_quarantined = self._node is not None and self._node.corruption is not None
        return not (self._crashing or self.failure.done() or is_quarantined)

    def _commit_state(self) -> None:
        # A stop does not wait for a long slot. The next start applies it again, and the uncommitted ones before it.
        if self._is_stopping_cleanly and self._node is not None and self._node.store.phase is not Phase.IN_SLOT:
            self._node.replica.commit_state()

    def _close_log(self, log: SqliteAcceptorLog) -> None:
        if self._crashing:
            log.abandon()  # closes the files without committing anything more
            return
        if self._is_verified and self._is_stopping_cleanly:
            with contextlib.suppress(OSError):  # without the marker, the next start verifies the state
                mark_clean_shutdown(log.directory.state)
        stats = log.stats()
        log.close()
        logger.info("stopped", extra={"commits": stats.commits, "log_records": stats.records})


def _notify_systemd(address: str) -> None:
    try:
        notify_systemd_ready(address)
    except OSError as error:
        logger.warning("cannot report readiness to systemd", extra={"reason": error})


def _check_listen_addresses(config: ServerConfig) -> None:
    """Raise `ConfigError` if a port cannot be bound, and warn about ports that expose plaintext."""
    listeners = {"--listen-client": config.client_listeners, config.listen_peer_flag: config.peer_listeners}
    for flag, addresses in listeners.items():
        for address in addresses:
            if not address.is_unix and (problem := check_bind(str(address))):
                remedies = _find_other_client_port(config) if config.client_listeners == (address,) else ()
                if flag == "--peers":
                    problem += (
                        f". That is the entry of node {config.node_id}. A list without ids is numbered by position, "
                        "so all nodes need it in the same order"
                    )
                raise ConfigError(f"{flag}: cannot listen on {address}; {problem}", *remedies)
    if exposed := config.exposed_plaintext_addresses():
        logger.warning("listening without TLS; traffic can be read and forged", extra={"addresses": exposed})


def _find_other_client_port(config: ServerConfig) -> tuple[Remedy, ...]:
    """Propose a free client port, unless the cause is the host, or that this node is running already."""
    host = config.listen_client.host
    if config.name or check_bind(f"{host}:0") or any(check_bind(str(address)) for address in config.peer_listeners):
        return ()
    # Skip as many ports as there are nodes, because those that have yet to start will want theirs.
    ports = standard_client_ports(config.peers.values(), NodeId(config.node_id + len(config.peers)))
    free = next((f"{host}:{port}" for port in ports if not check_bind(f"{host}:{port}")), None)
    return (Remedy("To serve clients on another port", {"listen_client": free}),) if free else ()


async def _cancel_task(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
