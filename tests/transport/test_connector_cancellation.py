"""A peer call can end at any moment of its connection setup, while the peer is sending."""

import asyncio
import time

import uvloop

from kvstore.transport.connector import Connector


def test_channel_closed_during_setup_raises_nothing_in_the_event_loop() -> None:
    errors = []

    class EndlessSender(asyncio.Protocol):
        def connection_made(self, transport) -> None:
            if not transport.is_closing():
                transport.write(b"x")
                asyncio.get_running_loop().call_soon(self.connection_made, transport)

    async def run() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: errors.append(context))
        async with await loop.create_server(EndlessSender, "127.0.0.1", 0) as server:
            for loop_iterations in range(12):
                async with Connector(tls=None).channel(f"127.0.0.1:{server.sockets[0].getsockname()[1]}") as channel:
                    channel.get_state(try_to_connect=True)
                    time.sleep(0.03)  # noqa: ASYNC251 - a stalled loop, during which grpcio's thread connects
                    for _ in range(loop_iterations):
                        await asyncio.sleep(0)
            await asyncio.sleep(0.01)

    uvloop.run(run())
    assert not errors
