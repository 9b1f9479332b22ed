"""Background tasks that keep a node's name and addresses current in the member list, and warn if they are wrong."""

import asyncio
import contextlib
import logging
from typing import Final

from kvproto.command_pb2 import Entry, PublishMember

from kvstore.api import ApiError
from kvstore.net import is_wildcard
from kvstore.paxos.types import AcceptorId, node_id_of
from kvstore.peers.transport.transport import PeerTransport
from kvstore.replica.membership.changes import UpdateMember
from kvstore.server.addresses import DEFAULT_PEER
from kvstore.server.config import ServerConfig
from kvstore.server.node import Node
from kvstore.system.node_output import JOINED_MESSAGE

logger = logging.getLogger(__name__)

_PUBLISH_RETRY_S: Final = 0.5
_REACHABILITY_CHECK_S: Final = 2.0
_PROMOTION_POLL_S: Final = 0.05
_WAITING_REPORT_S: Final = 5.0


async def announce_ready(config: ServerConfig, node: Node, acceptor_id: AcceptorId) -> None:
    """Log that the node is ready once the member list shows its name and URLs, as etcd does, or else why it is not."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def is_joining() -> bool:  # such a member is listed without a name
        return acceptor_id in node.configuration().promoting or acceptor_id in node.status().pending_voters

    def report() -> None:
        nonlocal timer
        status = node.status()
        fields = {
            "reason": "waiting for a quorum to elect a leader" if status.leader is None else "catching up",
            "voters": sorted(map(node_id_of, node.configuration().voters)),
            "connected": sorted(node_id_of(AcceptorId(peer)) for peer in status.connected),
        }
        logger.info("not ready", extra=fields)
        timer = loop.call_later(_WAITING_REPORT_S, report)

    timer = loop.call_later(_WAITING_REPORT_S, report)
    try:
        await publish_member(config, node)
        while is_joining():  # noqa: ASYNC110 - no event marks the slot at which a promotion takes effect
            await asyncio.sleep(_PROMOTION_POLL_S)
    finally:
        timer.cancel()
    logger.info("%s on %s", JOINED_MESSAGE, config.listen_client)


async def publish_member(config: ServerConfig, node: Node) -> None:
    """Replicate this node's name and URLs, retrying until the member list has them."""
    member = PublishMember(
        node_id=config.node_id,
        name=config.name or f"node{config.node_id}",
        client_urls=config.advertise_client.split(","),
        peer_urls=[f"{config.peer_scheme}://{config.advertise_peer}"],
    )
    while True:
        try:
            await node.wait_for_read_index()  # so that the local member list is up to date
            if member in node.store.members.all():
                return
            await node.write_all([Entry(publish_member=member)])
        except ApiError as error:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise  # a write that is cancelled before it was proposed raises ApiError, not CancelledError
            logger.debug("publishing member attributes failed; will retry", extra={"reason": error})
            await asyncio.sleep(_PUBLISH_RETRY_S)


async def publish_peer_address(config: ServerConfig, node: Node, acceptor_id: AcceptorId) -> None:
    """Update this node's peer address in the member list if `config` asks for that, retrying on failure.

    `acceptor_id` identifies this node in the member list, which `node.configuration()` returns.
    """
    address, is_wildcard_host = str(config.advertise_peer), is_wildcard(config.peers[config.node_id].host)
    # Update the address if --advertise-peer or --peer-addresses sets it. Also do so if this node is the only member
    # and nodes that join later could not dial it: it has a wildcard host, or it started on the default address.
    addresses = list(node.configuration().addresses.values())
    should_update = config.node_id in config.peer_addresses or (
        len(addresses) == 1 and (is_wildcard_host or addresses == [str(DEFAULT_PEER)])
    )
    while (listed := node.configuration().addresses.get(acceptor_id, address)) != address:
        if not should_update:
            if config.peer_listeners and not is_wildcard_host and listed not in map(str, config.peer_listeners):
                fields = {"address": listed, "listen_peer": config.listen_peer}
                logger.warning("peers dial this node at another address; --advertise-peer changes it", extra=fields)
            return
        with contextlib.suppress(ApiError):
            refusal = (await node.change_members(UpdateMember(config.node_id, address))).refusal
            if refusal is None:
                logger.info("updated this node's peer address", extra={"address": address, "previous": listed})
                return
            logger.warning("cannot update this node's peer address; will retry", extra={"reason": refusal.message})
        await asyncio.sleep(_PUBLISH_RETRY_S)


async def warn_while_unreachable(config: ServerConfig, transport: PeerTransport) -> None:
    """Log a warning for as long as peers accept this node's connections, but do not connect back."""
    while True:
        was_unreachable = transport.is_unreachable
        await asyncio.sleep(_REACHABILITY_CHECK_S)
        if was_unreachable and transport.is_unreachable:
            fields = {"address": config.advertise_peer, "listen_peer": config.listen_peer}
            logger.warning("peers cannot reach this node; check --advertise-peer and firewalls", extra=fields)
