"""How a process ends that must not go on: it says why and is gone. No handler runs, nothing is flushed.

One node, put together: the disk, the peers, the replica, the API, in the order in which they may come to life.

1. The ports are free, the log is this node's and whole (L11): until here nothing is touched and nobody has heard of us.
2. The peers' port answers who we are; the cluster forms, or has formed before. Only now is there somebody to vote with.
3. The replica recovers from log and state. After an unclean shutdown the state is verified; clients get UNAVAILABLE.
4. The node loop runs, the links dial, clients are served.

It ends in the reverse order: leadership is handed over, requests in flight end, then links and disks are closed. Where
the loop ends by an exception instead, nothing is ended gently: what this process believes may be wrong.
"""

import asyncio
import contextlib
import logging
import os
import signal
import sqlite3
import sys
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from random import Random
from typing import Any, Final, NoReturn

from kvproto.command_pb2 import Entry, PublishMember

from kvstore.api import ApiError, all_methods
from kvstore.bootstrap import SnapshotNeeded, mark_log_rolled_back, open_log, open_store, recover_replica
from kvstore.frontend import Frontend
from kvstore.membership.bootstrap import BootstrapFailure, ClusterBootstrap, ClusterIdentity, bootstrap_cluster
from kvstore.net.ports import is_free
from kvstore.paxos.effects import Status
from kvstore.paxos.types import NodeId, PaxosConfig, Slot
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.replica import Replica
from kvstore.server.config import ConfigError, ServerConfig
from kvstore.server.disk_space import DiskSpaceMonitor
from kvstore.server.integrity import consume_shutdown_marker, mark_clean_shutdown, scrub, verify_state
from kvstore.server.metrics import create_registry
from kvstore.server.node import Node, monotonic_clock
from kvstore.server.quarantine import withdraw_when_quarantined
from kvstore.snapshot.cache import SnapshotCache
from kvstore.snapshot.create import Snapshotter
from kvstore.snapshot.fetch import SnapshotFetcher
from kvstore.state import Store
from kvstore.state.errors import StateCorrupt, StateUnusable
from kvstore.state.restore import finish_restore, read_origin
from kvstore.storage import SqliteAcceptorLog
from kvstore.storage.directory import DataDirectory
from kvstore.storage.errors import LogRollbackDetected, StorageError
from kvstore.storage.interface import ClusterInfo
from kvstore.storage.interface import ClusterInfo as StoredFormation
from kvstore.transport.handshake import Channel, Handshake, PeerHistory
from kvstore.transport.snapshots import SnapshotDestination, SnapshotSource, fetch_snapshot
from kvstore.transport.transport import MessageFilter, PeerTransport, allow_all

__all__ = ["EXIT_FAILED", "ClusterMismatch", "Server", "_abort_process", "_restart_process", "publish_member", "serve"]

logger = logging.getLogger(__name__)

EXIT_FAILED: Final = 1
_DISK_ERROR_CODES: Final = (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY)


def _abort_process(error: BaseException) -> NoReturn:
    """A replica that has found itself wrong, or its disk."""
    if isinstance(error, StorageError):
        logger.critical("%s", error)
    elif (
        isinstance(error, StateUnusable) and getattr(error.__cause__, "sqlite_errorcode", 0) & 0xFF in _DISK_ERROR_CODES
    ):
        logger.critical("%s; the node stops; what it acknowledged is in its log", error)
    else:
        logger.critical("the replica stops, because it must not go on wrong", exc_info=error)
    logging.shutdown()
    os._exit(EXIT_FAILED)


def _restart_process(error: StateCorrupt | LogRollbackDetected) -> NoReturn:
    """The same process, told the same, with an empty memory. Its next start makes anew what was wrong."""
    logger.critical("%s; the node begins anew, and gets another one", error)
    logging.shutdown()
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - what runs is what ran


_ALPHA: Final = PaxosConfig(node_id=NodeId(1)).alpha
_TRANSFER_TIMEOUT_S: Final = 2.0
_CLIENT_GRACE_S: Final = 1.5
_PEER_GRACE_S: Final = 0.5
_PUBLISH_RETRY_S: Final = 0.5


class ClusterMismatch(Exception):
    """This node can never be part of the cluster that it was told of. The message says why, and what to do."""


async def serve(config: ServerConfig) -> None:
    """Runs a node until SIGTERM or SIGINT. Raises ConfigError, StorageError, StateUnusable at start, FormationFailed.

    Whatever else goes wrong ends the process at once, with status 1.
    """
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    server = Server(config)
    stop_task = loop.create_task(stop.wait())
    start_task = loop.create_task(server.start())
    try:
        await asyncio.wait((start_task, server.failure, stop_task), return_when=asyncio.FIRST_COMPLETED)
        if start_task.done():
            start_task.result()
            await asyncio.wait((server.failure, stop_task), return_when=asyncio.FIRST_COMPLETED)
        if server.failure.done():
            if isinstance(failure := server.failure.result(), ClusterMismatch):
                raise failure
            if isinstance(failure, StateCorrupt | LogRollbackDetected):
                _restart_process(failure)
            _abort_process(failure)
        logger.info("stopping")
    finally:
        for task in (start_task, stop_task):
            task.cancel()
        await asyncio.gather(start_task, stop_task, return_exceptions=True)
        await server.stop()


class Server:
    """``start`` returns when clients are served; ``failure`` completes when the node has found itself wrong.

    ``permits`` cuts it off from peers (see ``Mesh``).
    """

    def __init__(self, config: ServerConfig, *, link_filter: MessageFilter = allow_all) -> None:
        self._config = config
        self._link_filter = link_filter
        self._rng = Random(int.from_bytes(os.urandom(16), "big"))  # noqa: S311  jitter, no secret
        self._cleanup = contextlib.AsyncExitStack()
        self._node: Node | None = None
        self._snapshots: SnapshotCache | None = None
        self._node_task: asyncio.Task[None] | None = None
        self._crashing = False
        self._is_verified = False
        self.failure: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()

    async def start(self) -> None:
        """Raises what ``serve`` raises; ``stop`` must be called in any case."""
        config = self._config
        clients = [("--listen-client", address) for address in (config.listen_client, *config.extra_listen_client)]
        for flag, address in (*clients, ("--listen-peer", config.listen_peer)):
            if not is_free(str(address)):
                raise ConfigError(f"{flag}: cannot listen on {address}: is it in use? nothing was touched")
        peers = {node_id: str(address) for node_id, address in config.peers.items()}
        space = DiskSpaceMonitor(DataDirectory(config.data_dir).path, free_min_bytes=config.disk_free_min_bytes)
        await space.wait_for_space()
        log = open_log(config.data_dir, node_id=config.node_id, peers=peers, lease_ms=config.lease_ms)
        self._cleanup.callback(self._close_log, log)
        self._is_verified = consume_shutdown_marker(log.directory.state)
        connection, store = open_store(log, has_peers=len(peers) > 1)
        self._cleanup.callback(store.close)
        self._cleanup.callback(self._commit_state, store)

        bootstrap = ClusterBootstrap(
            node_id=config.node_id,
            storage_id=log.identity.storage_id,
            peers=peers,
            settings=_describe_shared_settings(config, origin=read_origin(connection)),
            identity=None
            if log.cluster_info is None
            else ClusterIdentity(log.cluster_info.cluster_id, log.cluster_info.storage_ids),
        )
        transport = self._create_transport(log, bootstrap)
        self._cleanup.push_async_callback(lambda: transport.close(self._grace_s(_PEER_GRACE_S)))
        with _reporting_bind_errors("--listen-peer"):
            await transport.listen()
        cluster = await self._bootstrap_cluster(bootstrap, log, store)
        finish_restore(connection, store, bootstrap_time_ms=cluster.created_at_ms)
        replica = await self._recover(log, store, peers)

        snapshotter = Snapshotter(log.directory.state)
        node = self._node = Node(
            replica,
            log,
            transport,
            snapshotter,
            clock=monotonic_clock,
            free_space=space.release_reserve,
            election_timeout_s=config.election_timeout_ms / 1000,
        )
        snapshots = self._snapshots = SnapshotCache(node)
        self._cleanup.push_async_callback(snapshots.close)
        fetcher = SnapshotFetcher(
            log.directory.state, store, fetch=transport.fetch_snapshot, run_exclusive=node.replace_state
        )
        self._run_until_stop(fetcher.run(node.next_snapshot_offer), name="snapshot fetcher")
        frontend = Frontend(
            all_methods(node, watch_progress_s=config.watch_progress_s),
            metrics=create_registry(node, log, store),
            on_corruption=node.quarantine,
        )
        self._run_until_stop(self._restart_when_quarantined(node, frontend, snapshots), name="quarantine")
        node.watch_leadership(lambda: frontend.set_serving(replica.status().leader is not None))
        with _reporting_bind_errors("--listen-client"):
            for _, address in clients:
                frontend.listen(str(address))
        self._cleanup.push_async_callback(self._stop_node)
        self._cleanup.push_async_callback(lambda: frontend.stop(grace_s=self._grace_s(_CLIENT_GRACE_S)))
        frontend.suspend("this node is starting and verifying its data")
        await frontend.start(self._spawn)
        if not self._is_verified:
            await self._verify(log, node)
        self._node_task = self._spawn(node.run(), name="node")
        transport.join(cluster_id=cluster.cluster_id, storage_ids=cluster.storage_ids, addresses=peers)
        if not self._is_verified:
            return  # quarantined: the node has joined only to raise the CORRUPT alarm
        frontend.resume()
        self._start_maintenance(node, log, store, space)
        logger.info("ready to serve client requests on %s", config.listen_client)

    async def stop(self) -> None:
        """A leader hands over, requests in flight end, everything is closed. Again: nothing."""
        if self._node_task is not None and not self.failure.done():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_TRANSFER_TIMEOUT_S):
                    await self._required_node().transfer_leadership()
        await self._cleanup.aclose()

    async def crash(self) -> None:
        """Ends as SIGKILL would end it, for tests in whose process other nodes live on.

        Nobody hands over; what waits is neither sent nor answered nor written. Ports and files are free afterwards.
        """
        self._crashing = True
        if self._node_task is not None:
            self._node_task.cancel()
        await self._cleanup.aclose()

    def status(self) -> Status | None:
        """What the replica says of itself; None before it has recovered."""
        return None if self._node is None else self._node.replica.status()

    # Parts

    def _start_maintenance(self, node: Node, log: SqliteAcceptorLog, store: Store, space: DiskSpaceMonitor) -> None:
        config = self._config
        self._run_until_stop(publish_member(self._member(), node), name="publish")
        is_within_quota = config.quota_bytes is None or store.size_in_use_bytes() <= config.quota_bytes
        self._run_until_stop(
            space.run(node, node_id=config.node_id, is_within_quota=is_within_quota), name="disk space"
        )
        self._run_until_stop(scrub(log), name="scrub")

    def _run_until_stop(self, work: Coroutine[Any, Any, None], *, name: str) -> None:
        """Run `work` in a supervised task that is cancelled when the server stops."""
        self._cleanup.push_async_callback(_cancel_task, self._spawn(work, name=name))

    def _spawn(self, work: Coroutine[Any, Any, None], *, name: str) -> asyncio.Task[None]:
        """Start a supervised task: corruption that it raises quarantines the node, any other exception stops it."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled() or (error := task.exception()) is None:
            return
        if task.cancelling() and isinstance(error, ApiError):
            return  # a cancelled write reports its outcome in place of the cancellation
        if isinstance(error, StateCorrupt) and task is not self._node_task:
            self._required_node().quarantine(error)
        else:
            logger.error("background task failed", extra={"task": task.get_name(), "reason": repr(error)})
            self._fail(error)

    def _supply_snapshot(self, snapshot_id: bytes) -> contextlib.AbstractAsyncContextManager[SnapshotSource]:
        assert self._snapshots is not None, "peers are accepted only once the node runs"
        return self._snapshots.acquire(snapshot_id)

    def _make_handshake(self, log: SqliteAcceptorLog, peer: NodeId, channel: Channel) -> Handshake:
        identity = log.identity
        assert identity.cluster_id is not None, "nobody dials before the cluster has formed"
        return Handshake(
            cluster_id=identity.cluster_id,
            node_id=identity.node_id,
            storage_id=identity.storage_id,
            incarnation=identity.incarnation,
            configuration_epoch=0 if self._node is None else self._node.replica.status().configuration_epoch,
            log_sequence=log.sequence,
            to_node_id=peer,
            channel=channel,
        )

    def _create_transport(self, log: SqliteAcceptorLog, bootstrap: ClusterBootstrap) -> PeerTransport:
        memory = PeerHistory(
            load_sequence=log.peer_sequence,
            store_sequence=lambda node_id, sequence: log.record_peer_sequence(node_id, log_sequence=sequence),
        )
        return PeerTransport(
            node_id=self._config.node_id,
            incarnation=log.identity.incarnation,
            listen=str(self._config.listen_peer),
            rng=self._rng,
            history=memory,
            make_handshake=partial(self._make_handshake, log),
            handle_hello=bootstrap.handle_hello,
            on_messages=lambda sender, messages: self._required_node().receive(sender, messages),
            on_up=lambda peer: self._required_node().link_up(peer),
            on_lost=lambda peer: self._required_node().link_lost(peer),
            on_log_rollback=self._on_log_rollback,
            on_stale_incarnation=self._on_stale_incarnation,
            on_wrong_cluster=lambda reason: self._fail(ClusterMismatch(reason)),
            open_snapshot=self._supply_snapshot,
            message_filter=self._link_filter,
            spawn=self._spawn,
        )

    async def _fetch_at_startup(
        self, log: SqliteAcceptorLog, peers: dict[NodeId, str], source: NodeId, into: SnapshotDestination
    ) -> None:
        """Before there are links. Raises SnapshotBroken."""
        await fetch_snapshot(peers[source], self._make_handshake(log, source, Channel.BULK), into)

    async def _bootstrap_cluster(
        self, bootstrap: ClusterBootstrap, log: SqliteAcceptorLog, store: Store
    ) -> StoredFormation:
        if log.cluster_info is None:
            outcome = await bootstrap_cluster(bootstrap, rng=self._rng)
            if isinstance(outcome, BootstrapFailure):
                raise ClusterMismatch(outcome.reason)
            # A restore removes the members. A node that only lost its log keeps its identity and rejoins its cluster.
            if store.members() and not log.recover(from_slot=Slot(store.applied_end)).is_amnesiac:
                raise ClusterMismatch(
                    f"{log.directory.state} belongs to an earlier cluster; to start a new cluster from it, run "
                    "kv-admin recover on this directory and kv-admin restore on the result"
                )
            log.store_cluster_info(
                ClusterInfo(
                    cluster_id=outcome.cluster_id,
                    storage_ids=outcome.storage_ids,
                    peers=bootstrap.peers,
                    alpha=_ALPHA,
                    lease_ms=self._config.lease_ms,
                )
            )
            bootstrap.on_persisted(outcome)
            logger.info(
                "formed cluster %s of nodes %s", outcome.cluster_id.hex(), ", ".join(map(str, outcome.storage_ids))
            )
        assert log.cluster_info is not None
        return log.cluster_info

    async def _recover(self, log: SqliteAcceptorLog, store: Store, peers: dict[NodeId, str]) -> Replica:
        """Recover the replica, first fetching a snapshot if the state was lost, however long that takes."""
        config = self._config
        timing = PaxosConfig(
            node_id=config.node_id,
            heartbeat_s=config.heartbeat_ms / 1000,
            election_timeout_s=config.election_timeout_ms / 1000,
        )
        settings = ReplicaConfig(
            node_id=config.node_id,
            incarnation=log.identity.incarnation,
            retry_s=3 * timing.heartbeat_s,
            resend_s=timing.election_timeout_s,
            log_slots_max=config.log_retention_slots,
            log_bytes_max=config.log_retention_mib << 20,
            history=config.auto_compaction,
            quota_bytes=config.quota_bytes,
        )
        recover = partial(recover_replica, log, store, paxos_config=timing, replica_config=settings, rng=self._rng)
        try:
            replica = recover(now=monotonic_clock())
        except SnapshotNeeded as gap:
            logger.warning("waiting for a snapshot from a peer", extra={"reason": gap})
            fetch = partial(self._fetch_at_startup, log, peers)
            fetcher = SnapshotFetcher(log.directory.state, store, fetch=fetch, run_exclusive=_install_now)
            await fetcher.rebuild([peer for peer in peers if peer != config.node_id], min_applied_end=gap.first_slot)
            replica = recover(now=monotonic_clock())
        logger.info(
            "recovered",
            extra={
                "incarnation": log.identity.incarnation,
                "promised": str(replica.promised),
                "log_end": log.slot_range[1],
                "applied_end": store.applied_end,
            },
        )
        return replica

    async def _verify(self, log: SqliteAcceptorLog, node: Node) -> None:
        """Verify the whole state database, and quarantine the node if it is corrupt.

        A corrupt page can hide rows without any read failing, so nothing less than a full pass is enough. The node
        joins its peers only afterwards: as leader it would expire leases that its clients cannot renew.
        """
        logger.info("verifying state.db after an unclean shutdown")
        try:
            await verify_state(log.directory.state)
        except StateCorrupt as error:
            node.quarantine(error)
        else:
            self._is_verified = True
            logger.info("verified state.db")

    def _member(self) -> PublishMember:
        config = self._config
        return PublishMember(
            node_id=config.node_id,
            name=config.name or f"node{config.node_id}",
            client_urls=config.advertise_client.split(","),
            peer_urls=[f"http://{config.advertise_peer}"],
        )

    # Ends

    async def _restart_when_quarantined(self, node: Node, frontend: Frontend, snapshots: SnapshotCache) -> None:
        self._fail(await withdraw_when_quarantined(self._config, node, frontend, snapshots))

    def _on_stale_incarnation(self, reason: str) -> None:
        """Not now: two processes of one node would take turns for ever."""
        mark_log_rolled_back(self._config.data_dir, reason)

    def _on_log_rollback(self, reason: str) -> None:
        self._fail(LogRollbackDetected(reason))
        mark_log_rolled_back(self._config.data_dir, reason)

    def _fail(self, error: BaseException) -> None:
        if not self.failure.done():
            self.failure.set_result(error)

    def _required_node(self) -> Node:
        assert self._node is not None, "nobody is heard before the cluster has formed"
        return self._node

    async def _stop_node(self) -> None:
        if self._node_task is not None:
            self._required_node().stop()
            await asyncio.wait([self._node_task])

    def _grace_s(self, grace_s: float) -> float:
        return 0.0 if self._crashing else grace_s

    @property
    def _is_stopping_cleanly(self) -> bool:
        is_quarantined = self._node is not None and self._node.corruption is not None
        return not (self._crashing or self.failure.done() or is_quarantined)

    def _commit_state(self, store: Store) -> None:
        if self._is_stopping_cleanly:
            store.commit()

    def _close_log(self, log: SqliteAcceptorLog) -> None:
        if self._crashing:
            log.abandon()
            return
        if self._is_verified and self._is_stopping_cleanly:
            mark_clean_shutdown(log.directory.state)
        stats = log.stats()
        log.close()
        logger.info("stopped: %d commits since the start, %d records in the log", stats.commits, stats.records)


async def publish_member(member: PublishMember, node: Node) -> None:
    """Puts this node's name and addresses into the log, unless the state has them already."""
    while True:
        try:
            await node.read_barrier()
            if member in node.store.members():
                return
            await node.replicate(Entry(publish_member=member))
        except ApiError as error:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise  # the write said what became of it in place of the cancellation
            logger.debug("could not publish this member yet: %s", error)
            await asyncio.sleep(_PUBLISH_RETRY_S)


def _describe_shared_settings(config: ServerConfig, *, origin: str) -> str:
    """What all nodes must have been told alike, for people to read."""
    reads = f"reads by a lease of {config.lease_ms} ms" if config.lease_ms else ""
    token = f"the token {config.cluster_token!r}" if config.cluster_token else ""
    backup = f"the backup {origin}" if origin else ""
    return " and ".join(filter(None, (reads, token, backup)))


@contextlib.contextmanager
def _reporting_bind_errors(flag: str) -> Iterator[None]:
    """Somebody else may take a port after it was found free."""
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{flag}: {error}") from error


async def _cancel_task(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def _install_now(install: Callable[[], bool]) -> bool:
    """Install a snapshot immediately: the node loop does not run yet."""
    return install()
