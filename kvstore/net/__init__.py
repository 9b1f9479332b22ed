"""Networking shared by the client port and the peer port: listening sockets, TLS and HTTP/2."""

from kvstore.net.http2_socket import Http2Socket, StreamWriter
from kvstore.net.listener import Listener, Spawn, bind_socket, connection_limits, is_wildcard
from kvstore.net.scheduled import scheduled_transport

__all__ = [
    "Http2Socket",
    "Listener",
    "Spawn",
    "StreamWriter",
    "bind_socket",
    "connection_limits",
    "is_wildcard",
    "scheduled_transport",
]
