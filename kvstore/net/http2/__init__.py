"""gRPC over HTTP/2 as a server speaks it, without a socket: bytes in, events out; answers in, bytes out."""

from kvstore.net.http2.calls import Calls
from kvstore.net.http2.connection import Connection
from kvstore.net.http2.frames import PREFACE
from kvstore.net.http2.headers import RequestHead
from kvstore.net.http2.limits import BufferQuota
from kvstore.net.http2.stream import (
    CallReceived,
    CallRejected,
    CallStarted,
    Cancelled,
    Drained,
    Event,
    HalfClosed,
    MessageReceived,
)

__all__ = [
    "PREFACE",
    "BufferQuota",
    "CallReceived",
    "CallRejected",
    "CallStarted",
    "Calls",
    "Cancelled",
    "Connection",
    "Drained",
    "Event",
    "HalfClosed",
    "MessageReceived",
    "RequestHead",
]
