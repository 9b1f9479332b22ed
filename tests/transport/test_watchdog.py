"""Stalled connections are replaced; slow links and busy peers keep theirs."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

import pytest

from kvstore.transport import snapshots, watchdog
from kvstore.transport.codec import encode
from kvstore.transport.snapshots import SnapshotTransferError, fetch_snapshot
from tests.tcp_proxy import TcpProxy
from tests.transport.peers import ME, forward, introduction, linked, listening
from tests.transport.test_snapshots import CONTENT, Got, Shelf
from tests.waiting import until

_PROBED = "the peer answers on a new one"
_LONG_PAUSE_S = 1.2
"""Longer than the watchdog needs to replace a stalled connection."""


@contextlib.asynccontextmanager
async def proxied(*, bytes_per_s=float("inf"), **options):
    async with listening(**options) as (heard, target):
        proxy = TcpProxy(target, bytes_per_s=bytes_per_s)
        async with proxy.listening() as address:
            yield heard, proxy, address


@pytest.mark.parametrize("size_bytes", [0, 20 << 20], ids=["idle", "blocked in a write"])
def test_black_holed_link_is_replaced(size_bytes: int, caplog: pytest.LogCaptureFixture) -> None:
    async def run() -> None:
        async with proxied() as (heard, proxy, address), linked(address) as told:
            await until(lambda: told.link.up)
            proxy.connections[0].black_hole()
            if size_bytes:
                told.link.send(encode(forward(bytes(size_bytes))))
            await until(lambda: told.events == [("up", ME), ("lost", ME), ("up", ME)])
            told.send(1)
            await until(lambda: heard.slots() == [1])

    with caplog.at_level(logging.INFO, logger="kvstore.transport.link"):
        asyncio.run(run())
    assert _PROBED in caplog.text


def test_link_is_closed_eventually_when_probes_fail_too(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with proxied() as (_, proxy, address), linked(address) as told:
            await until(lambda: told.link.up)
            monkeypatch.setattr(watchdog, "IDLE_TIMEOUT_S", 1)
            proxy.black_hole_next = 1000
            proxy.connections[0].black_hole()
            await until(lambda: ("lost", ME) in told.events)

    asyncio.run(run())


@pytest.mark.slow
def test_link_survives_idleness_a_paused_peer_and_a_slow_message() -> None:
    async def run() -> None:
        async with proxied(bytes_per_s=100_000) as (heard, proxy, address), linked(address) as told:
            await until(lambda: told.link.up)
            await asyncio.sleep(_LONG_PAUSE_S)

            proxy.black_hole_next = 1000
            proxy.connections[0].black_hole()
            await until(lambda: proxy.black_hole_next <= 998)  # one probe has timed out, another is waiting
            proxy.black_hole_next = 0
            for connection in proxy.connections:
                connection.resume()

            told.link.send(encode(forward(bytes(150_000))))
            await until(lambda: heard.messages or len(told.events) > 1)
            assert told.events == [("up", ME)]

    asyncio.run(run())


@pytest.mark.slow
def test_snapshot_survives_slow_creation_a_slow_link_and_a_slow_disk() -> None:
    content = CONTENT[: 380 << 10]

    @contextlib.asynccontextmanager
    async def create_slowly(_snapshot_id: bytes) -> AsyncIterator[Shelf]:
        await asyncio.sleep(_LONG_PAUSE_S)
        yield Shelf(content=content)

    class SlowDisk(Got):
        async def write(self, data: bytes) -> None:
            await super().write(data)
            if self.content == data:
                await asyncio.sleep(_LONG_PAUSE_S)

    async def run() -> None:
        got = SlowDisk()
        async with proxied(bytes_per_s=100_000, supply_snapshot=create_slowly) as (_, _, address):
            await fetch_snapshot(address, introduction(), got)
        assert got.content == content

    asyncio.run(run())


def test_black_holed_snapshot_is_abandoned_and_resumed() -> None:
    async def run() -> None:
        async with proxied(supply_snapshot=Shelf().take) as (_, proxy, address):

            class Interrupted(Got):
                async def write(self, data: bytes) -> None:
                    proxy.connections[0].black_hole()
                    await super().write(data)

            got = Interrupted()
            with pytest.raises(SnapshotTransferError, match=_PROBED):
                await fetch_snapshot(address, introduction(), got)
            assert got.offset > 0
            await fetch_snapshot(address, introduction(), got)
        assert got.content == CONTENT

    asyncio.run(run())


def test_sender_releases_the_snapshot_of_a_black_holed_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    released = asyncio.Event()

    async def run() -> None:
        @contextlib.asynccontextmanager
        async def supply(_snapshot_id: bytes) -> AsyncIterator[Shelf]:
            monkeypatch.setattr(snapshots, "_CHUNK_TIMEOUT_S", 0.1)
            proxy.connections[0].black_hole()
            try:
                yield Shelf(content=bytes(32 << 20))
            except TimeoutError:
                released.set()
                raise

        async with proxied(supply_snapshot=supply) as (_, proxy, address):
            with pytest.raises(SnapshotTransferError):
                await fetch_snapshot(address, introduction(), Got())
            await until(released.is_set)

    asyncio.run(run())
