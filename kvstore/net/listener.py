"""Listening sockets that keep their connections within a share of the process's file descriptors.

A connection counts toward the limit from the moment it is accepted, before any TLS handshake. `loop.create_server`
cannot count that early, and may accept a whole backlog before any of our code runs, so the accept loop is our own. At
the limit, a new connection replaces an idle one. If none is idle, the new connection is closed.

Unfinished TLS handshakes are limited in number and in CPU time, and they are evicted before any established
connection. A flood of them therefore delays neither heartbeats nor connected clients.
"""

import asyncio
import contextlib
import ipaddress
import logging
import resource
import socket
import time
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol, cast
from weakref import WeakValueDictionary

from kvstore import platform
from kvstore.net.tls import CertificateCheck, TlsCredentials, TlsError, TlsTransport

logger = logging.getLogger(__name__)

_BACKLOG: Final = 1024
_TLS_HANDSHAKE_TIMEOUT_S: Final = 10.0
TLS_HANDSHAKES_MAX: Final = 256
_TLS_HANDSHAKE_MIN_S: Final = 1.0
"""A handshake normally gets this long before it can be evicted.

Thus a burst of clients waits in the backlog instead of failing.
"""
_PACE_PERIOD_S: Final = 0.02  # CPU time for TLS handshakes is rationed in periods of this length
_PACE_CPU_S: Final = 0.005  # CPU time for handshakes in each period
_ACCEPT_RETRY_S: Final = 0.1
_ACCEPT_BATCH: Final = 8
"""Accepts per event loop iteration. Small, because an evicted connection frees its descriptor one iteration later."""
_EVICTION_SAMPLE: Final = 256  # connections examined in one search for an idle one
_EVICTABLE_AFTER_IDLE_S: Final = 0.1
"""A connection that was accepted or used within this many seconds is not evicted."""


class ConnectionLimits(NamedTuple):
    """Maximum numbers of incoming connections."""

    clients: int
    peers: int


def connection_limits() -> ConnectionLimits:
    """Divide `RLIMIT_NOFILE` among the client port, the peer port, and a reserve.

    The reserve covers databases, snapshots, outgoing peer connections and the runtime.

    Returns:
        The maximum number of connections on each port.
    """
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if descriptors == resource.RLIM_INFINITY:
        descriptors = 1 << 20
    peers = min(max(descriptors // 8, 32), 256)
    reserve = min(max(descriptors // 8, 80), 512)
    return ConnectionLimits(clients=min(max(descriptors - peers - reserve, 1), 16384), peers=peers)


def is_wildcard(host: str) -> bool:
    """Return whether `host` is any spelling of `0.0.0.0` or `[::]`."""
    with contextlib.suppress(ValueError):
        address = ipaddress.IPv6Address(host.strip("[]"))
        return (address.ipv4_mapped or address).is_unspecified
    with contextlib.suppress(OSError, ValueError):
        return not any(socket.inet_aton(host))
    return not host


def bind_socket(address: str) -> socket.socket:
    """Bind a TCP socket to `HOST:PORT`.

    As in etcd, a wildcard host covers both IPv4 and IPv6, and a name with addresses of both families means IPv4.

    Returns:
        The socket, not yet listening.

    Raises:
        OSError: If the address is in use or does not belong to this machine.
    """
    host, _, port = address.rpartition(":")
    if is_wildcard(host):
        host = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104 - the operator asked for it
    candidates = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
    family, kind, protocol, _, local = min(candidates, key=lambda candidate: candidate[0] != socket.AF_INET)
    bound = socket.socket(family, kind, protocol)
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if host == "::":
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        bound.bind(local)
    except OSError:
        bound.close()
        raise
    return bound


class Evictable(Protocol):
    """What a `Listener` needs from the asyncio protocol of each connection."""

    def idle_since(self) -> float | None:
        """Return the loop time of the last request (0 if there was none), or None while one is being served."""

    def evict(self) -> None:
        """Close the connection without waiting for the other side."""


@dataclass(eq=False, slots=True)
class _Connection:
    sock: socket.socket
    host: str
    accepted_at: float
    transport: asyncio.BaseTransport | None = None
    """None until the TLS handshake, if any, is complete."""
    handshake: asyncio.Task[None] | None = None

    def idle_since(self) -> float | None:
        since = 0.0 if (protocol := self._protocol()) is None else protocol.idle_since()
        return None if since is None else max(since, self.accepted_at)

    def evict(self) -> None:
        if (protocol := self._protocol()) is not None:
            protocol.evict()
            return
        if self.handshake is not None:
            self.handshake.cancel()
            return
        with contextlib.suppress(OSError):  # the event loop owns the socket, and closes it on end of file
            self.sock.shutdown(socket.SHUT_RDWR)

    def _protocol(self) -> Evictable | None:
        if self.transport is None or self.transport.is_closing():
            return None
        return cast("Evictable", self.transport.get_protocol())


class _HandshakePacer:
    """Limits handshakes to a share of the event loop's time. The remote hosts take turns in using that share."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._host_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._spent_s = self._period_end = 0.0

    @contextlib.asynccontextmanager
    async def turn(self, host: str) -> AsyncIterator[None]:
        # Locks are fair, and each host has at most one handshake waiting for the shared lock.
        async with self._host_locks.setdefault(host, asyncio.Lock()), self._lock:
            while self._spent_s >= _PACE_CPU_S:
                await asyncio.sleep(self._period_end - time.monotonic())
                self._spent_s -= _PACE_CPU_S
                self._period_end = time.monotonic() + _PACE_PERIOD_S
            started_at = time.thread_time()
            try:
                yield
            finally:
                self._spent_s += time.thread_time() - started_at


class Spawn(Protocol):
    """Start a long-lived task, like `asyncio.create_task`. The server's version also handles a task's failure."""

    def __call__(self, work: Coroutine[Any, Any, None], /, *, name: str) -> asyncio.Task[None]:
        """Run `work` in a new task."""


class Listener:
    """Accepts connections on one or more addresses, up to a common limit.

    Args:
        make_protocol: Creates the `Evictable` protocol of a connection. It receives a function to call once the
            connection has ended.
        limit: Maximum number of connections.
        limit_per_host: Maximum number of connections from one IP address.
        tcp_timeout_s: Seconds without a TCP acknowledgement after which the kernel drops a connection.
        check_certificate: Returns why a verified client certificate must still be rejected, or None to accept it.
    """

    def __init__(
        self,
        make_protocol: Callable[[Callable[[], None]], asyncio.Protocol],
        *,
        limit: int,
        limit_per_host: int = 8192,
        tcp_timeout_s: int,
        check_certificate: CertificateCheck = lambda _certificate: None,
    ) -> None:
        self._make_protocol = make_protocol
        self._limit = limit
        self._limit_per_host = limit_per_host
        self._tcp_timeout_s = tcp_timeout_s
        self._check_certificate = check_certificate
        self._pacer = _HandshakePacer()
        self._sockets: dict[socket.socket, TlsCredentials | None] = {}
        self._tls_handshakes: dict[_Connection, None] = {}  # oldest first
        self._accept_loops: list[asyncio.Task[None]] = []
        self._establishing: dict[_Connection, asyncio.Task[None]] = {}
        self._connections: OrderedDict[_Connection, None] = OrderedDict()
        self._by_host: dict[str, OrderedDict[_Connection, None]] = {}

    @property
    def connections(self) -> int:
        """Number of open connections."""
        return len(self._connections)

    def listen(self, address: str, *, tls: TlsCredentials | None = None) -> int:
        """Listen on `HOST:PORT`, requiring TLS if `tls` is given. Connections wait in the kernel until `start`.

        Returns:
            The port number, which the system chooses if `address` has port 0.

        Raises:
            OSError: If the address cannot be bound.
        """
        listening = bind_socket(address)
        try:
            listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # accepted sockets inherit this
            listening.setblocking(False)
            listening.listen(_BACKLOG)
        except OSError:
            listening.close()
            raise
        self._sockets[listening] = tls
        return int(listening.getsockname()[1])

    def start(self, spawn: Spawn = asyncio.create_task) -> None:
        """Begin to accept connections on every address given to `listen`."""
        assert not self._accept_loops, "a listener starts once"
        self._accept_loops = [spawn(self._accept_loop(sock), name="accept") for sock in self._sockets]

    async def close(self) -> None:
        """Stop accepting and abort unfinished handshakes. The caller closes the established connections."""
        for task in self._accept_loops:
            task.cancel()
        await asyncio.gather(*self._accept_loops, return_exceptions=True)
        for listening in self._sockets:
            listening.close()
        for connection in self._establishing:
            self._evict(connection)
        await asyncio.gather(*self._establishing.values(), return_exceptions=True)

    async def _accept_loop(self, listening: socket.socket) -> None:
        while True:
            await wait_readable(listening)
            try:
                for _ in range(_ACCEPT_BATCH):
                    await self._accept(listening)
            except (BlockingIOError, ConnectionError):
                pass  # the backlog is empty, or a client left while it waited there
            except Exception as error:
                is_bug = not isinstance(error, OSError)
                logger.error("cannot accept a connection", extra={"reason": error}, exc_info=is_bug)
                await asyncio.sleep(_ACCEPT_RETRY_S)

    async def _accept(self, listening: socket.socket) -> None:
        sock, remote = listening.accept()
        host = remote[0].removeprefix("::ffff:")
        with contextlib.ExitStack() as cleanup:
            cleanup.enter_context(sock)
            if not await self._admit(host, port=listening.getsockname()[1]):
                return
            cleanup.pop_all()
        sock.setblocking(False)
        platform.set_tcp_timeout(sock, self._tcp_timeout_s)
        connection = _Connection(sock, host, asyncio.get_running_loop().time())
        self._connections[connection] = None
        self._by_host.setdefault(host, OrderedDict())[connection] = None
        if (tls := self._sockets[listening]) is not None:
            self._tls_handshakes[connection] = None
        self._establishing[connection] = asyncio.create_task(self._establish(connection, tls))

    async def _admit(self, host: str, *, port: int) -> bool:
        """Return whether another connection from `host` fits, evicting an idle one if necessary."""
        arrived_at = asyncio.get_running_loop().time()
        while True:
            if len(self._by_host.get(host, ())) >= self._limit_per_host:
                candidates = self._by_host[host]
            elif len(self._connections) >= self._limit or len(self._tls_handshakes) >= TLS_HANDSHAKES_MAX:
                candidates = self._connections
            else:
                return True
            if unfinished := [connection for connection in self._tls_handshakes if connection in candidates]:
                if await self._evict_handshake(unfinished, for_host=host, port=port):
                    continue
                return False
            fields = {"port": port, "limit": len(candidates), "remote": host}
            idle = _sample_idle(candidates)
            cutoff = asyncio.get_running_loop().time() - _EVICTABLE_AFTER_IDLE_S
            victim = min(idle, key=idle.__getitem__, default=None)
            if victim is not None and idle[victim] <= cutoff:
                logger.warning("connection limit reached, closing an idle connection; check ulimit -n", extra=fields)
                self._evict(victim)
            elif idle and arrived_at > cutoff:  # the new connection has waited less than _EVICTABLE_AFTER_IDLE_S
                await asyncio.sleep(_EVICTABLE_AFTER_IDLE_S / 4)  # too early to tell whether the others stay idle
            else:
                logger.warning("connection limit reached, refusing a connection; check ulimit -n", extra=fields)
                return False

    async def _evict_handshake(self, unfinished: list[_Connection], *, for_host: str, port: int) -> bool:
        """Abort the oldest handshake of the host that has the most, or wait briefly if that handshake is too young.

        Returns:
            False if the new connection from `for_host` must be refused, or True if the limits should be checked again.
        """
        [(host, count)] = Counter(connection.host for connection in unfinished).most_common(1)
        victim = next(connection for connection in unfinished if connection.host == host)
        is_young = asyncio.get_running_loop().time() < victim.accepted_at + _TLS_HANDSHAKE_MIN_S
        # Waiting holds up the whole backlog. A host that takes half of the connection limit must not delay others.
        if is_young and count < self._limit / 2:
            await asyncio.sleep(_PACE_PERIOD_S)
            return True
        logger.warning("too many TLS handshakes, closing one", extra={"port": port, "remote": host})
        if is_young and host == for_host:
            return False
        self._evict(victim)
        return True

    async def _establish(self, connection: _Connection, tls: TlsCredentials | None) -> None:
        def make_protocol() -> asyncio.Protocol:
            return self._make_protocol(lambda: self._release(connection))

        loop = asyncio.get_running_loop()
        try:
            if tls is None:
                connection.transport, _ = await loop.connect_accepted_socket(make_protocol, connection.sock)
                return
            _, tls_transport = await loop.connect_accepted_socket(lambda: TlsTransport(tls), connection.sock)
            with contextlib.ExitStack() as cleanup:
                cleanup.callback(tls_transport.abort)
                await self._handshake(connection, tls_transport, tls)
                tls_transport.start(make_protocol())
                connection.transport = tls_transport
                cleanup.pop_all()
        except OSError as error:
            logger.debug("connection ended early", extra={"remote": connection.host, "reason": error})
        finally:
            del self._establishing[connection]
            self._tls_handshakes.pop(connection, None)
            if connection.transport is None:
                self._release(connection)

    async def _handshake(self, connection: _Connection, tls_transport: TlsTransport, tls: TlsCredentials) -> None:
        connection.handshake = asyncio.current_task()
        try:
            async with asyncio.timeout(_TLS_HANDSHAKE_TIMEOUT_S):
                await tls_transport.handshake(
                    lambda certificate: self._check_certificate(certificate) or tls.disallowed_name_reason(certificate),
                    pace=lambda: self._pacer.turn(connection.host),
                )
        except TlsError as error:
            tls.handshake_failures += 1
            _, port, *_ = tls_transport.get_extra_info("sockname") or ("", 0)
            logger.warning("TLS handshake failed", extra={"port": port, "remote": connection.host, "reason": error})
            await tls_transport.linger()  # lets the client read the TLS alert before the connection closes
            raise
        finally:
            connection.handshake = None

    def _evict(self, connection: _Connection) -> None:
        self._release(connection)
        connection.evict()

    def _release(self, connection: _Connection) -> None:
        self._tls_handshakes.pop(connection, None)
        if connection in self._connections:
            del self._connections[connection]
            del self._by_host[connection.host][connection]
            if not self._by_host[connection.host]:
                del self._by_host[connection.host]


def _sample_idle(connections: OrderedDict[_Connection, None]) -> dict[_Connection, float]:
    """Examine the first connections and move them to the end. Return the idle ones, with the time they became idle."""
    idle = {}
    for connection in list(islice(connections, _EVICTION_SAMPLE)):
        connections.move_to_end(connection)
        if (since := connection.idle_since()) is not None:
            idle[connection] = since
    return idle


async def wait_readable(sock: socket.socket) -> None:
    """Wait for a pending connection. Unlike `loop.sock_accept`, this leaks no socket when it is cancelled."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sock.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(sock.fileno())
