"""HTTP/2 connections on real sockets: what the ports for clients and for peers have in common."""

from kvstore.net.http2_socket import Http2Socket, StreamWriter
from kvstore.net.listener import Listener, Spawn, bind_socket, connection_limits, is_wildcard

__all__ = ["Http2Socket", "Listener", "Spawn", "StreamWriter", "bind_socket", "connection_limits", "is_wildcard"]
