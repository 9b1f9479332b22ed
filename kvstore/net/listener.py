"""Listening sockets that keep their connections within a share of the process's file descriptors.

A connection counts toward the limit as soon as it is accepted, before any TLS handshake. This module has its own accept
loop, because `loop.create_server` cannot count that early, and may accept a whole backlog before any of our code runs.

At the limit, a new connection replaces an existing connection, which is *evicted*. Only a connection that is anonymous,
is idle, or belongs to a caller with more than half of all connections can be evicted. If there is no such connection,
the new connection is closed.

A connection is *anonymous* until its caller logs in. A port's anonymous connections share one budget of time and
memory, the *anonymous pool* (see `kvstore.callers`). The pool is charged for accepting a connection, for its TLS
handshake, and for all its input before the login. While the pool's memory is used up, new connections wait in the
kernel.
"""

import asyncio
import contextlib
import ipaddress
import logging
import math
import resource
import socket
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol, cast
from weakref import WeakValueDictionary

from kvstore.callers import Account, Leaf, ParentAccount, Scheduler
from kvstore.net import unix
from kvstore.net.scheduled import ScheduledTransport
from kvstore.net.start_queue import StartQueue
from kvstore.net.tls import Certificate, CertificateCheck, TlsCredentials, TlsError, TlsTransport
from kvstore.system import platform

logger = logging.getLogger(__name__)

_BACKLOG: Final = 4096  # Linux's default maximum
_TLS_HANDSHAKE_TIMEOUT_S: Final = 60.0
"""The time limit of a TLS handshake.

It is long, because a client that opens thousands of connections at once is slow to finish each handshake. An unfinished
connection is evicted sooner if a new connection needs its place.
"""
# How many connections of one host may wait in the scheduler at once to begin a TLS handshake. If more handshakes began
# together, they would only delay each other.
_STARTING_MAX: Final = 16
_TLS_FIRST_BYTE: Final = b"\x16"  # the type of a handshake record
CONNECTION_BYTES: Final = 24 << 10
"""Approximate memory of an idle connection."""
_TLS_BYTES: Final = 40 << 10  # the additional memory of a connection with TLS
# At the connection limit, a new connection evicts an existing one. Connections that have not logged in are evicted
# first if their number exceeds the limit divided by this constant. With a limit of 800, that is more than 100 such
# connections.
_ANONYMOUS_DIVISOR: Final = 8
_ACCEPT_RETRY_S: Final = 0.1
_ACCEPT_BATCH: Final = 8
"""How many connections are accepted in one iteration of the event loop.

The number is small, because each new connection may evict an existing connection, whose file descriptor is freed only
in the next iteration. Until then, both connections hold a descriptor.
"""
_EVICTION_SAMPLE: Final = 256  # connections examined in one search for an idle one
_EVICTABLE_AFTER_IDLE_S: Final = 0.1
"""A connection that was accepted or used within this many seconds is not evicted."""
_LOGIN_GRACE_S: Final = 2.0
"""How long a connection has to log in before it may be evicted to free memory for new connections."""


class ConnectionLimits(NamedTuple):
    """The maximum numbers of incoming connections on the client port, the peer port and the metrics port."""

    clients: int
    peers: int
    probes: int


def connection_limits() -> ConnectionLimits:
    """Divide `RLIMIT_NOFILE` among the client port, the peer port and a reserve.

    The reserve covers the metrics port, databases, snapshots, outgoing peer connections and the runtime.
    """
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if descriptors == resource.RLIM_INFINITY:
        descriptors = 1 << 20
    peers = min(max(descriptors // 8, 32), 256)
    reserve = min(max(descriptors // 8, 80), 512)
    clients = min(max(descriptors - peers - reserve, 1), 16384)
    probes = min(max(descriptors // 64, 16), 256)
    return ConnectionLimits(clients=clients, peers=peers, probes=probes)


def is_wildcard(host: str) -> bool:
    """Return whether `host` is any spelling of `0.0.0.0` or `[::]`."""
    with contextlib.suppress(ValueError):
        address = ipaddress.IPv6Address(host.strip("[]"))
        return (address.ipv4_mapped or address).is_unspecified
    with contextlib.suppress(OSError, ValueError):
        return not any(socket.inet_aton(host))
    return not host


def bind_socket(address: str) -> socket.socket:
    """Bind a socket to `HOST:PORT` or `unix://PATH`.

    As in etcd, a wildcard host covers both IPv4 and IPv6. If a host name has both IPv4 and IPv6 addresses, IPv4 is
    used.

    Raises:
        OSError: If the address is in use or does not belong to this machine.
    """
    if address.startswith(unix.SCHEME):
        return unix.bind(address.removeprefix(unix.SCHEME))
    host, _, port = address.rpartition(":")
    if is_wildcard(host):
        host = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104 - the operator asked for it
    candidates = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
    family, kind, protocol, _, local_address = min(candidates, key=lambda candidate: candidate[0] != socket.AF_INET)
    sock = socket.socket(family, kind, protocol)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if host == "::":
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.bind(local_address)
    except OSError:
        sock.close()
        raise
    return sock


class Evictable(Protocol):
    """The methods that a `Listener` needs from the asyncio protocol of each connection."""

    def idle_since(self) -> float | None:
        """Return the loop time of the last request (0 if there was none), or None while one is being served."""

    def evict(self, reason: str) -> None:
        """Close the connection without waiting for the other side, and tell it why if that is possible."""


@dataclass(eq=False, slots=True)
class _Connection:
    """An accepted socket, from before its TLS handshake until it ends."""

    sock: socket.socket
    peername: object
    host: str
    accepted_at: float
    grace_from: float = math.inf
    """The loop time at which the client's period for logging in (`_LOGIN_GRACE_S`) begins.

    It is infinity while this node is delaying the connection's set-up, so that the delay does not use up the client's
    time.
    """
    account: Account = field(init=False)
    transport: asyncio.Transport | None = None
    """None until the TLS handshake, if any, is complete."""
    handshake: asyncio.Task[None] | None = None

    def idle_since(self) -> float | None:
        protocol = self._protocol()
        since = 0.0 if protocol is None else protocol.idle_since()
        return None if since is None else max(since, self.accepted_at)

    def evict(self, reason: str) -> None:
        """Close the connection. How it is closed depends on how far it has been set up."""
        protocol = self._protocol()
        if protocol is not None:
            protocol.evict(reason)
            return
        if self.transport is not None:  # The transport is already closing, but could wait forever to write its buffer.
            self.transport.abort()
            return
        if self.handshake is not None:
            self.handshake.cancel()
            return
        # The connection has no transport yet, but the event loop may already be using the socket, so do not close the
        # socket here. Only shut it down. The loop closes it when it reads the end of file.
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)

    def _protocol(self) -> Evictable | None:
        if self.transport is None or self.transport.is_closing():
            return None
        return cast("Evictable", self.transport.get_protocol())


class Spawn(Protocol):
    """Start a long-lived task, like `asyncio.create_task`. The server's version also handles a task's failure."""

    def __call__(self, work: Coroutine[Any, Any, None], /, *, name: str) -> asyncio.Task[None]:
        """Run `work` in a new task."""


class Listener:
    """Accepts connections on one or more addresses, up to a common limit.

    Args:
        make_protocol: Creates the `Evictable` protocol of a connection. It receives a function to call once the
            connection has ended.
        scheduler: Accounts for the time and memory that each connection uses.
        name: The name of the port's anonymous pool.
        limit: Maximum number of connections. It is lowered if that many idle connections exceed the memory limit.
        tcp_timeout_s: Seconds without a TCP acknowledgement after which the kernel drops a connection.
        check_certificate: Returns why a verified client certificate must still be rejected, or None to accept it.
    """

    def __init__(
        self,
        make_protocol: Callable[[Callable[[], None]], asyncio.Protocol],
        *,
        scheduler: Scheduler,
        name: str,
        limit: int,
        tcp_timeout_s: int,
        check_certificate: CertificateCheck = lambda _certificate: None,
    ) -> None:
        self._make_protocol = make_protocol
        self._limit = limit
        self._tcp_timeout_s = tcp_timeout_s
        self._check_certificate = check_certificate
        self._scheduler = scheduler
        self._pool = scheduler.pool(name, wanted_bytes=2 * limit * (CONNECTION_BYTES + _TLS_BYTES))
        self._start_queue = StartQueue(scheduler)
        self._sockets: dict[socket.socket, TlsCredentials | None] = {}
        self._accept_loops: list[asyncio.Task[None]] = []
        # The connections that are still being set up, with the task that does so.
        self._establishing: dict[_Connection, asyncio.Task[None]] = {}
        # An ordered set of all connections, which `_sample_idle` rotates.
        self._connections: OrderedDict[_Connection, None] = OrderedDict()
        self._by_account: dict[Leaf, _Connection] = {}
        # For each host, the semaphore that enforces `_STARTING_MAX`.
        self._starting: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @property
    def connections(self) -> int:
        """Number of open connections."""
        return len(self._connections)

    def listen(self, address: str, *, tls: TlsCredentials | None = None) -> int:
        """Listen on `HOST:PORT`, with TLS if `tls` is given. Connections wait in the kernel until `start`.

        Returns:
            The port number, which the system chooses if `address` has port 0.

        Raises:
            OSError: If the address cannot be bound.
        """
        sock = bind_socket(address)
        try:
            if sock.family != socket.AF_UNIX:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # accepted sockets inherit this
            sock.setblocking(False)
            sock.listen(_BACKLOG)
        except OSError:
            sock.close()
            raise
        self._sockets[sock] = tls
        self._limit = min(self._limit, self._scheduler.memory_max // _idle_bytes(tls))
        _, port = unix.host_and_port(sock.getsockname())
        return port

    def start(self, spawn: Spawn = asyncio.create_task) -> None:
        """Begin to accept connections on every address given to `listen`."""
        assert not self._accept_loops, "a listener starts once"
        self._accept_loops = [spawn(self._accept_in_turns(sock), name="accept") for sock in self._sockets]

    async def stop_accepting(self) -> None:
        """Have the kernel refuse new connections."""
        for task in self._accept_loops:
            task.cancel()
        await asyncio.gather(*self._accept_loops, return_exceptions=True)
        for listening in self._sockets:
            unix.close(listening)

    async def close(self) -> None:
        """Stop accepting and abort unfinished handshakes. The caller closes the established connections."""
        await self.stop_accepting()
        for connection in self._establishing:
            self._evict(connection, "the node is shutting down")
        await asyncio.gather(*self._establishing.values(), return_exceptions=True)

    async def _accept_in_turns(self, listening: socket.socket) -> None:
        """Run the accept loop under the scheduler, so that accepting connections takes turns with other work.

        The loop's time is charged to the anonymous pool, the budget for connections that have not logged in.
        """
        parent = self._scheduler.parent_account(self._pool, "node", "accept")
        account = self._scheduler.shared_account(parent)
        await account.spawn(self._accept_loop(listening))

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
        """Accept one connection and start setting it up, or close it if the connection limit does not allow it."""
        sock, remote = listening.accept()
        host, _ = unix.host_and_port(remote)
        host = host.removeprefix("::ffff:")  # an IPv4 client of a dual-stack socket
        with contextlib.ExitStack() as cleanup:
            cleanup.enter_context(sock)
            await self._wait_for_room_in_pool()
            _, port = unix.host_and_port(listening.getsockname())
            is_admitted = await self._admit(host, port=port)
            if not is_admitted:
                return
            cleanup.pop_all()

        sock.setblocking(False)
        platform.set_tcp_timeout(sock, self._tcp_timeout_s)
        now = asyncio.get_running_loop().time()
        connection = _Connection(sock, remote, host, accepted_at=now)
        self._connections[connection] = None

        account = self._scheduler.open(self._pool, host, partial(self._cut_off, connection))
        connection.account = account
        self._by_account[account] = connection
        tls = self._sockets[listening]
        self._establishing[connection] = account.spawn(self._establish(connection, tls))
        account.hold(_idle_bytes(tls))

    async def _wait_for_room_in_pool(self) -> None:
        """Wait until an eighth of the memory for anonymous connections is free, so that they can buffer their input.

        Meanwhile, evict connections that have not logged in within `_LOGIN_GRACE_S`.
        """
        while self._pool.held_bytes > self._pool.memory_max * 7 / 8:
            oldest = self._by_account[self._pool.pick_victim()]
            is_in_grace_period = asyncio.get_running_loop().time() < oldest.grace_from + _LOGIN_GRACE_S
            if oldest.account.waiting or is_in_grace_period:
                await asyncio.sleep(_EVICTABLE_AFTER_IDLE_S / 4)
            else:
                logger.warning(
                    "closing a connection that has not logged in, for a new one", extra={"remote": oldest.host}
                )
                self._evict(oldest, "kvstore: too many connections have not logged in; make a call after connecting")

    async def _admit(self, host: str, *, port: int) -> bool:
        """Return whether a new connection from `host` may stay. At the limit, first try to evict another connection."""
        arrived_at = asyncio.get_running_loop().time()
        while len(self._connections) >= self._limit:
            fields = {"port": port, "limit": self._limit, "remote": host}
            cutoff = asyncio.get_running_loop().time() - _EVICTABLE_AFTER_IDLE_S
            # Collect candidates for eviction, each with the time since which it counts as idle.
            if self._pool.connections > max(1, self._limit // _ANONYMOUS_DIVISOR):
                anonymous_connection = self._by_account[self._pool.pick_victim()]
                # An anonymous connection counts as idle since it was accepted, even if it has a call open.
                candidates = {anonymous_connection: anonymous_connection.accepted_at}
                # This candidate is certain to become evictable, once it is `_EVICTABLE_AFTER_IDLE_S` old. So the new
                # connection should keep waiting instead of being refused. The loop refuses a connection that has waited
                # too long since `arrived_at`, and infinity turns that check off.
                arrived_at = math.inf
            else:
                candidates = _sample_idle(self._connections) or self._connection_of_hoarder(for_host=host)

            victim = min(candidates, key=candidates.__getitem__, default=None)
            if victim is not None and candidates[victim] <= cutoff:
                logger.warning("connection limit reached, closing an idle connection; check ulimit -n", extra=fields)
                self._evict(victim, f"kvstore: the limit of {self._limit} connections is reached")
            elif candidates and arrived_at > cutoff:  # the new connection has waited less than _EVICTABLE_AFTER_IDLE_S
                # No candidate has been idle for long enough yet. Wait, and see whether one of them stays idle.
                await asyncio.sleep(_EVICTABLE_AFTER_IDLE_S / 4)
            else:
                logger.warning("connection limit reached, refusing a connection; check ulimit -n", extra=fields)
                return False
        return True

    def _connection_of_hoarder(self, *, for_host: str) -> dict[_Connection, float]:
        """If one caller holds over half of the connection limit, return one of its connections to evict.

        The result maps that connection to the time at which it was accepted. The result is empty if there is no such
        caller. It is also empty if that caller is the host from which the new connection comes (`for_host`).
        """
        callers = [child for child in self._scheduler.root.children.values() if isinstance(child, ParentAccount)]
        caller = max(callers, key=lambda each: each.connections)
        is_hoarding = 2 * caller.connections > self._limit
        is_same_host = caller.kind != "user" and caller.name == for_host
        if not is_hoarding or is_same_host:
            return {}
        victim = self._by_account.get(caller.pick_victim())
        return {} if victim is None else {victim: victim.accepted_at}

    async def _establish(self, connection: _Connection, tls: TlsCredentials | None) -> None:
        """Perform the TLS handshake, if any, and attach the connection's protocol.

        On failure, the connection no longer counts toward the limit.
        """

        def make_protocol() -> asyncio.Protocol:
            return self._make_protocol(lambda: self._release(connection))

        async def connect(protocol: asyncio.Protocol) -> ScheduledTransport:
            transport = ScheduledTransport(connection.account, protocol, connection.peername)
            await asyncio.get_running_loop().connect_accepted_socket(lambda: transport, connection.sock)
            return transport

        try:
            await self._start_queue.wait(connection.account)
            connection.grace_from = asyncio.get_running_loop().time()
            if tls is not None and tls.config.accepts_plaintext:
                client_uses_tls = await _starts_with_tls(connection)
                if not client_uses_tls:
                    tls = None
            if tls is None:
                connection.transport = await connect(make_protocol())
                return

            tls_transport = TlsTransport(tls)
            await connect(tls_transport)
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
            if connection.transport is None:
                self._release(connection)

    async def _handshake(self, connection: _Connection, tls_transport: TlsTransport, tls: TlsCredentials) -> None:
        def rejection_reason(certificate: Certificate) -> str | None:
            return self._check_certificate(certificate) or tls.disallowed_name_reason(certificate)

        connection.handshake = asyncio.current_task()
        try:
            async with asyncio.timeout(_TLS_HANDSHAKE_TIMEOUT_S):
                await tls_transport.wait_for_client()
            connection.grace_from = math.inf
            await self._wait_to_start(connection.account)
            connection.grace_from = asyncio.get_running_loop().time()
            async with asyncio.timeout(_TLS_HANDSHAKE_TIMEOUT_S):
                await tls_transport.handshake(rejection_reason)
            certificate = tls_transport.get_extra_info("certificate")
            if certificate is not None and tls.clients is not None:
                tls.clients.add(certificate, tls_transport)
        except TlsError as error:
            tls.handshake_failures += 1
            _, port, *_ = tls_transport.get_extra_info("sockname") or ("", 0)
            logger.warning("TLS handshake failed", extra={"port": port, "remote": connection.host, "reason": error})
            await tls_transport.linger()  # lets the client read the TLS alert before the connection closes
            raise
        finally:
            connection.handshake = None

    async def _wait_to_start(self, account: Account) -> None:
        """Wait for a time slice in which to begin a TLS handshake.

        If many connections from the same host are waiting, the handshakes that are already in progress go first.
        Otherwise the node could run the costly first step of thousands of handshakes before it finished any of them,
        and the handshakes would time out.
        """
        starting = self._starting.setdefault(account.host, asyncio.Semaphore(_STARTING_MAX))
        is_crowded = starting.locked()
        async with starting:
            if is_crowded:
                account.move_to_back()
            await asyncio.sleep(0)

    def _evict(self, connection: _Connection, reason: str) -> None:
        """Close a connection at once, and free its place for a new connection."""
        self._release(connection)
        connection.evict(reason)
        if connection.transport is not None:
            connection.transport.abort()

    def _cut_off(self, connection: _Connection, reason: str) -> None:
        """Close a connection at the scheduler's request."""
        if connection.account.is_anonymous:
            self._evict(connection, reason)
        else:
            connection.evict(reason)  # The socket stays open briefly, so that the client can read the reason.

    def _release(self, connection: _Connection) -> None:
        """Stop counting a connection, and close its account. Further calls do nothing."""
        if connection in self._connections:
            connection.account.close()
            self._start_queue.release(connection.account)
            del self._connections[connection]
            del self._by_account[connection.account]


def _idle_bytes(tls: TlsCredentials | None) -> int:
    """Return the approximate memory of an idle connection."""
    return CONNECTION_BYTES if tls is None else CONNECTION_BYTES + _TLS_BYTES


async def _starts_with_tls(connection: _Connection) -> bool:
    """Wait for the client's first byte, and return whether it begins a TLS handshake.

    The byte stays in the socket. On failure the socket is closed here, because no transport owns it yet.
    """
    with contextlib.ExitStack() as cleanup:
        cleanup.enter_context(connection.sock)
        async with asyncio.timeout(_TLS_HANDSHAKE_TIMEOUT_S):
            await wait_readable(connection.sock)
        first = connection.sock.recv(1, socket.MSG_PEEK)
        cleanup.pop_all()
    return first == _TLS_FIRST_BYTE


def _sample_idle(connections: OrderedDict[_Connection, None]) -> dict[_Connection, float]:
    """Return the idle connections among the first `_EVICTION_SAMPLE`, each with the time at which it became idle.

    The examined connections are moved to the end, so that the next call examines different connections.
    """
    idle = {}
    for connection in list(islice(connections, _EVICTION_SAMPLE)):
        connections.move_to_end(connection)
        since = connection.idle_since()
        if since is not None:
            idle[connection] = since
    return idle


async def wait_readable(sock: socket.socket) -> None:
    """Wait for input or a connection. Unlike `loop.sock_accept`, this leaks no socket when it is cancelled."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(sock.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(sock.fileno())
