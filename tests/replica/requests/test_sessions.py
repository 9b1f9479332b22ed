"""Client sessions on a replica: attachment, deduplication and expiry.

A retry session is *attached* to the node that serves its client. Each node also opens a *node session* of its own, for
the writes of clients that have no session. A follower sends writes to the leader in `Forward` messages (*forwards*).
"""

import pytest
from kvproto.command_pb2 import CommandBatch
from kvproto.etcd.rpc_pb2 import PutResponse
from kvsim.actions import expand_put_batches

from kvstore.replica.messages import Forward
from kvstore.replica.requests.writes import WriteTracker
from kvstore.replica.steps import Respond, SessionResults
from kvstore.state.results import Rejection
from tests.replica.cluster import Cluster, Member, put, replica_config, session_put, times_proposed
from tests.replica.requests.test_writes import take_forwards

SESSION = 5


def submit(member: Member, session: int, *sequences: int, value: str = "") -> None:
    """Submit one put for each sequence number n, with the key "s<n>"."""
    member.replica.writes.submit(session, [session_put(session, n, f"s{n}", value) for n in sequences])


def revision(member: Member, session: int, sequence: int) -> int:
    (result,) = member.session_results[session, sequence]
    assert isinstance(result, PutResponse)
    return result.header.revision


@pytest.mark.parametrize("index", [0, 1], ids=["leader", "follower"])
def test_results_are_delivered_together_on_the_attached_node(cluster: Cluster, index: int) -> None:
    members = cluster.elect()
    member, other = members[index], members[1 - index]
    session = cluster.open_session(member)
    submit(member, session, 1, 2, 3)
    cluster.run_until_idle()
    assert [revision(member, session, n) for n in (1, 2, 3)] == [2, 3, 4]
    assert other.session_results == other.opened_sessions == {}
    # Each `Respond` step is a list of client responses that the replica asked its node to deliver.
    responses = [r for step in member.steps(Respond) for r in step.responses]
    (batch,) = [response for response in responses if isinstance(response, SessionResults)]
    assert [sequence for sequence, _ in batch.results] == [1, 2, 3]


def test_session_ids_are_unique(cluster: Cluster) -> None:
    members = cluster.elect()
    requests = [(member, member.replica.writes.open_session()) for member in members for _ in range(2)]
    cluster.run_until(lambda: all(number in member.opened_sessions for member, number in requests))
    assert sorted(member.opened_sessions[number] for member, number in requests) == [1, 2, 3, 4, 5, 6]


def test_duplicate_through_two_nodes_is_applied_once(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect()
    session = cluster.open_session(leader)
    follower.replica.writes.attach(session)
    cluster.run_until(cluster.converged)
    submit(leader, session, 1, value="v")
    submit(follower, session, 1, value="v")
    cluster.run_until_idle()
    cluster.run_until(cluster.converged)
    assert revision(leader, session, 1) == revision(follower, session, 1) == 2
    assert other.times_put("s1") == 1
    submit(follower, session, 1, value="v")
    cluster.run_until_idle()
    assert [r.header.revision for r in follower.session_results[session, 1] if isinstance(r, PutResponse)] == [2, 2]
    assert other.times_put("s1") == 1


def test_detach_drops_results_and_unsent_writes(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect()
    session = cluster.open_session(follower)
    submit(follower, session, 1)
    cluster.run_loop_iteration(follower.node_id)
    submit(follower, session, 2)
    follower.replica.writes.detach(session)
    follower.replica.writes.detach(session)
    cluster.run_until_idle()
    assert follower.session_results == {}
    assert leader.value("s1") == ""
    assert leader.value("s2") is None
    assert follower.pending_writes == 0


def test_resubmission_after_reattach_is_applied_once(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect()
    session = cluster.open_session(follower)
    cluster.hold_if = lambda packet: isinstance(packet.message, Forward)
    submit(follower, session, 1, 2)
    cluster.run_until_idle()
    follower.replica.writes.detach(session)
    follower.replica.writes.attach(session)
    submit(follower, session, 1, 2, 3)
    cluster.run_until_idle()
    cluster.release_held_messages()
    cluster.run_until_idle()
    assert [revision(follower, session, n) for n in (1, 2, 3)] == [2, 3, 4]
    assert times_proposed(cluster, "s1") == 2
    assert [leader.times_put(f"s{n}") for n in (1, 2, 3)] == [1, 1, 1]
    assert follower.pending_writes == 0


def test_deduplication_survives_failover_and_full_restart(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect()
    session = cluster.open_session(follower)
    submit(follower, session, 1)
    cluster.run_until_idle()
    first = revision(follower, session, 1)
    cluster.crash(leader.node_id)
    submit(follower, session, 2)
    cluster.run_until(lambda: (session, 2) in follower.session_results)
    cluster.start(leader.node_id)
    cluster.run_until(cluster.converged)
    for member in (leader, follower, other):
        cluster.crash(member.node_id)
    for member in (leader, follower, other):
        cluster.start(member.node_id)
    cluster.elect()
    other.replica.writes.attach(session)
    submit(other, session, 1, 2, 3)
    cluster.run_until(lambda: (session, 3) in other.session_results)
    assert revision(other, session, 1) == first
    cluster.run_until(cluster.converged)
    assert [other.times_put(f"s{n}") for n in (1, 2, 3)] == [1, 1, 1]


def test_retry_of_acknowledged_sequence_has_unknown_outcome(cluster: Cluster) -> None:
    leader, *_ = cluster.elect()
    session = cluster.open_session(leader)
    submit(leader, session, 1, 2)
    cluster.run_until_idle()
    entry = session_put(session, 3, "s3")
    entry.acknowledged_below = 3  # The client has the responses to 1 and 2, so the replicas may discard them.
    leader.replica.writes.submit(session, [entry])
    cluster.run_until_idle()
    submit(leader, session, 2)
    cluster.run_until_idle()
    _, retry = leader.session_results[session, 2]
    assert isinstance(retry, Rejection)
    assert retry.outcome_unknown
    assert not retry.session_expired
    assert leader.times_put("s2") == 1


def test_unknown_session_is_rejected(cluster: Cluster) -> None:
    leader, *_ = cluster.elect()
    leader.replica.writes.attach(99)
    submit(leader, 99, 1)
    cluster.run_until_idle()
    ((rejection,),) = leader.session_results.values()
    assert isinstance(rejection, Rejection)
    assert (rejection.session_expired, rejection.outcome_unknown) == (True, False)
    assert leader.value("s1") is None


@pytest.mark.parametrize("resent", [False, True])
def test_expired_session_makes_outcome_unknown_only_if_resent(resent: bool) -> None:
    tracker = WriteTracker(replica_config(pending_requests_max=9, batch_requests_max=9), window=99)
    tracker.attach(SESSION)
    tracker.submit(SESSION, [session_put(SESSION, 1, "k")])
    ((_, batch),) = take_forwards(tracker, now=0.0)
    if resent:
        # `resend` requeues all unanswered forwards, plus the given batches that this node proposed as leader.
        tracker.resend(proposals=())
        ((_, batch),) = take_forwards(tracker, now=0.0)
    tracker.on_applied(CommandBatch(entries=batch.entries), [Rejection(code=None, message="", session_expired=True)])  # type: ignore[arg-type]
    (response,) = tracker.responses
    ((sequence, result),) = response.results
    assert (response.session, sequence) == (SESSION, 1)
    assert isinstance(result, Rejection)
    assert result.outcome_unknown == resent
    assert tracker.pending_count == 0, "the write must no longer count against pending_requests_max"


def test_resent_writes_keep_their_order() -> None:
    tracker = WriteTracker(replica_config(pending_requests_max=99, batch_requests_max=2), window=99)
    tracker.attach(SESSION)
    tracker.submit(SESSION, [session_put(SESSION, n, "k") for n in range(1, 6)])
    proposal = tracker.queue.take(0.0)  # writes 1 and 2, as a leader would propose them; the rest are forwarded
    assert proposal is not None
    list(take_forwards(tracker, now=0.0))
    tracker.submit(SESSION, [session_put(SESSION, 6, "k")])
    tracker.resend([proposal])
    # One entry can hold many puts, which `expand_put_batches` separates.
    retry = [
        entry.sequence for _, batch in take_forwards(tracker, now=2.0) for entry in expand_put_batches(batch.entries)
    ]
    assert retry == [1, 2, 3, 4, 5, 6]
    tracker.resend([proposal])
    assert tracker.queue.request_count == 6, "the proposal's entries must not be requeued twice"


# Expiry


def test_only_unused_sessions_expire() -> None:
    cluster = Cluster(session_ttl_s=8.0)
    leader, *_ = members = cluster.elect()
    unused, used = cluster.open_session(leader), cluster.open_session(leader)
    started_at = cluster.now
    sequence = 0
    while unused in leader.stored_sessions():
        assert cluster.now - started_at < 8.0 * 1.3, "expiry is more than 30% late"
        sequence += 1
        submit(leader, used, sequence)
        cluster.run(0.5)
    assert cluster.now - started_at >= 8.0
    cluster.run_until(cluster.converged)
    assert [unused in member.stored_sessions() for member in members] == [False] * 3
    assert [used in member.stored_sessions() for member in members] == [True] * 3
    assert len({member.store.state_hash for member in members}) == 1


def test_time_without_a_leader_does_not_count_towards_session_ttl() -> None:
    cluster = Cluster(session_ttl_s=8.0)
    leader, *others = cluster.elect()
    session = cluster.open_session(leader)
    cluster.run(4.0)
    for member in others:
        cluster.isolate(member.node_id)
    cluster.run(10.0)
    cluster.heal()
    cluster.elect()
    cluster.run(2.0)
    assert all(session in member.stored_sessions() for member in (leader, *others))
    cluster.run_until(lambda: session not in cluster.leader().stored_sessions(), within_s=3.0)


def test_no_expiry_is_proposed_without_sessions() -> None:
    cluster = Cluster(session_ttl_s=2.0)
    leader, *_ = cluster.elect()
    end = leader.store.applied_end
    cluster.run(10.0)
    assert leader.store.applied_end == end


def test_idle_node_session_expires_and_reopens() -> None:
    cluster = Cluster(session_ttl_s=2.0)
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    cluster.run(10.0)
    assert not any(session in leader.stored_sessions() for session in range(1, 4))
    request_id = follower.replica.writes.add(put("k", "v"))
    started_at = cluster.now
    cluster.run_until(lambda: request_id in follower.results)
    assert isinstance(follower.results[request_id], PutResponse)
    assert cluster.now - started_at < 0.1
    assert follower.times_put("k") == 1
