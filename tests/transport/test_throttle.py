"""How fast a large transfer may go."""

import asyncio

from kvstore.transport.snapshots import Throttle


def test_a_transfer_takes_its_time() -> None:
    """Whoever pauses may catch up."""

    async def story() -> None:
        loop = asyncio.get_running_loop()
        throttle, began = Throttle(bytes_per_s_max=1000), loop.time()
        for size_bytes in (10, 40, 0):
            await throttle.consume(size_bytes)
        assert loop.time() - began >= 0.05

    asyncio.run(story())
