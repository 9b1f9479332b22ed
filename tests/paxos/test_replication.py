"""Phase 2: pipelining, counting votes, announcing decisions and reporting the outcome of proposals.

`Harness(n)` runs node n's `Paxos` object (`core`) while the test plays its peers; `sync` completes its disk writes. A
ballot is (round, acceptor id). `decided_end` is the first undecided slot (log position). `heartbeat_number` numbers a
leader's heartbeats. `proposal_capacity` is how many more values a leader may propose. `drain` returns the node's
pending `Effects`. `receive_vote(n, ballot, start=s)` delivers node n's vote for slot s.
"""

import pytest

from kvstore.paxos.durability import AcceptedValue, AcceptRecord, EffectiveConfiguration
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
from kvstore.paxos.types import Noop, PaxosConfig, TooManySlotsInFlight
from tests.paxos.harness import Harness, ballot, config_of, next_heartbeats, node, payload, slot, to_all

# Pipelining and durability


def test_window_limits_slots_in_flight() -> None:
    leader = Harness(1, inflight_slots_max=3)
    own_ballot = leader.become_leader()
    for text in "abc":
        leader.propose(text)
    assert leader.core.proposal_capacity == 0
    with pytest.raises(TooManySlotsInFlight):
        leader.core.propose(b"d", leader.now)
    assert leader.drain().messages == (), "nothing was proposed"
    leader.receive_vote(2, own_ballot, start=0)
    leader.receive_vote(3, own_ballot, start=0)
    assert leader.core.proposal_capacity == 1
    assert leader.propose("d").messages[0] == Envelope(
        node(2), Accept(own_ballot, slot(3), payload("d"), decided_end=slot(1))
    )


def test_leaders_own_vote_counts_only_when_durable() -> None:
    leader = Harness(1)
    own_ballot = leader.become_leader()
    effects = leader.propose("v")
    assert effects.write is not None
    assert effects.write.records == (AcceptRecord(slot(0), own_ballot, payload("v")),)
    assert effects.messages == to_all(leader.peers, Accept(own_ballot, slot(0), payload("v"), decided_end=slot(0))), (
        "Accept needs no fsync"
    )
    assert leader.receive_vote(2, own_ballot, start=0).decided == ()
    assert [d.slot for d in leader.sync().decided] == [0]


def test_late_vote_has_no_effect() -> None:
    leader = Harness(1)
    own_ballot = leader.become_leader()
    leader.propose("a")
    leader.propose("b")
    vote, both = Accepted(own_ballot, start=slot(0), end=slot(1)), Accepted(own_ballot, start=slot(0), end=slot(2))
    assert not leader.core.is_redundant_vote(vote)
    leader.receive(2, vote)
    leader.sync()
    assert leader.core.status().decided_end == 1
    assert (leader.core.is_redundant_vote(vote), leader.core.is_redundant_vote(both)) == (True, False)
    before = leader.core.status()
    no_effects = Effects(
        write=None,
        messages=(),
        decided=(),
        proposals_lost=(),
        reads_ready=(),
        reads_failed=(),
        log_reads=(),
        leadership_change=None,
    )
    assert (leader.receive(3, vote), leader.core.status()) == (no_effects, before)


def test_follower_votes_decide_before_leaders_write_completes() -> None:
    leader = Harness(1)
    own_ballot = leader.become_leader()
    leader.propose("v")
    leader.receive_vote(2, own_ballot, start=0)
    (decided,) = leader.receive_vote(3, own_ballot, start=0).decided
    assert decided.value == payload("v")
    assert leader.sync().decided == (), "decided twice"


def test_follower_batches_accepts_into_one_write_and_reply() -> None:
    follower = Harness(2)
    for number in range(3):
        follower.core.receive(
            node(1), Accept(ballot(1, 1), slot(number), payload(str(number)), decided_end=slot(0)), 0.0
        )
    effects = follower.drain()
    assert effects.write is not None
    assert len(effects.write.records) == 4, "a promise and three accepts"
    assert effects.messages == ()
    assert follower.sync().messages == (Envelope(node(1), Accepted(ballot(1, 1), start=slot(0), end=slot(3))),)


def test_accept_is_retransmitted_to_missing_voters() -> None:
    leader = Harness(1, voters=(1, 2, 3, 4, 5))
    own_ballot = leader.become_leader()
    leader.propose("v")
    leader.receive_vote(2, own_ballot, start=0)
    effects = leader.tick(after_s=0.31)  # just over three heartbeat intervals
    resent = [e for e in effects.messages if isinstance(e.message, Accept)]
    assert resent == list(
        to_all((node(3), node(4), node(5)), Accept(own_ballot, slot(0), payload("v"), decided_end=slot(0)))
    )


def test_vote_for_other_ballot_is_ignored() -> None:
    leader = Harness(1, promised=ballot(1, 1))
    own_ballot = leader.become_leader()
    leader.propose("v")
    leader.receive_vote(2, ballot(1, 1), start=0)
    assert leader.receive_vote(3, ballot(1, 1), start=0).decided == ()
    leader.receive_vote(2, own_ballot, start=0)
    assert len(leader.receive_vote(3, own_ballot, start=0).decided) == 1


def test_follower_fetches_slot_accepted_in_older_ballot() -> None:
    accepted = {0: AcceptedValue(ballot(1, 3), payload("old")), 1: AcceptedValue(ballot(2, 1), payload("new"))}
    follower = Harness(2, promised=ballot(2, 1), accepted=accepted)
    effects = follower.receive(1, Heartbeat(ballot(2, 1), decided_end=slot(2), heartbeat_number=1, sent_at=0.0))
    assert effects.decided == ()
    assert effects.messages == (
        Envelope(node(1), HeartbeatReply(ballot(2, 1), heartbeat_number=1, sent_at=0.0, decided_end=slot(0))),
        Envelope(node(1), CatchUp(slot(0))),
    )


def test_decision_is_announced_after_short_delay() -> None:
    leader = Harness(1)
    own_ballot = leader.become_leader()
    next_heartbeats(leader)
    leader.propose("v")
    leader.receive_vote(2, own_ballot, start=0)
    leader.receive_vote(3, own_ballot, start=0)
    deadline = leader.core.next_deadline()
    assert deadline == leader.now + PaxosConfig(acceptor_id=node(1)).announce_delay_s
    (heartbeat, _) = next_heartbeats(leader)
    assert heartbeat.decided_end == 1


def test_announce_decided_skips_delay() -> None:
    leader = Harness(1)
    own_ballot = leader.become_leader()
    leader.propose("v")
    leader.receive_vote(2, own_ballot, start=0)
    leader.receive_vote(3, own_ballot, start=0)
    leader.core.announce_decided(leader.now)
    assert {type(e.message) for e in leader.drain().messages} == {Heartbeat}
    leader.core.announce_decided(leader.now)
    assert leader.drain().messages == (), "already announced"


# Proposal outcomes


def test_proposal_adopted_by_next_leader_succeeds() -> None:
    old_leader = Harness(1)
    old_leader.become_leader()
    proposal_id = old_leader.core.propose(b"v", old_leader.now)
    old_leader.drain()
    effects = old_leader.receive(2, Prepare(ballot(9, 2), slot(0)))
    assert effects.proposals_lost == (), "the outcome is still open"
    old_leader.receive(2, Accept(ballot(9, 2), slot(0), payload("v"), decided_end=slot(0)))
    effects = old_leader.receive(2, Heartbeat(ballot(9, 2), decided_end=slot(1), heartbeat_number=1, sent_at=0.0))
    assert effects.decided == (DecidedValue(slot(0), payload("v"), proposal_id),)


def test_proposal_is_lost_if_other_value_wins_slot() -> None:
    old_leader = Harness(1)
    old_leader.become_leader()
    proposal_id = old_leader.core.propose(b"v", old_leader.now)
    old_leader.drain()
    old_leader.receive(2, Prepare(ballot(9, 2), slot(0)))
    effects = old_leader.receive(2, Decided((DecidedEntry(slot(0), ballot(9, 2), Noop()),), decided_end=slot(1)))
    assert effects.proposals_lost == effects.decided == (), "its own vote is not yet overwritten on disk"
    effects = old_leader.sync()
    assert effects.decided == (DecidedValue(slot(0), Noop(), None),)
    assert effects.proposals_lost == (proposal_id,)


def test_proposal_below_snapshot_is_lost() -> None:
    old_leader = Harness(1)
    old_leader.become_leader()
    proposal_id = old_leader.core.propose(b"v", old_leader.now)
    old_leader.drain()
    configurations = (EffectiveConfiguration(slot(0), config_of(1, 2, 3)),)
    old_leader.core.on_snapshot_installed(decided_end=slot(50), configurations=configurations, now=old_leader.now)
    effects = old_leader.drain()
    assert effects.proposals_lost == (proposal_id,)
    assert effects.decided == ()
    assert old_leader.core.status().role is Role.FOLLOWER
    assert old_leader.core.status().decided_end == 50


def test_outdated_snapshot_is_ignored() -> None:
    replica = Harness(1, decided_end=60)
    before = replica.core.status()
    configurations = (EffectiveConfiguration(slot(0), config_of(1, 2, 3)),)
    replica.core.on_snapshot_installed(decided_end=slot(50), configurations=configurations, now=0.0)
    assert replica.core.status() == before
