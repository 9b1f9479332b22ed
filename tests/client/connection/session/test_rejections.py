"""Rejected calls: error mapping, retries with backoff, and failover.

The client's `SessionEngine` sends calls in batches on one stream. It tags each write with a session id and a sequence
number, by which servers recognize a retry. `driver` plays the server and the clock.
A write is in doubt if an unanswered attempt may have been applied. An error is definite if it guarantees that no
attempt was applied. A retry is late if less than `WRITE_RETRY_MARGIN_S` remains until the write's deadline.
"""

import pytest
from kvclient import errors
from kvclient._connection.session.engine import DisconnectReason
from kvclient._connection.session.in_flight import FAILOVER_AFTER_S, WRITE_RETRY_MARGIN_S
from kvclient.errors import Code
from kvclient.model.results import PutResult
from kvproto.session_pb2 import Error, ServerBatch

from tests.client.connection.session.driver import SESSION_EXPIRED, EngineDriver, get, put, unavailable

FIRST_BACKOFF_MAX_S = 0.02


@pytest.mark.parametrize(
    ("code", "text", "kind"),
    [
        (Code.INVALID_ARGUMENT, "etcdserver: key is not provided", errors.InvalidArgument),
        (Code.NOT_FOUND, "etcdserver: requested lease not found", errors.NotFound),
        (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests", errors.ResourceExhausted),
        (Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded", errors.ResourceExhausted),
        (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted", errors.Compacted),
        (Code.INTERNAL, "internal error", errors.Unavailable),
        (99, "unknown code", errors.Unavailable),
    ],
)
def test_rejection_maps_to_a_definite_error(driver, code, text, kind):
    call = put()
    driver.open_and_send(call)
    driver.reject(sequence=1, error=Error(code=code, message=text))
    assert type(call.future.outcome) is kind
    assert call.future.outcome.message == text
    driver.submit(put())
    assert driver.take_batch().acknowledged_below == 2  # the client no longer waits for sequence number 1


@pytest.mark.parametrize(
    ("code", "text", "kind"),
    [
        (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests", errors.UnknownOutcome),
        (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision", errors.FutureRevision),
        (Code.INVALID_ARGUMENT, "etcdserver: key is not provided", errors.InvalidArgument),
        (Code.RESOURCE_EXHAUSTED, "any text", errors.TooExpensive),
    ],
)
def test_rejected_retry_is_definite_only_if_earlier_attempts_must_have_failed_too(driver, code, text, kind):
    call = put()
    driver.open_and_send(call)
    driver.lose_stream()
    driver.open_stream()
    driver.take_batch()
    reason = "TOO_EXPENSIVE" if kind is errors.TooExpensive else ""
    driver.reject(sequence=1, error=Error(code=code, message=text, reason=reason))
    assert type(call.future.outcome) is kind


def test_server_reported_unknown_outcome(driver):
    call = put()
    driver.open_and_send(call)
    driver.reject(
        sequence=1,
        error=Error(code=Code.FAILED_PRECONDITION, message="kvstore: response discarded", outcome_unknown=True),
    )
    assert type(call.future.outcome) is errors.UnknownOutcome


@pytest.mark.parametrize("outcome_unknown", [False, True])
def test_unavailable_write_is_retried_with_the_same_sequence(driver, outcome_unknown):
    call = put()
    driver.open_and_send(call)
    driver.reject(sequence=1, error=unavailable(outcome_unknown=outcome_unknown))
    assert driver.take_batch() is None
    assert driver.now < driver.engine.next_deadline() <= driver.now + FIRST_BACKOFF_MAX_S
    driver.advance_clock(FIRST_BACKOFF_MAX_S)
    assert driver.take_sequences() == [1]
    driver.ack_put(sequence=1, revision=5)
    assert call.future.outcome == PutResult(5)


@pytest.mark.parametrize(("outcome_unknown", "kind"), [(False, errors.NoLeader), (True, errors.UnknownOutcome)])
def test_write_rejected_until_its_deadline(outcome_unknown, kind):
    driver = EngineDriver()
    call = put(deadline=2)
    driver.open_and_send(call)
    attempts = 1
    while not call.future.outcomes:
        driver.reject(sequence=1, error=unavailable(outcome_unknown=outcome_unknown))
        driver.advance_clock(0.25)
        attempts += driver.take_batch() is not None
    assert attempts > 3
    assert type(call.future.outcome) is kind


def test_rejected_write_is_not_retried_near_its_deadline():
    """If the retry were still unanswered at the deadline, it would turn a definite failure into an unknown outcome."""
    driver = EngineDriver()
    call = put(deadline=2)
    driver.open_and_send(call)
    driver.advance_clock(2 - WRITE_RETRY_MARGIN_S)
    driver.reject(sequence=1, error=unavailable())
    driver.advance_clock(WRITE_RETRY_MARGIN_S / 2)
    assert driver.take_batch() is None
    driver.advance_clock(WRITE_RETRY_MARGIN_S)
    assert type(call.future.outcome) is errors.NoLeader


def test_no_late_retry_after_stream_loss(driver):
    call, later = put("a", deadline=2), put("b", deadline=3)
    driver.open_and_send(call, later)
    driver.advance_clock(2 - WRITE_RETRY_MARGIN_S)
    driver.reject(sequence=1, error=unavailable())
    driver.reject(sequence=2, error=unavailable())
    driver.lose_stream()
    driver.advance_clock(WRITE_RETRY_MARGIN_S / 2)
    driver.open_stream()
    assert driver.take_sequences() == [2]
    driver.advance_clock(WRITE_RETRY_MARGIN_S)
    assert type(call.future.outcome) is errors.NoLeader
    driver.ack_put(sequence=2, revision=5)
    assert later.future.outcome == PutResult(5)


def test_no_late_retry_after_session_replacement(driver):
    call, later = put("a", deadline=2), put("b", deadline=3)
    driver.open_and_send(call, later)
    driver.advance_clock(2 - WRITE_RETRY_MARGIN_S)
    driver.reject(sequence=1, error=SESSION_EXPIRED)
    driver.reject(sequence=2, error=SESSION_EXPIRED)
    driver.close_stream()
    driver.advance_clock(WRITE_RETRY_MARGIN_S / 2)
    driver.open_stream(session=8)
    assert [(e.session, e.put.key) for e in driver.take_batch().entries] == [(8, b"b")]
    driver.advance_clock(WRITE_RETRY_MARGIN_S)
    assert type(call.future.outcome) is errors.Unavailable


def test_in_doubt_write_is_retried_until_its_deadline(driver):
    on_lost_stream, rejected_call = put(deadline=2), put(deadline=2)
    driver.open_and_send(on_lost_stream, rejected_call)
    driver.advance_clock(2 - WRITE_RETRY_MARGIN_S)
    driver.reject(sequence=2, error=unavailable(outcome_unknown=True))
    driver.lose_stream()
    driver.advance_clock(WRITE_RETRY_MARGIN_S / 2)
    driver.open_stream()
    assert driver.take_sequences() == [1, 2]
    driver.ack_put(sequence=1, revision=5)
    driver.ack_put(sequence=2, revision=6)
    assert (on_lost_stream.future.outcome, rejected_call.future.outcome) == (PutResult(5), PutResult(6))


@pytest.mark.parametrize(
    ("code", "text", "kind"),
    [
        (Code.NOT_FOUND, "etcdserver: requested lease not found", errors.NotFound),
        (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision", errors.FutureRevision),
        (Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded", errors.ResourceExhausted),
        (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests", errors.UnknownOutcome),
    ],
)
def test_rejected_retry_is_definite_if_the_state_machine_has_answered(driver, code, text, kind):
    call = put()
    driver.open_and_send(call)
    driver.lose_stream()
    driver.open_stream()
    assert driver.take_sequences() == [1]
    driver.reject(sequence=1, error=Error(code=code, message=text))
    assert type(call.future.outcome) is kind


def test_unavailable_read_is_retried(driver):
    call = get()
    driver.open_and_send(call)
    batch = ServerBatch()
    batch.reads.add(read_id=1).error.CopyFrom(unavailable("etcdserver: request timed out"))
    driver.receive(batch)
    driver.advance_clock(FIRST_BACKOFF_MAX_S)
    assert [read.read_id for read in driver.take_batch().reads] == [2]
    batch = ServerBatch()
    batch.reads.add(read_id=2).range.SetInParent()
    driver.receive(batch)
    assert call.future.outcome is None  # the read succeeded and found no key


def test_failover_from_leaderless_server(driver):
    driver.open_and_send(put())
    started_at = driver.now
    while driver.now < started_at + FAILOVER_AFTER_S:
        driver.reject(sequence=1, error=unavailable())
        assert driver.disconnect_reason() is None
        driver.advance_clock(0.25)
        assert driver.take_batch() is not None
    assert driver.disconnect_reason() is DisconnectReason.NO_LEADER
