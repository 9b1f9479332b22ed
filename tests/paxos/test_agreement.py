"""Regression tests for the Agreement invariant: a value that lost its slot must never be treated as decided.

A `SingleNode` is one Paxos node for which the test simulates the peers, disk and clock. Its methods return what the
node outputs in response. A node knows that all slots below its `decided_end` are decided.
`decided_reply` builds a peer's answer to `CatchUp`, which reports the given values as decided, from slot 0 on. The
receiver stores such a value in a `LearnRecord`, without voting for it.
"""

import pytest

from kvstore.paxos.durability import AcceptedValue, LearnRecord
from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, AcceptedEntry, CatchUp, Envelope, Prepare, Promise
from tests.paxos.cluster import Cluster
from tests.paxos.harness import (
    SingleNode,
    ballot,
    decided_reply,
    make_accept,
    make_heartbeat,
    make_promise,
    messages_of,
    node,
    payload,
    slot,
)


def test_leader_steps_down_when_its_proposal_lost() -> None:
    """Otherwise its next heartbeat would make followers that accepted the losing value decide it."""
    leader = SingleNode(1)
    own_ballot = leader.become_leader()
    leader.propose("mine")
    leader.complete_log_writes()
    effects = leader.receive(3, decided_reply("theirs", in_ballot=ballot(2, by=3)))
    effects = leader.complete_log_writes() if not effects.decided else effects
    assert [d.value for d in effects.decided] == [payload("theirs")]
    assert len(effects.proposals_lost) == 1
    assert leader.paxos.status().role is Role.FOLLOWER
    later = leader.tick().messages
    assert not [e for e in later if getattr(e.message, "ballot", None) == own_ballot]


def test_leader_steps_down_on_slot_it_never_proposed() -> None:
    leader = SingleNode(1)
    leader.become_leader()
    leader.receive(3, decided_reply("theirs", in_ballot=ballot(2, by=3)))
    assert leader.paxos.status().role is Role.FOLLOWER
    assert leader.paxos.status().decided_end == 1


def test_leader_continues_after_learning_its_own_proposal() -> None:
    leader = SingleNode(1)
    own_ballot = leader.become_leader()
    leader.propose("mine")
    effects = leader.receive(3, decided_reply("mine", in_ballot=own_ballot))
    assert [d.proposal_id is not None for d in effects.decided] == [True]  # only its own proposals have an id
    assert leader.paxos.status().role is Role.LEADER
    assert leader.propose("next").messages[0] == Envelope(
        node(2), make_accept(own_ballot, slot(1), payload("next"), decided_end=1)
    )


def test_slots_learned_during_campaign_are_not_proposed() -> None:
    candidate = SingleNode(1, promised=ballot(1, by=2))
    own_ballot = candidate.campaign()
    reported = tuple(AcceptedEntry(slot(s), ballot(1, by=2), payload(str(s))) for s in range(4))
    candidate.receive(3, decided_reply("0", "1", "2", in_ballot=ballot(1, by=2)))
    effects = candidate.receive(2, make_promise(own_ballot, accepted=reported))
    assert candidate.paxos.status().role is Role.LEADER
    assert {e.message.slot for e in effects.messages if isinstance(e.message, Accept)} == {3}


@pytest.mark.parametrize("cached_slots_max", [4096, 1], ids=["in memory", "in the log only"])
def test_stale_accept_does_not_overwrite_decided_slot(cached_slots_max: int) -> None:
    """The node's promise allows the stale ballot, because it learned the value without voting in the winning ballot."""
    follower = SingleNode(3, promised=ballot(1, by=1), cached_slots_max=cached_slots_max)
    follower.receive(1, decided_reply("chosen", "next", in_ballot=ballot(3, by=1)))
    follower.complete_log_writes()
    effects = follower.receive(2, make_accept(ballot(2, by=2), slot(0), payload("lost")))
    assert effects.log_write is None
    assert effects.messages == ()


def test_decision_waits_until_losing_vote_is_overwritten_on_disk() -> None:
    old = {0: AcceptedValue(ballot(1, by=3), payload("old"))}

    via_catch_up = SingleNode(2, promised=ballot(1, by=3), accepted=old)
    effects = via_catch_up.receive(1, decided_reply("new", in_ballot=ballot(2, by=1)))
    assert effects.log_write is not None
    assert effects.log_write.records == (LearnRecord(slot(0), ballot(2, by=1), payload("new")),)
    assert effects.decided == ()
    assert [d.value for d in via_catch_up.complete_log_writes().decided] == [payload("new")]

    via_heartbeat = SingleNode(2, promised=ballot(1, by=3), accepted=old)
    via_heartbeat.receive(1, make_accept(ballot(2, by=1), slot(0), payload("new")))
    assert via_heartbeat.receive(1, make_heartbeat(ballot(2, by=1), decided_end=1)).decided == ()
    assert [d.value for d in via_heartbeat.complete_log_writes().decided] == [payload("new")]

    via_quorum = SingleNode(1, promised=ballot(1, by=3), accepted=old)
    own_ballot = via_quorum.campaign()
    reported = (AcceptedEntry(slot(0), ballot(2, by=2), payload("new")),)
    via_quorum.receive(2, make_promise(own_ballot, accepted=reported))
    via_quorum.receive_vote(2, own_ballot, start=0)  # a vote for slot 0
    assert via_quorum.receive_vote(3, own_ballot, start=0).decided == ()
    assert [d.value for d in via_quorum.complete_log_writes().decided] == [payload("new")]


def test_log_serves_chosen_value_after_crash_right_after_apply() -> None:
    cluster = Cluster((1, 2, 3), cached_slots_max=8)
    cluster.elect(3)
    cluster.isolate(3)
    cluster.propose(3, b"old")
    cluster.complete_log_write(node(3))
    assert cluster.nodes[node(3)].log.recover(from_slot=slot(0)).accepted[slot(0)].value == payload("old")
    cluster.drop_in_flight()
    cluster.run_until(lambda: any(n != 3 for n in cluster.leaders()), within_s=5.0)
    cluster.propose(cluster.leader(), b"new")
    cluster.run(0.1)
    cluster.heal()
    while cluster.nodes[node(3)].applied_end == 0:  # until it has applied slot 0
        if not cluster.step():  # no message or log write is pending
            cluster.pass_time(0.1)
    cluster.persist_applied_state(node(3))
    cluster.crash(node(3))
    cluster.restart(node(3))
    served = cluster.nodes[node(3)].log.read_decided(slot(0), slot(1), bytes_max=1)  # one entry always fits
    assert [e.value for e in served] == [payload("new")]


def test_recovered_votes_below_decided_end_are_ignored() -> None:
    stale = {0: AcceptedValue(ballot(1, by=3), payload("stale")), 1: AcceptedValue(ballot(1, by=3), payload("b"))}
    follower = SingleNode(2, promised=ballot(1, by=3), accepted=stale, decided_end=1)
    follower.receive(1, Prepare(ballot(2, by=1), slot(0)))
    (promise,) = messages_of(follower.complete_log_writes(), Promise)
    assert promise.accepted == (AcceptedEntry(slot(1), ballot(1, by=3), payload("b")),)
    assert follower.receive(1, CatchUp(slot(0))).log_reads != ()  # slot 0 is served from disk, not from memory


def test_promise_without_votes_survives_restart() -> None:
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    cluster.crash(node(2))
    cluster.restart(node(2))
    assert cluster.paxos(2).status().promised == cluster.paxos(1).status().ballot
