"""What clients see of each `ServingState`."""

import asyncio

import grpc
import pytest
from kvproto.etcd.rpc_pb2 import PutRequest

from kvstore.api.frontend import ServingState
from tests.api.frontend.helpers import assert_serving, connect, exchange, http_request, rpc_error, serve, until_closed
from tests.state.helpers import get
from tests.waiting import WAIT_S, until

WATCH = b'{"create_request": {"key": "YQ=="}}'
WATCH_OVER_HTTP = b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b" % (len(WATCH), WATCH)


async def test_refusal_lasts_until_the_state_changes():
    async with serve() as server:
        server.frontend.set_state(ServingState("some reason"))
        server.frontend.add_methods(server.methods)
        code, message = await rpc_error(server.call("KV/Range", get(b"key")))
        assert code is grpc.StatusCode.UNAVAILABLE
        assert "some reason" in message

        server.frontend.set_state(ServingState())
        await assert_serving(server)


async def test_refusing_grpc_leaves_http():
    async with serve() as server:
        await assert_serving(server)
        server.frontend.set_state(ServingState(refuses_grpc=True))
        assert (await rpc_error(server.call("KV/Range", get(b"key"))))[0] is grpc.StatusCode.UNAVAILABLE
        assert (await http_request(server, "POST", "/v3/kv/range", {"key": "YQ=="}))[0] == 200


async def test_watch_over_http_survives_a_refusal_unless_that_ends_calls():
    async with serve() as server, connect(server) as (reader, writer):
        writer.write(WATCH_OVER_HTTP)
        await asyncio.wait_for(reader.readuntil(b'"created":true'), WAIT_S)
        server.frontend.set_state(ServingState("some reason"))
        assert (await http_request(server, "GET", "/readyz"))[0] == 503
        assert server.frontend.streams == 1

        server.frontend.set_state(ServingState("another reason", ends_calls=True))
        await until_closed(reader)
        await until(lambda: server.frontend.streams == 0)


@pytest.mark.parametrize("is_starting", [False, True])
async def test_readiness_probe_asks_for_a_retry_only_while_starting(is_starting):
    async with serve() as server:
        server.frontend.set_state(ServingState("some reason", is_starting=is_starting))
        response = await exchange(server, b"GET /readyz HTTP/1.0\r\n\r\n")
        assert response.startswith(b"HTTP/1.1 503")
        assert (b"\r\nRetry-After: " in response) == is_starting


async def test_client_of_a_node_that_cannot_apply_connects_anew():
    """Only then can a load balancer choose another node."""
    async with serve() as server:
        await assert_serving(server)
        server.replica.cannot_apply = "some reason"
        code, message = await rpc_error(server.call("KV/Put", PutRequest(key=b"key")))
        assert code is grpc.StatusCode.UNAVAILABLE
        assert "some reason" in message
        await until(lambda: server.frontend.connections == 0)

        server.replica.cannot_apply = ""
        await assert_serving(server)


@pytest.mark.parametrize("is_starting", [False, True])
@pytest.mark.parametrize("user_agent", ["grpc-go/1.59.0", "grpc-python/1.60.0"])
@pytest.mark.parametrize("method", ["KV/Put", "KV/Txn", "Lease/LeaseGrant", "KV/Range", "Maintenance/Status"])
async def test_starting_node_hides_its_reason_only_to_make_a_go_client_retry_a_write(method, user_agent, is_starting):
    options = [("grpc.primary_user_agent", user_agent)]
    async with serve() as server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}", options) as channel:
        server.frontend.set_state(ServingState("some reason", is_starting=is_starting))
        code, message = await rpc_error(channel.unary_unary(f"/etcdserverpb.{method}")(b""))
    assert code is grpc.StatusCode.UNAVAILABLE
    if is_starting and "go" in user_agent and method not in {"KV/Range", "Maintenance/Status"}:
        assert message == "there is no connection available"
    else:
        assert "some reason" in message


async def test_go_client_of_a_node_that_cannot_apply_gets_the_text_after_which_it_retries():
    options = [("grpc.primary_user_agent", "grpc-go/1.59.0")]
    async with serve() as server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}", options) as channel:
        server.replica.cannot_apply = "some reason"
        call = channel.unary_unary("/etcdserverpb.KV/Put")(PutRequest(key=b"key").SerializeToString())
        assert await rpc_error(call) == (grpc.StatusCode.UNAVAILABLE, "there is no connection available")
