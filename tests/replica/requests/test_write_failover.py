"""Writes in flight during leader changes and restarts are applied exactly once.

`elect` and `elect_and_put_via_each_member` return the leader, then the followers.

A `Forward` carries a follower's writes to the leader. `forwards_of` returns the ones sent so far that put a given key.
"""

import pytest
from kvproto.etcd.rpc_pb2 import PutResponse

from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Decided, DecidedEntry
from kvstore.paxos.types import Slot
from kvstore.replica.messages import Forward
from tests.replica.cluster import Cluster, Member, forwards_of, lose_forwards, proposed_batches, put, times_proposed


def test_forward_is_resent_to_new_leader(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect_and_put_via_each_member()
    request_id = follower.replica.writes.add(put("k"))
    lose_forwards(cluster, follower)
    cluster.crash(leader.node_id)
    cluster.run_until(lambda: request_id in follower.results)
    assert follower.times_put("k") == other.times_put("k") == 1


def test_write_queued_during_election_is_sent_once(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect_and_put_via_each_member()
    cluster.crash(leader.node_id)
    writes = [member.replica.writes.add(put(f"k{member.node_id}")) for member in (follower, other)]
    cluster.run_until(lambda: writes[0] in follower.results and writes[1] in other.results)
    successor, forwarder = (follower, other) if cluster.leader() is follower else (other, follower)
    assert len(forwards_of(cluster, f"k{forwarder.node_id}")) == 1
    assert forwards_of(cluster, f"k{successor.node_id}") == []
    assert times_proposed(cluster, f"k{follower.node_id}") == times_proposed(cluster, f"k{other.node_id}") == 1


def test_proposal_that_lost_its_slot_is_resent(cluster: Cluster) -> None:
    old, follower, _ = cluster.elect_and_put_via_each_member()
    cluster.isolate(old.node_id)
    request_id = old.replica.writes.add(put("k", "old"))
    cluster.run_until_idle()
    cluster.run_until(lambda: cluster.has_leader_other_than(old))
    cluster.write(follower, put("k", "new"))
    cluster.heal()
    cluster.run_until(lambda: request_id in old.results)
    assert old.times_put("k") == 2
    assert [member.value("k") for member in cluster.up] == ["old"] * 3
    cluster.run_until(cluster.converged)


def test_proposal_is_resent_when_slot_and_leadership_are_lost_together(cluster: Cluster) -> None:
    old, follower, other = cluster.elect_and_put_via_each_member()
    cluster.isolate(old.node_id)
    request_id = old.replica.writes.add(put("k", "old"))
    cluster.run_until_idle()
    for member in (follower, other):
        member.replica.link_lost(old.node_id, cluster.now)
    cluster.run_until(lambda: cluster.has_leader_other_than(old), within_s=0.5)
    result = cluster.write(follower, put("k", "new"))
    assert isinstance(result, PutResponse)
    slot = Slot(old.store.applied_end)
    entries = follower.log.read_decided(slot, Slot(follower.store.applied_end), bytes_max=1 << 20)
    assert isinstance(entries[0], DecidedEntry)
    cluster.heal()
    assert old.replica.status().role is Role.LEADER
    catch_up = Decided(entries, Slot(follower.store.applied_end))
    old.replica.receive(other.node_id, catch_up, cluster.now)
    cluster.run_until_idle()
    cluster.run_until(lambda: request_id in old.results)
    assert isinstance(old.results[request_id], PutResponse)
    assert old.value("k") == "old"


def test_forwarded_write_that_lost_its_slot_is_resent(cluster: Cluster) -> None:
    old, follower, other = cluster.elect_and_put_via_each_member()
    request_id = follower.replica.writes.add(put("k", "v"))
    cluster.run_loop_iteration(follower.node_id)
    cluster.hold_if = lambda packet: packet.sender == old.node_id
    cluster.isolate(other.node_id)
    cluster.run_until_idle()
    assert times_proposed(cluster, "k") == 1
    cluster.isolate(old.node_id)
    cluster.held.clear()
    cluster.unblock(follower.node_id, other.node_id)
    cluster.run_until(lambda: cluster.has_leader_other_than(old))
    cluster.run_until(lambda: request_id in follower.results)
    cluster.release_held_messages()
    cluster.heal()
    cluster.run_until(cluster.converged)
    assert times_proposed(cluster, "k") == 2
    assert [member.times_put("k") for member in cluster.up] == [1, 1, 1]


def test_old_leader_responds_to_proposal_completed_by_successor(cluster: Cluster) -> None:
    old, *followers = cluster.elect_and_put_via_each_member()
    request_id = old.replica.writes.add(put("k", "v"))
    cluster.hold_if = lambda packet: packet.to == old.node_id
    cluster.run_until_idle()
    assert request_id not in old.results
    cluster.isolate(old.node_id)
    cluster.held.clear()
    cluster.run_until(lambda: all(member.value("k") == "v" for member in followers))
    cluster.release_held_messages()
    cluster.heal()
    cluster.run_until(lambda: request_id in old.results)
    cluster.run_until(cluster.converged)
    assert old.times_put("k") == 1


def test_proposal_covered_by_snapshot_is_resent(cluster: Cluster) -> None:
    old, *_ = cluster.elect_and_put_via_each_member()
    request_id = old.replica.writes.add(put("k"))
    cluster.run_loop_iteration(old.node_id)
    configurations = old.replica.configurations()
    end = Slot(old.store.applied_end + 1)
    old.paxos.on_snapshot_installed(decided_end=end, configurations=configurations, now=cluster.now)
    cluster.run_loop_iteration(old.node_id)
    assert not old.failures
    assert old.replica.writes.queue.request_count == 1
    assert not old.replica.writes.cancel(request_id), "it may have been applied"


@pytest.mark.slow
def test_writes_survive_repeated_leadership_transfers() -> None:
    cluster = Cluster(seed=3)
    cluster.elect_and_put_via_each_member()
    writes: list[tuple[Member, int, str]] = []
    for number in range(40):
        for member in cluster.up:
            key = f"{number}-{member.node_id}"
            writes.append((member, member.replica.writes.add(put(key)), key))
        if number % 4 == 0:
            cluster.leader().replica.transfer_leadership(cluster.now)
        cluster.run(0.01)
    cluster.run_until(lambda: all(request_id in member.results for member, request_id, _ in writes))
    assert cluster.leader().replica.status().ballot.round > 10, "each transfer takes a round"
    assert all(isinstance(member.results[request_id], PutResponse) for member, request_id, _ in writes)
    cluster.run_until(cluster.converged)
    assert {cluster[1].times_put(key) for _, _, key in writes} == {1}
    assert [member.failures for member in cluster.up] == [set()] * 3


def test_write_of_previous_incarnation_completes_no_new_write(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    follower.replica.writes.add(put("k", "old"))
    cluster.run_loop_iteration(follower.node_id)
    (delayed_forward,) = [packet.message for packet in forwards_of(cluster, "k")]
    cluster.crash(follower.node_id)
    cluster.start(follower.node_id)
    first = follower.replica.writes.add(put("l", "new"))
    second = follower.replica.writes.add(put("m", "new"))
    leader.replica.receive(follower.node_id, delayed_forward, cluster.now)
    cluster.run_until(lambda: second in follower.results)
    assert list(follower.results) == [first, second]
    cluster.run_until(cluster.converged)
    assert [follower.value(key) for key in "klm"] == ["old", "new", "new"]
    assert [follower.times_put(key) for key in "klm"] == [1, 1, 1]


def test_session_opened_by_previous_incarnation_is_not_adopted(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect()
    follower.replica.writes.add(put("k"))
    cluster.run_loop_iteration(follower.node_id)
    (delayed_forward,) = [packet.message for packet in cluster.sent_messages(Forward)]
    cluster.crash(follower.node_id)
    cluster.start(follower.node_id)
    cluster.run(0.2)
    request_id = follower.replica.writes.add(put("l"))
    cluster.hold_if = lambda packet: isinstance(packet.message, Forward)
    cluster.run_until_idle()
    leader.replica.receive(follower.node_id, delayed_forward, cluster.now)
    cluster.run(0.2)
    assert follower.stored_sessions() == {1}  # session 1 was requested before the crash
    cluster.release_held_messages()
    cluster.run_until(lambda: request_id in follower.results)
    entries = [entry for batch in proposed_batches(cluster) for entry in batch.entries]
    assert {entry.session for entry in entries if entry.put.key == b"l"} == {2}


def test_write_recovered_after_restart_gets_no_response() -> None:
    cluster = Cluster(1)
    (node,) = cluster.elect_and_put_via_each_member()
    node.replica.writes.add(put("k", "v"))
    cluster.run_loop_iteration(1)
    cluster.crash(1)
    cluster.start(1)
    assert node.value("k") is None
    request_id = node.replica.writes.add(put("l"))
    cluster.run_until(lambda: request_id in node.results)
    assert node.value("k") == "v"
    assert list(node.results) == [request_id]
