"""Permissions on every path to the data, and revocation while streams and calls are open.

alice may read and write a/, read r/ and write w/. bob may read and write b/. The user "" is anonymous, and
INTERNAL_PRINCIPAL is the node's own identity. The node applies its `unapplied_entries` only when it catches up with
the leader.
"""

import asyncio

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import LeaseKeepAliveRequest, MemberListRequest, WatchRequest
from kvproto.session_pb2 import ClientBatch, Open

from kvstore.api import ApiError, Caller, Context
from kvstore.api.auth.audit import AuditLog
from kvstore.state.auth.access_control import INTERNAL_PRINCIPAL
from tests.api.auth.helpers import SecuredNode, outcome_of, secured_node
from tests.api.helpers import call_batch
from tests.state.accounts import DENIED, INVALID_TOKEN, NO_USER, REVOCATIONS, auth_entry, permit
from tests.state.helpers import get, op, put, txn
from tests.waiting import WAIT_S, until

# Each revocation is a log entry that takes away alice's access to a/, paired with the error that she then gets.
each_revocation = pytest.mark.parametrize(("revocation", "error"), REVOCATIONS.values(), ids=REVOCATIONS)


async def exchange(stream, request):
    await stream.write(request)
    return await stream.read()


async def open_session(node: SecuredNode, user: str, resume: Open | None = None):
    """Return the stream, and the request that resumes its session."""
    stream = node.stream(user, "Stream")
    batch = await exchange(stream, ClientBatch(open=resume or Open()))
    return stream, Open(session=batch.opened.session, token=batch.opened.token, cluster_id=batch.header.cluster_id)


def session_put(sequence: int, key: bytes, **fields) -> ClientBatch:
    return ClientBatch(entries=[Entry(session=1, sequence=sequence, put=put(key), **fields)])


async def test_reads_are_checked_after_catching_up():
    nested = {"failure": [op(txn(success=[get(b"a/1")]))]}
    for name, fields in (("Range", {"key": b"a/1"}), ("Range", {"key": b"a/", "range_end": b"a0"}), ("Txn", nested)):
        async with secured_node() as node:
            assert await node.outcome("alice", name, **fields) == "ok"
            revocation, _error = REVOCATIONS["role"]
            node.unapplied_entries.append(revocation)
            assert await node.outcome("alice", name, **fields) == DENIED
            assert await node.outcome("alice", "Range", key=b"a/1", serializable=True) == DENIED


async def test_lagging_node_honours_grants_and_revocations_of_root():
    async with secured_node() as node:
        for name, fields in (("MemberAdd", {"peerURLs": ["http://host:1"]}), ("Snapshot", {}), ("UserList", {})):
            node.unapplied_entries.append(auth_entry(user_grant_role={"user": "bob", "role": "root"}))
            assert await node.outcome("bob", "Hash") == "ok"
            node.unapplied_entries.append(auth_entry(user_revoke_role={"name": "bob", "role": "root"}))
            assert await node.outcome("bob", name, **fields) == DENIED


async def test_batched_calls_are_checked_one_by_one():
    async with secured_node() as node:
        for name, make in (("Put", put), ("Range", get)):
            requests = [make(b"a/1"), make(b"b/1"), make(b"a/2")]
            expected = {"alice": ["ok", DENIED, "ok"], "bob": [DENIED, "ok", DENIED], "": [NO_USER] * 3}
            for user, outcomes in expected.items():
                responses = await call_batch(node.methods[name], requests, node.context(user))
                assert [getattr(response, "message", "ok") for response in responses] == outcomes


@pytest.mark.parametrize("ending", ["hang-up", "deadline", "revoked login"])
async def test_forbidden_gets_of_an_unanswered_batch_are_audited(monkeypatch, ending):
    records = []
    async with secured_node() as node:
        monkeypatch.setattr(AuditLog, "record", lambda _log, _event, get, **_: records.append(get.key))
        context = node.context("alice")
        context.timeout_s = 0.01 if ending == "deadline" else WAIT_S
        node.lose_quorum()
        if ending == "revoked login":
            node.unapplied_entries.append(auth_entry(user_delete={"name": "alice"}))
            node.regain_quorum()
        gets = [get(b"a/1"), get(b"b/1"), get(b"b/2")]
        batch = asyncio.create_task(call_batch(node.methods["Range"], gets, context))
        if ending == "hang-up":
            await node.has_blocked_calls.wait()
            batch.cancel()
            await asyncio.wait([batch])
        else:
            assert all(isinstance(response, ApiError) for response in list(await batch))

    also_denied = [b"a/1"] if ending == "revoked login" else []
    assert records == [*also_denied, b"b/1", b"b/2"]


async def test_certificate_identifies_a_user_unless_there_is_a_token():
    async with secured_node() as node:
        write = node.methods["Put"].handler
        await write(put(b"a/1"), Context(caller=Caller(common_name="alice")))
        # A certificate that is also valid for a server marks another node, which may list the members but not write.
        peer = Caller(common_name="node1", has_server_certificate=True)
        await node.methods["MemberList"].handler(MemberListRequest(), Context(caller=peer))
        for caller, user in ((Caller(common_name="bob"), ""), (Caller(common_name="root"), "bob"), (peer, "")):
            with pytest.raises(ApiError, match=DENIED):
                await write(put(b"a/1"), Context(caller=caller, metadata=node.context(user).metadata))


async def test_session_ignores_a_claimed_identity():
    async with secured_node() as node:
        stream, _ = await open_session(node, "alice")
        for sequence, claim in enumerate((INTERNAL_PRINCIPAL, node.store.auth.users["root"].id), start=1):
            batch = await exchange(stream, session_put(sequence, b"b/1", principal=claim))
            assert [write.error.message for write in batch.writes] == [DENIED]
        # A permitted write is checked again when it is applied, and its author is recorded.
        await exchange(stream, session_put(3, b"a/1", principal=INTERNAL_PRINCIPAL))
        assert node.proposed[-1].principal == node.store.auth.users["alice"].password_id
        # Only the leader may propose `update_leases`.
        smuggled = ClientBatch(entries=[Entry(session=1, sequence=4, update_leases={"expire": [7]})])
        assert "unsupported" in await outcome_of(exchange(stream, smuggled))


async def test_session_reads_are_checked():
    async with secured_node() as node:
        stream, _ = await open_session(node, "alice")
        batch = await exchange(stream, ClientBatch(gets={"read_ids": [1, 2, 3], "keys": [b"a/1", b"b/1", b"r/1"]}))
        while len(batch.get_results.read_ids) + len(batch.reads) < 3:  # a busy node answers in several batches
            batch.MergeFrom(await stream.read())
        assert (batch.get_results.read_ids, batch.reads[0].error.message) == ([1, 3], DENIED)
        for read in ({"range": get(b"a/", b"c", serializable=True)}, {"txn": txn(success=[get(b"w/1")])}):
            assert (await exchange(stream, ClientBatch(reads=[read]))).reads[0].error.message == DENIED


async def test_session_belongs_to_its_user():
    async with secured_node() as node:
        _, resume = await open_session(node, "alice")
        assert await node.outcome("alice", "Stream", open=resume) == "ok"
        for token in (resume.token, resume.token[:16]):  # a session's token is 16 random bytes, then its user's id
            resume.token = token
            for user in ("bob", "root"):
                assert "cannot resume" in await node.outcome(user, "Stream", open=resume)


@pytest.mark.parametrize("change", ["password", "enable"])
async def test_write_is_applied_once_across_a_new_login(change):
    async with secured_node() as node:
        if change == "enable":
            node.apply(auth_entry(disable={}))
        stream, resume = await open_session(node, "alice")
        assert (await exchange(stream, session_put(1, b"a/1"))).put_revisions == [2]
        # Changing alice's password or enabling authentication forces her to log in again.
        entry, error = REVOCATIONS.get(change, (auth_entry(enable={}), NO_USER))
        node.apply(entry)
        assert await outcome_of(exchange(stream, session_put(2, b"a/1"))) == error
        await node.log_in("alice")
        stream, _ = await open_session(node, "alice", resume)
        for sequence in (1, 2):
            assert (await exchange(stream, session_put(sequence, b"a/1"))).put_revisions == [sequence + 1]


async def test_retry_keeps_its_first_answer_when_permissions_change():
    async with secured_node() as node:
        stream, _ = await open_session(node, "alice")

        async def answers() -> dict[int, int | str]:
            puts = {"keys": [b"a/1", b"b/1", b"a/2"], "values": [b"value"] * 3}
            batch = await exchange(stream, ClientBatch(entries=[Entry(session=1, sequence=1, put_batch=puts)]))
            revisions = dict(zip(batch.put_sequences, batch.put_revisions, strict=True))
            return revisions | {write.sequence: write.error.message for write in batch.writes}

        assert await answers() == {1: 2, 2: DENIED, 3: 3}
        node.apply_all([REVOCATIONS["permission"][0], permit("alice", "WRITE", b"b/1")])
        assert await answers() == {1: 2, 2: DENIED, 3: 3}
        assert node.store.revision == 3


async def test_forbidden_write_of_a_session_brings_no_data_into_the_log():
    async with secured_node() as node:
        stream, _ = await open_session(node, "alice")
        await exchange(stream, ClientBatch(entries=[Entry(session=1, sequence=1, put=put(b"b/1", bytes(10_000)))]))
        assert node.proposed[-1].ByteSize() < 20

        node.proposed.clear()
        first_attempt = ClientBatch(entries=session_put(2, b"b/1").entries, first_new_sequence=2)
        assert (await exchange(stream, first_attempt)).writes[0].error.message == DENIED
        assert node.proposed == []


async def test_watch_cannot_reach_beyond_its_permission():
    async with secured_node() as node:
        node.unapplied_entries.append(permit("bob", "READ", b"k"))
        assert await node.outcome("bob", "Watch", create_request={"key": b"k"}) == "ok"
        for key, end in ((b"k", b"\0"), (b"k", b"l"), (b"", b"\0"), (b"b/", b"k\0")):
            assert await node.outcome("bob", "Watch", create_request={"key": key, "range_end": end}) == DENIED


@each_revocation
async def test_revocation_ends_only_that_users_watch(revocation, error):
    async with secured_node() as node:
        alice, root = node.stream("alice", "Watch"), node.stream("root", "Watch")
        for stream in (alice, root):
            assert not (await exchange(stream, WatchRequest(create_request={"key": b"a/1"}))).canceled
        node.apply_all([revocation, Entry(put=put(b"a/1"), principal=INTERNAL_PRINCIPAL)])
        assert await outcome_of(alice.read()) == error
        assert (await root.read()).events


async def test_enabling_ends_anonymous_watches():
    async with secured_node() as node:
        node.apply(auth_entry(disable={}))
        stream = node.stream("", "Watch")
        await exchange(stream, WatchRequest(create_request={"key": b"k"}))
        node.apply(auth_entry(enable={}))
        assert await outcome_of(stream.read()) == NO_USER


@each_revocation
async def test_revocation_ends_waiters_observers_and_renewals(revocation, error):
    async with secured_node() as node:
        await node.call("root", "Lock", name=b"a/lock")
        await node.call("alice", "LeaseGrant", ID=7, TTL=60)
        await node.call("alice", "Put", key=b"a/1", lease=7)
        renewals = node.stream("alice", "LeaseKeepAlive")
        assert (await exchange(renewals, LeaseKeepAliveRequest(ID=7))).TTL == 60
        observer = node.stream("alice", "Observe", [node.methods["Observe"].request_class(name=b"a/lock")])
        await observer.read()
        waiters = asyncio.gather(*(node.outcome("alice", "Lock", name=b"a/lock", lease=lease) for lease in (0, 7)))
        queue = get(b"a/lock/", b"a/lock0")
        await until(lambda: node.store.range(queue).count == 3)

        node.apply(revocation)

        assert await waiters == [error, error]
        assert await outcome_of(observer.read()) == error
        assert await outcome_of(exchange(renewals, LeaseKeepAliveRequest(ID=7))) == error
        # Only root's key stays queued. The lease that was granted implicitly for alice's `lease=0` is revoked.
        await until(lambda: node.store.range(queue).count == 1 and len(node.store.leases.all()) == 2)


async def test_lock_needs_read_and_write_permission():
    async with secured_node() as node:
        outcomes = [await node.outcome("alice", "Lock", name=name) for name in (b"r/x", b"w/x", b"a/x")]
        assert (outcomes, node.store.revision) == ([DENIED, DENIED, "ok"], 2)
        assert await node.outcome("bob", "Unlock", key=node.store.range(get(b"a/", b"a0")).kvs[0].key) == DENIED


async def test_tokens_do_not_outlive_disabling():
    async with secured_node() as node:
        node.apply_all([auth_entry(disable={}), auth_entry(enable={})])
        assert await node.outcome("root", "Status") == INVALID_TOKEN


async def test_lock_waiter_fails_as_soon_as_it_may_only_read():
    async with secured_node() as node:
        await node.call("root", "Lock", name=b"a/lock")
        # Find the watch service through its on-apply callback. Its `_calls` are the open watch streams.
        watches = next(watcher.__self__ for watcher in node.apply_listeners if hasattr(watcher.__self__, "_calls"))
        waiter = asyncio.create_task(node.outcome("alice", "Lock", name=b"a/lock"))
        await until(lambda: watches._calls)  # the waiter has begun to watch the holder's key
        node.apply(permit("alice", "READ", b"a/", b"a0"))
        assert await waiter == DENIED
        assert node.store.range(get(b"a/lock/", b"a/lock0")).count == 1


async def test_user_attaches_keys_only_to_leases_without_foreign_keys():
    async with secured_node() as node:
        await node.call("alice", "LeaseGrant", ID=7, TTL=60)
        for key in (b"a/1", b"w/1"):
            await node.call("alice", "Put", key=key, lease=7)
        assert await node.outcome("bob", "Put", key=b"b/1", lease=7) == DENIED
        assert (await node.call("root", "LeaseTimeToLive", ID=7, keys=True)).keys == [b"a/1", b"w/1"]


async def test_denied_transaction_does_not_reveal_a_comparison_by_its_delay():
    """If the comparison selects a branch that reads too much data, the node first consults the leader (ReadIndex).

    From that delay, alice could learn the result of comparing a key that she may not read.
    """
    async with secured_node() as node:
        node.apply_all([Entry(put=put(b"b/%d" % i, b"m" * 40_000), principal=INTERNAL_PRINCIPAL) for i in range(500)])

        async def consults_leader(user: str, guess: bytes) -> bool:
            before, compare = (
                node.read_index_requests,
                {"key": b"b/1", "target": "VALUE", "result": "LESS", "value": guess},
            )
            await node.outcome(user, "Txn", compare=[compare], success=[op(get(b"b/", b"b0")), op(put(b"b/x"))])
            return node.read_index_requests > before

        assert [await consults_leader("bob", guess) for guess in (b"a", b"z")] == [False, True]
        assert [await consults_leader("alice", guess) for guess in (b"a", b"z")] == [True, True]
