"""gRPC over HTTP/2 as a server speaks it, without a socket: bytes in, events out; answers in, bytes out."""

from kvstore.http2.calls import Calls
from kvstore.http2.connection import Connection
from kvstore.http2.events import CallReceived, CallStarted, Cancelled, Drained, Event, HalfClosed, MessageReceived
from kvstore.http2.frames import PREFACE
from kvstore.http2.held import Held
from kvstore.http2.messages import CallRefused
from kvstore.http2.request_head import RequestHead

__all__ = [
    "PREFACE",
    "CallReceived",
    "CallRefused",
    "CallStarted",
    "Calls",
    "Cancelled",
    "Connection",
    "Drained",
    "Event",
    "HalfClosed",
    "Held",
    "MessageReceived",
    "RequestHead",
]
