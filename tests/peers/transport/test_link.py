"""`PeerLink`, the outbound connection to a peer: ordering, reconnection, handshake refresh, closing and overload.

A link repeats its handshake to report the sequence number of the node's last log record, by which the peer detects a
log that was rolled back. On the wire, a `numbered_message` is a CatchUp whose `page_start` is the number.

A node has one link to each peer per *channel*: the consensus channel carries votes and heartbeats, and the bulk channel
carries catch-up data and forwarded writes. A `dialer` holds the link under test and records its callbacks, and a
`receiver` records what the listener at the other end receives.
"""

import asyncio
import dataclasses
import logging
from random import Random
from typing import Any

import grpc
import pytest
from kvproto import paxos_pb2 as pb

from kvstore.paxos.types import NodeId, make_acceptor_id
from kvstore.peers.transport import link as link_module
from kvstore.peers.transport.codec import encode
from kvstore.peers.transport.handshake import Channel
from kvstore.peers.transport.link import BACKOFF_MAX_S, BACKOFF_MIN_S, backoff_s
from kvstore.peers.transport.wire import EOF, FRAME_BYTES_MAX
from tests.net.tls.certificates import logged_reasons
from tests.peers.transport.peers import (
    DIALER_ID,
    LISTENER_ID,
    Dialer,
    PeerScript,
    fake_peer,
    forwarded_put,
    handshake_accepted_reply,
    make_handshake,
    numbered_message,
    port_of,
    running_link,
    running_listener,
)
from tests.waiting import until


@pytest.mark.parametrize("channel", Channel)
async def test_messages_arrive_once_in_order_and_batched(channel: Channel) -> None:
    async with running_listener() as (receiver, address), running_link(address, channel=channel) as dialer:
        dialer.send_numbered_messages(*range(100))
        await until(lambda: len(receiver.messages) == 100)
        for number in range(100, 300, 10):
            dialer.send_numbered_messages(*range(number, number + 10))
            assert not dialer.link.queue, "the messages must be sent without waiting for the event loop"
        await until(lambda: len(receiver.messages) == 300)

        assert receiver.messages == [(DIALER_ID, numbered_message(number)) for number in range(300)]
        assert receiver.handshakes == [make_handshake(channel=channel)]
        assert dialer.events == [("up", LISTENER_ID)]
        assert (dialer.link.queue.dropped, dialer.link.failed_connections) == (0, 0)
        assert receiver.batches < 50


async def test_link_reconnects_and_sends_queued_messages() -> None:
    async with running_listener() as (receiver, address), running_link(address) as dialer:
        dialer.send_numbered_messages(1)
        await until(lambda: receiver.received_numbers() == [1])

        await receiver.listener.close(grace_s=0)
        await until(lambda: dialer.events == [("up", LISTENER_ID), ("lost", LISTENER_ID)])
        assert not dialer.link.is_up
        dialer.send_numbered_messages(2, 3)
        async with running_listener(port=port_of(address)) as (restarted, _):
            await until(lambda: restarted.received_numbers() == [2, 3])
            assert dialer.events == [("up", LISTENER_ID), ("lost", LISTENER_ID), ("up", LISTENER_ID)]
            assert dialer.rejections == []


async def test_redial_now_skips_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_module, "backoff_s", lambda _attempt, _rng: 3600.0)

    async with running_listener() as (receiver, address):
        await receiver.listener.close(grace_s=0)
        async with running_link(address) as dialer:
            await until(lambda: dialer.link.failed_connections)
            async with running_listener(port=port_of(address)):
                dialer.link.redial_now()
                await until(lambda: dialer.link.is_up)
                assert dialer.link.failed_connections == 1


async def test_redial_now_is_rate_limited() -> None:
    """Calling `redial_now` during every connection must not disable the exponential backoff."""
    dialers: list[Dialer] = []

    async def hang_up(context: Any) -> None:
        await context.read()
        await context.write(handshake_accepted_reply())
        dialers[0].link.redial_now()

    async with fake_peer(hang_up) as address, running_link(address) as dialer:
        dialers.append(dialer)
        await until(lambda: dialer.link.failed_connections >= 2)
        failures_before, started_at = dialer.link.failed_connections, asyncio.get_running_loop().time()
        await until(lambda: dialer.link.failed_connections >= failures_before + 6)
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
    async with running_listener() as (receiver, address), running_link(address, cluster_id=b"\xdd" * 8) as dialer:
        await until(lambda: dialer.link.failed_connections >= 3)
        (reason,) = dialer.rejections
        assert "belongs to cluster dddddddddddddddd" in reason

        dialer.handshake = make_handshake(version=1)
        await until(lambda: len(dialer.rejections) == 2)
        assert "supports version 1, but" in dialer.rejections[1]
        assert (dialer.events, receiver.messages, dialer.link.is_up) == ([], [], False)

        dialer.handshake = make_handshake()
        dialer.send_numbered_messages(1)
        await until(lambda: receiver.received_numbers() == [1])
        assert dialer.events == [("up", LISTENER_ID)]


async def test_dialer_rejects_wrong_node_id() -> None:
    frames: list[object] = []

    async def node_5(context: Any) -> None:
        await context.read()
        # The generation, which counts replacements of the node's disk, does not matter here.
        await context.write(handshake_accepted_reply(make_acceptor_id(NodeId(5), generation=1)))
        frames.append(await context.read())

    async with fake_peer(node_5) as address, running_link(address) as dialer:
        dialer.send_numbered_messages(1)
        await until(lambda: dialer.rejections)
        assert dialer.rejections == [f"{address} should be node 1, but is node 5"]
        assert dialer.events == []
        assert len(dialer.link.queue) == 1
    assert [raw for raw in frames if raw is not EOF] == []


@pytest.mark.parametrize("version", [0, 8])
async def test_nothing_is_sent_to_an_older_build_that_accepts_the_handshake(version: int) -> None:
    async def older_build(context: Any) -> None:
        await context.read()
        await context.write(handshake_accepted_reply(version=version))
        await context.read()

    async with fake_peer(older_build) as address, running_link(address) as dialer:
        dialer.send_numbered_messages(1)
        await until(lambda: dialer.rejections or dialer.events)
        assert (dialer.events, dialer.link.bytes_sent) == ([], 0)
        assert dialer.rejections[0].startswith(f"node 1 supports version {version}, but the cluster is at version")


async def _reply_with_garbage(context: Any) -> None:
    await context.read()
    await context.write(b"\xff\xff")


async def _close_without_reply(context: Any) -> None:
    await context.read()


async def _abort(context: Any) -> None:
    await context.abort(grpc.StatusCode.UNAVAILABLE, "injected")


async def _reply_twice(context: Any) -> None:
    await context.read()
    await context.write(handshake_accepted_reply())
    await context.write(handshake_accepted_reply())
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
    caplog.set_level(logging.INFO, logger="kvstore.peers.transport.link")
    async with fake_peer(script) as address, running_link(address) as dialer:
        await until(lambda: dialer.link.failed_connections >= 2)
        ups = [event for event in dialer.events if event == ("up", LISTENER_ID)]
        losses = [event for event in dialer.events if event == ("lost", LISTENER_ID)]
        assert len(ups) - len(losses) in (0, 1)
    assert error in logged_reasons(caplog)
    assert "unexpected error" not in caplog.text


@pytest.mark.slow
async def test_handshake_reply_times_out(caplog: pytest.LogCaptureFixture) -> None:
    async def never_reply(context: Any) -> None:
        await context.read()
        await context.read()

    caplog.set_level(logging.INFO, logger="kvstore.peers.transport.link")
    async with fake_peer(never_reply) as address, running_link(address) as dialer:
        await until(lambda: dialer.link.failed_connections >= 2)
        assert dialer.events == []
    assert "no response for" in logged_reasons(caplog)


async def test_handshake_refresh_reports_log_growth(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_module, "_HANDSHAKE_REFRESH_INTERVAL_S", 0.0)

    async with running_listener() as (receiver, address), running_link(address, log_sequence=5) as dialer:
        for number in range(10):
            dialer.handshake = dataclasses.replace(dialer.handshake, log_sequence=10 + number)
            dialer.send_numbered_messages(number)
            await until(lambda number=number: len(receiver.messages) == number + 1)
            assert receiver.last_log_sequences[DIALER_ID] <= 10 + number
        sequences = [handshake.log_sequence for handshake in receiver.handshakes]
        assert sequences == sorted(set(sequences))
        assert sequences[-1] == 19
        assert dialer.events == [("up", LISTENER_ID)]


async def test_blocked_bulk_channel_does_not_delay_consensus_channel() -> None:
    bulk_stopped = asyncio.Event()

    async def script(context: Any) -> None:
        channel = pb.Frame.FromString(await context.read()).handshake.channel
        connections.add(context.peer())
        await context.write(handshake_accepted_reply())
        if channel == pb.CHANNEL_BULK:
            await bulk_stopped.wait()
            return
        while (raw := await context.read()) is not EOF:
            numbers.extend(message.catch_up.page_start for message in pb.Frame.FromString(raw).messages)

    numbers: list[int] = []
    connections: set[str] = set()
    async with (
        fake_peer(script) as address,
        running_link(address, channel=Channel.BULK) as bulk,
        running_link(address) as consensus,
    ):
        await until(lambda: bulk.link.is_up and consensus.link.is_up)
        for _ in range(10):
            bulk.link.send([encode(forwarded_put(b"x" * 4_000_000))])
        await until(lambda: len(bulk.link.queue) < 10)
        consensus.send_numbered_messages(1, 2, 3)
        await until(lambda: numbers == [1, 2, 3])
        assert len(bulk.link.queue) > 0
        assert len(connections) == 2
        bulk_stopped.set()


async def test_link_survives_unexpected_exception(caplog: pytest.LogCaptureFixture) -> None:
    async with running_listener() as (receiver, address), running_link(address) as dialer:
        await until(lambda: dialer.link.is_up)
        # Without a handshake to send, the next connection attempt raises an exception.
        good, dialer.handshake = dialer.handshake, None  # type: ignore[assignment]
        await receiver.listener.close(grace_s=0)
        async with running_listener(port=port_of(address)) as (restarted, _):
            await until(lambda: "unexpected error" in caplog.text)
            dialer.handshake = good
            dialer.send_numbered_messages(1)
            await until(lambda: restarted.received_numbers() == [1])


async def test_graceful_close_flushes_queue() -> None:
    async with running_listener() as (receiver, address), running_link(address) as dialer:
        await until(lambda: dialer.link.is_up)
        dialer.send_numbered_messages(*range(500))
        large = forwarded_put(b"x" * 1_000_000)
        for _ in range(12):
            dialer.link.send([encode(large)])
        dialer.send_numbered_messages(500)

        await dialer.link.close(grace_s=20.0)

        expected = [*map(numbered_message, range(500)), *[large] * 12, numbered_message(500)]
        assert [message for _, message in receiver.messages] == expected
        assert dialer.events == [("up", LISTENER_ID)]
        assert not dialer.link.is_up


async def test_close_is_immediate_when_link_is_down() -> None:
    async with running_listener() as (receiver, address):
        await receiver.listener.close(grace_s=0)
        async with running_link(address) as dialer:
            dialer.send_numbered_messages(1)
            await until(lambda: dialer.link.failed_connections >= 1)
            async with asyncio.timeout(10):
                await dialer.link.close(grace_s=3600)
            assert dialer.events == []
            assert len(dialer.link.queue) == 1


async def test_close_times_out_when_peer_does_not_read() -> None:
    stop = asyncio.Event()

    async def never_read(context: Any) -> None:
        await context.read()
        await context.write(handshake_accepted_reply())
        await stop.wait()

    async with fake_peer(never_read) as address, running_link(address) as dialer:
        await until(lambda: dialer.link.is_up)
        dialer.link.send([encode(forwarded_put(b"x" * 10_000_000))])
        started_at = asyncio.get_running_loop().time()
        async with asyncio.timeout(10):
            await dialer.link.close(grace_s=0.1)
        assert asyncio.get_running_loop().time() - started_at > 0.09
        assert not dialer.link.is_up
        assert dialer.events == [("up", LISTENER_ID)]
        stop.set()


async def test_close_before_start_is_idempotent() -> None:
    async with running_listener() as (receiver, address), running_link(address, start=False) as dialer:
        dialer.send_numbered_messages(1)
        await dialer.link.close(grace_s=20.0)
        await dialer.link.close(grace_s=20.0)
        assert (receiver.handshakes, dialer.events) == ([], [])


@pytest.mark.parametrize(
    ("channel", "expected"), [(Channel.CONSENSUS, [*range(90, 100)]), (Channel.BULK, [*range(10)])]
)
async def test_queue_overflow_is_dropped_and_counted(channel: Channel, expected: list[int]) -> None:
    """The consensus channel drops its oldest messages, and the bulk channel drops the newest."""
    async with running_listener() as (receiver, address):
        await receiver.listener.close(grace_s=0)
        async with running_link(address, channel=channel, messages_max=10) as dialer:
            dialer.send_numbered_messages(*range(100))
            assert (len(dialer.link.queue), dialer.link.queue.dropped) == (10, 90)
            assert dialer.link.queue.size_bytes == sum(len(encode(numbered_message(number))) for number in expected)
            async with running_listener(port=port_of(address)) as (restarted, _):
                await until(lambda: len(restarted.messages) == 10)
                assert restarted.received_numbers() == expected
                assert dialer.link.queue.dropped == 90


async def test_slow_reader_keeps_queue_bounded() -> None:
    release = asyncio.Event()
    frames: list[bytes] = []

    async def read_late(context: Any) -> None:
        await context.read()
        await context.write(handshake_accepted_reply())
        await release.wait()
        while (raw := await context.read()) is not EOF:
            frames.append(raw)

    async with fake_peer(read_late) as address, running_link(address, bytes_max=1_000_000) as dialer:
        await until(lambda: dialer.link.is_up)
        for number in range(200):
            dialer.link.send([encode(forwarded_put(number.to_bytes(4, "big") * 25_000))])
            if number == 0:
                dialer.link.flush()
                await until(lambda: not dialer.link.queue)  # sent, but not yet read
            assert dialer.link.queue.size_bytes <= 1_000_000
        assert dialer.link.queue.dropped > 100
        release.set()
        await dialer.link.close(grace_s=20.0)
        messages = [message for raw in frames for message in pb.Frame.FromString(raw).messages]
        numbers = [message.forward.batch.entries[0].put.value[:4] for message in messages]
        assert numbers == sorted(set(numbers))
        assert numbers[-1] == (199).to_bytes(4, "big"), "the newest message is never dropped"
        assert len(numbers) + dialer.link.queue.dropped == 200


async def test_oversized_message_is_dropped_and_link_stays_up(caplog: pytest.LogCaptureFixture) -> None:
    async with running_listener() as (receiver, address), running_link(address) as dialer:
        await until(lambda: dialer.link.is_up)
        dialer.link.send([b"x" * FRAME_BYTES_MAX])
        dialer.send_numbered_messages(1)
        await until(lambda: receiver.received_numbers() == [1])
        assert dialer.link.queue.dropped == 1
        assert dialer.events == [("up", LISTENER_ID)]
    assert "dropped oversized peer message" in caplog.text


@pytest.mark.parametrize("position", [0, 1])
async def test_link_finds_the_address_that_works(position: int) -> None:
    wrong = "127.0.0.1:1"
    async with running_listener() as (_, address), running_link(wrong) as dialer:
        addresses = [wrong]
        addresses.insert(position, address)
        dialer.link.set_addresses(addresses)
        await until(lambda: dialer.link.is_up)
        assert dialer.link.address == address
