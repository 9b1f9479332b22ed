"""A TCP proxy that delays, throttles or breaks connections.

Tests run it on their own event loop, so it follows the virtual clock. Benchmarks run it as a process:
`python -m benchmarks.tcp_proxy ROUND_TRIP_MS PORT:TARGET_PORT...`. There its CPU time counts against the store that
sends more messages, which is why it uses asyncio's protocols and not the slower streams.
"""

import asyncio
import selectors
import socket
import struct
import sys
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from math import inf
from typing import Final, Literal, cast

from kvstore.net.ports import HOST

_READ_MAX_BYTES: Final = 1 << 18
_THROTTLED_READS_PER_S: Final = 10
_RECORDED_BYTES: Final = 4096

_PauseReason = Literal["connecting", "stalled", "throttled", "backpressure"]


class _Side(asyncio.BufferedProtocol):
    """One of a connection's two sockets. What it receives is sent on the `other`."""

    transport: asyncio.Transport
    other: "_Side"

    def __init__(self, proxy: "TcpProxy", on_connected: Callable[["_Side"], None] = lambda _: None) -> None:
        self.first_bytes = b""
        self._proxy = proxy
        self._on_connected = on_connected
        self._loop = asyncio.get_running_loop()
        self._buffer = bytearray(int(min(_READ_MAX_BYTES, proxy.bytes_per_s / _THROTTLED_READS_PER_S)))
        self._pause_reasons: set[_PauseReason] = set()
        self._in_transit: deque[bytearray | None] = deque()  # keeps the order, unlike timers with equal deadlines

    def pause(self, reason: _PauseReason) -> None:
        self._pause_reasons.add(reason)
        self.transport.pause_reading()

    def resume(self, reason: _PauseReason) -> None:
        self._pause_reasons.discard(reason)
        if not self._pause_reasons:
            self.transport.resume_reading()
            if self.transport.is_closing():
                self._forward(None)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._on_connected(self)

    def get_buffer(self, _sizehint: int) -> bytearray:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        data = self._buffer[:nbytes]
        self._forward(data)
        self._proxy.forwarded_bytes += nbytes
        if len(self.first_bytes) < _RECORDED_BYTES:
            self.first_bytes += data
        if self._proxy.bytes_per_s < inf:
            self.pause("throttled")
            self._loop.call_later(nbytes / self._proxy.bytes_per_s, self.resume, "throttled")

    def connection_lost(self, _error: Exception | None) -> None:
        if not self._pause_reasons:  # otherwise `resume` passes it on
            self._forward(None)

    def pause_writing(self) -> None:
        self.other.pause("backpressure")

    def resume_writing(self) -> None:
        self.other.resume("backpressure")

    def _forward(self, data: bytearray | None) -> None:
        """After the delay, send `data` on the other socket, or close that if `data` is None."""
        self._in_transit.append(data)
        if self._proxy.delay_s:
            self._loop.call_later(self._proxy.delay_s, self._deliver)
        else:
            self._deliver()

    def _deliver(self) -> None:
        if (data := self._in_transit.popleft()) is None:
            self._loop.call_soon(self.other.transport.close)  # asyncio closes twice if asked within `resume_writing`
        elif not self.other.transport.is_closing():
            self.other.transport.write(data)


@dataclass(frozen=True)
class ProxiedConnection:
    """The proxy's sockets to the two ends of a connection. A stalled direction passes on nothing, not even a close."""

    dialer: _Side
    listener: _Side

    def stall_upstream(self) -> None:
        """Hold back what the dialer sends."""
        self.dialer.pause("stalled")

    def stall_downstream(self) -> None:
        """Hold back what the listener sends."""
        self.listener.pause("stalled")

    def black_hole(self) -> None:
        """Stall both directions."""
        self.stall_upstream()
        self.stall_downstream()

    def resume(self) -> None:
        """End all stalls."""
        self.dialer.resume("stalled")
        self.listener.resume("stalled")

    def half_close(self) -> None:
        """Send FIN to the listener, unnoticed by the dialer."""
        self.black_hole()
        self.listener.transport.write_eof()

    def reset(self) -> None:
        """Send RST to both ends."""
        for transport in (self.dialer.transport, self.listener.transport):
            if (sock := transport.get_extra_info("socket")).fileno() != -1:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # on, for 0 seconds
                transport.abort()


class TcpProxy:
    """Forwards new connections to `target`. `bytes_per_s` and `delay_s` apply to each direction of each connection."""

    def __init__(self, target: str, *, bytes_per_s: float = inf, delay_s: float = 0.0) -> None:
        self.target = target
        self.bytes_per_s = bytes_per_s
        self.delay_s = delay_s
        self.connections: list[ProxiedConnection] = []
        self.new_connections_to_black_hole = 0  # counts down
        self.forwarded_bytes = 0  # in both directions
        self.source: tuple[str, int] | None = None  # the address to which connections to `target` are bound

    @asynccontextmanager
    async def listening(self, port: int = 0) -> AsyncIterator[str]:
        """Run the proxy, and yield its address. On exit, reset its connections."""
        loop, tasks = asyncio.get_running_loop(), []

        def accept(dialer: _Side) -> None:
            tasks.append(loop.create_task(self._connect(dialer)))  # starts before the socket is first read

        server = await loop.create_server(lambda: _Side(self, accept), HOST, port)
        try:
            yield f"{HOST}:{server.sockets[0].getsockname()[1]}"
        finally:
            loop.remove_reader(server.sockets[0].fileno())
            for _ in range(5):  # let connections that were just accepted reach `accept`
                await asyncio.sleep(0)
            server.close()
            await asyncio.gather(*tasks)
            for connection in self.connections:
                connection.reset()

    async def _connect(self, dialer: _Side) -> None:
        dialer.pause("connecting")
        listener = _Side(self)
        dialer.other, listener.other = listener, dialer
        host, port = self.target.split(":")
        try:
            await asyncio.get_running_loop().create_connection(
                lambda: listener, host=host, port=int(port), local_addr=self.source
            )
        except OSError:
            dialer.transport.close()
            return
        self.connections.append(connection := ProxiedConnection(dialer, listener))
        if self.new_connections_to_black_hole:
            self.new_connections_to_black_hole -= 1
            connection.black_hole()
        dialer.resume("connecting")


async def _serve(round_trip_ms: str, *routes: str) -> None:
    async with AsyncExitStack() as stack:
        for port, target_port in (route.split(":") for route in routes):
            proxy = TcpProxy(f"{HOST}:{target_port}", delay_s=float(round_trip_ms) / 2 / 1000)
            await stack.enter_async_context(proxy.listening(int(port)))
        await asyncio.Event().wait()


if __name__ == "__main__":
    # epoll and uvloop would round every delay to whole milliseconds.
    asyncio.SelectorEventLoop(selectors.SelectSelector()).run_until_complete(_serve(*sys.argv[1:]))
