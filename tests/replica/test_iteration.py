"""The order of steps within an iteration, and when the next iteration is due.

An iteration is one pass of a replica's main loop, and its *steps* are the I/O that it asks for.
`cluster.run_until_idle` does not advance the clock, so no timer fires during it.
"""

import re

import pytest

from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, Heartbeat
from kvstore.replica.messages import Forward, ReadIndex, RenewLeases
from kvstore.replica.steps import AppendLog, Respond, Send, SyncLog
from tests.replica.cluster import Cluster, put

STEP_ORDER = "((Send )?(AppendLog )?(ReadLog )*(SyncLog )?(ReportLeadership )?(Respond )?(CheckpointState )?)+"


def test_single_node_responds_as_soon_as_its_log_is_synced() -> None:
    cluster = Cluster(1)
    (node,) = cluster.elect_and_put_via_each_member()
    request_id = node.replica.writes.add(put("k", "v"))
    assert node.replica.next_deadline() <= cluster.now
    append, sync, respond = cluster.run_loop_iteration(node.node_id)
    assert isinstance(append, AppendLog)
    assert isinstance(sync, SyncLog)
    assert isinstance(respond, Respond)
    assert [response.write for response in respond.responses] == [request_id]
    assert node.value("k") == "v"


def test_single_node_does_not_respond_before_its_log_write() -> None:
    cluster = Cluster(1)
    (node,) = cluster.elect_and_put_via_each_member()
    cluster.stall_disk(node.node_id)
    request_id = node.replica.writes.add(put("k", "v"))
    cluster.run_until_idle()
    assert (node.value("k"), request_id in node.results) == (None, False)
    cluster.resume_disks()
    cluster.run_until_idle()
    assert (node.value("k"), request_id in node.results) == ("v", True)


def test_follower_starts_its_sync_before_applying(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    # No time passes, so no heartbeat is sent. The follower learns that "a" is decided only from the Accept for "b".
    leader.replica.writes.add(put("a"))
    cluster.run_until_idle()
    leader.replica.writes.add(put("b"))
    cluster.run_loop_iteration(leader.node_id)
    cluster.deliver_all()
    assert follower.value("a") is None
    seen = []
    # The test cluster calls `observe` just before it performs each step.
    monkeypatch.setattr(follower, "observe", lambda step: seen.append((type(step), follower.value("a"))))
    cluster.run_loop_iteration(follower.node_id)
    assert seen == [(AppendLog, None), (SyncLog, None), (Send, "")]  # `put` writes an empty value by default


def test_leader_sends_before_writing_its_log(cluster: Cluster) -> None:
    leader, *_ = cluster.elect_and_put_via_each_member()
    leader.replica.writes.add(put("k"))
    send, append, _ = cluster.run_loop_iteration(leader.node_id)
    assert isinstance(send, Send)
    assert isinstance(append, AppendLog)
    assert [type(outgoing.message) for outgoing in send.messages] == [Accept, Accept]


def test_response_does_not_wait_for_leader_disk(cluster: Cluster) -> None:
    leader, *_ = cluster.elect()
    cluster.stall_disk(leader.node_id)
    request_id = leader.replica.writes.add(put("k", "v"))
    cluster.run_until_idle()
    assert request_id in leader.results
    assert leader.value("k") == "v"
    assert leader.disk.unsynced_write


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_step_order_holds_under_random_load(seed: int) -> None:
    # With only two slots cached in memory, catching up a follower requires a `ReadLog` step.
    cluster = Cluster(seed=seed, paxos={"cached_slots_max": 2, "inflight_slots_max": 2})
    _, follower, _ = cluster.elect()
    write_ids: dict[int, set[int]] = {member.node_id: set() for member in cluster.up}
    for number in range(60):
        for member in cluster.up:
            if cluster.rng.random() < 0.7:
                write_ids[member.node_id].add(member.replica.writes.add(put(f"k{number % 5}", str(number))))
            if cluster.rng.random() < 0.3:
                member.replica.read()
        if number == 20:
            cluster.isolate(follower.node_id)
        if number == 40:
            cluster.heal()
            cluster.leader().replica.transfer_leadership(cluster.now)
        cluster.run(0.03)
    cluster.run_until(cluster.converged)
    patterns = {
        "".join(f"{type(step).__name__} " for step in steps) for member in cluster.up for steps in member.iterations
    }
    assert all(re.fullmatch(STEP_ORDER, pattern) for pattern in patterns), patterns
    assert set("".join(patterns).split()) == set(re.findall(r"\w+", STEP_ORDER))
    for member in cluster.up:
        assert set(member.results) == write_ids[member.node_id]


def test_leadership_step_is_reported_on_every_node(cluster: Cluster) -> None:
    leader, *_ = cluster.elect()
    assert leader.leadership_changes[-1].role is Role.LEADER
    assert all(member.leadership_changes[-1].leader == leader.node_id for member in cluster.up)


def test_unanswered_requests_go_to_a_new_leader_at_once(cluster: Cluster) -> None:
    leader, follower, successor = cluster.elect_and_put_via_each_member()
    cluster.hold_if = lambda packet: (
        packet.to == leader.node_id and isinstance(packet.message, Forward | ReadIndex | RenewLeases)
    )
    replica = follower.replica
    write, read, renewal = replica.writes.add(put("k")), replica.read(), replica.keep_alive([1])
    cluster.run_until_idle()
    assert len(cluster.held) == 3
    leader.replica.transfer_leadership(cluster.now, to=successor.node_id)
    cluster.run_loop_iteration(leader.node_id)
    cluster.run_until_idle()
    assert write in follower.results
    assert read in follower.allowed_reads
    assert renewal in follower.lease_ttls


def test_idle_replica_does_not_spin(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect()
    follower.replica.writes.add(put("k"))
    cluster.run_until_idle()
    for member in cluster.up:
        assert member.replica.next_deadline() > cluster.now


def test_iteration_is_due_once_node_session_opens() -> None:
    """A node's first write waits until the session that deduplicates its writes has been opened through the log."""
    cluster = Cluster(1)
    (node,) = cluster.elect()
    cluster.stall_disk(node.node_id)
    node.replica.writes.add(put("k"))
    cluster.run_loop_iteration(node.node_id)
    assert node.replica.next_deadline() > cluster.now, "the log write is pending"
    cluster.resume_disks()
    cluster.run_loop_iteration(node.node_id)
    assert node.replica.next_deadline() <= cluster.now


def test_iteration_is_due_once_forward_completes(cluster: Cluster) -> None:
    """A follower holds back a small batch of writes only while a larger one that it sent to the leader is pending."""
    _, follower, _ = cluster.elect_and_put_via_each_member()
    for number in range(4):
        follower.replica.writes.add(put(f"a{number}"))
    cluster.run_loop_iteration(follower.node_id)
    follower.replica.writes.add(put("b"))
    cluster.hold_if = lambda packet: packet.to == follower.node_id
    cluster.run_until_idle()
    assert follower.replica.next_deadline() > cluster.now
    cluster.stop_holding()
    for packet in cluster.held:
        cluster.receive(packet)
    while follower.value("a3") is None:
        cluster.run_loop_iteration(follower.node_id)
    assert follower.pending_writes == 1
    assert follower.replica.next_deadline() <= cluster.now


def test_forwarding_follower_responds_without_an_announcement(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    heartbeats = len(cluster.sent_messages(Heartbeat))
    request_id = follower.replica.writes.add(put("k"))
    cluster.run_until_idle()
    assert request_id in follower.results
    assert len(cluster.sent_messages(Heartbeat)) == heartbeats
