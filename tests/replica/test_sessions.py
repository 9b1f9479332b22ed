"""Client sessions on a replica: attachment, deduplication and expiry.

A *session* gives a client's writes sequence numbers so that retries are applied once; it is unrelated to etcd's lease
sessions. It is *attached* to the node that serves the client. Clients without one share the *node session*.

`cluster.elect` returns the members, leader first; `ready` also opens their node sessions. `iterate` runs one pass of a
node's main loop, and `settle` runs all nodes until they are idle, without advancing time. `applied_end` is the first
slot (log position) that a node has not applied. A *forward* carries a follower's writes to the leader.
"""

from math import inf

import pytest
from kvproto.command_pb2 import CommandBatch
from kvproto.etcd.rpc_pb2 import PutResponse

from kvstore.replica.maintenance import CounterSampler
from kvstore.replica.messages import Forward
from kvstore.replica.steps import Respond, SessionResults
from kvstore.replica.writes import WritePipeline
from kvstore.sim.workloads.actions import expand_entries
from kvstore.state.results import Rejection
from tests.replica.cluster import Cluster, Member, put, replica_config, session_put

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
    cluster.settle()
    assert [revision(member, session, n) for n in (1, 2, 3)] == [2, 3, 4]
    assert other.session_results == other.opened_sessions == {}
    responses = [
        r for steps in member.iterations for step in steps if isinstance(step, Respond) for r in step.responses
    ]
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
    cluster.settle()
    cluster.run_until(cluster.converged)
    assert revision(leader, session, 1) == revision(follower, session, 1) == 2
    assert other.times_put("s1") == 1
    submit(follower, session, 1, value="v")
    cluster.settle()
    assert [r.header.revision for r in follower.session_results[session, 1] if isinstance(r, PutResponse)] == [2, 2]
    assert other.times_put("s1") == 1


def test_detach_drops_results_and_unsent_writes(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect()
    session = cluster.open_session(follower)
    submit(follower, session, 1)
    cluster.iterate(follower.node_id)
    submit(follower, session, 2)
    follower.replica.writes.detach(session)
    follower.replica.writes.detach(session)
    cluster.settle()
    assert follower.session_results == {}
    assert leader.value("s1") == ""
    assert leader.value("s2") is None
    assert follower.pending_writes == 0


def test_resubmission_after_reattach_is_applied_once(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect()
    session = cluster.open_session(follower)
    cluster.hold_if = lambda packet: isinstance(packet.message, Forward)
    submit(follower, session, 1, 2)
    cluster.settle()
    follower.replica.writes.detach(session)
    follower.replica.writes.attach(session)
    submit(follower, session, 1, 2, 3)
    cluster.settle()
    cluster.release()
    cluster.settle()
    assert [revision(follower, session, n) for n in (1, 2, 3)] == [2, 3, 4]
    assert [leader.times_put(f"s{n}") for n in (1, 2, 3)] == [1, 1, 1]
    assert follower.pending_writes == 0


def test_deduplication_survives_failover_and_full_restart(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect()
    session = cluster.open_session(follower)
    submit(follower, session, 1)
    cluster.settle()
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
    cluster.settle()
    entry = session_put(session, 3, "s3")
    entry.acknowledged_below = 3
    leader.replica.writes.submit(session, [entry])
    cluster.settle()
    submit(leader, session, 2)
    cluster.settle()
    _, retry = leader.session_results[session, 2]
    assert isinstance(retry, Rejection)
    assert retry.outcome_unknown
    assert not retry.session_expired
    assert leader.times_put("s2") == 1


def test_unknown_session_is_rejected(cluster: Cluster) -> None:
    leader, *_ = cluster.elect()
    leader.replica.writes.attach(99)
    submit(leader, 99, 1)
    cluster.settle()
    ((rejection,),) = leader.session_results.values()
    assert isinstance(rejection, Rejection)
    assert (rejection.session_expired, rejection.outcome_unknown) == (True, False)
    assert leader.value("s1") is None


@pytest.mark.parametrize("resent", [False, True])
def test_expired_session_makes_outcome_unknown_only_if_resent(resent: bool) -> None:
    pipeline = WritePipeline(replica_config(pending_requests_max=9, batch_requests_max=9))
    pipeline.attach(SESSION)
    pipeline.submit(SESSION, [session_put(SESSION, 1, "k")])
    ((_, batch),) = pipeline.take_forwards(now=0.0)
    if resent:
        pipeline.resend(proposals=())  # requeues only the forwarded writes
        ((_, batch),) = pipeline.take_forwards(now=0.0)
    pipeline.on_applied(CommandBatch(entries=batch.entries), [Rejection(code=None, message="", session_expired=True)])  # type: ignore[arg-type]
    ((session, ((sequence, result),)),) = pipeline.take_results()
    assert (session, sequence) == (SESSION, 1)
    assert isinstance(result, Rejection)
    assert result.outcome_unknown == resent
    assert pipeline.capacity == 9


def test_resent_writes_keep_their_order() -> None:
    pipeline = WritePipeline(replica_config(pending_requests_max=99, batch_requests_max=2))
    pipeline.attach(SESSION)
    pipeline.submit(SESSION, [session_put(SESSION, n, "k") for n in range(1, 6)])
    proposal = pipeline.take_batch()
    assert proposal is not None
    list(pipeline.take_forwards(now=0.0))
    pipeline.submit(SESSION, [session_put(SESSION, 6, "k")])
    pipeline.resend([proposal])
    retry = [entry.sequence for _, batch in pipeline.take_forwards(now=2.0) for entry in expand_entries(batch.entries)]
    assert retry == [1, 2, 3, 4, 5, 6]
    pipeline.resend([proposal])
    assert pipeline.queued_count == 6, "the proposal's entries must not be requeued twice"


# Expiry. The leader samples its log position to know which entries are older than the session TTL.


def test_sampler_returns_samples_once_old_enough() -> None:
    sampler = CounterSampler(age_s=8.0)
    assert sampler.next_deadline == inf
    assert sampler.poll(100.0, counter=10) is None
    assert sampler.next_deadline == 101.0  # it takes eight samples per `age_s`
    assert sampler.poll(100.9, counter=15) is None
    assert sampler.poll(101.0, counter=20) is None
    assert sampler.poll(107.9, counter=30) is None
    assert sampler.next_deadline == 108.0
    assert sampler.poll(108.0, counter=40) == 10
    assert sampler.poll(108.5, counter=50) is None
    assert sampler.poll(109.0, counter=60) == 20


def test_sampler_reset_restarts_the_wait() -> None:
    sampler = CounterSampler(age_s=8.0)
    sampler.poll(100.0, counter=10)
    sampler.reset()
    assert sampler.next_deadline == inf
    assert sampler.poll(108.0, counter=40) is None
    assert sampler.poll(115.9, counter=50) is None
    assert sampler.poll(116.0, counter=60) == 40


def test_sampler_returns_old_sample_after_long_pause() -> None:
    sampler = CounterSampler(age_s=8.0)
    sampler.poll(100.0, counter=10)
    assert sampler.poll(1000.0, counter=90) == 10
    assert sampler.poll(1000.0, counter=90) is None


def test_only_unused_sessions_expire() -> None:
    cluster = Cluster(session_ttl_s=8.0)
    leader, *_ = members = cluster.elect()
    unused, used = cluster.open_session(leader), cluster.open_session(leader)
    started_at = cluster.now
    sequence = 0
    while unused in leader.store._sessions:
        assert cluster.now - started_at < 8.0 * 1.3
        sequence += 1
        submit(leader, used, sequence)
        cluster.run(0.5)
    assert cluster.now - started_at >= 8.0
    cluster.run_until(cluster.converged)
    assert [unused in member.store._sessions for member in members] == [False] * 3
    assert [used in member.store._sessions for member in members] == [True] * 3
    assert len({member.store.state_hash for member in members}) == 1


def test_leader_change_restarts_session_ttl() -> None:
    cluster = Cluster(session_ttl_s=8.0)
    leader, *others = cluster.elect()
    session = cluster.open_session(leader)
    cluster.run(7.0)
    assert leader.replica.transfer_leadership(cluster.now) is not None
    cluster.settle()
    elected_at = cluster.now
    assert cluster.leader() is not leader
    cluster.run(7.5)
    assert all(session in member.store._sessions for member in (leader, *others))
    cluster.run_until(lambda: session not in cluster.leader().store._sessions, within_s=8.0 * 0.5)
    assert cluster.now - elected_at >= 8.0


def test_no_expiry_is_proposed_without_sessions() -> None:
    cluster = Cluster(session_ttl_s=2.0)
    leader, *_ = cluster.elect()
    end = leader.store.applied_end
    cluster.run(10.0)
    assert leader.store.applied_end == end


def test_idle_node_session_expires_and_reopens() -> None:
    cluster = Cluster(session_ttl_s=2.0)
    leader, follower, _ = cluster.ready()
    cluster.run(10.0)
    assert not any(session in leader.store._sessions for session in range(1, 4))
    request_id = follower.replica.write(put("k", "v"))
    started_at = cluster.now
    cluster.run_until(lambda: request_id in follower.results)
    assert isinstance(follower.results[request_id], PutResponse)
    assert cluster.now - started_at < 0.1
    assert follower.times_put("k") == 1
