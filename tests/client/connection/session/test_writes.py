"""Sequence numbers and acknowledgements across lost streams and replaced sessions.

The client's `SessionEngine` sends calls in batches on one stream. It tags each write with a session id and a sequence
number, by which servers recognize a retry. `driver` plays the server and the clock.
A write is in doubt if an unanswered attempt may have been applied. Before the engine replaces a session, it *drains*
the stream: it waits for the outstanding responses.

The first session has the id 7. `driver.open_stream` returns the id that the client asked to resume, or 0 for a new one.
Its `session` argument is the id that the server replies with. `driver.disconnect_reason` returns why the engine wants
to close the stream, or None if it does not.
"""

import pytest
from kvclient import errors
from kvclient._connection.session.engine import DisconnectReason
from kvclient._connection.session.in_flight import DRAIN_TIMEOUT_S, SESSION_IDLE_MAX_S
from kvclient.model.results import PutResult

from tests.client.connection.session.driver import SESSION_EXPIRED, get, put, txn, unavailable


def test_batch_reports_first_unacknowledged_sequence(driver):
    driver.open_stream()
    driver.submit(put(), put(), put())
    driver.take_batch()
    driver.ack_put(sequence=2, revision=5)
    driver.submit(put())
    assert driver.take_batch().acknowledged_below == 1
    driver.ack_put(sequence=1, revision=6)
    driver.ack_put(sequence=3, revision=7)
    driver.ack_put(sequence=4, revision=8)
    driver.submit(put())
    assert driver.take_batch().acknowledged_below == 5
    driver.ack_put(sequence=5, revision=9)
    driver.submit(get())
    assert driver.take_batch().acknowledged_below == 6


def test_retries_keep_session_and_sequence(driver):
    calls = [put("a"), put("b"), get("c"), txn("d")]
    driver.open_and_send(*calls)
    driver.ack_put(sequence=1, revision=5)
    driver.submit(put("e"))
    driver.lose_stream()
    assert driver.open_stream(session=7) == 7, "the session is resumed"
    batch = driver.take_batch()
    assert [(e.session, e.sequence, e.WhichOneof("command")) for e in batch.entries] == [
        (7, 2, "put"),
        (7, 3, "txn"),
        (7, 4, "put"),
    ]
    assert [r.range.key for r in batch.reads] == [b"c"]
    assert batch.acknowledged_below == 2


def test_unapplied_writes_move_to_the_new_session(driver):
    calls = [put("a"), put("b"), put("c")]
    driver.open_and_send(*calls)
    driver.reject(sequence=1, error=SESSION_EXPIRED)
    assert driver.disconnect_reason() is None, "the stream must drain first"
    driver.submit(put("d"))
    assert driver.take_batch() is None
    driver.ack_put(sequence=2, revision=5)
    driver.reject(sequence=3, error=SESSION_EXPIRED)
    assert driver.disconnect_reason() is DisconnectReason.REPLACE_SESSION
    driver.close_stream()
    assert driver.open_stream(session=8) == 0, "the engine requests a new session"
    batch = driver.take_batch()
    assert [(e.session, e.sequence, e.put.key) for e in batch.entries] == [(8, 1, b"a"), (8, 2, b"c"), (8, 3, b"d")]
    assert [call.future.outcomes for call in calls] == [[], [PutResult(5)], []]


def test_abandoning_expired_write_spares_reused_sequence(driver):
    """The new session gives sequence number 1 to another write. Cancelling the old write must not remove that one."""
    in_doubt, rejected_call = put("a"), put("b")
    driver.open_and_send(in_doubt, rejected_call)
    driver.reject(sequence=2, error=unavailable())
    driver.lose_stream()
    driver.open_stream(session=8)
    assert type(in_doubt.future.outcome) is errors.RetrySessionExpired
    driver.engine.abandon(in_doubt)
    assert [(e.session, e.sequence, e.put.key) for e in driver.take_batch().entries] == [(8, 1, b"b")]
    driver.lose_stream()
    driver.open_stream(session=8)
    assert driver.take_sequences() == [1]
    driver.ack_put(sequence=1, revision=5)
    assert rejected_call.future.outcome == PutResult(5)


def test_in_doubt_write_fails_with_session_expired(driver):
    call = put()
    driver.open_and_send(call)
    driver.lose_stream()
    driver.open_stream(session=7)
    driver.take_batch()
    driver.reject(sequence=1, error=SESSION_EXPIRED)
    assert type(call.future.outcome) is errors.RetrySessionExpired
    assert isinstance(call.future.outcome, errors.UnknownOutcome)
    assert driver.disconnect_reason() is DisconnectReason.REPLACE_SESSION


def test_drain_before_session_replacement_times_out(driver):
    first, second = put("a"), put("b")
    driver.open_and_send(first, second)
    driver.reject(sequence=1, error=SESSION_EXPIRED)
    driver.advance_clock(DRAIN_TIMEOUT_S)
    assert driver.disconnect_reason() is DisconnectReason.REPLACE_SESSION
    driver.close_stream()
    assert type(second.future.outcome) is errors.RetrySessionExpired
    driver.open_stream(session=8)
    assert driver.take_sequences() == [1]


def test_different_session_id_expires_the_old_session(driver):
    sent, queued_call = put(), put()
    driver.open_and_send(sent)
    driver.lose_stream()
    driver.submit(queued_call)
    driver.open_stream(session=8)
    assert type(sent.future.outcome) is errors.RetrySessionExpired
    assert [(e.session, e.sequence) for e in driver.take_batch().entries] == [(8, 1)]


@pytest.mark.parametrize("connected", [True, False])
def test_idle_session_is_replaced_before_a_write(driver, connected):
    driver.open_and_send(put())
    driver.ack_put(sequence=1, revision=5)
    if not connected:
        driver.lose_stream()
    driver.advance_clock(SESSION_IDLE_MAX_S + 1)
    driver.submit(put("late"))
    if connected:
        assert driver.take_batch() is None
        assert driver.disconnect_reason() is DisconnectReason.REPLACE_SESSION
        driver.close_stream()
    assert driver.open_stream(session=8) == 0
    assert [(e.session, e.sequence, e.put.key) for e in driver.take_batch().entries] == [(8, 1, b"late")]


def test_read_does_not_replace_idle_session(driver):
    driver.open_and_send(put())
    driver.ack_put(sequence=1, revision=5)
    driver.advance_clock(SESSION_IDLE_MAX_S + 1)
    driver.submit(get())
    assert len(driver.take_batch().reads) == 1
    assert driver.disconnect_reason() is None
