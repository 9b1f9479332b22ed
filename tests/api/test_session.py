"""The session stream: batches in, batches out, each request answered once, within its limits."""

from collections.abc import AsyncIterator

import pytest
from kvproto.command_pb2 import Entry, ExpireSessions, OpenSession, PutBatch
from kvproto.session_pb2 import ClientBatch, Read
from kvproto.status import Code

from kvstore.api import ApiError, Context
from kvstore.api.session import PUT_BATCH_MAX, REQUESTS_MAX, SessionService
from kvstore.state.validation import REQUEST_BYTES_MAX
from tests.api.conversations import SessionClient, run, session_client
from tests.api.fake_replica import FakeReplica
from tests.state.helpers import delete, get, put, txn


def test_a_stream_opens_a_session_in_the_log_and_says_its_limits_and_who_leads():
    async def story() -> None:
        replica = FakeReplica()
        async with session_client(replica) as talk:
            opened = await talk.open()
            assert opened.opened.session in replica.store._sessions
            assert (opened.opened.requests_max, opened.leader.is_this_node) == (REQUESTS_MAX, True)
            assert list(opened.leader.client_urls) == replica.leader_urls
            assert (opened.header.cluster_id, opened.header.member_id, opened.header.raft_term) == (0xC1, 1, 7)

    run(story)


def test_the_puts_of_a_batch_are_answered_in_columns():
    async def story() -> None:
        async with session_client(FakeReplica()) as talk:
            await talk.open()
            talk.send(*(talk.write(n, put=put(b"k%d" % n)) for n in (1, 2, 3)))
            answers = await talk.receive()
            assert (list(answers.put_sequences), list(answers.put_revisions)) == ([1, 2, 3], [2, 3, 4])
            assert not answers.writes
            assert answers.header.revision == 4

    run(story)


def run_of(talk: SessionClient, sequence: int, *keys: bytes, values: int | None = None) -> Entry:
    run = PutBatch(keys=keys, values=[b"v"] * (len(keys) if values is None else values))
    return talk.write(sequence, put_batch=run)


def test_a_run_of_puts_is_answered_as_a_run():
    """One that was applied in part before gets the first answers, and a refused put is told by itself."""

    async def story() -> None:
        async with session_client(FakeReplica()) as talk:
            await talk.open()
            talk.send(run_of(talk, 1, b"a", b"b", b"c"))
            first = await talk.receive()
            assert (first.put_sequences, first.put_revisions, first.put_counts) == ([1], [2], [3])
            talk.send(run_of(talk, 3, b"c", b"d", b"", b"e"))
            again = await talk.receive()
            assert (again.put_sequences, again.put_revisions, again.put_counts) == ([3, 4, 6], [4, 5, 6], [1, 1, 1])
            (refused,) = again.writes
            assert (refused.sequence, refused.error.message) == (5, "etcdserver: key is not provided")

    run(story)


@pytest.mark.parametrize(("keys", "values"), [(0, 0), (1, 2), (2, 1), (PUT_BATCH_MAX + 1, PUT_BATCH_MAX + 1)])
def test_a_run_of_no_length_of_two_or_too_long_ends_the_stream(keys, values):
    async def story() -> None:
        async with session_client(FakeReplica()) as talk:
            await talk.open()
            talk.send(run_of(talk, 1, *(b"k" for _ in range(keys)), values=values))
            with pytest.raises(ApiError, match=f"a run of {keys} keys and {values} values"):
                await talk.receive()

    run(story)


def test_a_run_that_is_too_large_is_refused_put_by_put():
    async def story() -> None:
        async with session_client(FakeReplica()) as talk:
            await talk.open()
            large = PutBatch(keys=[b"a", b"b"], values=[b"v", bytes(REQUEST_BYTES_MAX)])
            talk.send(talk.write(7, put_batch=large))
            answers = await talk.receive()
            assert [(one.sequence, one.error.message) for one in answers.writes] == [
                (7, "etcdserver: request is too large"),
                (8, "etcdserver: request is too large"),
            ]

    run(story)


def test_other_writes_are_answered_whole():
    async def story() -> None:
        async with session_client(FakeReplica()) as talk:
            await talk.open()
            talk.send(
                talk.write(1, put=put(b"a", b"1", prev_kv=True)),
                talk.write(2, put=put(b"a", b"2", prev_kv=True)),
                talk.write(3, txn=txn(success=[put(b"b"), get(b"a")])),
                talk.write(4, delete_range=delete(b"a", b"\0")),
            )
            answers = await talk.receive()
            assert list(answers.put_sequences) == [1]
            second, third, fourth = answers.writes
            assert (second.sequence, second.put.prev_kv.value) == (2, b"1")
            assert (third.sequence, third.txn.responses[1].response_range.kvs[0].value) == (3, b"2")
            assert (fourth.sequence, fourth.delete_range.deleted) == (4, 2)

    run(story)


def test_a_request_sent_again_is_answered_again_and_applied_once():
    """Also on another stream that goes on with the session (L12)."""

    async def story() -> None:
        replica = FakeReplica()
        async with session_client(replica) as talk:
            session = (await talk.open()).opened.session
            talk.send(talk.write(1, put=put(b"a")))
            first = await talk.receive()
        async with session_client(replica, resume=talk.credentials) as talk:
            assert (await talk.open()).opened.session == session
            talk.send(talk.write(1, put=put(b"a")), talk.write(2, put=put(b"a")))
            again = await talk.receive()
        assert list(first.put_revisions) == [2]
        assert list(again.put_revisions) == [2, 3]

    run(story)


def test_what_could_not_succeed_is_refused_at_once_and_costs_no_slot():
    async def story() -> None:
        replica = FakeReplica()
        async with session_client(replica) as talk:
            await talk.open()
            talk.send(talk.write(1, put=put(b"")), talk.write(2, put=put(b"a")))
            answers = await talk.receive()
            if not answers.put_sequences:
                answers.MergeFrom(await talk.receive())
            (refused,) = answers.writes
            assert (refused.sequence, refused.error.code) == (1, 3)
            assert refused.error.message == "etcdserver: key is not provided"
            assert list(answers.put_sequences) == [2]
            assert [entry.sequence for entry in replica.proposed] == [2]

    run(story)


def test_an_expired_session_says_so():
    async def story() -> None:
        replica = FakeReplica()
        async with session_client(replica) as talk:
            await talk.open()
            replica.apply(Entry(expire_sessions=ExpireSessions(unused_since_slot=100)))
            talk.send(talk.write(1, put=put(b"a")))
            (answer,) = (await talk.receive()).writes
            assert (answer.sequence, answer.error.session_expired, answer.error.code) == (1, True, 9)

    run(story)


def test_a_changed_leader_is_told_at_once():
    async def story() -> None:
        replica = FakeReplica()
        async with session_client(replica) as talk:
            await talk.open()
            replica.leader_urls = ["http://127.0.0.1:2389"]
            replica.notify_leadership()
            assert list((await talk.receive()).leader.client_urls) == ["http://127.0.0.1:2389"]
        assert not replica.sinks

    run(story)


def test_a_write_that_nobody_leads_is_handed_back_as_not_done():
    async def story() -> None:
        replica = FakeReplica()
        async with session_client(replica) as talk:
            await talk.open()
            replica.quorum.clear()
            replica.has_leader = False
            talk.send(talk.write(1, put=put(b"a")))
            await replica.has_waiters.wait()
            replica.notify_leadership()
            answer = await talk.receive_write()
            assert (answer.sequence, answer.error.code, answer.error.message) == (1, 14, "etcdserver: no leader")
            assert not answer.error.outcome_unknown
            assert replica.withdrawn == [(1, 1)]

    run(story)


def test_where_nobody_has_led_for_long_a_new_stream_hands_back_at_once():
    """However new the stream is: the node knows, and no copy is left waiting at the client's deadline."""

    async def story() -> None:
        replica = FakeReplica()
        sessions = SessionService(replica)
        first = SessionClient(sessions.stream)
        await first.open()
        replica.has_leader = False
        replica.notify_leadership()
        await sessions.leader_monitor.wait()
        await first.close()

        second = SessionClient(sessions.stream, resume=first.credentials)
        await second.open()
        second.send(second.write(1, put=put(b"a")), reads=(Read(number=1, range=get(b"a")),))
        answer = await second.receive_write()
        assert answer.error.message == "etcdserver: no leader"
        assert not replica.proposed

        replica.has_leader = True
        replica.notify_leadership()
        second.send(second.write(1, put=put(b"a")))
        while not (batch := await second.receive()).put_sequences:
            pass
        assert list(batch.put_sequences) == [1]
        await second.close()

    run(story)


def test_without_a_leader_no_session_is_opened_and_the_client_hears_so():
    async def story() -> None:
        replica = FakeReplica()
        replica.quorum.clear()
        replica.has_leader = False
        async with session_client(replica) as talk:
            with pytest.raises(ApiError, match="etcdserver: no leader"):
                await talk.open()

    run(story)


def test_a_client_that_closes_its_side_still_gets_its_answers():
    async def story() -> None:
        replica = FakeReplica()
        async with session_client(replica) as talk:
            await talk.open()
            replica.quorum.clear()
            talk.send(talk.write(1, put=put(b"a")))
            talk.half_close()
            await replica.has_waiters.wait()
            replica.quorum.set()
            assert list((await talk.receive()).put_sequences) == [1]
            assert await talk.at_eof()

    run(story)


@pytest.mark.parametrize(
    ("batch", "code"),
    [
        (ClientBatch(), Code.INVALID_ARGUMENT),
        (ClientBatch(entries=[Entry(session=1, sequence=1, put=put(b"a"))]), Code.INVALID_ARGUMENT),
    ],
)
def test_a_stream_that_does_not_begin_with_open_ends(batch, code):
    async def story() -> None:
        async def batches() -> AsyncIterator[ClientBatch]:
            yield batch

        with pytest.raises(ApiError) as caught:
            await anext(SessionService(FakeReplica()).stream(batches(), Context()))
        assert caught.value.code is code

    run(story)


@pytest.mark.parametrize(
    "entry",
    [
        Entry(session=99, sequence=1, put=put(b"a")),
        Entry(session=1, put=put(b"a")),
        Entry(session=1, sequence=1, open_session=OpenSession()),
        Entry(session=1, sequence=1),
        Entry(session=1, sequence=2**64 - 1, put_batch=PutBatch(keys=[b"a", b"b"], values=[b"", b""])),
    ],
    ids=["another session", "no sequence", "not a client's command", "no command", "sequence overflow"],
)
def test_a_client_that_breaks_the_protocol_ends_its_own_stream(entry):
    async def story() -> None:
        async with session_client(FakeReplica()) as talk:
            assert (await talk.open()).opened.session == 1
            talk.send(entry)
            with pytest.raises(ApiError) as caught:
                await talk.receive()
            assert caught.value.code is Code.INVALID_ARGUMENT

    run(story)


@pytest.mark.parametrize("excess", [0, 1])
def test_more_unanswered_requests_than_allowed_end_the_stream(excess):
    """At the limit all is well; one more is refused, and nothing of that batch is proposed."""

    async def story() -> None:
        replica = FakeReplica()
        async with session_client(replica) as talk:
            await talk.open()
            replica.quorum.clear()
            talk.send(*(talk.write(n, put=put(b"a")) for n in range(1, REQUESTS_MAX + 1 + excess)))
            if excess:
                with pytest.raises(ApiError) as caught:
                    await talk.receive()
                assert caught.value.code is Code.RESOURCE_EXHAUSTED
                assert not replica.proposed
            else:
                await replica.has_waiters.wait()
                replica.quorum.set()
                assert len((await talk.receive()).put_sequences) == REQUESTS_MAX

    run(story)
