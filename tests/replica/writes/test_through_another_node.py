"""Forwarding of writes from a follower to the leader, and resending after rejection or loss."""

from kvproto.command_pb2 import CommandBatch
from kvproto.etcd.rpc_pb2 import PutResponse
from tests.replica.writes.in_flight import forwards_of, proposed_batches

from kvstore.paxos.messages import Accept, Decided, DecidedEntry
from kvstore.paxos.types import Payload, Slot
from kvstore.replica.messages import Forward, ForwardRejected
from tests.replica.cluster import Cluster, put, session_put

RESEND_S = 1.0


def test_follower_responds_after_its_own_apply(cluster: Cluster) -> None:
    leader, follower, _ = cluster.ready()
    request_id = follower.replica.write(put("k", "v"))
    cluster.iterate(follower.node_id)
    (forward,) = [packet for packet in cluster.in_flight if isinstance(packet.message, Forward)]
    assert forward.to == leader.node_id
    cluster.hold_if = lambda packet: packet.to == follower.node_id
    cluster.settle()
    assert leader.value("k") == "v"
    assert request_id not in follower.results
    assert follower.value("k") is None
    cluster.release()
    cluster.run_until(lambda: request_id in follower.results)
    assert isinstance(follower.results[request_id], PutResponse)
    assert follower.value("k") == "v"


def test_follower_responds_to_write_learned_by_catch_up(cluster: Cluster) -> None:
    leader, follower, other = cluster.ready()
    before = len(proposed_batches(cluster))
    request_id = follower.replica.write(put("k", "v"))
    cluster.iterate(follower.node_id)
    cluster.deliver()
    cluster.blocked_links.add((leader.node_id, follower.node_id))
    cluster.settle()
    assert other.value("k") == "v"
    accept = [w.message for w in cluster.messages(Accept) if isinstance(w.message.value, Payload)][-1]
    ballot = leader.replica.status().ballot
    page = Decided((DecidedEntry(accept.slot, ballot, accept.value),), Slot(accept.slot + 1))
    follower.replica.receive(other.node_id, page, cluster.now)
    cluster.settle()
    assert isinstance(follower.results[request_id], PutResponse)
    assert len(proposed_batches(cluster)) == before + 1


def test_non_leader_rejects_forward(cluster: Cluster) -> None:
    leader, follower, other = cluster.ready()
    before = len(cluster.messages(Forward))
    stray = CommandBatch(entries=[session_put(1, 77, "k"), session_put(1, 78, "l")])
    other.replica.receive(follower.node_id, Forward(99, stray), cluster.now)
    cluster.settle()
    (reply,) = cluster.messages(ForwardRejected)
    assert (reply.sender, reply.to, reply.message) == (other.node_id, follower.node_id, ForwardRejected(99))
    assert len(cluster.messages(Forward)) == before
    assert leader.value("k") is None


def test_write_waits_for_link_to_leader(cluster: Cluster) -> None:
    leader, follower, _ = cluster.ready()
    follower.replica.link_lost(leader.node_id, cluster.now)
    request_id = follower.replica.write(put("k"))
    cluster.iterate(follower.node_id)
    assert forwards_of(cluster, "k") == []
    assert follower.replica.cancel_write(request_id), "it was never sent"
    second = follower.replica.write(put("l"))
    follower.replica.link_up(leader.node_id)
    cluster.run_until(lambda: second in follower.results)
    assert follower.value("k") is None
