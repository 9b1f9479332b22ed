"""TCP between `Host`s, with faults. Real sockets listen, connect and accept, but the data stays in memory."""

import asyncio
import socket
from collections import deque
from collections.abc import Iterable
from contextlib import AbstractContextManager
from contextvars import Context, copy_context
from math import inf
from typing import Any, NamedTuple

from kvstore.net.ports import HOST
from kvstore.peers.transport.host_monitor import Traffic
from tests.virtual.hosts import Host, current_host, holding

Link = tuple[Host, Host]
"""The direction from the first host to the second."""

_KERNEL_BYTES = 256 << 10  # sent but unread data beyond this counts as the sender's write buffer
_HIGH_WATER_BYTES = 64 << 10
_SEGMENT_BYTES = 4 << 10  # a narrow link delivers a large write in such pieces
_SYN_RETRY_S = 1.0


class _Slowdown(NamedTuple):
    links: frozenset[Link]
    delay_s: float
    bytes_per_s: float


class Network:
    """Carries all connections of an event loop.

    Attributes:
        outside: The host of all code that belongs to no other, such as the test and its clients.
        listeners: The host of each port.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.outside = Host("clients")
        self.listeners: dict[int, Host] = {}
        self.ends: dict[End, None] = {}  # the open ones, in a reproducible order
        self._dialed: dict[socket.socket, End] = {}
        self._unaccepted: dict[tuple[int, ...], End] = {}  # by the listener's and the dialer's port
        self._cuts: list[frozenset[Link]] = []
        self._slowdowns: list[_Slowdown] = []
        self._busy_until: dict[Link, float] = {}

    def cut(self, links: Iterable[Link]) -> AbstractContextManager[None]:
        """Drop all packets on `links` during the block. Afterwards, TCP delivers the data of open connections."""
        return holding(self._cuts, frozenset(links), self.retransmit)

    def slowed(
        self, links: Iterable[Link], *, delay_s: float = 0.0, bytes_per_s: float = inf
    ) -> AbstractContextManager[None]:
        """Delay what is sent on `links` during the block. A link's connections share its bandwidth and its queue."""
        return holding(self._slowdowns, _Slowdown(frozenset(links), delay_s, bytes_per_s))

    def connections(self, host: Host) -> list["End"]:
        """Return a host's ends of its open connections."""
        return [end for end in self.ends if end.host is host]

    def passes(self, sender: Host, receiver: Host) -> bool:
        is_cut = self._cuts and any((sender, receiver) in cut for cut in self._cuts)
        return sender.is_powered and receiver.is_powered and not is_cut

    def retransmit(self) -> None:
        """Deliver what has waited for a link or a host."""
        for end in self.ends:
            end.schedule()

    def arrivals(self, link: Link, data: bytes) -> list[tuple[float, bytes]]:
        """Return the pieces of `data`, which is sent now, each with the time at which it arrives."""
        if not (slowdowns := [slowdown for slowdown in self._slowdowns if link in slowdown.links]):
            return [(0.0, data)]
        delay_s, bytes_per_s = sum(each.delay_s for each in slowdowns), min(each.bytes_per_s for each in slowdowns)
        pieces, size = [], len(data) if bytes_per_s == inf else _SEGMENT_BYTES
        for piece in [data[start : start + size] for start in range(0, len(data), size)] if data else [data]:
            self._busy_until[link] = max(self._busy_until.get(link, 0), self.loop.time()) + len(piece) / bytes_per_s
            pieces.append((self._busy_until[link] + delay_s, piece))
        return pieces

    # Methods of the event loop that this class replaces

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        dialer = current_host(self.outside)
        address = (address[0], dialer.redirects.get(address[1], address[1]))
        listener = self.listeners[address[1]]
        while not (self.passes(dialer, listener) and self.passes(listener, dialer)):  # noqa: ASYNC110 - as TCP does
            await asyncio.sleep(_SYN_RETRY_S)
        for link in ((dialer, listener), (listener, dialer)):
            await asyncio.sleep(self.arrivals(link, b"")[0][0] - self.loop.time())
        sock.setblocking(True)  # the kernel answers at once on the loopback interface
        sock.connect(address)
        sock.setblocking(False)
        ports = sock.getsockname()[1], address[1]
        near, far = End(self, dialer, ports), End(self, listener, ports[::-1])
        near.other, far.other = far, near
        self._dialed[sock], self._unaccepted[ports[::-1]] = near, far

    def make_socket_transport(self, sock: socket.socket, protocol: Any, waiter: Any = None, **_: Any) -> "End":
        end = self._dialed.pop(sock, None) or self._unaccepted.pop((sock.getsockname()[1], sock.getpeername()[1]))
        end.attach(sock, protocol, waiter)
        return end

    def add_reader(self, fd: int, callback: Any, *args: Any) -> None:
        """Call back only once, or the socket of a paused listener would keep the loop from ever being idle."""
        loop: Any = self.loop
        Context().run(loop._add_reader, fd, lambda: (loop._remove_reader(fd), callback(*args)))


class End(asyncio.Transport):
    """One end of a connection. It also stands in for its socket."""

    other: "End"

    def __init__(self, network: Network, host: Host, ports: tuple[int, ...]) -> None:
        self.host = host
        self._extra = {"socket": self, "sockname": (HOST, ports[0]), "peername": (HOST, ports[1])}
        self._network, self._loop = network, network.loop
        self._protocol: Any = None
        self._inbox: deque[tuple[float, bytes]] = deque()  # with times of arrival; empty bytes are the end of input
        self._inbox_bytes = self._sent = self._received = 0
        self._is_reading = self._is_scheduled = self._is_closing = self._is_write_paused = self._is_silent = False

    def attach(self, sock: socket.socket, protocol: Any, waiter: "asyncio.Future[None]") -> None:
        self._sock, self._protocol, self._context = sock, protocol, copy_context()
        self._network.ends[self] = None
        self._is_reading = True
        self._loop.call_soon(protocol.connection_made, self)
        self._loop.call_soon(lambda: waiter.done() or waiter.set_result(None))
        self.schedule()
        if self.other._protocol is not None:
            if not self.other._is_closing:
                self._loop.remove_reader(self.other._sock.fileno())
        elif not self.other._is_closing:  # only the kernel can tell that the other end is closed without a transport
            self._loop.add_reader(sock.fileno(), self._enqueue, 0.0, b"")
        if not self.host.is_alive:
            self.abort()

    # Faults

    def reset(self) -> None:
        """End the connection at both ends at once."""
        for end in (self, self.other):
            end._close(ConnectionResetError("Connection reset by peer"))

    def silence(self) -> None:
        """Drop the connection's packets for ever, as a firewall does that has forgotten it."""
        self._is_silent = self.other._is_silent = True

    # Receiving

    def schedule(self) -> None:
        if self._inbox and self._is_reading and not self._is_scheduled:
            self._is_scheduled = True
            if arrival := self._inbox[0][0]:
                self._loop.call_at(arrival, self._deliver, context=self._context)
            else:
                self._loop.call_soon(self._deliver, context=self._context)

    def _enqueue(self, arrival: float, data: bytes) -> None:
        if not self._is_closing:
            self._inbox.append((arrival, data))
            self._inbox_bytes += len(data)
            self.schedule()

    def _can_receive(self) -> bool:
        return not self._is_silent and self._network.passes(self.other.host, self.host)

    def _deliver(self) -> None:
        self._is_scheduled = False
        if not (self._inbox and self._is_reading and self._can_receive()):
            return
        try:
            if self._inbox[0][1]:
                self._read()
            else:
                self._is_reading = False
                self._inbox.clear()
                if not self._protocol.eof_received():
                    self.close()
        except Exception as error:
            self._loop.call_exception_handler({"message": "a protocol has failed", "exception": error})
            self._close(error)
        self.schedule()

    def _read(self) -> None:
        inbox, pieces, now = self._inbox, [self._inbox.popleft()[1]], self._loop.time()
        while inbox and inbox[0][1] and inbox[0][0] <= now:
            pieces.append(inbox.popleft()[1])
        data, is_buffered = b"".join(pieces), isinstance(self._protocol, asyncio.BufferedProtocol)
        if is_buffered:
            buffer = self._protocol.get_buffer(-1)
            if len(data) > len(buffer):
                inbox.appendleft((0.0, data[len(buffer) :]))
                data = data[: len(buffer)]
            buffer[: len(data)] = data
        self._inbox_bytes -= len(data)
        self._received += 1
        if self.other._is_write_paused and not self.other.get_write_buffer_size():
            self.other._is_write_paused = False
            self._loop.call_soon(self.other._resume_writing, context=self.other._context)
        if is_buffered:
            self._protocol.buffer_updated(len(data))
        else:
            self._protocol.data_received(data)

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = not self._is_closing
        self.schedule()

    # Sending

    def write(self, data: Any) -> None:
        if data and not self._is_closing:
            self._send(bytes(data))
            if not self._is_write_paused and self.get_write_buffer_size() > _HIGH_WATER_BYTES:
                self._is_write_paused = True
                self._protocol.pause_writing()

    def write_eof(self) -> None:
        self._send(b"")

    def _send(self, data: bytes) -> None:
        self._sent += 1
        self._received += self._can_receive() and self._network.passes(self.host, self.other.host)
        for arrival, piece in self._network.arrivals((self.host, self.other.host), data):
            self.other._enqueue(arrival, piece)

    def _resume_writing(self) -> None:
        if not (self._is_closing or self._is_write_paused):
            self._protocol.resume_writing()

    def get_write_buffer_size(self) -> int:
        return max(0, self.other._inbox_bytes - _KERNEL_BYTES)

    # Closing

    def close(self) -> None:
        self._close(None)

    def abort(self) -> None:
        self._close(None)

    def is_closing(self) -> bool:
        return self._is_closing

    def _close(self, error: Exception | None) -> None:
        if self._is_closing:
            return
        self._is_closing, self._is_reading = True, False
        self._inbox.clear()
        self._send(b"")
        if self._protocol is not None:
            del self._network.ends[self]
            self._loop.remove_reader(self._sock.fileno())
            self._sock.close()
            self._loop.call_soon(self._protocol.connection_lost, error, context=self._context)

    # The socket

    def setsockopt(self, *_option: object) -> None:
        pass

    def traffic(self) -> Traffic:
        """Stand in for `read_traffic`. The kernel of a reachable host acknowledges every write."""
        return Traffic(self._sent, self._received, 0.0)
