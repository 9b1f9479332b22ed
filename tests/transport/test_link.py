"""`PeerLink` over real sockets: ordering, reconnection, handshake refresh, closing and overload.

A link is the outbound connection to a peer on one channel: *protocol* for votes and heartbeats, or *bulk* for large
transfers. It repeats its handshake to report the *log sequence*, the number of the node's last log record, by which the
peer detects a rolled-back log. `dialer.send(1, 2)` sends the small messages `numbered(1)` and `numbered(2)`, which
carry their number in `catch_up.page_start`. `forward(value)` builds a message that contains a put of `value`.
"""

import asyncio
import dataclasses
import logging
from random import Random
from typing import Any

import grpc
import pytest
from kvproto import paxos_pb2 as pb

from kvstore.transport import link as link_module
from kvstore.transport.codec import encode
from kvstore.transport.handshake import Channel
from kvstore.transport.link import BACKOFF_MAX_S, BACKOFF_MIN_S, backoff_s
from kvstore.transport.wire import EOF, FRAME_BYTES_MAX
from tests.transport.peers import (
    DIALER,
    LISTENER,
    Dialer,
    PeerScript,
    accept_reply,
    dialing,
    fake_peer,
    forward,
    listening,
    make_handshake,
    numbered,
    port_of,
)
from tests.waiting import until


@pytest.mark.parametrize("channel", Channel)
async def test_messages_arrive_once_in_order_and_batched(channel: Channel) -> None:
    async with listening() as (receiver, address), dialing(address, channel=channel) as dialer:
        dialer.send(*range(100))
        await until(lambda: len(receiver.messages) == 100)
        for number in range(100, 300, 10):
            dialer.send(*range(number, number + 10))
            assert not dialer.link.stats().queued_messages, "flushing needs no pass of the event loop"
        await until(lambda: len(receiver.messages) == 300)

        assert receiver.messages == [(DIALER, numbered(number)) for number in range(300)]
        assert receiver.handshakes == [make_handshake(channel=channel)]
        assert dialer.events == [("up", LISTENER)]
        stats = dialer.link.stats()
        assert (stats.up, stats.queued_messages, stats.dropped_messages, stats.dials) == (True, 0, 0, 1)
        assert stats.messages_sent == 300
        assert stats.frames_sent == receiver.batches < 50


async def test_link_reconnects_and_sends_queued_messages() -> None:
    async with listening() as (receiver, address), dialing(address) as dialer:
        dialer.send(1)
        await until(lambda: receiver.received_numbers() == [1])

        await receiver.listener.close(0)
        await until(lambda: dialer.events == [("up", LISTENER), ("lost", LISTENER)])
        assert not dialer.link.up
        dialer.send(2, 3)
        async with listening(port=port_of(address)) as (restarted, _):
            await until(lambda: restarted.received_numbers() == [2, 3])
            assert dialer.events == [("up", LISTENER), ("lost", LISTENER), ("up", LISTENER)]
            assert dialer.rejections == []


async def test_redial_now_skips_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_module, "backoff_s", lambda _attempt, _rng: 3600.0)

    async with listening() as (receiver, address):
        await receiver.listener.close(0)
        async with dialing(address) as dialer:
            await until(lambda: "refused" in str(dialer.link._last_failure))
            async with listening(port=port_of(address)):
                dialer.link.redial_now()
                await until(lambda: dialer.link.up)
                assert dialer.link.stats().dials == 2


async def test_redial_now_is_rate_limited() -> None:
    dialers: list[Dialer] = []

    async def hang_up(context: Any) -> None:
        await context.read()
        await context.write(accept_reply())
        dialers[0].link.redial_now()

    async with fake_peer(hang_up) as address, dialing(address) as dialer:
        dialers.append(dialer)
        await until(lambda: dialer.link.stats().dials >= 3)
        dials_before, started_at = dialer.link.stats().dials, asyncio.get_running_loop().time()
        await until(lambda: dialer.link.stats().dials >= dials_before + 6)
        waits_s = asyncio.get_running_loop().time() - started_at
        assert waits_s > BACKOFF_MIN_S * 2**4, f"6 dials within {waits_s:.3f} s"


def test_backoff_is_exponential_bounded_and_jittered() -> None:
    rng = Random(5)
    for attempt in range(40):
        waits = [backoff_s(attempt, rng) for _ in range(100)]
        longest = min(BACKOFF_MAX_S, BACKOFF_MIN_S * 2**attempt)
        assert all(longest / 2 <= wait <= longest for wait in waits)
        assert max(waits) - min(waits) > longest / 4
    assert backoff_s(10_000, rng) <= BACKOFF_MAX_S


async def test_rejection_is_reported_once_and_dialing_continues() -> None:
    async with listening() as (receiver, address), dialing(address, cluster_id=b"\xdd" * 8) as dialer:
        await until(lambda: dialer.link.stats().dials >= 4)
        (reason,) = dialer.rejections
        assert "belongs to cluster dddddddddddddddd" in reason

        dialer.handshake = make_handshake(version=1)
        await until(lambda: len(dialer.rejections) == 2)
        assert "an earlier release with peer protocol 1" in dialer.rejections[1]
        assert (dialer.events, receiver.messages, dialer.link.up) == ([], [], False)

        dialer.handshake = make_handshake()
        dialer.send(1)
        await until(lambda: receiver.received_numbers() == [1])
        assert dialer.events == [("up", LISTENER)]


async def test_dialer_rejects_wrong_node_id() -> None:
    frames: list[object] = []

    async def node_5(context: Any) -> None:
        await context.read()
        await context.write(accept_reply(5))
        frames.append(await context.read())

    async with fake_peer(node_5) as address, dialing(address) as dialer:
        dialer.send(1)
        await until(lambda: dialer.rejections)
        assert dialer.rejections == [f"{address} should be node 1, but is node 5"]
        assert dialer.events == []
        assert dialer.link.stats().queued_messages == 1
    assert [raw for raw in frames if raw is not EOF] == []


async def _reply_with_garbage(context: Any) -> None:
    await context.read()
    await context.write(b"\xff\xff")


async def _close_without_reply(context: Any) -> None:
    await context.read()


async def _abort(context: Any) -> None:
    await context.abort(grpc.StatusCode.UNAVAILABLE, "injected")


async def _reply_twice(context: Any) -> None:
    await context.read()
    await context.write(accept_reply())
    await context.write(accept_reply())
    await context.read()


@pytest.mark.parametrize(
    ("script", "error"),
    [
        (_reply_with_garbage, "malformed handshake reply"),
        (_close_without_reply, "closed without a handshake reply: OK"),
        (_abort, "UNAVAILABLE"),
        (_reply_twice, "second handshake reply"),
    ],
)
async def test_link_redials_after_protocol_violation(
    script: PeerScript, error: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="kvstore.transport.link")
    async with fake_peer(script) as address, dialing(address) as dialer:
        await until(lambda: dialer.link.stats().dials >= 3)
        ups = [event for event in dialer.events if event == ("up", LISTENER)]
        losses = [event for event in dialer.events if event == ("lost", LISTENER)]
        assert len(ups) - len(losses) in (0, 1)
    assert any(error in getattr(record, "reason", "") for record in caplog.records)
    assert "unexpected error" not in caplog.text


async def test_handshake_reply_times_out(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(link_module, "_DIAL_TIMEOUT_S", 0.05)

    async def never_reply(context: Any) -> None:
        await context.read()
        await context.read()

    caplog.set_level(logging.INFO, logger="kvstore.transport.link")
    async with fake_peer(never_reply) as address, dialing(address) as dialer:
        await until(lambda: dialer.link.stats().dials >= 3)
        assert dialer.events == []
    assert any("no handshake reply" in getattr(record, "reason", "") for record in caplog.records)


async def test_handshake_refresh_reports_log_growth(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_module, "_HANDSHAKE_REFRESH_S", 0.0)

    async with listening() as (receiver, address), dialing(address, log_sequence=5) as dialer:
        for number in range(10):
            dialer.handshake = dataclasses.replace(dialer.handshake, log_sequence=10 + number)
            dialer.send(number)
            await until(lambda number=number: len(receiver.messages) == number + 1)
            assert receiver.sequences[DIALER] <= 10 + number
        sequences = [handshake.log_sequence for handshake in receiver.handshakes]
        assert sequences == sorted(set(sequences))
        assert sequences[-1] >= 18
        assert dialer.events == [("up", LISTENER)]


async def test_delayed_bulk_handshake_is_not_mistaken_for_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_module, "_HANDSHAKE_REFRESH_S", 0.0)

    async with listening() as (receiver, address), dialing(address, log_sequence=5) as protocol:
        await until(lambda: protocol.link.up)
        in_flight = make_handshake(channel=Channel.BULK, log_sequence=6)
        protocol.handshake = make_handshake(log_sequence=6)
        protocol.send(1)
        await until(lambda: receiver.received_numbers() == [1])
        protocol.handshake = make_handshake(log_sequence=7)
        protocol.send(2)
        await until(lambda: receiver.received_numbers() == [1, 2])

        assert receiver.verify(in_flight) is None


async def test_blocked_bulk_channel_does_not_delay_protocol_channel() -> None:
    bulk_stopped = asyncio.Event()

    async def script(context: Any) -> None:
        channel = pb.Frame.FromString(await context.read()).handshake.channel
        connections.add(context.peer())
        await context.write(accept_reply())
        if channel == pb.CHANNEL_BULK:
            await bulk_stopped.wait()
            return
        while (raw := await context.read()) is not EOF:
            numbers.extend(message.catch_up.page_start for message in pb.Frame.FromString(raw).messages)

    numbers: list[int] = []
    connections: set[str] = set()
    async with (
        fake_peer(script) as address,
        dialing(address, channel=Channel.BULK) as bulk,
        dialing(address) as protocol,
    ):
        await until(lambda: bulk.link.up and protocol.link.up)
        for _ in range(10):
            bulk.link.send(encode(forward(b"x" * 4_000_000)))
        bulk.link.flush()
        await until(lambda: bulk.link.stats().queued_messages < 10)
        protocol.send(1, 2, 3)
        await until(lambda: numbers == [1, 2, 3])
        assert bulk.link.stats().queued_messages > 0
        assert len(connections) == 2
        bulk_stopped.set()


async def test_link_survives_unexpected_exception(caplog: pytest.LogCaptureFixture) -> None:
    async with listening() as (receiver, address), dialing(address) as dialer:
        await until(lambda: dialer.link.up)
        good, dialer.handshake = dialer.handshake, None  # type: ignore[assignment]
        await receiver.listener.close(0)
        async with listening(port=port_of(address)) as (restarted, _):
            await until(lambda: "unexpected error" in caplog.text)
            dialer.handshake = good
            dialer.send(1)
            await until(lambda: restarted.received_numbers() == [1])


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
                assert restarted.received_numbers() == expected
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
                dialer.link.flush()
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
        await until(lambda: receiver.received_numbers() == [1])
        assert dialer.link.stats().dropped_messages == 1
        assert dialer.events == [("up", LISTENER)]
    assert "dropped oversized peer message" in caplog.text


@pytest.mark.parametrize("position", [0, 1])
async def test_link_finds_the_address_that_works(position: int) -> None:
    wrong = "127.0.0.1:1"
    async with listening() as (_, address), dialing(wrong) as dialer:
        addresses = [wrong]
        addresses.insert(position, address)
        dialer.link.set_addresses(addresses)
        await until(lambda: dialer.link.up)
        assert dialer.link.address == address
