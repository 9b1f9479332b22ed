"""Leader election: failover, pre-vote, campaigns, stepping down and the election timer.

A `SingleNode` is one Paxos instance whose peers, disk and clock the test simulates. Its methods return what the node
outputs in response. Its `tick` advances the clock, by default to the node's next timer.
"""

from random import Random

import pytest

from kvstore.paxos.durability import AcceptedValue
from kvstore.paxos.effects import Role
from kvstore.paxos.election import Delay, Election
from kvstore.paxos.messages import (
    Accept,
    AcceptedEntry,
    CatchUp,
    Decided,
    Envelope,
    Heartbeat,
    Nack,
    Prepare,
    PreVote,
    PreVoteReply,
    Promise,
)
from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import ZERO_BALLOT, NotLeader, PaxosConfig
from tests.paxos.cluster import ELECTION_TIMEOUT_S, Cluster, start_cluster
from tests.paxos.harness import (
    SingleNode,
    ballot,
    decided_reply,
    envelopes_to,
    make_heartbeat,
    make_promise,
    messages_of,
    node,
    payload,
    pre_vote_grant,
    slot,
)

CONFIG = PaxosConfig(acceptor_id=node(1), heartbeat_s=0.1, election_timeout_s=1.0)


def delay_heartbeats_until_election_attempt(cluster: Cluster, node_id: int) -> None:
    """Let a follower's short election timer fire. The leader's next heartbeat could otherwise arrive first."""
    cluster.sent.clear()
    cluster.hold_if = lambda packet: packet.to == node_id and isinstance(packet.message, Heartbeat)
    cluster.run_until(lambda: bool(cluster.sent_by(node_id, PreVote | Prepare)), within_s=ELECTION_TIMEOUT_S / 2)
    cluster.release_held_messages()


# Failover and pre-vote


def test_first_election_does_not_wait_for_election_timeout() -> None:
    cluster = Cluster((1, 2, 3))
    assert cluster.run_until(lambda: bool(cluster.leaders()), within_s=1.0) < 0.4


def test_only_voter_campaigns_at_once() -> None:
    cluster = Cluster((1,))
    assert cluster.run_until(lambda: bool(cluster.leaders()), within_s=1.0) < 0.1


@pytest.mark.parametrize("seed", range(10))
def test_rejoining_node_does_not_depose_leader(seed: int) -> None:
    cluster = start_cluster(seed=seed)
    before = cluster.paxos(1).status().ballot
    cluster.isolate(3)
    cluster.run(10.0)
    assert cluster.paxos(3).status().leader is None
    cluster.heal()
    cluster.run(3.0)
    assert cluster.leaders() == [1]
    assert [cluster.paxos(n).status().ballot for n in (1, 2, 3)] == [before] * 3


def test_restarted_node_does_not_depose_leader() -> None:
    cluster = start_cluster()
    before = cluster.paxos(1).status().ballot
    cluster.crash(node(3))
    cluster.run(0.5)
    cluster.restart(node(3))
    delay_heartbeats_until_election_attempt(cluster, 3)
    cluster.run(3.0)
    assert cluster.paxos(3).status().leader == 1
    assert cluster.paxos(1).status().ballot == before


@pytest.mark.parametrize("seed", range(20))
def test_failover_after_election_timeout(seed: int) -> None:
    cluster = start_cluster(seed=seed)
    cluster.crash(node(1))
    elapsed_s = cluster.run_until(lambda: bool(cluster.leaders()), within_s=4 * ELECTION_TIMEOUT_S)
    assert elapsed_s >= ELECTION_TIMEOUT_S * 0.9


@pytest.mark.parametrize("seed", range(20))
def test_lost_connections_speed_up_failover(seed: int) -> None:
    cluster = start_cluster(seed=seed)
    cluster.crash(node(1))
    cluster.link_lost(2, peer=1)
    cluster.link_lost(3, peer=1)
    assert cluster.run_until(lambda: bool(cluster.leaders()), within_s=4 * ELECTION_TIMEOUT_S) < ELECTION_TIMEOUT_S


@pytest.mark.parametrize("seed", range(5))
def test_first_follower_to_lose_the_leader_wins_once_the_second_does(seed: int) -> None:
    cluster = start_cluster(seed=seed)
    cluster.crash(node(1))
    cluster.link_lost(2, peer=1)
    cluster.run(0.2)
    assert not cluster.leaders()
    cluster.link_lost(3, peer=1)
    cluster.run_until_idle()
    assert cluster.leaders() == [2]


def test_rejected_pre_vote_is_forgotten_when_the_leader_is_heard() -> None:
    follower = SingleNode(2)
    follower.receive(1, make_heartbeat(ballot(1, by=1)))
    follower.receive(3, PreVote(pre_vote_id=7))
    follower.receive(1, make_heartbeat(ballot(1, by=1)))
    follower.paxos.on_link_lost(node(1), 0.0)
    assert not follower.paxos.take_effects().messages
    assert follower.paxos.next_deadline() <= 0.1


def test_one_lost_connection_does_not_depose_leader() -> None:
    cluster = start_cluster()
    cluster.link_lost(2, peer=1)
    delay_heartbeats_until_election_attempt(cluster, 2)
    cluster.run(2.0)
    assert cluster.leaders() == [1]
    assert cluster.paxos(1).status().ballot.round == 1


def test_only_leader_disconnect_shortens_timer() -> None:
    follower = SingleNode(2)
    follower.receive(1, make_heartbeat(ballot(1, by=1)))
    before = follower.paxos.next_deadline()
    follower.paxos.on_link_lost(node(3), 0.0)
    assert follower.paxos.next_deadline() == before
    follower.paxos.on_link_lost(node(1), 0.0)
    assert follower.paxos.next_deadline() <= 0.1


def test_isolated_leader_steps_down() -> None:
    cluster = start_cluster()
    cluster.isolate(1)
    elapsed_s = cluster.run_until(lambda: 1 not in cluster.leaders(), within_s=ELECTION_TIMEOUT_S + 0.2)
    assert elapsed_s >= ELECTION_TIMEOUT_S - 0.15
    with pytest.raises(NotLeader):
        cluster.propose(1, b"v")
    cluster.sent.clear()
    cluster.run(5.0)
    sent = cluster.sent_by(1, object)  # messages of every type
    assert sent, "expected pre-votes"
    assert {type(message) for message in sent} <= {PreVote, CatchUp}, "heartbeats must stop"


def test_leader_survives_loss_of_minority() -> None:
    cluster = start_cluster(size=5)
    cluster.isolate(4)
    cluster.isolate(5)
    cluster.run(5.0)
    assert [cluster.paxos(n).status().leader for n in (4, 5)] == [None, None]
    assert cluster.paxos(1).status().role is Role.LEADER


def test_pre_vote_reply_needs_no_write() -> None:
    follower = SingleNode(2, promised=ballot(3, by=1), decided_end=4)
    effects = follower.receive(3, PreVote(pre_vote_id=7))
    assert effects.messages == (
        Envelope(node(3), pre_vote_grant(pre_vote_id=7, promised=ballot(3, by=1), decided_end=4)),
    )
    assert effects.log_write is None
    follower.receive(1, make_heartbeat(ballot(3, by=1), decided_end=4))
    assert follower.receive(3, PreVote(pre_vote_id=8)).messages == (
        Envelope(
            node(3), PreVoteReply(pre_vote_id=8, has_live_leader=True, promised=ballot(3, by=1), decided_end=slot(4))
        ),
    )


def test_campaign_needs_quorum_of_current_pre_vote() -> None:
    candidate = SingleNode(1, voters=(1, 2, 3, 4, 5))
    (first, *_) = [e.message for e in candidate.tick().messages]
    assert first == PreVote(pre_vote_id=1)
    candidate.tick()
    grant = pre_vote_grant(pre_vote_id=2, promised=ballot(6, by=4))
    assert candidate.receive(2, pre_vote_grant(pre_vote_id=1)).log_write is None, "stale pre-vote id"
    refusal = PreVoteReply(pre_vote_id=2, has_live_leader=True, promised=ZERO_BALLOT, decided_end=slot(0))
    assert candidate.receive(2, refusal).log_write is None, "not granted"
    assert candidate.receive(3, grant).log_write is None, "two of five"
    assert candidate.receive(3, grant).log_write is None, "duplicate"
    assert candidate.receive(4, grant).log_write is not None
    assert candidate.paxos.status().ballot == ballot(7, by=1), "must exceed the reported promises"


# Campaigns


@pytest.mark.parametrize("seed", range(20))
def test_simultaneous_candidates_converge(seed: int) -> None:
    cluster = Cluster((1, 2, 3), seed=seed)
    cluster.pass_time(0.3)
    for node_id in (1, 2, 3):
        cluster.tick(node_id)
    cluster.run_until_idle()
    assert len({packet.sender for packet in cluster.sent_messages(Prepare)}) > 1
    cluster.run_until(lambda: len(cluster.leaders()) == 1, within_s=4 * ELECTION_TIMEOUT_S)
    winner = cluster.leader()
    cluster.run(3.0)
    assert cluster.leaders() == [winner]


def test_nack_ends_campaign_and_raises_next_ballot() -> None:
    candidate = SingleNode(1)
    own_ballot = candidate.campaign()
    effects = candidate.receive(2, Nack(ballot(8, by=3)))
    assert effects.messages == ()
    assert effects.leadership_change is not None
    assert effects.leadership_change.role is Role.FOLLOWER
    candidate.receive(2, make_promise(own_ballot))
    assert candidate.paxos.status().role is Role.FOLLOWER, "the promise is for an abandoned ballot"
    assert candidate.campaign() == ballot(9, by=1)


def test_stale_nack_is_ignored() -> None:
    leader = SingleNode(1, promised=ballot(4, by=2))
    own_ballot = leader.become_leader()
    assert own_ballot == ballot(5, by=1)
    leader.receive(2, Nack(ballot(4, by=3)))
    assert leader.paxos.status().role is Role.LEADER


def test_failed_candidate_delays_election_by_at_most_two_adaptive_timeouts() -> None:
    voter = SingleNode(2)
    voter.receive(
        1, Heartbeat(ballot(3, by=1), decided_end=slot(0), heartbeat_number=1, sent_at=0.0, round_trip_timeout_s=5.0)
    )
    voter.receive(3, Prepare(ballot(4, by=3), slot(0)))
    (promise,) = voter.complete_log_writes().messages
    assert isinstance(promise.message, Promise)
    assert voter.tick(after_s=9.9).messages == (), "the election timeout is twice the quorum's round-trip timeout"
    assert voter.tick().messages == envelopes_to((node(1), node(3)), PreVote(pre_vote_id=1))
    assert voter.now <= 20.0


def test_prepare_is_retransmitted() -> None:
    candidate = SingleNode(1, voters=(1, 2, 3, 4, 5))
    own_ballot = candidate.campaign()
    candidate.receive(2, make_promise(own_ballot))
    effects = candidate.tick()
    assert effects.messages == envelopes_to((node(3), node(4), node(5)), Prepare(own_ballot, slot(0)))


def test_new_leader_sends_heartbeat_immediately() -> None:
    leader = SingleNode(1)
    own_ballot = leader.campaign()
    effects = leader.receive(2, make_promise(own_ballot))
    assert effects.messages == envelopes_to(leader.peers, make_heartbeat(own_ballot, sent_at=leader.now))
    assert leader.paxos.next_deadline() == leader.now + 0.1
    assert leader.tick().messages == envelopes_to(
        leader.peers, make_heartbeat(own_ballot, heartbeat_number=2, sent_at=leader.now)
    )


def test_leadership_change_is_reported_once() -> None:
    follower = SingleNode(2)
    change = follower.receive(1, make_heartbeat(ballot(1, by=1))).leadership_change
    assert change is not None
    assert (change.leader, change.ballot, change.role) == (1, ballot(1, by=1), Role.FOLLOWER)
    assert follower.receive(1, make_heartbeat(ballot(1, by=1), heartbeat_number=2)).leadership_change is None


def test_large_promise_is_paged() -> None:
    cluster = Cluster((1, 2, 3), page_entries_max=2, inflight_slots_max=16)
    cluster.elect(1)
    cluster.isolate(3)
    for number in range(10):
        cluster.propose(1, b"%d" % number)
    while any(isinstance(p.message, Accept) for p in cluster.in_flight):
        cluster.deliver()
    cluster.complete_log_write(node(2))
    cluster.crash(node(1))
    cluster.drop_in_flight()
    cluster.heal()
    cluster.sent.clear()
    cluster.run_until(lambda: bool(cluster.leaders()), within_s=4.0)
    pages, prepares = cluster.sent_by(2, Promise), cluster.sent_by(3, Prepare)
    # Only node 2 still has the ten values. Node 3 must have fetched them in five pages of two.
    assert cluster.leader() == 3
    assert [p.next_page_start for p in pages] == [2, 4, 6, 8, None]
    assert len(prepares) >= 5
    cluster.run(0.5)
    assert cluster.applied_values(2)[:10] == cluster.applied_values(3)[:10] == [payload(str(n)) for n in range(10)]


def test_partial_promise_does_not_count() -> None:
    candidate = SingleNode(1)
    own_ballot = candidate.campaign()
    entry = AcceptedEntry(slot(0), ZERO_BALLOT, payload("a"))
    effects = candidate.receive(2, make_promise(own_ballot, accepted=(entry,), next_page_start=1))
    assert candidate.paxos.status().role is Role.CANDIDATE
    assert effects.messages == (Envelope(node(2), Prepare(own_ballot, slot(1))),)
    candidate.receive(2, make_promise(own_ballot, page_start=1))
    assert candidate.paxos.status().role is Role.LEADER


def test_leader_still_names_itself_after_the_last_pages_of_its_own_promise() -> None:
    old = ballot(1, by=2)
    votes = {number: AcceptedValue(old, payload(str(number))) for number in range(3)}
    leader = SingleNode(promised=old, accepted=votes, page_entries_max=1)
    leader.tick()
    promise_write = leader.receive(2, pre_vote_grant(pre_vote_id=1)).log_write
    leader.receive(2, decided_reply("a", in_ballot=ballot(1, by=3)))  # the second page will wait for this write
    leader.paxos.on_persisted(promise_write.write_id, leader.now)
    for peer in leader.peers:
        leader.receive(peer, make_promise(leader.paxos.ballot, decided_end=1))
    assert leader.paxos.leader == 1
    leader.complete_log_writes()
    assert leader.paxos.leader == 1


def test_candidate_waits_as_long_for_the_disks_of_its_peers_as_for_its_own() -> None:
    sync_s = 5 * ELECTION_TIMEOUT_S
    candidate = SingleNode()
    candidate.tick()
    candidate.receive(2, pre_vote_grant(pre_vote_id=1))
    candidate.tick(sync_s)
    (prepare, _) = messages_of(candidate.complete_log_writes(), Prepare)
    candidate.tick(sync_s)
    candidate.receive(2, make_promise(prepare.ballot))
    assert candidate.paxos.is_leader


def test_rejected_prepare_does_not_postpone_an_election() -> None:
    voter = SingleNode(promised=ballot(2, by=3))
    deadline = voter.paxos.next_deadline()
    voter.receive(2, Prepare(ballot(1, by=2), slot(0)))
    assert voter.paxos.next_deadline() == deadline


def test_timed_out_candidate_starts_pre_vote_immediately() -> None:
    candidate = SingleNode(1)
    candidate.campaign()
    while candidate.paxos.status().role is Role.CANDIDATE:
        effects = candidate.tick()
    assert [e.message for e in effects.messages] == [PreVote(pre_vote_id=2), PreVote(pre_vote_id=2)]


def test_pre_vote_from_former_leader_is_granted() -> None:
    follower = SingleNode(2)
    follower.receive(1, make_heartbeat(ballot(1, by=1)))
    (to_peer,) = messages_of(follower.receive(3, PreVote(pre_vote_id=1)), PreVoteReply)
    (to_leader,) = messages_of(follower.receive(1, PreVote(pre_vote_id=1)), PreVoteReply)
    assert (to_peer.has_live_leader, to_leader.has_live_leader) == (True, False)


def test_promise_cancels_own_pre_vote() -> None:
    follower = SingleNode(2)
    (pre_vote, _) = messages_of(follower.tick(), PreVote)
    follower.receive(1, Prepare(ballot(1, by=1), slot(0)))
    follower.complete_log_writes()
    follower.receive(3, pre_vote_grant(pre_vote_id=pre_vote.pre_vote_id))
    assert follower.paxos.status().role is Role.FOLLOWER


def test_paged_phase_1_may_outlast_election_timeout() -> None:
    """Each page must extend the election timers, or candidates with a large backlog preempt each other forever."""
    cluster = Cluster((1, 2, 3), page_entries_max=1, inflight_slots_max=64)
    cluster.elect(1)
    cluster.run_until_idle()
    for number in range(60):
        cluster.propose(1, b"%d" % number)
    for _ in range(len(cluster.in_flight)):
        cluster.deliver()
    while cluster.complete_one_log_write_per_node():
        pass
    cluster.drop_in_flight()
    for node_id in cluster.up:
        cluster.crash(node_id)
        cluster.restart(node_id)
    assert [cluster.paxos(n).status().decided_end for n in cluster.nodes] == [0, 0, 0]
    start = cluster.now
    while not cluster.leaders():
        # One round trip for each of the 60 pages, plus a few election timeouts.
        assert cluster.now - start < 60 * 2 * 0.05 + 8.0, "no leader was elected"
        cluster.pass_time(0.05)  # message latency
        for _ in range(len(cluster.in_flight)):
            cluster.deliver()
        cluster.complete_one_log_write_per_node()
    assert cluster.now - start > 4.0, "phase 1 should span several election timeouts"


def test_leader_steps_down_if_decided_slots_are_unavailable() -> None:
    """Node 2 reports three slots as decided and then fails. Only a new phase 1 may propose in them again."""
    leader = SingleNode(1, promised=ballot(1, by=2))
    own_ballot = leader.campaign()
    leader.receive(2, make_promise(own_ballot, decided_end=3))
    assert leader.paxos.status().role is Role.LEADER
    for _ in range(100):
        effects = leader.tick()
        if leader.paxos.status().role is not Role.LEADER:
            break
        for e in effects.messages:
            if e.to == 3 and isinstance(e.message, Heartbeat):
                leader.ack_heartbeat(3, e.message)
            if e.to == 3 and isinstance(e.message, CatchUp):
                leader.receive(3, Decided((), decided_end=slot(0)))
    assert leader.paxos.status().role is Role.FOLLOWER
    assert leader.now < 5.0


def test_follower_returns_to_lower_ballot_when_higher_leader_fails() -> None:
    follower = SingleNode(2, promised=ballot(4, by=1))
    follower.receive(3, make_heartbeat(ballot(5, by=3)))
    assert follower.paxos.status().leader == 3
    follower.receive(1, make_heartbeat(ballot(4, by=1)))
    assert follower.paxos.status().leader == 3
    follower.now = 1.5
    follower.receive(1, make_heartbeat(ballot(4, by=1), heartbeat_number=2))
    assert follower.paxos.status().leader == 1


def test_rejoining_node_with_higher_promise_forces_new_ballot() -> None:
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    cluster.isolate(3)
    cluster.run(0.3)
    cluster.receive(sender=2, to=3, message=Prepare(ballot(9, by=2), slot(0)))
    cluster.heal()
    elapsed_s = cluster.run_until(
        lambda: bool(cluster.leaders()) and cluster.paxos(cluster.leader()).status().ballot > ballot(9, by=2),
        within_s=4.0,
    )
    cluster.run(2.0)
    assert len(cluster.leaders()) == 1
    assert elapsed_s < 4.0


def test_busy_leader_detects_quorum_loss() -> None:
    """Every heartbeat is triggered by incoming traffic, so the quorum check must not depend on `tick`."""
    leader = SingleNode(1)
    leader.become_leader()
    while leader.paxos.status().role is Role.LEADER:
        assert leader.now < 1.5
        leader.now += 0.1
        leader.receive(2, CatchUp(slot(0)))
        leader.tick(after_s=0.0)


def test_recovered_values_respect_limit_on_slots_in_flight() -> None:
    leader = SingleNode(1, promised=ballot(1, by=2), inflight_slots_max=2)
    reported = tuple(AcceptedEntry(slot(number), ballot(1, by=2), payload("v")) for number in range(5))
    effects = leader.receive(2, make_promise(leader.campaign(), accepted=reported))
    assert {e.message.slot for e in effects.messages if isinstance(e.message, Accept)} == {0, 1}


# Failure detection


def test_latency_stretches_the_wait_for_a_first_reply_but_not_a_silence() -> None:
    leader = SingleNode(1)
    leader.tick()
    leader.now += 4.0  # the round trip
    leader.receive(2, pre_vote_grant(pre_vote_id=1))
    (prepare, _) = messages_of(leader.complete_log_writes(), Prepare)
    leader.receive(2, make_promise(prepare.ballot))
    (heartbeat, _) = messages_of(leader.tick(after_s=4.0), Heartbeat)  # the first replies are still on their way
    for peer in leader.peers:
        leader.ack_heartbeat(peer, heartbeat)
    leader.tick(after_s=0.8)
    assert leader.paxos.is_leader
    leader.tick(after_s=0.3)
    assert not leader.paxos.is_leader


def test_large_message_keeps_the_leader_but_confirms_no_read() -> None:
    leader, follower = SingleNode(1), SingleNode(2)
    follower.receive(1, make_heartbeat(leader.become_leader()))
    leader.paxos.confirm_leadership(leader.now)
    for _ in range(10):
        assert not messages_of(follower.tick(after_s=0.5), PreVote)
        follower.paxos.heard_from(node(1), follower.now)
        (sign_of_life,) = follower.take_effects().messages
        assert not leader.receive(2, sign_of_life.message).reads_ready
        assert not leader.tick(after_s=0.5).reads_ready
    assert leader.paxos.is_leader


@pytest.mark.parametrize("sender", [2, 3])
def test_voter_waits_only_for_a_large_message_of_its_candidate(sender: int) -> None:
    voter = SingleNode()
    voter.receive(2, Prepare(ballot(1, by=2), slot(0)))
    voter.complete_log_writes()
    for _ in range(10):
        voter.now += ELECTION_TIMEOUT_S / 2
        voter.paxos.heard_from(node(sender), voter.now)
    is_waiting = not messages_of(voter.tick(after_s=0.0), PreVote)
    assert is_waiting == (sender == 2)


def test_node_without_a_vote_gives_up_on_a_silent_leader() -> None:
    learner = SingleNode(4, voters=(1, 2, 3))
    learner.receive(1, make_heartbeat(ballot(1, by=1)))
    assert learner.paxos.leader == 1
    learner.tick()
    assert learner.paxos.leader is None


def test_leader_that_only_gets_pre_votes_steps_down() -> None:
    """Its followers are alive, but cannot hear it."""
    leader = SingleNode(1)
    leader.become_leader()
    for pre_vote_id in range(3):
        leader.receive(2, PreVote(pre_vote_id))
        leader.tick(after_s=0.4)
    assert not leader.paxos.is_leader


# The Election class


def make_election(seed: int = 1) -> Election:
    return Election(CONFIG, AdaptiveTimeouts(CONFIG), Random(seed), highest_seen=ZERO_BALLOT)


@pytest.mark.parametrize("delay", Delay)
def test_timers_are_randomized(delay: Delay) -> None:
    elections = [make_election(seed) for seed in range(50)]
    for election in elections:
        election.restart_timer(delay, 10.0)
    deadlines = {election.deadline for election in elections}
    assert len(deadlines) == 50
    assert 10.0 < min(deadlines) < max(deadlines) <= 10.0 + 2 * CONFIG.election_timeout_s


def test_repeated_disconnects_do_not_postpone_a_delayed_campaign() -> None:
    follower = SingleNode(2, campaign_delay_s=1.5)
    follower.receive(1, make_heartbeat(ballot(1, by=1)))
    for now in (0.0, 0.5, 1.0):
        follower.paxos.on_link_lost(node(1), now)
    assert 1.5 < follower.paxos.next_deadline() <= 1.6


def test_follows_highest_live_ballot() -> None:
    election = make_election()
    assert (election.leader, election.ballot) == (None, ZERO_BALLOT)
    election.follow(ballot(2, by=3), 1.0)
    election.follow(ballot(1, by=2), 1.1)
    assert (election.leader, election.ballot) == (3, ballot(2, by=3))
    election.follow(ballot(3, by=2), 1.2)
    assert (election.leader, election.ballot, election.highest_seen) == (2, ballot(3, by=2), ballot(3, by=2))


def test_following_lower_ballot_keeps_highest_seen() -> None:
    election = make_election()
    election.follow(ballot(9, by=3), 1.0)
    election.follow(ballot(2, by=2), 2.5)
    assert (election.leader, election.ballot, election.highest_seen) == (2, ballot(2, by=2), ballot(9, by=3))


def test_candidate_is_not_reported_as_leader() -> None:
    election = make_election()
    election.follow(ballot(2, by=3), 1.0)
    election.set_leader(None, ballot(3, by=1))
    assert (election.leader, election.ballot) == (None, ballot(3, by=1))
    election.observe_ballot(ballot(2, by=9))
    assert election.highest_seen == ballot(3, by=1)


def test_leader_is_live_for_one_election_timeout() -> None:
    election = make_election()
    assert not election.has_live_leader(0.0)
    election.follow(ballot(1, by=2), 5.0)
    assert election.has_live_leader(5.9)
    assert not election.has_live_leader(6.0)


def test_disconnected_leader_is_not_live() -> None:
    election = make_election()
    election.follow(ballot(1, by=2), 5.0)
    election.on_leader_disconnected(5.1)
    assert not election.has_live_leader(5.1)


def test_leader_contact_cancels_pre_vote() -> None:
    election = make_election()
    election.start_pre_vote(2.0)
    assert election.pre_votes == {node(1): None}  # a dict used as a set: only the node itself has granted it
    election.follow(ballot(1, by=2), 2.1)
    assert election.pre_votes is None


def test_granting_pre_votes_defers_own_only_once() -> None:
    election = make_election()
    election.restart_timer(Delay.LEADER_DISCONNECTED, 2.0)
    election.on_pre_vote_granted(2.0)
    deferred_deadline = election.deadline
    assert 2.5 <= deferred_deadline <= 3.0
    for step in range(1, 20):
        election.on_pre_vote_granted(2.0 + step / 20)
    assert election.deadline == deferred_deadline
    election.start_pre_vote(deferred_deadline)
    election.on_pre_vote_granted(deferred_deadline + 0.4)
    assert election.deadline >= deferred_deadline + 0.9, "defers again after its own pre-vote"


def test_granting_pre_vote_never_shortens_timer() -> None:
    election = make_election()
    election.follow(ballot(1, by=2), 2.0)
    before = election.deadline
    election.on_pre_vote_granted(2.0)
    assert election.deadline >= before


def test_latency_stretches_elections_but_not_failure_detection() -> None:
    slow_network = AdaptiveTimeouts(CONFIG)
    slow_network.adopt_leader_estimate(2.0)  # the leader's timeout for a round trip to a quorum, in seconds
    for seed in range(20):
        election = Election(CONFIG, slow_network, Random(seed), highest_seen=ZERO_BALLOT)
        election.start_pre_vote(10.0)
        assert 12.0 <= election.deadline <= 14.0
        election.restart_timer(Delay.CAMPAIGN, 10.0)
        assert 14.0 <= election.deadline <= 18.0
        election.follow(ballot(1, by=2), 10.0)
        assert 11.0 <= election.deadline <= 12.0
        assert not election.has_live_leader(11.0)


def test_leader_refuses_a_pre_vote() -> None:
    leader = SingleNode()
    leader.become_leader()
    for _ in range(15):  # beyond the election timeout
        leader.ack_heartbeat(3, messages_of(leader.tick(), Heartbeat)[0])
    (reply,) = messages_of(leader.receive(2, PreVote(1)), PreVoteReply)
    assert reply.has_live_leader


def test_election_timer_runs_only_once_the_promise_is_durable() -> None:
    voter = SingleNode()
    voter.receive(2, Prepare(ballot(1, by=2), slot(0)))
    assert not messages_of(voter.tick(), PreVote)
    assert voter.paxos.next_deadline() > voter.now
    voter.now = voter.paxos.next_deadline()
    voter.complete_log_writes()
    assert not messages_of(voter.tick(0.5), PreVote)
    assert messages_of(voter.tick(), PreVote)


def test_candidate_waits_for_a_promise_that_is_still_arriving() -> None:
    candidate = SingleNode()
    candidate.campaign()
    for _ in range(10):
        candidate.paxos.heard_from(node(2), candidate.now)
        candidate.take_effects()
        assert all(sent.to == 3 for sent in candidate.tick(0.5).messages)
    assert candidate.paxos.status().role is Role.CANDIDATE
    assert candidate.paxos.leader is None
