"""What both ends of a peer connection must agree on: method paths, sizes, and how a dead connection is noticed."""

from typing import Any, Final

import grpc.aio

__all__ = [
    "CHANNEL_OPTIONS",
    "EOF",
    "FRAME_BYTES_MAX",
    "HELLO_METHOD",
    "KEEPALIVE_S",
    "LINK_METHOD",
    "SERVICE",
    "SILENCE_S",
    "SNAPSHOT_METHOD",
]

SERVICE: Final = "kvstore.paxos.v1.Peer"
LINK_METHOD: Final = f"/{SERVICE}/Link"
HELLO_METHOD: Final = f"/{SERVICE}/Hello"
SNAPSHOT_METHOD: Final = f"/{SERVICE}/Snapshot"

EOF: Final[Any] = grpc.aio.EOF  # type: ignore[attr-defined]  # the stubs lack it
"""What a read gives once the other side has said all it had to say."""

FRAME_BYTES_MAX: Final = 64 << 20
"""No frame is larger, and so no message either."""

SILENCE_S: Final = 8
"""A connection is closed after this much silence even if nothing shows that a new one would work."""

KEEPALIVE_S: Final = 0.2
"""Interval of keepalives. gRPC's own pings are not used: they queue behind data, and so time out on a slow link."""

CHANNEL_OPTIONS: Final = (
    ("grpc.max_receive_message_length", FRAME_BYTES_MAX),
    ("grpc.max_send_message_length", FRAME_BYTES_MAX),
    # A connection per channel: without this, two lanes to one address share one and bulk delays heartbeats.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
)
