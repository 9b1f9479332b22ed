"""`PeerListener`: handshakes, stream replacement, and isolation from misbehaving callers.

A peer opens one stream on each of two *channels*: one for consensus messages and one for bulk data. Its handshake has
its incarnation (number of starts) and the sequence number of its last log record, neither of which may decrease. It
also has a `storage_id`, which identifies the peer's data directory.

Each stream is a call of the `Link` RPC. With `raw_link_call` the test writes the frames itself, whereas `running_link`
connects as a real peer does. Both act as the peer `DIALER_ID` by default. A `Receiver` holds the listener and records
its callbacks.
"""

import asyncio
import contextlib
import logging

import grpc
import pytest
from kvproto import paxos_pb2 as pb

from kvstore.net.listener import ConnectionLimits
from kvstore.paxos.types import AcceptorId
from kvstore.peers.transport import listener as listener_module
from kvstore.peers.transport.codec import encode
from kvstore.peers.transport.handshake import PROTOCOL_VERSION, Channel
from kvstore.peers.transport.wire import EOF, HELLO_METHOD, encode_frame
from tests.peers.transport.peers import (
    CLUSTER_ID,
    DIALER_ID,
    LISTENER_ID,
    OTHER_PEER_ID,
    STORAGE_IDS,
    Receiver,
    final_status,
    handshake_frame,
    make_handshake,
    next_reply,
    numbered_message,
    port_of,
    raw_link_call,
    running_link,
    running_listener,
    send_handshake,
)
from tests.waiting import until


async def assert_still_serving(receiver: Receiver, address: str) -> None:
    """Check that a well-behaved peer can still connect and deliver a message."""
    async with running_link(address, acceptor_id=OTHER_PEER_ID, storage_id=bytes([OTHER_PEER_ID]) * 16) as other_peer:
        other_peer.send_numbered_messages(77)
        await until(lambda: receiver.received_numbers(OTHER_PEER_ID)[-1:] == [77])


async def test_messages_are_delivered_in_order_with_sender() -> None:
    async with running_listener() as (receiver, address), raw_link_call(address) as call:
        assert await send_handshake(call) == pb.HandshakeReply(
            accepted=True, acceptor_id=LISTENER_ID, incarnation=1, start_id=1, protocol_version=PROTOCOL_VERSION
        )
        await call.write(encode_frame([encode(numbered_message(1)), encode(numbered_message(2))]))
        await call.write(encode_frame([encode(numbered_message(3))]))
        await call.done_writing()

        assert await next_reply(call) is EOF
        assert await final_status(call) == (grpc.StatusCode.OK, "")
        assert receiver.messages == [
            (DIALER_ID, numbered_message(1)),
            (DIALER_ID, numbered_message(2)),
            (DIALER_ID, numbered_message(3)),
        ]
        assert receiver.handshakes == [make_handshake()]
        await until(lambda: receiver.lost_peers == [DIALER_ID])


async def test_streams_are_unavailable_before_bootstrap(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    async with running_listener(is_bootstrapped=False) as (receiver, address):
        async with raw_link_call(address) as call:
            await call.write(handshake_frame())
            assert await final_status(call) == (grpc.StatusCode.UNAVAILABLE, "the node is still starting")
        assert receiver.handshakes == []
        async with running_link(address) as dialer:
            await until(lambda: dialer.link.failed_connections > 0)
            receiver.listener.mark_bootstrapped()  # as a node does once it belongs to a cluster
            await until(lambda: dialer.link.is_up)
        assert dialer.rejections == []
    assert not caplog.records


async def test_rejected_peer_gets_reason_and_delivers_nothing() -> None:
    async with running_listener() as (receiver, address):
        async with raw_link_call(address) as call:
            await call.write(handshake_frame(cluster_id=b"foreign!"))
            reply = pb.HandshakeReply.FromString(await call.read())
            assert not reply.accepted
            assert "belongs to cluster" in reply.reason
            assert reply.cluster_id == CLUSTER_ID
            assert await call.read() is EOF
            with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                await call.write(encode_frame([encode(numbered_message(1))]))
        await assert_still_serving(receiver, address)
        assert receiver.received_numbers() == []
        assert [handshake.acceptor_id for handshake in receiver.handshakes] == [OTHER_PEER_ID]
        assert DIALER_ID not in receiver.lost_peers


async def test_stale_incarnation_and_log_rollback_are_rejected() -> None:
    async with running_listener() as (receiver, address):
        async with raw_link_call(address) as call:
            assert (await send_handshake(call, incarnation=5, log_sequence=100)).accepted
        async with raw_link_call(address) as call:
            reply = await send_handshake(call, incarnation=4, log_sequence=100)
            assert (reply.accepted, reply.incarnation_seen) == (False, 5)
        async with raw_link_call(address) as call:
            reply = await send_handshake(call, incarnation=6, log_sequence=99)
            assert (reply.accepted, reply.log_sequence_seen) == (False, 100)
        await assert_still_serving(receiver, address)


BAD_FIRST_FRAMES = {
    "not a frame": (b"\xff\xff garbage", "cannot parse a frame"),
    "empty": (b"", "does not start with a handshake"),
    "messages without handshake": (encode_frame([encode(numbered_message(1))]), "does not start with a handshake"),
    "messages with handshake": (handshake_frame(numbered_message(1)), "before the handshake was accepted"),
    "handshake without configuration": (
        pb.Frame(handshake=pb.Handshake(acceptor_id=2, channel=pb.CHANNEL_CONSENSUS)).SerializeToString(),
        "without a configuration",
    ),
    "invalid handshake": (handshake_frame(acceptor_id=AcceptorId(0)), "invalid node id 0"),
}


@pytest.mark.parametrize(("raw", "error"), BAD_FIRST_FRAMES.values(), ids=BAD_FIRST_FRAMES)
async def test_malformed_first_frame_closes_stream(raw: bytes, error: str) -> None:
    async with running_listener() as (receiver, address):
        async with raw_link_call(address) as call:
            await call.write(raw)
            code, details = await final_status(call)
            assert code is grpc.StatusCode.INVALID_ARGUMENT
            assert error in details
        await assert_still_serving(receiver, address)
        assert receiver.received_numbers() == []


BAD_LATER_FRAMES = {
    "not a frame": (b"\xff", "cannot parse a frame"),
    "unknown kind": (encode_frame([b""]), "unknown message kind"),
    "valid then invalid message": (encode_frame([encode(numbered_message(2)), b""]), "unknown message kind"),
    "acceptor id": (handshake_frame(acceptor_id=OTHER_PEER_ID), "acceptor_id changed from 2 to 3"),
    "cluster id": (handshake_frame(cluster_id=b"\xdd" * 8), f"cluster_id changed from {CLUSTER_ID.hex()} to dddd"),
    "incarnation": (handshake_frame(incarnation=2), "incarnation changed from 1 to 2"),
    "log rollback": (handshake_frame(log_sequence=9), "log sequence decreased from 10 to 9"),
}


@pytest.mark.parametrize(("raw", "error"), BAD_LATER_FRAMES.values(), ids=BAD_LATER_FRAMES)
async def test_malformed_later_frame_is_discarded_and_closes_stream(raw: bytes, error: str) -> None:
    async with running_listener() as (receiver, address):
        async with raw_link_call(address) as call:
            assert (await send_handshake(call, log_sequence=10)).accepted
            await call.write(encode_frame([encode(numbered_message(1))]))
            await until(lambda: receiver.received_numbers() == [1])
            await call.write(raw)
            code, details = await final_status(call)
            assert code is grpc.StatusCode.INVALID_ARGUMENT
            assert error in details
        assert receiver.received_numbers() == [1]
        await until(lambda: receiver.lost_peers == [DIALER_ID])
        await assert_still_serving(receiver, address)
        async with raw_link_call(address) as call:
            assert (await send_handshake(call, log_sequence=10)).accepted


async def test_long_status_text_is_truncated() -> None:
    wire = pb.PeerMessage()
    wire.accept.ballot.round = wire.accept.ballot.acceptor_id = 1
    wire.accept.value.configuration.voters.extend(range(50_000, 0, -1))

    async with running_listener() as (receiver, address):
        async with raw_link_call(address) as call:
            assert (await send_handshake(call)).accepted
            await call.write(encode_frame([wire.SerializeToString()]))
            code, details = await final_status(call)
            assert code is grpc.StatusCode.INVALID_ARGUMENT
            assert details.startswith("voters must be non-empty, sorted and distinct: (50000, 49999")
            assert len(details) <= 1000
        await assert_still_serving(receiver, address)


async def test_stream_without_handshake_times_out() -> None:
    async with running_listener(handshake_timeout_s=0.5) as (receiver, address):
        async with raw_link_call(address) as call:
            assert await final_status(call) == (
                grpc.StatusCode.DEADLINE_EXCEEDED,
                "timed out waiting for the handshake",
            )
        await assert_still_serving(receiver, address)


async def test_unused_connection_is_closed() -> None:
    async with running_listener(handshake_timeout_s=0.5) as (receiver, address):
        reader, writer = await asyncio.open_connection(*address.split(":"))
        with contextlib.suppress(ConnectionResetError):
            await reader.read()
        writer.close()
        await until(lambda: not receiver.listener._connections)
        await assert_still_serving(receiver, address)


async def test_connection_limit_protects_established_streams(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(listener_module, "connection_limits", lambda: ConnectionLimits(clients=1, peers=1, probes=1))

    async with running_listener(handshake_timeout_s=0.5) as (receiver, address):
        async with raw_link_call(address) as call:
            assert (await send_handshake(call)).accepted
            async with running_link(
                address, acceptor_id=OTHER_PEER_ID, storage_id=STORAGE_IDS[OTHER_PEER_ID]
            ) as other_peer:
                await until(lambda: other_peer.link.failed_connections > 0)
                assert receiver.lost_peers == []
                await call.write(encode_frame([encode(numbered_message(1))]))
                await until(lambda: receiver.received_numbers() == [1])
        await assert_still_serving(receiver, address)
    assert "refusing a connection" in caplog.text


async def test_empty_stream_triggers_no_callbacks() -> None:
    async with running_listener() as (receiver, address):
        async with raw_link_call(address) as call:
            await call.done_writing()
            assert await final_status(call) == (grpc.StatusCode.OK, "")
        assert (receiver.handshakes, receiver.lost_peers) == ([], [])
        await assert_still_serving(receiver, address)


async def test_new_stream_replaces_old_without_reporting_loss() -> None:
    async with running_listener() as (receiver, address), raw_link_call(address) as old:
        assert (await send_handshake(old)).accepted
        async with raw_link_call(address) as new:
            assert (await send_handshake(new)).accepted
            code, details = await final_status(old)
            assert code is grpc.StatusCode.ABORTED
            assert details == "replaced by a newer stream of incarnation 1"
            await new.write(encode_frame([encode(numbered_message(1))]))
            await until(lambda: receiver.received_numbers() == [1])
            assert receiver.lost_peers == []
        await until(lambda: receiver.lost_peers == [DIALER_ID])


async def test_exactly_one_concurrent_stream_survives() -> None:
    async with running_listener() as (receiver, address), contextlib.AsyncExitStack() as stack:
        calls = [await stack.enter_async_context(raw_link_call(address)) for _ in range(30)]
        assert all(reply.accepted for reply in await asyncio.gather(*map(send_handshake, calls)))
        statuses = [asyncio.create_task(final_status(call)) for call in calls]
        await until(lambda: sum(each.done() for each in statuses) == len(calls) - 1)

        replaced = (grpc.StatusCode.ABORTED, "replaced by a newer stream of incarnation 1")
        assert [each.result() for each in statuses if each.done()] == [replaced] * (len(calls) - 1)
        newest = calls[[each.done() for each in statuses].index(False)]
        await newest.write(encode_frame([encode(numbered_message(1))]))
        await until(lambda: receiver.received_numbers() == [1])
        assert receiver.lost_peers == []
        await newest.done_writing()
        await asyncio.gather(*statuses)


async def test_channels_are_independent() -> None:
    async with running_listener() as (receiver, address), raw_link_call(address) as consensus:
        assert (await send_handshake(consensus)).accepted
        async with raw_link_call(address) as bulk:
            assert (await send_handshake(bulk, channel=Channel.BULK)).accepted
            await bulk.write(encode_frame([encode(numbered_message(1))]))
            await until(lambda: receiver.received_numbers() == [1])
            await consensus.write(encode_frame([encode(numbered_message(2))]))
            await until(lambda: receiver.received_numbers() == [1, 2])
            await bulk.done_writing()
            assert await final_status(bulk) == (grpc.StatusCode.OK, "")
        assert receiver.lost_peers == []
        await consensus.write(encode_frame([encode(numbered_message(3))]))
        await until(lambda: receiver.received_numbers() == [1, 2, 3])


async def test_new_incarnation_replaces_streams_on_both_channels() -> None:
    async with (
        running_listener() as (receiver, address),
        raw_link_call(address) as consensus,
        raw_link_call(address) as bulk,
    ):
        assert (await send_handshake(consensus)).accepted
        assert (await send_handshake(bulk, channel=Channel.BULK)).accepted
        async with raw_link_call(address) as restarted:
            assert (await send_handshake(restarted, incarnation=2)).accepted
            for old in (consensus, bulk):
                assert await final_status(old) == (
                    grpc.StatusCode.ABORTED,
                    "replaced by a newer stream of incarnation 2",
                )
            assert receiver.lost_peers == []


async def test_cancelled_stream_reports_loss_without_warning(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    async with running_listener() as (receiver, address):
        for times in (1, 2):
            async with raw_link_call(address) as call:
                assert (await send_handshake(call)).accepted
            await until(lambda times=times: receiver.lost_peers == [DIALER_ID] * times)
        await assert_still_serving(receiver, address)
    assert caplog.records == []


async def test_close_aborts_streams_without_reporting_loss() -> None:
    async with running_listener() as (receiver, address), raw_link_call(address) as call:
        assert (await send_handshake(call)).accepted
        await receiver.listener.close(grace_s=5.0)
        assert await final_status(call) == (grpc.StatusCode.ABORTED, "the node is shutting down")
        assert receiver.lost_peers == []


async def test_port_in_use_raises() -> None:
    async with running_listener() as (_, address):
        with pytest.raises(OSError, match=f"cannot listen for peers on {address}"):
            async with running_listener(port=port_of(address)):
                pass


async def test_hello_is_served_and_validated() -> None:
    """Hello is the RPC by which the nodes of a new cluster learn each other's identities."""
    requests: list[pb.HelloRequest] = []

    def handle(request: pb.HelloRequest) -> pb.HelloReply:
        requests.append(request)
        return pb.HelloReply(node_id=LISTENER_ID, settings={"peers": {1: "a:1"}})

    async with running_listener(handle_hello=handle) as (receiver, address):
        async with grpc.aio.insecure_channel(address) as channel:
            hello = channel.unary_unary(HELLO_METHOD)
            raw = await hello(pb.HelloRequest(node_id=2).SerializeToString())
            assert pb.HelloReply.FromString(raw) == pb.HelloReply(node_id=LISTENER_ID, settings={"peers": {1: "a:1"}})
            with pytest.raises(grpc.aio.AioRpcError) as rejection:
                await hello(b"\xff")
            assert rejection.value.code() is grpc.StatusCode.INVALID_ARGUMENT
            assert rejection.value.details() == "malformed HelloRequest"
        assert requests == [pb.HelloRequest(node_id=2)]
        await assert_still_serving(receiver, address)
