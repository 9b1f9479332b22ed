"""Streams that other nodes have opened here: who may speak, and which of them is heard.

A stream must introduce itself before it is heard. One that is refused gets the reason as its answer; one that sends
what no correct node sends ends with the reason. Of a peer's streams on one lane only the newest is heard, and none of
an older incarnation than the newest: after a restart nothing that the former process sent comes in behind what the new
one says.

The peers' port: other nodes' streams, their greetings before there is a cluster, and snapshots for them.

Nothing that somebody does here harms the node, or others that speak to it.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb
from kvproto.status import Code

from kvstore.net import Listener, Spawn, connection_limits
from kvstore.net.http2 import BufferQuota, CallRejected
from kvstore.paxos.types import NodeId
from kvstore.transport import wire
from kvstore.transport.codec import PeerMessage, decode_messages
from kvstore.transport.handshake import Channel, Handshake, HandshakeRejection, handshake_from_wire
from kvstore.transport.inbound import CallHandler, InboundConnection, ReplyStream
from kvstore.transport.snapshots import SnapshotProvider, SnapshotSender
from kvstore.transport.wire import MalformedMessage, parse_frame

__all__ = ["PeerListener", "_LinkHandler", "_StreamRegistry"]

logger = logging.getLogger(__name__)


class _StreamRegistry:
    """The callbacks run in the loop and must not raise; ``PeerListener`` says what they are."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        incarnation: int,
        verify: Callable[[Handshake], HandshakeRejection | None],
        on_handshake: Callable[[Handshake], None],
        on_messages: Callable[[NodeId, list[PeerMessage]], None],
        on_lost: Callable[[NodeId], None],
    ) -> None:
        self.is_open = False
        """This node belongs to a cluster."""
        self.on_handshake = on_handshake
        self.on_messages = on_messages
        self._verify = verify
        self._node_id = node_id
        self._incarnation = incarnation
        self._on_lost = on_lost
        self._active: dict[tuple[NodeId, Channel], _LinkHandler] = {}
        self._closing = False

    def close(self) -> None:
        self._closing = True
        for stream in list(self._active.values()):
            stream.reply.end(Code.ABORTED, "this node shuts down")

    def refusal(self, handshake: Handshake) -> HandshakeRejection | None:
        """Why nothing is done for who comes with this, None where he is welcome."""
        if self._closing:
            return HandshakeRejection("this node shuts down")
        return self._verify(handshake) if self.is_open else HandshakeRejection(self.vacancy)

    @property
    def vacancy(self) -> str:
        return f"node {self._node_id} belongs to no cluster yet"

    def register(self, stream: "_LinkHandler", handshake: Handshake) -> None:
        """From now on it is heard, and not those that it replaces."""
        for channel in Channel:
            other = self._active.get((handshake.node_id, channel))
            if other is None:
                continue
            assert other.last_handshake is not None, "who is heard was introduced"
            if channel is handshake.channel or other.last_handshake.incarnation < handshake.incarnation:
                del self._active[handshake.node_id, channel]
                other.reply.end(Code.ABORTED, f"replaced by a newer stream, of incarnation {handshake.incarnation}")
        self._active[handshake.node_id, handshake.channel] = stream

    def unregister(self, stream: "_LinkHandler", handshake: Handshake) -> None:
        key = (handshake.node_id, handshake.channel)
        if self._active.get(key) is not stream:
            return  # replaced: the peer is still there
        del self._active[key]
        if handshake.channel is Channel.PROTOCOL and not self._closing:
            self._on_lost(handshake.node_id)

    def encode_reply(self, rejection: HandshakeRejection | None) -> bytes:
        """To a handshake that is accepted, or ``refused``."""
        return pb.HandshakeReply(
            accepted=rejection is None,
            reason="" if rejection is None else rejection.reason,
            node_id=self._node_id,
            incarnation=self._incarnation,
            log_sequence_seen=0 if rejection is None else rejection.log_sequence_seen,
            incarnation_seen=0 if rejection is None else rejection.incarnation_seen,
            cluster_id=b"" if rejection is None else rejection.cluster_id,
        ).SerializeToString()


class _LinkHandler:
    """One of them, from its handshake on."""

    def __init__(self, streams: _StreamRegistry, reply: ReplyStream) -> None:
        self.reply = reply
        self.last_handshake: Handshake | None = None
        """As it was last told."""
        self._streams = streams

    def on_message(self, message: bytes) -> None:
        try:
            if self.last_handshake is None:
                self._on_first_frame(parse_frame(message))
            else:
                self._on_frame(self.last_handshake, parse_frame(message))
        except MalformedMessage as error:
            who = "somebody" if self.last_handshake is None else f"node {self.last_handshake.node_id}"
            logger.error("closes the stream of %s at %s: %.1000s", who, self.reply.connection, error)
            raise CallRejected(Code.INVALID_ARGUMENT, str(error)) from error

    def on_half_close(self) -> None:
        self.reply.end()

    def on_end(self) -> None:
        if self.last_handshake is not None:
            self._streams.unregister(self, self.last_handshake)

    def _on_first_frame(self, frame: pb.Frame) -> None:
        handshake = handshake_from_wire(frame)
        if frame.messages:
            raise MalformedMessage(f"{len(frame.messages)} messages came with the handshake, before it was accepted")
        if not self._streams.is_open:
            raise CallRejected(Code.UNAVAILABLE, self._streams.vacancy)
        rejection = self._streams.refusal(handshake)
        if rejection is not None:
            logger.warning(
                "refuses a %s stream of %s: %s", handshake.channel.value, self.reply.connection, rejection.reason
            )
            self.reply.send_nowait(self._streams.encode_reply(rejection))
            self.reply.end()
            return
        self.last_handshake = handshake
        self._streams.register(self, handshake)
        self.reply.connection.disable_flood_protection()
        self.reply.send_nowait(self._streams.encode_reply(None))
        self.reply.start_acknowledging()
        self._streams.on_handshake(handshake)

    def _on_frame(self, last_handshake: Handshake, frame: pb.Frame) -> None:
        messages = decode_messages(frame)
        if frame.HasField("handshake"):
            self._refresh_handshake(last_handshake, handshake_from_wire(frame))
        if messages:
            self._streams.on_messages(last_handshake.node_id, messages)

    def _refresh_handshake(self, previous: Handshake, handshake: Handshake) -> None:
        for field in (
            "protocol_version",
            "cluster_id",
            "node_id",
            "storage_id",
            "incarnation",
            "to_node_id",
            "channel",
        ):
            was, now = getattr(previous, field), getattr(handshake, field)
            if was != now:
                raise MalformedMessage(
                    f"a stream that began with {field} {_format_field(was)} goes on with {_format_field(now)}"
                )
        if handshake.log_sequence < previous.log_sequence:
            raise MalformedMessage(f"its log went back from {previous.log_sequence} to {handshake.log_sequence} (L11)")
        self.last_handshake = handshake
        self._streams.on_handshake(handshake)


def _format_field(value: object) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)


_HANDSHAKE_TIMEOUT_S: Final = 5.0


class PeerListener:
    """The callbacks run in the loop and must not raise.

    ``verify`` says why a handshake is refused, None where it is accepted. ``on_introduced`` gets every accepted
    handshake, and again each that a stream repeats because its log grew. ``on_lost`` tells that a protocol stream ended
    without another taking its place.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        incarnation: int,
        address: str,
        verify: Callable[[Handshake], HandshakeRejection | None],
        handle_hello: Callable[[pb.HelloRequest], pb.HelloReply],
        on_handshake: Callable[[Handshake], None],
        on_messages: Callable[[NodeId, list[PeerMessage]], None],
        on_lost: Callable[[NodeId], None],
        open_snapshot: SnapshotProvider,
        handshake_timeout_s: float = _HANDSHAKE_TIMEOUT_S,
    ) -> None:
        self._address = address
        self._handle_hello = handle_hello
        self._handshake_timeout_s = handshake_timeout_s
        self._streams = _StreamRegistry(
            node_id=node_id,
            incarnation=incarnation,
            verify=verify,
            on_handshake=on_handshake,
            on_messages=on_messages,
            on_lost=on_lost,
        )
        self._snapshots = SnapshotSender(open_snapshot, verify=self._streams.refusal)
        self._buffers = BufferQuota()
        self._connections: set[InboundConnection] = set()
        self._listener = Listener(self._accept, limit=connection_limits().peers, tcp_timeout_s=wire.IDLE_TIMEOUT_S)

    async def start(self, spawn: Spawn = asyncio.create_task) -> int:
        """Binds the port and returns it. OSError where it cannot be had."""
        try:
            port = self._listener.listen(self._address)
        except OSError as error:
            raise OSError(f"cannot listen for peers on {self._address}: {error}") from error
        self._listener.start(spawn)
        return port

    def accept_streams(self) -> None:
        """From now on; before, this node belongs to no cluster, and whoever dials comes again."""
        self._streams.is_open = True

    async def close(self, grace_s: float) -> None:
        """Whoever speaks is told why, and has ``grace_s`` to hear it."""
        self._streams.close()
        await self._listener.close()
        connections = list(self._connections)
        for connection in connections:
            connection.close()
        await asyncio.gather(*(connection.wait_closed(timeout_s=grace_s) for connection in connections))
        await self._snapshots.close()

    def _accept(self, release: Callable[[], None]) -> InboundConnection:
        def on_closed(connection: InboundConnection) -> None:
            self._connections.discard(connection)
            release()

        connection = InboundConnection(
            self._open_call, buffers=self._buffers, handshake_timeout_s=self._handshake_timeout_s, on_closed=on_closed
        )
        self._connections.add(connection)
        return connection

    def _open_call(self, path: str, reply: ReplyStream) -> CallHandler | None:
        match path:
            case wire.LINK_METHOD:
                return _LinkHandler(self._streams, reply)
            case wire.HELLO_METHOD:
                return _HelloHandler(self._handle_hello, reply)
            case wire.SNAPSHOT_METHOD:
                return self._snapshots.open(reply)
            case _:
                return None


class _HelloHandler:
    """A question of one message, answered by one."""

    def __init__(self, handle: Callable[[pb.HelloRequest], pb.HelloReply], reply: ReplyStream) -> None:
        self._handle = handle
        self._reply = reply

    def on_message(self, message: bytes) -> None:
        try:
            request = pb.HelloRequest.FromString(message)
        except DecodeError as error:
            logger.warning("%s says hello in %d bytes that are no request", self._reply.connection, len(message))
            raise CallRejected(Code.INVALID_ARGUMENT, "malformed HelloRequest") from error
        self._reply.send_nowait(self._handle(request).SerializeToString())
        self._reply.end()

    def on_half_close(self) -> None:
        """Without a question, there is no answer."""
        self._reply.end(Code.INVALID_ARGUMENT, "no HelloRequest came")

    def on_end(self) -> None:
        pass
