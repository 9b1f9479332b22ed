"""The gRPC health service."""

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvstore.api import Context
from kvstore.api.frontend import ServingState, health
from tests.api.frontend.helpers import rpc_error, serve
from tests.api.helpers import stream_of

Response = health_pb2.HealthCheckResponse


def request(service: str = "") -> health_pb2.HealthCheckRequest:
    return health_pb2.HealthCheckRequest(service=service)


@pytest.mark.parametrize("service", ["", "etcdserverpb.KV", "etcdserverpb.Maintenance", "etcdserverpb.Cluster"])
async def test_check_follows_serving_status(service):
    async with serve() as server:
        stub = health_pb2_grpc.HealthStub(server.channel)
        statuses = [(await stub.Check(request(service))).status]
        for serving in (True, False):
            server.frontend.set_state(ServingState(is_healthy=serving))
            statuses.append((await stub.Check(request(service))).status)
        assert statuses == [Response.NOT_SERVING, Response.SERVING, Response.NOT_SERVING]


async def test_unknown_service():
    async with serve() as server:
        stub = health_pb2_grpc.HealthStub(server.channel)
        code, _ = await rpc_error(stub.Check(request("etcdserverpb.Nothing")))
        assert code is grpc.StatusCode.NOT_FOUND
        assert (await stub.Watch(request("etcdserverpb.Nothing")).read()).status == Response.SERVICE_UNKNOWN


async def test_watcher_gets_updates_after_another_cancels():
    async with serve() as server:
        stub = health_pb2_grpc.HealthStub(server.channel)
        watcher, other = stub.Watch(request()), stub.Watch(request())
        assert (await watcher.read()).status == (await other.read()).status == Response.NOT_SERVING
        other.cancel()

        server.frontend.set_state(ServingState(is_healthy=True))
        assert (await watcher.read()).status == Response.SERVING
        server.frontend.set_state(ServingState(is_healthy=True))
        server.frontend.set_state(ServingState(is_healthy=False))
        assert (await watcher.read()).status == Response.NOT_SERVING


async def test_shutdown_ends_watches():
    async with serve() as server:
        server.frontend.set_state(ServingState(is_healthy=True))
        watch = health_pb2_grpc.HealthStub(server.channel).Watch(request())
        assert (await watch.read()).status == Response.SERVING

        await server.frontend.stop(grace_s=3600)

        assert (await watch.read()).status == Response.NOT_SERVING
        assert await watch.read() is grpc.aio.EOF


async def test_watch_reports_not_serving_if_service_closes_while_it_sends():
    service = health.HealthService()
    service.set_serving(True)
    _check_method, watch_method = service.methods()
    watch = watch_method.stream_handler(stream_of(request()), Context())
    assert (await anext(watch)).status == Response.SERVING
    service.close()
    assert [response.status async for response in watch] == [Response.NOT_SERVING]
