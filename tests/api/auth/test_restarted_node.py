"""Calls every RPC, by every transport, at a node that has yet to catch up after its start (*Fail closed*).

Its state lacks the entry that has locked the caller out. A new RPC is tested as soon as `test_routes.py` lists it.
"""

import asyncio
import time

import pytest
from google.protobuf.json_format import MessageToJson
from kvproto.command_pb2 import Entry

from kvstore.api import Caller, Context
from kvstore.api.frontend.gateway.probes import PUBLIC_PATHS
from kvstore.api.frontend.gateway.routes import ROUTES
from tests.api.auth.helpers import SecuredNode, secured_node
from tests.api.auth.test_handlers import Node, user
from tests.api.auth.test_routes import ANY_USER, KEY, REQUESTS, store_secret
from tests.api.auth.test_stale_permissions import GAIN_ROOT, LOSE_LOGIN, LOSE_ROOT
from tests.api.fake_replica import REQUIRE_LEADER
from tests.api.helpers import call_batch
from tests.state.accounts import DENIED, INVALID_TOKEN, NO_USER, auth_entry
from tests.state.helpers import get

NOT_CAUGHT_UP = "has not caught up"
NO_LEADER = "etcdserver: no leader"
# The caller, the entry that the node lacks, and the error that this entry brings the caller.
MISSED = {
    "auth enable": ("", auth_entry(enable={}), NO_USER),
    "revoked role": ("nobody", LOSE_ROOT, DENIED),
    "deleted user": ("nobody", LOSE_LOGIN, INVALID_TOKEN),
    "new password": ("nobody", auth_entry(user_change_password={"name": "nobody"}), INVALID_TOKEN),
}
CALLS = [
    *((name, fields) for name, fields in REQUESTS.items() if name != "Status"),
    ("Range", KEY | {"serializable": True}),
    ("Txn", {"success": [{"request_range": KEY | {"serializable": True}}]}),
    ("StampList", {"changes": [KEY], "serializable": True}),
    ("Watch", {"create_request": KEY | {"start_revision": 1}}),
]


async def restart_without(node: SecuredNode, missed: Entry, caller: str) -> None:
    """Let the caller do everything, until the node catches up."""
    node.apply(auth_entry(enable={}) if caller else auth_entry(disable={}))
    if caller:
        node.apply_all([auth_entry(user_add={"name": caller}), GAIN_ROOT])
        await node.log_in(caller)
    node.has_caught_up = False
    node.unapplied_entries = [missed]


@pytest.mark.slow
@pytest.mark.parametrize("missed", MISSED)
async def test_every_call_is_checked_against_what_the_node_has_missed(missed):
    caller, entry, error = MISSED[missed]
    async with secured_node() as node:
        store_secret(node)
        for name, fields in CALLS:
            if error == DENIED and name in ANY_USER:
                continue
            await restart_without(node, entry, caller)
            assert await node.outcome(caller, name, **fields) == error, name

            method = node.methods[name]
            for url in (url for url, path in ROUTES.items() if path == method.path):
                await restart_without(node, entry, caller)
                _, body = await node.http(caller, "POST", url, MessageToJson(method.request_class(**fields)))
                assert error in body, url


def node_without_quorum(*, has_auth: bool = False, has_leader: bool = False) -> Node:
    node = Node()
    if not has_auth:
        node.apply(auth_entry(disable={}))
    node.has_caught_up = False
    node.lose_quorum()
    node.change_leadership(has_leader=has_leader)
    return node


@pytest.mark.parametrize("has_auth", [False, True])
async def test_every_call_fails_in_a_way_that_its_client_retries(has_auth):
    """Go clients give up a watch for good after "no leader", so only a caller that asks for that error gets it."""
    node = node_without_quorum(has_auth=has_auth)
    for name, fields in CALLS:
        expected = NO_LEADER if name == "Stream" else NOT_CAUGHT_UP
        assert expected in str(await node.call(user("root"), name, **fields)), name
        assert await node.call(user("root", metadata=REQUIRE_LEADER.metadata), name, **fields) == NO_LEADER, name
    assert not node.proposed


async def test_calls_wait_for_an_election():
    node = node_without_quorum()
    calls = [asyncio.create_task(node.call(user(""), name, **REQUESTS[name])) for name in ("Watch", "LeaseKeepAlive")]
    await asyncio.sleep(3)
    node.change_leadership(has_leader=True)
    node.regain_quorum()
    assert not any(isinstance(response, str) for response in await asyncio.gather(*calls))


@pytest.mark.parametrize(("name", "has_leader"), [("LeaseKeepAlive", True), ("Stream", False)])
async def test_client_is_sent_elsewhere_in_time(name, has_leader):
    node = node_without_quorum(has_leader=has_leader)
    started_at = time.monotonic()
    assert isinstance(await node.call(user(""), name, **REQUESTS[name]), str)
    assert time.monotonic() - started_at < 1  # on the virtual clock


async def test_joining_node_is_not_held_up():
    node = node_without_quorum()
    assert (await node.call(Context(caller=Caller(has_server_certificate=True)), "MemberList")).members


async def test_batch_that_has_logged_in_on_the_old_state_waits_too():
    node = node_without_quorum(has_auth=True)
    method, context = node.methods["Range"], user("root")
    assert method.authenticator.identify(context)
    (outcome,) = await call_batch(method, [get(b"key", serializable=True)], context)
    assert NOT_CAUGHT_UP in outcome.message


async def test_status_and_probes_answer_without_a_quorum():
    async with secured_node() as node:
        node.has_caught_up = False
        node.lose_quorum()
        node.change_leadership(has_leader=False)
        assert (await node.call("alice", "Status")).errors == [NO_LEADER]
        assert await node.outcome("", "Status") != "ok"
        statuses = {path: (await node.http("", "GET", f"/{path}"))[0] for path in (*PUBLIC_PATHS, "ui/")}
        assert statuses == {"health": 503, "readyz": 503, "livez": 200, "version": 200, "metrics": 200, "ui/": 200}
        for path, status in (("/readyz", 503), ("/livez", 200)):
            assert (await node.http("", "GET", f"{path}/serializable_read"))[0] == status
        assert (await node.http("", "GET", "/health?serializable=true"))[0] == 200
        assert await node.channel.unary_unary("/grpc.health.v1.Health/Check")(b"")
