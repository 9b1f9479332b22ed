"""One round trip from a follower: it decides with the leader's shared vote, and vouches for its own reads."""

import pytest

from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.durability import DurabilityBarrier, EffectiveConfiguration
from kvstore.paxos.effects import Outbox, ReadReady
from kvstore.paxos.leader import LeaderState
from kvstore.paxos.messages import (
    Accepted,
    Envelope,
    Heartbeat,
    Nack,
)
from kvstore.paxos.phase_one import PhaseOne
from kvstore.paxos.shared_votes import share_votes
from kvstore.paxos.types import Asker, Ballot, Configuration, PaxosConfig
from tests.paxos.harness import (
    SingleNode,
    ballot,
    configuration_of,
    make_accept,
    messages_of,
    node,
    payload,
    slot,
    start_read,
)

BALLOT = ballot(2, by=1)


def node_in(configuration: Configuration, node_id: int) -> SingleNode:
    return SingleNode(node_id, configuration.voters, configurations=(EffectiveConfiguration(slot(0), configuration),))


def share_vote(leader: SingleNode) -> None:
    leader.paxos.propose(b"forwarded", leader.now, awaited_by=(node(2),))
    leader.take_effects()
    assert messages_of(leader.complete_log_writes(), Accepted)


def ask(leader: SingleNode, promised: Ballot, *, by: int = 2) -> int:
    return leader.paxos.confirm_leadership(leader.now, Asker(node(by), promised))


def test_leader_shares_its_votes_once_durable_with_the_follower_that_waits() -> None:
    leader = SingleNode(1)
    own = leader.become_leader()
    leader.propose("local")
    assert not messages_of(leader.complete_log_writes(), Accepted)
    leader.paxos.propose(b"forwarded", leader.now, awaited_by=(node(2),))
    assert not messages_of(leader.take_effects(), Accepted)
    assert leader.complete_log_writes().messages == (Envelope(node(2), Accepted(own, slot(0), slot(2))),)


def test_shared_vote_replaces_the_announcement() -> None:
    leader = SingleNode(1)
    own = leader.become_leader()
    share_vote(leader)
    effects = leader.receive_vote(2, own, 0)
    assert effects.decided
    assert not messages_of(effects, Heartbeat)


def test_decision_is_announced_at_once_to_a_follower_that_is_no_quorum_with_the_leader() -> None:
    leader = node_in(configuration_of(1, 3, 4, learners=(2,)), 1)
    own = leader.become_leader()
    leader.paxos.propose(b"forwarded", leader.now, awaited_by=(node(2),))
    leader.take_effects()
    leader.complete_log_writes()
    assert {heartbeat.decided_end for heartbeat in messages_of(leader.receive_vote(3, own, 0), Heartbeat)} == {1}


def test_decision_is_announced_at_once_if_the_follower_has_missed_an_earlier_one() -> None:
    leader = SingleNode(1)
    own = leader.become_leader()
    leader.propose("local")
    leader.complete_log_writes()
    leader.paxos.propose(b"forwarded", leader.now, awaited_by=(node(2),))
    leader.take_effects()
    assert leader.receive_vote(3, own, 0).decided
    assert messages_of(leader.complete_log_writes(), Accepted) == [Accepted(own, slot(1), slot(2))]
    assert {heartbeat.decided_end for heartbeat in messages_of(leader.receive_vote(2, own, 1), Heartbeat)} == {2}


def test_follower_decides_once_its_own_vote_is_durable() -> None:
    follower = SingleNode(2)
    follower.receive(1, make_accept(BALLOT, slot(0), payload("a")))
    assert not follower.receive_vote(1, BALLOT, 0).decided
    assert [decided.value for decided in follower.complete_log_writes().decided] == [payload("a")]


def test_votes_in_different_ballots_decide_nothing() -> None:
    follower = SingleNode(2)
    follower.receive(3, make_accept(ballot(1, by=3), slot(0), payload("old")))
    follower.complete_log_writes()
    assert not follower.receive_vote(1, BALLOT, 0).decided


@pytest.mark.parametrize("configuration", [configuration_of(1, 2, 3, 4), configuration_of(1, 3, 4, learners=(2,))])
def test_two_votes_that_are_no_quorum_decide_nothing(configuration: Configuration) -> None:
    follower = node_in(configuration, 2)
    follower.receive(1, make_accept(BALLOT, slot(0), payload("a")))
    follower.complete_log_writes()
    assert not follower.receive_vote(1, BALLOT, 0).decided


def test_shared_vote_does_not_count_in_a_slot_whose_voters_are_unknown() -> None:
    follower = SingleNode(2)
    delay = follower.paxos.config.reconfig_delay_slots
    follower.receive(1, make_accept(BALLOT, slot(delay), payload("needs three of five")))
    follower.complete_log_writes()
    follower.receive_vote(1, BALLOT, delay)
    follower.receive(1, make_accept(BALLOT, slot(0), configuration_of(1, 2, 3, 4, 5, epoch=2)))
    for index in range(1, delay):
        follower.receive(1, make_accept(BALLOT, slot(index), payload(str(index)), decided_end=index + 1))
    follower.complete_log_writes()
    assert follower.paxos.decided_end == delay


def test_read_waits_for_shared_votes() -> None:
    leader = SingleNode(1)
    own = leader.become_leader()
    share_vote(leader)
    read_id, heartbeat = start_read(leader)
    assert leader.ack_heartbeat(3, heartbeat).reads_ready == ()
    assert leader.receive_vote(2, own, 0).reads_ready == (ReadReady(read_id, slot(1)),)


@pytest.mark.parametrize("changes_voters", [False, True])
def test_ballot_check_waits_for_shared_votes_only_during_a_change_of_voters(changes_voters: bool) -> None:
    leader = SingleNode(1)
    leader.become_leader()
    if changes_voters:
        leader.paxos.propose(configuration_of(2, 3, 4, epoch=9), leader.now)
    share_vote(leader)
    read_id = leader.paxos.confirm_ballot(leader.now)
    (heartbeat, *_) = messages_of(leader.take_effects(), Heartbeat)
    assert leader.ack_heartbeat(3, heartbeat).reads_ready == (() if changes_voters else (ReadReady(read_id, slot(0)),))


def test_read_that_waits_for_a_shared_vote_fails_with_the_leader() -> None:
    leader = SingleNode(1)
    own = leader.become_leader()
    share_vote(leader)
    read_id = ask(leader, own)
    assert leader.receive(3, Nack(ballot(9, by=3))).reads_failed == (read_id,)


def test_asker_vouches_for_its_own_reads_only() -> None:
    leader = SingleNode(1)
    own = leader.become_leader()
    start_read(leader)
    read_id = ask(leader, own)
    assert leader.take_effects().reads_ready == (ReadReady(read_id, slot(0)),)


def test_asker_with_a_higher_promise_does_not_vouch() -> None:
    leader = SingleNode(1)
    leader.become_leader()
    ask(leader, ballot(9, by=3))
    assert leader.take_effects().reads_ready == ()


def test_asker_is_one_of_three_needed_among_five_voters() -> None:
    leader = SingleNode(1, voters=(1, 2, 3, 4, 5))
    read_id = ask(leader, leader.become_leader())
    (heartbeat, *_) = messages_of(leader.take_effects(), Heartbeat)
    assert leader.ack_heartbeat(2, heartbeat).reads_ready == (), "the asker must not count twice"
    assert leader.ack_heartbeat(3, heartbeat).reads_ready == (ReadReady(read_id, slot(0)),)


def test_learner_does_not_vouch() -> None:
    leader = node_in(configuration_of(1, 2, 3, learners=(4,)), 1)
    ask(leader, leader.become_leader(), by=4)
    assert leader.take_effects().reads_ready == ()


def test_leader_shares_no_vote_that_is_not_on_its_own_disk() -> None:
    leader = SingleNode()
    current = leader.become_leader()
    first_write = leader.propose("a").log_write
    leader.paxos.propose(b"b", leader.now, awaited_by=(node(2),))
    leader.take_effects()
    assert not messages_of(leader.receive_vote(3, current, 1), Accepted)
    leader.paxos.on_persisted(first_write.write_id, leader.now)
    assert not messages_of(leader.take_effects(), Accepted)
    assert messages_of(leader.complete_log_writes(), Accepted) == [Accepted(current, slot(0), slot(2))]


def test_shared_votes_leave_out_a_slot_in_which_the_leader_has_not_voted() -> None:
    current = ballot(1, by=1)
    schedule = ConfigurationSchedule(SingleNode().paxos.configurations(), reconfig_delay_slots=4)
    leader = LeaderState(
        PaxosConfig(acceptor_id=node(1)), PhaseOne(current, slot(0)), schedule, decided_end=slot(0), now=0
    )
    leader.propose(payload("a"), now=0)
    leader.propose(payload("b"), now=0, awaited_by=(node(2),))
    outbox = Outbox(node(1), DurabilityBarrier(durable_promise=current))
    vote = Accepted(current, slot(1), slot(2))
    share_votes(leader, vote, outbox)
    assert messages_of(outbox.effects, Accepted) == [vote]


def test_shared_vote_that_overtakes_its_accept_decides_nothing() -> None:
    assert not SingleNode().receive_vote(2, ballot(1, by=2), 0).decided


def test_shared_vote_writes_nothing_below_a_snapshot() -> None:
    follower, current = SingleNode(), ballot(1, by=2)
    follower.receive(2, make_accept(current, slot(0), payload("a")))
    follower.receive_vote(2, current, 0)
    follower.install_snapshot(decided_end=1)
    assert follower.complete_log_writes().log_write is None
