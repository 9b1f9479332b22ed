"""Unit tests of `PhaseOne` (promises, value selection) and `LeaderState` (votes, quorum contact, read index).

A new leader must propose again in the slots [reported_decided_end, recovered_end): from the first slot that no promise
reports as decided, through the last slot with a reported vote. A long promise is split into several messages, called
*pages*, each starting at the slot `page_start`. A heartbeat reply may grant the leader a lease for serving reads;
`lease_until=0.0` grants none.
"""

import pytest

from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.durability import AcceptedValue, EffectiveConfiguration
from kvstore.paxos.effects import MemberReport, ReadReady
from kvstore.paxos.leader import LeaderState
from kvstore.paxos.messages import (
    Accept,
    AcceptedEntry,
    Heartbeat,
    HeartbeatReply,
    Nack,
    Prepare,
    Promise,
)
from kvstore.paxos.phase_one import PhaseOne
from kvstore.paxos.types import Noop, PaxosConfig, ReadId
from tests.paxos.harness import (
    SingleNode,
    ballot,
    configuration_of,
    decided_reply,
    make_heartbeat,
    make_promise,
    messages_of,
    node,
    payload,
    slot,
    start_read,
)

BALLOT = ballot(9, by=1)
Votes = dict[int, tuple[int, str]]
"""slot → (round, value)"""


def promise(accepted: Votes, **fields: int) -> Promise:
    entries = tuple(AcceptedEntry(slot(s), ballot(r, by=2), payload(v)) for s, (r, v) in accepted.items())
    return make_promise(BALLOT, entries, **fields)


@pytest.mark.parametrize(
    ("promises", "adopted", "start", "end"),
    [
        ([{}, {}], {}, 0, 0),
        ([{0: (1, "a")}, {}], {0: "a"}, 0, 1),
        ([{0: (1, "a")}, {0: (2, "b")}], {0: "b"}, 0, 1),
        ([{0: (2, "b")}, {0: (1, "a")}], {0: "b"}, 0, 1),
        ([{2: (1, "c")}, {}], {2: "c"}, 0, 3),
        ([{0: (3, "x"), 5: (1, "y")}, {0: (2, "w"), 2: (4, "z")}], {0: "x", 2: "z", 5: "y"}, 0, 6),
        ([{0: (1, "a")}, {0: (1, "a")}], {0: "a"}, 0, 1),
    ],
    ids=["nothing", "one", "the higher second", "the higher first", "with a gap", "slot by slot", "agreeing"],
)
def test_highest_ballot_value_is_adopted(promises: list[Votes], adopted: dict[int, str], start: int, end: int) -> None:
    phase_one = PhaseOne(BALLOT, slot(0))
    for sender, votes in enumerate(promises, start=1):
        assert phase_one.receive(node(sender), promise(votes))
    assert {s: e.value for s, e in phase_one.adopted.items()} == {s: payload(v) for s, v in adopted.items()}
    assert (phase_one.reported_decided_end, phase_one.recovered_end) == (start, end)


@pytest.mark.parametrize(("decided_end", "first_slot", "start"), [(4, 0, 4), (4, 3, 4), (7, 7, 7)])
def test_phase_1_skips_slots_that_a_promise_reports_as_decided(decided_end: int, first_slot: int, start: int) -> None:
    phase_one = PhaseOne(BALLOT, slot(2))
    phase_one.receive(node(2), promise({}, page_start=2, decided_end=decided_end, first_slot=first_slot))
    assert phase_one.reported_decided_end == start
    assert phase_one.recovered_end == start


def test_promise_counts_after_last_page() -> None:
    phase_one = PhaseOne(BALLOT, slot(0))
    assert phase_one.next_page_start(node(2)) == 0
    assert phase_one.receive(node(2), promise({0: (1, "a"), 1: (1, "b")}, next_page_start=2))
    assert phase_one.promised_by == {}
    assert phase_one.adopted == {}
    assert phase_one.next_page_start(node(2)) == 2
    assert phase_one.receive(node(2), promise({2: (1, "c")}, page_start=2))
    assert list(phase_one.promised_by) == [2]
    assert phase_one.next_page_start(node(2)) is None
    assert sorted(phase_one.adopted) == [0, 1, 2]


def test_duplicate_and_reordered_pages_are_ignored() -> None:
    phase_one = PhaseOne(BALLOT, slot(0))
    first = promise({0: (1, "a")}, next_page_start=1)
    last = promise({1: (1, "b")}, page_start=1)
    assert not phase_one.receive(node(2), last), "the second page before the first"
    assert phase_one.receive(node(2), first)
    assert not phase_one.receive(node(2), first), "the first page twice"
    assert phase_one.receive(node(2), last)
    assert not phase_one.receive(node(2), last), "the last page twice"
    assert not phase_one.receive(node(2), first), "the promise is already complete"
    assert sorted(phase_one.adopted) == [0, 1]


def test_pages_are_tracked_per_node() -> None:
    phase_one = PhaseOne(BALLOT, slot(0))
    phase_one.receive(node(2), promise({0: (1, "a")}, next_page_start=1))
    phase_one.receive(node(3), promise({}))
    assert list(phase_one.promised_by) == [3]
    assert phase_one.next_page_start(node(2)) == 1


def test_two_values_in_one_ballot_fail_an_assertion() -> None:
    phase_one = PhaseOne(BALLOT, slot(0))
    phase_one.receive(node(2), promise({0: (1, "a")}))
    with pytest.raises(AssertionError, match="two values"):
        phase_one.receive(node(3), promise({0: (1, "b")}))


def test_promise_for_other_ballot_fails_an_assertion() -> None:
    with pytest.raises(AssertionError):
        PhaseOne(ballot(1, by=1), slot(0)).receive(node(2), promise({}))


# LeaderState


def make_leader(
    *reported: tuple[int, str],
    schedule: ConfigurationSchedule | None = None,
    decided_end: int = 0,
    peers_decided_end: int = 0,
) -> LeaderState:
    """Return node 1's state as leader of three voters. Node 2's promise had the `reported` (slot, value) votes."""
    phase_one = PhaseOne(BALLOT, slot(0))
    entries = tuple(AcceptedEntry(slot(s), ballot(3, by=2), payload(v)) for s, v in reported)
    for sender, accepted in ((1, ()), (2, entries)):
        phase_one.receive(node(sender), make_promise(BALLOT, accepted=accepted, decided_end=peers_decided_end))
    if schedule is None:
        schedule = ConfigurationSchedule(
            (EffectiveConfiguration(slot(0), configuration_of(1, 2, 3)),), reconfig_delay_slots=8
        )
    return LeaderState(PaxosConfig(acceptor_id=node(1)), phase_one, schedule, decided_end=slot(decided_end), now=0.0)


def test_next_slot_skips_slots_decided_elsewhere() -> None:
    leader = make_leader(peers_decided_end=7)
    assert leader.next_recovered_value() is None, "nothing has to be proposed again"
    assert leader.next_slot == 7


def test_slot_is_chosen_by_quorum_of_distinct_voters() -> None:
    leader = make_leader()
    first = leader.propose(payload("a"), now=0.0)
    leader.record_votes(node(9), start=first, end=slot(1))
    leader.record_votes(node(3), start=first, end=slot(1))
    leader.record_votes(node(3), start=first, end=slot(1))
    assert not leader.in_flight[first].chosen
    leader.record_votes(node(2), start=slot(0), end=slot(1000))
    assert leader.in_flight[first].chosen


def test_unexpected_chosen_value_contradicts_leader() -> None:
    leader = make_leader((0, "a"), (1, "b"), (3, "d"))
    leader.propose(payload("a"), now=0.0)
    cases = [  # slot, chosen value, and whether only a higher ballot can have chosen it
        (0, payload("a"), False),
        (0, payload("x"), True),
        (1, payload("b"), False),
        (1, payload("x"), True),
        (2, Noop(), False),
        (2, payload("x"), True),
        (4, payload("x"), True),
        (4, Noop(), True),
    ]
    assert [leader.decision_implies_higher_ballot(slot(s), v) for s, v, _ in cases] == [c for _, _, c in cases]
    lagging_leader = make_leader(peers_decided_end=7)
    assert not lagging_leader.decision_implies_higher_ballot(slot(3), payload("x")), "decided before this ballot"


@pytest.mark.parametrize("is_syncing", [False, True])
def test_accept_is_repeated_unless_the_vote_waits_for_a_disk(is_syncing: bool) -> None:
    leader = make_leader()
    assert leader.try_send(leader.propose(payload("a"), now=0.0), node(2))
    repeated = []
    for now in (1.0, 2.0):
        leader.start_heartbeat(now)
        reply = HeartbeatReply(BALLOT, leader.heartbeat_number, now, decided_end=slot(0), is_syncing=is_syncing)
        repeated += leader.take_accepts_due(node(2), reply, now)
    assert repeated == ([] if is_syncing else [(0, payload("a"))])


@pytest.mark.parametrize(
    ("sent", "voted", "expected"),
    [
        pytest.param([[0], [1]], [1], [0], id="overtaken"),
        pytest.param([[0], [1]], [], [], id="no vote yet"),
        pytest.param([[0], [1]], [0], [], id="votes in order"),
        pytest.param([[1, 0]], [1], [], id="withheld at first"),
        pytest.param([[0], [1], [0]], [0], [], id="late vote for a repeated accept"),
        pytest.param([[0]], [1], [], id="vote that nobody asked for"),
    ],
)
def test_syncing_member_is_asked_once_more_if_it_has_voted_for_a_later_accept(
    sent: list[list[int]], voted: list[int], expected: list[int]
) -> None:
    """`sent` has the slots of the Accepts that follow each heartbeat."""
    leader = make_leader()
    for text in "ab":
        leader.propose(payload(text), now=0.0)
    for numbers in sent:
        leader.start_heartbeat(0.0)
        for number in numbers:
            assert leader.try_send(slot(number), node(2))
    for number in voted:
        leader.record_votes(node(2), start=slot(number), end=slot(number + 1))
    repeated = []
    for now in range(1, 10):
        leader.start_heartbeat(now)
        reply = HeartbeatReply(BALLOT, leader.heartbeat_number, now, decided_end=slot(0), is_syncing=True)
        repeated += [number for number, _ in leader.take_accepts_due(node(2), reply, now)]
    assert repeated == expected


def test_late_reply_does_not_replace_a_newer_one() -> None:
    leader = make_leader()
    for number, context in ((2, b"newer"), (1, b"older")):
        reply = HeartbeatReply(BALLOT, heartbeat_number=number, sent_at=number, decided_end=slot(0), context=context)
        leader.record_reply(node(3), reply, decided_end=slot(5), now=3.0)
    newer = MemberReport(sent_at=2, decided_end=slot(0), lag_slots=5, context=b"newer", round_trip_s=1.0)
    assert leader.reports() == {3: newer}
    assert leader.sample_round_trip(slot(5), now=3.0) == 1.0
    assert leader.sample_round_trip(slot(5), now=4.0) is None, "each heartbeat gives one sample"


def test_read_index_covers_retired_configuration() -> None:
    """The voters change at slot 8. The old ones no longer confirm leadership, so a read must wait for slots 0-7."""
    schedule = ConfigurationSchedule(
        (EffectiveConfiguration(slot(0), configuration_of(1, 2, 3)),), reconfig_delay_slots=8
    )
    leader = make_leader(schedule=schedule)
    leader.reads.add(ReadId(1), decided_end=slot(0), latest_heartbeat=0, voucher=node(1))
    # `epoch` numbers the configurations. One that is decided in slot 0 takes effect `reconfig_delay_slots` later.
    schedule.decide(slot(0), configuration_of(1, epoch=2))
    schedule.drop_superseded(decided_end=slot(9))
    assert leader.reads.take_confirmed(decided_end=slot(9), acked={}) == [ReadReady(ReadId(1), index=slot(8))]


def test_leader_proposes_nothing_in_slots_that_a_new_voter_reports_as_decided() -> None:
    leader = SingleNode(reconfig_delay_slots=4, inflight_slots_max=4)
    current = leader.become_leader()
    leader.paxos.propose(configuration_of(1, 4, 5, epoch=2), leader.now)
    leader.take_effects()
    leader.complete_log_writes()
    assert leader.receive_vote(2, current, 0).decided

    effects = leader.receive(4, make_promise(current, decided_end=6))

    assert not messages_of(effects, Accept)
    assert leader.paxos.proposal_capacity == 0


def test_new_value_never_takes_the_slot_of_a_recovered_one() -> None:
    """The write that decides slot 0 makes room for slot 1, in which a value may be chosen already."""
    old, newer = ballot(1, by=3), ballot(2, by=2)
    leader = SingleNode(promised=newer, accepted={0: AcceptedValue(old, payload("lost"))}, inflight_slots_max=1)
    vote = AcceptedEntry(slot(1), newer, payload("chosen"))
    leader.receive(2, make_promise(leader.campaign(), (vote,), decided_end=1))
    leader.receive(2, decided_reply("a", in_ballot=newer))

    effects = leader.complete_log_writes()

    assert effects.decided
    assert leader.paxos.proposal_capacity == 0
    accepts = messages_of(effects, Accept) + messages_of(leader.tick(), Accept)
    assert {(accept.slot, accept.value) for accept in accepts} == {(vote.slot, vote.value)}


def test_promise_of_an_earlier_campaign_does_not_count() -> None:
    earlier = ballot(1, by=1)
    candidate = SingleNode(promised=earlier)
    candidate.campaign()
    candidate.receive(2, make_promise(earlier))
    assert not candidate.paxos.is_leader


def test_repeated_page_of_a_promise_causes_no_request() -> None:
    candidate = SingleNode()
    page = make_promise(candidate.campaign(), next_page_start=1)
    assert messages_of(candidate.receive(2, page), Prepare)
    assert not candidate.receive(2, page).messages


def test_waiting_read_causes_only_one_heartbeat() -> None:
    leader = SingleNode()
    leader.become_leader()
    start_read(leader)
    assert not leader.take_effects().messages


def test_wait_for_a_quorum_counts_from_the_first_open_proposal() -> None:
    leader = SingleNode()
    leader.become_leader()
    leader.tick()
    assert leader.paxos.progress().waiting_since is None
    proposed_at = leader.now
    leader.propose("a")
    leader.tick()
    leader.propose("b")
    assert leader.paxos.progress().waiting_since == proposed_at


def test_progress_tells_members_that_answer_from_silent_ones() -> None:
    leader = SingleNode(voters=(1, 2, 3))
    leader.become_leader()
    assert not leader.paxos.progress().is_silent(node(3), leader.now)
    for _ in range(15):
        heartbeat = messages_of(leader.tick(), Heartbeat)[0]
        leader.ack_heartbeat(2, heartbeat)
    progress = leader.paxos.progress()
    assert [peer for peer in leader.peers if progress.is_silent(peer, leader.now)] == [3]
    assert sorted(progress.replied_since(heartbeat.sent_at - 0.01)) == [1, 2]
    assert progress.replied_since(heartbeat.sent_at) == [1]
    assert leader.paxos.leader == 1


def test_accepts_beyond_a_full_window_wait_for_the_answer_to_a_later_heartbeat() -> None:
    leader = SingleNode()
    leader.become_leader()
    earlier = messages_of(leader.tick(), Heartbeat)[0]
    later = messages_of(leader.propose("a" * (1 << 20)), Heartbeat)[0]
    effects = leader.propose("b")
    assert effects.log_write is not None, "the leader's own vote needs no link"
    assert not messages_of(effects, Accept)
    assert not messages_of(leader.ack_heartbeat(2, earlier), Accept)
    assert [accept.slot for accept in messages_of(leader.ack_heartbeat(2, later), Accept)] == [1]


def test_late_rejection_of_an_earlier_ballot_does_not_depose_the_leader() -> None:
    leader = SingleNode()
    leader.receive(2, Nack(promised=leader.become_leader()))
    assert leader.paxos.is_leader


def test_leader_measures_the_round_trip_of_its_heartbeats() -> None:
    leader = SingleNode()
    leader.become_leader()
    for _ in range(5):
        heartbeat = messages_of(leader.tick(0.2), Heartbeat)[0]
        leader.now += 0.05
        leader.ack_heartbeat(2, heartbeat)
    assert leader.paxos.round_trip_timeout_s > 0


def test_leader_steps_down_at_the_heartbeat_of_a_higher_ballot() -> None:
    leader = SingleNode()
    leader.become_leader()
    leader.receive(2, make_heartbeat(ballot(9, by=2)))
    assert not leader.paxos.is_leader
