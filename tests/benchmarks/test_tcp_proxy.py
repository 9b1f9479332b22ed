"""Most tests that use the proxy would also pass if it did nothing, so these check that it slows and stalls data."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

import pytest

from benchmarks.tcp_proxy import TcpProxy
from kvstore.net.ports import HOST

DATA = random.Random(0).randbytes(1_000_000)


@asynccontextmanager
async def download(*, black_hole: bool = False, **options: float) -> AsyncIterator[tuple[TcpProxy, asyncio.Task]]:
    """Yield a proxy, and a task that reads `DATA` and the server's close through it."""

    def send(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(DATA)
        writer.close()

    async with await asyncio.start_server(send, HOST, 0) as server:
        proxy = TcpProxy(f"{HOST}:{server.sockets[0].getsockname()[1]}", **options)
        proxy.new_connections_to_black_hole = int(black_hole)
        async with proxy.listening() as address:
            reader, writer = await asyncio.open_connection(*address.split(":"))
            with closing(writer):
                yield proxy, asyncio.create_task(reader.read())


@pytest.mark.parametrize("options", [{"delay_s": 2}, {"bytes_per_s": len(DATA) / 2}], ids=["delay", "bandwidth"])
async def test_data_arrives_late_and_in_order(options: dict[str, float]) -> None:
    started_at = time.monotonic()
    async with download(**options) as (_, received):
        assert await received == DATA
    assert time.monotonic() - started_at >= 2


async def test_black_hole_holds_data_until_it_is_resumed() -> None:
    async with download(black_hole=True) as (proxy, received):
        await asyncio.sleep(1)
        assert not proxy.forwarded_bytes
        proxy.connections[0].resume()
        assert await received == DATA
