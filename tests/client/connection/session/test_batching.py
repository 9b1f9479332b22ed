"""Plain puts and gets are encoded in columns: parallel lists of keys and values, without a message per call.

The client's `SessionEngine` sends calls in batches on one stream. It tags each write with a session id and a sequence
number, by which servers recognize a retry. `driver` plays the server and the clock.
"""

from kvclient._connection.session.pending import PUT_BATCH_MAX
from kvclient.model.results import KeyValue, PutResult
from kvproto.session_pb2 import GetResults, ServerBatch

from tests.client.connection.session.driver import add_put_results, delete, get, put


def take_put_batches(driver) -> list[tuple[int, int]]:
    """Return (first sequence, number of puts) for each entry of the next batch."""
    batch = driver.engine.take_batch(driver.now)
    return [(entry.sequence, len(entry.put_batch.keys)) for entry in batch.entries]


def test_consecutive_puts_share_an_entry(driver):
    """Another kind of write splits the put batch; a read does not."""
    driver.submit(put("a", "1"), get(), put("b", "2"), delete(), put("c", "3"))
    driver.open_stream()
    batch = driver.engine.take_batch(driver.now)
    assert [(e.sequence, list(e.put_batch.keys), list(e.put_batch.values)) for e in batch.entries] == [
        (1, [b"a", b"b"], [b"1", b"2"]),
        (3, [], []),
        (4, [b"c"], [b"3"]),
    ]


def test_gets_and_their_results_are_columnar(driver):
    """Results are matched to gets by read id, and the one with the unknown id 9 is ignored.

    The abandoned get's result is dropped too. Once it has arrived, that get no longer counts toward `requests_max`,
    the limit on requests in flight.
    """
    calls = [get("a"), get("b"), get("c")]
    driver.submit(*calls)
    driver.open_stream(requests_max=3)
    batch = driver.engine.take_batch(driver.now)
    assert (list(batch.gets.read_ids), list(batch.gets.keys)) == ([1, 2, 3], [b"a", b"b", b"c"])
    driver.engine.abandon(calls[2])
    results = GetResults(read_ids=[3, 2, 1, 9], values=[b"x", b"", b"y", b"z"], versions=[1, 0, 2, 1])
    results.create_revisions.extend([5, 0, 6, 5])
    results.mod_revisions.extend([5, 0, 7, 5])
    results.leases.extend([0, 0, 8, 0])
    driver.receive(ServerBatch(get_results=results))
    # Each future is a fake that lists the results and errors delivered to it.
    assert [call.future.outcomes for call in calls] == [
        [KeyValue(b"a", b"y", create_revision=6, mod_revision=7, version=2, lease=8)],
        [None],  # version 0 means that the key does not exist
        [],
    ]
    driver.submit(get(), get(), get())
    # Unlike the engine's `take_batch`, the driver's expands the columns to one message per call.
    assert len(driver.take_batch().reads) == 3


def test_put_batch_size_is_limited(driver):
    driver.submit(*(put() for _ in range(PUT_BATCH_MAX + 1)))
    driver.open_stream(requests_max=4096)
    assert take_put_batches(driver) == [(1, PUT_BATCH_MAX), (PUT_BATCH_MAX + 1, 1)]


def test_retried_puts_are_regrouped_around_finished_ones(driver):
    calls = [put() for _ in range(7)]
    driver.submit(*calls)
    driver.open_stream()
    assert take_put_batches(driver) == [(1, 7)]
    driver.ack_put(sequence=3, revision=9)
    driver.engine.abandon(calls[5])
    driver.lose_stream()
    driver.submit(put())
    driver.open_stream()
    assert take_put_batches(driver) == [(1, 2), (4, 2), (7, 2)]


def test_batched_result_gives_each_put_its_revision(driver):
    calls = [put() for _ in range(4)]
    driver.open_and_send(*calls)
    batch = add_put_results(ServerBatch(), sequence=2, revision=10, count=3)
    driver.receive(add_put_results(batch, sequence=1, revision=20))
    assert [call.future.outcome for call in calls] == [PutResult(20), PutResult(10), PutResult(11), PutResult(12)]
