"""Steps 4 and 5 of `Server.start`, which turn a recovered replica into a serving node.

`run_node` builds the `Node`, connects it to peers and clients, and runs its loop. `prepare_to_serve` then waits until
client calls are safe to accept. A stopping node first *sheds* its clients: it has them move to other nodes.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, NamedTuple

from kvstore.api import Method, all_methods
from kvstore.api.auth.audit import AuditLog
from kvstore.api.backend import NodeLimits
from kvstore.api.last_backup import LastBackup
from kvstore.callers.write_window import WriteWindow
from kvstore.peers.bootstrap.divergence import Divergence
from kvstore.peers.snapshot.install import SnapshotFetcher
from kvstore.peers.transport.transport import PeerTransport
from kvstore.replica.leadership.member_state import Impairment
from kvstore.replica.membership.changes import RaiseVersion
from kvstore.replica.replica import Replica
from kvstore.server.background.advertise import notify_systemd_if_led
from kvstore.server.background.lost_files import restore_lost_state
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.monitoring.metrics import NodeMetrics
from kvstore.server.node.eraser import Eraser
from kvstore.server.node.inbox import Inbox
from kvstore.server.node.loop import NodeLoop
from kvstore.server.node.node import Node
from kvstore.server.node.peer_events import PeerEvents, monitor_leader_host
from kvstore.server.node.quarantine import restart_when_quarantined
from kvstore.server.node.serving import Serving, StartStep
from kvstore.server.startup.client_port import ClientPort
from kvstore.server.startup.membership import JoinedCluster
from kvstore.server.startup.refusals import membership_error
from kvstore.server.startup.storage import Storage
from kvstore.server.supervisor import Supervisor
from kvstore.state.errors import StateCorrupt
from kvstore.system.platform import monotonic_clock
from kvstore.system.versions import LATEST_CLUSTER_VERSION

# How long a stopping node may spend moving its clients to other nodes. By default, Docker kills a process 10 s after
# asking it to stop.
_SHED_MAX_S: Final = 8.0
_CLIENT_GRACE_S: Final = 1.5  # how long the remaining calls may then take to finish
# How long a starting node waits to compare its history with a peer that neither answers nor refuses the connection.
_COMPARISON_TIMEOUT_S: Final = 3.0
# A starting node that is the only voter expires the leases that ran out during its downtime before it serves clients.
# If that takes longer than this limit, the node serves anyway, so that clients can renew the leases that are still
# valid.
_EXPIRY_TIMEOUT_S: Final = 3.0
_START_POLL_S: Final = 0.005


class RunningNode(NamedTuple):
    """A node that takes part in consensus.

    Attributes:
        methods: The handlers of the client API, by gRPC path.
        serving: Decides whether clients are served. It refuses them until `set_start_step(None)` is called.
        divergence: Tracks which peers share the node's timeline, and which have diverged from it.
    """

    node: Node
    node_loop: NodeLoop
    methods: Mapping[str, Method]
    serving: Serving
    divergence: Divergence


@asynccontextmanager
async def run_node(
    config: ServerConfig,
    replica: Replica,
    storage: Storage,
    membership: JoinedCluster,
    port: ClientPort,
    *,
    audit: AuditLog,
    supervisor: Supervisor,
) -> AsyncIterator[RunningNode]:
    """Run the node for the duration of the block.

    On entry, verify the state unless it is already verified, start the node loop, and connect to the peers. On exit,
    give the clients' remaining calls time to finish before the node loop stops.
    """
    log = storage.log
    restore_lost_state(replica, log.directory)  # joining may have taken long, and nothing watched the files meanwhile
    transport = membership.transport
    frontend = port.frontend

    report_room = partial(replica.health.set_impairment, Impairment.NO_ROOM_FOR_SNAPSHOT)
    fetcher = SnapshotFetcher(replica.store, storage.snapshot_files, fetch=transport.fetch_snapshot, report=report_room)
    node = Node(
        replica,
        Inbox(),
        log,
        transport,
        room_bytes=storage.disk_space.spare_bytes,
        on_quarantined=supervisor.report_corruption,
        election_timeout_s=config.election_timeout_ms / 1000,
        limits=NodeLimits(
            config.request_bytes_max, config.txn_operations_max, config.quota_bytes, config.index_quota_bytes
        ),
    )
    eraser = Eraser(node, log, transport, spare_bytes=storage.disk_space.spare_bytes)
    node_loop = NodeLoop(
        node,
        log,
        transport,
        release_disk_reserve=storage.disk_space.release_reserve,
        on_snapshot_offer=fetcher.offer,
        on_erasure_message=eraser.receive,
    )

    supervisor.corruption_listeners.append(node.quarantine)
    # Register this listener first, because listeners run in the order in which they were added. It checks whether the
    # newly applied slots diverge from a peer's history, and must do so before a watch shows them to a client.
    node.add_apply_listener(transport.on_applied)
    last_backup = LastBackup(node, log.directory.last_backup, created_at_ms=membership.cluster.created_at_ms)
    port.metrics.register(last_backup)
    methods = all_methods(
        node,
        peer_scheme=config.peer_scheme,
        watch_progress_interval_s=config.watch_progress_interval_s,
        token_ttl_s=config.auth_token_ttl_s,
        audit=audit,
        metrics=port.request_metrics,
        last_backup=last_backup,
        erasure_calls=eraser.calls,
        log_readers=eraser.log_readers,
    )

    divergence = Divergence(log.acceptor_id)
    serving = Serving(frontend, node, divergence)
    node.add_leader_listener(serving.update)
    node.add_leader_listener(partial(notify_systemd_if_led, node))
    node.health_listeners.add(serving.update)
    node.membership_listeners.add(partial(_on_membership_change, config, node, serving, supervisor.fail))
    _inform_write_window(frontend.scheduler.writes, node)
    port.show_node_metrics(NodeMetrics(config, node, log, transport, is_verified=lambda: storage.is_verified))

    tasks = {
        "snapshot fetcher": fetcher.run(replica, node.inbox.post),
        "eraser": eraser.run(),
        "quarantine": restart_when_quarantined(node, serving, config, supervisor),
    }
    async with supervisor.running(tasks):
        # Verify the state before connecting to peers. The node serves no clients while it verifies. If it became the
        # leader during that time, it could expire leases whose holders had no way to renew them.
        if not storage.is_verified:
            serving.set_start_step(StartStep("this node is starting and verifying its data"))
            try:
                await storage.verify()
            except StateCorrupt as error:
                node.quarantine(error)

        loop_task = supervisor.spawn(node_loop.run(), name="node", is_critical=True)
        try:
            events = PeerEvents(
                node, node_loop, log, divergence, serving, transport=transport, audit=audit, supervisor=supervisor
            )
            transport.connect(events, membership.cluster.cluster_id, node.configuration())
            async with supervisor.running({"host monitor": monitor_leader_host(config, node, transport)}):
                yield RunningNode(node, node_loop, methods, serving, divergence)

            # Move the clients to other nodes one by one. Skip this step if the state cannot be trusted, because during
            # the step this node keeps serving the clients that have not moved yet.
            if supervisor.is_state_trusted:
                await frontend.shed_clients(within_s=_SHED_MAX_S, is_futile=lambda: replica.health.is_cluster_stopping)
            # Stop the frontend before the node loop, because the last requests still need the loop.
            await frontend.stop(grace_s=supervisor.grace_s(_CLIENT_GRACE_S))
        finally:
            node_loop.stop()
            await asyncio.wait([loop_task])
            node_loop.wait_for_disk_threads()


def _on_membership_change(
    config: ServerConfig, node: Node, serving: Serving, fail: Callable[[BaseException], None]
) -> None:
    """Call `fail` if the new configuration requires this node to exit. Otherwise recompute whether the node serves."""
    error = membership_error(config, node.configuration(), node.replica.status().acceptor_id)
    if error is not None:
        fail(error)
    else:
        serving.update()


def _inform_write_window(window: WriteWindow, node: Node) -> None:
    """Connect the write window, which limits the callers' writes in flight, to the node.

    The window is told how much time the node spends applying slots, and divides that time among the writes in flight.
    When the leader or the members change, the window discards the write latency that it has measured.
    """
    apply_timer = node.store.timers.apply
    charged_s = apply_timer.sum_s

    def on_applied() -> None:
        nonlocal charged_s
        window.charge(apply_timer.sum_s - charged_s)
        charged_s = apply_timer.sum_s

    node.add_apply_listener(on_applied)
    node.add_leader_listener(window.forget_latency)
    node.membership_listeners.add(window.forget_latency)


async def prepare_to_serve(config: ServerConfig, running: RunningNode, transport: PeerTransport) -> None:
    """Wait until the node may accept client calls. A leader is not required, because calls can wait for a leader."""
    node = running.node
    serving = running.serving

    # The data directory may be an old copy, whose history differs from the cluster's. So before serving, wait until a
    # quorum is known to share this node's timeline. Stop waiting earlier if every peer has been tried, or after
    # `_COMPARISON_TIMEOUT_S`.
    serving.set_start_step(StartStep("this node is starting and comparing its history with its peers"))
    await _wait_until(
        lambda: running.divergence.is_confirmed(node.configuration()) or transport.has_dialed_all_peers,
        timeout_s=_COMPARISON_TIMEOUT_S,
    )

    # If this node is the only voter, no lease was expired while it was down. Wait until it has expired the leases that
    # ran out during that time, so that no client sees them.
    serving.set_start_step(StartStep("this node is starting and ending the leases that ran out while it was down"))
    await _wait_until(lambda: not node.replica.is_behind_downtime, timeout_s=_EXPIRY_TIMEOUT_S)

    # After an upgrade, an application with an embedded store expects to use the new release's features at once. So
    # raise the cluster version before serving.
    is_alone = len(node.configuration().members) == 1
    if config.finalizes_upgrades and is_alone and node.cluster_version() < LATEST_CLUSTER_VERSION:
        serving.set_start_step(StartStep("this node is starting and raising the cluster version"))
        await node.change_members(RaiseVersion(LATEST_CLUSTER_VERSION))


async def _wait_until(condition: Callable[[], bool], *, timeout_s: float) -> None:
    """Return once `condition` holds, or after `timeout_s` even if it does not."""
    deadline = monotonic_clock() + timeout_s
    while not condition() and monotonic_clock() < deadline:  # noqa: ASYNC110 - no event marks these conditions
        await asyncio.sleep(_START_POLL_S)
