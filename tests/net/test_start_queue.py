"""A crowd of new connections does not starve the established ones, and a flood cannot use that to keep others out."""

import asyncio
import os
import socket
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager

import pytest

from kvstore.callers import Scheduler
from kvstore.net import Listener
from kvstore.net.start_queue import WAIT_MAX_S
from tests.waiting import until

pytestmark = pytest.mark.slow


class Worker(asyncio.Protocol):
    """Takes a slice for each byte that it receives, of as many milliseconds as the byte's value, and then answers."""

    def __init__(self, release) -> None:
        self._release = release
        self._tasks = []

    def connection_made(self, transport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._transport.account.log_in("")
        self._tasks.append(self._transport.account.spawn(self._work(data)))

    async def _work(self, data: bytes) -> None:
        for milliseconds in data:
            asyncio.get_running_loop().block(milliseconds / 1000)
            await asyncio.sleep(0)
        self._transport.write(b".")

    def connection_lost(self, _error) -> None:
        for task in self._tasks:
            task.cancel()
        self._release()

    def idle_since(self) -> float:
        return 0.0

    def evict(self, _reason: str) -> None:
        self._transport.abort()


class Port:
    def __init__(self, cleanup: ExitStack, limit: int) -> None:
        self._cleanup = cleanup
        self.listener = Listener(
            Worker, scheduler=Scheduler(clock=time.monotonic), name="port", limit=limit, tcp_timeout_s=60
        )
        self._port = self.listener.listen("127.0.0.1:0")

    def connect(self, *, host: int) -> socket.socket:
        source = f"127.1.{host // 250}.{host % 250 + 1}"
        sock = socket.create_connection(("127.0.0.1", self._port), source_address=(source, 0))
        sock.setblocking(False)
        return self._cleanup.enter_context(sock)


async def time_call(sock: socket.socket, work: list[int]) -> float:
    started_at = time.monotonic()
    sock.sendall(bytes(work))
    assert await asyncio.get_running_loop().sock_recv(sock, 1)
    return time.monotonic() - started_at


@asynccontextmanager
async def serving(limit: int = 1000) -> AsyncIterator[Port]:
    with ExitStack() as cleanup:
        port = Port(cleanup, limit)
        port.listener.start()
        try:
            yield port
        finally:
            await port.listener.close()
    await until(lambda: not port.listener.connections)


@pytest.mark.parametrize("hosts", [1, 300])
async def test_crowd_is_set_up_in_order_and_does_not_starve_a_connection_that_was_charged_for_a_stall(hosts: int):
    async with serving() as port:
        established = port.connect(host=0)
        await time_call(established, [0])
        crowd = asyncio.gather(*(time_call(port.connect(host=number % hosts), [1] * 8) for number in range(300)))
        await asyncio.sleep(0.3)
        assert await time_call(established, [20, 0, 0]) < 1

        waits_s = sorted(await crowd)
        assert waits_s[150] < 0.7 * waits_s[-1]
        assert waits_s[-1] < 1.2 * 300 * 0.008  # the node does not idle


@pytest.mark.parametrize(("host", "wait_max_s"), [(0, WAIT_MAX_S + 2), (1, 0.5)], ids=["same host", "other host"])
@pytest.mark.parametrize("slice_ms", [1, 5])
async def test_flood_of_busy_new_connections_keeps_nobody_out(host: int, wait_max_s: float, slice_ms: int):
    """A caller on the flood's host also shares its time, and waits up to 2 s for one round of its slices."""
    async with serving() as port:
        for _ in range(400):
            port.connect(host=0).sendall(bytes([slice_ms] * 10_000))
        await until(lambda: port.listener.connections == 400)
        assert await time_call(port.connect(host=host), [0]) < wait_max_s


async def test_queue_that_a_stall_has_caused_drains_although_cheap_connections_keep_coming():
    """2,500 connections a second keep the node busy for five eighths of the time."""

    async def call_once(number: int) -> float:
        await asyncio.sleep(number / 2500)
        work_ms = 60 if number == 100 else int(number % 4 == 0)
        with port.connect(host=0) as sock:
            return await time_call(sock, [work_ms])

    async with serving(limit=10_000) as port:
        waits_s = await asyncio.gather(*map(call_once, range(1500)))
    assert max(waits_s[101:400]) > 0.02  # the stall has delayed other connections
    assert max(waits_s[-250:]) < 0.01


async def test_connection_that_is_evicted_from_the_queue_is_closed_at_once():
    async with serving(limit=100) as port:
        descriptors = len(os.listdir("/proc/self/fd"))
        for _ in range(300):
            port.connect(host=0).sendall(bytes([1] * 10_000))
        assert await time_call(port.connect(host=1), [0]) < WAIT_MAX_S
        assert len(os.listdir("/proc/self/fd")) - descriptors < 300 + 150
