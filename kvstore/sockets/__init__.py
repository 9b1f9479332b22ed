"""HTTP/2 connections on real sockets: what the ports for clients and for peers have in common."""

from kvstore.sockets.http2_socket import Http2Socket
from kvstore.sockets.listener import Listener, Spawn, bind_socket, connection_limits, is_wildcard
from kvstore.sockets.sending import Sending

__all__ = ["Http2Socket", "Listener", "Sending", "Spawn", "bind_socket", "connection_limits", "is_wildcard"]
