"""A forward that was refused, lost or late is sent again: after a pause, once overdue, or when the link is back."""

from tests.replica.writes.in_flight import forwards_of, lose_forwards, times_proposed

from kvstore.paxos.effects import Role
from kvstore.replica.messages import Forward, ForwardRejected
from tests.replica.cluster import RETRY_S, Cluster, put


def test_rejected_forward_is_resent_after_backoff(cluster: Cluster) -> None:
    leader, follower, other = cluster.ready()
    request_id = follower.replica.write(put("k", "v"))
    lose_forwards(cluster, follower)
    (forward,) = forwards_of(cluster, "k")
    follower.replica.receive(leader.node_id, ForwardRejected(forward.message.number), cluster.now)
    started_at = cluster.now
    cluster.settle()
    assert len(forwards_of(cluster, "k")) == 1
    cluster.run_until(lambda: request_id in follower.results)
    assert cluster.now - started_at >= RETRY_S
    assert len(forwards_of(cluster, "k")) == 2
    assert other.times_put("k") == 1


def test_leader_change_ends_backoff(cluster: Cluster) -> None:
    leader, follower, other = cluster.ready()
    request_id = follower.replica.write(put("k", "v"))
    lose_forwards(cluster, follower)
    (forward,) = forwards_of(cluster, "k")
    leader.replica._paxos.transfer_leadership(other.node_id, cluster.now)
    follower.replica.receive(leader.node_id, ForwardRejected(forward.message.number), cluster.now)
    cluster.settle()
    assert other.replica.status().role is Role.LEADER
    assert request_id in follower.results


def test_lost_forward_is_resent_after_timeout(cluster: Cluster) -> None:
    _, follower, _ = cluster.ready()
    request_id = follower.replica.write(put("k"))
    lose_forwards(cluster, follower)
    started_at = cluster.now
    cluster.run_until(lambda: request_id in follower.results)
    assert RESEND_S <= cluster.now - started_at < RESEND_S + 0.2
    assert len(forwards_of(cluster, "k")) == 2
    assert follower.times_put("k") == 1


def test_delayed_and_resent_forward_is_applied_once(cluster: Cluster) -> None:
    leader, follower, other = cluster.ready()
    request_id = follower.replica.write(put("k"))
    cluster.hold_if = lambda packet: isinstance(packet.message, Forward)
    cluster.run(RESEND_S + 0.1)
    assert len(forwards_of(cluster, "k")) == 2
    cluster.release()
    cluster.run_until(lambda: request_id in follower.results)
    cluster.run_until(cluster.converged)
    assert times_proposed(cluster, "k") == 2
    assert [member.times_put("k") for member in (leader, follower, other)] == [1, 1, 1]


def test_forward_is_resent_immediately_on_reconnect(cluster: Cluster) -> None:
    leader, follower, _ = cluster.ready()
    request_id = follower.replica.write(put("k"))
    lose_forwards(cluster, follower)
    follower.replica.link_lost(leader.node_id, cluster.now)
    follower.replica.link_up(leader.node_id)
    cluster.settle()
    assert request_id in follower.results
    assert follower.times_put("k") == 1
