"""Plain puts travel in runs, of neighbouring sequences; what they are told does not show it."""

from kvclient._session.pending import PUT_BATCH_MAX
from kvclient.results import KeyValue, PutResult
from kvproto.session_pb2 import GetResults, ServerBatch

from tests.client.session.calls import delete, get, put
from tests.client.session.runs import add_puts


def runs_in(driven) -> list[tuple[int, int]]:
    """(first sequence, how many) of each entry; other writes count as 0."""
    batch = driven.engine.take_batch(driven.now)
    return [(entry.sequence, len(entry.put_batch.keys)) for entry in batch.entries]


def test_neighbouring_puts_share_an_entry(driven):
    """Reads do not part them; other writes do, and keep their place."""
    driven.submit(put("a", "1"), get(), put("b", "2"), delete(), put("c", "3"))
    driven.open()
    batch = driven.engine.take_batch(driven.now)
    assert [(e.sequence, list(e.put_batch.keys), list(e.put_batch.values)) for e in batch.entries] == [
        (1, [b"a", b"b"], [b"1", b"2"]),
        (3, [], []),
        (4, [b"c"], [b"3"]),
    ]


def test_gets_share_two_columns_and_so_do_their_answers(driven):
    """Whoever gave up meanwhile gets none, and gives his room back; numbers that nobody has asked under are nothing."""
    calls = [get("a"), get("b"), get("c")]
    driven.submit(*calls)
    driven.open(requests_max=3)
    batch = driven.engine.take_batch(driven.now)
    assert (list(batch.gets.numbers), list(batch.gets.keys)) == ([1, 2, 3], [b"a", b"b", b"c"])
    driven.engine.abandon(calls[2])
    found = GetResults(numbers=[3, 2, 1, 9], values=[b"x", b"", b"y", b"z"], versions=[1, 0, 2, 1])
    found.create_revisions.extend([5, 0, 6, 5])
    found.mod_revisions.extend([5, 0, 7, 5])
    found.leases.extend([0, 0, 8, 0])
    driven.receive(ServerBatch(get_results=found))
    assert [call.future.all for call in calls] == [[KeyValue(b"a", b"y", 6, 7, 2, 8)], [None], []]
    driven.submit(get(), get(), get())
    assert len(driven.take().reads) == 3


def test_a_run_has_a_limit(driven):
    driven.submit(*(put() for _ in range(PUT_BATCH_MAX + 1)))
    driven.open(requests_max=4096)
    assert runs_in(driven) == [(1, PUT_BATCH_MAX), (PUT_BATCH_MAX + 1, 1)]


def test_what_is_sent_again_is_cut_anew(driven):
    """Around those that were answered or given up meanwhile, and together with what has come."""
    calls = [put() for _ in range(7)]
    driven.submit(*calls)
    driven.open()
    assert runs_in(driven) == [(1, 7)]
    driven.answer_puts(_3=9)
    driven.engine.abandon(calls[5])
    driven.lose()
    driven.submit(put())
    driven.open()
    assert runs_in(driven) == [(1, 2), (4, 2), (7, 2)]


def test_an_answer_in_a_run_is_that_of_each_put(driven):
    calls = [put() for _ in range(4)]
    driven.submit(*calls)
    driven.open()
    driven.take()
    driven.receive(add_puts(add_puts(ServerBatch(), 2, 10, 3), 1, 20))
    assert [call.future.one for call in calls] == [PutResult(20), PutResult(10), PutResult(11), PutResult(12)]
