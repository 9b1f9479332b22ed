"""A connection that has just been made: its first bytes say what it speaks.

HTTP/2 begins with a preface that is no request of HTTP/1.1, by design; so both share a port, with TLS or without. Who
says nothing for ``FIRST_BYTES_S`` is disconnected.

The server that clients connect to: it listens, says whether it serves, and stops without leaving a write in doubt.

**The end.** A call that a server has not read is lost with its connection, and its client can't know that nothing was
done. So a server that stops tells whoever still comes that it will not, until nobody comes any more: clients go
elsewhere.
"""

import asyncio
import ssl
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final, NoReturn, Protocol, cast

from prometheus_client import CollectorRegistry

from kvstore.api import Context, Method, NotReady
from kvstore.frontend.admission import IN_FLIGHT_MAX, Dispatcher, FrontendMetrics
from kvstore.frontend.gateway import Converter, HttpConnection, Probes, json_routes
from kvstore.frontend.grpc_connection import GrpcConnection
from kvstore.frontend.health import HealthService
from kvstore.frontend.reflection import reflection_method
from kvstore.net import Listener, Spawn, connection_limits
from kvstore.net.http2 import PREFACE
from kvstore.state.errors import StateCorrupt

SNIFF_TIMEOUT_S: Final = 10.0


class _Connection(Protocol):
    """A connection, whatever it speaks."""

    def half_close_streams(self) -> None:
        """As if the client had ended its side of each."""

    def close(self) -> None:
        """Takes no more calls. What was answered still reaches a client that reads."""

    async def wait_closed(self, *, timeout_s: float) -> None:
        """Returns when nothing is left of it; cuts it off when the time is up."""


_ConnectionFactory = Callable[[Callable[[], None]], Any]
"""Makes a protocol that is a ``Client``, and calls what it is given once the connection has ended."""


class _Connections:
    """Those of a server."""

    def __init__(self, *, make_grpc: _ConnectionFactory, make_http: _ConnectionFactory) -> None:
        self.make_grpc = make_grpc
        self.make_http = make_http
        self.clients: set[_Connection] = set()
        """Who has said what it speaks."""
        self.sniffing: set[asyncio.Transport] = set()


class _ProtocolSniffer(asyncio.Protocol):
    def __init__(self, connections: _Connections, release: Callable[[], None]) -> None:
        self._connections = connections
        self._buffer = b""
        self._release = release
        self._timer: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None

    def connection_made(self, base_transport: asyncio.BaseTransport) -> None:
        transport = self._transport = cast("asyncio.Transport", base_transport)  # uvloop's are none by descent
        self._connections.sniffing.add(transport)
        self._timer = asyncio.get_running_loop().call_later(SNIFF_TIMEOUT_S, transport.abort)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if len(self._buffer) < len(PREFACE) and PREFACE.startswith(self._buffer):
            return  # no method of HTTP/1.1 begins like this
        transport = self._transport
        assert transport is not None, "nothing is read before there is a connection"
        connections = self._connections
        is_http2 = self._buffer.startswith(PREFACE)
        make = connections.make_grpc if is_http2 else connections.make_http

        def on_closed() -> None:
            connections.clients.discard(client)
            self._release()

        client = make(on_closed)
        self._stop_sniffing()
        connections.clients.add(client)
        transport.set_protocol(client)
        client.connection_made(transport)
        first, self._buffer = self._buffer, b""
        client.data_received(first)

    def connection_lost(self, _error: Exception | None) -> None:
        self._stop_sniffing()
        self._release()

    def idle_since(self) -> float:
        """Return 0: there has been no request yet."""
        return 0.0

    def evict(self) -> None:
        """Close the connection at once."""
        assert self._transport is not None
        self._transport.abort()

    def _stop_sniffing(self) -> None:
        """It is no newcomer any more."""
        assert self._timer is not None
        assert self._transport is not None
        self._timer.cancel()
        self._connections.sniffing.discard(self._transport)


TCP_TIMEOUT_S: Final = 60
"""So long a client may acknowledge nothing, or give no room for what waits for it."""

_DRAIN_POLL_S: Final = 0.01
_DRAIN_IDLE_POLLS: Final = 20
"""Without a request at so many looks in a row, nobody is on the way any more. On a starved machine they take longer."""

_LINGER_S: Final = 0.2


class Frontend:
    """Make it, and use it, within the event loop that it shall run on.

    With ``tls``, which brings the certificate, its ports speak nothing else. `on_corruption` is called when a request
    finds the state corrupt. `connections_max` defaults to the
    clients' share of the file descriptor limit.
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        *,
        metrics: CollectorRegistry | None = None,
        in_flight_max: int = IN_FLIGHT_MAX,
        connections_max: int | None = None,
        tls: ssl.SSLContext | None = None,
        on_corruption: Callable[[StateCorrupt], None] = lambda _error: None,
    ) -> None:
        if tls is not None:
            # Clients of gRPC offer h2 alone. Who takes either, as curl does, wants JSON, which is not spoken over h2.
            tls.set_alpn_protocols(["http/1.1", "h2"])
        self._methods = methods
        self._health = HealthService({method.service for method in methods.values()})
        served = dict(methods) | {method.path: method for method in self._health.methods()}
        reflection = reflection_method(served.values())
        served[reflection.path] = reflection
        dispatcher = self._dispatcher = Dispatcher(served, in_flight_max=in_flight_max, on_corruption=on_corruption)
        metrics = metrics or CollectorRegistry()
        routes, probes, converter = json_routes(methods), Probes(dispatcher.methods, metrics), Converter()
        self._connections = _Connections(
            make_grpc=lambda on_closed: GrpcConnection(dispatcher, on_closed),
            make_http=lambda on_closed: HttpConnection(dispatcher, routes, probes, converter, on_closed),
        )
        metrics.register(FrontendMetrics(dispatcher, lambda: self.connections))
        self._listener = Listener(
            lambda release: _ProtocolSniffer(self._connections, release),
            limit=connections_max or connection_limits().clients,
            tcp_timeout_s=TCP_TIMEOUT_S,
            tls=tls,
        )

    @property
    def in_flight(self) -> int:
        """Requests that are being answered now."""
        return self._dispatcher.requests.used

    @property
    def connections(self) -> int:
        return self._listener.connections

    @property
    def streams(self) -> int:
        """Sessions, watches and their like."""
        return self._dispatcher.streams.used

    def listen(self, address: str) -> int:
        """Takes ``HOST:PORT`` before ``start``; returns the port, which is a free one for port 0. Raises OSError."""
        try:
            return self._listener.listen(address)
        except OSError as error:
            raise OSError(f"cannot listen on {address}: {error}") from error

    async def start(self, spawn: Spawn = asyncio.create_task) -> None:
        self._listener.start(spawn)

    def set_serving(self, serving: bool) -> None:
        """What the health service says; not serving at first. Requests are answered either way."""
        self._health.set_serving(serving)

    def suspend(self, reason: str) -> None:
        """Reject new API calls with `NotReady` until `resume`. Health checks, reflection and metrics keep working.

        Args:
            reason: Explanation that clients see in the error.
        """

        def reject(_request: object, _context: Context) -> NoReturn:
            raise NotReady(reason)

        for path, method in self._methods.items():
            if method.handler is None:
                self._dispatcher.methods[path] = replace(method, stream_handler=reject)
            else:
                self._dispatcher.methods[path] = replace(method, handler=reject, batch_handler=None)

    def resume(self) -> None:
        """Serve API calls again after `suspend`."""
        self._dispatcher.methods.update(self._methods)

    async def stop(self, *, grace_s: float) -> None:
        """Takes no new requests and gives those in flight ``grace_s`` to end; streams end as if their clients had."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + grace_s
        dispatcher = self._dispatcher
        self._health.close()
        if not dispatcher.stopping.done():
            dispatcher.stopping.set_result(None)
        idle_polls = 0
        while idle_polls < _DRAIN_IDLE_POLLS and loop.time() < deadline:
            for client in self._connections.clients:
                client.half_close_streams()
            dispatcher.saw_late_request = False
            await asyncio.sleep(_DRAIN_POLL_S)
            busy = dispatcher.saw_late_request or dispatcher.requests.used or dispatcher.streams.used
            idle_polls = 0 if busy else idle_polls + 1
        await self._listener.close()
        for transport in list(self._connections.sniffing):
            transport.abort()
        clients = list(self._connections.clients)
        for client in clients:
            client.close()
        linger_s = min(_LINGER_S, max(0.0, deadline - loop.time()))
        await asyncio.gather(*(client.wait_closed(timeout_s=linger_s) for client in clients))
