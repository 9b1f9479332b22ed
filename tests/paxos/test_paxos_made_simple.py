"""Checks the claims of Lamport's "Paxos Made Simple" (2001), section by section.

The paper's proposal numbers are ballots here, and its instances are slots.

A `SingleNode` is one Paxos node whose peers, disk and clock the test simulates. Its methods return what the node
outputs in response. Its `receive_vote` delivers an Accepted message for the slot `start`, or for the slots from `start`
up to but excluding `end`.
"""

import pytest

from kvstore.paxos.durability import AcceptedValue, AcceptRecord, LogWrite, PromiseRecord
from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, Accepted, AcceptedEntry, Envelope, Nack, Prepare, Promise
from kvstore.paxos.types import ZERO_BALLOT, Noop, NotLeader, Payload, WriteId
from tests.paxos.cluster import Cluster
from tests.paxos.harness import (
    SingleNode,
    ballot,
    configuration_of,
    envelopes_to,
    make_accept,
    make_promise,
    messages_of,
    node,
    payload,
    pre_vote_grant,
    slot,
)

# §2.1 The problem


def test_safety_requirements() -> None:
    """The cluster's checker verifies at every step that one proposed value is chosen and only that value is learned."""
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    for number in range(20):
        cluster.propose(1, b"%d" % number)
        cluster.run(0.02)
    cluster.run(0.5)
    assert [v.data for v in cluster.applied_values(3) if isinstance(v, Payload)] == [b"%d" % n for n in range(20)]
    assert (
        cluster.applied_values(1)
        == cluster.applied_values(2)
        == cluster.applied_values(3)
        == list(cluster.checker.chosen.values())
    )


def test_chosen_value_survives_restart_of_all_nodes() -> None:
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    cluster.propose(1, b"kept")
    cluster.run_until_idle()
    for node_id in (1, 2, 3):
        cluster.crash(node(node_id))
    for node_id in (1, 2, 3):
        cluster.restart(node(node_id))
    cluster.run_until(lambda: cluster.checker.decided_end > 0 and len(cluster.applied_values(2)) > 0, within_s=4.0)
    assert cluster.applied_values(2)[0] == payload("kept")


def test_restarted_proposer_never_reuses_its_ballot() -> None:
    assert SingleNode(1, promised=ballot(4, by=1)).campaign() == ballot(5, by=1)


# §2.2 Choosing a value


def test_p1_first_proposal_is_accepted() -> None:
    acceptor = SingleNode(2)
    effects = acceptor.receive(1, make_accept(ballot(1, by=1), slot(0), payload("v")))
    assert effects.log_write == LogWrite(
        WriteId(1), (PromiseRecord(ballot(1, by=1)), AcceptRecord(slot(0), ballot(1, by=1), payload("v")))
    )
    assert effects.messages == ()
    assert acceptor.complete_log_writes().messages == (
        Envelope(node(1), Accepted(ballot(1, by=1), start=slot(0), end=slot(1))),
    )


def test_p1a_proposal_below_promise_is_rejected() -> None:
    acceptor = SingleNode(2, promised=ballot(5, by=3))
    assert acceptor.receive(1, make_accept(ballot(4, by=1), slot(0), payload("v"))).messages == (
        Envelope(node(1), Nack(ballot(5, by=3))),
    )
    assert acceptor.receive(3, make_accept(ballot(5, by=3), slot(0), payload("w"))).log_write is not None


def test_proposal_numbers_are_unique() -> None:
    assert ballot(1, by=2) < ballot(1, by=3) < ballot(2, by=1)
    one, other = SingleNode(1), SingleNode(2)
    assert one.campaign() != other.campaign()


def test_p2_later_proposals_have_chosen_value() -> None:
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"v")
    cluster.run_until_idle()
    assert cluster.checker.chosen[slot(0)] == payload("v")
    cluster.heal()
    cluster.isolate(1)
    cluster.run_until(lambda: any(n != 1 for n in cluster.leaders()), within_s=4.0)
    cluster.run(0.2)
    proposed = [value for (in_slot, _ballot), value in cluster.checker.proposals.items() if in_slot == 0]
    assert proposed == [payload("v")] * 2, "once by each leader"


@pytest.mark.parametrize(
    ("reported", "proposed"),
    [([None, None], None), ([(2, "x"), None], "x"), ([(2, "x"), (3, "y")], "y"), ([(3, "x"), (2, "y")], "x")],
    ids=["none accepted", "one", "the second is higher", "the first is higher"],
)
def test_p2c_highest_numbered_reported_value_is_proposed(
    reported: list[tuple[int, str] | None], proposed: str | None
) -> None:
    """`reported` has the (round, value) that each of nodes 2 and 3 has accepted, if any."""
    leader = SingleNode(1, voters=(1, 2, 3, 4, 5), promised=ballot(4, by=5))
    own_ballot = leader.campaign()
    effects = None
    for sender, entry in zip((2, 3), reported, strict=True):
        entries = () if entry is None else (AcceptedEntry(slot(0), ballot(entry[0], by=4), payload(entry[1])),)
        effects = leader.receive(sender, make_promise(own_ballot, accepted=entries))
    assert effects is not None
    assert leader.paxos.status().role is Role.LEADER
    accepts = messages_of(effects, Accept)
    if proposed is None:
        assert accepts == []
        effects = leader.propose("mine")
        assert Envelope(node(2), make_accept(own_ballot, slot(0), payload("mine"))) in effects.messages
    else:
        assert accepts == [make_accept(own_ballot, slot(0), payload(proposed))] * 4


def test_promise_reports_accepted_proposal() -> None:
    acceptor = SingleNode(2, promised=ballot(1, by=1), accepted={0: AcceptedValue(ballot(1, by=1), payload("v"))})
    effects = acceptor.receive(3, Prepare(ballot(2, by=3), slot(0)))
    assert effects.log_write == LogWrite(WriteId(1), (PromiseRecord(ballot(2, by=3)),))
    assert effects.messages == (), "the promise is not durable yet (§2.5)"
    entry = AcceptedEntry(slot(0), ballot(1, by=1), payload("v"))
    assert acceptor.complete_log_writes().messages == (
        Envelope(node(3), make_promise(ballot(2, by=3), accepted=(entry,))),
    )


def test_prepare_below_promise_is_rejected_without_write() -> None:
    acceptor = SingleNode(2, promised=ballot(5, by=3))
    effects = acceptor.receive(1, Prepare(ballot(4, by=1), slot(0)))
    assert effects.messages == (Envelope(node(1), Nack(ballot(5, by=3))),)
    assert effects.log_write is None


def test_campaign_exceeds_a_ballot_that_the_caller_has_observed() -> None:
    candidate = SingleNode(1)
    candidate.paxos.observe_ballot(ballot(7, by=3))
    assert candidate.campaign() > ballot(7, by=3)


def test_preempted_proposer_abandons_ballot() -> None:
    leader = SingleNode(1)
    leader.become_leader()
    effects = leader.receive(2, Nack(ballot(7, by=3)))
    assert leader.paxos.status().role is Role.FOLLOWER
    assert effects.messages == ()
    with pytest.raises(NotLeader):
        leader.paxos.propose(b"too late", leader.now)
    assert leader.campaign() > ballot(7, by=3)


# §2.3 Learning a chosen value


def test_leader_is_distinguished_learner() -> None:
    """The leader counts the votes and informs the others through the `decided_end` of its next message."""
    leader = SingleNode(1)
    own_ballot = leader.become_leader()
    leader.propose("v")
    assert leader.receive_vote(2, own_ballot, start=0).decided == ()
    decided = leader.receive_vote(3, own_ballot, start=0).decided
    assert [(d.slot, d.value) for d in decided] == [(0, payload("v"))]
    effects = leader.propose("w")
    assert Envelope(node(2), make_accept(own_ballot, slot(1), payload("w"), decided_end=1)) in effects.messages


def test_new_leader_discovers_value_chosen_but_never_learned() -> None:
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    cluster.propose(1, b"v")
    while any(isinstance(p.message, Accept) for p in cluster.in_flight):
        cluster.deliver()
    cluster.complete_log_write(node(2))
    cluster.complete_log_write(node(3))
    cluster.crash(node(1))
    cluster.drop_in_flight()
    assert cluster.checker.chosen == {slot(0): payload("v")}
    assert cluster.checker.decided == {}
    cluster.run_until(lambda: cluster.applied_values(2) == cluster.applied_values(3) == [payload("v")], within_s=4.0)


# §2.4 Progress


def test_duelling_proposers_choose_nothing() -> None:
    acceptor = SingleNode(3)
    for round_ in range(1, 9):
        proposer = 1 + round_ % 2
        acceptor.receive(proposer, Prepare(ballot(round_, by=proposer), slot(0)))
        acceptor.complete_log_writes()
        rival = 2 if proposer == 1 else 1
        effects = acceptor.receive(rival, make_accept(ballot(round_ - 1, by=rival), slot(0), payload("v")))
        assert effects.messages == (Envelope(node(rival), Nack(ballot(round_, by=proposer))),)
    assert acceptor.paxos.status().decided_end == 0


@pytest.mark.parametrize("seed", range(10))
def test_distinguished_proposer_makes_progress(seed: int) -> None:
    cluster = Cluster(range(1, 6), seed=seed)
    cluster.run_until(lambda: len(cluster.leaders()) == 1, within_s=4.0)
    cluster.propose(cluster.leader(), b"v")
    cluster.run_until(lambda: all(cluster.applied_values(n) == [payload("v")] for n in cluster.nodes), within_s=1.0)


# §2.5 The implementation


def test_status_reports_promise_only_once_it_is_durable() -> None:
    acceptor = SingleNode(2)
    acceptor.receive(1, Prepare(ballot(1, by=1), slot(0)))
    assert acceptor.paxos.status().promised == acceptor.paxos.promised == ZERO_BALLOT
    acceptor.complete_log_writes()
    assert acceptor.paxos.status().promised == acceptor.paxos.promised == ballot(1, by=1)


def test_proposal_numbers_increase_across_restarts() -> None:
    cluster = Cluster((1, 2, 3))
    seen = set()
    for _ in range(5):
        cluster.elect(1)
        own_ballot = cluster.paxos(1).status().ballot
        assert own_ballot not in seen
        assert own_ballot > max(seen, default=ZERO_BALLOT)
        seen.add(own_ballot)
        for node_id in (1, 2, 3):
            cluster.crash(node(node_id))
        for node_id in (1, 2, 3):
            cluster.restart(node(node_id))


def test_prepare_waits_until_ballot_is_durable() -> None:
    candidate = SingleNode(1, voters=(1, 2, 3))
    candidate.tick()  # The election timer fires, and the node starts its first pre-vote.
    effects = candidate.receive(2, pre_vote_grant(pre_vote_id=1))
    assert effects.log_write == LogWrite(WriteId(1), (PromiseRecord(ballot(1, by=1)),))
    assert effects.messages == ()
    assert candidate.complete_log_writes().messages == envelopes_to(candidate.peers, Prepare(ballot(1, by=1), slot(0)))


# §3 Implementing a state machine


def test_new_leader_example() -> None:
    """The paper's example: the new leader knows commands 1–134, 138 and 139.

    Phase 1 reports votes only for 135 and 140. The leader re-proposes those, fills 136 and 137 with no-ops, and puts
    the next client command in 141.
    """
    learned = {138: AcceptedValue(ballot(1, by=2), payload("138"), learned=True)}
    learned[139] = AcceptedValue(ballot(1, by=2), payload("139"), learned=True)
    leader = SingleNode(1, promised=ballot(1, by=2), accepted=learned, decided_end=135)
    own_ballot = leader.campaign()
    reported = tuple(AcceptedEntry(slot(s), ballot(1, by=2), payload(str(s))) for s in (135, 140))
    # A long promise is split into pages. `page_start` is the first slot that this one reports on.
    effects = leader.receive(2, make_promise(own_ballot, page_start=135, accepted=reported, decided_end=135))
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
    cluster.elect(1)
    for number in range(30):
        cluster.propose(1, b"%d" % number)
        cluster.run_until_idle()
    sent = [packet.message for packet in cluster.sent]
    assert sum(isinstance(m, Prepare) for m in sent) == 2
    assert sum(isinstance(m, Promise) for m in sent) == 2
    assert sum(isinstance(m, Accept) for m in sent) == 60


def test_promise_omits_empty_slots() -> None:
    accepted = {0: AcceptedValue(ballot(1, by=1), payload("a")), 900: AcceptedValue(ballot(1, by=1), payload("b"))}
    acceptor = SingleNode(2, promised=ballot(1, by=1), accepted=accepted)
    acceptor.receive(3, Prepare(ballot(2, by=3), slot(0)))
    (promise,) = messages_of(acceptor.complete_log_writes(), Promise)
    assert [entry.slot for entry in promise.accepted] == [0, 900]


def test_pipelined_slots_are_decided_in_order() -> None:
    leader = SingleNode(1)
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
    cluster = Cluster((1, 2, 3), non_members=(4,), reconfig_delay_slots=4, inflight_slots_max=2)
    cluster.elect(1)
    cluster.propose_configuration(1, configuration_of(1, 2, 4, epoch=2))  # The epoch numbers successive member lists.
    cluster.run(0.3)
    for number in range(6):
        cluster.propose(1, b"%d" % number)
        cluster.run(0.1)
    voters_of = {s: cluster.checker.configuration_at(slot(s)).voters for s in range(7)}
    assert all(voters_of[s] == (1, 2, 3) for s in range(4))
    assert all(voters_of[s] == (1, 2, 4) for s in range(4, 7))
    assert cluster.applied_values(4) == cluster.applied_values(1)
    assert cluster.nodes[node(3)].applied_end < cluster.checker.decided_end, "node 3 was removed"
