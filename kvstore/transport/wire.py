"""The peer protocol's method paths, limits and framing, and the client side of its unary calls."""

import logging
from collections.abc import Iterable
from typing import Any, Final, TypeVar

import grpc.aio
from google.protobuf.message import DecodeError, Message
from kvproto import paxos_pb2 as pb

logger = logging.getLogger(__name__)

ReplyT = TypeVar("ReplyT", bound=Message)

SERVICE: Final = "kvstore.paxos.v1.Peer"
LINK_METHOD: Final = f"/{SERVICE}/Link"
HELLO_METHOD: Final = f"/{SERVICE}/Hello"
JOIN_METHOD: Final = f"/{SERVICE}/Join"
SNAPSHOT_METHOD: Final = f"/{SERVICE}/Snapshot"

EOF: Final[Any] = grpc.aio.EOF  # type: ignore[attr-defined]  # the stubs lack it

FRAME_BYTES_MAX: Final = 64 << 20
"""Size limit of a frame, and therefore of a message."""

IDLE_TIMEOUT_S: Final = 8
"""A connection is closed after this much silence even if nothing shows that a new one would work."""

KEEPALIVE_S: Final = 0.2
"""Interval of keepalives. gRPC's own pings are not used: they queue behind data, and so time out on a slow link."""

GRPC_OPTIONS: Final = (
    ("grpc.max_receive_message_length", FRAME_BYTES_MAX),
    ("grpc.max_send_message_length", FRAME_BYTES_MAX),
    # Otherwise gRPC shares one TCP connection per address, and bulk traffic delays heartbeats.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
)
NUMBER_MAX: Final = 2**63 - 1
"""Limit of slots, rounds and epochs, which are stored as signed SQLite integers."""

HELLO_TIMEOUT_S: Final = 1.0
_MESSAGES_TAG: Final = bytes([pb.Frame.MESSAGES_FIELD_NUMBER << 3 | 2])  # wire type 2: length-delimited


class MalformedMessage(Exception):
    """A peer sent data that violates the protocol."""


def encode_frame(encoded: Iterable[bytes], *, handshake: pb.Handshake | None = None) -> bytes:
    """Build a serialized `Frame` by concatenating results of `codec.encode`, so that a broadcast is encoded once."""
    parts = [] if handshake is None else [pb.Frame(handshake=handshake).SerializeToString()]
    for message in encoded:
        parts += (_MESSAGES_TAG, _varint(len(message)), message)
    return b"".join(parts)


def parse_frame(raw: bytes) -> pb.Frame:
    """Parse a frame without validating its messages. Raises `MalformedMessage`."""
    try:
        return pb.Frame.FromString(raw)
    except DecodeError as error:
        raise MalformedMessage(f"cannot parse a frame of {len(raw)} bytes: {error}") from error


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


async def call_hello(address: str, request: pb.HelloRequest) -> pb.HelloReply | None:
    """Call `Hello`. Return None if no valid reply arrives within `HELLO_TIMEOUT_S`."""
    return await call_unary(address, HELLO_METHOD, request, pb.HelloReply, timeout_s=HELLO_TIMEOUT_S)


async def call_unary(
    address: str, method: str, request: Message, reply_class: type[ReplyT], *, timeout_s: float
) -> ReplyT | None:
    """Call a gRPC method on a new connection, so that no earlier stalled connection can affect it.

    Returns:
        The reply, or None if no valid one arrived in time.
    """
    fields = {"address": address, "method": method}
    async with grpc.aio.insecure_channel(address, options=GRPC_OPTIONS) as channel:
        call: Any = channel.unary_unary(method, None, None)
        try:
            return reply_class.FromString(await call(request.SerializeToString(), timeout=timeout_s))
        except grpc.aio.AioRpcError as error:
            logger.debug("peer did not answer", extra={**fields, "reason": error.details()})
        except DecodeError as error:
            logger.warning("malformed reply; check the address", extra={**fields, "reason": error})
    return None
