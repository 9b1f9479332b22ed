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
from kvstore.transport.handshake import Handshake, Lane, Refusal, handshake_from_wire
from kvstore.transport.inbound import Call, Caller, Reply
from kvstore.transport.snapshots import SnapshotSender, SnapshotSupply
from kvstore.transport.wire import MalformedMessage, parse_frame

__all__ = ["IncomingStream", "PeerListener", "Streams"]

logger = logging.getLogger(__name__)


class Streams:
    """The callbacks run in the loop and must not raise; ``PeerListener`` says what they are."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        incarnation: int,
        verify: Callable[[Handshake], Refusal | None],
        on_introduced: Callable[[Handshake], None],
        on_messages: Callable[[NodeId, list[PeerMessage]], None],
        on_lost: Callable[[NodeId], None],
    ) -> None:
        self.is_open = False
        """This node belongs to a cluster."""
        self.on_introduced = on_introduced
        self.on_messages = on_messages
        self._verify = verify
        self._node_id = node_id
        self._incarnation = incarnation
        self._on_lost = on_lost
        self._heard: dict[tuple[NodeId, Lane], IncomingStream] = {}
        self._closing = False

    def close(self) -> None:
        self._closing = True
        for stream in list(self._heard.values()):
            stream.reply.end(Code.ABORTED, "this node shuts down")

    def refusal(self, handshake: Handshake) -> Refusal | None:
        """Why nothing is done for who comes with this, None where he is welcome."""
        if self._closing:
            return Refusal("this node shuts down")
        return self._verify(handshake) if self.is_open else Refusal(self.vacancy)

    @property
    def vacancy(self) -> str:
        return f"node {self._node_id} belongs to no cluster yet"

    def enter(self, stream: "IncomingStream", handshake: Handshake) -> None:
        """From now on it is heard, and not those that it replaces."""
        for lane in Lane:
            other = self._heard.get((handshake.node_id, lane))
            if other is None:
                continue
            assert other.introduced is not None, "who is heard was introduced"
            if lane is handshake.lane or other.introduced.incarnation < handshake.incarnation:
                del self._heard[handshake.node_id, lane]
                other.reply.end(Code.ABORTED, f"replaced by a newer stream, of incarnation {handshake.incarnation}")
        self._heard[handshake.node_id, handshake.lane] = stream

    def leave(self, stream: "IncomingStream", handshake: Handshake) -> None:
        key = (handshake.node_id, handshake.lane)
        if self._heard.get(key) is not stream:
            return  # replaced: the peer is still there
        del self._heard[key]
        if handshake.lane is Lane.PROTOCOL and not self._closing:
            self._on_lost(handshake.node_id)

    def answer(self, refused: Refusal | None) -> bytes:
        """To a handshake that is accepted, or ``refused``."""
        return pb.HandshakeReply(
            accepted=refused is None,
            reason="" if refused is None else refused.reason,
            node_id=self._node_id,
            incarnation=self._incarnation,
            log_sequence_seen=0 if refused is None else refused.log_sequence_seen,
            incarnation_seen=0 if refused is None else refused.incarnation_seen,
            cluster_id=b"" if refused is None else refused.cluster_id,
        ).SerializeToString()


class IncomingStream:
    """One of them, from its handshake on."""

    def __init__(self, streams: Streams, reply: Reply) -> None:
        self.reply = reply
        self.introduced: Handshake | None = None
        """As it was last told."""
        self._streams = streams

    def take(self, message: bytes) -> None:
        try:
            if self.introduced is None:
                self._introduce(parse_frame(message))
            else:
                self._hear(self.introduced, parse_frame(message))
        except MalformedMessage as error:
            who = "somebody" if self.introduced is None else f"node {self.introduced.node_id}"
            logger.error("closes the stream of %s at %s: %.1000s", who, self.reply.caller, error)
            raise CallRejected(Code.INVALID_ARGUMENT, str(error)) from error

    def half_close(self) -> None:
        self.reply.end()

    def ended(self) -> None:
        if self.introduced is not None:
            self._streams.leave(self, self.introduced)

    def _introduce(self, frame: pb.Frame) -> None:
        handshake = handshake_from_wire(frame)
        if frame.messages:
            raise MalformedMessage(f"{len(frame.messages)} messages came with the handshake, before it was accepted")
        if not self._streams.is_open:
            raise CallRejected(Code.UNAVAILABLE, self._streams.vacancy)
        refused = self._streams.refusal(handshake)
        if refused is not None:
            logger.warning("refuses a %s stream of %s: %s", handshake.lane.value, self.reply.caller, refused.reason)
            self.reply.put(self._streams.answer(refused))
            self.reply.end()
            return
        self.introduced = handshake
        self._streams.enter(self, handshake)
        self.reply.caller.trust()
        self.reply.put(self._streams.answer(None))
        self.reply.start_acknowledging()
        self._streams.on_introduced(handshake)

    def _hear(self, introduced: Handshake, frame: pb.Frame) -> None:
        messages = decode_messages(frame)
        if frame.HasField("handshake"):
            self._reintroduce(introduced, handshake_from_wire(frame))
        if messages:
            self._streams.on_messages(introduced.node_id, messages)

    def _reintroduce(self, before: Handshake, handshake: Handshake) -> None:
        for field in ("protocol_version", "cluster_id", "node_id", "birth_id", "incarnation", "to_node_id", "lane"):
            was, now = getattr(before, field), getattr(handshake, field)
            if was != now:
                raise MalformedMessage(f"a stream that began with {field} {_shown(was)} goes on with {_shown(now)}")
        if handshake.log_sequence < before.log_sequence:
            raise MalformedMessage(f"its log went back from {before.log_sequence} to {handshake.log_sequence} (L11)")
        self.introduced = handshake
        self._streams.on_introduced(handshake)


def _shown(value: object) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)


_INTRODUCTION_TIMEOUT_S: Final = 5.0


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
        verify: Callable[[Handshake], Refusal | None],
        answer_hello: Callable[[pb.HelloRequest], pb.HelloReply],
        on_introduced: Callable[[Handshake], None],
        on_messages: Callable[[NodeId, list[PeerMessage]], None],
        on_lost: Callable[[NodeId], None],
        supply_snapshot: SnapshotSupply,
        introduction_timeout_s: float = _INTRODUCTION_TIMEOUT_S,
    ) -> None:
        self._address = address
        self._answer_hello = answer_hello
        self._introduction_timeout_s = introduction_timeout_s
        self._streams = Streams(
            node_id=node_id,
            incarnation=incarnation,
            verify=verify,
            on_introduced=on_introduced,
            on_messages=on_messages,
            on_lost=on_lost,
        )
        self._snapshots = SnapshotSender(supply_snapshot, verify=self._streams.refusal)
        self._held = BufferQuota()
        self._callers: set[Caller] = set()
        self._listener = Listener(self._meet, limit=connection_limits().peers, tcp_timeout_s=wire.SILENCE_S)

    async def start(self, spawn: Spawn = asyncio.create_task) -> int:
        """Binds the port and returns it. OSError where it cannot be had."""
        try:
            port = self._listener.listen(self._address)
        except OSError as error:
            raise OSError(f"cannot listen for peers on {self._address}: {error}") from error
        self._listener.start(spawn)
        return port

    def take_streams(self) -> None:
        """From now on; before, this node belongs to no cluster, and whoever dials comes again."""
        self._streams.is_open = True

    async def close(self, grace_s: float) -> None:
        """Whoever speaks is told why, and has ``grace_s`` to hear it."""
        self._streams.close()
        await self._listener.close()
        callers = list(self._callers)
        for caller in callers:
            caller.close()
        await asyncio.gather(*(caller.wait_closed(timeout_s=grace_s) for caller in callers))
        await self._snapshots.close()

    def _meet(self, release: Callable[[], None]) -> Caller:
        def gone(caller: Caller) -> None:
            self._callers.discard(caller)
            release()

        caller = Caller(self._open, held=self._held, introduction_timeout_s=self._introduction_timeout_s, gone=gone)
        self._callers.add(caller)
        return caller

    def _open(self, path: str, reply: Reply) -> Call | None:
        match path:
            case wire.LINK_METHOD:
                return IncomingStream(self._streams, reply)
            case wire.HELLO_METHOD:
                return _Hello(self._answer_hello, reply)
            case wire.SNAPSHOT_METHOD:
                return self._snapshots.open(reply)
            case _:
                return None


class _Hello:
    """A question of one message, answered by one."""

    def __init__(self, answer: Callable[[pb.HelloRequest], pb.HelloReply], reply: Reply) -> None:
        self._answer = answer
        self._reply = reply

    def take(self, message: bytes) -> None:
        try:
            request = pb.HelloRequest.FromString(message)
        except DecodeError as error:
            logger.warning("%s says hello in %d bytes that are no request", self._reply.caller, len(message))
            raise CallRejected(Code.INVALID_ARGUMENT, "malformed HelloRequest") from error
        self._reply.put(self._answer(request).SerializeToString())
        self._reply.end()

    def half_close(self) -> None:
        """Without a question, there is no answer."""
        self._reply.end(Code.INVALID_ARGUMENT, "no HelloRequest came")

    def ended(self) -> None:
        pass
