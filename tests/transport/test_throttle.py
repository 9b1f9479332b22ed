"""How fast a large transfer may go."""

import asyncio

from kvstore.transport.snapshots import Throttle


async def test_throttle_limits_average_rate() -> None:
    loop = asyncio.get_running_loop()
    throttle, started_at = Throttle(bytes_per_s_max=1000), loop.time()
    for size_bytes in (10, 40, 0):
        await throttle.consume(size_bytes)
    assert loop.time() - started_at >= 0.05
