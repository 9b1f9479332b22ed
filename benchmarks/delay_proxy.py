"""A TCP proxy that simulates network latency: `python -m benchmarks.delay_proxy ROUND_TRIP_MS PORT:TARGET_PORT...`."""

import asyncio
import selectors
import sys
import time
from contextlib import closing, suppress
from functools import partial

from kvstore.net.ports import HOST


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float) -> None:
    loop = asyncio.get_running_loop()
    with closing(writer), suppress(OSError):
        while data := await reader.read(1 << 20):
            loop.call_at(time.monotonic() + delay_s, writer.write, data)
        await asyncio.sleep(delay_s)


async def _connect(port: int, delay_s: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError):
        target_reader, target_writer = await asyncio.open_connection(HOST, port)
        await asyncio.gather(_forward(reader, target_writer, delay_s), _forward(target_reader, writer, delay_s))


async def _serve(round_trip_ms: str, *routes: str) -> None:
    one_way_delay_s = float(round_trip_ms) / 2 / 1000
    for route in routes:
        port, target = map(int, route.split(":"))
        await asyncio.start_server(partial(_connect, target, one_way_delay_s), HOST, port)
    await asyncio.Future()


if __name__ == "__main__":
    # epoll would round every delay up to a whole millisecond.
    asyncio.SelectorEventLoop(selectors.SelectSelector()).run_until_complete(_serve(*sys.argv[1:]))
