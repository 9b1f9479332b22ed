"""Leadership transfer (Raft thesis, §3.10).

A `SingleNode` is one Paxos instance whose peers, disk and clock the test drives. Its methods return what the node
outputs in response. `start_cluster` returns three nodes, of which node 1 is the leader.
"""

import pytest

from kvstore.paxos.effects import Role
from kvstore.paxos.messages import (
    Envelope,
    Transfer,
)
from kvstore.paxos.types import NotLeader
from kvstore.replica.leadership.handover import best_successor
from tests.paxos.cluster import ELECTION_TIMEOUT_S, start_cluster
from tests.paxos.harness import (
    SingleNode,
    ballot,
    messages_of,
    node,
    payload,
)


def test_transfer_drains_proposals_and_rejects_new_ones() -> None:
    leader = SingleNode(1)
    own_ballot = leader.become_leader()
    leader.propose("v")
    leader.paxos.transfer_leadership(node(2), leader.now)
    with pytest.raises(NotLeader):
        leader.paxos.propose(b"w", leader.now)
    assert not [e for e in leader.take_effects().messages if isinstance(e.message, Transfer)]
    leader.receive_vote(3, own_ballot, start=0)  # node 3 accepts "v" at log position 0
    effects = leader.receive_vote(2, own_ballot, start=0)
    assert Envelope(node(2), Transfer(own_ballot)) in effects.messages


@pytest.mark.parametrize("target", [2, 3])
def test_transfer_does_not_wait_for_election_timeout(target: int) -> None:
    cluster = start_cluster()
    cluster.transfer_leadership(1, target=target)
    cluster.run_until_idle()
    assert cluster.leaders() == [target]
    cluster.propose(target, b"v")
    cluster.run(0.2)
    assert all(cluster.applied_values(n) == [payload("v")] for n in (1, 2, 3))


def test_leader_steps_down_when_transfer_times_out() -> None:
    cluster = start_cluster()
    cluster.block(1, 3)  # cuts the link to the target
    cluster.transfer_leadership(1, target=3)
    elapsed_s = cluster.run_until(
        lambda: cluster.paxos(1).status().role is Role.FOLLOWER, within_s=ELECTION_TIMEOUT_S + 0.1
    )
    assert elapsed_s > 0.9 * ELECTION_TIMEOUT_S
    cluster.heal()
    cluster.run_until(lambda: any(cluster.paxos(n).proposal_capacity for n in cluster.leaders()), within_s=4.0)


def test_leader_that_hands_over_at_once_does_not_campaign_against_its_successor() -> None:
    cluster = start_cluster()
    cluster.run(3 * ELECTION_TIMEOUT_S)  # longer than the timer of its own campaign
    cluster.paxos(1).transfer_leadership(node(2), cluster.now, at_once=True)
    assert cluster.paxos(1).next_deadline() >= cluster.now + ELECTION_TIMEOUT_S


def test_transfer_from_deposed_leader_is_ignored() -> None:
    follower = SingleNode(2, promised=ballot(5, by=3))
    assert follower.receive(1, Transfer(ballot(4, by=1))).log_write is None
    assert follower.paxos.status().role is Role.FOLLOWER


def test_best_successor_is_live_voter() -> None:
    cluster = start_cluster()
    assert best_successor(cluster.paxos(1)) == 2
    cluster.isolate(2)
    cluster.run(ELECTION_TIMEOUT_S + 0.1)
    assert best_successor(cluster.paxos(1)) == 3
    assert best_successor(cluster.paxos(2)) is None


def test_only_a_leader_can_transfer() -> None:
    with pytest.raises(NotLeader):
        SingleNode().paxos.transfer_leadership(node(2), 0.0)


@pytest.mark.parametrize("at_once", [False, True])
def test_transfer_stops_proposals_and_waits_for_open_ones_unless_it_is_urgent(at_once: bool) -> None:
    leader = SingleNode()
    leader.become_leader()
    leader.propose("a")
    leader.paxos.transfer_leadership(node(2), leader.now, at_once=at_once)
    assert leader.paxos.proposal_capacity == 0
    assert bool(messages_of(leader.tick(0.2), Transfer)) == at_once
    assert leader.paxos.leader == (None if at_once else 1)


def test_leader_ignores_a_transfer() -> None:
    leader = SingleNode()
    leader.become_leader()
    leader.receive(2, Transfer(ballot(9, by=2)))
    assert leader.paxos.is_leader
