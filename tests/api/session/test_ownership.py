"""Only the client that opened a session can resume it, and only in the same cluster.

Resuming a retry session on a new stream takes its id, its secret token and the cluster id, which is 0xC1 here.
"""

import asyncio

import pytest
from kvproto.command_pb2 import Entry, ExpireRetrySessions, OpenRetrySession
from kvproto.session_pb2 import Open
from kvproto.status import Code

from kvstore.api import ApiError, Context
from kvstore.api.session import SessionService
from tests.api.fake_replica import FakeReplica, kv_handler
from tests.api.session.client import SessionClient, session_client
from tests.state.helpers import put
from tests.waiting import until


@pytest.mark.parametrize(
    ("forged", "code"),
    [
        ({"token": b""}, Code.NOT_FOUND),
        ({"token": bytes(16)}, Code.NOT_FOUND),
        ({"cluster_id": 0}, Code.NOT_FOUND),
        ({"cluster_id": 5}, Code.FAILED_PRECONDITION),
        pytest.param({"session": 1, "token": b""}, Code.NOT_FOUND, id="the node's session"),
        pytest.param({"session": 2}, Code.NOT_FOUND, id="another client's session"),
        pytest.param({"session": 4}, Code.NOT_FOUND, id="a future session"),
        ({"session": 2**64 - 1}, Code.NOT_FOUND),
    ],
)
async def test_forged_resume_is_rejected_without_disturbing_the_owner(forged, code, replica):
    """The fields in `forged` overwrite those of a valid request to resume session 3.

    Sessions 2 and 3 belong to clients. Session 1 stands for one that a node opened for itself, and has no token.
    """
    replica.apply(Entry(open_session=OpenRetrySession()))
    sessions = SessionService.create(replica)
    owners = [SessionClient(sessions.stream), SessionClient(sessions.stream)]
    for owner in owners:
        await owner.open()
    request = owners[1].resume_request
    for field, value in forged.items():
        setattr(request, field, value)
    with pytest.raises(ApiError) as caught:
        await SessionClient(sessions.stream, resume=request).open()
    assert caught.value.code is code
    for owner in owners:
        owner.send(owner.entry(sequence=1, put=put(b"key")))
        assert (await owner.receive()).put_sequences == [1]  # the sequence numbers of the acknowledged puts
        await owner.close()


async def test_token_is_absent_from_backups_and_expires_with_its_session(replica):
    async with session_client(replica) as owner:
        token = (await owner.open()).opened.token
    backup = b"".join([chunk async for chunk in replica.snapshot()])
    assert token not in backup
    assert token.hex().encode() not in backup
    replica.apply(Entry(expire_sessions=ExpireRetrySessions(unused_since_slot=100)))
    async with session_client(replica, resume=owner.resume_request) as late:
        with pytest.raises(ApiError, match="cannot resume session"):
            await late.open()


async def test_new_session_replaces_a_finished_transient_one_even_if_a_lasting_one_has_finished_since(replica):
    sessions = SessionService.create(replica)
    transient, lasting = (SessionClient(sessions.stream, resume=Open(is_transient=kind)) for kind in (True, False))
    for client in (transient, lasting):
        await client.open()
    for client in (transient, lasting):
        client.half_close()
        assert await client.at_eof()
    successor = SessionClient(sessions.stream)
    await successor.open()
    await successor.close()
    assert not replica.store.session_token_hash(transient.session)
    assert replica.store.session_token_hash(lasting.session)


async def test_lagging_node_catches_up_before_it_rejects_a_resume():
    leader, follower = FakeReplica(), FakeReplica()
    async with session_client(leader) as owner:
        await owner.open()
    follower.lose_quorum()  # Its attempt to catch up now blocks, and is counted in `blocked_calls`.
    async with session_client(follower, resume=owner.resume_request) as resumed:
        opening = asyncio.create_task(resumed.open())
        await until(lambda: follower.blocked_calls or opening.done())
        follower.apply(Entry(open_session=OpenRetrySession(token_hash=leader.store.session_token_hash(owner.session))))
        follower.regain_quorum()
        assert (await opening).opened.session == owner.session


async def test_resume_ends_the_previous_stream():
    sessions = SessionService.create(FakeReplica())
    old = SessionClient(sessions.stream)
    await old.open()
    new = SessionClient(sessions.stream, resume=old.resume_request)
    await new.open()
    with pytest.raises(ApiError, match="resumed on another stream"):
        await old.receive()
    new.send(new.entry(sequence=1, put=put(b"key")))
    assert (await new.receive()).put_sequences == [1]
    await new.close()


@pytest.mark.parametrize(("value", "error"), [("c2", "changed from c2 to c1"), ("xyz", "must be hexadecimal")])
async def test_unary_write_for_another_cluster_is_not_proposed(value, error, replica):
    with pytest.raises(ApiError, match=error):
        await kv_handler(replica, "put")(put(b"key"), Context(metadata=[("kvstore-cluster-id", value)]))
    assert not replica.proposed
