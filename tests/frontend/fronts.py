"""A front over a fake replica on a real loopback port, and a channel to it."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass

import grpc
import grpc.aio
from google.protobuf.message import Message

from kvstore.api import Method, etcd_methods
from kvstore.frontend import Frontend
from tests.api.fake_replica import FakeReplica


@dataclass
class Server:
    frontend: Frontend
    replica: FakeReplica
    channel: grpc.aio.Channel
    port: int
    methods: Mapping[str, Method]

    def call(self, name: str, request: Message, **options):
        """The RPC of that name, for example ``KV/Put``."""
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
async def serve(*, more_methods: tuple[Method, ...] = (), **options) -> AsyncIterator[Server]:
    replica = FakeReplica()
    methods = etcd_methods(replica) | {method.path: method for method in more_methods}
    frontend = Frontend(methods, **options)
    port = frontend.listen("127.0.0.1:0")
    await frontend.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            yield Server(frontend, replica, channel, port, methods)
    finally:
        await frontend.stop(grace_s=0)


async def rpc_error(call) -> tuple[grpc.StatusCode, str]:
    """The status with which the call fails."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return error.code(), error.details()
    raise AssertionError("it was answered")
