"""Phase 2: pipelining, counting votes, announcing decisions and reporting the outcome of proposals.

A `SingleNode` is one Paxos node whose peers, disk and clock are simulated by the test. Its methods return what the node
outputs in response. `receive_vote(sender, ballot, start=n)` delivers an `Accepted` message for slot n. A proposal is
reported as *lost* if another value wins its slot, or if the node skips that slot by installing a snapshot.
"""

from unittest.mock import ANY

import pytest

from kvstore.paxos.durability import AcceptedValue, AcceptRecord
from kvstore.paxos.effects import DecidedValue, Effects, Role
from kvstore.paxos.messages import (
    Accept,
    Accepted,
    CatchUp,
    Decided,
    DecidedEntry,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    Prepare,
)
from kvstore.paxos.types import Asker, Noop, PaxosConfig, TooManySlotsInFlight
from tests.paxos.harness import (
    SingleNode,
    ballot,
    envelopes_to,
    make_accept,
    make_heartbeat,
    messages_of,
    node,
    payload,
    slot,
    tick_and_collect_heartbeats,
)

# Pipelining and durability


def test_slots_in_flight_are_limited() -> None:
    leader = SingleNode(1, inflight_slots_max=3)
    own_ballot = leader.become_leader()
    for text in "abc":
        leader.propose(text)
    assert leader.paxos.proposal_capacity == 0
    with pytest.raises(TooManySlotsInFlight):
        leader.paxos.propose(b"d", leader.now)
    assert leader.take_effects().messages == (), "nothing was proposed"
    leader.receive_vote(2, own_ballot, start=0)
    leader.receive_vote(3, own_ballot, start=0)
    assert leader.paxos.proposal_capacity == 1
    assert leader.propose("d").messages[0] == Envelope(
        node(2), make_accept(own_ballot, slot(3), payload("d"), decided_end=1)
    )


def test_leaders_own_vote_counts_only_when_durable() -> None:
    leader = SingleNode(1)
    own_ballot = leader.become_leader()
    effects = leader.propose("v")
    assert effects.log_write is not None
    assert effects.log_write.records == (AcceptRecord(slot(0), own_ballot, payload("v")),)
    assert effects.messages == envelopes_to(leader.peers, make_accept(own_ballot, slot(0), payload("v"))), (
        "the leader sends Accept without waiting for its own log write"
    )
    assert leader.receive_vote(2, own_ballot, start=0).decided == ()
    assert [d.slot for d in leader.complete_log_writes().decided] == [0]


def test_late_vote_has_no_effect() -> None:
    leader = SingleNode(1)
    own_ballot = leader.become_leader()
    leader.propose("a")
    leader.propose("b")
    vote = Accepted(own_ballot, start=slot(0), end=slot(1))
    leader.receive(2, vote)
    leader.complete_log_writes()
    assert leader.paxos.status().decided_end == 1
    before = leader.paxos.status()
    no_effects = Effects(
        log_write=None,
        messages=(),
        decided=(),
        proposals_lost=(),
        reads_ready=(),
        reads_failed=(),
        log_reads=(),
        leadership_change=None,
    )
    assert (leader.receive(3, vote), leader.paxos.status()) == (no_effects, before)


def test_follower_votes_decide_before_leaders_write_completes() -> None:
    leader = SingleNode(1)
    own_ballot = leader.become_leader()
    leader.propose("v")
    leader.receive_vote(2, own_ballot, start=0)
    (decided,) = leader.receive_vote(3, own_ballot, start=0).decided
    assert decided.value == payload("v")
    assert leader.complete_log_writes().decided == (), "decided twice"


def test_follower_batches_accepts_into_one_write_and_reply() -> None:
    follower = SingleNode(2)
    for number in range(3):
        follower.paxos.receive(node(1), make_accept(ballot(1, by=1), slot(number), payload(str(number))), 0.0)
    effects = follower.take_effects()
    assert effects.log_write is not None
    assert len(effects.log_write.records) == 4, "a promise and three accepts"
    assert effects.messages == ()
    assert follower.complete_log_writes().messages == (
        Envelope(node(1), Accepted(ballot(1, by=1), start=slot(0), end=slot(3))),
    )


def test_accept_is_retransmitted_only_after_a_later_heartbeat_has_arrived() -> None:
    leader = SingleNode(1, voters=(1, 2, 3, 4, 5))
    own_ballot = leader.become_leader()
    (earlier, *_) = tick_and_collect_heartbeats(leader)
    leader.propose("v")
    leader.receive_vote(2, own_ballot, start=0)
    resent = []
    for _ in range(4):
        effects = [leader.tick()]
        (later, *_) = messages_of(effects[0], Heartbeat)
        effects += [leader.ack_heartbeat(2, later), leader.ack_heartbeat(3, later), leader.ack_heartbeat(4, earlier)]
        resent.append([e for each in effects for e in each.messages if isinstance(e.message, Accept)])
    assert resent == [[], [], [Envelope(node(3), make_accept(own_ballot, slot(0), payload("v")))], []]


def test_vote_for_other_ballot_is_ignored() -> None:
    leader = SingleNode(1, promised=ballot(1, by=1))
    own_ballot = leader.become_leader()
    leader.propose("v")
    leader.receive_vote(2, ballot(1, by=1), start=0)
    assert leader.receive_vote(3, ballot(1, by=1), start=0).decided == ()
    leader.receive_vote(2, own_ballot, start=0)
    assert len(leader.receive_vote(3, own_ballot, start=0).decided) == 1


def test_follower_fetches_slot_accepted_in_older_ballot() -> None:
    accepted = {0: AcceptedValue(ballot(1, by=3), payload("old")), 1: AcceptedValue(ballot(2, by=1), payload("new"))}
    follower = SingleNode(2, promised=ballot(2, by=1), accepted=accepted)
    effects = follower.receive(1, make_heartbeat(ballot(2, by=1), decided_end=2))
    assert effects.decided == ()
    assert effects.messages == (
        Envelope(node(1), HeartbeatReply(ballot(2, by=1), heartbeat_number=1, sent_at=0.0, decided_end=slot(0))),
        Envelope(node(1), CatchUp(slot(0), entries_max=1, bytes_max=ANY)),
    )


def test_decision_is_announced_after_short_delay() -> None:
    leader = SingleNode(1)
    own_ballot = leader.become_leader()
    tick_and_collect_heartbeats(leader)
    leader.propose("v")
    leader.receive_vote(2, own_ballot, start=0)
    leader.receive_vote(3, own_ballot, start=0)
    deadline = leader.paxos.next_deadline()
    assert deadline == leader.now + PaxosConfig(acceptor_id=node(1)).announce_delay_s
    (heartbeat, _) = tick_and_collect_heartbeats(leader)  # one for each follower
    assert heartbeat.decided_end == 1


def test_decisions_are_announced_at_once_for_a_followers_read() -> None:
    leader = SingleNode(1)
    own_ballot = leader.become_leader()
    leader.propose("v")
    leader.receive_vote(2, own_ballot, start=0)
    leader.receive_vote(3, own_ballot, start=0)
    leader.paxos.confirm_leadership(leader.now, Asker(node(2), own_ballot))
    assert {type(e.message) for e in leader.take_effects().messages} == {Heartbeat}
    leader.paxos.confirm_leadership(leader.now, Asker(node(2), own_ballot))
    assert leader.take_effects().messages == (), "already announced"


# Proposal outcomes


def test_proposal_adopted_by_next_leader_succeeds() -> None:
    old_leader = SingleNode(1)
    old_leader.become_leader()
    proposal_id = old_leader.paxos.propose(b"v", old_leader.now)
    old_leader.take_effects()
    effects = old_leader.receive(2, Prepare(ballot(9, by=2), slot(0)))
    assert effects.proposals_lost == (), "the outcome is still open"
    old_leader.receive(2, make_accept(ballot(9, by=2), slot(0), payload("v")))
    effects = old_leader.receive(2, make_heartbeat(ballot(9, by=2), decided_end=1))
    assert effects.decided == (DecidedValue(slot(0), payload("v"), proposal_id),)


def test_proposal_is_lost_if_other_value_wins_slot() -> None:
    old_leader = SingleNode(1)
    old_leader.become_leader()
    proposal_id = old_leader.paxos.propose(b"v", old_leader.now)
    old_leader.take_effects()
    old_leader.receive(2, Prepare(ballot(9, by=2), slot(0)))
    effects = old_leader.receive(2, Decided((DecidedEntry(slot(0), ballot(9, by=2), Noop()),), decided_end=slot(1)))
    assert effects.proposals_lost == effects.decided == (), "its own vote is not yet overwritten on disk"
    effects = old_leader.complete_log_writes()
    assert effects.decided == (DecidedValue(slot(0), Noop(), proposal_id=None),)
    assert effects.proposals_lost == (proposal_id,)


def test_proposal_below_snapshot_is_lost() -> None:
    old_leader = SingleNode(1)
    old_leader.become_leader()
    proposal_id = old_leader.paxos.propose(b"v", old_leader.now)
    old_leader.take_effects()
    effects = old_leader.install_snapshot(decided_end=50)
    assert effects.proposals_lost == (proposal_id,)
    assert effects.decided == ()
    assert old_leader.paxos.status().role is Role.FOLLOWER
    assert old_leader.paxos.status().decided_end == 50


def test_outdated_snapshot_is_ignored() -> None:
    replica = SingleNode(1, decided_end=60)
    before = replica.paxos.status()
    replica.install_snapshot(decided_end=50)
    assert replica.paxos.status() == before
