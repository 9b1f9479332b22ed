"""The client-facing server: accepts connections, detects their protocol and shuts down gracefully.

The server creates one `Frontend`, and tells it through `set_state` whether to serve or refuse calls.

HTTP/2 and HTTP/1.1 share one port, with or without TLS. A connection's first bytes tell them apart, because the HTTP/2
preface is not a valid HTTP/1.1 request. Reading those bytes is called *sniffing*.

A *probe* is an HTTP request from a monitoring system, such as a health check.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Final, NamedTuple, NoReturn, Protocol, cast

from google.protobuf.empty_pb2 import Empty
from prometheus_client import CollectorRegistry

from kvstore.api import Context, Method, Policy
from kvstore.api.errors import NotReady
from kvstore.api.frontend.admission import Dispatcher, FrontendMetrics
from kvstore.api.frontend.gateway import Gateway, HttpConnection, Probes
from kvstore.api.frontend.grpc_connection import GrpcConnection
from kvstore.api.frontend.health import HealthService
from kvstore.api.frontend.reflection import reflection_method
from kvstore.api.method import READ_ONLY_PATHS
from kvstore.api.metrics import RequestMetrics
from kvstore.callers import Account, Scheduler
from kvstore.net import Listener, Spawn, connection_limits
from kvstore.net.http2 import PREFACE
from kvstore.net.tls import TlsCredentials, warn_if_tls_on_plaintext_port
from kvstore.state.errors import StateCorrupt
from kvstore.state.limits.state_limits import REQUEST_BYTES_MAX

# How long a new connection may take to send its first bytes. The time is long, because a client that opens thousands of
# connections at once is slow to use them.
SNIFF_TIMEOUT_S: Final = 60.0
TCP_TIMEOUT_S: Final = 60  # how long a client may leave data unacknowledged or keep its TCP window closed

# When the node stops, `shed_clients` asks its clients to move to other nodes, at a rate of one client per interval. It
# goes faster if it could not otherwise finish within its time limit. The interval is about the time that a busy node
# needs for a new client's handshake and login.
_SHED_INTERVAL_S: Final = 0.0125
_SHED_POLL_S: Final = 0.05
_DRAIN_POLL_S: Final = 0.01
# `stop` waits for this many consecutive polls that find no activity. It counts polls instead of seconds so that it
# waits longer on an overloaded machine.
_DRAIN_IDLE_POLLS: Final = 20
_LINGER_S: Final = 0.2  # how long a closing connection may take to send its last responses


class ServingState(NamedTuple):
    """How a `Frontend` treats its clients. Probes, metrics and the console's files are served in every state.

    Attributes:
        refusal: If not None, new API calls are rejected with `NotReady`, with this text as the reason.
        is_starting: The node refuses calls only because it is still starting.
        ends_calls: When the frontend enters this state, it also aborts the calls and streams in progress.
        is_healthy: The gRPC health status is SERVING.
        refuses_grpc: gRPC connections are closed and refused. Answering with errors would not make etcd's clients avoid
            this node. They keep sending calls to every endpoint that they can connect to, and do not retry a failed
            write on another endpoint.
    """

    refusal: str | None = None
    is_starting: bool = False
    ends_calls: bool = False
    is_healthy: bool = False
    refuses_grpc: bool = False


class _Connection(Protocol):
    """The shutdown interface of `GrpcConnection` and `HttpConnection`."""

    account: Account

    def drain(self) -> None: ...
    def close(self) -> None: ...
    def abort(self) -> None: ...
    async def wait_closed(self, *, timeout_s: float) -> None: ...


class _Connections:
    """A server's open connections: `sniffing` until their protocol is known, and `clients` afterwards."""

    def __init__(self) -> None:
        self.clients: dict[_Connection, None] = {}  # oldest first
        self.sniffing: set[asyncio.Transport] = set()


class _ProtocolSniffer(asyncio.Protocol):
    """Reads the first bytes of a connection, then replaces itself with the HTTP/2 or HTTP/1.1 protocol.

    `release` tells the `Listener` that the connection has closed. At its connection limit, the `Listener` uses
    `idle_since` and `evict` to close an idle connection.
    """

    def __init__(self, connections: _Connections, gateway: Gateway, release: Callable[[], None]) -> None:
        self._gateway = gateway
        self._connections = connections
        self._buffer = b""
        self._release = release

    def connection_made(self, base_transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", base_transport)  # uvloop's transports do not subclass asyncio's
        self._transport = transport
        self._connections.sniffing.add(transport)
        self._timer = asyncio.get_running_loop().call_later(SNIFF_TIMEOUT_S, transport.abort)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if len(self._buffer) < len(PREFACE) and PREFACE.startswith(self._buffer):
            return  # may still be either protocol

        transport = self._transport
        warn_if_tls_on_plaintext_port(self._buffer, transport)
        connections = self._connections
        make_connection = GrpcConnection if self._buffer.startswith(PREFACE) else HttpConnection

        def on_closed() -> None:
            connections.clients.pop(client, None)
            self._release()

        client = make_connection(self._gateway, on_closed)
        self._stop_sniffing()
        connections.clients[client] = None
        transport.set_protocol(client)
        client.connection_made(transport)
        first_bytes, self._buffer = self._buffer, b""
        client.data_received(first_bytes)

    def connection_lost(self, _error: Exception | None) -> None:
        self._stop_sniffing()
        self._release()

    def idle_since(self) -> float:
        """Return 0 as the time of the last request, because there has been no request yet."""
        return 0.0

    def evict(self, _reason: str) -> None:
        """Close the connection at once."""
        self._transport.abort()

    def _stop_sniffing(self) -> None:
        self._timer.cancel()
        self._connections.sniffing.discard(self._transport)


class _Refusal(NamedTuple):
    """Stands in for the method at `path`, and rejects the call. It is used while `ServingState.refusal` is set.

    This object is also the method's `Authenticator`. An authenticator runs before the request is parsed, so a refused
    request is never parsed.
    """

    reason: str
    is_starting: bool
    path: str

    def as_method(self) -> Method:
        return Method(  # the path and the message types are placeholders
            "/suspended",
            Empty,
            Empty,
            policy=Policy.PUBLIC,
            handler=self.reject,
            stream_handler=self.reject,
            authenticator=self,
        )

    def reject(self, _request: object, _context: Context) -> NoReturn:
        raise NotReady(self.reason, rpc_can_write=self.path not in READ_ONLY_PATHS, is_starting=self.is_starting)

    def identify(self, context: Context) -> bool:  # noqa: ARG002
        return False

    async def authenticate(self, method: Method, context: Context) -> None:
        self.reject(method, context)


class Frontend:
    """Serves the API to clients. Create it on the event loop that will run it.

    Args:
        methods: The API's methods by gRPC path. `add_methods` can add more.
        metrics: The registry served at `/metrics`. The frontend adds its own collector.
        request_metrics: Counts and times the calls.
        request_bytes_max: Size of the largest request that the API accepts.
        scheduler: Shares time and memory between the callers of all the node's ports.
        connections_max: Limit on open connections. The default is derived from the file descriptor limit.
        trusted_hosts: Lower-case DNS names, or `*`, under which browsers may call the API without TLS.
        admits_anyone: If false, a client on another host needs a certificate while authentication is off.
        on_corruption: Called when a request finds the key-value database corrupt.
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        *,
        metrics: CollectorRegistry | None = None,
        request_metrics: RequestMetrics | None = None,
        request_bytes_max: int = REQUEST_BYTES_MAX,
        scheduler: Scheduler | None = None,
        connections_max: int | None = None,
        trusted_hosts: Collection[str] = (),
        admits_anyone: bool = True,
        on_corruption: Callable[[StateCorrupt], None] = lambda _error: None,
    ) -> None:
        self.scheduler = scheduler or Scheduler()
        self._methods: dict[str, Method] = {}
        self._state = ServingState()
        self._health = HealthService()
        dispatcher = Dispatcher(
            metrics=request_metrics or RequestMetrics(),
            request_bytes_max=request_bytes_max,
            admits_anyone=admits_anyone,
            on_corruption=on_corruption,
        )
        self._dispatcher = dispatcher
        self.add_methods(methods)

        metrics = metrics or CollectorRegistry()
        probes = Probes(dispatcher, metrics)
        self._connections = _Connections()
        metrics.register(FrontendMetrics(dispatcher, lambda: self.connections))

        # Probes have their own connection limit, so that clients cannot crowd out a liveness probe.
        self._probe_listener = Listener(
            partial(_ProtocolSniffer, self._connections, Gateway(dispatcher, probes, serves_api=False)),
            scheduler=self.scheduler,
            name="metrics port",
            limit=connection_limits().probes,
            tcp_timeout_s=TCP_TIMEOUT_S,
        )
        self._listener = Listener(
            partial(_ProtocolSniffer, self._connections, Gateway(dispatcher, probes, trusted_hosts=trusted_hosts)),
            scheduler=self.scheduler,
            name="client port",
            limit=connections_max or connection_limits().clients,
            tcp_timeout_s=TCP_TIMEOUT_S,
        )

    @property
    def in_flight(self) -> int:
        """The number of unary calls in progress."""
        return self._dispatcher.requests_in_flight

    @property
    def connections(self) -> int:
        """The number of open connections, without the connections to ports that serve only probes."""
        return self._listener.connections

    @property
    def streams(self) -> int:
        """The number of open streaming calls."""
        return self._dispatcher.streams

    def listen(self, address: str, *, tls: TlsCredentials | None = None, probes_only: bool = False) -> int:
        """Bind `HOST:PORT` and return the port. Port 0 picks a free port. Call this before `start`.

        With `probes_only`, the port serves health checks and metrics, and no data. With `tls`, all its
        connections must use TLS.

        Raises:
            OSError: If the address cannot be bound.
        """
        listener = self._probe_listener if probes_only else self._listener
        try:
            return listener.listen(address, tls=tls)
        except OSError as error:
            raise OSError(f"cannot listen on {address}: {error}") from error

    async def start(self, spawn: Spawn = asyncio.create_task) -> None:
        """Start accepting connections, in tasks created by `spawn`."""
        self._listener.start(spawn)
        self._probe_listener.start(spawn)

    def add_methods(self, methods: Mapping[str, Method]) -> None:
        """Add `methods` to the API. They are served unless the current `ServingState` has a refusal."""
        self._methods |= methods
        api_methods = list(self._methods.values())
        authenticators = (method.authenticator for method in api_methods if method.authenticator)
        self._dispatcher.authenticator = next(authenticators, None)  # the methods share one authenticator

        self._health.services |= {method.service for method in methods.values()}
        health_methods = self._health.methods()
        reflection = reflection_method([*api_methods, *health_methods])
        self._always_served = {method.path: method for method in (*health_methods, reflection)}

        self._dispatcher.metrics.add_methods([*api_methods, *self._always_served.values()])
        self._route_calls()

    def set_state(self, state: ServingState) -> None:
        """Treat clients as `state` says from now on. A frontend that has been stopped stays stopped."""
        previous, self._state = self._state, state
        self._route_calls()
        self._health.set_serving(state.is_healthy)
        self._dispatcher.refuses_grpc = state.refuses_grpc
        if state.refuses_grpc:
            for client in list(self._connections.clients):
                if isinstance(client, GrpcConnection):
                    client.refuse_grpc()
        if state.ends_calls and not previous.ends_calls:
            self.end_calls()

    def _route_calls(self) -> None:
        """Give the dispatcher the methods for the current state. Health and reflection are served in every state."""
        dispatcher = self._dispatcher
        reason = self._state.refusal
        is_starting = self._state.is_starting
        if reason is None:
            dispatcher.methods = self._methods | self._always_served
            dispatcher.fallback = None
        else:
            # The reason may contain a path that is not valid UTF-8, which neither gRPC nor JSON could send.
            reason = reason.encode(errors="backslashreplace").decode()
            dispatcher.methods = self._always_served
            dispatcher.fallback = lambda path: _Refusal(reason, is_starting, path).as_method()

    async def shed_clients(self, *, within_s: float, is_futile: Callable[[], bool]) -> None:
        """Refuse new connections, and ask the clients one by one to move to other nodes, while serving the rest.

        If thousands of clients left at once, they would queue at the other nodes, unable to renew their leases. A
        client with a short lease is moved right after a renewal, when it has the most time to move. The newest clients
        are moved last: in a rolling restart, they have just moved here and may not have renewed their leases.

        Return early if `is_futile` returns true, which means that no other node will serve the clients. The node should
        then stop without delay, for the following reason. The clients that have already left cannot renew their leases
        anywhere. But as long as this node runs, it helps the cluster to advance the lease clock, so those leases could
        expire.
        """
        self._health.close()
        await self._listener.stop_accepting()
        loop = asyncio.get_running_loop()
        staying = dict(self._connections.clients)
        count = len(staying)
        within_s = min(within_s, count * _SHED_INTERVAL_S)
        started_at = loop.time()
        while staying and (now := loop.time()) < started_at + within_s:
            if is_futile():
                return
            due_count = math.ceil(count * (now - started_at) / within_s) - (count - len(staying))
            movable = [client for client in staying if now < client.account.may_move_until]
            for client in movable[:due_count]:
                client.drain()
                del staying[client]
            await asyncio.sleep(min(_SHED_POLL_S, within_s))

    async def stop(self, *, grace_s: float) -> None:
        """Reject new requests, half-close streams, and wait up to `grace_s` for running calls to finish.

        If a connection closes before the server has read a request, the client cannot know whether the request was
        applied. The server therefore keeps reading until no more requests arrive, and rejects each request with an
        error that says that a retry is safe.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + grace_s
        dispatcher = self._dispatcher
        self._health.close()
        if not dispatcher.stopping.done():
            dispatcher.stopping.set_result(None)

        idle_polls = 0
        while idle_polls < _DRAIN_IDLE_POLLS and loop.time() < deadline:
            for client in self._connections.clients:
                client.drain()
            dispatcher.saw_request_while_stopping = False
            await asyncio.sleep(_DRAIN_POLL_S)
            is_busy = dispatcher.saw_request_while_stopping or dispatcher.requests_in_flight or dispatcher.streams
            idle_polls = 0 if is_busy else idle_polls + 1

        await self._listener.close()
        await self._probe_listener.close()
        remaining_s = max(0.0, deadline - loop.time())
        linger_s = min(_LINGER_S, remaining_s)
        clients = self._close_connections()
        await asyncio.gather(*(client.wait_closed(timeout_s=linger_s) for client in clients))

    def end_calls(self) -> None:
        """End all calls at once, by dropping the current connections."""
        for client in self._close_connections():
            # `close` alone would wait for an HTTP/1.1 response to finish, and the response of a watch never finishes.
            client.abort()

    def _close_connections(self) -> list[_Connection]:
        for transport in list(self._connections.sniffing):
            transport.abort()
        clients = list(self._connections.clients)
        for client in clients:
            client.close()
        return clients
