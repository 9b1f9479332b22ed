"""Handles the events that the peer transport reports to a running node.

Messages go to the `NodeLoop`, and snapshot and join requests to the `Node`. A peer's handshake may also reveal that
this node's data is unusable: its history has diverged, its log has lost records, or it belongs to another cluster. In
the first two cases, the data directory is marked so that the next start knows of the problem.
"""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator
from functools import partial

from kvproto import paxos_pb2 as pb

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.errors import LogRollbackDetected
from kvstore.api import ApiError
from kvstore.api.auth.audit import AuditLog
from kvstore.net.http2 import CallRejected
from kvstore.net.tls import Certificate
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import AcceptorId, node_id_of
from kvstore.peers.bootstrap.divergence import Divergence
from kvstore.peers.bootstrap.join import check_newcomer, make_join_reply, member_to_call_back, parse_join_request
from kvstore.peers.transport.codec import PeerMessage
from kvstore.peers.transport.handshake import Channel
from kvstore.peers.transport.host_monitor import HostMonitor
from kvstore.peers.transport.transport import PeerHandler, PeerTransport
from kvstore.recovery.markers import mark_diverged, mark_log_rolled_back
from kvstore.replica.membership.changes import ChangeOutcome, Refusal, RefusalReason
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.node.loop import NodeLoop
from kvstore.server.node.node import Node
from kvstore.server.node.serving import Serving
from kvstore.server.startup.refusals import ClusterMismatch
from kvstore.server.supervisor import Supervisor

logger = logging.getLogger(__name__)


class PeerEvents(PeerHandler):
    """Implements `PeerHandler`, which documents the methods.

    `divergence` tracks which peers share this node's timeline. `serving` decides whether clients are served, and is
    updated after every change to `divergence`.
    """

    def __init__(
        self,
        node: Node,
        node_loop: NodeLoop,
        log: SqliteAcceptorLog,
        divergence: Divergence,
        serving: Serving,
        *,
        transport: PeerTransport,
        audit: AuditLog,
        supervisor: Supervisor,
    ) -> None:
        self._node = node
        self._node_loop = node_loop
        self._log = log
        self._data_dir = log.directory.path
        self._divergence = divergence
        self._serving = serving
        self._transport = transport
        self._audit = audit
        self._supervisor = supervisor

    async def handle_join(self, request: pb.JoinRequest, certificate: Certificate | None) -> pb.JoinReply:
        cluster = self._log.cluster_info
        assert cluster is not None, "a node that runs has a cluster"
        join_or_reply = parse_join_request(request, cluster)
        if isinstance(join_or_reply, pb.JoinReply):  # The request is invalid, or only asks for the member list.
            return join_or_reply
        if (refusal := await self._call_back(request)) is not None:
            return make_join_reply(cluster, ChangeOutcome(self._node.configuration(), refusal))

        try:
            outcome = await self._node.change_members(join_or_reply)
        except ApiError as error:
            raise CallRejected(error.code, error.message) from error
        if outcome.refusal is None:
            common_name = certificate.common_name if certificate else ""
            self._audit.record(
                "admin",
                method="Join",
                outcome="ok",
                node=str(join_or_reply.node_id),
                address=join_or_reply.address,
                certificate=common_name,
            )
        return make_join_reply(cluster, outcome)

    async def _call_back(self, request: pb.JoinRequest) -> Refusal | None:
        """Verify a join request that would change an existing member's storage id or address.

        The sender is verified by calling the member's listed address. Return None if the process that sent the request
        answers there, or if `member_to_call_back` says that no call is needed. Otherwise return a refusal.
        """
        member = member_to_call_back(request, self._node.configuration())
        if member is None:
            return None
        node_id = node_id_of(member)
        address = self._transport.address_of(member)
        origin = request.join.address
        refusal = check_newcomer(request, await self._transport.identify(member), address)
        if refusal is None:
            return None

        # STILL_ALIVE means that the member to be replaced is running. That refusal is final, so log it now. After any
        # other refusal the requesting node retries, so only record the attempt. `warn_of_copies` logs a warning if the
        # attempts continue.
        if refusal.reason is RefusalReason.STILL_ALIVE:
            fields = {"peer": node_id, "address": address, "caller": origin}
            logger.warning("refused to replace a running member by another node", extra=fields)
        else:
            callers = self._transport.unconfirmed_callers
            callers.add(request.start_id, node_id, address=address, origin=origin, now=time.monotonic())
        return refusal

    def open_snapshot(self, request: pb.SnapshotRequest) -> AsyncGenerator[bytes, None]:
        return self._node.snapshots.stream(request)

    def on_configuration(self, configuration: ClusterConfiguration) -> None:
        if configuration.epoch > self._node.configuration().epoch:
            self._node.inbox.post(lambda _now: self._node.replica.membership.learn(configuration))

    def on_messages(self, sender: AcceptorId, messages: list[PeerMessage]) -> None:
        self._node_loop.receive(sender, messages)

    def heard_from(self, sender: AcceptorId, channel: Channel) -> None:
        self._node.inbox.post(partial(self._node.replica.heard_from, sender, is_bulk=channel is Channel.BULK))

    def on_link_up(self, peer: AcceptorId) -> None:
        self._node.link_up(peer)
        self._divergence.on_link_up(peer)
        self._serving.update()

    def on_link_lost(self, peer: AcceptorId) -> None:
        self._node.link_lost(peer)
        self._divergence.on_link_lost(peer)
        self._serving.update()

    def on_diverged(self, peer: AcceptorId, slot: int) -> None:
        self._divergence.on_diverged(peer, slot)
        self._serving.update()
        if peer == self._node.replica.status().leader:
            # The leader's history differs from this node's. A waiting read may have got its read index from that
            # leader, and the index means nothing in this node's log. So fail all calls in progress.
            self._serving.frontend.end_calls()

        is_outvoted = self._divergence.is_outvoted(self._node.configuration())
        if is_outvoted and not self._supervisor.failure.done():
            error = mark_diverged(self._data_dir, self._divergence.describe())
            self._supervisor.fail(error)

    def on_stale_incarnation(self, reason: str) -> None:
        # A peer has seen a later start of this node, so this data directory is an old copy, or the node is running
        # twice. Mark the log, so that the next start resets it. Do not restart now: if the node is running twice, the
        # two processes would keep restarting and taking the membership from each other.
        mark_log_rolled_back(self._data_dir, reason)

    def on_log_rollback(self, reason: str) -> None:
        self._supervisor.fail(LogRollbackDetected(reason))  # the process restarts, with an empty log
        mark_log_rolled_back(self._data_dir, reason)

    def on_wrong_cluster(self, reason: str) -> None:
        self._supervisor.fail(ClusterMismatch(reason))


async def monitor_leader_host(config: ServerConfig, node: Node, transport: PeerTransport) -> None:
    """Tell the replica when the leader's host stops answering, until cancelled."""

    def on_vanished(peer: AcceptorId) -> None:
        logger.warning("the leader's host does not answer", extra={"leader": node_id_of(peer)})
        node.inbox.post(partial(node.replica.host_vanished, peer))

    monitor = HostMonitor(
        heartbeat_s=config.heartbeat_ms / 1000,
        election_timeout_s=config.election_timeout_ms / 1000,
        traffic=transport.traffic,
        send_probe=transport.send_probe,
        on_vanished=on_vanished,
    )
    while True:
        await asyncio.sleep(monitor.interval_s)
        monitor.poll(node.replica.leader)
