"""Flow control, stall detection and draining of the stream.

The client's `SessionEngine` sends calls in batches on one stream. It tags each write with a session id and a sequence
number, by which servers recognize a retry. `driver` plays the server and the clock. Its `take_batch` returns the next
batch that the engine sends, and `take_sequences` returns the sequence numbers in that batch.
A write is in doubt if an unanswered attempt may have been applied.

The *window* is the limit on unanswered requests and their bytes, which the server sets when the stream opens. Before
it switches servers, the engine *drains* the stream: it stops sending and waits for the outstanding responses.
"""

import pytest
from kvclient import errors
from kvclient._connection.session.engine import DisconnectReason
from kvclient._connection.session.pending import STREAM_REQUEST_BYTES_MAX
from kvclient.model.results import PutResult
from kvproto.session_pb2 import ServerBatch

from tests.client.connection.session.driver import STALL_TIMEOUT_S, EngineDriver, get, put


def test_window_limits_the_sequence_span(driver):
    driver.submit(*(put() for _ in range(10)))
    driver.open_stream(requests_max=4)
    assert driver.take_sequences() == [1, 2, 3, 4]
    assert driver.take_batch() is None
    driver.ack_put(sequence=2, revision=5)
    driver.ack_put(sequence=3, revision=6)
    assert driver.take_batch() is None, "sequence 1 is still unacknowledged"
    driver.ack_put(sequence=1, revision=7)
    assert driver.take_sequences() == [5, 6, 7]


def test_window_counts_reads_and_bytes(driver):
    driver.submit(get(), get(), put(), put())
    driver.open_stream(requests_max=3)
    batch = driver.take_batch()
    assert (len(batch.reads), len(batch.entries)) == (2, 1)

    driver = EngineDriver()
    driver.submit(*(put("k", "v" * 1000) for _ in range(10)))
    driver.open_stream(bytes_max=5000)
    assert driver.take_sequences() == [1, 2, 3, 4]
    driver.ack_put(sequence=1, revision=5)
    assert driver.take_sequences() == [5]


def test_batch_size_is_limited(driver):
    driver.submit(*(put("k", "v" * (1 << 20)) for _ in range(3)))
    driver.open_stream(bytes_max=32 << 20)
    assert [driver.take_sequences(), driver.take_sequences(), driver.take_sequences()] == [[1], [2], [3]]


def test_request_larger_than_the_window_fails_locally(driver):
    large, small = put("k", "v" * 5000), put()
    driver.submit(large, small)
    driver.open_stream(bytes_max=4000)
    assert driver.take_sequences() == [1]
    driver.resolve_futures()
    assert type(large.future.outcome) is errors.ResourceExhausted
    driver.ack_put(sequence=1, revision=5)
    assert small.future.outcome == PutResult(5)


def test_oversized_in_doubt_write_has_unknown_outcome(driver):
    call = put("k", "v" * 5000)
    driver.submit(call)
    driver.open_stream(bytes_max=8000)
    driver.take_batch()
    driver.lose_stream()
    driver.open_stream(bytes_max=4000)
    assert driver.take_batch() is None
    driver.resolve_futures()
    assert type(call.future.outcome) is errors.UnknownOutcome


def test_largest_pipelined_request_fits_a_batch(driver):
    driver.submit(put("k", "v" * (STREAM_REQUEST_BYTES_MAX - 1)))
    driver.open_stream(bytes_max=32 << 20)
    assert driver.take_sequences() == [1]


def test_late_response_only_frees_the_window(driver):
    write = put(deadline=3)
    driver.submit(write, put(), put())
    driver.open_stream(requests_max=2)
    assert driver.take_sequences() == [1, 2]
    driver.advance_clock(3)
    assert driver.take_batch() is None, "both writes are still in flight"
    driver.ack_put(sequence=1, revision=5)
    assert driver.take_sequences() == [3]
    assert type(write.future.outcome) is errors.UnknownOutcome


def test_stalled_server_is_disconnected(driver):
    driver.open_stream()
    driver.advance_clock(10 * STALL_TIMEOUT_S)
    assert driver.disconnect_reason() is None, "an idle stream cannot stall"
    driver.submit(put())
    driver.take_batch()
    driver.advance_clock(0.9 * STALL_TIMEOUT_S)
    driver.receive(ServerBatch())
    driver.advance_clock(0.9 * STALL_TIMEOUT_S)
    assert driver.disconnect_reason() is None
    assert driver.engine.next_deadline() == pytest.approx(driver.now + 0.1 * STALL_TIMEOUT_S)
    driver.advance_clock(0.2 * STALL_TIMEOUT_S)
    assert driver.disconnect_reason() is DisconnectReason.STALLED


def test_server_switch_waits_for_drain(driver):
    first, second, read = put("a"), put("b"), get("c")
    driver.open_and_send(first)
    driver.engine.pause(driver.now)
    driver.submit(second, read)
    assert driver.take_batch() is None
    assert not driver.engine.is_drained(driver.now)
    driver.ack_put(sequence=1, revision=5)
    assert driver.engine.is_drained(driver.now)
    driver.close_stream()
    # The first stream was given session 7. `open_stream` returns the session id in the engine's request.
    assert driver.open_stream(session=7) == 7, "the engine asks to resume the session that it had"
    batch = driver.take_batch()
    assert ([e.sequence for e in batch.entries], len(batch.reads)) == ([2], 1)
    assert not second.in_doubt


def test_sending_resumes_after_aborted_switch(driver):
    driver.open_stream()
    driver.engine.pause(driver.now)
    driver.submit(put())
    assert driver.take_batch() is None
    driver.engine.resume()
    assert driver.take_sequences() == [1]
