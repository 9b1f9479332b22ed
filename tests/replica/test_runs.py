"""Runs of puts on their way: whole, or made of neighbours; whoever waits is told what its own requests came to."""

import pytest
from kvproto.command_pb2 import CommandBatch, Entry, PutBatch
from kvproto.etcd.rpc_pb2 import DeleteRangeRequest, PutRequest

from kvstore.replica.writes import Overloaded, Submission, coalesce_puts
from kvstore.sim.workloads.actions import expand_entries
from kvstore.state.results import PutBatchResult
from tests.replica.cluster import Cluster, put, session_put

# Put batches


def put_batch_entry(session: int, sequence: int, length: int) -> Entry:
    puts = PutBatch(keys=[b"k%d" % n for n in range(sequence, sequence + length)], values=[b"v"] * length)
    return Entry(session=session, sequence=sequence, put_batch=puts)


def test_put_batch_gets_one_result(cluster: Cluster) -> None:
    leader, follower, _ = cluster.ready()
    session = cluster.open_session(follower)
    follower.replica.writes.submit(session, [put_batch_entry(session, 1, 5)])
    cluster.settle()
    cluster.run_until(lambda: (session, 1) in follower.session_results)
    (result,) = follower.session_results[session, 1]
    assert isinstance(result, PutBatchResult)
    assert len(result.revisions) == 5
    assert leader.value("k5") == "v"


def test_limits_count_each_put_of_a_batch() -> None:
    pipeline = make_pipeline(pending_max=20, entries_max=8)
    pipeline.submit(1, [put_batch_entry(1, 1, 5), put_batch_entry(1, 6, 4), put_batch_entry(1, 10, 10)])
    assert (pipeline.queued_count, pipeline.capacity) == (19, 1)
    with pytest.raises(Overloaded):
        pipeline.submit(1, [put_batch_entry(1, 20, 2)])
    batches = [pipeline.take_batch() for _ in range(3)]
    assert [proposal.requests for proposal in batches if proposal] == [5, 4, 10]
    assert pipeline.queued_count == 0
    assert not pipeline.cancel(1, 1), "it was proposed"
    assert pipeline.capacity == 20 - 14


@pytest.mark.parametrize("decided", [[(1, 8)], [(1, 3), (4, 5)], [(1, 1), (2, 1), (3, 6)]])
def test_differently_batched_copy_does_not_complete_put_batch(decided: list[tuple[int, int]]) -> None:
    """The client sent the same puts through another node earlier."""
    pipeline = make_pipeline()
    pipeline.submit(1, [put_batch_entry(1, 1, 2), put_batch_entry(1, 3, 3), put_batch_entry(1, 6, 3)])
    copies = [put_batch_entry(1, *span) for span in decided]
    pipeline.on_applied(CommandBatch(entries=copies), [PutBatchResult(range(9, 9 + length)) for _, length in decided])
    assert [results for _, results in pipeline.take_results()] == []
    proposal = pipeline.take_batch()
    assert proposal is not None
    assert proposal.requests == 8
    pipeline.on_applied(
        proposal.batch, [PutBatchResult(range(9, 11)), PutBatchResult(range(11, 14)), PutBatchResult(range(14, 17))]
    )
    ((_, results),) = pipeline.take_results()
    assert [sequence for sequence, _ in results] == [1, 3, 6]


def test_coalesced_puts_get_individual_results(cluster: Cluster) -> None:
    leader, follower, _ = cluster.ready()
    before = leader.store.revision
    request_ids = [follower.replica.write(put(f"k{number}")) for number in range(5)]
    cluster.settle()
    assert [follower.results[request_id].header.revision for request_id in request_ids] == [
        *range(before + 1, before + 6)
    ]


def test_only_consecutive_plain_puts_of_a_session_are_coalesced() -> None:
    with_ack = session_put(1, 6, "f")
    with_ack.unanswered_from = 4
    entries = [
        Entry(put=PutRequest(key=b"0")),
        session_put(1, 1, "a"),
        session_put(1, 2, "b"),
        session_put(2, 3, "c"),
        session_put(1, 4, "d"),
        session_put(1, 5, "e"),
        with_ack,
        session_put(1, 7, "g"),
        Entry(session=1, sequence=8, put=PutRequest(key=b"h", prev_kv=True)),
        Entry(session=1, sequence=9, put=PutRequest(key=b"i", lease=7)),
        Entry(session=1, sequence=10, delete_range=DeleteRangeRequest(key=b"j")),
        put_batch_entry(1, 11, 2),
        session_put(1, 13, "l"),
        session_put(1, 15, "m"),
        session_put(1, 14, "n"),
    ]
    coalesced = list(coalesce_puts(map(Submission.of, entries)))
    lengths = [len(entry.put_batch.keys) for entry in coalesced]
    assert lengths == [0, 2, 0, 2, 2, 0, 0, 0, 2, 0, 0, 0]
    assert coalesced[4].unanswered_from == 4
    assert list(expand_entries(coalesced)) == list(expand_entries(entries))
