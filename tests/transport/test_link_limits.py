"""What a link does at its limits: when it closes, when its peer is away, and when it is given too much."""

import asyncio
from typing import Any

import pytest
from kvproto import paxos_pb2 as pb

from kvstore.transport.codec import encode
from kvstore.transport.handshake import Channel
from kvstore.transport.wire import EOF, FRAME_BYTES_MAX
from tests.transport.peers import LISTENER, accept_reply, dialing, fake_peer, forward, listening, numbered, port_of
from tests.waiting import until


async def test_graceful_close_flushes_queue() -> None:
    async with listening() as (receiver, address), dialing(address) as dialer:
        await until(lambda: dialer.link.up)
        dialer.send(*range(500))
        large = forward(b"x" * 1_000_000)
        for _ in range(12):
            dialer.link.send(encode(large))
        dialer.send(500)

        await dialer.link.close(20.0)

        expected = [*map(numbered, range(500)), *[large] * 12, numbered(500)]
        assert [message for _, message in receiver.messages] == expected
        assert dialer.events == [("up", LISTENER)]
        assert not dialer.link.up


async def test_close_is_immediate_when_link_is_down() -> None:
    async with listening() as (receiver, address):
        await receiver.listener.close(0)
        async with dialing(address) as dialer:
            dialer.send(1)
            await until(lambda: dialer.link.stats().dials >= 2)
            async with asyncio.timeout(10):
                await dialer.link.close(3600)
            assert dialer.events == []
            assert dialer.link.stats().queued_messages == 1


async def test_close_times_out_when_peer_does_not_read() -> None:
    stop = asyncio.Event()

    async def never_read(context: Any) -> None:
        await context.read()
        await context.write(accept_reply())
        await stop.wait()

    async with fake_peer(never_read) as address, dialing(address) as dialer:
        await until(lambda: dialer.link.up)
        dialer.link.send(encode(forward(b"x" * 10_000_000)))
        async with asyncio.timeout(10):
            await dialer.link.close(0.1)
        assert not dialer.link.up
        assert dialer.events == [("up", LISTENER)]
        stop.set()


async def test_close_before_start_is_idempotent() -> None:
    async with listening() as (receiver, address), dialing(address, start=False) as dialer:
        dialer.send(1)
        await dialer.link.close(20.0)
        await dialer.link.close(20.0)
        assert (receiver.handshakes, dialer.events) == ([], [])


@pytest.mark.parametrize(("channel", "expected"), [(Channel.PROTOCOL, [*range(90, 100)]), (Channel.BULK, [*range(10)])])
async def test_queue_overflow_is_dropped_and_counted(channel: Channel, expected: list[int]) -> None:
    async with listening() as (receiver, address):
        await receiver.listener.close(0)
        async with dialing(address, channel=channel, messages_max=10) as dialer:
            dialer.send(*range(100))
            stats = dialer.link.stats()
            assert (stats.queued_messages, stats.dropped_messages) == (10, 90)
            assert stats.queued_bytes == sum(len(encode(numbered(number))) for number in expected)
            async with listening(port=port_of(address)) as (restarted, _):
                await until(lambda: len(restarted.messages) == 10)
                assert restarted.slots() == expected
                assert dialer.link.stats().dropped_messages == 90


async def test_slow_reader_keeps_queue_bounded() -> None:
    release = asyncio.Event()
    frames: list[bytes] = []

    async def read_late(context: Any) -> None:
        await context.read()
        await context.write(accept_reply())
        await release.wait()
        while (raw := await context.read()) is not EOF:
            frames.append(raw)

    async with fake_peer(read_late) as address, dialing(address, bytes_max=1_000_000) as dialer:
        await until(lambda: dialer.link.up)
        for number in range(200):
            dialer.link.send(encode(forward(number.to_bytes(4, "big") * 25_000)))
            if number == 0:
                await until(lambda: not dialer.link.stats().queued_messages)  # sent, but not yet read
            assert dialer.link.stats().queued_bytes <= 1_000_000
        stats = dialer.link.stats()
        assert stats.dropped_messages > 100
        release.set()
        await dialer.link.close(20.0)
        messages = [message for raw in frames for message in pb.Frame.FromString(raw).messages]
        numbers = [message.forward.batch.entries[0].put.value[:4] for message in messages]
        assert numbers == sorted(set(numbers))
        assert numbers[-1] == (199).to_bytes(4, "big"), "the newest message is never dropped"
        assert len(numbers) + dialer.link.stats().dropped_messages == 200


async def test_oversized_message_is_dropped_and_link_stays_up(caplog: pytest.LogCaptureFixture) -> None:
    async with listening() as (receiver, address), dialing(address) as dialer:
        await until(lambda: dialer.link.up)
        dialer.link.send(b"x" * FRAME_BYTES_MAX)
        dialer.send(1)
        await until(lambda: receiver.slots() == [1])
        assert dialer.link.stats().dropped_messages == 1
        assert dialer.events == [("up", LISTENER)]
    assert "dropped oversized peer message" in caplog.text
