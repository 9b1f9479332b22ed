"""The order of steps within an iteration, and when the next iteration is due.

An *iteration* is one pass of a replica's main loop, and its *steps* are the I/O that it asks for. `AppendLog` is a
write to the local log, which does not complete on a `stalled` node.

`cluster.elect` waits for a leader and returns the members, leader first; `ready` also completes a first write through
each. `iterate` runs one iteration of a node, and `settle` runs all nodes until they are idle, without advancing time.
"""

import re

import pytest

from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, Heartbeat
from kvstore.replica.steps import AppendLog, Respond, Send
from tests.replica.cluster import Cluster, put

STEP_ORDER = "(Send )?(AppendLog (Send )?)*(ReadLog )*(Respond )?(ReportLeadership )?"


def test_single_node_commits_and_responds_in_one_iteration() -> None:
    cluster = Cluster(1)
    (node,) = cluster.ready()
    request_id = node.replica.write(put("k", "v"))
    assert node.replica.next_deadline() <= cluster.now
    commit, respond = cluster.iterate(1)
    assert isinstance(commit, AppendLog)
    assert isinstance(respond, Respond)
    assert [response.request_id for response in respond.responses] == [request_id]
    assert node.value("k") == "v"


def test_single_node_does_not_respond_before_commit() -> None:
    cluster = Cluster(1)
    (node,) = cluster.ready()
    cluster.stalled.add(node.node_id)
    request_id = node.replica.write(put("k", "v"))
    cluster.settle()
    assert (node.value("k"), request_id in node.results) == (None, False)
    cluster.stalled.clear()
    cluster.settle()
    assert (node.value("k"), request_id in node.results) == ("v", True)


def test_follower_sends_accepted_before_applying(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, follower, _ = cluster.ready()
    cluster.hold_if = lambda packet: isinstance(packet.message, Heartbeat)
    leader.replica.write(put("a"))
    cluster.settle()
    leader.replica.write(put("b"))
    cluster.iterate(leader.node_id)
    while cluster.deliver():
        pass
    assert follower.value("a") is None
    seen = []
    monkeypatch.setattr(follower, "observe", lambda step: seen.append((type(step), follower.value("a"))))
    cluster.iterate(follower.node_id)
    assert seen == [(AppendLog, None), (Send, None)]
    assert follower.value("a") == ""


def test_leader_sends_before_committing(cluster: Cluster) -> None:
    leader, *_ = cluster.ready()
    leader.replica.write(put("k"))
    send, commit = cluster.iterate(leader.node_id)
    assert isinstance(send, Send)
    assert isinstance(commit, AppendLog)
    assert [type(outgoing.message) for outgoing in send.messages] == [Accept, Accept]


def test_response_does_not_wait_for_leader_disk(cluster: Cluster) -> None:
    leader, *_ = cluster.elect()
    cluster.stalled.add(leader.node_id)
    request_id = leader.replica.write(put("k", "v"))
    cluster.settle()
    assert request_id in leader.results
    assert leader.value("k") == "v"
    assert leader.disk.pending_writes


@pytest.mark.parametrize("seed", range(6))
def test_step_order_holds_under_random_load(seed: int) -> None:
    cluster = Cluster(seed=seed, paxos={"cached_slots_max": 2, "inflight_slots_max": 2})
    _, follower, _ = cluster.elect()
    write_ids: dict[int, set[int]] = {member.node_id: set() for member in cluster.up}
    for number in range(60):
        for member in cluster.up:
            if cluster.rng.random() < 0.7:
                write_ids[member.node_id].add(member.replica.write(put(f"k{number % 5}", str(number))))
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
    assert set("".join(patterns).split()) == {"Send", "AppendLog", "ReadLog", "Respond", "ReportLeadership"}
    for member in cluster.up:
        assert set(member.results) == write_ids[member.node_id]


def test_leadership_step_is_reported_on_every_node(cluster: Cluster) -> None:
    leader, *_ = cluster.elect()
    assert leader.leadership_changes[-1].role is Role.LEADER
    assert all(member.leadership_changes[-1].leader == leader.node_id for member in cluster.up)


def test_idle_replica_does_not_spin(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect()
    follower.replica.write(put("k"))
    cluster.settle()
    for member in cluster.up:
        assert member.replica.next_deadline() > cluster.now


def test_iteration_is_due_once_node_session_opens() -> None:
    """A node's first write waits until the session that deduplicates its writes has been opened through the log."""
    cluster = Cluster(1)
    (node,) = cluster.elect()
    cluster.stalled.add(node.node_id)
    node.replica.write(put("k"))
    cluster.iterate(1)
    assert node.replica.next_deadline() > cluster.now, "the commit is pending"
    cluster.stalled.clear()
    cluster.iterate(1)
    assert node.replica.next_deadline() <= cluster.now


def test_iteration_is_due_once_forward_completes(cluster: Cluster) -> None:
    """A follower holds back a small batch while a larger one is in flight, and must send it promptly afterwards."""
    _, follower, _ = cluster.ready()
    for number in range(4):
        follower.replica.write(put(f"a{number}"))
    cluster.iterate(follower.node_id)
    follower.replica.write(put("b"))
    cluster.hold_if = lambda packet: packet.to == follower.node_id
    cluster.settle()
    assert follower.replica.next_deadline() > cluster.now
    cluster.hold_if = lambda _: False
    for packet in cluster.held:
        cluster.receive(packet)
    while follower.value("a3") is None:
        cluster.iterate(follower.node_id)
    assert follower.pending_writes == 1
    assert follower.replica.next_deadline() <= cluster.now


def test_decision_is_announced_immediately_to_forwarding_follower(cluster: Cluster) -> None:
    _, follower, _ = cluster.ready()
    heartbeats = len(cluster.messages(Heartbeat))
    request_id = follower.replica.write(put("k"))
    cluster.settle()
    assert request_id in follower.results
    assert len(cluster.messages(Heartbeat)) == heartbeats + 2
