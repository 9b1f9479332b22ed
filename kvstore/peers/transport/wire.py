"""The peer protocol's method paths, limits and framing.

Nodes exchange messages on `Link` streams, and identify each other with the unary `Hello` call.
A *frame* here is one gRPC message of the `Link` stream, holding a batch of peer messages. It is not an HTTP/2 frame.
"""

from collections.abc import Iterable
from typing import Any, Final

import grpc.aio
from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb

from kvstore.system.varint import VARINTS

_PEER: Final = pb.DESCRIPTOR.services_by_name["Peer"]
_PATHS: Final = {method.name: f"/{_PEER.full_name}/{method.name}" for method in _PEER.methods}
SERVICE: Final = _PEER.full_name
LINK_METHOD: Final = _PATHS["Link"]
HELLO_METHOD: Final = _PATHS["Hello"]
JOIN_METHOD: Final = _PATHS["Join"]
SNAPSHOT_METHOD: Final = _PATHS["Snapshot"]

EOF: Final[Any] = grpc.aio.EOF  # type: ignore[attr-defined]  # the stubs lack it

FRAME_BYTES_MAX: Final = 64 << 20
"""Size limit of a frame, and therefore of a message."""

IDLE_TIMEOUT_S: Final = 8
"""How long a silent connection is kept.

A silent `Link` stream is closed sooner if the peer answers `Hello` on a new connection, because that shows that only
the old connection has stalled (see `watchdog`).

The constant is also the time limit for connecting and making one call, which together take up to four round trips.
"""

KEEPALIVE_S: Final = 0.2
"""Interval of keepalives. gRPC's own pings are not used: they queue behind data, and so time out on a slow link."""

ACK_INTERVAL_S: Final = KEEPALIVE_S / 2
"""The shortest interval at which the receiver of a `Link` stream acknowledges incoming bytes.

While a large message is still arriving, the receiver also calls `PeerHandler.heard_from` at this interval.
"""

GRPC_OPTIONS: Final = (
    ("grpc.max_receive_message_length", FRAME_BYTES_MAX),
    ("grpc.max_send_message_length", FRAME_BYTES_MAX),
    # Without this option, grpcio's channels to the same address share their connections and their delay before
    # reconnecting.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
)
SQLITE_INTEGER_MAX: Final = 2**63 - 1
"""Limit of slots, ballot rounds and other counters, which are stored as signed SQLite integers."""

# The time limit of the `Hello` call with which a watchdog probes a silent peer.
HELLO_TIMEOUT_S: Final = 1.0
# The protobuf tag that precedes each item of `Frame.messages`. Wire type 2 means length-delimited.
_MESSAGES_TAG: Final = bytes([pb.Frame.MESSAGES_FIELD_NUMBER << 3 | 2])


class MalformedMessage(Exception):
    """A peer sent data that violates the protocol."""


def encode_frame(encoded: Iterable[bytes], *, handshake: pb.Handshake | None = None) -> bytes:
    """Build a serialized `Frame` from serialized messages, so that a message for many peers is encoded only once."""
    parts = [] if handshake is None else [pb.Frame(handshake=handshake).SerializeToString()]
    for message in encoded:
        parts += (_MESSAGES_TAG, VARINTS[len(message)], message)
    return b"".join(parts)


def parse_frame(raw: bytes) -> pb.Frame:
    """Parse a frame without validating its messages. Raises `MalformedMessage`."""
    try:
        return pb.Frame.FromString(raw)
    except DecodeError as error:
        raise MalformedMessage(f"cannot parse a frame of {len(raw)} bytes: {error}") from error
