"""A connection that has just been made: its first bytes say what it speaks.

HTTP/2 begins with a preface that is no request of HTTP/1.1, by design; so both share a port, with TLS or without. Who
says nothing for ``FIRST_BYTES_S`` is disconnected.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

from kvstore.http2 import PREFACE

__all__ = ["FIRST_BYTES_S", "Client", "Connections", "Newcomer"]

FIRST_BYTES_S: Final = 10.0


class Client(Protocol):
    """A connection, whatever it speaks."""

    def end_streams(self) -> None:
        """As if the client had ended its side of each."""

    def close(self) -> None:
        """Takes no more calls. What was answered still reaches a client that reads."""

    async def closed(self, *, timeout_s: float) -> None:
        """Returns when nothing is left of it; cuts it off when the time is up."""


MakeClient = Callable[[Callable[[], None]], Any]
"""Makes a protocol that is a ``Client``, and calls what it is given once the connection has ended."""


class Connections:
    """Those of a server."""

    def __init__(self, *, make_grpc: MakeClient, make_http: MakeClient) -> None:
        self.make_grpc = make_grpc
        self.make_http = make_http
        self.clients: set[Client] = set()
        """Who has said what it speaks."""
        self.newcomers: set[asyncio.Transport] = set()


class Newcomer(asyncio.Protocol):
    def __init__(self, connections: Connections, release: Callable[[], None]) -> None:
        self._connections = connections
        self._first = b""
        self._release = release
        self._timer: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None

    def connection_made(self, made: asyncio.BaseTransport) -> None:
        transport = self._transport = cast("asyncio.Transport", made)  # uvloop's are none by descent
        self._connections.newcomers.add(transport)
        self._timer = asyncio.get_running_loop().call_later(FIRST_BYTES_S, transport.abort)

    def data_received(self, data: bytes) -> None:
        self._first += data
        if len(self._first) < len(PREFACE) and PREFACE.startswith(self._first):
            return  # no method of HTTP/1.1 begins like this
        transport = self._transport
        assert transport is not None, "nothing is read before there is a connection"
        connections = self._connections
        speaks_http_2 = self._first.startswith(PREFACE)
        make = connections.make_grpc if speaks_http_2 else connections.make_http

        def gone() -> None:
            connections.clients.discard(client)
            self._release()

        client = make(gone)
        self._forget()
        connections.clients.add(client)
        transport.set_protocol(client)
        client.connection_made(transport)
        first, self._first = self._first, b""
        client.data_received(first)

    def connection_lost(self, _error: Exception | None) -> None:
        self._forget()
        self._release()

    def idle_since(self) -> float:
        """Return 0: there has been no request yet."""
        return 0.0

    def evict(self) -> None:
        """Close the connection at once."""
        assert self._transport is not None
        self._transport.abort()

    def _forget(self) -> None:
        """It is no newcomer any more."""
        assert self._timer is not None
        assert self._transport is not None
        self._timer.cancel()
        self._connections.newcomers.discard(self._transport)
