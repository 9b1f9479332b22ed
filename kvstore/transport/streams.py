"""Streams that other nodes have opened here: who may speak, and which of them is heard.

A stream must introduce itself before it is heard. One that is refused gets the reason as its answer; one that sends
what no correct node sends ends with the reason. Of a peer's streams on one lane only the newest is heard, and none of
an older incarnation than the newest: after a restart nothing that the former process sent comes in behind what the new
one says.
"""

import logging
from collections.abc import Callable

from kvproto import paxos_pb2 as pb
from kvproto.status import Code

from kvstore.http2 import CallRefused
from kvstore.paxos.types import NodeId
from kvstore.transport.caller import Reply
from kvstore.transport.codec import PeerMessage, decode_messages
from kvstore.transport.frames import parse_frame
from kvstore.transport.handshake import Handshake, Lane, Refusal, handshake_from_wire
from kvstore.transport.parts import MalformedMessage

__all__ = ["IncomingStream", "Streams"]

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
            raise CallRefused(Code.INVALID_ARGUMENT, str(error)) from error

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
            raise CallRefused(Code.UNAVAILABLE, self._streams.vacancy)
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
