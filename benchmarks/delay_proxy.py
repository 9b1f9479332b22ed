"""A TCP proxy that simulates network latency: `python -m benchmarks.delay_proxy ROUND_TRIP_MS PORT:TARGET_PORT...`.

It shares the processor with the nodes that are measured, so it uses plain sockets. The tests' `TcpProxy`, which needs
asyncio for the virtual clock, takes twice the CPU time per message, and that would count against the store that sends
more messages. Sends block: a node that does not read delays all connections.
"""

import select
import socket
import sys
import time
from collections import deque
from contextlib import suppress

from kvstore.net.ports import HOST

_READ_BYTES = 1 << 16


class _Proxy:
    def __init__(self, one_way_s: float, target_ports: dict[socket.socket, int]) -> None:
        self._one_way_s = one_way_s
        self._target_ports = target_ports  # by listening socket
        self._destinations: dict[socket.socket, socket.socket] = {}  # by source, until that has ended
        self._in_transit: deque[tuple[float, socket.socket, bytes]] = deque()  # arrival time, destination, data

    def run(self) -> None:
        while True:
            timeout_s = self._deliver()
            # epoll would round every delay up to a whole millisecond.
            readable, _, _ = select.select([*self._target_ports, *self._destinations], [], [], timeout_s)
            for sock in readable:
                if sock in self._target_ports:
                    self._accept(sock)
                else:
                    self._read(sock)

    def _accept(self, listener: socket.socket) -> None:
        client, _ = listener.accept()
        try:
            server = socket.create_connection((HOST, self._target_ports[listener]))
        except OSError:
            client.close()
            return
        for source, destination in ((client, server), (server, client)):
            source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._destinations[source] = destination

    def _read(self, source: socket.socket) -> None:
        try:
            data = source.recv(_READ_BYTES)
        except OSError:
            data = b""
        self._in_transit.append((time.monotonic() + self._one_way_s, self._destinations[source], data))
        if not data:
            del self._destinations[source]

    def _deliver(self) -> float | None:
        """Send the data that is due, and return the seconds until more is."""
        while self._in_transit:
            arrives_at, destination, data = self._in_transit[0]
            if (remaining_s := arrives_at - time.monotonic()) > 0:
                return remaining_s
            self._in_transit.popleft()
            with suppress(OSError):
                if data:
                    destination.sendall(data)
                else:
                    destination.shutdown(socket.SHUT_WR)
        return None


def _main(round_trip_ms: str, *routes: str) -> None:
    pairs = (map(int, route.split(":")) for route in routes)
    target_ports = {socket.create_server((HOST, port)): target for port, target in pairs}
    _Proxy(float(round_trip_ms) / 2 / 1000, target_ports).run()


if __name__ == "__main__":
    _main(*sys.argv[1:])
