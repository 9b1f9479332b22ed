"""Membership changes: which configuration applies to a slot, and which quorums each operation needs.

A configuration is *active* while it applies to an undecided slot. A *joint quorum* is a majority of each
active one. One that is decided in slot s applies from slot s + `reconfig_delay_slots` on.

A `SingleNode` is one Paxos instance whose peers, disk and clock the test simulates. Its methods return what the node
outputs in response.
"""

import itertools
from dataclasses import replace

import pytest

from kvstore.paxos.configurations import ConfigurationSchedule, is_quorum
from kvstore.paxos.durability import AcceptedValue, EffectiveConfiguration
from kvstore.paxos.effects import ReadReady, Role
from kvstore.paxos.messages import (
    Accept,
    AcceptedEntry,
    CatchUp,
    Decided,
    DecidedEntry,
    HeartbeatReply,
    Prepare,
    PreVote,
    Transfer,
)
from kvstore.paxos.types import (
    Configuration,
    Noop,
    Payload,
    TooManySlotsInFlight,
    make_acceptor_id,
)
from tests.paxos.cluster import Cluster
from tests.paxos.harness import (
    SingleNode,
    ballot,
    configuration_of,
    decided_reply,
    envelopes_to,
    make_accept,
    make_heartbeat,
    make_promise,
    messages_of,
    node,
    payload,
    pre_vote_grant,
    slot,
    start_read,
)

RECONFIG_DELAY_SLOTS = 4
TWO_CONFIGURATIONS = (
    EffectiveConfiguration(slot(0), configuration_of(1, 2, 3)),
    EffectiveConfiguration(slot(20), configuration_of(1, 4, 5, epoch=2)),
)


def make_schedule(*entries: tuple[int, Configuration]) -> ConfigurationSchedule:
    return ConfigurationSchedule(
        tuple(EffectiveConfiguration(slot(s), c) for s, c in entries), reconfig_delay_slots=RECONFIG_DELAY_SLOTS
    )


@pytest.mark.parametrize(
    ("voters", "nodes", "expected"),
    [
        ((1,), (1,), True),
        ((1,), (), False),
        ((1, 2), (1,), False),
        ((1, 2, 3), (1, 2), True),
        ((1, 2, 3), (1, 4, 5), False),
        ((1, 2, 3, 4), (1, 2), False),
        ((1, 2, 3, 4), (1, 2, 3), True),
        ((1, 2, 3, 4, 5), (3, 4, 5), True),
    ],
)
def test_quorum_is_majority_of_voters(voters: tuple[int, ...], nodes: tuple[int, ...], expected: bool) -> None:
    assert is_quorum(configuration_of(*voters), [node(n) for n in nodes]) is expected


def test_learners_do_not_count_towards_quorum() -> None:
    assert not is_quorum(configuration_of(1, 2, 3, learners=(4, 5)), [node(1), node(4), node(5)])


@pytest.mark.parametrize("size", range(1, 8))
def test_quorums_intersect(size: int) -> None:
    configuration = configuration_of(*range(1, size + 1))
    quorums = list(itertools.combinations(configuration.voters, configuration.quorum_size))
    assert all(set(one) & set(other) for one, other in itertools.combinations(quorums, 2))


def test_configuration_takes_effect_after_reconfig_delay() -> None:
    schedule = make_schedule((0, configuration_of(1, 2, 3)))
    schedule.decide(slot(2), configuration_of(1, 2, 4, epoch=2))
    assert [schedule.at(slot(s)).epoch for s in (0, 2, 5, 6, 100)] == [1, 1, 1, 2, 2]


def test_joint_quorum_covers_all_active_configurations() -> None:
    schedule = make_schedule((0, configuration_of(1, 2, 3)), (6, configuration_of(3, 4, 5, epoch=2)))
    assert [c.epoch for c in schedule.active(slot(5))] == [1, 2]
    assert [c.epoch for c in schedule.active(slot(6))] == [2]
    assert not schedule.is_joint_quorum(slot(5), [node(1), node(2)])
    assert schedule.is_joint_quorum(slot(6), [node(4), node(5)])
    assert schedule.is_joint_quorum(slot(5), [node(2), node(3), node(4)])
    assert schedule.members_of_undecided_slots(slot(5)) == (1, 2, 3, 4, 5)
    assert schedule.members_of_undecided_slots(slot(6)) == (3, 4, 5)


def test_reached_by_quorum_is_the_highest_value_that_a_joint_quorum_has_reached() -> None:
    schedule = make_schedule((0, configuration_of(1, 2, 3)))
    assert schedule.highest_reached_by_quorum(slot(0), {node(1): 9.0, node(2): 5.0, node(3): 1.0}) == 5.0
    assert schedule.highest_reached_by_quorum(slot(0), {node(1): 9.0}) == float("-inf")
    joint = make_schedule((0, configuration_of(1, 2, 3)), (6, configuration_of(3, 4, 5, epoch=2)))
    times = {node(1): 9.0, node(2): 8.0, node(3): 7.0, node(4): 3.0}
    assert joint.highest_reached_by_quorum(slot(0), times) == 3.0
    assert joint.highest_reached_by_quorum(slot(0), dict(reversed(times.items()))) == 3.0


def test_superseded_configurations_are_dropped() -> None:
    schedule = make_schedule(
        (0, configuration_of(1)), (4, configuration_of(2, epoch=2)), (8, configuration_of(3, epoch=3))
    )
    schedule.drop_superseded(slot(7))
    assert [entry.from_slot for entry in schedule.entries()] == [4, 8]
    with pytest.raises(AssertionError, match="first known configuration"):
        schedule.at(slot(3))


def test_configuration_is_not_reported_once_superseded_by_a_restart_or_a_snapshot() -> None:
    """Callers take the first configuration for the one in effect."""
    _, new = TWO_CONFIGURATIONS
    restarted = SingleNode(configurations=TWO_CONFIGURATIONS, decided_end=new.from_slot)
    assert restarted.paxos.configurations() == (new,)

    lagging = SingleNode(configurations=TWO_CONFIGURATIONS)
    lagging.install_snapshot(decided_end=new.from_slot)
    assert lagging.paxos.configurations() == (new,)


def test_configurations_need_distinct_start_slots() -> None:
    with pytest.raises(AssertionError):
        make_schedule((4, configuration_of(1)), (4, configuration_of(2)))


@pytest.mark.parametrize("voters", [(), (2, 1), (1, 1)], ids=["none", "unsorted", "twice"])
def test_voters_must_be_nonempty_sorted_and_distinct(voters: tuple[int, ...]) -> None:
    with pytest.raises(AssertionError):
        configuration_of(*voters)


def test_voter_cannot_also_be_learner() -> None:
    with pytest.raises(AssertionError):
        configuration_of(1, 2, learners=(2,))


# Protocol


def test_election_needs_joint_quorum() -> None:
    """The candidate logs its own promise (`log_write`) only after winning the pre-vote.

    `page_start` is the first slot for which a promise reports votes.
    """
    candidate = SingleNode(
        1, voters=(1, 2, 3, 4, 5), configurations=TWO_CONFIGURATIONS, decided_end=10, promised=ballot(1, by=1)
    )
    candidate.tick()
    for voter in (2, 3):
        assert candidate.receive(voter, pre_vote_grant(pre_vote_id=1, decided_end=10)).log_write is None
    assert candidate.receive(4, pre_vote_grant(pre_vote_id=1, decided_end=10)).log_write is not None
    candidate.complete_log_writes()
    own_ballot = candidate.paxos.status().ballot
    for voter in (2, 3):
        candidate.receive(voter, make_promise(own_ballot, page_start=10, decided_end=10))
        assert candidate.paxos.status().role is Role.CANDIDATE
    candidate.receive(4, make_promise(own_ballot, page_start=10, decided_end=10))
    assert candidate.paxos.status().role is Role.LEADER


def test_read_needs_joint_quorum() -> None:
    leader = SingleNode(
        1, voters=(1, 2, 3, 4, 5), configurations=TWO_CONFIGURATIONS, decided_end=10, promised=ballot(1, by=1)
    )
    leader.become_leader(decided_end=10)
    read_id, heartbeat = start_read(leader)
    for sender in (2, 3):
        assert leader.ack_heartbeat(sender, heartbeat, decided_end=10).reads_ready == ()
    assert leader.ack_heartbeat(5, heartbeat, decided_end=10).reads_ready == (ReadReady(read_id, index=slot(10)),)


def test_slot_is_chosen_by_its_own_configuration() -> None:
    """Nodes 1, 2, 3 vote on slots 0 to 3. Nodes 1, 4, 5 vote from slot 4 on, and must promise first."""
    leader = SingleNode(1, reconfig_delay_slots=4, inflight_slots_max=4)
    own_ballot = leader.become_leader()
    leader.paxos.propose(configuration_of(1, 4, 5, epoch=2), leader.now)
    leader.take_effects()
    leader.complete_log_writes()
    assert len(leader.receive_vote(2, own_ballot, start=0).decided) == 1
    for text in "abc":
        leader.propose(text)
    with pytest.raises(TooManySlotsInFlight):
        leader.paxos.propose(b"too early", leader.now)
    leader.complete_log_writes()
    prepares = [e for e in leader.tick().messages if isinstance(e.message, Prepare)]
    assert prepares == list(envelopes_to((node(4), node(5)), Prepare(own_ballot, slot(0))))
    leader.receive(4, make_promise(own_ballot))
    leader.receive_vote(2, own_ballot, start=1, end=4)
    effects = leader.propose("d")
    assert {e.to for e in effects.messages if isinstance(e.message, Accept)} == {4, 5}
    leader.complete_log_writes()
    assert leader.receive_vote(2, own_ballot, start=4).decided == (), "node 2 is no longer a voter"
    assert len(leader.receive_vote(4, own_ballot, start=4).decided) == 1


def test_replace_all_voters_under_load() -> None:
    cluster = Cluster((1, 2, 3), non_members=(4, 5, 6), reconfig_delay_slots=8, inflight_slots_max=4)
    cluster.elect(1)
    voters = [1, 2, 3]
    count = 0

    def write_slots(slots: int) -> None:
        nonlocal count
        for _ in range(slots):
            cluster.run_until(lambda: any(cluster.paxos(n).proposal_capacity for n in cluster.leaders()), within_s=4.0)
            cluster.propose(cluster.leader(), b"%d" % count)
            count += 1
            cluster.run(0.05)

    for epoch, (leaving, joining) in enumerate(((3, 4), (2, 5), (1, 6)), start=2):
        voters = sorted({*voters, joining} - {leaving})
        cluster.propose_configuration(cluster.leader(), configuration_of(*voters, epoch=epoch))
        write_slots(10)
    for old_voter in (1, 2, 3):
        cluster.crash(node(old_voter))
    cluster.run_until(lambda: any(cluster.paxos(n).proposal_capacity for n in cluster.leaders()), within_s=4.0)
    write_slots(3)
    assert cluster.leader() in {4, 5, 6}
    applied = [v.data for v in cluster.applied_values(4) if isinstance(v, Payload)]
    assert applied == [b"%d" % n for n in range(count)]


def test_reconfiguration_leaves_no_expired_timer_on_follower() -> None:
    follower = SingleNode(2)
    leader_ballot = ballot(1, by=1)
    new = configuration_of(1, 2, 4, epoch=2)
    follower.receive(1, make_accept(leader_ballot, slot(0), new))
    follower.receive(1, make_heartbeat(leader_ballot, decided_end=1))
    assert follower.paxos.status().decided_end == 1
    follower.tick(after_s=0.0)
    assert follower.paxos.next_deadline() > follower.now


def test_new_disk_is_not_asked_to_vote_in_a_slot_of_the_old_one() -> None:
    new_disk = make_acceptor_id(3, generation=1)
    replacement = EffectiveConfiguration(slot(20), configuration_of(1, 2, new_disk, epoch=2))
    leader = SingleNode(1, voters=(1, 2, 3, new_disk), configurations=(TWO_CONFIGURATIONS[0], replacement))
    leader.become_leader()
    leader.propose("v")
    _, heartbeat = start_read(leader)
    assert not messages_of(leader.ack_heartbeat(new_disk, heartbeat), Accept)


def test_leader_waits_one_timeout_for_new_voters() -> None:
    """A leader steps down after an election timeout (1 s) without replies from a quorum."""
    leader = SingleNode(1)
    own_ballot = leader.become_leader()
    leader.tick(after_s=0.9)
    for sender in (2, 3):
        leader.receive(sender, HeartbeatReply(own_ballot, heartbeat_number=1, sent_at=leader.now, decided_end=slot(0)))
    leader.paxos.propose(configuration_of(4, 5, 6, epoch=2), leader.now)
    leader.take_effects()
    leader.receive_vote(2, own_ballot, start=0)
    leader.receive_vote(3, own_ballot, start=0)
    leader.tick(after_s=0.5)
    assert leader.paxos.status().role is Role.LEADER
    leader.tick(after_s=0.6)
    assert leader.paxos.status().role is Role.FOLLOWER, "the new voters never replied"


def test_removed_leader_keeps_deciding_and_serving_slots() -> None:
    """`cached_bytes_max` is small, so that the in-memory cache of decided values overflows."""
    leader = SingleNode(1, reconfig_delay_slots=2, inflight_slots_max=2, cached_bytes_max=400)
    own_ballot = leader.become_leader()
    leader.paxos.propose(configuration_of(2, 3, epoch=2), leader.now)
    leader.take_effects()
    leader.complete_log_writes()
    leader.receive_vote(2, own_ballot, start=0)
    for number in range(1, 20):
        leader.propose(str(number))
        leader.complete_log_writes()
        leader.receive_vote(2, own_ballot, number)
        leader.receive_vote(3, own_ballot, number)
        leader.complete_log_writes()
    assert leader.paxos.status().decided_end == 20
    (reply,) = [e.message for e in leader.receive(2, CatchUp(slot(19))).messages]
    assert reply == Decided((DecidedEntry(slot(19), own_ballot, payload("19")),), decided_end=slot(20))


def test_new_node_catches_up_from_unknown_leader() -> None:
    follower = SingleNode(4, voters=(1, 2, 3))
    effects = follower.receive(5, make_heartbeat(ballot(3, by=5), decided_end=9))
    assert [e.to for e in effects.messages if isinstance(e.message, CatchUp)] == [5]


def test_non_voter_discovers_its_promotion_without_leader() -> None:
    """Node 4 replaces node 1 as the only voter, but only node 1, which can no longer campaign, knows it."""
    cluster = Cluster((1,), non_members=(4,), reconfig_delay_slots=2, inflight_slots_max=2)
    cluster.elect(1)
    cluster.block(1, 4)
    cluster.propose_configuration(1, configuration_of(4, epoch=2))
    cluster.run(0.1)
    cluster.propose(1, b"last")
    cluster.run(0.1)
    cluster.persist_applied_state(node(1))  # its applied state survives the crash
    cluster.crash(node(1))
    cluster.restart(node(1))
    assert (cluster.paxos(1).decided_end, cluster.paxos(4).decided_end) == (2, 0)
    cluster.heal()
    cluster.run_until(lambda: cluster.leaders() == [4], within_s=6.0)
    cluster.propose(4, b"first")
    cluster.run(0.2)
    assert payload("first") in cluster.applied_values(4)


def test_recovered_value_waits_for_the_promises_of_its_own_voters() -> None:
    old, newer = ballot(1, by=2), ballot(2, by=4)
    votes = {0: AcceptedValue(old, configuration_of(1, 4, 5, epoch=2)), 1: AcceptedValue(old, payload("lost"))}
    leader = SingleNode(promised=newer, accepted=votes, reconfig_delay_slots=1, inflight_slots_max=1)
    current = leader.become_leader()
    leader.complete_log_writes()
    assert not messages_of(leader.receive_vote(2, current, 0), Accept)
    effects = leader.receive(4, make_promise(current, (AcceptedEntry(slot(1), newer, payload("chosen")),)))
    assert {accept.value for accept in messages_of(effects, Accept)} == {payload("chosen")}


def test_leader_without_a_vote_replaces_its_old_value_with_the_chosen_one() -> None:
    old = ballot(1, by=2)
    votes = {0: AcceptedValue(old, configuration_of(2, epoch=2)), 1: AcceptedValue(old, payload("lost"))}
    leader = SingleNode(promised=ballot(2, by=2), accepted=votes, reconfig_delay_slots=1, inflight_slots_max=1)
    current = leader.campaign()
    leader.receive(2, make_promise(current, (AcceptedEntry(slot(1), ballot(2, by=2), payload("chosen")),)))
    leader.complete_log_writes()
    leader.receive_vote(2, current, 0)
    assert not leader.receive_vote(2, current, 1).decided
    assert [each.value for each in leader.complete_log_writes().decided] == [payload("chosen")]


def test_second_configuration_of_one_epoch_has_no_effect() -> None:
    follower, first = SingleNode(), configuration_of(1, 2, epoch=2)
    follower.receive(2, make_accept(ballot(1, by=2), slot(0), first))
    follower.receive(2, make_accept(ballot(1, by=2), slot(1), configuration_of(1, 3, epoch=2), decided_end=2))
    assert follower.paxos.decided_end == 2
    assert follower.paxos.pending_configuration == first


def test_next_change_waits_until_padding_has_put_the_last_one_into_effect() -> None:
    leader, change = SingleNode(reconfig_delay_slots=3, inflight_slots_max=1), configuration_of(1, 2, epoch=2)
    assert not leader.paxos.may_reconfigure
    assert not leader.paxos.needs_noop_padding
    current = leader.become_leader()
    leader.paxos.propose(change, leader.now)
    for number, value in enumerate([change, Noop(), Noop()]):
        assert leader.paxos.pending_configuration == change
        assert not leader.paxos.may_reconfigure
        leader.paxos.pad_with_noops(leader.now)
        assert len(messages_of(leader.take_effects(), Accept)) == len(leader.peers), "one slot at a time"
        leader.complete_log_writes()
        assert [each.value for each in leader.receive_vote(2, current, number).decided] == [value]
    assert leader.paxos.may_reconfigure
    assert not leader.paxos.needs_noop_padding
    assert [entry.configuration for entry in leader.paxos.configurations()] == [change]
    leader.propose("fills the window")
    assert leader.paxos.pending_configuration is None
    assert not leader.paxos.may_reconfigure


def test_new_leader_changes_no_members_before_it_knows_the_earlier_slots() -> None:
    leader = SingleNode()
    leader.become_leader(decided_end=1)
    assert not leader.paxos.may_reconfigure
    leader.receive(2, decided_reply("a", in_ballot=ballot(0, by=2)))
    assert leader.paxos.may_reconfigure


def test_node_without_a_vote_does_not_campaign() -> None:
    outsider = SingleNode(4)
    assert not messages_of(outsider.tick(), PreVote)
    assert outsider.paxos.next_deadline() > outsider.now
    outsider.receive(1, Transfer(ballot(1, by=1)))
    assert outsider.paxos.status().role is Role.FOLLOWER


def test_member_is_found_by_its_node_id_or_address() -> None:
    replacement = make_acceptor_id(2, generation=1)
    members = replace(configuration_of(1, replacement), addresses={1: "a:1", replacement: "b:1"})
    assert members.acceptor_id_of(2) == members.member_at_address("b:1") == replacement
