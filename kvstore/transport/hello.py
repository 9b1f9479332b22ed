"""Drives a ``Formation``: asks every other node until the outcome is known. All decisions are in there, none here."""

import asyncio
import logging
from random import Random
from typing import Final

import grpc
import grpc.aio
from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb

from kvstore.membership.bootstrap import BootstrapFailure, ClusterBootstrap, ClusterIdentity
from kvstore.paxos.types import NodeId
from kvstore.transport.wire import GRPC_OPTIONS, HELLO_METHOD

__all__ = ["HELLO_TIMEOUT_S", "bootstrap_cluster", "call_hello"]

logger = logging.getLogger(__name__)

_POLL_INTERVAL_S: Final = 0.1
HELLO_TIMEOUT_S: Final = 1.0
_REPORT_INTERVAL_S: Final = 5.0


async def call_hello(address: str, request: pb.HelloRequest) -> pb.HelloReply | None:
    """Call ``Hello`` on a new connection, so that no earlier stalled connection can affect it.

    Returns:
        The reply, or None if no valid one arrived within ``HELLO_TIMEOUT_S``.
    """
    async with grpc.aio.insecure_channel(address, options=GRPC_OPTIONS) as channel:
        hello = channel.unary_unary(HELLO_METHOD, pb.HelloRequest.SerializeToString, None)
        try:
            return pb.HelloReply.FromString(await hello(request, timeout=HELLO_TIMEOUT_S))
        except grpc.aio.AioRpcError as error:
            logger.debug("peer did not answer hello", extra={"address": address, "reason": error.details()})
        except DecodeError as error:
            logger.warning("malformed hello reply; check --peers", extra={"address": address, "reason": error})
    return None


async def bootstrap_cluster(bootstrap: ClusterBootstrap, *, rng: Random) -> ClusterIdentity | BootstrapFailure:
    """Returns when the outcome is known, which needs every initial peer up. Meanwhile, others must get answers."""
    decided = asyncio.Event()
    if bootstrap.outcome is not None:
        return bootstrap.outcome
    loop = asyncio.get_running_loop()
    tasks = [
        loop.create_task(_poll_peer(bootstrap, node_id, address, decided, rng))
        for node_id, address in bootstrap.others.items()
    ]
    tasks.append(loop.create_task(_report_progress(bootstrap)))
    waiter = loop.create_task(decided.wait())
    try:
        # An asker never ends by itself: if one does, it failed, and so must we.
        done, _ = await asyncio.wait([*tasks, waiter], return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        for task in (*tasks, waiter):
            task.cancel()
        await asyncio.gather(*tasks, waiter, return_exceptions=True)
    assert bootstrap.outcome is not None
    return bootstrap.outcome


async def _poll_peer(
    bootstrap: ClusterBootstrap, node_id: NodeId, address: str, decided: asyncio.Event, rng: Random
) -> None:
    while True:
        query = bootstrap.make_query()
        if (reply := await call_hello(address, query.request)) is not None:
            bootstrap.on_reply(node_id, query, reply)
        if bootstrap.outcome is not None:
            decided.set()
        await asyncio.sleep(_POLL_INTERVAL_S * (0.5 + rng.random()))


async def _report_progress(bootstrap: ClusterBootstrap) -> None:
    while True:
        await asyncio.sleep(_REPORT_INTERVAL_S)
        silent = ", ".join(f"{node_id} at {bootstrap.peers[node_id]}" for node_id in bootstrap.waiting_for)
        logger.info("the cluster forms once all initial peers agree; waiting for node %s", silent)
