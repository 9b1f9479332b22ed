"""Checks the claims of Lamport's "Paxos Made Simple" (2001), section by section.

The paper's proposal numbers are ballots here, and its instances are slots. A value is *chosen* once a majority has
accepted it, and *decided* once a node has learned that.

`Harness(n)` runs node n's `Paxos` object (`core`) while the test plays its peers; `sync` completes its disk writes. A
ballot is (round, acceptor id). `decided_end` and `applied_end` are the first slot (log position) not yet decided or
applied.
"""

import pytest

from kvstore.paxos.durability import AcceptedValue, AcceptRecord, LogWrite, PromiseRecord
from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, Accepted, AcceptedEntry, Envelope, Nack, Prepare, PreVoteReply, Promise
from kvstore.paxos.types import ZERO_BALLOT, Noop, NotLeader, Payload, WriteId
from tests.paxos.cluster import Cluster
from tests.paxos.harness import Harness, ballot, config_of, messages_of, node, payload, slot, to_all

# §2.1 The problem


def test_safety_requirements() -> None:
    """The cluster's checker verifies at every step that one proposed value is chosen and only that value is learned."""
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    for number in range(20):
        cluster.propose(1, b"%d" % number)
        cluster.run(0.02)
    cluster.run(0.5)
    assert [v.data for v in cluster.log(3) if isinstance(v, Payload)] == [b"%d" % n for n in range(20)]
    assert cluster.log(1) == cluster.log(2) == cluster.log(3) == list(cluster.checker.chosen.values())


def test_chosen_value_survives_restart_of_all_nodes() -> None:
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    cluster.propose(1, b"kept")
    cluster.flush()
    for node_id in (1, 2, 3):
        cluster.crash(node(node_id))
    for node_id in (1, 2, 3):
        cluster.restart(node(node_id))
    cluster.run_until(lambda: cluster.checker.decided_end > 0 and len(cluster.log(2)) > 0, within_s=4.0)
    assert cluster.log(2)[0] == payload("kept")


# §2.2 Choosing a value


def test_p1_first_proposal_is_accepted() -> None:
    acceptor = Harness(2)
    effects = acceptor.receive(1, Accept(ballot(1, 1), slot(0), payload("v"), decided_end=slot(0)))
    assert effects.write == LogWrite(
        WriteId(1), (PromiseRecord(ballot(1, 1)), AcceptRecord(slot(0), ballot(1, 1), payload("v")))
    )
    assert effects.messages == ()
    assert acceptor.sync().messages == (Envelope(node(1), Accepted(ballot(1, 1), start=slot(0), end=slot(1))),)


def test_p1a_proposal_below_promise_is_rejected() -> None:
    acceptor = Harness(2, promised=ballot(5, 3))
    assert acceptor.receive(1, Accept(ballot(4, 1), slot(0), payload("v"), decided_end=slot(0))).messages == (
        Envelope(node(1), Nack(ballot(5, 3))),
    )
    assert acceptor.receive(3, Accept(ballot(5, 3), slot(0), payload("w"), decided_end=slot(0))).write is not None


def test_proposal_numbers_are_unique() -> None:
    assert ballot(1, 2) < ballot(1, 3) < ballot(2, 1)
    one, other = Harness(1), Harness(2)
    assert one.campaign() != other.campaign()


def test_p2_later_proposals_have_chosen_value() -> None:
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"v")
    cluster.flush()
    assert cluster.checker.chosen[slot(0)] == payload("v")
    cluster.heal()
    cluster.isolate(1)
    cluster.run_until(lambda: any(n != 1 for n in cluster.leaders()), within_s=4.0)
    cluster.run(0.2)
    later = {b: v for (s, b), v in cluster.checker.proposals.items() if s == 0}
    assert set(later.values()) == {payload("v")}


@pytest.mark.parametrize(
    ("reported", "proposed"),
    [([None, None], None), ([(2, "x"), None], "x"), ([(2, "x"), (3, "y")], "y"), ([(3, "x"), (2, "y")], "x")],
    ids=["(a) none accepted", "one", "the second is higher", "the first is higher"],
)
def test_p2c_highest_numbered_reported_value_is_proposed(
    reported: list[tuple[int, str] | None], proposed: str | None
) -> None:
    """`reported` has the (round, value) that each of nodes 2 and 3 has accepted, if any."""
    leader = Harness(1, voters=(1, 2, 3, 4, 5), promised=ballot(4, 5))
    own_ballot = leader.campaign()
    effects = None
    for sender, entry in zip((2, 3), reported, strict=True):
        entries = () if entry is None else (AcceptedEntry(slot(0), ballot(entry[0], 4), payload(entry[1])),)
        effects = leader.receive(
            sender,
            Promise(
                own_ballot,
                page_start=slot(0),
                accepted=entries,
                next_page_start=None,
                decided_end=slot(0),
                first_slot=slot(0),
            ),
        )
    assert effects is not None
    assert leader.core.status().role is Role.LEADER
    accepts = messages_of(effects, Accept)
    if proposed is None:
        assert accepts == []
        effects = leader.propose("mine")
        assert Envelope(node(2), Accept(own_ballot, slot(0), payload("mine"), decided_end=slot(0))) in effects.messages
    else:
        assert accepts == [Accept(own_ballot, slot(0), payload(proposed), decided_end=slot(0))] * 4


def test_promise_reports_accepted_proposal() -> None:
    acceptor = Harness(2, promised=ballot(1, 1), accepted={0: AcceptedValue(ballot(1, 1), payload("v"))})
    effects = acceptor.receive(3, Prepare(ballot(2, 3), slot(0)))
    assert effects.write == LogWrite(WriteId(1), (PromiseRecord(ballot(2, 3)),))
    assert effects.messages == (), "the promise is not durable yet (§2.5)"
    entry = AcceptedEntry(slot(0), ballot(1, 1), payload("v"))
    assert acceptor.sync().messages == (
        Envelope(
            node(3),
            Promise(
                ballot(2, 3),
                page_start=slot(0),
                accepted=(entry,),
                next_page_start=None,
                decided_end=slot(0),
                first_slot=slot(0),
            ),
        ),
    )


def test_prepare_below_promise_is_rejected_without_write() -> None:
    acceptor = Harness(2, promised=ballot(5, 3))
    effects = acceptor.receive(1, Prepare(ballot(4, 1), slot(0)))
    assert effects.messages == (Envelope(node(1), Nack(ballot(5, 3))),)
    assert effects.write is None


def test_preempted_proposer_abandons_ballot() -> None:
    leader = Harness(1)
    leader.become_leader()
    effects = leader.receive(2, Nack(ballot(7, 3)))
    assert leader.core.status().role is Role.FOLLOWER
    assert effects.messages == ()
    with pytest.raises(NotLeader):
        leader.core.propose(b"too late", leader.now)
    assert leader.campaign() > ballot(7, 3)


# §2.3 Learning a chosen value


def test_leader_is_distinguished_learner() -> None:
    """The leader counts the votes and informs the others through the `decided_end` of its next message."""
    leader = Harness(1)
    own_ballot = leader.become_leader()
    leader.propose("v")
    assert leader.receive_vote(2, own_ballot, start=0).decided == ()
    decided = leader.receive_vote(3, own_ballot, start=0).decided
    assert [(d.slot, d.value) for d in decided] == [(0, payload("v"))]
    effects = leader.propose("w")
    assert Envelope(node(2), Accept(own_ballot, slot(1), payload("w"), decided_end=slot(1))) in effects.messages


def test_new_leader_discovers_value_chosen_but_never_learned() -> None:
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    cluster.propose(1, b"v")
    while any(isinstance(p.message, Accept) for p in cluster.network):
        cluster.deliver()
    cluster.persist(node(2))
    cluster.persist(node(3))
    cluster.crash(node(1))
    cluster.network.clear()
    assert cluster.checker.chosen == {slot(0): payload("v")}
    assert cluster.checker.decided == {}
    cluster.run_until(lambda: cluster.log(2) == cluster.log(3) == [payload("v")], within_s=4.0)


# §2.4 Progress


def test_duelling_proposers_choose_nothing() -> None:
    acceptor = Harness(3)
    for round_ in range(1, 9):
        proposer = 1 + round_ % 2
        acceptor.receive(proposer, Prepare(ballot(round_, proposer), slot(0)))
        acceptor.sync()
        rival = 3 - proposer
        effects = acceptor.receive(rival, Accept(ballot(round_ - 1, rival), slot(0), payload("v"), decided_end=slot(0)))
        assert effects.messages == (Envelope(node(rival), Nack(ballot(round_, proposer))),)
    assert acceptor.core.status().decided_end == 0


@pytest.mark.parametrize("seed", range(10))
def test_distinguished_proposer_makes_progress(seed: int) -> None:
    cluster = Cluster(range(1, 6), seed=seed)
    cluster.run_until(lambda: len(cluster.leaders()) == 1, within_s=4.0)
    cluster.propose(cluster.leader(), b"v")
    cluster.run_until(lambda: all(cluster.log(n) == [payload("v")] for n in cluster.nodes), within_s=1.0)


# §2.5 The implementation


def test_proposal_numbers_increase_across_restarts() -> None:
    cluster = Cluster((1, 2, 3))
    seen = set()
    for _ in range(5):
        cluster.elect(1)
        own_ballot = cluster.core(1).status().ballot
        assert own_ballot not in seen
        assert own_ballot > max(seen, default=ZERO_BALLOT)
        seen.add(own_ballot)
        for node_id in (1, 2, 3):
            cluster.crash(node(node_id))
        cluster.network.clear()
        for node_id in (1, 2, 3):
            cluster.restart(node(node_id))


def test_prepare_waits_until_ballot_is_durable() -> None:
    candidate = Harness(1, voters=(1, 2, 3))
    candidate.tick()
    effects = candidate.receive(
        2, PreVoteReply(pre_vote_id=1, has_live_leader=False, promised=ZERO_BALLOT, decided_end=slot(0))
    )
    assert effects.write == LogWrite(WriteId(1), (PromiseRecord(ballot(1, 1)),))
    assert effects.messages == ()
    assert candidate.sync().messages == to_all(candidate.peers, Prepare(ballot(1, 1), slot(0)))


# §3 Implementing a state machine


def test_new_leader_example() -> None:
    """The paper's example: the new leader knows commands 1–134, 138 and 139.

    Phase 1 reports votes only for 135 and 140. The leader re-proposes those, fills 136 and 137 with no-ops, and puts
    the next client command in 141.
    """
    learned = {138: AcceptedValue(ballot(1, 2), payload("138"), learned=True)}
    learned[139] = AcceptedValue(ballot(1, 2), payload("139"), learned=True)
    leader = Harness(1, promised=ballot(1, 2), accepted=learned, decided_end=135)
    own_ballot = leader.campaign()
    reported = tuple(AcceptedEntry(slot(s), ballot(1, 2), payload(str(s))) for s in (135, 140))
    effects = leader.receive(
        2,
        Promise(
            own_ballot,
            page_start=slot(135),
            accepted=reported,
            next_page_start=None,
            decided_end=slot(135),
            first_slot=slot(0),
        ),
    )
    accepts = {e.message.slot: e.message.value for e in effects.messages if isinstance(e.message, Accept)}
    assert accepts[slot(135)] == payload("135")
    assert accepts[slot(136)] == accepts[slot(137)] == Noop()
    assert accepts[slot(138)] == payload("138")
    assert accepts[slot(139)] == payload("139")
    assert accepts[slot(140)] == payload("140")
    assert len(accepts) == 6
    effects = leader.propose("next")
    assert {e.message.slot for e in effects.messages if isinstance(e.message, Accept)} == {141}


def test_one_phase_1_serves_all_slots() -> None:
    cluster = Cluster((1, 2, 3))
    cluster.keep_history = True
    cluster.elect(1)
    for number in range(30):
        cluster.propose(1, b"%d" % number)
        cluster.flush()
    sent = [e.message for n in cluster.nodes.values() for h in n.history for e in h.messages]
    assert sum(isinstance(m, Prepare) for m in sent) == 2
    assert sum(isinstance(m, Promise) for m in sent) == 2
    assert sum(isinstance(m, Accept) for m in sent) == 60


def test_promise_omits_empty_slots() -> None:
    accepted = {0: AcceptedValue(ballot(1, 1), payload("a")), 900: AcceptedValue(ballot(1, 1), payload("b"))}
    acceptor = Harness(2, promised=ballot(1, 1), accepted=accepted)
    acceptor.receive(3, Prepare(ballot(2, 3), slot(0)))
    (promise,) = messages_of(acceptor.sync(), Promise)
    assert [entry.slot for entry in promise.accepted] == [0, 900]


def test_pipelined_slots_are_decided_in_order() -> None:
    leader = Harness(1)
    own_ballot = leader.become_leader()
    for text in "abc":
        leader.propose(text)
    assert leader.receive_vote(2, own_ballot, start=1, end=3).decided == ()
    assert leader.receive_vote(3, own_ballot, start=1, end=3).decided == (), (
        "slots 1 and 2 are chosen, but slot 0 is not"
    )
    leader.receive_vote(2, own_ballot, start=0)
    decided = leader.receive_vote(3, own_ballot, start=0).decided
    assert [d.value for d in decided] == [payload("a"), payload("b"), payload("c")]


def test_reconfiguration_takes_effect_at_i_plus_alpha() -> None:
    """A member list chosen in slot 0 applies from slot 4 on. The spare node 4 starts as a non-member."""
    cluster = Cluster((1, 2, 3), spare=(4,), reconfig_delay_slots=4, inflight_slots_max=2)
    cluster.elect(1)
    cluster.propose_configuration(1, config_of(1, 2, 4, epoch=2))
    cluster.run(0.3)
    for number in range(6):
        cluster.propose(1, b"%d" % number)
        cluster.run(0.1)
    voters_of = {s: cluster.checker.configuration_at(slot(s)).voters for s in range(7)}
    assert all(voters_of[s] == (1, 2, 3) for s in range(4))
    assert all(voters_of[s] == (1, 2, 4) for s in range(4, 7))
    assert cluster.log(4) == cluster.log(1)
    assert cluster.nodes[node(3)].applied_end < cluster.checker.decided_end, "node 3 was removed"
