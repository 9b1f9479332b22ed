"""Starts and stops a complete node. `Server.start` holds the whole sequence.

Each step builds on the results of the earlier steps. A step that acquires something is a context manager, so stopping
is the same sequence backwards: the node drains its clients and stops its loop, commits its state, disconnects from its
peers, and closes the client port and the databases.

Once the node has started, a put goes this way:

1. The frontend reads the call and passes it to the API method, which checks it in `kvstore.api.pipeline`.
2. The method turns the put into a log entry and waits in `write_all` (`kvstore.api.client_requests`), which gives the
   entry to the `Replica`.
3. The node loop (`kvstore.server.node.loop`) runs the replica, which gets the entry decided by Paxos and applies it to
   the `Store`. The loop performs the replica's network and log I/O, and wakes the method with the result.

The first put after a start waits in the replica for two more things. It needs a leader: the node either hears from a
leader, or campaigns when its timer fires (`kvstore.paxos.election`). It also needs the node's *retry session*, by which
the state machine recognizes a write that is sent twice. Opening the session takes a slot of its own.
"""

import logging
from contextlib import AsyncExitStack, closing
from random import Random

from kvstore.acceptor_log.directory import DataDirectory
from kvstore.acceptor_log.space import DirectoryVolume, DiskSpace
from kvstore.api.auth.audit import AuditLog
from kvstore.peers.transport.transport import MessageFilter
from kvstore.replica.leadership.member_state import Impairment
from kvstore.server.background.tasks import background_tasks
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.startup.client_port import open_client_port
from kvstore.server.startup.membership import join_cluster
from kvstore.server.startup.ports import check_ports
from kvstore.server.startup.recovery import recover
from kvstore.server.startup.running import RunningNode, prepare_to_serve, run_node
from kvstore.server.startup.storage import open_storage
from kvstore.server.supervisor import Supervisor
from kvstore.server.tls import NodeTls
from kvstore.system.node_output import READY_MESSAGE

logger = logging.getLogger(__name__)


class Server:
    """One complete node, on the running event loop. `kvstore.server.process` runs it until it fails or is told to stop.

    Args:
        message_filter: Decides which peer messages are delivered. Tests use it to create partitions.
        disk_space: The `DiskSpace` of this node's previous `Server`. It remembers whether the disk was full.
        owns_process: Whether nothing else runs in this process. If so, any growth of the process's memory counts
            against the clients' memory limit.
        rng: Decides the node's random delays. Tests pass a seeded generator.

    Attributes:
        failure: Completes with the cause when the node must exit or restart.
        directory: The data directory, once it has been opened.
        running: The node, once its loop has been started.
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
        self._owns_process = owns_process
        self._rng = rng or Random()  # noqa: S311  only used for jitter
        self._resources = AsyncExitStack()
        self._supervisor = Supervisor()
        self.failure = self._supervisor.failure
        self.directory: DataDirectory | None = None
        self.running: RunningNode | None = None
        self._was_just_admitted = False  # whether `start` founded or joined the cluster

    async def start(self) -> None:
        """Start the node and return once it serves clients or is quarantined. Call `stop` even if this raises."""
        config = self._config
        supervisor = self._supervisor
        rng = self._rng
        hold = self._resources.enter_async_context  # enters a context, which stays open until `stop` or `crash`

        # Find unusable certificates and ports before anything is written.
        tls = NodeTls(config)
        await check_ports(config)
        await hold(supervisor.running({"certificates": tls.watch()}))
        audit = AuditLog(config.audit_log or config.data_dir / "audit.log")
        self._resources.enter_context(closing(audit))

        # 1. Storage is opened: the acceptor log and the state. This precedes any contact with a peer, because a node
        # with a damaged log may have forgotten its votes, and must not vote again.
        storage = await hold(open_storage(config, self.disk_space, tls, supervisor))
        self.directory = storage.log.directory

        # From here on, health probes are answered. Client calls are refused until the start is complete, with an error
        # that says which step is in progress.
        port = await hold(open_client_port(config, storage, tls, supervisor, owns_process=self._owns_process))

        # 2. The cluster is joined. A new node founds the cluster with its peers, or asks to be added. A restarted node
        # finds its cluster in its log.
        membership = await hold(
            join_cluster(config, storage, port, tls, supervisor, rng=rng, message_filter=self._message_filter)
        )
        self._was_just_admitted = membership.is_new

        # 3. The replica is recovered: Paxos loads its promise and votes from the log, and resumes at the first slot
        #    that the state has not applied. A node that has just joined, or has lost its state, first fetches a
        #    snapshot.
        replica = await hold(recover(config, storage, membership, supervisor, rng))

        # 4. The node runs: its loop drives the replica, which exchanges messages with its peers, votes and may lead.
        # Unless the node was shut down cleanly, this step first verifies the state.
        running = self.running = await hold(
            run_node(config, replica, storage, membership, port, audit=audit, supervisor=supervisor)
        )
        if not storage.is_verified:
            return  # the state is corrupt: the node runs only to raise the CORRUPT alarm, and then restarts

        # 5. Clients are served, once the node has compared its history with its peers' histories. There need not be a
        #    leader yet, because each call can wait for a leader itself.
        await prepare_to_serve(config, running, membership.transport)
        port.frontend.add_methods(running.methods)
        running.serving.set_start_step(None)
        tasks = background_tasks(config, running, storage, membership, tls, audit=audit, fail=supervisor.fail)
        await hold(supervisor.running(tasks))
        logger.info("%s%s", READY_MESSAGE, config.listen_client)

    async def stop(self) -> None:
        """Transfer leadership, drain requests and release all resources. Calling it again does nothing."""
        has_failed = self.failure.done() or self._supervisor.is_crashing
        if self.running is not None and not has_failed:
            self.running.node.set_impairment(Impairment.STOPPING, "it is stopping")
            await self.running.node.wait_for_handover()
        await self._resources.aclose()

    async def crash(self) -> None:
        """Release ports and files, but send and write nothing more, as after SIGKILL."""
        self._supervisor.crash()
        await self._resources.aclose()

    @property
    def has_been_member(self) -> bool:
        """Whether the node has been a member at some time since `start`.

        This is false for a restarted node that only finds out now that it was removed before this start.
        """
        has_seen_leader = self.running is not None and self.running.node.leader_changes > 0
        return self._was_just_admitted or has_seen_leader
