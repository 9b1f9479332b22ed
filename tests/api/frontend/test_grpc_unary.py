"""Unary gRPC calls over a real port: status codes, malformed requests, overload, cancellation and shutdown."""

import asyncio

import grpc
import pytest
from kvproto.etcd.rpc_pb2 import (
    DeleteRangeResponse,
    MemberListRequest,
    PutResponse,
    RangeResponse,
    StatusRequest,
)
from kvproto.status import Code

from kvstore.api import ApiError
from kvstore.api.frontend import Frontend
from kvstore.api.frontend.admission import MESSAGE_BYTES_MAX
from kvstore.net.http2.frames import ACK, PING, frame
from kvstore.state.limits.state_limits import REQUEST_BYTES_MAX
from kvstore.system.varint import varint
from tests.api.fake_replica import header
from tests.api.frontend.helpers import HTTP2_HANDSHAKE, Server, assert_serving, connect, fake_method, rpc_error, serve
from tests.state.helpers import delete, get, put, txn
from tests.waiting import start_task


async def assert_idle_and_serving(server: Server) -> None:
    await assert_serving(server)
    assert server.frontend.in_flight == 0


async def test_unary_round_trips():
    async with serve() as server:
        key = b"\0\xff"
        assert await server.call("KV/Put", put(key, b"1")) == PutResponse(header=header(revision=2))
        assert (await server.call("KV/Range", get(key))).kvs[0].value == b"1"
        assert (await server.call("KV/Txn", txn(success=[get(key)]))).succeeded
        assert await server.call("KV/DeleteRange", delete(key)) == DeleteRangeResponse(
            header=header(revision=3), deleted=1
        )
        assert (await server.call("Maintenance/Status", StatusRequest())).version == "3.6.0"
        assert (await server.call("Cluster/MemberList", MemberListRequest())).members[0].ID == 1


@pytest.mark.parametrize("path", ["/etcdserverpb.KV/Lend", "/other.Service/Any"])
async def test_unknown_method_is_unimplemented(path):
    async with serve() as server:
        code, _ = await rpc_error(server.call_raw(path, b""))
        assert code is grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.slow
@pytest.mark.parametrize("code", [code for code in Code if code is not Code.OK])
async def test_api_error_becomes_grpc_status(code):
    async def reject(request, context):
        raise ApiError(code, "text: byte for byte ü")

    method = fake_method("Test/Reject", handler=reject)
    async with serve(extra_methods=(method,)) as server:
        assert await rpc_error(server.call("Test/Reject", get(b"a"))) == (
            grpc.StatusCode[code.name],
            "text: byte for byte ü",
        )
        await assert_idle_and_serving(server)


async def test_handler_bug_is_logged_but_not_disclosed(caplog):
    async def fail(request, context):
        raise ValueError("a secret")

    async def return_none(request, context):
        return None

    methods = (
        fake_method("Test/Fail", handler=fail),
        fake_method("Test/ReturnNone", handler=return_none),
    )
    async with serve(extra_methods=methods) as server:
        for name in ("Test/Fail", "Test/ReturnNone"):
            assert await rpc_error(server.call(name, get(b"a"))) == (
                grpc.StatusCode.INTERNAL,
                "kvstore: internal error; the server's log has the details",
            )
        await assert_idle_and_serving(server)

    assert [record.path for record in caplog.records] == [method.path for method in methods]
    assert "a secret" in caplog.text


async def test_metadata_and_timeout_reach_handler():
    contexts = []

    async def record_context(request, context):
        contexts.append((context.requires_leader, context.timeout_s))
        return RangeResponse()

    method = fake_method("Test/RecordContext", handler=record_context)
    async with serve(extra_methods=(method,)) as server:
        await server.call("Test/RecordContext", get(b"a"), metadata=(("hasleader", "true"),), timeout=60)
        await server.call("Test/RecordContext", get(b"a"))

    (requires_leader, timeout_s), (default_requires_leader, default_timeout_s) = contexts
    assert requires_leader
    assert 0 < timeout_s < 61, "gRPC rounds up a little"
    assert not default_requires_leader
    assert default_timeout_s > 10**6


async def test_require_leader_fails_without_leader():
    async with serve() as server:
        server.replica.has_leader = False
        call = server.call("KV/Put", put(b"a"), metadata=(("hasleader", "true"),))
        assert await rpc_error(call) == (grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")


# Malformed and oversized requests


@pytest.mark.parametrize("data", [b"\xff", b"\x0a\x05abc", b"\x0a", b"\xff" * 100_000])
@pytest.mark.parametrize("name", ["KV/Range", "KV/Put", "KV/Txn", "Cluster/MemberList"])
async def test_malformed_protobuf_is_rejected(data, name, caplog):
    async with serve() as server:
        code, text = await rpc_error(server.call_raw(f"/etcdserverpb.{name}", data))
        assert code is grpc.StatusCode.INTERNAL
        assert text.startswith("grpc: error unmarshalling request: ")
        assert server.replica.proposed == []
        await assert_idle_and_serving(server)

    assert caplog.records == []


async def test_deeply_nested_txn_is_rejected():
    """Each level wraps the previous one in RequestOp.request_txn and TxnRequest.success."""
    data = b""
    for _ in range(500):
        for tag in (b"\x22", b"\x12"):
            data = tag + varint(len(data)) + data
    async with serve() as server:
        code, _ = await rpc_error(server.call_raw("/etcdserverpb.KV/Txn", data))
        assert code is grpc.StatusCode.INTERNAL
        await assert_idle_and_serving(server)


async def test_oversized_request_gets_etcd_error():
    async with serve() as server:
        for value in (b"x" * REQUEST_BYTES_MAX, b"x" * (MESSAGE_BYTES_MAX - 100)):
            assert await rpc_error(server.call("KV/Put", put(b"a", value))) == (
                grpc.StatusCode.INVALID_ARGUMENT,
                "etcdserver: request is too large",
            )
        await assert_idle_and_serving(server)


async def test_oversized_grpc_message_is_rejected():
    async with serve() as server:
        code, _ = await rpc_error(server.call("KV/Put", put(b"a", b"x" * MESSAGE_BYTES_MAX)))
        assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
        await assert_idle_and_serving(server)


async def test_largest_request_is_accepted():
    async with serve() as server:
        value = b"x" * (REQUEST_BYTES_MAX - 100)
        await server.call("KV/Put", put(b"a", value))
        assert (await server.call("KV/Range", get(b"a"))).kvs[0].value == value


# Overload, timeouts, cancellation


@pytest.mark.parametrize("name", ["KV/Put", "KV/Range"])
async def test_cancellation_ends_the_call(name, caplog):
    async with serve() as server:
        server.replica.lose_quorum()
        call = server.call(name, put(b"a") if name == "KV/Put" else get(b"a"))
        await server.replica.has_blocked_calls.wait()
        call.cancel()
        await server.replica.has_no_blocked_calls.wait()
        server.replica.regain_quorum()
        await assert_idle_and_serving(server)

    assert caplog.records == []


async def test_timeout_ends_the_call(caplog):
    async with serve() as server:
        server.replica.lose_quorum()
        code, _ = await rpc_error(server.call("KV/Put", put(b"a"), timeout=0.2))
        # The code depends on whether the client or the server times out first.
        assert code in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNAVAILABLE)
        if server.replica.proposed:
            await server.replica.has_no_blocked_calls.wait()
        server.replica.regain_quorum()
        await assert_idle_and_serving(server)

    assert caplog.records == []


async def test_error_raised_on_cancellation_is_ignored(caplog):
    entered, cancelled = asyncio.Event(), asyncio.Event()

    async def handler(request, context):
        entered.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.set()
            raise ApiError(Code.UNAVAILABLE, "gave up") from None

    method = fake_method("Test/Block", handler=handler)
    async with serve(extra_methods=(method,)) as server:
        call = server.call("Test/Block", get(b"a"))
        await entered.wait()
        call.cancel()
        await cancelled.wait()
        await assert_idle_and_serving(server)

    assert caplog.records == []


# Connections


async def test_frequent_pings_are_acknowledged():
    async with serve() as server, connect(server) as (reader, writer):
        writer.write(HTTP2_HANDSHAKE + frame(PING, 0, 0, bytes(8)))
        await reader.readuntil(frame(PING, ACK, 0, bytes(8)))
        for number in range(200):
            writer.write(frame(PING, 0, 0, b"%08d" % number))
            ack = frame(PING, ACK, 0, b"%08d" % number)
            assert await reader.readexactly(len(ack)) == ack


async def test_listen_error_names_address():
    async with serve() as server:
        other = Frontend(server.methods)
        with pytest.raises(OSError, match=f"cannot listen on 127.0.0.1:{server.port}"):
            other.listen(f"127.0.0.1:{server.port}")
        await other.stop(grace_s=0)


async def test_shutdown_finishes_running_requests_and_rejects_new_ones():
    async with serve() as server:
        server.replica.lose_quorum()
        call = server.call("KV/Put", put(b"last"))
        await server.replica.has_blocked_calls.wait()
        stopping = await start_task(server.frontend.stop(grace_s=30))
        late = await rpc_error(server.call("KV/Put", put(b"too late")))
        assert late == (
            grpc.StatusCode.UNAVAILABLE,
            "etcdserver: not proposed: this node is stopping; retry, or use another endpoint",
        )
        server.replica.regain_quorum()
        assert (await call).header.revision == 2
        await stopping


@pytest.mark.parametrize("how", ["stop", "shed"])
@pytest.mark.parametrize(
    ("name", "fields"), [("Lease/LeaseKeepAlive", {"ID": 1}), ("Watch/Watch", {"progress_request": {}})]
)
async def test_stream_that_a_stopping_node_ends_does_not_succeed(name, fields, how):
    """After OK, Node's client does not renew until the whole TTL has passed."""
    async with serve() as server:
        method = server.methods[f"/etcdserverpb.{name}"]
        call = server.channel.stream_stream(method.path)()
        await call.write(method.request_class(**fields).SerializeToString())
        await call.read()
        if how == "stop":
            await server.frontend.stop(grace_s=30)
        else:
            for client in server.frontend._connections.clients:
                client.drain()
        assert await rpc_error(call.read()) == (grpc.StatusCode.UNAVAILABLE, "etcdserver: server stopped")
