"""A run of plain puts is as if each put had come alone: nobody can tell, but by the time it takes."""

import sqlite3

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kvproto.command_pb2 import Entry, OpenSession, PutBatch
from kvproto.status import Code

from kvstore.state import Limits, PutBatchResult, Rejection, Store
from kvstore.state.schema import Progress, read_progress
from kvstore.state.sessions import PutRevisions
from tests.state.helpers import apply_batches, batch, dump, entry, get, new_store, put, run, txn

LIMITS = Limits(sessions_max=2, responses_per_session_max=5, response_bytes_per_session_max=100)
SEQUENCES_MAX = 2**64 - 1


def run_of(session: int, sequence: int, *puts: tuple[bytes, bytes], unanswered_from: int = 0) -> Entry:
    made = Entry(session=session, sequence=sequence, unanswered_from=unanswered_from)
    made.put_batch.CopyFrom(PutBatch(keys=[key for key, _ in puts], values=[value for _, value in puts]))
    return made


def apart(one: Entry) -> list[Entry]:
    """The same puts, each as an entry."""
    if not one.HasField("put_batch"):
        return [one]
    singles = [
        entry(put(key, value), session=one.session, sequence=one.sequence + place)
        for place, (key, value) in enumerate(zip(one.put_batch.keys, one.put_batch.values, strict=True))
    ]
    singles[0].unanswered_from = one.unanswered_from
    return singles


def revisions(results: list) -> list:
    """Of each request its revision or its refusal: a put may have the sequence of what was no plain put."""
    each = (one for result in results for one in (result.results() if isinstance(result, PutBatchResult) else [result]))
    return [one if isinstance(one, Rejection) else one.header.revision for one in each]


def all_but_the_hash(store: Store) -> tuple[Progress, list[str]]:
    """It covers how the puts came, too."""
    progress = read_progress(store._connection)._replace(state_hash="")
    return progress, [line for line in dump(store) if not line.startswith('INSERT INTO "progress"')]


keys = st.sampled_from((b"a", b"b", b"c", b"c", b"d", b"d", b""))
sessions = st.sampled_from((1, 1, 1, 2, 3))
sequences = st.integers(1, 16)
runs = st.builds(
    lambda session, sequence, puts, unanswered_from: run_of(session, sequence, *puts, unanswered_from=unanswered_from),
    sessions,
    sequences,
    st.lists(st.tuples(keys, st.sampled_from((b"x", b"y"))), min_size=1, max_size=8),
    st.one_of(st.just(0), sequences),
)
others = st.builds(
    lambda command, session, sequence: entry(command, session=session, sequence=sequence),
    st.sampled_from((put(b"a", b"z", prev_kv=True), txn(success=[put(b"b", bytes(40)), get(b"b")]), put(b"d"))),
    sessions,
    sequences,
)
slots = st.lists(st.lists(st.one_of(runs, runs, runs, others), min_size=1, max_size=3), min_size=1, max_size=8)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(slots=slots)
def test_a_run_does_what_its_puts_do_one_by_one(slots):
    """Sent for the first time or again, whole or in part, cut anywhere, below the floor, in sessions that are gone:
    the answers, the rows and what the sessions know are the same; so they are if the process starts anew each time."""
    together, one_by_one = new_store(LIMITS), new_store(LIMITS)
    connection = sqlite3.connect(":memory:")
    apply_batches(Store(connection, LIMITS), batch(entry(OpenSession()), entry(OpenSession())))
    for store in (together, one_by_one):
        apply_batches(store, batch(entry(OpenSession()), entry(OpenSession())))
    for entries in slots:
        answers = revisions(apply_batches(together, batch(*entries)))
        assert answers == revisions(
            apply_batches(one_by_one, batch(*(single for one in entries for single in apart(one))))
        )
        assert answers == revisions(apply_batches(Store(connection, LIMITS), batch(*entries)))
    assert all_but_the_hash(together) == all_but_the_hash(one_by_one)
    assert dump(together) == dump(Store(connection, LIMITS))


def test_a_new_run_gets_neighbouring_revisions():
    store = new_store()
    run(store, OpenSession())
    (answered,) = apply_batches(store, batch(run_of(1, 1, (b"a", b"1"), (b"b", b"2"), (b"a", b"3"))))
    assert answered == PutBatchResult(range(2, 5))
    assert [(kv.value, kv.version) for kv in store.range(get(b"a", b"c")).kvs] == [(b"3", 2), (b"2", 1)]


def test_of_a_run_that_is_sent_again_only_the_rest_is_new():
    store = new_store()
    run(store, OpenSession())
    apply_batches(store, batch(run_of(1, 2, (b"a", b""), (b"b", b""))))
    (answered,) = apply_batches(store, batch(run_of(1, 1, (b"z", b""), (b"a", b""), (b"b", b""), (b"c", b""))))
    assert answered == PutBatchResult([4, 2, 3, 5])


def test_sequences_beyond_the_last_are_refused_and_stop_nobody():
    store = new_store()
    run(store, OpenSession())
    (answered,) = apply_batches(store, batch(run_of(1, SEQUENCES_MAX, (b"a", b""), (b"b", b""))))
    assert [answer.code for answer in answered.results()] == [Code.INVALID_ARGUMENT] * 2
    assert store.revision == 1


def test_an_old_request_that_knows_more_answers_does_not_lower_the_floor():
    """A replica that started anew in between would otherwise count large answers that the others have forgotten."""
    store = new_store(LIMITS)
    large = txn(success=[put(b"b", bytes(40)), get(b"b")])
    run(store, OpenSession())
    apply_batches(
        store, batch(run_of(1, 1, (b"a", b"")), entry(large, session=1, sequence=3), run_of(1, 4, (b"a", b"")))
    )
    apply_batches(store, batch(run_of(1, 1, (b"a", b""), unanswered_from=5)))
    (answered,) = apply_batches(store, batch(run_of(1, 3, (b"a", b""))))
    assert [answer.outcome_unknown for answer in answered.results()] == [True]


def test_a_run_without_a_session_is_applied_as_often_as_it_comes():
    store = new_store()
    asked = batch(run_of(0, 0, (b"a", b""), (b"", b""), (b"b", b"")))
    assert apply_batches(store, asked, asked) == [
        PutBatchResult([2, 0, 3], {1: Rejection(Code.INVALID_ARGUMENT, "etcdserver: key is not provided")}),
        PutBatchResult([4, 0, 5], {1: Rejection(Code.INVALID_ARGUMENT, "etcdserver: key is not provided")}),
    ]


# The kept answers


@pytest.mark.parametrize(
    ("added", "runs"),
    [
        ([(1, 5, 3), (4, 8, 2)], [(1, 5, 5)]),
        ([(1, 5, 3), (4, 9, 2)], [(1, 5, 3), (4, 9, 2)]),
        ([(1, 5, 3), (5, 8, 2)], [(1, 5, 3), (5, 8, 2)]),
        ([(4, 5, 1), (1, 6, 3)], [(1, 6, 3), (4, 5, 1)]),
        ([(1, 2, 1), (4, 5, 1), (2, 3, 2)], [(1, 2, 3), (4, 5, 1)]),
    ],
)
def test_neighbours_in_both_numbers_are_one_run(added, runs):
    answers = PutRevisions()
    for one in added:
        answers.add(*one)
    assert answers._spans == runs
    assert PutRevisions.unpack(answers.pack())._spans == runs


@pytest.mark.parametrize("floor", range(10))
def test_what_is_above_the_floor_is_kept(floor):
    answers = PutRevisions()
    answers.add(2, 20, 3)
    answers.add(6, 40, 2)
    before = {sequence: answers.get(sequence) for sequence in range(10)}
    assert before == {2: 20, 3: 21, 4: 22, 6: 40, 7: 41} | dict.fromkeys((0, 1, 5, 8, 9))
    answers.discard_through(floor)
    assert {n: answers.get(n) for n in range(10)} == {n: r if n > floor else None for n, r in before.items()}
