"""The lifecycle of a call: batching, responses, deadlines, cancellation and shutdown.

The client's `SessionEngine` sends calls in batches on one stream. It tags each write with a session id and a sequence
number, by which servers recognize a retry. `driver` plays the server and the clock.
A write is in doubt if an unanswered attempt may have been applied. With `acknowledged_below`, the client tells the
server that it no longer needs the responses to writes with lower sequence numbers.

`driver.open_stream` returns the id of the session that the client asked to resume, or 0 for a new one.
`future.outcomes` lists every result or error that a call was completed with, and `future.outcome` is the only one.
"""

import pytest
from kvclient import errors
from kvclient._connection.retry import Cause, Failure
from kvclient._connection.session import engine
from kvclient.errors import Code
from kvclient.model.results import DeleteResult, KeyValue, PutResult
from kvproto.session_pb2 import ServerBatch

from tests.client.connection.session.driver import CONNECTION_LOST, add_put_results, delete, get, put, txn, unavailable

PAST_ALL_DEADLINES_S = 200


def test_queued_calls_share_one_batch(driver):
    driver.submit(put("a", "1"), get("a"), delete("b"), txn("c"), put("d", "2"))
    assert driver.take_batch() is None, "nothing is sent before a session is opened"
    assert driver.open_stream(session=7) == 0, "the engine requests a new session"
    batch = driver.take_batch()
    assert [(e.session, e.sequence, e.WhichOneof("command")) for e in batch.entries] == [
        (7, 1, "put"),
        (7, 2, "delete_range"),
        (7, 3, "txn"),
        (7, 4, "put"),
    ]
    assert [(r.read_id, r.range.key) for r in batch.reads] == [(1, b"a")]
    assert (batch.entries[3].put.key, batch.entries[3].put.value) == (b"d", b"2")
    assert (batch.acknowledged_below, batch.HasField("open")) == (1, False)
    assert driver.take_batch() is None


def test_responses_may_arrive_out_of_order(driver):
    calls = first, second, deletion, read = put(), put(), delete(), get()
    driver.open_and_send(*calls)
    driver.ack_put(sequence=2, revision=11)
    assert [call.future.outcomes for call in calls] == [[], [PutResult(11)], [], []]
    batch = add_put_results(ServerBatch(), sequence=1, revision=10)
    batch.writes.add(sequence=3).delete_range.deleted = 1
    batch.reads.add(read_id=1).range.kvs.add(key=b"k", value=b"v", mod_revision=9)
    driver.receive(batch)
    assert (first.future.outcome, second.future.outcome) == (PutResult(10), PutResult(11))
    assert deletion.future.outcome == DeleteResult(deleted=1, revision=0)
    assert read.future.outcome == KeyValue(b"k", b"v", create_revision=0, mod_revision=9, version=0, lease=0)
    driver.receive(batch)
    driver.advance_clock(PAST_ALL_DEADLINES_S)
    assert all(len(call.future.outcomes) == 1 for call in calls), "each call completes once"


def test_unsent_calls_time_out_as_unavailable(driver):
    write, read = put(deadline=3), get(deadline=3)
    driver.submit(write, read)
    driver.lose_stream(CONNECTION_LOST)
    driver.advance_clock(4)
    assert type(write.future.outcome) is errors.Unavailable
    assert type(read.future.outcome) is errors.Unavailable
    assert (write.future.outcome.message, write.future.outcome.endpoint) == (
        CONNECTION_LOST.message,
        CONNECTION_LOST.endpoint,
    )
    driver.open_stream()
    assert driver.take_batch() is None


def test_timeout_reports_why_the_stream_could_not_be_opened(driver):
    write = put(deadline=3)
    driver.submit(write)
    driver.lose_stream(Failure(Code.UNAVAILABLE, "etcdserver: no leader", "a:1"))
    driver.advance_clock(4)
    assert type(write.future.outcome) is errors.NoLeader


def test_in_flight_write_times_out_with_unknown_outcome(driver):
    write, read = put(deadline=3), get(deadline=3)
    driver.open_and_send(write, read)
    assert driver.engine.next_deadline() <= driver.now + 3
    driver.advance_clock(3)
    assert type(write.future.outcome) is errors.UnknownOutcome
    assert type(read.future.outcome) is errors.DeadlineExceeded
    driver.submit(put())
    assert driver.take_batch().acknowledged_below == 2, "the server may discard the first response"


def test_in_doubt_write_times_out_with_unknown_outcome(driver):
    write = put(deadline=3)
    driver.open_and_send(write)
    driver.lose_stream()
    driver.advance_clock(3)
    assert type(write.future.outcome) is errors.UnknownOutcome
    driver.open_stream()
    assert driver.take_batch() is None, "a failed write is not retried"


def test_cancelled_queued_call_is_not_sent(driver):
    first, second = put(), put()
    driver.submit(first, second)
    driver.engine.abandon(first)
    assert driver.engine.needs_stream
    driver.engine.abandon(second)
    assert not driver.engine.needs_stream
    driver.open_stream()
    assert driver.take_batch() is None
    driver.advance_clock(PAST_ALL_DEADLINES_S)
    assert first.future.outcomes == []


@pytest.mark.parametrize("where", ["on the stream", "on a lost stream", "rejected"])
def test_cancelled_write_counts_as_acknowledged(driver, where):
    call = put()
    driver.open_and_send(call)
    if where == "on a lost stream":
        driver.lose_stream()
        driver.open_stream()
    elif where == "rejected":
        driver.reject(sequence=1, error=unavailable())
    driver.engine.abandon(call)
    driver.submit(put())
    driver.advance_clock(0.3)  # past any retry backoff
    batch = driver.take_batch()
    assert ([e.sequence for e in batch.entries], batch.acknowledged_below) == ([2], 2)
    driver.ack_put(sequence=1, revision=4)
    driver.ack_put(sequence=2, revision=5)
    assert call.future.outcomes == []


def test_mismatched_response_type_fails_the_call(driver):
    write, read, deletion = put(), get(), delete()
    driver.open_and_send(write, read, deletion)
    batch = add_put_results(ServerBatch(), sequence=2, revision=4)
    batch.writes.add(sequence=1).txn.succeeded = True
    batch.reads.add(read_id=1).txn.succeeded = True
    driver.receive(batch)
    assert [type(call.future.outcome) for call in (write, read, deletion)] == [
        errors.UnknownOutcome,
        errors.ServerFailed,
        errors.UnknownOutcome,
    ]


def test_shutdown_reports_unknown_outcome_only_for_sent_writes(driver):
    sent, read, in_doubt, queued_call = put(), get(), put(), put()
    driver.open_and_send(in_doubt)
    driver.lose_stream()
    driver.open_stream()
    driver.submit(sent, read)
    driver.take_batch()
    driver.submit(queued_call)
    driver.engine.fail_all(Failure(Code.CANCELLED, "closed", "a:1", cause=Cause.CLIENT_CLOSED))
    driver.resolve_futures()
    assert [type(call.future.outcome) for call in (in_doubt, sent, read, queued_call)] == [
        errors.UnknownOutcome,
        errors.UnknownOutcome,
        errors.ClientClosed,
        errors.ClientClosed,
    ]
    driver.advance_clock(PAST_ALL_DEADLINES_S)


@pytest.mark.slow
def test_queue_is_bounded(driver):
    driver.submit(*(put() for _ in range(engine.QUEUED_CALLS_MAX)))
    with pytest.raises(errors.ResourceExhausted):
        driver.submit(put())
