"""The peers' port: other nodes' streams, their greetings before there is a cluster, and snapshots for them.

Nothing that somebody does here harms the node, or others that speak to it.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb
from kvproto.status import Code

from kvstore.http2 import CallRefused, Held
from kvstore.paxos.types import NodeId
from kvstore.sockets import Listener, Spawn, connection_limits
from kvstore.transport import wire
from kvstore.transport.caller import Call, Caller, Reply
from kvstore.transport.codec import PeerMessage
from kvstore.transport.handshake import Handshake, Refusal
from kvstore.transport.snapshots import SnapshotSender, SnapshotSupply
from kvstore.transport.streams import IncomingStream, Streams

__all__ = ["PeerListener"]

logger = logging.getLogger(__name__)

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
        self._held = Held()
        self._callers: set[Caller] = set()
        self._listener = Listener(self._meet, limit=connection_limits().peers, silence_s=wire.SILENCE_S)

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
        await asyncio.gather(*(caller.closed(timeout_s=grace_s) for caller in callers))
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
            raise CallRefused(Code.INVALID_ARGUMENT, "malformed HelloRequest") from error
        self._reply.put(self._answer(request).SerializeToString())
        self._reply.end()

    def half_close(self) -> None:
        """Without a question, there is no answer."""
        self._reply.end(Code.INVALID_ARGUMENT, "no HelloRequest came")

    def ended(self) -> None:
        pass
