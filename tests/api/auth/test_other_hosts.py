"""While authentication is off, a node that does not admit everyone refuses other hosts that have no certificate."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, closing, nullcontext, suppress
from functools import partial
from pathlib import Path

import grpc
import pytest
from google.protobuf.json_format import MessageToJson
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import RangeRequest, WatchRequest
from kvproto.methods import PATHS
from kvproto.session_pb2 import ClientBatch

from kvstore.api import Context
from kvstore.api.base import Service
from kvstore.api.errors import OtherHostDenied
from kvstore.api.frontend import Frontend, admission
from kvstore.api.frontend.admission import is_from_own_host
from kvstore.api.frontend.gateway.routes import ROUTES
from kvstore.api.method import Caller
from kvstore.api.pacing import ReadPacer
from kvstore.api.pipeline.write_path import WritePath
from tests.api.auth import helpers
from tests.api.auth.helpers import SecuredNode, outcome_of, read_audit_log, secured_node
from tests.api.auth.test_routes import KEY, REQUESTS, store_secret
from tests.api.helpers import call_batch
from tests.callers import helpers as callers
from tests.state.accounts import auth_entry
from tests.state.helpers import put
from tests.virtual.cluster import VirtualCluster
from tests.waiting import WAIT_S

REFUSED = OtherHostDenied.message
DISABLE = auth_entry(disable={})
ENABLE = auth_entry(enable={})


@pytest.fixture(autouse=True)
def clients_are_on_another_host(monkeypatch) -> None:
    monkeypatch.setattr(helpers, "Frontend", partial(Frontend, admits_anyone=False))
    monkeypatch.setattr(admission, "is_from_own_host", lambda _transport: False)


@asynccontextmanager
async def node_without_auth(audit_path: Path | None = None) -> AsyncIterator[SecuredNode]:
    async with secured_node(audit_path) as node:
        store_secret(node)
        node.apply(DISABLE)
        assert not node.store.auth.is_enabled
        yield node


@pytest.mark.parametrize("name", [name for name in REQUESTS if name != "MemberList"])
async def test_other_host_is_refused_by_every_transport(name):
    async with node_without_auth() as node:
        method = node.methods[name]
        body = MessageToJson(method.request_class(**REQUESTS[name]))
        for user in ("", "root"):  # root's token is from before `auth disable`
            assert await node.outcome(user, name, **REQUESTS[name]) == REFUSED
            for url in (url for url, path in ROUTES.items() if path == method.path):
                status, answer = await node.http(user, "POST", url, body)
                assert (status, REFUSED in answer) == (403, True)


async def test_probes_metrics_and_the_member_list_for_joining_nodes_are_served():
    async with node_without_auth() as node:
        assert await node.outcome("", "MemberList") == "ok"
        for path in ("/livez", "/readyz", "/health", "/version", "/metrics"):
            status, _ = await node.http("", "GET", path)
            assert status == 200


async def test_refusal_is_audited(tmp_path):
    async with node_without_auth(tmp_path / "audit.log") as node:
        await node.outcome("", "Put", **KEY)
    assert [(record["event"], record["method"]) for record in read_audit_log(tmp_path / "audit.log")] == [
        ("denied", "Put")
    ]


async def test_authentication_opens_the_port_to_users():
    async with node_without_auth() as node:
        node.apply(ENABLE)
        await node.log_in("root")
        assert await node.outcome("root", "Put", **KEY) == "ok"


async def test_node_catches_up_with_auth_enable_before_it_refuses():
    async with node_without_auth() as node:
        node.unapplied_entries.append(ENABLE)
        assert await node.outcome("", "Put", **KEY) not in ("ok", REFUSED)


@pytest.mark.parametrize("name", ["Put", "Range", "Txn", "DeleteRange", "Watch", "Snapshot", "UserAdd", "Lock"])
async def test_denied_call_gains_nothing_from_auth_disable(name):
    """A node catches up before it denies a call, and may then find that no permission is needed."""
    async with secured_node() as node:
        store_secret(node)
        node.unapplied_entries.append(DISABLE)
        assert await node.outcome("nobody", name, **REQUESTS[name]) != "ok"
        assert not node.store.auth.is_enabled


async def test_open_watch_ends_when_authentication_is_disabled():
    async with secured_node() as node:
        stream = node.stream("root", "Watch")
        await stream.write(WatchRequest(create_request=KEY))
        assert (await stream.read()).created
        node.apply(DISABLE)
        node.apply(Entry(put=put(KEY["key"], b"secret")))
        assert await outcome_of(stream.read()) == REFUSED


@pytest.mark.parametrize(
    "requests",
    [{"reads": [{"range": KEY | {"serializable": True}}]}, {"entries": [{"session": 1, "sequence": 1, "put": KEY}]}],
)
async def test_open_session_ends_when_authentication_is_disabled(requests):
    async with secured_node() as node:
        stream = node.stream("nobody", "Stream")
        await stream.write(ClientBatch(open={}))
        await stream.read()
        node.apply(DISABLE)
        await stream.write(ClientBatch(**requests))
        assert await outcome_of(stream.read()) == REFUSED


def context_of(node: SecuredNode, user: str) -> Context:
    """Return the context of a call from another host, as it is once the interceptor has identified `user`."""
    context = node.context(user)
    context.caller = Caller(needs_auth=True)
    context.principal = node.store.auth.users[user].password_id
    return context


async def test_refused_host_stays_anonymous_and_is_refused_before_its_request_is_parsed():
    async with node_without_auth() as node:
        context = Context(caller=Caller(needs_auth=True), account=callers.Node().connect())
        interceptor = node.methods["Put"].authenticator
        assert not interceptor.identify(context)
        with pytest.raises(OtherHostDenied):
            await interceptor.authenticate(node.methods["Put"], context)
        await interceptor.authenticate(node.methods["MemberList"], context)
        assert context.account.is_anonymous


@pytest.mark.parametrize("name", ["Range", "Txn", "Put", "DeleteRange"])
async def test_batch_is_refused_if_authentication_was_disabled_after_its_login(name):
    async with secured_node() as node:
        store_secret(node)
        context, method = context_of(node, "nobody"), node.methods[name]
        node.apply(DISABLE)
        read = KEY | {"serializable": True}
        fields = {"Range": read, "Txn": {"success": [{"request_range": read}]}}.get(name, KEY)
        (outcome,) = await call_batch(method, [method.request_class(**fields)], context)
        assert getattr(outcome, "message", outcome) == REFUSED


async def test_write_is_refused_if_authentication_was_disabled_while_it_waited():
    async with secured_node() as node:
        context = context_of(node, "nobody")
        node.apply(DISABLE)
        with pytest.raises(OtherHostDenied):
            await WritePath(node).write_one(put(b"key"), context)


async def test_handlers_check_is_not_passed_by_catching_up_with_auth_disable():
    async with secured_node() as node:
        node.unapplied_entries.append(DISABLE)
        with pytest.raises(OtherHostDenied):
            await Service(node).authorize(RangeRequest(**KEY), context_of(node, "nobody"))


async def test_admitted_caller_is_served_after_catching_up_with_auth_disable():
    async with secured_node() as node:
        node.unapplied_entries.append(DISABLE)
        await Service(node).authorize(RangeRequest(**KEY), Context(principal=node.store.auth.users["nobody"].id))


@pytest.mark.parametrize("name", ["DeletionList", "LockList", "QuotaList"])
async def test_listing_is_refused_if_authentication_was_disabled_while_it_waited_for_its_turn(monkeypatch, name):
    async with secured_node() as node:
        run = ReadPacer.run

        async def disable_and_run(*arguments):
            node.apply(DISABLE)
            return await run(*arguments)

        monkeypatch.setattr(ReadPacer, "run", disable_and_run)
        assert await node.outcome("nobody", name, **REQUESTS[name]) == REFUSED


@pytest.mark.parametrize("is_multiplexed", [False, True])
async def test_only_a_session_stream_still_responds_after_authentication_is_disabled(is_multiplexed):
    """The client of a session stream must learn the results of the writes that it has already sent."""
    async with (
        secured_node() as node,
        aclosing(node.endless_stream(context_of(node, "alice"), is_multiplexed=is_multiplexed)) as responses,
    ):
        await anext(responses)
        node.apply(DISABLE)
        with nullcontext() if is_multiplexed else pytest.raises(OtherHostDenied):
            await anext(responses)


@pytest.mark.parametrize(
    ("remote", "local", "is_own"),
    [
        (("127.0.0.1", 5), ("127.0.1.1", 2379), True),
        (("::1", 5, 0, 0), ("::1", 2379, 0, 0), True),
        (("::ffff:127.0.0.1", 5, 0, 0), ("::ffff:10.0.0.1", 2379, 0, 0), True),
        (("10.0.0.1", 5), ("10.0.0.1", 2379), True),
        ("", "/run/kv.sock", True),
        (("10.0.0.2", 5), ("10.0.0.1", 2379), False),
        (("::ffff:10.0.0.2", 5, 0, 0), ("::ffff:10.0.0.1", 2379, 0, 0), False),
        (("::ffff:0:1", 5, 0, 0), ("fd00::1", 2379, 0, 0), False),
        (("::ffff:1", 5, 0, 0), ("fd00::1", 2379, 0, 0), False),
        (("fe80::2%eth0", 5, 0, 2), ("fe80::1%eth0", 2379, 0, 2), False),
        (("10.0.0.2", 5), None, False),
        (None, None, False),
    ],
)
def test_own_host(remote, local, is_own):
    assert is_from_own_host(asyncio.BaseTransport({"peername": remote, "sockname": local})) is is_own


@pytest.mark.slow
@pytest.mark.parametrize("header", ["forwarded", "x-forwarded-for", "x-real-ip"])
@pytest.mark.parametrize("insecure", [False, True])
async def test_forwarded_request_is_never_local(tmp_path, monkeypatch, header, insecure):
    monkeypatch.undo()
    async with VirtualCluster(tmp_path, nodes=1, insecure=insecure) as cluster:
        endpoint = cluster.endpoint(1)

        async def post(path: str, headers: str) -> int:
            reader, writer = await asyncio.open_connection(*endpoint.split(":"))
            body = '{"key": "YQ=="}'
            writer.write(f"POST {path} HTTP/1.0\r\n{headers}Content-Length: {len(body)}\r\n\r\n{body}".encode())
            with closing(writer):
                return int((await reader.readline()).split()[1])

        def get_over_grpc(*metadata: tuple[str, str]) -> bool:
            with grpc.insecure_channel(endpoint) as channel, suppress(grpc.RpcError):
                call = channel.unary_unary(PATHS["KV/Range"], RangeRequest.SerializeToString)
                return call(RangeRequest(key=b"a"), metadata=metadata, timeout=WAIT_S) is not None
            return False

        for path in ("/v3/kv/put", "/v3/kv/range", "/v3/auth/user/list"):
            statuses = await asyncio.gather(post(path, ""), post(path, f"{header}: 192.0.2.1\r\n"), post(path, ""))
            assert statuses == [200, 200 if insecure else 403, 200]
        assert await asyncio.to_thread(get_over_grpc)
        assert await asyncio.to_thread(get_over_grpc, (header, "192.0.2.1")) == insecure
