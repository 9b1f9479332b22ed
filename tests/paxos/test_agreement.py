"""Regression tests for the Agreement invariant: a value that lost its slot must never be treated as decided.

`Harness(n)` runs node n's `Paxos` object (`core`) while the test plays its peers; `sync` completes its disk writes. A
ballot is (round, acceptor id). `decided_end` and `applied_end` are the first slot (log position) not yet decided or
applied. `heartbeat_number` numbers a leader's heartbeats. A value is *chosen* once a quorum has accepted it, and
*decided* at a node that knows this. In a `Promise`, `next_page_start=None` means that no further part follows, and
`first_slot` is the oldest slot in the sender's log.
"""

import pytest

from kvstore.paxos.durability import AcceptedValue, LearnRecord
from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, CatchUp, Decided, DecidedEntry, Envelope, Heartbeat, Prepare, Promise
from tests.paxos.cluster import Cluster
from tests.paxos.harness import Harness, accepted, ballot, decided, messages_of, node, payload, slot


def test_leader_steps_down_when_its_proposal_lost() -> None:
    """Otherwise its next heartbeat would make followers that accepted the losing value decide it."""
    leader = Harness(1)
    own_ballot = leader.become_leader()
    leader.propose("mine")
    leader.sync()
    effects = leader.receive(3, Decided((decided(0, in_ballot=(2, 3), text="theirs"),), decided_end=slot(1)))
    effects = leader.sync() if not effects.decided else effects
    assert [d.value for d in effects.decided] == [payload("theirs")]
    assert len(effects.proposals_lost) == 1
    assert leader.core.status().role is Role.FOLLOWER
    later = leader.tick().messages
    assert not [e for e in later if getattr(e.message, "ballot", None) == own_ballot]


def test_leader_steps_down_on_slot_it_never_proposed() -> None:
    leader = Harness(1)
    leader.become_leader()
    leader.receive(3, Decided((decided(0, in_ballot=(2, 3), text="theirs"),), decided_end=slot(1)))
    assert leader.core.status().role is Role.FOLLOWER
    assert leader.core.status().decided_end == 1


def test_leader_continues_after_learning_its_own_proposal() -> None:
    leader = Harness(1)
    own_ballot = leader.become_leader()
    leader.propose("mine")
    effects = leader.receive(3, Decided((DecidedEntry(slot(0), own_ballot, payload("mine")),), decided_end=slot(1)))
    assert [d.proposal_id is not None for d in effects.decided] == [True]
    assert leader.core.status().role is Role.LEADER
    assert leader.propose("next").messages[0] == Envelope(
        node(2), Accept(own_ballot, slot(1), payload("next"), decided_end=slot(1))
    )


def test_slots_learned_during_campaign_are_not_proposed() -> None:
    candidate = Harness(1, promised=ballot(1, 2))
    own_ballot = candidate.campaign()
    reported = tuple(accepted(s, in_ballot=(1, 2), text=str(s)) for s in range(4))
    candidate.receive(
        3, Decided(tuple(decided(s, in_ballot=(1, 2), text=str(s)) for s in range(3)), decided_end=slot(3))
    )
    effects = candidate.receive(
        2,
        Promise(
            own_ballot,
            page_start=slot(0),
            accepted=reported,
            next_page_start=None,
            decided_end=slot(0),
            first_slot=slot(0),
        ),
    )
    assert candidate.core.status().role is Role.LEADER
    assert {e.message.slot for e in effects.messages if isinstance(e.message, Accept)} == {3}


@pytest.mark.parametrize("cached_slots_max", [4096, 1], ids=["in memory", "in the log only"])
def test_stale_accept_does_not_overwrite_decided_slot(cached_slots_max: int) -> None:
    """The promise allows the stale ballot, because the node learned the slot without voting in the winning one."""
    replica = Harness(3, promised=ballot(1, 1), cached_slots_max=cached_slots_max)
    replica.receive(
        1,
        Decided(
            (decided(0, in_ballot=(3, 1), text="chosen"), decided(1, in_ballot=(3, 1), text="next")),
            decided_end=slot(2),
        ),
    )
    replica.sync()
    effects = replica.receive(2, Accept(ballot(2, 2), slot(0), payload("lost"), decided_end=slot(0)))
    assert effects.write is None
    assert effects.messages == ()


def test_decision_waits_until_losing_vote_is_overwritten_on_disk() -> None:
    old = {0: AcceptedValue(ballot(1, 3), payload("old"))}

    via_catch_up = Harness(2, promised=ballot(1, 3), accepted=old)
    effects = via_catch_up.receive(1, Decided((decided(0, in_ballot=(2, 1), text="new"),), decided_end=slot(1)))
    assert effects.write is not None
    assert effects.write.records == (LearnRecord(slot(0), ballot(2, 1), payload("new")),)
    assert effects.decided == ()
    assert [d.value for d in via_catch_up.sync().decided] == [payload("new")]

    via_heartbeat = Harness(2, promised=ballot(1, 3), accepted=old)
    via_heartbeat.receive(1, Accept(ballot(2, 1), slot(0), payload("new"), decided_end=slot(0)))
    assert (
        via_heartbeat.receive(1, Heartbeat(ballot(2, 1), decided_end=slot(1), heartbeat_number=1, sent_at=0.0)).decided
        == ()
    )
    assert [d.value for d in via_heartbeat.sync().decided] == [payload("new")]

    via_quorum = Harness(1, promised=ballot(1, 3), accepted=old)
    own_ballot = via_quorum.campaign()
    reported = (accepted(0, in_ballot=(2, 2), text="new"),)
    via_quorum.receive(
        2,
        Promise(
            own_ballot,
            page_start=slot(0),
            accepted=reported,
            next_page_start=None,
            decided_end=slot(0),
            first_slot=slot(0),
        ),
    )
    via_quorum.receive_vote(2, own_ballot, start=slot(0))
    assert via_quorum.receive_vote(3, own_ballot, start=slot(0)).decided == ()
    assert [d.value for d in via_quorum.sync().decided] == [payload("new")]


def test_log_serves_chosen_value_after_crash_right_after_apply() -> None:
    cluster = Cluster((1, 2, 3), cached_slots_max=8)
    cluster.elect(3)
    cluster.isolate(3)
    cluster.propose(3, b"old")
    cluster.persist(node(3))
    cluster.network.clear()
    cluster.run_until(lambda: any(n != 3 for n in cluster.leaders()), within_s=5.0)
    cluster.propose(cluster.leader(), b"new")
    cluster.run(0.1)
    cluster.heal()
    while cluster.nodes[node(3)].applied_end == 0:
        if cluster.network:
            cluster.deliver()
        elif not cluster.persist_everywhere():
            cluster.pass_time(0.1)
    cluster.checkpoint(node(3))
    cluster.crash(node(3))
    cluster.network.clear()
    cluster.restart(node(3))
    served = cluster.nodes[node(3)].log.read_decided(slot(0), slot(1), bytes_max=1)
    assert [e.value for e in served] == [payload("new")]


def test_recovered_votes_below_decided_end_are_ignored() -> None:
    stale = {0: AcceptedValue(ballot(1, 3), payload("stale")), 1: AcceptedValue(ballot(1, 3), payload("b"))}
    replica = Harness(2, promised=ballot(1, 3), accepted=stale, decided_end=1)
    replica.receive(1, Prepare(ballot(2, 1), slot(0)))
    (promise,) = messages_of(replica.sync(), Promise)
    assert promise.accepted == (accepted(1, in_ballot=(1, 3), text="b"),)
    assert replica.receive(1, CatchUp(slot(0))).log_reads != ()


def test_promise_without_votes_survives_restart() -> None:
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    cluster.crash(node(2))
    cluster.restart(node(2))
    assert cluster.core(2).status().promised == cluster.core(1).status().ballot
