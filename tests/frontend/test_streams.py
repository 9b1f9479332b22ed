"""Streams of all kinds through grpcio: cancelled, late, compressed, larger than any window."""

import asyncio

import grpc
import pytest
from kvproto.etcd.rpc_pb2 import PutRequest, PutResponse, RangeRequest, RangeResponse

from kvstore.api import Method
from kvstore.net.http2.frames import ACK, DATA, END_HEADERS, HEADERS, PING, PREFACE, SETTINGS, WINDOW_UPDATE, frame
from tests.frontend.fronts import Server, rpc_error, serve
from tests.net.http2.peer import block
from tests.waiting import WAIT_S, until

BYTES_MAX = 1_500_000


class Echo:
    """Answers each request with its key, as often as its limit says; remembers who was left alone."""

    def __init__(self) -> None:
        self.left = 0
        self.ended = 0

    async def talk(self, requests, context):
        try:
            async for request in requests:
                for _ in range(request.limit or 1):
                    yield RangeResponse(more=True, kvs=[{"value": request.key}])
            self.ended += 1
        except (asyncio.CancelledError, GeneratorExit):
            self.left += 1
            raise

    @property
    def method(self) -> Method:
        return Method("/etcdserverpb.Test/Talk", None, RangeRequest, RangeResponse, stream_handler=self.talk)


def talk(served: Server, **options):
    return served.channel.stream_stream(
        "/etcdserverpb.Test/Talk",
        request_serializer=RangeRequest.SerializeToString,
        response_deserializer=RangeResponse.FromString,
    )(**options)


def test_a_conversation_ends_when_its_client_has_said_all():
    async def story() -> None:
        echo = Echo()
        async with serve(more_methods=(echo.method,)) as served:
            call = talk(served)
            for word in (b"a", bytes(BYTES_MAX), b"", b"b"):
                await call.write(RangeRequest(key=word))
                assert (await call.read()).kvs[0].value == word
            await call.done_writing()
            assert await call.read() is grpc.aio.EOF
            assert await call.code() is grpc.StatusCode.OK
            assert (echo.ended, echo.left) == (1, 0)

    asyncio.run(story())


def test_far_more_than_any_window_goes_out_as_the_client_reads():
    async def story() -> None:
        echo = Echo()
        async with serve(more_methods=(echo.method,)) as served:
            call = talk(served)
            await call.write(RangeRequest(key=bytes(BYTES_MAX), limit=30))
            await call.done_writing()
            sizes = [len(answer.kvs[0].value) async for answer in call]
            assert sizes == [BYTES_MAX] * 30

    asyncio.run(story())


@pytest.mark.parametrize("limit", [1, 1_000_000])
def test_a_handler_whose_client_has_left_hears_of_it(limit):
    """Whether it waits for the client to speak or to listen."""

    async def story() -> None:
        echo = Echo()
        async with serve(more_methods=(echo.method,)) as served:
            call = talk(served)
            await call.write(RangeRequest(key=bytes(1000), limit=limit))
            await call.read()
            call.cancel()
            await until(lambda: echo.left == 1)
            await until(lambda: served.frontend.streams == 0)

    asyncio.run(story())


def test_a_stream_ends_with_its_clients_time():
    async def story() -> None:
        echo = Echo()
        async with serve(more_methods=(echo.method,)) as served:
            call = talk(served, timeout=2.0)
            await call.write(RangeRequest(key=b"a"))
            await call.read()
            code, _ = await rpc_error(call.read())
            assert code is grpc.StatusCode.DEADLINE_EXCEEDED
            await until(lambda: echo.left == 1)

    asyncio.run(story())


def test_who_reads_on_after_a_streams_time_was_up_keeps_the_connection():
    """What still waited in that stream has room then, and nobody to tell."""
    headers = [(":method", "POST"), (":scheme", "http"), (":path", "/etcdserverpb.Test/Talk"), (":authority", "here")]
    headers += [("content-type", "application/grpc"), ("te", "trailers"), ("grpc-timeout", "100m")]
    request = RangeRequest(key=bytes(100), limit=5000).SerializeToString()
    message = b"\0" + len(request).to_bytes(4, "big") + request

    async def story() -> None:
        async with serve(more_methods=(Echo().method,)) as served:
            reader, writer = await asyncio.open_connection("127.0.0.1", served.port, limit=1 << 22)
            writer.write(PREFACE + frame(SETTINGS, 0, 0) + frame(HEADERS, END_HEADERS, 1, block(*headers)))
            writer.write(frame(DATA, 0, 1, message))
            await until(lambda: served.frontend.streams == 1)
            await until(lambda: served.frontend.streams == 0)
            for stream_id in (0, 1):
                writer.write(frame(WINDOW_UPDATE, 0, stream_id, (1 << 20).to_bytes(4, "big")))
            writer.write(frame(PING, 0, 0, b"answer me"[:8]))
            async with asyncio.timeout(WAIT_S):
                await reader.readuntil(frame(PING, ACK, 0, b"answer me"[:8]))
            writer.close()

    asyncio.run(story())


def test_compressed_requests_are_read():
    async def story() -> None:
        async with serve() as served:
            put = served.channel.unary_unary(
                "/etcdserverpb.KV/Put",
                request_serializer=PutRequest.SerializeToString,
                response_deserializer=PutResponse.FromString,
            )
            for compression in (grpc.Compression.Gzip, grpc.Compression.Deflate):
                await put(PutRequest(key=b"a", value=bytes(100_000)), compression=compression)
            (kv,) = (await served.call("KV/Range", RangeRequest(key=b"a", count_only=False))).kvs
            assert (kv.version, kv.value) == (2, bytes(100_000))

    asyncio.run(story())


def test_a_unary_call_without_a_message_is_refused():
    async def story() -> None:
        async with serve() as served:
            call = served.channel.stream_unary("/etcdserverpb.KV/Put")()
            await call.done_writing()
            code, text = await rpc_error(call)
            assert (code, text) == (grpc.StatusCode.INTERNAL, "grpc: /etcdserverpb.KV/Put takes exactly one message")

    asyncio.run(story())
