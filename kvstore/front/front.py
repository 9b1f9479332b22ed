"""The server that clients connect to: it listens, says whether it serves, and stops without leaving a write in doubt.

**The end.** A call that a server has not read is lost with its connection, and its client can't know that nothing was
done. So a server that stops tells whoever still comes that it will not, until nobody comes any more: clients go
elsewhere.
"""

import asyncio
import ssl
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final, NoReturn

from prometheus_client import CollectorRegistry

from kvstore.api import Context, Method, NotReady
from kvstore.front.dispatcher import IN_FLIGHT_MAX, Dispatcher
from kvstore.front.gateway import Converter, HttpClient, Pages, json_routes
from kvstore.front.grpc_client import GrpcClient
from kvstore.front.health import Health
from kvstore.front.metrics import FrontMetrics
from kvstore.front.newcomer import Connections, Newcomer
from kvstore.front.reflection import reflection_method
from kvstore.mvcc.errors import StateDamaged
from kvstore.sockets import Listener, Spawn, connection_limits

__all__ = ["SILENCE_S", "Front"]

SILENCE_S: Final = 60
"""So long a client may acknowledge nothing, or give no room for what waits for it."""

_QUIET_S: Final = 0.01
_QUIET_LOOKS: Final = 20
"""Without a request at so many looks in a row, nobody is on the way any more. On a starved machine they take longer."""

_LINGER_S: Final = 0.2


class Front:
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
        on_corruption: Callable[[StateDamaged], None] = lambda _error: None,
    ) -> None:
        if tls is not None:
            # Clients of gRPC offer h2 alone. Who takes either, as curl does, wants JSON, which is not spoken over h2.
            tls.set_alpn_protocols(["http/1.1", "h2"])
        self._methods = methods
        self._health = Health({method.service for method in methods.values()})
        served = dict(methods) | {method.path: method for method in self._health.methods()}
        reflection = reflection_method(served.values())
        served[reflection.path] = reflection
        dispatcher = self._dispatcher = Dispatcher(served, in_flight_max=in_flight_max, on_corruption=on_corruption)
        metrics = metrics or CollectorRegistry()
        routes, pages, converter = json_routes(methods), Pages(dispatcher.methods, metrics), Converter()
        self._connections = Connections(
            make_grpc=lambda gone: GrpcClient(dispatcher, gone),
            make_http=lambda gone: HttpClient(dispatcher, routes, pages, converter, gone),
        )
        metrics.register(FrontMetrics(dispatcher, lambda: self.connections))
        self._listener = Listener(
            lambda release: Newcomer(self._connections, release),
            limit=connections_max or connection_limits().clients,
            silence_s=SILENCE_S,
            tls=tls,
        )

    @property
    def in_flight(self) -> int:
        """Requests that are being answered now."""
        return self._dispatcher.requests.taken

    @property
    def connections(self) -> int:
        return self._listener.connections

    @property
    def streams(self) -> int:
        """Sessions, watches and their like."""
        return self._dispatcher.streams.taken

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
                self._dispatcher.methods[path] = replace(method, handler=reject, bunch=None)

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
        quiet_looks = 0
        while quiet_looks < _QUIET_LOOKS and loop.time() < deadline:
            for client in self._connections.clients:
                client.end_streams()
            dispatcher.came_late = False
            await asyncio.sleep(_QUIET_S)
            busy = dispatcher.came_late or dispatcher.requests.taken or dispatcher.streams.taken
            quiet_looks = 0 if busy else quiet_looks + 1
        await self._listener.close()
        for newcomer in list(self._connections.newcomers):
            newcomer.abort()
        clients = list(self._connections.clients)
        for client in clients:
            client.close()
        linger_s = min(_LINGER_S, max(0.0, deadline - loop.time()))
        await asyncio.gather(*(client.closed(timeout_s=linger_s) for client in clients))
