"""gRPC over HTTP/2, without I/O. `ServerConnection` is the server side, and `client.ClientCall` the client side.

A server connection turns received bytes into events, such as `Drained` when a call's send queue has emptied. The
application responds through `Calls`, which holds the connection's open calls.
"""

import logging

from kvstore.net.http2.calls import Calls
from kvstore.net.http2.connection import ServerConnection
from kvstore.net.http2.frames import PREFACE
from kvstore.net.http2.headers import RequestHeaders
from kvstore.net.http2.stream import (
    CallRejected,
    CallStarted,
    Cancelled,
    Compressed,
    Drained,
    Event,
    HalfClosed,
    HttpRequestReceived,
    MessageReceived,
    UnaryCallReceived,
)

__all__ = [
    "PREFACE",
    "CallRejected",
    "CallStarted",
    "Calls",
    "Cancelled",
    "Compressed",
    "Drained",
    "Event",
    "HalfClosed",
    "HttpRequestReceived",
    "MessageReceived",
    "RequestHeaders",
    "ServerConnection",
    "UnaryCallReceived",
]

# At the DEBUG level, hpack logs header values, including authentication tokens. Keep them out of the log of an
# application that embeds a node and enables DEBUG for all loggers.
if logging.getLogger("hpack").level == logging.NOTSET:
    logging.getLogger("hpack").setLevel(logging.INFO)
