"""Stalled connections are replaced; slow networks and busy peers keep theirs.

The watchdog probes a silent peer on a new connection, and gives up the old one if the probe is answered. A black-holed
connection stays open but passes no data. `dialer.link` sends messages to one peer, and reconnects whenever its
connection is lost.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from benchmarks.tcp_proxy import TcpProxy
from kvstore.peers.transport import snapshots, watchdog
from kvstore.peers.transport.codec import encode
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.snapshots import SnapshotTransferError
from tests.faults import Fault
from tests.net.tls.certificates import logged_reasons
from tests.peers.transport.peers import (
    DIALER_ID,
    LISTENER_ID,
    forwarded_put,
    make_handshake,
    running_link,
    running_listener,
)
from tests.peers.transport.snapshot_fakes import SNAPSHOT_CONTENT, MemoryDestination
from tests.waiting import until

_STALL_REASON = "the peer answers on a new one"
"""Part of the message with which the watchdog gives up a stalled connection."""
_LONG_PAUSE_S = 1.2
"""Longer than the watchdog needs to replace a stalled connection."""


@contextlib.asynccontextmanager
async def proxied_listener(*, bytes_per_s=float("inf"), **options):
    async with running_listener(**options) as (receiver, target):
        proxy = TcpProxy(target, bytes_per_s=bytes_per_s)
        async with proxy.listening() as address:
            yield receiver, proxy, address


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [0, 20 << 20], ids=["idle", "blocked in a write"])
async def test_black_holed_link_is_replaced(size_bytes: int, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="kvstore.peers.transport.link")
    async with proxied_listener() as (receiver, proxy, address), running_link(address) as dialer:
        await until(lambda: dialer.link.is_up)
        proxy.connections[0].black_hole()
        if size_bytes:
            dialer.link.send([encode(forwarded_put(bytes(size_bytes)))])
        await until(lambda: dialer.events == [("up", LISTENER_ID), ("lost", LISTENER_ID), ("up", LISTENER_ID)])
        dialer.send_numbered_messages(1)  # one message, which carries the number 1
        await until(lambda: receiver.received_numbers() == [1])
    assert _STALL_REASON in logged_reasons(caplog)


async def test_link_is_closed_eventually_when_probes_fail_too(monkeypatch: pytest.MonkeyPatch) -> None:
    async with proxied_listener() as (_, proxy, address), running_link(address) as dialer:
        await until(lambda: dialer.link.is_up)
        monkeypatch.setattr(watchdog, "IDLE_TIMEOUT_S", 1)  # after this much silence, it gives up regardless of probes
        proxy.new_connections_to_black_hole = 1000  # counts down with each new connection
        proxy.connections[0].black_hole()
        await until(lambda: ("lost", LISTENER_ID) in dialer.events)
        assert proxy.new_connections_to_black_hole < 1000, "a probe must have failed"


async def test_only_an_incomplete_message_is_reported_as_arriving() -> None:
    reports = []
    listener = proxied_listener(bytes_per_s=500_000, heard_from=lambda *report: reports.append(report))
    async with listener as (receiver, _, address), running_link(address) as dialer:
        await until(lambda: dialer.link.round_trips.sum_s)  # a keepalive has arrived
        assert not reports
        dialer.link.send([encode(forwarded_put(bytes(300_000)))])
        await until(lambda: receiver.messages)
    assert set(reports) == {(DIALER_ID, dialer.link.channel)}


@pytest.mark.slow
async def test_connection_gets_time_to_recover_if_the_probe_was_slow() -> None:
    async def answer_slowly(*_arguments: object, **_options: object) -> object:
        await asyncio.sleep(0.5)
        probed.set()
        return object()

    probed = asyncio.Event()
    dog = watchdog.Watchdog(Mock(call_hello=answer_slowly), "peer:1")
    async with dog.watching():
        await probed.wait()
        await asyncio.sleep(3 * watchdog.KEEPALIVE_S)  # raises `ConnectionStalled` if the watchdog gives up


@pytest.mark.slow
async def test_link_survives_idleness_a_paused_peer_and_a_slow_message() -> None:
    async with proxied_listener(bytes_per_s=100_000) as (receiver, proxy, address), running_link(address) as dialer:
        await until(lambda: dialer.link.is_up)
        await asyncio.sleep(_LONG_PAUSE_S)

        proxy.new_connections_to_black_hole = 1000
        proxy.connections[0].black_hole()
        await until(lambda: proxy.new_connections_to_black_hole <= 998)  # one probe has timed out, another is waiting
        proxy.new_connections_to_black_hole = 0
        for connection in proxy.connections:
            connection.resume()

        sent_at = asyncio.get_running_loop().time()
        dialer.link.send([encode(forwarded_put(bytes(150_000)))])
        await until(lambda: receiver.messages or len(dialer.events) > 1)
        assert dialer.events == [("up", LISTENER_ID)]
        assert asyncio.get_running_loop().time() - sent_at > _LONG_PAUSE_S


@pytest.mark.slow
async def test_snapshot_survives_slow_creation_a_slow_link_and_a_slow_disk() -> None:
    content = SNAPSHOT_CONTENT[: 380 << 10]
    slow_write, started_at = Fault(), asyncio.get_running_loop().time()

    async def create_slowly(_request: object) -> AsyncIterator[bytes]:
        await asyncio.sleep(_LONG_PAUSE_S)
        yield content

    class SlowDisk(MemoryDestination):
        async def write(self, data: bytes) -> None:
            await super().write(data)
            if self.content == data:  # only the first write is slow
                slow_write.record_effect()
                await asyncio.sleep(_LONG_PAUSE_S)

    destination = SlowDisk()
    async with proxied_listener(bytes_per_s=100_000, open_snapshot=create_slowly) as (_, _, address):
        await destination.fetch(Connector(tls=None), address, make_handshake())
    assert destination.content == content
    # The proxy pauses after it has forwarded a read, so the last read, of up to 10,000 bytes, takes no time.
    assert asyncio.get_running_loop().time() - started_at > _LONG_PAUSE_S + (len(content) - 10_000) / 100_000


async def test_keepalives_alone_do_not_keep_a_snapshot_transfer_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "_CHUNK_TIMEOUT_S", 0.1)

    async def never_finish(_request: object) -> AsyncIterator[bytes]:
        await asyncio.Event().wait()
        yield b""

    async with proxied_listener(open_snapshot=never_finish) as (_, _, address):
        with pytest.raises(SnapshotTransferError, match=r"no chunk received for 0\.1 s"):
            await MemoryDestination().fetch(Connector(tls=None), address, make_handshake())


async def test_black_holed_snapshot_is_abandoned() -> None:
    destination = MemoryDestination()

    # The sender starts the fault. By the time the receiver sees a chunk, grpcio may have buffered the whole snapshot.
    async def provide(_request: object) -> AsyncIterator[bytes]:
        yield b"delivered"
        await until(lambda: destination.content)
        proxy.connections[0].black_hole()
        yield b"lost"

    async with proxied_listener(open_snapshot=provide) as (_, proxy, address):
        with pytest.raises(SnapshotTransferError, match=_STALL_REASON):
            await destination.fetch(Connector(tls=None), address, make_handshake())
    assert destination.content == b"delivered"


async def test_sender_releases_the_snapshot_of_a_black_holed_transfer(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    released = asyncio.Event()

    async def provide(_request: object) -> AsyncIterator[bytes]:
        monkeypatch.setattr(snapshots, "_CHUNK_TIMEOUT_S", 0.1)
        proxy.connections[0].black_hole()
        try:
            while True:
                yield bytes(256 << 10)
        finally:
            released.set()

    async with proxied_listener(open_snapshot=provide) as (_, proxy, address):
        with pytest.raises(SnapshotTransferError):
            await MemoryDestination().fetch(Connector(tls=None), address, make_handshake())
        await until(released.is_set)
    assert "snapshot receiver stopped reading" in caplog.text
