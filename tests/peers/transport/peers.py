"""Test harness for the peer transport: a recording listener, a recording link and a scriptable fake peer.

A *link* is an outbound connection to a peer, which makes the streaming `Link` call. Its `Channel` is a traffic class,
consensus or bulk. `Hello` is the call by which nodes form a new cluster.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any
from unittest.mock import AsyncMock

import grpc
import grpc.aio
from kvproto import paxos_pb2 as pb
from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import PutRequest

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.messages import CatchUp
from kvstore.paxos.types import AcceptorId, Slot
from kvstore.peers.transport.codec import PeerMessage, encode
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.handshake import (
    Channel,
    Handshake,
    HandshakeContext,
    HandshakeRejection,
    handshake_to_wire,
    verify_handshake,
)
from kvstore.peers.transport.identity import PeerCertificateChecker
from kvstore.peers.transport.link import OutboundQueue, PeerLink
from kvstore.peers.transport.listener import PeerListener
from kvstore.peers.transport.wire import GRPC_OPTIONS, LINK_METHOD, SERVICE, encode_frame
from kvstore.replica.messages import Forward
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.waiting import WAIT_S

LISTENER_ID, DIALER_ID, OTHER_PEER_ID = AcceptorId(1), AcceptorId(2), AcceptorId(3)
CLUSTER_ID = b"\xc1" * 8
STORAGE_IDS = {acceptor_id: bytes([acceptor_id]) * 16 for acceptor_id in (LISTENER_ID, DIALER_ID, OTHER_PEER_ID)}
CONFIGURATION = ClusterConfiguration(
    version=LATEST_CLUSTER_VERSION, epoch=1, voters=tuple(STORAGE_IDS), storage_ids=STORAGE_IDS
)


PeerScript = Callable[[Any], Awaitable[None]]


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def numbered_message(number: int) -> CatchUp:
    """Return a small message that carries `number`. Its type does not matter to the transport."""
    return CatchUp(page_start=Slot(number))


def forwarded_put(value: bytes) -> Forward:
    """Return a message that forwards a put of `value`, which sets its size."""
    return Forward(message_id=1, batch=CommandBatch(entries=[Entry(put=PutRequest(value=value))]))


def make_handshake(**changes: Any) -> Handshake:
    """Return the handshake of node 2 dialing node 1, with `changes` applied."""
    handshake = Handshake(
        cluster_id=CLUSTER_ID,
        acceptor_id=DIALER_ID,
        storage_id=STORAGE_IDS[DIALER_ID],
        incarnation=1,
        configuration=CONFIGURATION,
        log_sequence=0,
        to_acceptor_id=LISTENER_ID,
        channel=Channel.CONSENSUS,
    )
    return dataclasses.replace(handshake, **changes)


@dataclass
class Receiver:
    """Node 1's listener and a record of its callbacks."""

    listener: PeerListener = field(init=False)
    messages: list[tuple[AcceptorId, PeerMessage]] = field(default_factory=list)
    batches: int = 0
    handshakes: list[Handshake] = field(default_factory=list)
    lost_peers: list[AcceptorId] = field(default_factory=list)
    incarnations: dict[AcceptorId, int] = field(default_factory=dict)
    last_log_sequences: dict[AcceptorId, int] = field(default_factory=dict)

    def verify(self, handshake: Handshake) -> HandshakeRejection | None:
        return verify_handshake(
            handshake,
            HandshakeContext(
                acceptor_id=LISTENER_ID,
                cluster_id=CLUSTER_ID,
                configuration=CONFIGURATION,
                incarnation_seen=self.incarnations.get(handshake.acceptor_id, 0),
                log_sequence_seen=self.last_log_sequences.get(handshake.acceptor_id, 0),
            ),
        )

    def on_handshake(self, handshake: Handshake) -> None:
        self.handshakes.append(handshake)
        self.incarnations[handshake.acceptor_id] = handshake.incarnation
        self.last_log_sequences[handshake.acceptor_id] = handshake.log_sequence

    def on_messages(self, sender: AcceptorId, messages: list[PeerMessage]) -> None:
        self.batches += 1
        self.messages += [(sender, message) for message in messages]

    def received_numbers(self, sender: AcceptorId = DIALER_ID) -> list[int]:
        return [message.page_start for acceptor_id, message in self.messages if acceptor_id == sender]


async def no_snapshot(_request: object) -> AsyncIterator[bytes]:
    raise AssertionError("unexpected snapshot request")
    yield


@contextlib.asynccontextmanager
async def running_listener(
    *, port: int = 0, is_bootstrapped: bool = True, **options: Any
) -> AsyncIterator[tuple[Receiver, str]]:
    """Start a listener and yield it with its address. Without `is_bootstrapped`, it serves only `Hello`."""
    receiver = Receiver()
    checker_without_peer_addresses = PeerCertificateChecker(initial={}, overrides={})
    receiver.listener = PeerListener(
        acceptor_id=LISTENER_ID,
        incarnation=1,
        start_id=1,
        addresses=[f"127.0.0.1:{port}"],
        tls=options.pop("tls", None),
        certificate_checker=options.pop("certificate_checker", checker_without_peer_addresses),
        verify=receiver.verify,
        confirm=lambda _handshake, rejection: rejection,
        on_unconfirmed=lambda _handshake, _host: None,
        handle_hello=options.pop("handle_hello", lambda _request: pb.HelloReply(node_id=LISTENER_ID)),
        handle_join=options.pop("handle_join", AsyncMock()),
        on_handshake=receiver.on_handshake,
        on_messages=receiver.on_messages,
        on_diverged=lambda _peer, _slot: None,
        heard_from=options.pop("heard_from", lambda _sender, _channel: None),
        on_lost=receiver.lost_peers.append,
        open_snapshot=options.pop("open_snapshot", no_snapshot),
        **options,
    )
    if is_bootstrapped:
        receiver.listener.mark_bootstrapped()
    bound_port = await receiver.listener.start()
    try:
        yield receiver, f"127.0.0.1:{bound_port}"
    finally:
        await receiver.listener.close(grace_s=0)


@dataclass
class Dialer:
    """A link and a record of its callbacks."""

    link: PeerLink = field(init=False)
    handshake: Handshake
    events: list[tuple[str, AcceptorId]] = field(default_factory=list)
    rejections: list[str] = field(default_factory=list)

    def send_numbered_messages(self, *numbers: int) -> None:
        self.link.send([encode(numbered_message(number)) for number in numbers])


@contextlib.asynccontextmanager
async def running_link(
    address: str,
    /,
    *,
    connector: Connector | None = None,
    start: bool = True,
    messages_max: int = 10_000,
    bytes_max: int = 1 << 26,
    **changes: Any,
) -> AsyncIterator[Dialer]:
    """Open a link from node 2 to node 1. Tests may replace the dialer's `handshake` while it runs."""
    dialer = Dialer(make_handshake(**changes))
    channel = dialer.handshake.channel
    dialer.link = PeerLink(
        peer=LISTENER_ID,
        connector=connector or Connector(tls=None),
        address=address,
        channel=channel,
        make_handshake=lambda: dialer.handshake,
        make_refresh=lambda: dialer.handshake,
        queue=OutboundQueue(channel, messages_max=messages_max, bytes_max=bytes_max),
        rng=Random(7),
        on_answer=lambda _acceptor_id, _start_id: None,
        on_up=lambda acceptor_id: dialer.events.append(("up", acceptor_id)),
        on_lost=lambda acceptor_id: dialer.events.append(("lost", acceptor_id)),
        on_rejected=lambda _acceptor_id, rejection: dialer.rejections.append(rejection.reason),
    )
    if start:
        dialer.link.start()
    try:
        yield dialer
    finally:
        await dialer.link.close(grace_s=0)


@contextlib.asynccontextmanager
async def raw_link_call(address: str) -> AsyncIterator[Any]:
    """Open a `Link` call on which the test writes raw frames."""
    async with grpc.aio.insecure_channel(address, options=GRPC_OPTIONS) as channel:
        call = channel.stream_stream(LINK_METHOD)()
        try:
            yield call
        finally:
            call.cancel()


def handshake_frame(*messages: PeerMessage, **changes: Any) -> bytes:
    return encode_frame(map(encode, messages), handshake=handshake_to_wire(make_handshake(**changes)))


async def send_handshake(call: Any, **changes: Any) -> pb.HandshakeReply:
    await call.write(handshake_frame(**changes))
    return pb.HandshakeReply.FromString(await call.read())


async def next_reply(call: Any) -> Any:
    """Return the next message that is not an acknowledgement (an empty message), or EOF."""
    while (raw := await call.read()) == b"":
        pass
    return raw


async def final_status(call: Any) -> tuple[grpc.StatusCode, str]:
    """Wait for the call to end, and return its status code and details."""
    async with asyncio.timeout(WAIT_S):
        with contextlib.suppress(grpc.aio.AioRpcError):
            await next_reply(call)  # the status comes after any unread acknowledgements
        return await call.code(), await call.details()


@contextlib.asynccontextmanager
async def fake_peer(script: PeerScript, method: str = "Link") -> AsyncIterator[str]:
    """Serve the calls of `method` with `script`, and yield the address."""

    async def handle(_requests: Any, context: Any) -> None:
        await script(context)

    server = grpc.aio.server()
    handlers = {method: grpc.stream_stream_rpc_method_handler(handle)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(0)


def handshake_accepted_reply(acceptor_id: int = LISTENER_ID, *, version: int = LATEST_CLUSTER_VERSION) -> bytes:
    reply = pb.HandshakeReply(accepted=True, acceptor_id=acceptor_id, incarnation=1, protocol_version=version)
    return reply.SerializeToString()
