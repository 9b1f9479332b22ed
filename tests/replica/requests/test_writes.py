"""The write tracker: batching, put batches, resending and queue limits.

A `Forward` carries a follower's writes to the leader. `cancel` returns whether a write is certain never to be proposed.
`put` writes an empty value by default.

A *batch* is the entries that are proposed in one slot. A *put batch* is a single entry that holds several puts.
"""

import pytest
from kvproto.command_pb2 import CommandBatch, Entry, PutBatch
from kvsim.actions import expand_put_batches

from kvstore.paxos.types import NodeId
from kvstore.replica.config import Overloaded
from kvstore.replica.messages import Forward, ForwardRejected
from kvstore.replica.requests.write_queue import ProposedBatch, ReceivedForward
from kvstore.replica.requests.writes import WriteTracker
from kvstore.replica.steps import SessionReady
from kvstore.state.results import PutBatchResult, RetrySessionOpened
from tests.replica.cluster import (
    REQUEST_TO_LEADER_RETRY_S,
    Cluster,
    proposed_batches,
    put,
    replica_config,
    session_put,
)

SESSION = 1
PUT_BYTES = session_put(1, 1, "k00", "x" * 50).ByteSize()


def make_tracker(**limits: int) -> WriteTracker:
    """Return a tracker that accepts the writes of session 1."""
    tracker = WriteTracker(replica_config(**limits), window=4096)
    tracker.attach(SESSION)
    return tracker


def local_puts(*sequences: int, value: str = "x" * 50) -> list[Entry]:
    """Return puts of equal size in session 1."""
    return [session_put(1, sequence, f"k{sequence:02}", value) for sequence in sequences]


def make_forward(sender: int, *sequences: int, number: int = 1) -> ReceivedForward:
    """Return a forward from node `sender` with one put per sequence number, in a session with the sender's id.

    `number` identifies the forward among those of its sender.
    """
    entries = [session_put(sender, sequence, f"f{sequence:02}", "x" * 50) for sequence in sequences]
    return ReceivedForward(NodeId(sender), number, CommandBatch(entries=entries))


def take_batches(tracker: WriteTracker) -> list[ProposedBatch]:
    proposals = []
    while (proposal := tracker.queue.take(0.0)) is not None:
        proposals.append(proposal)
    return proposals


def take_forwards(tracker: WriteTracker, now: float) -> list[tuple[int, CommandBatch]]:
    return [(tracker.forwards.track(taken.local, now), taken.batch) for taken in take_batches(tracker)]


def take_batch_sizes(tracker: WriteTracker) -> list[int]:
    return [proposal.request_count for proposal in take_batches(tracker)]


# Batches


@pytest.mark.parametrize(("count", "sizes"), [(3, [3]), (4, [4]), (5, [4, 1]), (8, [4, 4]), (9, [4, 4, 1])])
def test_batch_request_limit(count: int, sizes: list[int]) -> None:
    together, apart = make_tracker(batch_requests_max=4), make_tracker(batch_requests_max=4)
    together.submit(SESSION, local_puts(*range(1, count + 1)))
    for sequence in range(1, count + 1):
        apart.submit(SESSION, local_puts(sequence))
    assert take_batch_sizes(together) == take_batch_sizes(apart) == sizes


@pytest.mark.parametrize(("spare", "sizes"), [(-1, [1, 1, 1]), (0, [2, 1]), (1, [2, 1])])
def test_batch_byte_limit(spare: int, sizes: list[int]) -> None:
    tracker = make_tracker(batch_bytes_max=2 * PUT_BYTES + spare)
    tracker.submit(SESSION, local_puts(1, 2, 3))
    assert take_batch_sizes(tracker) == sizes


def test_oversized_entry_gets_its_own_slot() -> None:
    tracker = make_tracker(batch_bytes_max=PUT_BYTES)
    tracker.submit(SESSION, [*local_puts(1), *local_puts(2, value="y" * 500), *local_puts(3, value="z")])
    assert take_batch_sizes(tracker) == [1, 1, 1]


@pytest.mark.parametrize(("count", "sizes"), [(1, [4]), (2, [4, 1])])
def test_forwarded_and_local_entries_share_a_slot(count: int, sizes: list[int]) -> None:
    tracker = make_tracker(batch_requests_max=4)
    assert tracker.try_queue_forward(make_forward(2, 1, 2))
    assert tracker.try_queue_forward(make_forward(3, 1))
    tracker.submit(SESSION, local_puts(*range(1, count + 1)))
    assert take_batch_sizes(tracker) == sizes


@pytest.mark.parametrize(
    "limit", [{"batch_requests_max": 3}, {"batch_bytes_max": make_forward(2, 1, 2).size_bytes + 1}]
)
def test_forward_is_never_split(limit: dict[str, int]) -> None:
    tracker = make_tracker(**limit)
    assert tracker.try_queue_forward(make_forward(2, 1, 2))
    assert tracker.try_queue_forward(make_forward(3, 1, 2))
    assert take_batch_sizes(tracker) == [2, 2]


def test_local_and_forwarded_entries_go_in_order_of_arrival() -> None:
    tracker = make_tracker(batch_requests_max=2)
    for number in range(3):
        assert tracker.try_queue_forward(make_forward(2, 2 * number + 1, 2 * number + 2, number=number))
        tracker.submit(SESSION, local_puts(2 * number + 1, 2 * number + 2))
    proposals = take_batches(tracker)
    assert [p.batch.entries[0].session for p in proposals] == [2, 1, 2, 1, 2, 1]
    assert [(len(p.local), bool(p.forwarded_by)) for p in proposals] == [(0, True), (2, False)] * 3


def test_equal_batches_get_different_origins(cluster: Cluster) -> None:
    """The origin is the node, the count of its starts (incarnation) and a counter."""
    leader, *_ = cluster.elect()
    for _ in range(3):
        leader.replica.writes.submit_without_deduplication(put("k"))
        cluster.run_until_idle()
    origins = [batch.origin for batch in proposed_batches(cluster)]
    assert [(o.acceptor_id, o.incarnation, o.batch_number) for o in origins] == [
        (leader.node_id, 1, n) for n in (1, 2, 3)
    ]


@pytest.mark.parametrize(("count", "sizes"), [(4, [4]), (5, [4, 1]), (8, [4, 4])])
def test_forwards_respect_batch_limits(count: int, sizes: list[int]) -> None:
    tracker = make_tracker(batch_requests_max=4)
    tracker.submit(SESSION, local_puts(*range(1, count + 1)))
    forwards = take_forwards(tracker, now=0.0)
    assert [len(list(expand_put_batches(batch.entries))) for _, batch in forwards] == sizes
    assert len({number for number, _ in forwards}) == len(sizes)
    assert tracker.queue.request_count == 0


def test_concurrent_writes_share_a_slot(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect_and_put_via_each_member()
    before = leader.store.applied_end
    request_ids = [leader.replica.writes.add(put(f"a{number}")) for number in range(20)]
    cluster.run_until_idle()
    assert leader.store.applied_end == before + 1
    assert set(request_ids) <= set(leader.results)
    cluster.run_until(cluster.converged)
    assert follower.value("a7") == other.value("a7") == ""


def test_busy_leader_waits_until_queue_matches_requests_in_flight() -> None:
    """The leader proposes a batch that is not full only once as many writes are queued as are in flight."""
    cluster = Cluster(3)
    node, *_ = cluster.elect_and_put_via_each_member()
    for number in range(8):
        node.replica.writes.add(put(f"a{number}"))

    def slots_proposed() -> int:
        capacity = node.replica.status().proposal_capacity
        cluster.run_loop_iteration(node.node_id)  # its messages are not delivered yet
        return capacity - node.replica.status().proposal_capacity

    assert slots_proposed() == 1
    for number in range(7):
        node.replica.writes.add(put(f"b{number}"))
        assert slots_proposed() == 0
    assert node.replica.next_deadline() > cluster.now
    node.replica.writes.add(put("b7"))
    assert slots_proposed() == 1
    node.replica.writes.add(put("c"))
    assert slots_proposed() == 0, "sixteen are in flight now"
    before = node.store.applied_end
    cluster.run_until_idle()
    assert node.store.applied_end == before + 3
    assert len(node.results) == 1 + 8 + 8 + 1  # the initial put, then the keys a, b and c


def test_full_batch_is_proposed_immediately() -> None:
    cluster = Cluster(1, batch_requests_max=4)
    (node,) = cluster.elect_and_put_via_each_member()
    cluster.stall_disk(node.node_id)
    for number in range(6):
        node.replica.writes.add(put(f"a{number}"))
    cluster.run_loop_iteration(1)
    assert [proposal.request_count for proposal in node.replica._proposals.in_flight.values()] == [4]
    for number in range(2):
        node.replica.writes.add(put(f"b{number}"))
    cluster.run_loop_iteration(1)
    assert [proposal.request_count for proposal in node.replica._proposals.in_flight.values()] == [4, 4]


def test_follower_batches_forwards_without_a_timer(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    forwards = len(cluster.sent_messages(Forward))
    cluster.hold_if = lambda packet: isinstance(packet.message, Forward)
    for number in range(8):
        follower.replica.writes.add(put(f"a{number}"))
    cluster.run_until_idle()
    for number in range(3):
        follower.replica.writes.add(put(f"b{number}"))
    cluster.run_until_idle()
    assert len(cluster.sent_messages(Forward)) == forwards + 1
    cluster.release_held_messages()
    cluster.run_until_idle()
    assert len(cluster.sent_messages(Forward)) == forwards + 2
    assert follower.value("b2") == leader.value("b2") == ""
    assert follower.pending_writes == 0


# Limits


def test_sessionless_writes_are_bounded() -> None:
    cluster = Cluster(1, sessionless_writes_max=3)
    (node,) = cluster.elect_and_put_via_each_member()
    for number in range(3):
        node.replica.writes.add(put(f"k{number}"))
    with pytest.raises(Overloaded):
        node.replica.writes.add(put("k3"))
    cluster.run_until_idle()
    node.replica.writes.add(put("k4"))
    cluster.run_until_idle()
    assert node.value("k3") is None
    assert node.value("k4") == ""


@pytest.mark.parametrize(("count", "fits"), [(2, True), (3, True), (4, False)])
def test_session_writes_are_bounded(count: int, fits: bool) -> None:
    tracker = make_tracker(pending_requests_max=5)
    tracker.submit(SESSION, local_puts(1, 2))
    if fits:
        tracker.submit(SESSION, local_puts(*range(3, 3 + count)))
    else:
        with pytest.raises(Overloaded):
            tracker.submit(SESSION, local_puts(*range(3, 3 + count)))
    assert tracker.queue.request_count == 2 + (count if fits else 0)
    assert tracker.pending_count == tracker.queue.request_count


def test_sessionless_write_waits_for_capacity() -> None:
    cluster = Cluster(pending_requests_max=4)
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    session = cluster.open_session(leader)
    cluster.hold_if = lambda packet: packet.to == leader.node_id
    leader.replica.writes.submit(session, [session_put(session, n, f"s{n}") for n in range(1, 5)])
    request_id = leader.replica.writes.add(put("k", "v"))
    cluster.run_until_idle()
    assert request_id not in leader.results
    cluster.release_held_messages()
    cluster.run_until_idle()
    assert request_id in leader.results
    assert leader.value("s4") == ""
    cluster.run_until(cluster.converged)
    assert follower.value("k") == "v"


def test_overloaded_leader_rejects_forward_and_follower_retries() -> None:
    cluster = Cluster(pending_requests_max=4)
    leader, follower, other = cluster.elect_and_put_via_each_member()
    for member, count in ((follower, 3), (other, 2)):
        for number in range(count):
            member.replica.writes.add(put(f"{member.node_id}-{number}"))
        cluster.run_loop_iteration(member.node_id)
    while any(isinstance(packet.message, Forward) for packet in cluster.in_flight):
        cluster.deliver()
    started_at = cluster.now
    cluster.run_until_idle()
    (reply,) = cluster.sent_messages(ForwardRejected)
    assert (reply.sender, reply.to) == (leader.node_id, other.node_id)
    assert follower.value(f"{follower.node_id}-2") == ""
    assert leader.value(f"{other.node_id}-0") is None
    cluster.run_until(lambda: other.value(f"{other.node_id}-1") == "")
    assert cluster.now - started_at >= REQUEST_TO_LEADER_RETRY_S
    assert leader.times_put(f"{other.node_id}-0") == 1


def test_oversized_forward_fits_an_empty_queue() -> None:
    """`OpenRetrySession` entries do not count against the follower's limit, so a forward can exceed the leader's."""
    tracker = make_tracker(pending_requests_max=2)
    assert tracker.try_queue_forward(make_forward(2, 1, 2, 3))
    assert not tracker.try_queue_forward(make_forward(2, 4))
    assert take_batch_sizes(tracker) == [3]
    assert tracker.try_queue_forward(make_forward(2, 4))


@pytest.mark.slow
def test_cancelled_requests_do_not_accumulate_without_leader(cluster: Cluster) -> None:
    cluster.crash(2)
    cluster.crash(3)
    replica = cluster[1].replica
    cluster.run(1.0)
    assert replica.leader is None
    for number in range(20_000):
        assert replica.writes.cancel(replica.writes.add(put(f"k{number}")))
        replica.cancel_read(replica.read())
    for number in range(1_000):
        replica.writes.attach(7)
        replica.writes.submit(7, [session_put(7, sequence, f"k{number}") for sequence in range(1, 11)])
        replica.writes.detach(7)  # cancels the pending writes of session 7
    assert cluster[1].pending_writes == 0
    # The queue is purged once it holds about a thousand cancelled requests.
    assert not replica.writes._unnumbered
    assert replica.writes.queue.request_count < 2_000
    assert not replica._reads.needs_attempt


def test_cancelled_resends_do_not_accumulate() -> None:
    tracker = make_tracker(pending_requests_max=10)
    for sequence in range(1, 10_000):
        tracker.submit(SESSION, local_puts(sequence))
        take_forwards(tracker, now=0.0)
        tracker.resend(proposals=())  # also requeues the forwards in flight
        tracker.detach(SESSION)
        tracker.attach(SESSION)
    assert tracker.queue.request_count < 2_000
    assert not tracker.forwards.unanswered


def test_only_a_write_that_was_never_sent_can_be_withdrawn() -> None:
    tracker = make_tracker()
    tracker.submit(SESSION, local_puts(1, 2))
    take_forwards(tracker, now=0.0)
    tracker.resend(proposals=())
    tracker.submit(SESSION, local_puts(2, 3))  # the client repeats a write

    assert [tracker.withdraw(SESSION, sequence) for sequence in (1, 2, 3, 4)] == [False, False, True, False]
    assert [entry.sequence for _, batch in take_forwards(tracker, now=1.0) for entry in batch.entries] == [1, 2]


def test_open_session_is_resent_until_applied() -> None:
    tracker = make_tracker()
    request_id = tracker.open_session()
    ((forward_number, batch),) = take_forwards(tracker, now=0.0)
    assert not tracker.responses
    tracker.forwards.retry(forward_number)
    ((_, resent),) = take_forwards(tracker, now=5.0)
    assert list(resent.entries) == list(batch.entries)
    assert not tracker.responses
    assert tracker.forwards.next_retry_at(timeout_s=1.0) == 6.0
    tracker.forwards.retry_overdue(5.9, timeout_s=1.0)
    assert tracker.queue.request_count == 0
    tracker.forwards.retry_overdue(6.0, timeout_s=1.0)
    assert tracker.queue.request_count == 1
    tracker.on_applied(resent, [RetrySessionOpened(33)])
    tracker.on_applied(resent, [RetrySessionOpened(34)])
    assert tracker.responses == [SessionReady(request_id, 33)], "the duplicate's session is not reported"
    assert take_forwards(tracker, now=7.0) == []


# Put batches


def put_batch_entry(session: int, sequence: int, length: int) -> Entry:
    puts = PutBatch(keys=[b"k%d" % n for n in range(sequence, sequence + length)], values=[b"v"] * length)
    return Entry(session=session, sequence=sequence, put_batch=puts)


def test_put_batch_gets_one_result(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    session = cluster.open_session(follower)
    follower.replica.writes.submit(session, [put_batch_entry(session, sequence=1, length=5)])
    cluster.run_until_idle()
    cluster.run_until(lambda: (session, 1) in follower.session_results)
    (result,) = follower.session_results[session, 1]
    assert isinstance(result, PutBatchResult)
    assert len(result.revisions) == 5
    assert leader.value("k5") == "v"


def test_limits_count_each_put_of_a_batch() -> None:
    tracker = make_tracker(pending_requests_max=20, batch_requests_max=8)
    tracker.submit(
        SESSION,
        [
            put_batch_entry(SESSION, sequence=1, length=5),
            put_batch_entry(SESSION, sequence=6, length=4),
            put_batch_entry(SESSION, sequence=10, length=10),
        ],
    )
    assert (tracker.queue.request_count, tracker.pending_count) == (19, 19)
    with pytest.raises(Overloaded):
        tracker.submit(SESSION, [put_batch_entry(SESSION, sequence=20, length=2)])
    batches = [tracker.queue.take(0.0) for _ in range(3)]
    assert [proposal.request_count for proposal in batches if proposal] == [5, 4, 10]
    assert tracker.queue.request_count == 0
    tracker.on_applied(batches[0].batch, [PutBatchResult(range(2, 7))])
    assert tracker.pending_count == 4 + 10


@pytest.mark.parametrize("decided", [[(1, 8)], [(1, 3), (4, 5)], [(1, 1), (2, 1), (3, 6)]])
def test_differently_batched_copy_does_not_complete_put_batch(decided: list[tuple[int, int]]) -> None:
    """The client sent the same puts through another node earlier. `decided` has each copy's (sequence, length)."""
    tracker = make_tracker()
    tracker.submit(
        SESSION,
        [
            put_batch_entry(SESSION, sequence=1, length=2),
            put_batch_entry(SESSION, sequence=3, length=3),
            put_batch_entry(SESSION, sequence=6, length=3),
        ],
    )
    copies = [put_batch_entry(SESSION, *span) for span in decided]
    tracker.on_applied(CommandBatch(entries=copies), [PutBatchResult(range(9, 9 + length)) for _, length in decided])
    assert not tracker.responses
    proposal = tracker.queue.take(0.0)
    assert proposal is not None
    assert proposal.request_count == 8
    tracker.on_applied(
        proposal.batch, [PutBatchResult(range(9, 11)), PutBatchResult(range(11, 14)), PutBatchResult(range(14, 17))]
    )
    (response,) = tracker.responses
    assert [sequence for sequence, _ in response.results] == [1, 3, 6]


@pytest.mark.parametrize("sign", ["log_queue.LogQueue.is_full", "disk_scheduler.DiskScheduler.is_collection_owed"])
def test_leader_proposes_no_write_while_its_storage_is_behind(
    cluster: Cluster, sign: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, *_ = cluster.elect_and_put_via_each_member()
    monkeypatch.setattr(f"kvstore.replica.storage.{sign}", True)
    write = leader.replica.writes.add(put("k"))
    cluster.run_loop_iteration(leader.node_id)
    assert not write.attempts


def test_write_that_waits_for_the_log_lets_the_loop_sleep(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, *_ = cluster.elect_and_put_via_each_member()
    monkeypatch.setattr("kvstore.replica.storage.log_queue.LogQueue.is_full", True)
    write = leader.replica.writes.add(put("k"))
    cluster.run_loop_iteration(leader.node_id)
    assert not write.attempts
    assert leader.replica.next_deadline() > cluster.now


def test_next_batch_waits_as_long_as_the_quota_asks(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, *_ = cluster.elect_and_put_via_each_member()
    monkeypatch.setattr("kvstore.replica.storage.quota.Quota.delay_after_s", lambda *_: 0.5)
    started_at = cluster.now
    for key in ("k", "l"):
        cluster.write(leader, put(key))
    assert cluster.now - started_at == pytest.approx(0.5, abs=0.1)


def test_leader_whose_queued_writes_were_all_cancelled_proposes_nothing(cluster: Cluster) -> None:
    leader, *_ = cluster.elect_and_put_via_each_member()
    assert leader.replica.writes.cancel(leader.replica.writes.add(put("k")))
    cluster.run_until_idle()
    assert leader.value("k") is None


def test_lease_renewal_waits_for_a_free_slot() -> None:
    cluster = Cluster(paxos={"inflight_slots_max": 1})
    leader, *_ = cluster.elect_and_put_via_each_member()
    leader.replica.writes.add(put("k"))
    cluster.run_loop_iteration(leader.node_id)
    request_id = leader.replica.keep_alive([7])
    cluster.run_loop_iteration(leader.node_id)
    assert leader.replica.next_deadline() > cluster.now
    cluster.run_until(lambda: request_id in leader.lease_ttls)
