"""What the client port does for callers before and after they log in."""

import asyncio
import gc
import gzip
import weakref
from contextlib import AsyncExitStack

import pytest
from kvproto.etcd.rpc_pb2 import WatchRequest

from kvstore.api.frontend import grpc_connection
from kvstore.callers import Account, Scheduler
from kvstore.net.http2 import Compressed
from kvstore.net.http2.frames import DATA, END_STREAM, PING, RST_STREAM, ErrorCode, frame
from kvstore.net.listener import CONNECTION_BYTES
from tests.api.auth.helpers import secured_node
from tests.api.frontend.helpers import HTTP2_HANDSHAKE, assert_serving, connect, headers_frame, serve
from tests.net.http2.helpers import grpc_message
from tests.state.helpers import get, put
from tests.waiting import until


async def test_call_is_authenticated_before_it_is_inflated(monkeypatch):
    monkeypatch.setattr(Compressed, "inflate", lambda *_, **__: pytest.fail("inflated"))
    bomb = gzip.compress(b"\x0a\x00" * 780_000)
    message = frame(DATA, END_STREAM, 1, b"\1" + len(bomb).to_bytes(4) + bomb)
    async with secured_node() as node, connect(node) as (reader, writer):
        writer.write(HTTP2_HANDSHAKE + headers_frame("KV/Txn", ("grpc-encoding", "gzip")) + message)
        await reader.readuntil(b"user name is empty")


async def test_only_a_caller_that_has_logged_in_may_leave_a_call_open(monkeypatch):
    monkeypatch.setattr(grpc_connection, "ANONYMOUS_CHECK_S", 0.05)
    async with secured_node() as node, connect(node) as (_, user):
        user.write(HTTP2_HANDSHAKE + headers_frame("Watch/Watch", ("token", node.tokens["bob"])))

        def connections() -> int:
            return sum(caller.connections for caller in node.frontend.scheduler.callers() if caller.name == "bob")

        await until(connections)  # its headers are enough
        async with connect(node) as (reader, anonymous):
            anonymous.write(HTTP2_HANDSHAKE + headers_frame("Watch/Watch"))
            await reader.readuntil(b"stayed incomplete for too long")
        assert connections() == 1


@pytest.mark.parametrize("method", ["KV/Range", "Watch/Watch", "Lease/LeaseKeepAlive"])
async def test_call_that_arrives_with_its_reset_starts_no_task(monkeypatch, method):
    tasks, spawn = [], Account.spawn

    def record(*arguments, **options):
        tasks.append(spawn(*arguments, **options))
        return tasks[-1]

    call = headers_frame(method) + frame(DATA, 0, 1, grpc_message(b""))
    reset = frame(RST_STREAM, 0, 1, ErrorCode.CANCEL.to_bytes(4))
    async with serve(scheduler=Scheduler(clock=lambda: 0.0)) as server, connect(server) as (reader, writer):
        writer.write(HTTP2_HANDSHAKE + frame(PING, 0, 0, b"accepted"))  # which takes a task of its own
        await reader.readuntil(b"accepted")
        monkeypatch.setattr(Account, "spawn", record)
        writer.write(call + reset + frame(PING, 0, 0, b"all read"))
        await reader.readuntil(b"all read")
        assert not tasks


@pytest.mark.slow
async def test_events_wait_while_their_connection_does_not_read():
    scheduler = Scheduler(memory_max=24 << 20, clock=lambda: 0.0)
    create = grpc_message(WatchRequest(create_request={"key": b"a"}).SerializeToString())
    calls = b"".join(headers_frame("Watch/Watch", stream_id=n) + frame(DATA, 0, n, create) for n in range(1, 200, 2))
    async with serve(scheduler=scheduler) as server, connect(server) as (_, writer):
        writer.write(HTTP2_HANDSHAKE + calls)  # and it never opens its flow-control window
        await until(lambda: server.frontend.streams == 100 and scheduler.held_bytes > 100 * 20_000)
        await server.call("KV/Put", put(b"a", bytes(500_000)))
        await asyncio.sleep(10)
        assert server.frontend.streams == 100
        assert scheduler.held_bytes > 12 << 20
        await assert_serving(server)


async def test_interleaved_requests_that_cannot_all_fit_are_refused_newest_first():
    scheduler, ids = Scheduler(memory_max=24 << 20, clock=lambda: 0.0), range(1, 400, 2)
    body = grpc_message(put(b"a", bytes(150_000)).SerializeToString())
    starts = range(0, len(body), 16_000)
    pieces = [frame(DATA, END_STREAM * (at == starts[-1]), n, body[at : at + 16_000]) for at in starts for n in ids]
    async with serve(scheduler=scheduler) as server, connect(server) as (reader, writer):
        writer.write(HTTP2_HANDSHAKE + b"".join([*(headers_frame("KV/Put", stream_id=n) for n in ids), *pieces]))
        await reader.readuntil(b"too many requests")
        await until(lambda: server.replica.proposed)
        assert not any(caller.cut_offs for caller in scheduler.callers())


async def test_user_with_every_connection_busy_does_not_lock_others_out():
    create = grpc_message(WatchRequest(create_request={"key": b"b/1"}).SerializeToString())
    async with secured_node() as node, AsyncExitStack() as stack:
        node.frontend._listener._limit = 5
        await node.channel.close()
        await until(lambda: not node.frontend.connections)
        watch = (
            HTTP2_HANDSHAKE + headers_frame("Watch/Watch", ("token", node.tokens["bob"])) + frame(DATA, 0, 1, create)
        )
        for _ in range(5):
            _, writer = await stack.enter_async_context(connect(node))
            writer.write(watch)
        await until(lambda: node.frontend.streams == 5)
        assert (await node.http("alice", "POST", "/v3/maintenance/status"))[0] == 200


async def test_finished_calls_hold_nothing():
    async with serve() as server:
        await asyncio.gather(*(server.call("KV/Put", put(b"%d" % n, bytes(n * 2000))) for n in range(50)))
        await asyncio.gather(*(server.call("KV/Range", get(b"0", b"a")) for _ in range(5)))
        watch = server.channel.stream_stream("/etcdserverpb.Watch/Watch")()
        await watch.write(WatchRequest(create_request={"key": b"1", "start_revision": 1}).SerializeToString())
        await watch.read()
        await watch.read()
        watch.cancel()
        await until(lambda: CONNECTION_BYTES <= server.frontend.scheduler.held_bytes < CONNECTION_BYTES + 4000)


@pytest.mark.parametrize(
    "sent",
    [HTTP2_HANDSHAKE + headers_frame("KV/Put"), b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n{"],
    ids=["grpc", "json"],
)
async def test_closed_connection_is_freed_without_the_garbage_collector(sent):
    """Its buffers are no longer counted, and a collection may be far off."""
    async with serve() as server:
        gc.disable()
        try:
            async with connect(server) as (_, writer):
                writer.write(sent)
                await until(lambda: server.frontend._connections.clients)
                (connection,) = map(weakref.ref, server.frontend._connections.clients)
            await until(lambda: connection() is None)
        finally:
            gc.enable()
