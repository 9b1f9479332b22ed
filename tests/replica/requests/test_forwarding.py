"""Forwarding of writes from a follower to the leader, and resending after rejection or loss.

`cluster.run_until_idle` does not advance the clock, so no timer fires during it. `cluster.run_loop_iteration` runs one
pass of a node's main loop. `cluster.elect_and_put_via_each_member` elects a leader, sends a warm-up put through each
member, and returns the members with the leader first. `lose_forwards` lets a member forward its queued writes and drops
those messages. `forwards_of` returns the packets sent so far that forward a put of the given key.
"""

from unittest.mock import patch

import pytest
from kvproto.command_pb2 import CommandBatch
from kvproto.etcd.rpc_pb2 import PutResponse

from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, Decided, DecidedEntry
from kvstore.paxos.types import Payload, Slot
from kvstore.replica.messages import Forward, ForwardRejected, ReadIndex, RenewLeases, RenewLeasesReply
from kvstore.replica.steps import Send
from kvstore.state.store import Phase
from tests.replica.cluster import (
    REQUEST_TO_LEADER_RETRY_S,
    Cluster,
    forwards_of,
    lose_forwards,
    proposed_batches,
    put,
    session_put,
    times_proposed,
)

FORWARDED_WRITE_TIMEOUT_S = 1.0  # the wait before resending an unanswered Forward


def test_follower_responds_after_its_own_apply(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    request_id = follower.replica.writes.add(put("k", "v"))
    cluster.run_loop_iteration(follower.node_id)
    (forward,) = [packet for packet in cluster.in_flight if isinstance(packet.message, Forward)]
    assert forward.to == leader.node_id
    cluster.hold_if = lambda packet: packet.to == follower.node_id
    cluster.run_until_idle()
    assert leader.value("k") == "v"
    assert request_id not in follower.results
    assert follower.value("k") is None
    cluster.release_held_messages()
    cluster.run_until(lambda: request_id in follower.results)
    assert isinstance(follower.results[request_id], PutResponse)
    assert follower.value("k") == "v"


def test_follower_responds_to_write_learned_by_catch_up(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect_and_put_via_each_member()
    before = len(proposed_batches(cluster))
    request_id = follower.replica.writes.add(put("k", "v"))
    cluster.run_loop_iteration(follower.node_id)
    cluster.deliver()
    cluster.block_links([(leader.node_id, follower.node_id)])
    cluster.run_until(lambda: other.value("k") == "v")
    assert request_id not in follower.results
    accept = [packet.message for packet in cluster.sent_messages(Accept) if isinstance(packet.message.value, Payload)][
        -1
    ]
    ballot = leader.replica.status().ballot
    decided = Decided((DecidedEntry(accept.slot, ballot, accept.value),), decided_end=Slot(accept.slot + 1))
    follower.replica.receive(other.node_id, decided, cluster.now)
    cluster.run_until_idle()
    assert isinstance(follower.results[request_id], PutResponse)
    assert len(proposed_batches(cluster)) == before + 1


def test_non_leader_rejects_forward(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect_and_put_via_each_member()
    before = len(cluster.sent_messages(Forward))
    # The session id and sequence number identify a write, so that a retry is recognized. Here they are arbitrary.
    stray = CommandBatch(
        entries=[session_put(session=1, sequence=77, key="k"), session_put(session=1, sequence=78, key="l")]
    )
    other.replica.receive(follower.node_id, Forward(message_id=99, batch=stray), cluster.now)
    cluster.run_until_idle()
    (reply,) = cluster.sent_messages(ForwardRejected)
    assert (reply.sender, reply.to, reply.message) == (other.node_id, follower.node_id, ForwardRejected(99))
    assert len(cluster.sent_messages(Forward)) == before
    assert leader.value("k") is None


def test_write_waits_for_link_to_leader(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    follower.replica.link_lost(leader.node_id, cluster.now)
    request_id = follower.replica.writes.add(put("k"))
    cluster.run_loop_iteration(follower.node_id)
    assert forwards_of(cluster, "k") == []
    assert follower.replica.writes.cancel(request_id), "a write that was never sent can still be cancelled"
    second = follower.replica.writes.add(put("l"))
    follower.replica.link_up(leader.node_id)
    cluster.run_until(lambda: second in follower.results)
    assert follower.value("k") is None


@pytest.mark.parametrize("kind", ["write", "renewal"])
def test_request_that_waits_for_a_leader_lets_the_loop_sleep(cluster: Cluster, kind: str) -> None:
    replica = cluster[1].replica
    if kind == "write":
        replica.writes.add(put("k"))
    else:
        replica.keep_alive([7])
    cluster.run_until_idle()
    assert replica.next_deadline() > cluster.now


def test_rejected_forward_is_resent_after_backoff(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect_and_put_via_each_member()
    request_id = follower.replica.writes.add(put("k", "v"))
    lose_forwards(cluster, follower)
    (forward,) = forwards_of(cluster, "k")
    follower.replica.receive(leader.node_id, ForwardRejected(forward.message.message_id), cluster.now)
    started_at = cluster.now
    cluster.run_until_idle()
    assert len(forwards_of(cluster, "k")) == 1
    cluster.run_until(lambda: request_id in follower.results)
    assert cluster.now - started_at >= REQUEST_TO_LEADER_RETRY_S
    assert len(forwards_of(cluster, "k")) == 2
    cluster.run_until(cluster.converged)
    assert other.times_put("k") == 1


def test_rejected_renewal_is_resent_after_backoff(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect()
    cluster.hold_if = lambda packet: isinstance(packet.message, RenewLeases) and not cluster.held
    follower.replica.keep_alive([7])
    cluster.run_until_idle()
    (renewal,) = cluster.held
    follower.replica.receive(leader.node_id, RenewLeasesReply(renewal.message.message_id, {}), cluster.now)
    cluster.run(0.9 * REQUEST_TO_LEADER_RETRY_S)
    assert not follower.lease_ttls
    cluster.run_until(lambda: follower.lease_ttls)


def test_successful_read_and_renewal_cause_no_backoff(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    follower.replica.read()
    follower.replica.keep_alive([7])
    cluster.run_until_idle()
    assert follower.allowed_reads
    assert follower.lease_ttls
    request_id = follower.replica.writes.add(put("k"))
    cluster.run_until_idle()
    assert request_id in follower.results


def test_leader_change_ends_backoff(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect_and_put_via_each_member()
    request_id = follower.replica.writes.add(put("k", "v"))
    lose_forwards(cluster, follower)
    (forward,) = forwards_of(cluster, "k")
    leader.replica.transfer_leadership(cluster.now, to=other.node_id)
    follower.replica.receive(leader.node_id, ForwardRejected(forward.message.message_id), cluster.now)
    cluster.run_until_idle()
    assert other.replica.status().role is Role.LEADER
    assert request_id in follower.results


def test_lost_forward_is_resent_after_timeout(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    request_id = follower.replica.writes.add(put("k"))
    lose_forwards(cluster, follower)
    started_at = cluster.now
    cluster.run_until(lambda: request_id in follower.results)
    assert FORWARDED_WRITE_TIMEOUT_S <= cluster.now - started_at < FORWARDED_WRITE_TIMEOUT_S + 0.2
    assert len(forwards_of(cluster, "k")) == 2
    assert follower.times_put("k") == 1


@pytest.mark.parametrize(("is_from_leader", "forwards"), [(True, 1), (False, 2)])
def test_slow_transfer_postpones_resending_only_on_the_link_to_the_leader(
    cluster: Cluster, is_from_leader: bool, forwards: int
) -> None:
    leader, follower, other = cluster.elect_and_put_via_each_member()
    follower.replica.writes.add(put("k"))
    lose_forwards(cluster, follower)
    cluster.run(0.6 * FORWARDED_WRITE_TIMEOUT_S)
    sender = leader if is_from_leader else other
    follower.replica.heard_from(sender.node_id, cluster.now, is_bulk=False)
    cluster.run(0.6 * FORWARDED_WRITE_TIMEOUT_S)
    assert len(forwards_of(cluster, "k")) == forwards


def test_forward_is_not_resent_while_the_follower_catches_up(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    cluster.hold_if = lambda packet: packet.to == follower.node_id and isinstance(packet.message, Accept | Decided)
    follower.replica.writes.add(put("k"))
    cluster.run(FORWARDED_WRITE_TIMEOUT_S + 0.1)
    assert follower.replica.status().is_catching_up
    assert len(forwards_of(cluster, "k")) == 1


def test_forward_that_waits_to_be_applied_is_not_resent_and_lets_the_loop_sleep(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    request_id = follower.replica.writes.add(put("k"))
    with patch.object(follower.store, "phase", Phase.CHECKPOINTING):
        cluster.run(FORWARDED_WRITE_TIMEOUT_S + 0.1)
        assert request_id not in follower.results
        assert follower.replica.next_deadline() > cluster.now
    assert len(forwards_of(cluster, "k")) == 1


def test_delayed_and_resent_forward_is_applied_once(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect_and_put_via_each_member()
    request_id = follower.replica.writes.add(put("k"))
    cluster.hold_if = lambda packet: isinstance(packet.message, Forward)
    cluster.run(FORWARDED_WRITE_TIMEOUT_S + 0.1)
    assert len(forwards_of(cluster, "k")) == 2
    cluster.release_held_messages()
    cluster.run_until(lambda: request_id in follower.results)
    cluster.run_until(cluster.converged)
    assert times_proposed(cluster, "k") == 2
    assert [member.times_put("k") for member in (leader, follower, other)] == [1, 1, 1]


def test_forward_is_resent_immediately_on_reconnect(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    request_id = follower.replica.writes.add(put("k"))
    lose_forwards(cluster, follower)
    follower.replica.link_lost(leader.node_id, cluster.now)
    follower.replica.link_up(leader.node_id)
    cluster.run_until_idle()
    assert request_id in follower.results
    assert follower.times_put("k") == 1


@pytest.mark.parametrize("kind", [ReadIndex, RenewLeases])
def test_lost_read_or_renewal_is_resent(cluster: Cluster, kind: type) -> None:
    _, follower, _ = cluster.elect()
    cluster.hold_if = lambda packet: isinstance(packet.message, kind) and not cluster.held
    follower.replica.read()
    follower.replica.keep_alive([7])
    cluster.run_until(lambda: follower.allowed_reads and follower.lease_ttls)


def test_read_and_renewal_are_sent_to_nobody_without_a_leader(cluster: Cluster) -> None:
    cluster[1].replica.read()
    cluster[1].replica.keep_alive([7])
    cluster.run_loop_iteration(1)
    assert not cluster[1].steps(Send)
