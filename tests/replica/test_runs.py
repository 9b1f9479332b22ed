"""Runs of puts on their way: whole, or made of neighbours; whoever waits is told what its own requests came to."""

import pytest
from kvproto.command_pb2 import CommandBatch, Entry, PutBatch
from kvproto.etcd.rpc_pb2 import DeleteRangeRequest, PutRequest

from kvstore.paxos.types import NodeId
from kvstore.replica.writes import Overloaded, Submission, WritePipeline, coalesce_puts
from kvstore.sim.workloads.actions import expand_entries
from kvstore.state.results import PutBatchResult, Rejection
from tests.replica.cluster import Cluster, of_session, put


def run_of(session: int, sequence: int, length: int) -> Entry:
    run = PutBatch(keys=[b"k%d" % n for n in range(sequence, sequence + length)], values=[b"v"] * length)
    return Entry(session=session, sequence=sequence, put_batch=run)


def writes(**limits: int) -> WritePipeline:
    made = WritePipeline(
        NodeId(1), 1, resend_s=1.0, **{"pending_max": 20, "entries_max": 8, "bytes_max": 10_000} | limits
    )
    made.attach(1)
    return made


def test_a_run_is_answered_whole_on_the_node_that_was_given_it() -> None:
    cluster = Cluster()
    leader, follower, _ = cluster.ready()
    session = cluster.open_session(follower)
    follower.replica.writes.submit(session, [run_of(session, 1, 5)])
    cluster.settle()
    cluster.run_until(lambda: (session, 1) in follower.answers)
    (answer,) = follower.answers[session, 1]
    assert isinstance(answer, PutBatchResult)
    assert len(answer.revisions) == 5
    assert leader.value("k5") == "v"


def test_a_run_counts_for_all_its_requests() -> None:
    """In what may wait and in what shares a slot; it is never cut, and goes alone where it is larger than a slot."""
    waiting = writes()
    waiting.submit(1, [run_of(1, 1, 5), run_of(1, 6, 4), run_of(1, 10, 10)])
    assert (waiting.queued_count, waiting.capacity) == (19, 1)
    with pytest.raises(Overloaded):
        waiting.submit(1, [run_of(1, 20, 2)])
    batches = [waiting.take_batch() for _ in range(3)]
    assert [proposal.requests for proposal in batches if proposal] == [5, 4, 10]
    assert waiting.queued_count == 0
    assert not waiting.cancel(1, 1), "it was proposed"
    assert waiting.capacity == 20 - 14


@pytest.mark.parametrize("decided", [[(1, 8)], [(1, 3), (4, 5)], [(1, 1), (2, 1), (3, 6)]])
def test_a_run_that_was_cut_differently_elsewhere_answers_for_nobody(decided: list[tuple[int, int]]) -> None:
    """The client sent the same puts through another node before. What it waits for here comes here, and is answered."""
    waiting = writes()
    waiting.submit(1, [run_of(1, 1, 2), run_of(1, 3, 3), run_of(1, 6, 3)])
    foreign = [run_of(1, *one) for one in decided]
    waiting.on_applied(CommandBatch(entries=foreign), [PutBatchResult(range(9, 9 + length)) for _, length in decided])
    assert [answers for _, answers in waiting.take_results()] == []
    proposal = waiting.take_batch()
    assert proposal is not None
    assert proposal.requests == 8
    waiting.on_applied(
        proposal.batch, [PutBatchResult(range(9, 11)), PutBatchResult(range(11, 14)), PutBatchResult(range(14, 17))]
    )
    ((_, answers),) = waiting.take_results()
    assert [sequence for sequence, _ in answers] == [1, 3, 6]


def test_a_run_that_left_twice_into_a_session_that_is_gone_is_in_doubt() -> None:
    waiting = writes()
    waiting.submit(1, [run_of(1, 1, 2)])
    for _ in range(2):
        ((_, batch),) = waiting.take_forwards(0.0)
        waiting.resend(())
    expired = Rejection(code=None, message="", session_expired=True)  # type: ignore[arg-type]
    waiting.on_applied(batch, [PutBatchResult([0, 0], {0: expired, 1: expired})])
    ((_, ((_, answer),)),) = waiting.take_results()
    assert isinstance(answer, PutBatchResult)
    assert all(refusal.outcome_unknown for refusal in answer.rejections.values())


# Neighbours


def test_neighbouring_plain_puts_travel_as_a_run_and_are_answered_one_by_one() -> None:
    cluster = Cluster()
    leader, follower, _ = cluster.ready()
    before = leader.store.revision
    tickets = [follower.replica.write(put(f"k{number}")) for number in range(5)]
    cluster.settle()
    assert [follower.results[ticket].header.revision for ticket in tickets] == [*range(before + 1, before + 6)]


def test_only_neighbours_are_joined() -> None:
    """Those that ask for more than to be done, of other sessions, out of order or with news of answers stay apart."""
    told = of_session(1, 6, "f")
    told.unanswered_from = 4
    entries = [
        Entry(put=PutRequest(key=b"0")),
        of_session(1, 1, "a"),
        of_session(1, 2, "b"),
        of_session(2, 3, "c"),
        of_session(1, 4, "d"),
        of_session(1, 5, "e"),
        told,
        of_session(1, 7, "g"),
        Entry(session=1, sequence=8, put=PutRequest(key=b"h", prev_kv=True)),
        Entry(session=1, sequence=9, put=PutRequest(key=b"i", lease=7)),
        Entry(session=1, sequence=10, delete_range=DeleteRangeRequest(key=b"j")),
        run_of(1, 11, 2),
        of_session(1, 13, "l"),
        of_session(1, 15, "m"),
        of_session(1, 14, "n"),
    ]
    made = list(coalesce_puts(map(Submission.of, entries)))
    lengths = [len(entry.put_batch.keys) for entry in made]
    assert lengths == [0, 2, 0, 2, 2, 0, 0, 0, 2, 0, 0, 0]
    assert made[4].unanswered_from == 4
    assert list(expand_entries(made)) == list(expand_entries(entries))
