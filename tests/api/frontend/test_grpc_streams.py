"""Streaming gRPC calls: flow control, cancellation, deadlines and compression."""

import asyncio

import grpc
import pytest
from kvproto.etcd.rpc_pb2 import PutRequest, RangeRequest, RangeResponse

from kvstore.api import Method
from kvstore.net.http2.frames import ACK, DATA, PING, WINDOW_UPDATE, frame
from tests.api.frontend.helpers import HTTP2_HANDSHAKE, Server, fake_method, headers_frame, rpc_error, serve
from tests.waiting import WAIT_S, until

LARGE_BYTES = 1_500_000


class Echo:
    """A stream handler that echoes each request's key `limit` times, and counts how its calls end."""

    def __init__(self) -> None:
        self.cancelled = 0
        self.completed = 0

    async def handle(self, requests, context):
        try:
            async for request in requests:
                for _ in range(request.limit or 1):
                    yield RangeResponse(more=True, kvs=[{"value": request.key}])
            self.completed += 1
        except (asyncio.CancelledError, GeneratorExit):
            self.cancelled += 1
            raise

    @property
    def method(self) -> Method:
        return fake_method("Test/Echo", stream_handler=self.handle)


def start_echo(server: Server, **options):
    return server.channel.stream_stream(
        "/etcdserverpb.Test/Echo",
        request_serializer=RangeRequest.SerializeToString,
        response_deserializer=RangeResponse.FromString,
    )(**options)


async def test_stream_ends_after_half_close():
    echo = Echo()
    async with serve(extra_methods=(echo.method,)) as server:
        call = start_echo(server)
        for key in (b"a", bytes(LARGE_BYTES), b"", b"b"):
            await call.write(RangeRequest(key=key))
            assert (await call.read()).kvs[0].value == key
        await call.done_writing()
        assert await call.read() is grpc.aio.EOF
        assert await call.code() is grpc.StatusCode.OK
        assert (echo.completed, echo.cancelled) == (1, 0)


@pytest.mark.parametrize("sizes", [[0], [1, 0, 300] * 200, [LARGE_BYTES, 0, 1, LARGE_BYTES]])
async def test_tuple_of_responses_arrives_as_separate_messages(sizes):
    expected = [RangeResponse(kvs=[{"value": bytes(size)}] if size else []) for size in sizes]

    class Burst(Echo):
        async def handle(self, requests, context):
            yield tuple(response.SerializeToString() for response in expected)
            yield RangeResponse(count=1)

    async with serve(extra_methods=(Burst().method,)) as server:
        call = start_echo(server)
        await call.write(RangeRequest())
        assert [response async for response in call] == [*expected, RangeResponse(count=1)]


async def test_responses_larger_than_flow_control_window():
    echo = Echo()
    async with serve(extra_methods=(echo.method,)) as server:
        call = start_echo(server)
        await call.write(RangeRequest(key=bytes(LARGE_BYTES), limit=30))
        await call.done_writing()
        sizes = [len(response.kvs[0].value) async for response in call]
        assert sizes == [LARGE_BYTES] * 30


@pytest.mark.parametrize("limit", [1, 1_000_000])
async def test_cancellation_reaches_handler(limit):
    """With limit 1 the handler is waiting for a request; otherwise it is blocked on sending."""
    echo = Echo()
    async with serve(extra_methods=(echo.method,)) as server:
        call = start_echo(server)
        await call.write(RangeRequest(key=bytes(1000), limit=limit))
        await call.read()
        call.cancel()
        await until(lambda: echo.cancelled == 1)
        await until(lambda: server.frontend.streams == 0)


async def test_stream_ends_at_deadline():
    echo = Echo()
    async with serve(extra_methods=(echo.method,)) as server:
        call = start_echo(server, timeout=2.0)
        await call.write(RangeRequest(key=b"a"))
        await call.read()
        code, _ = await rpc_error(call.read())
        assert code is grpc.StatusCode.DEADLINE_EXCEEDED
        await until(lambda: echo.cancelled == 1)


async def test_window_update_after_deadline_keeps_connection():
    """The WINDOW_UPDATE lets the server send responses that were queued by a handler that has since ended."""
    request = RangeRequest(key=bytes(100), limit=5000).SerializeToString()
    message = b"\0" + len(request).to_bytes(4, "big") + request  # the zero byte means "not compressed"
    async with serve(extra_methods=(Echo().method,)) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port, limit=1 << 22)
        writer.write(HTTP2_HANDSHAKE + headers_frame("Test/Echo", ("grpc-timeout", "100m")))
        writer.write(frame(DATA, flags=0, stream_id=1, payload=message))
        await until(lambda: server.frontend.streams == 1)
        await until(lambda: server.frontend.streams == 0)
        for stream_id in (0, 1):  # the connection's window and the call's
            writer.write(frame(WINDOW_UPDATE, 0, stream_id, (1 << 20).to_bytes(4, "big")))
        writer.write(frame(PING, 0, 0, b"12345678"))
        async with asyncio.timeout(WAIT_S):
            await reader.readuntil(frame(PING, ACK, 0, b"12345678"))
        writer.close()


async def test_compressed_requests_are_read():
    async with serve() as server:
        for compression in (grpc.Compression.Gzip, grpc.Compression.Deflate):
            await server.call("KV/Put", PutRequest(key=b"a", value=bytes(100_000)), compression=compression)
        (kv,) = (await server.call("KV/Range", RangeRequest(key=b"a", count_only=False))).kvs
        assert (kv.version, kv.value) == (2, bytes(100_000))


async def test_unary_call_without_message_is_rejected():
    async with serve() as server:
        call = server.channel.stream_unary("/etcdserverpb.KV/Put")()
        await call.done_writing()
        code, text = await rpc_error(call)
        assert (code, text) == (grpc.StatusCode.INTERNAL, "grpc: /etcdserverpb.KV/Put takes exactly one message")
