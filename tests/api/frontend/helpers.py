"""Runs the client-facing server (`Frontend`) over a fake replica, and provides gRPC, HTTP and raw socket clients."""

import asyncio
import http.client
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import grpc
import grpc.aio
from google.protobuf.message import Message
from kvproto.etcd.rpc_pb2 import RangeRequest, RangeResponse

from kvstore.api import Method, Policy
from kvstore.api.frontend import Frontend
from kvstore.net.http2.frames import END_HEADERS, HEADERS, PREFACE, SETTINGS, frame
from tests.api.fake_replica import CLUSTER_ID, FakeReplica, etcd_methods
from tests.net.http2.helpers import header_block
from tests.state.helpers import get

HTTP2_HANDSHAKE = PREFACE + frame(SETTINGS, 0, 0)


@dataclass
class Server:
    frontend: Frontend
    replica: FakeReplica
    channel: grpc.aio.Channel
    port: int
    methods: Mapping[str, Method]

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"

    def call(self, name: str, request: Message, **options):
        """Start a unary RPC, named like `KV/Put`."""
        method = self.methods[f"/etcdserverpb.{name}"]
        stub = self.channel.unary_unary(
            method.path,
            request_serializer=method.request_class.SerializeToString,
            response_deserializer=method.response_class.FromString,
        )
        return stub(request, **options)

    def call_raw(self, path: str, data: bytes):
        return self.channel.unary_unary(path)(data)


@asynccontextmanager
async def serve(*, extra_methods: tuple[Method, ...] = (), tls=None, **options) -> AsyncIterator[Server]:
    replica = FakeReplica()
    methods = etcd_methods(replica) | {method.path: method for method in extra_methods}
    frontend = Frontend(methods, **options)
    port = frontend.listen("127.0.0.1:0", tls=tls)
    await frontend.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            yield Server(frontend, replica, channel, port, methods)
    finally:
        await frontend.stop(grace_s=0)


def fake_method(name: str, **handlers) -> Method:
    """Describe a method, named like `KV/Put`, that uses the messages of Range and needs no authentication."""
    return Method(f"/etcdserverpb.{name}", RangeRequest, RangeResponse, policy=Policy.PUBLIC, **handlers)


async def rpc_error(call) -> tuple[grpc.StatusCode, str]:
    """Await a call that must fail, and return its status code and message."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return error.code(), error.details()
    raise AssertionError("the call succeeded")


def headers_frame(method: str, *extra: tuple[str, str], stream_id: int = 1) -> bytes:
    """Return the HTTP/2 frame that starts a call of `method`, named like `KV/Put`."""
    headers = [(":method", "POST"), (":scheme", "http"), (":path", f"/etcdserverpb.{method}")]
    headers += [("content-type", "application/grpc"), ("te", "trailers"), *extra]
    return frame(HEADERS, END_HEADERS, stream_id, header_block(*headers))


async def until_closed(reader: asyncio.StreamReader) -> None:
    with suppress(ConnectionError):
        await asyncio.wait_for(reader.read(), 20)


async def assert_serving(server: Server) -> None:
    assert (await server.call("KV/Range", get(b"probe"))).header.cluster_id == CLUSTER_ID


@asynccontextmanager
async def connect(server: Server):
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    try:
        yield reader, writer
    finally:
        writer.close()


async def http_request(server: Server, method: str, path: str, body: object = None) -> tuple[int, object]:
    """Send one HTTP request. Return the status and the body, which is parsed if it is JSON."""

    def work() -> tuple[int, object]:
        connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=60)
        connection.request(method, path, body if isinstance(body, str | bytes | None) else json.dumps(body))
        response = connection.getresponse()
        data = response.read()
        connection.close()
        return response.status, json.loads(data) if response.getheader("content-type") == "application/json" else data

    return await asyncio.to_thread(work)


async def exchange(server: Server, sent: bytes) -> bytes:
    """Send raw bytes, and return everything received until the server closes the connection."""
    async with connect(server) as (reader, writer):
        writer.write(sent)
        return await reader.read()
