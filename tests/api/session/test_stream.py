"""The session stream: writes, reads, leader changes, protocol violations and flow control.

This is kvclient's RPC for pipelined requests. `client.entry(n, ...)` builds the write with sequence number n, by which
a retry is deduplicated. A *plain* put returns only a revision. Such results are run-length encoded: run i covers
`put_counts[i]` puts, whose sequence numbers count up from `put_sequences[i]` and revisions from `put_revisions[i]`.
`client.send_gets(read_ids, keys)` sends single-key reads, whose results arrive as parallel lists in `get_results`.
"""

import asyncio
from unittest.mock import AsyncMock

import pytest
from kvproto.command_pb2 import Entry, ExpireRetrySessions, OpenRetrySession, PutBatch
from kvproto.session_pb2 import ClientBatch, Leader, Read
from kvproto.status import Code

from kvstore.api import ApiError, Context
from kvstore.api.errors import TooManyRequests
from kvstore.api.pipeline.write_admission import WriteAdmission
from kvstore.api.session import SessionService
from kvstore.api.session.responses import UNSENT_READ_BYTES_MAX
from kvstore.api.session.stream import IN_FLIGHT_REQUESTS_MAX, PUT_BATCH_MAX
from kvstore.callers.write_window import WriteWindow
from kvstore.state.limits.state_limits import REQUEST_BYTES_MAX
from tests.api.fake_replica import FakeReplica, header
from tests.api.helpers import api_error, stream_of
from tests.api.session.client import SessionClient, open_session, session_client
from tests.state.accounts import enable_auth
from tests.state.helpers import delete, get, put, txn
from tests.waiting import until


async def test_open_reports_limits_and_leader(replica):
    async with session_client(replica) as client:
        batch = await client.open()
        assert replica.store.session_token_hash(batch.opened.session)
        assert (batch.opened.requests_max, batch.leader.is_this_node) == (IN_FLIGHT_REQUESTS_MAX, True)
        assert list(batch.leader.client_urls) == replica.leader_urls
        assert batch.header == header(revision=1)


async def test_plain_puts_use_compact_responses():
    async with open_session(FakeReplica()) as client:
        client.send(*(client.entry(n, put=put(b"k%d" % n)) for n in (1, 2, 3)))
        responses = await client.receive()
        assert (list(responses.put_sequences), list(responses.put_revisions)) == ([1, 2, 3], [2, 3, 4])
        assert not responses.writes
        assert responses.header.revision == 4


def put_batch(client: SessionClient, sequence: int, *keys: bytes, values: int | None = None) -> Entry:
    return client.entry(
        sequence, put_batch=PutBatch(keys=keys, values=[b"v"] * (len(keys) if values is None else values))
    )


async def test_put_batch_results_are_run_length_encoded():
    """The second batch overlaps the first and contains an invalid put."""
    async with open_session(FakeReplica()) as client:
        client.send(put_batch(client, 1, b"a", b"b", b"c"))
        first = await client.receive()
        assert (first.put_sequences, first.put_revisions, first.put_counts) == ([1], [2], [3])
        client.send(put_batch(client, 3, b"c", b"d", b"", b"e"))
        retry = await client.receive()
        assert (retry.put_sequences, retry.put_revisions, retry.put_counts) == ([3, 4, 6], [4, 5, 6], [1, 1, 1])
        (failure,) = retry.writes
        assert (failure.sequence, failure.error.message) == (5, "etcdserver: key is not provided")


@pytest.mark.parametrize(("keys", "values"), [(0, 0), (1, 2), (2, 1), (PUT_BATCH_MAX + 1, PUT_BATCH_MAX + 1)])
async def test_malformed_put_batch_ends_stream(keys, values):
    async with open_session(FakeReplica()) as client:
        client.send(put_batch(client, 1, *(b"k" for _ in range(keys)), values=values))
        with pytest.raises(ApiError, match=f"{keys} keys and {values} values"):
            await client.receive()


async def test_put_batch_with_too_many_leases_ends_stream():
    async with open_session(FakeReplica()) as client:
        client.send(client.entry(1, put_batch=PutBatch(keys=[b"k"], values=[b"v"], leases=[7, 8])))
        with pytest.raises(ApiError, match="1 keys and 2 leases"):
            await client.receive()


async def test_size_limit_applies_to_each_put_of_a_batch():
    async with open_session(FakeReplica()) as client:
        large = PutBatch(keys=[b"a", b"b"], values=[b"v", bytes(REQUEST_BYTES_MAX)])
        client.send(client.entry(7, put_batch=large))
        responses = await client.receive()
        assert responses.put_sequences == [7]
        assert [(one.sequence, one.error.message) for one in responses.writes] == [
            (8, "etcdserver: request is too large")
        ]


async def test_expired_session_rejects_every_put_of_a_batch(replica):
    async with open_session(replica) as client:
        replica.apply(Entry(expire_sessions=ExpireRetrySessions(unused_since_slot=100)))
        client.send(put_batch(client, 1, b"a", b"b"))
        responses = await client.receive()
        assert [(one.sequence, one.error.session_expired) for one in responses.writes] == [(1, True), (2, True)]


async def test_other_writes_get_full_responses():
    async with open_session(FakeReplica()) as client:
        client.send(
            client.entry(1, put=put(b"a", b"1", prev_kv=True)),
            client.entry(2, put=put(b"a", b"2", prev_kv=True)),
            client.entry(3, txn=txn(success=[put(b"b"), get(b"a")])),
            client.entry(4, delete_range=delete(b"a", b"\0")),
        )
        responses = await client.receive()
        assert list(responses.put_sequences) == [1]
        second, third, fourth = responses.writes
        assert (second.sequence, second.put.prev_kv.value) == (2, b"1")
        assert (third.sequence, third.txn.responses[1].response_range.kvs[0].value) == (3, b"2")
        assert (fourth.sequence, fourth.delete_range.deleted) == (4, 2)


async def test_retry_on_resumed_session_is_applied_once(replica):
    async with session_client(replica) as client:
        session = (await client.open()).opened.session
        client.send(client.entry(1, put=put(b"a")))
        first = await client.receive()
    async with session_client(replica, resume=client.resume_request) as client:
        assert (await client.open()).opened.session == session
        client.send(client.entry(1, put=put(b"a")), client.entry(2, put=put(b"a")))
        retry = await client.receive()
    assert list(first.put_revisions) == [2]
    assert list(retry.put_revisions) == [2, 3]


async def test_invalid_write_is_not_proposed(replica):
    async with open_session(replica) as client:
        client.send(client.entry(1, put=put(b"")), client.entry(2, put=put(b"a")))
        responses = await client.receive()
        if not responses.put_sequences:
            responses.MergeFrom(await client.receive())
        (failure,) = responses.writes
        assert (failure.sequence, failure.error.code) == (1, Code.INVALID_ARGUMENT)
        assert failure.error.message == "etcdserver: key is not provided"
        assert list(responses.put_sequences) == [2]
        assert [entry.sequence for entry in replica.proposed] == [2]


async def test_write_reports_expired_session(replica):
    async with open_session(replica) as client:
        # Slot 100 is still in the future, so every session expires.
        replica.apply(Entry(expire_sessions=ExpireRetrySessions(unused_since_slot=100)))
        client.send(client.entry(1, put=put(b"a")))
        (response,) = (await client.receive()).writes
        assert (response.sequence, response.error.session_expired) == (1, True)
        assert response.error.code == Code.FAILED_PRECONDITION


async def test_stream_goes_on_after_a_dry_run_refuses_its_only_write(replica):
    replica.apply(Entry(put=put(b"a", bytes(1 << 20))))
    too_large = txn(success=[put(b"c"), *[get(b"a", b"b")] * 100])
    async with open_session(replica) as client:
        client.send(client.entry(1, txn=too_large), first_new_sequence=1)
        assert (await client.receive_write()).error.code
        assert not replica.proposed
        client.send(client.entry(2, put=put(b"c")))
        assert list((await client.receive()).put_sequences) == [2]


async def test_leader_change_is_pushed_to_client(replica):
    async with open_session(replica) as client:
        replica.leader_urls = ["http://127.0.0.1:2389"]
        replica.change_leadership(has_leader=True)
        assert list((await client.receive()).leader.client_urls) == ["http://127.0.0.1:2389"]
    # Closing the stream unregistered its callback for write results.
    assert not replica.session_callbacks


async def test_leader_loss_rejects_unproposed_write(replica):
    async with open_session(replica) as client:
        replica.lose_quorum()
        client.send(client.entry(1, put=put(b"a")))
        await replica.has_blocked_calls.wait()
        replica.change_leadership(has_leader=False)
        response = await client.receive_write()
        assert (response.sequence, response.error.code) == (1, Code.UNAVAILABLE)
        assert response.error.message == "etcdserver: no leader"
        assert not response.error.outcome_unknown
        # The stream took the write back from the replica, so it cannot be proposed later.
        assert replica.withdrawn_writes == [(client.session, response.sequence)]


async def test_leader_loss_rejects_waiting_read(replica):
    async with open_session(replica) as client:
        replica.lose_quorum()
        client.send(reads=(Read(read_id=1, range=get(b"a")),))
        await replica.has_blocked_calls.wait()
        replica.change_leadership(has_leader=False)
        while not (batch := await client.receive()).reads:
            pass
        assert [(read.read_id, read.error.message) for read in batch.reads] == [(1, "etcdserver: no leader")]


@pytest.mark.parametrize("lacking", [None, "progress", "write"])
async def test_progress_is_reported_to_a_waiting_writer(lacking, monkeypatch):
    replica = FakeReplica()
    monkeypatch.setattr(replica, "leader", lambda: Leader(is_this_node=True, client_urls=["a:1"]))
    async with open_session(replica) as client:
        replica.lose_quorum()
        if lacking != "write":
            client.send(client.entry(1, put=put(b"waiting")))
        batches = []

        async def collect() -> None:
            while True:
                batches.append(await client.receive())

        collecting = asyncio.create_task(collect())
        for _ in range(20):
            if lacking != "progress":
                replica.progress_listeners.notify()
            await asyncio.sleep(0.125)
        collecting.cancel()
        await asyncio.wait([collecting])
        assert len(batches) == (0 if lacking else 4)  # one every half second


async def test_new_stream_on_leaderless_node_rejects_writes_immediately(replica):
    sessions = SessionService.create(replica)
    first = SessionClient(sessions.stream)
    await first.open()
    replica.change_leadership(has_leader=False)
    await until(lambda: sessions.leader_monitor.is_leaderless)
    await first.close()

    second = SessionClient(sessions.stream, resume=first.resume_request)
    await second.open()
    second.send(second.entry(1, put=put(b"a")), reads=(Read(read_id=1, range=get(b"a")),))
    response = await second.receive_write()
    assert response.error.message == "etcdserver: no leader"
    assert not replica.proposed

    replica.change_leadership(has_leader=True)
    second.send(second.entry(1, put=put(b"a")))
    while not (batch := await second.receive()).put_sequences:
        pass
    assert list(batch.put_sequences) == [1]
    await second.close()


async def test_leaderless_node_rejects_a_write_without_waiting_for_room(replica, monkeypatch):
    sessions = SessionService.create(replica)
    client = SessionClient(sessions.stream)
    await client.open()
    replica.change_leadership(has_leader=False)
    await until(lambda: sessions.leader_monitor.is_leaderless)
    monkeypatch.setattr(WriteAdmission, "enter_window", lambda *_: asyncio.Event().wait())
    client.send(client.entry(1, put=put(b"a")))
    assert (await client.receive_write()).error.message == "etcdserver: no leader"
    await client.close()


async def test_leaderless_node_that_has_stepped_aside_gives_that_as_its_reason(replica):
    sessions = SessionService.create(replica)
    client = SessionClient(sessions.stream)
    await client.open()
    replica.change_leadership(has_leader=False)
    await until(lambda: sessions.leader_monitor.is_leaderless)
    replica.cannot_apply = "its disk is full"
    client.send(client.entry(1, put=put(b"a")))
    assert "its disk is full" in (await client.receive_write()).error.message
    await client.close()


async def test_write_is_rejected_if_the_leader_is_lost_while_it_waits_for_room(replica, monkeypatch):
    sessions, enter_window = SessionService.create(replica), WriteAdmission.enter_window

    async def lose_leader_and_enter(*arguments):
        replica.change_leadership(has_leader=False)
        await until(lambda: sessions.leader_monitor.is_leaderless)
        return await enter_window(*arguments)

    client = SessionClient(sessions.stream)
    await client.open()
    monkeypatch.setattr(WriteAdmission, "enter_window", lose_leader_and_enter)
    monkeypatch.setattr(replica, "withdraw_write", lambda *_: False)  # the replica does not have the write yet
    client.send(client.entry(1, put=put(b"a")))
    assert (await client.receive_write()).error.message == "etcdserver: no leader"
    assert not replica.proposed
    await client.close()


async def test_open_fails_without_leader(replica):
    replica.lose_quorum()
    replica.has_leader = False
    async with session_client(replica) as client:
        with pytest.raises(ApiError, match="etcdserver: no leader"):
            await client.open()


async def test_pending_responses_are_sent_after_half_close(replica):
    async with open_session(replica) as client:
        replica.lose_quorum()
        client.send(client.entry(1, put=put(b"a")))
        client.half_close()
        await replica.has_blocked_calls.wait()
        replica.regain_quorum()
        assert list((await client.receive()).put_sequences) == [1]
        assert await client.at_eof()


@pytest.mark.parametrize("batch", [ClientBatch(), ClientBatch(entries=[Entry(session=1, sequence=1, put=put(b"a"))])])
async def test_first_batch_must_be_open(batch):
    with pytest.raises(ApiError) as caught:
        await anext(SessionService.create(FakeReplica()).stream(stream_of(batch), Context()))
    assert caught.value.code is Code.INVALID_ARGUMENT


@pytest.mark.parametrize(
    "entry",
    [
        Entry(session=99, sequence=1, put=put(b"a")),
        Entry(session=1, put=put(b"a")),
        Entry(session=1, sequence=1, open_session=OpenRetrySession()),
        Entry(session=1, sequence=1),
        Entry(session=1, sequence=2**64 - 1, put_batch=PutBatch(keys=[b"a", b"b"], values=[b"", b""])),
        Entry(session=1, sequence=1, increment={"key": b"a"}),
        Entry(session=1, sequence=1, increment={"key": b"a", "deltas": [1, 1]}),
    ],
    ids=[
        "another session",
        "no sequence",
        "not a client's command",
        "no command",
        "sequence overflow",
        "no deltas",
        "two deltas",
    ],
)
async def test_protocol_violation_ends_stream(entry):
    async with session_client(FakeReplica()) as client:
        assert (await client.open()).opened.session == 1
        client.send(entry)
        with pytest.raises(ApiError) as caught:
            await client.receive()
        assert caught.value.code is Code.INVALID_ARGUMENT


@pytest.mark.parametrize("excess", [0, 1])
async def test_in_flight_request_limit(excess, replica):
    async with open_session(replica) as client:
        replica.lose_quorum()
        client.send(*(client.entry(n, put=put(b"a")) for n in range(1, IN_FLIGHT_REQUESTS_MAX + 1 + excess)))
        if excess:
            with pytest.raises(ApiError) as caught:
                await client.receive()
            assert caught.value.code is Code.RESOURCE_EXHAUSTED
            assert not replica.proposed
        else:
            await replica.has_blocked_calls.wait()
            replica.regain_quorum()
            assert len((await client.receive()).put_sequences) == IN_FLIGHT_REQUESTS_MAX


async def test_large_write_responses_are_dropped_when_buffer_is_full(monkeypatch):
    monkeypatch.setattr("kvstore.api.session.responses.UNSENT_WRITE_BYTES_MAX", 2_000_000)
    replica = FakeReplica()
    replica.apply(Entry(put=put(b"large", bytes(1_000_000))))
    request = txn(success=[put(b"a"), get(b"large")])
    async with open_session(replica) as client:
        client.send(*(client.entry(n, txn=request) for n in range(1, 5)))
        assert [write.error.outcome_unknown for write in (await client.receive()).writes] == [False, False, True, True]
        client.send(client.entry(5, txn=request))
        assert (await client.receive_write()).txn.succeeded


async def test_writes_wait_while_responses_are_unread(monkeypatch):
    monkeypatch.setattr("kvstore.api.session.responses.UNSENT_WRITE_BYTES_MAX", 1)
    replica = FakeReplica()
    async with open_session(replica) as client:
        for sequence in (1, 2):
            client.send(client.entry(sequence, put=put(b"a")))
        await until(lambda: replica.proposed)
        assert len(replica.proposed) == 1
        assert [(await client.receive()).put_sequences for _ in range(2)] == [[1], [2]]


async def test_reads_of_a_batch_share_one_read_index(replica):
    async with open_session(replica) as client:
        client.send(client.entry(1, put=put(b"a", b"1")))
        await client.receive()
        before = replica.read_index_requests
        reads = tuple(Read(read_id=n, range=get(b"a")) for n in range(1, 51))
        client.send(reads=(*reads, Read(read_id=51, txn=txn(success=[get(b"a")]))))
        responses = await client.receive()
        assert replica.read_index_requests == before + 1
        assert [response.read_id for response in responses.reads] == list(range(1, 52))
        assert {response.range.kvs[0].value for response in responses.reads[:50]} == {b"1"}
        assert responses.reads[50].txn.responses[0].response_range.kvs[0].value == b"1"


async def test_gets_of_existing_deleted_invalid_and_missing_keys(replica):
    async with open_session(replica) as client:
        for key, value in ((b"a", b"1"), (b"b", b"2"), (b"a", b"3")):
            replica.apply(Entry(put=put(key, value)))
        replica.apply(Entry(delete_range=delete(b"b")))
        before = replica.read_index_requests
        client.send_gets([1, 2, 3, 4], [b"a", b"b", b"", b"c"])
        responses = await client.receive()
        assert replica.read_index_requests == before + 1
        results = responses.get_results
        columns = (results.values, results.create_revisions, results.mod_revisions, results.versions, results.leases)
        assert list(zip(results.read_ids, *columns, strict=True)) == [
            (1, b"3", 2, 4, 2, 0),
            (2, b"", 0, 0, 0, 0),
            (4, b"", 0, 0, 0, 0),
        ]
        (failure,) = responses.reads
        assert (failure.read_id, failure.error.message) == (3, "etcdserver: key is not provided")


async def test_get_results_are_bounded_per_batch(replica):
    async with open_session(replica) as client:
        replica.apply(Entry(put=put(b"a", b"v" * (1 << 20))))
        client.send_gets(range(1, 11), [b"a"] * 10)
        numbers = []
        while len(numbers) < 10:
            results = (await client.receive()).get_results
            assert sum(map(len, results.values)) <= UNSENT_READ_BYTES_MAX + (1 << 20)
            assert len(results.read_ids) < 10
            numbers += results.read_ids
        assert numbers == list(range(1, 11))


async def test_malformed_gets_end_stream():
    async with open_session(FakeReplica()) as client:
        client.send_gets([1, 2], [b"a"])
        with pytest.raises(ApiError, match="1 keys but 2 read ids"):
            await client.receive()


async def test_serializable_read_overtakes_linearizable_read(replica):
    async with open_session(replica) as client:
        replica.lose_quorum()
        client.send(reads=(Read(read_id=1, range=get(b"a")), Read(read_id=2, range=get(b"a", serializable=True))))
        (response,) = (await client.receive()).reads
        assert response.read_id == 2
        replica.regain_quorum()
        (response,) = (await client.receive()).reads
        assert response.read_id == 1


@pytest.mark.parametrize(
    ("read", "text"),
    [
        (Read(read_id=1, range=get(b"a", revision=99)), "required revision is a future revision"),
        (Read(read_id=1, txn=txn(success=[put(b"a")])), "a read must not write"),
        (Read(read_id=1), "key is not provided"),
    ],
)
async def test_invalid_read_is_rejected(read, text):
    async with open_session(FakeReplica()) as client:
        client.send(reads=(read,))
        (response,) = (await client.receive()).reads
        assert text in response.error.message


async def test_result_that_arrives_during_a_send_is_delivered_after_half_close(replica):
    async with open_session(replica) as client:
        client.send(client.entry(1, put=put(b"a")))
        await client.receive()  # the handler stays suspended in this send until the next `receive`
        client.send(client.entry(2, put=put(b"b")))
        client.half_close()
        await until(lambda: len(replica.proposed) == 2)
        assert (await client.receive()).put_sequences == [2]
        assert await client.at_eof()


async def test_stream_stops_reading_while_waiting_reads_hold_too_much_memory(replica):
    async with open_session(replica) as client:
        replica.lose_quorum()
        for number in range(50):
            client.send_gets([number], [bytes(1 << 20)])
        await replica.has_blocked_calls.wait()
        assert replica.blocked_calls < 40  # the stream stops reading at 32 MiB of requests

        replica.regain_quorum()
        numbers = []
        while len(numbers) < 50:
            numbers += (await client.receive()).get_results.read_ids
        assert sorted(numbers) == list(range(50))


@pytest.mark.parametrize("read_index_error", [None, TooManyRequests()], ids=["invalid key", "no read index"])
async def test_unread_errors_hold_back_further_reads(monkeypatch, replica, read_index_error):
    monkeypatch.setattr("kvstore.api.session.responses.UNSENT_READ_BYTES_MAX", 1)
    replica.wait_for_read_index = AsyncMock(side_effect=read_index_error)
    async with open_session(replica) as client:
        for number in range(3):
            client.send_gets([number], [b"a" if read_index_error else b""])
        await asyncio.sleep(0.01)
        for _ in range(3):
            assert len((await client.receive()).reads) == 1


async def test_late_result_of_an_earlier_stream_does_not_leak_the_retrys_place_in_the_window(replica, monkeypatch):
    """A result can wait behind a long slot while its client resumes the session and repeats the write."""
    enter_window, tickets = WriteAdmission.enter_window, []

    async def enter_after_late_result(*arguments):
        (deliver,) = replica.session_callbacks.values()
        deliver([(1, result)])
        tickets.append(await enter_window(*arguments))
        return tickets[-1]

    monkeypatch.setattr(WriteAdmission, "enter_window", enter_after_late_result)
    monkeypatch.setattr(WriteWindow, "leave", lambda _window, ticket, **_: tickets.remove(ticket))
    async with open_session(replica) as client:
        (result,) = replica.apply_all([write := client.entry(1, put=put(b"k"))])
        client.send(write)
        assert (await client.receive()).put_revisions == [2]
    assert not tickets


async def test_acknowledgement_lets_the_store_drop_the_results_that_the_client_has(replica):
    async with open_session(replica) as client:
        first = client.entry(1, put=put(b"a"))
        client.send(first)
        await client.receive()
        assert replica.apply(first).header.revision == 2
        client.send(client.entry(2, put=put(b"b")), acknowledged_below=2)
        await client.receive()
        assert replica.apply(first).code is Code.FAILED_PRECONDITION


async def test_copy_of_a_pending_write_is_not_proposed(replica):
    async with open_session(replica) as client:
        client.send(*[client.entry(1, put=put(b"a"))] * 2)
        await client.receive()
        assert len(replica.proposed) == 1


async def test_long_batch_is_proposed_in_parts(replica):
    async with open_session(replica) as client:
        replica.lose_quorum()
        client.send(*(client.entry(n, put=put(b"a")) for n in range(1, 501)))
        await replica.has_blocked_calls.wait()
        assert len(replica.proposed) < 500


async def test_write_beyond_the_bytes_in_flight_ends_stream(replica, monkeypatch):
    monkeypatch.setattr("kvstore.api.session.stream.IN_FLIGHT_BYTES_MAX", 100)
    async with open_session(replica) as client:
        client.send(client.entry(1, put=put(b"a", bytes(200))))
        assert (await api_error(client.receive()))[0] is Code.RESOURCE_EXHAUSTED


@pytest.mark.parametrize(("first_new_sequence", "may_be_retry"), [(0, True), (1, False), (2, True)])
async def test_denied_write_asks_the_log_for_its_result_unless_it_is_new(replica, first_new_sequence, may_be_retry):
    async with open_session(replica) as client:
        replica.apply_all(enable_auth())
        client.send(client.entry(1, put=put(b"a")), first_new_sequence=first_new_sequence)
        assert (await client.receive_write()).HasField("error")
        assert bool(replica.proposed) == may_be_retry


async def test_stream_without_any_message_ends_quietly(replica):
    batches = stream_of(ClientBatch())
    await anext(batches)
    assert await anext(SessionService.create(replica).stream(batches, Context()), None) is None


async def test_write_is_not_proposed_if_the_leader_is_lost_while_it_waits_for_room(replica, monkeypatch):
    enter_window = WriteAdmission.enter_window

    async def enter_without_leader(*arguments):
        replica.change_leadership(has_leader=False)
        await asyncio.sleep(5)
        return await enter_window(*arguments)

    async with open_session(replica) as client:
        monkeypatch.setattr(WriteAdmission, "enter_window", enter_without_leader)
        client.send(client.entry(1, put=put(b"a")))
        assert (await client.receive_write()).error.code == Code.UNAVAILABLE
        await asyncio.sleep(10)
        assert not replica.proposed
