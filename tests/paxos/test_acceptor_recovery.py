"""Acceptor recovery: a node that lost its log votes again only after phase 1 with every other voter."""

from dataclasses import replace

import pytest

from kvstore.paxos.messages import Decided
from kvstore.paxos.types import NodeId, Payload, Slot
from tests.paxos.cluster import Cluster, start_cluster

N1, N2, N3 = map(NodeId, (1, 2, 3))


def restart_without_log(cluster: Cluster, node_id: NodeId) -> None:
    cluster.crash(node_id)
    cluster.lose_log(node_id)
    cluster.restart(node_id)


def test_recovered_node_leads_and_keeps_decided_values() -> None:
    cluster = start_cluster()
    cluster.propose(1, b"a")
    cluster.run(0.2)
    restart_without_log(cluster, N3)
    assert not cluster.core(3).status().may_vote
    cluster.run_until(lambda: cluster.core(3).status().may_vote, within_s=3.0)
    assert cluster.leaders() == [N3]
    cluster.propose(3, b"b")
    cluster.run(0.2)
    assert [cluster.log(node_id) for node_id in (1, 2, 3)] == [[Payload(b"a"), Payload(b"b")]] * 3


def test_recovery_waits_for_all_voters() -> None:
    cluster = start_cluster()
    cluster.crash(N2)
    restart_without_log(cluster, N3)
    cluster.run(10.0)
    assert not cluster.core(3).status().may_vote
    assert not any(cluster.core(node_id).status().window_free for node_id in (1, 3)), "one voter is not a quorum"
    cluster.restart(N2)
    cluster.run_until(lambda: cluster.core(3).status().may_vote, within_s=6.0)


def test_value_chosen_with_lost_vote_survives() -> None:
    cluster = start_cluster(inflight_slots_max=4)
    cluster.block(1, 3)
    cluster.propose(1, b"chosen")
    cluster.propose(1, b"chosen too")
    cluster.flush()
    assert set(cluster.checker.chosen) == {Slot(0), Slot(1)}
    restart_without_log(cluster, N2)
    cluster.heal()
    cluster.run_until(lambda: cluster.core(2).status().may_vote, within_s=6.0)
    cluster.isolate(1)
    cluster.run_until(lambda: bool({N2, N3} & set(cluster.leaders())), within_s=6.0)
    cluster.run(0.5)
    assert cluster.log(3)[:2] == [Payload(b"chosen"), Payload(b"chosen too")]


def test_all_votes_are_restored_regardless_of_window() -> None:
    """The node could be deposed before it has re-proposed every recovered value."""
    cluster = Cluster(range(1, 4), inflight_slots_max=3)
    cluster.elect(1)
    cluster.block(1, 3)
    for data in (b"a", b"b", b"c"):
        cluster.propose(1, data)
    while cluster.network:  # Node 2 votes, but its replies are lost.
        if cluster.network[0].to == N2:
            cluster.deliver()
        else:
            cluster.drop()
    cluster.persist_everywhere()
    cluster.network.clear()
    cluster.heal()
    node = cluster.nodes[N3]
    node.config = replace(node.config, inflight_slots_max=1)
    restart_without_log(cluster, N3)
    cluster.run_until(lambda: cluster.core(3).status().may_vote, within_s=6.0)
    votes = cluster.nodes[N3].log.recover(from_slot=Slot(0)).accepted
    assert [votes[Slot(slot)].value for slot in range(3)] == [Payload(data) for data in (b"a", b"b", b"c")]


def test_two_recovering_nodes_block_each_other() -> None:
    cluster = start_cluster()
    for node_id in (N2, N3):
        cluster.crash(node_id)
        cluster.lose_log(node_id)
    for node_id in (N2, N3):
        cluster.restart(node_id)
    cluster.run(20.0)
    assert cluster.recovering == [N2, N3]


def test_single_voter_cannot_recover() -> None:
    cluster = Cluster([1])
    cluster.elect(1)
    restart_without_log(cluster, N1)
    cluster.run(20.0)
    assert (cluster.recovering, cluster.leaders()) == ([N1], [])


@pytest.mark.parametrize("victim", [N1, N2])
def test_recovery_with_two_voters(victim: NodeId) -> None:
    cluster = start_cluster(size=2)
    cluster.propose(1, b"a")
    cluster.run(0.2)
    restart_without_log(cluster, victim)
    cluster.run_until(lambda: not cluster.recovering, within_s=6.0)
    cluster.run_until(lambda: bool(cluster.leaders()), within_s=3.0)
    cluster.propose(cluster.leader(), b"b")
    cluster.run(0.2)
    assert cluster.log(1) == cluster.log(2) == [Payload(b"a"), Payload(b"b")]


def test_voting_resumes_only_after_catch_up() -> None:
    cluster = start_cluster()
    cluster.propose(1, b"a")
    cluster.run(0.2)
    restart_without_log(cluster, N3)
    for _ in range(300):
        cluster.pass_time(0.01)
        while cluster.persist_everywhere() or cluster.network:
            cluster.network = [packet for packet in cluster.network if not isinstance(packet.message, Decided)]
            if cluster.network:
                cluster.deliver()
    assert cluster.recovering == [N3]
    cluster.run_until(lambda: not cluster.recovering, within_s=10.0)
