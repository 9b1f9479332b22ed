"""Writes that a client gives up: never proposed if they had not left, and not sent again if they had."""

from kvproto.etcd.rpc_pb2 import PutResponse
from tests.replica.writes.in_flight import forwards_of, lose_forwards

from kvstore.replica.messages import ForwardRejected
from tests.replica.cluster import Cluster, put


def test_write_cancelled_while_queued_is_never_proposed() -> None:
    cluster = Cluster(1)
    (node,) = cluster.elect()
    request_id = node.replica.write(put("k"))
    survivor = node.replica.write(put("l"))
    assert node.replica.cancel_write(request_id)
    assert not node.replica.cancel_write(request_id), "already cancelled"
    cluster.settle()
    assert list(node.results) == [survivor]
    assert node.value("k") is None


def test_write_cancelled_in_flight_is_applied_without_response(cluster: Cluster) -> None:
    leader, follower, _ = cluster.ready()
    before = dict(leader.results), dict(follower.results)
    request_ids = [member.replica.write(put(f"k{member.node_id}")) for member in (leader, follower)]
    cluster.iterate(leader.node_id)
    cluster.iterate(follower.node_id)
    assert not leader.replica.cancel_write(request_ids[0])
    assert not follower.replica.cancel_write(request_ids[1])
    cluster.settle()
    assert (leader.results, follower.results) == before
    assert leader.value(f"k{leader.node_id}") == leader.value(f"k{follower.node_id}") == ""


def test_cancelled_write_is_not_resent(cluster: Cluster) -> None:
    leader, follower, _ = cluster.ready()
    request_id = follower.replica.write(put("k"))
    lose_forwards(cluster, follower)
    (forward,) = forwards_of(cluster, "k")
    follower.replica.receive(leader.node_id, ForwardRejected(forward.message.number), cluster.now)
    assert not follower.replica.cancel_write(request_id)
    cluster.run(2.0)
    assert leader.value("k") is None
    assert len(forwards_of(cluster, "k")) == 1


def test_cancelled_writes_free_the_window() -> None:
    cluster = Cluster(session_window=2)
    _, follower, _ = cluster.ready()
    request_ids = [follower.replica.write(put(f"k{number}")) for number in range(2)]
    lose_forwards(cluster, follower)
    for request_id in request_ids:
        assert not follower.replica.cancel_write(request_id)
    later = follower.replica.write(put("l"))
    cluster.settle()
    assert isinstance(follower.results[later], PutResponse)
