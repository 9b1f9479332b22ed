"""Single checks of the interceptor and the handlers, which other checks would hide in a whole call."""

import asyncio
from collections import deque
from contextlib import aclosing, closing
from unittest.mock import ANY, AsyncMock, Mock

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.api import ApiError, Context, all_methods
from kvstore.api.auth import root_reset
from kvstore.api.auth.passwords import PasswordChecker
from kvstore.api.auth.tokens import TokenProvider, find_token
from kvstore.api.method import Caller
from kvstore.api.pacing import ReadPacer
from kvstore.api.pipeline.read_path import ReadPath
from kvstore.api.pipeline.write_path import WritePath
from kvstore.callers import Account
from kvstore.state.auth.access_control import INTERNAL_PRINCIPAL
from tests.api.auth.test_login import LOGIN_FAILED
from tests.api.auth.test_stale_permissions import GAIN_ROOT, LOSE_LOGIN, LOSE_ROOT
from tests.api.fake_replica import REQUIRE_LEADER, FakeReplica
from tests.api.helpers import RecordedRequest, call_batch, stream_of
from tests.api.session.client import SessionClient
from tests.state.accounts import DENIED, INVALID_TOKEN, NO_USER, auth_entry, enable_auth, permit
from tests.state.helpers import get, grant, put
from tests.waiting import WAIT_S

DISABLE = auth_entry(disable={})


class Node(FakeReplica):
    """The handlers of a node with the users of `enable_auth`, without sockets."""

    def __init__(self) -> None:
        super().__init__()
        self.apply_all(enable_auth())
        self.audit = Mock()
        self.methods = {method.name: method for method in all_methods(self, audit=self.audit).values()}

    async def call(self, context: Context, name: str, /, **fields):
        """Return the first response, or the message of the error."""
        method = self.methods[name]
        request = method.request_class(**fields)
        try:
            if method.handler:
                return await method.handler(request, context)
            async with aclosing(method.stream_handler(stream_of(request), context)) as responses:
                return await anext(responses)
        except ApiError as error:
            return error.message

    def audited(self) -> list[tuple[str, str, str]]:
        records = [call.kwargs for call in self.audit.record.call_args_list]
        return [(record["user"], record["method"], record["outcome"]) for record in records]


@pytest.fixture
def node() -> Node:
    return Node()


def user(name: str, **fields) -> Context:
    """Return the context of a call with the user's certificate."""
    return Context(caller=Caller(common_name=name), **fields)


async def requests_then_silence(*requests):
    for request in requests:
        yield request
    await asyncio.Event().wait()


@pytest.mark.parametrize(("name", "is_correct"), [("alice", True), ("alice", False), ("unknown", False)])
async def test_only_the_right_password_gets_a_token(node, monkeypatch, name, is_correct):
    monkeypatch.setattr(PasswordChecker, "verify", AsyncMock(return_value=is_correct))
    response = await node.call(Context(), "Authenticate", name=name)
    assert response.token if is_correct else response == LOGIN_FAILED
    assert node.read_index_requests == (not is_correct), "the password may have changed"
    assert node.audited() == [(name.replace("unknown", ""), "Authenticate", "ok" if is_correct else LOGIN_FAILED)]


async def test_protected_method_is_either_unary_or_streaming(node):
    """A unary call that arrives in pieces goes to the stream handler, if its method has one."""
    for method in node.methods.values():
        assert (method.handler is None) != (method.stream_handler is None), method.path


async def test_remembered_password_is_not_hashed_again(node, monkeypatch):
    monkeypatch.setattr(PasswordChecker, "is_remembered", Mock(return_value=True))
    monkeypatch.setattr(PasswordChecker, "verify", AsyncMock(side_effect=AssertionError))
    assert (await node.call(Context(), "Authenticate", name="alice")).token


@pytest.mark.parametrize(("age_s", "renewals"), [(0, 0), (400, 1)])
async def test_many_uses_renew_an_old_token_once_and_a_new_one_never(node, monkeypatch, age_s, renewals):
    clock = Mock(time=lambda: 1000)
    monkeypatch.setattr("kvstore.api.auth.tokens.time", clock)
    tokens = TokenProvider(node, WritePath(node), ttl_s=300)
    token = await tokens.issue(Context(principal=node.store.auth.users["alice"].password_id))
    node.proposed.clear()
    clock.time = lambda: 1000 + age_s
    earlier_tasks = asyncio.all_tasks()
    for _ in range(3):
        assert tokens.validate_and_renew(token)
    await asyncio.gather(*(asyncio.all_tasks() - earlier_tasks))
    assert len(node.proposed) == renewals


async def test_credentials_count_for_nothing_while_authentication_is_off(node):
    node.apply(DISABLE)
    await node.call(Context(), "Authenticate", name="alice")
    assert not node.audited()
    for context in (user("alice"), Context(metadata=[("token", "malformed")])):
        assert not (await node.call(context, "Status", with_caller=True)).caller.user
    assert (await node.call(Context(), "UserGet", name="bob")).roles == ["bob"]


async def test_session_of_a_user_can_be_resumed_once_authentication_is_off(node):
    stream = node.methods["Stream"].stream_handler
    first = SessionClient(stream, context=user("alice"))
    await first.open()
    await first.close()
    node.apply(DISABLE)
    second = SessionClient(stream, resume=first.resume_request)
    await second.open()
    await second.close()
    assert second.session == first.session


def test_empty_token_does_not_hide_another():
    assert find_token(Context(metadata=[("token", ""), ("authorization", "secret")])) == "secret"


@pytest.mark.parametrize(
    ("is_enabled", "caller", "charged"), [(True, "alice", "alice"), (False, "alice", ""), (False, "", "")]
)
async def test_connection_is_charged_to_its_user_or_else_its_host(node, is_enabled, caller, charged):
    if not is_enabled:
        node.apply(DISABLE)
    method, first, second = node.methods["Put"], user(caller, account=Mock()), user(caller, account=Mock())
    assert method.authenticator.identify(first)
    await method.authenticator.authenticate(method, second)
    for context in (first, second):
        context.account.log_in.assert_called_once_with(charged)


@pytest.mark.parametrize("kind", ["host", "user"])
async def test_call_without_a_login_is_refused_before_it_is_parsed(node, kind):
    method, context = node.methods["Put"], Context(account=Mock(caller=Mock(kind=kind)))
    assert not method.authenticator.identify(context)
    with pytest.raises(ApiError):
        await method.authenticator.authenticate(method, context)
    assert node.audited() == [("", "Put", NO_USER)]
    assert context.account.log_out.called == (kind == "host")


async def test_joining_node_may_list_the_members_but_stays_anonymous(node):
    method, context = node.methods["MemberList"], Context(caller=Caller(has_server_certificate=True), account=Mock())
    await method.authenticator.authenticate(method, context)
    context.account.log_in.assert_not_called()


async def test_every_call_that_needs_root_is_audited_and_no_other_permitted_one(node):
    await node.call(user("alice"), "Status")
    await node.call(user("alice"), "LeaseKeepAlive", ID=7)
    for _ in range(2):
        await node.call(user("root"), "Alarm", action="DEACTIVATE")
    failure = await node.call(user("root"), "UserDelete", name="missing")
    await node.call(user("root"), "Snapshot")
    node.lose_quorum()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(node.call(user("root"), "AuthStatus"), 0.1)
    assert [record[1:] for record in node.audited()] == [
        ("Alarm", "ok"),
        ("Alarm", "ok"),
        ("UserDelete", failure),
        ("Snapshot", "started"),
        ("AuthStatus", "unknown"),
    ]


async def test_denied_write_of_a_session_is_audited_under_its_own_method(node):
    client = SessionClient(node.methods["Stream"].stream_handler, context=user("alice"))
    await client.open()
    client.send(client.entry(1, put=put(b"b/k")), first_new_sequence=1)
    await client.receive()
    await client.close()
    assert node.audited() == [("alice", "Put", DENIED)]


async def test_only_the_denied_writes_of_an_abandoned_batch_are_audited(node):
    node.lose_quorum()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(call_batch(node.methods["Put"], [put(b"a/k"), put(b"b/k")], user("alice")), 0.1)
    assert node.audited() == [("alice", "Put", DENIED)]


async def test_batches_and_streams_can_require_a_leader(node):
    node.has_leader = False
    context = user("alice", metadata=REQUIRE_LEADER.metadata)
    (error,) = await call_batch(node.methods["Put"], [put(b"a/k")], context)
    assert await node.call(context, "RangeStream", key=b"a/k") == error.message


async def test_backup_ends_when_its_caller_loses_the_root_role(node):
    node.apply(GAIN_ROOT)
    responses = node.methods["Snapshot"].stream_handler(stream_of(rpc.SnapshotRequest()), user("nobody"))
    await anext(responses)
    node.apply(LOSE_ROOT)
    with pytest.raises(ApiError, match=DENIED):
        await anext(responses)


@pytest.mark.parametrize(("name", "wait"), [("Hash", "_wait_for_slot_boundary"), ("HashKV", "_delete_compacted_rows")])
async def test_hash_is_authorized_again_after_its_wait(node, monkeypatch, name, wait):
    node.apply(GAIN_ROOT)
    monkeypatch.setattr(
        f"kvstore.api.maintenance.MaintenanceService.{wait}", AsyncMock(side_effect=lambda *_: node.apply(LOSE_ROOT))
    )
    assert await node.call(user("nobody"), name) == DENIED


async def test_response_is_authorized_again_after_waiting_for_memory(node, monkeypatch):
    run = ReadPacer.run

    async def revoke_and_run(*arguments):
        node.apply(LOSE_LOGIN)
        return await run(*arguments)

    monkeypatch.setattr(ReadPacer, "run", revoke_and_run)
    node.apply(GAIN_ROOT)
    assert await node.call(user("nobody"), "Status", with_caller=True) == INVALID_TOKEN


@pytest.mark.parametrize(("name", "fields"), [("MemberList", {}), ("Stream", {"open": {"session": 9}})])
async def test_login_is_checked_again_after_catching_up(node, name, fields):
    node.wait_for_read_index = AsyncMock(side_effect=lambda: node.apply(LOSE_LOGIN))
    assert await node.call(user("nobody"), name, **fields) == INVALID_TOKEN


@pytest.mark.parametrize("name", [b"r/lock", b"w/lock"])
async def test_denied_lock_writes_nothing(node, name):
    assert await node.call(user("alice"), "Lock", name=name) == DENIED
    assert not node.proposed


async def test_lock_waiter_fails_once_however_many_changes_follow_its_revocation(node):
    await node.call(user("root"), "Lock", name=b"a/lock")
    waiter = asyncio.create_task(node.call(user("alice"), "Lock", name=b"a/lock"))
    await asyncio.sleep(0.1)
    while not waiter.done():
        node.apply(permit("alice", "READ", b"a/", b"a0"))
        await asyncio.sleep(0)
    assert waiter.result() == DENIED


async def test_users_can_see_their_own_permissions(node):
    for name, keys in (("bob", (b"b/", b"b0")), ("root", (b"\0", b"\0"))):
        caller = (await node.call(user(name), "Status", with_caller=True)).caller
        assert (caller.user, [(each.key, each.range_end) for each in caller.readable]) == (name, [keys])
        assert [each.range_end for each in (await node.call(user(name), "RoleGet", role=name)).perm] == [keys[1]]


async def test_only_the_keys_of_a_lease_need_a_permission(node):
    node.apply(Entry(lease_grant=grant(7), principal=INTERNAL_PRINCIPAL))
    assert not (await node.call(user("bob"), "LeaseTimeToLive", ID=7, keys=True)).keys
    await node.call(user("alice"), "Put", key=b"a/k", lease=7)
    assert (await node.call(user("alice"), "LeaseTimeToLive", ID=7, keys=True)).keys == [b"a/k"]
    assert not (await node.call(user("bob"), "LeaseTimeToLive", ID=7)).keys


@pytest.mark.parametrize("name", ["Range", "StampList"])
async def test_serializable_read_waits_until_a_restarted_node_has_caught_up(node, name):
    node.has_caught_up = False
    await node.call(user("alice"), name, serializable=True, **({"key": b"a/k"} if name == "Range" else {}))
    assert node.read_index_requests == 1


@pytest.mark.parametrize(("name", "fields"), [("StampList", {"serializable": True}), ("MemberList", {})])
async def test_serializable_call_needs_no_leader(node, name, fields):
    node.has_leader = False
    assert (await node.call(user("alice"), name, **fields)).header
    assert not node.read_index_requests


async def test_permitted_write_needs_no_read_index(node):
    await call_batch(node.methods["Put"], [put(b"a/k")], user("alice"))
    assert (len(node.proposed), node.read_index_requests) == (1, 0)


async def test_list_of_stamps_is_bounded_before_it_is_authorized(node):
    assert await node.call(user("nobody"), "StampList", changes=[{"key": b"k"}] * 10_001) != DENIED


async def test_watches_are_counted_in_the_metrics(replica):
    metrics = Mock()
    all_methods(replica, metrics=metrics)
    metrics.add_gauge.assert_any_call("etcd_debugging_mvcc_watcher_total", ANY, ANY)


async def test_revocation_cancels_and_audits_only_the_watches_that_it_forbids(node):
    node.apply(permit("alice", "READ", b"x", b"\0"))
    ranges = [(b"a/", b"a0"), (b"x", b"\0"), (b"b/", b"b0")]
    requests = [rpc.WatchRequest(create_request={"key": key, "range_end": end}) for key, end in ranges]
    responses = node.methods["Watch"].stream_handler(requests_then_silence(*requests), user("alice"))

    async def read_all() -> None:
        async for _ in responses:
            pass

    reader = asyncio.create_task(read_all())
    await asyncio.sleep(0.1)
    revocation = auth_entry(role_revoke_permission={"role": "alice", "key": b"x", "range_end": b"\0"})
    for change, denials in ((permit("alice", "READ", b"x"), 1), (revocation, 2)):
        node.apply(change)
        await asyncio.sleep(0.1)
        assert node.audited() == [("alice", "Watch", DENIED)] * denials
    assert not reader.done()
    reader.cancel()
    await asyncio.wait([reader])


@pytest.mark.parametrize("requests", [{"entries": [{}]}, {"reads": [{}]}, {"gets": {}}], ids=str)
async def test_session_takes_no_request_before_it_is_open(node, requests):
    assert isinstance(await node.call(user("alice"), "Stream", open={}, **requests), str)


async def test_reset_replaces_the_password_of_root(node):
    await root_reset._set_root_password(node.store.auth.users["root"].password_id, "new hash", node, Mock())
    assert node.store.auth.users["root"].password_hash == "new hash"


@pytest.mark.parametrize(("current_hash", "is_recorded"), [("new hash", True), ("other hash", False)])
async def test_reset_changes_nothing_if_the_password_has_changed_meanwhile(node, current_hash, is_recorded):
    """If root already has the new hash, an earlier attempt has succeeded, and the audit log must record the reset."""
    password_id, audit = node.store.auth.users["root"].password_id, Mock()
    await root_reset._set_root_password(password_id, current_hash, node, Mock())
    await root_reset._set_root_password(password_id, "new hash", node, audit)
    assert node.store.auth.users["root"].password_hash == current_hash
    assert audit.record.called == is_recorded


@pytest.mark.parametrize(
    ("key", "size", "is_large"), [(b"a/k", 1, False), (b"a/k", 1 << 20, True), (b"b/k", 1 << 20, False)]
)
async def test_wait_for_memory_does_not_reveal_the_size_of_a_forbidden_value(node, key, size, is_large):
    node.apply(Entry(put=put(key, bytes(size)), principal=INTERNAL_PRINCIPAL))
    account = Mock(can_build_large_response=lambda: False, wait_until=AsyncMock(side_effect=TimeoutError))
    context = Context(principal=node.store.auth.users["alice"].id, account=account)
    gets = Mock(keys=[key], answer_first=Mock(side_effect=AssertionError), pop=Mock(side_effect=AssertionError))
    with pytest.raises(TimeoutError):
        await ReadPath(node, Mock(), Mock())._execute_gets(gets, context)
    account.wait_until.assert_called_once_with(
        account.can_build_large_response if is_large else account.can_build_response
    )


async def test_linearizable_member_list_fails_without_a_quorum(node):
    node.lose_quorum()
    assert isinstance(await node.call(user("alice"), "MemberList", linearizable=True), str)


async def test_lock_is_authorized_for_the_key_of_its_implicit_lease(node):
    node.apply(permit("alice", "WRITE", b"r/lock/0"))
    assert await node.call(user("alice"), "Lock", name=b"r/lock") == DENIED
    assert not node.proposed


async def test_cancelled_read_gets_no_answer(node):
    node.lose_quorum()
    context = user("alice")
    request = RecordedRequest(get(b"a/k"), context)
    request.refuse = Mock()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(node.methods["Range"].batch_handler([request], context), 0.1)
    request.refuse.assert_not_called()


async def test_watch_stream_outlives_its_token(node, monkeypatch):
    principals = iter([node.store.auth.users["alice"].id])  # the token is valid only when the stream opens
    monkeypatch.setattr("kvstore.api.auth.tokens.TokenProvider.validate_and_renew", lambda *_: next(principals, None))
    assert not isinstance(await node.call(Context(metadata=[("token", "t")]), "Watch", progress_request={}), str)


# The limits on memory and work beside those checks


async def test_lock_with_a_long_name_waits_for_memory_before_it_writes(node):
    account = Mock(wait_until=AsyncMock(side_effect=TimeoutError))
    with pytest.raises(TimeoutError):
        await node.call(user("root", account=account), "Lock", name=bytes(100_000))
    account.wait_until.assert_called_once_with(account.can_build_large_response)


async def test_small_lock_and_probe_of_a_watch_stream_do_not_wait_for_memory(node, monkeypatch):
    for check in ("can_build_large_response", "can_create_watch"):
        monkeypatch.setattr(Account, check, lambda _account: False)
    async with asyncio.timeout(WAIT_S):
        assert (await node.call(user("root"), "Lock", name=b"lock")).key
        (encoded,) = await node.call(user("root"), "Watch", create_request={"key": b"k", "range_end": b"k"})
    assert rpc.WatchResponse.FromString(encoded).canceled


async def test_large_range_waits_for_room_and_then_has_all_its_keys(node):
    node.apply_all([Entry(put=put(b"a/%d" % n, bytes(100_000)), principal=INTERNAL_PRINCIPAL) for n in range(20)])
    has_room = Mock(side_effect=[False, True])
    (parts,) = await call_batch(node.methods["Range"], [get(b"a/", b"a0")], user("alice", can_build_response=has_room))
    assert has_room.call_count == 2
    assert len(rpc.RangeResponse.FromString(b"".join(parts)).kvs) == 20


async def test_checks_of_gets_and_writes_let_others_run(node):
    account = Mock(is_slice_over=lambda: True, scheduler=Mock(memory=Mock(is_under_pressure=False)))
    context = Context(principal=node.store.auth.users["alice"].id, account=account)
    gets = Mock(keys=[b"a/1", b"a/2"], answer_first=lambda _values: gets.keys.pop())
    denied = Mock(command=put(b"b/k"), request=Mock(holds_up_others=True))
    for work in (
        ReadPath(node, Mock(), Mock())._execute_gets(gets, context),
        WritePath(node)._find_denials(deque([denied]), context, {}),
    ):
        with closing(work):
            work.send(None)  # raises StopIteration if it ends without a pause
    denied.request.continue_alone.assert_called_once()
