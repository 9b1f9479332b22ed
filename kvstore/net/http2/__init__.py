"""A sans-I/O implementation of gRPC over HTTP/2. `Connection` is the server, and `client.ClientCall` the client."""

from kvstore.net.http2.calls import Calls
from kvstore.net.http2.connection import Connection
from kvstore.net.http2.frames import PREFACE
from kvstore.net.http2.headers import RequestHeaders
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
    "RequestHeaders",
]
