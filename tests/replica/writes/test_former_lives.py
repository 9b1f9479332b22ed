"""What a node sent or proposed before it died may still be decided, and is answered to nobody in its new life."""

from tests.replica.writes.in_flight import forwards_of

from kvstore.replica.messages import Forward
from tests.replica.cluster import Cluster, put


def test_write_of_previous_incarnation_does_not_complete_reused_request_id(cluster: Cluster) -> None:
    leader, follower, _ = cluster.ready()
    old = follower.replica.write(put("k", "old"))
    cluster.iterate(follower.node_id)
    (late,) = [packet.message for packet in forwards_of(cluster, "k")]
    cluster.crash(follower.node_id)
    cluster.start(follower.node_id)
    first = follower.replica.write(put("l", "new"))
    second = follower.replica.write(put("m", "new"))
    assert old in (first, second)
    leader.replica.receive(follower.node_id, late, cluster.now)
    cluster.run_until(lambda: second in follower.results)
    assert list(follower.results) == [first, second]
    cluster.run_until(cluster.converged)
    assert [follower.value(key) for key in "klm"] == ["old", "new", "new"]
    assert [follower.times_put(key) for key in "klm"] == [1, 1, 1]


def test_session_opened_by_previous_incarnation_is_not_adopted(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect()
    follower.replica.write(put("k"))
    cluster.iterate(follower.node_id)
    (late,) = [packet.message for packet in cluster.messages(Forward)]
    cluster.crash(follower.node_id)
    cluster.start(follower.node_id)
    cluster.run(0.2)
    request_id = follower.replica.write(put("l"))
    cluster.hold_if = lambda packet: isinstance(packet.message, Forward)
    cluster.settle()
    leader.replica.receive(follower.node_id, late, cluster.now)
    cluster.run(0.2)
    assert 1 in follower.store._sessions
    assert not follower.replica._node_session.owns(1)
    cluster.release()
    cluster.run_until(lambda: request_id in follower.results)
    assert follower.replica._node_session.owns(2)


def test_write_recovered_after_restart_gets_no_response() -> None:
    cluster = Cluster(1)
    (node,) = cluster.ready()
    node.replica.write(put("k", "v"))
    cluster.iterate(1)
    cluster.crash(1)
    cluster.start(1)
    request_id = node.replica.write(put("l"))
    cluster.run_until(lambda: request_id in node.results)
    assert node.value("k") == "v"
    assert list(node.results) == [request_id]
