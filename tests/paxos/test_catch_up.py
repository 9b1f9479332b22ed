"""Catch-up of a lagging node from a peer's cache, log or snapshot.

A `SingleNode` is one Paxos instance whose peers, disk and clock are simulated by the test. Its methods return the
node's resulting output (its *effects*). A `decided_end` of n means that every slot below n is decided.
"""

from unittest.mock import ANY

import pytest

from kvstore.paxos.catch_up import CatchUpScheduler
from kvstore.paxos.durability import AcceptedValue
from kvstore.paxos.effects import DecidedValue, LogRead, Role
from kvstore.paxos.messages import (
    Accepted,
    CatchUp,
    Decided,
    DecidedEntry,
    Envelope,
    Prepare,
    PreVote,
    PreVoteReply,
    Promise,
    SnapshotOffer,
)
from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import AcceptorId, Ballot, PaxosConfig, Payload
from tests.paxos.cluster import Cluster, start_cluster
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
    pre_vote_grant,
    slot,
)

PEERS = (node(2), node(3), node(4))


def lagging_cluster(missed_slots: int, **settings: float) -> Cluster:
    """Return a cluster in which node 3 has just reconnected and is `missed_slots` behind."""
    cluster = start_cluster(**settings)
    cluster.isolate(3)
    for count in range(missed_slots):
        cluster.propose(1, b"%d" % count)
        cluster.run(0.02)
    assert (cluster.paxos(3).decided_end, cluster.paxos(1).decided_end) == (0, missed_slots)
    cluster.heal()
    return cluster


def test_catch_up_from_cache() -> None:
    cluster = lagging_cluster(20, page_entries_max=4)
    cluster.run(0.5)
    assert cluster.applied_values(3) == cluster.applied_values(1)
    assert cluster.nodes[node(1)].log_reads == []


def test_catch_up_from_log() -> None:
    cluster = lagging_cluster(40, cached_slots_max=8)
    cluster.run(0.5)
    assert cluster.applied_values(3) == cluster.applied_values(1)
    reads = cluster.nodes[node(1)].log_reads
    assert reads[0] == LogRead(node(3), start=slot(0), end=slot(40), bytes_max=ANY)
    # Promises and votes commit the acceptor to a ballot. The remaining records hold values learned by catch-up.
    learned = [r for r in cluster.nodes[node(3)].disk.records.values() if not r.implies_promise]
    assert [r.slot for r in learned] == list(range(40)), "learned values must be logged"


def test_catch_up_from_snapshot() -> None:
    cluster = lagging_cluster(40)
    for node_id in (1, 2):
        cluster.persist_applied_state(node(node_id))
        cluster.truncate_log(node(node_id))
    cluster.run(0.5)
    assert cluster.paxos(3).status().first_slot == 40, "the log must start where the snapshot ends"
    cluster.propose(1, b"after")
    cluster.run(0.5)
    assert cluster.applied_values(3) == cluster.applied_values(1)


def test_catch_up_from_follower_if_leader_is_unreachable() -> None:
    cluster = lagging_cluster(10)
    cluster.block_links([(node(3), node(1))])  # One-way: node 3 still receives heartbeats.
    cluster.run(1.5)
    assert {packet.sender for packet in cluster.sent_messages(Decided)} == {2}
    assert cluster.applied_values(3) == cluster.applied_values(2)
    assert cluster.applied_values(3) != []


def test_learner_replicates_but_never_campaigns() -> None:
    cluster = Cluster((1, 2), learners=(3,))
    cluster.elect(1)
    cluster.propose(1, b"v")
    cluster.run(0.5)
    assert cluster.applied_values(3) == [payload("v")]
    cluster.isolate(1)
    cluster.isolate(2)
    cluster.run(5.0)
    assert cluster.paxos(3).status().leader is None, "its election timer must have fired"
    assert not cluster.sent_by(3, PreVote)
    assert cluster.paxos(3).status().role is Role.FOLLOWER
    assert cluster.paxos(3).status().promised == ballot(1, by=1)


def test_response_depends_on_where_slots_are_stored() -> None:
    """Slots 0 and 1 are truncated, 2 to 4 are only on disk, and 5 and 6 are in memory."""
    source = SingleNode(1, cached_slots_max=2, decided_end=3)
    entries = tuple(DecidedEntry(slot(s), ballot(1, by=2), payload(str(s))) for s in range(3, 7))
    source.receive(2, Decided(entries, decided_end=slot(7)))
    source.paxos.on_log_truncated(first_slot=slot(2))
    assert source.receive(3, CatchUp(slot(5), 9, 1000)).messages == (
        Envelope(node(3), Decided(entries[2:], decided_end=slot(7))),
    )
    assert source.receive(3, CatchUp(slot(2), 3, 1000)).log_reads == (
        LogRead(node(3), start=slot(2), end=slot(5), bytes_max=1000),
    )
    assert source.receive(3, CatchUp(slot(1))).messages == (
        Envelope(node(3), SnapshotOffer(first_slot=slot(2), decided_end=slot(7))),
    )
    assert source.receive(3, CatchUp(slot(7))).messages == (Envelope(node(3), Decided((), decided_end=slot(7))),)


def test_entries_beyond_a_gap_are_ignored() -> None:
    follower = SingleNode(1)
    beyond = DecidedEntry(slot(1), ballot(1, by=2), payload("b"))
    assert follower.receive(2, Decided((beyond,), decided_end=slot(2))).decided == ()
    both = (DecidedEntry(slot(0), ballot(1, by=2), payload("a")), beyond)
    assert follower.receive(2, Decided(both, decided_end=slot(2))).decided == (
        DecidedValue(slot(0), payload("a"), proposal_id=None),
        DecidedValue(slot(1), payload("b"), proposal_id=None),
    )


def test_unavailable_slots_cause_no_message_loop() -> None:
    """Node 2 is told of nine decided slots that no peer can supply, and must pause between its requests."""
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    cluster.propose(1, b"v")
    while not cluster.checker.decided:
        assert cluster.step()
    cluster.drop_in_flight()
    # This unsolicited message from node 3 to node 2 serves only to carry `decided_end`.
    cluster.receive(3, 2, pre_vote_grant(pre_vote_id=99, decided_end=9))
    cluster.crash(node(1))
    cluster.run_until_idle(steps_max=50)  # fails unless the network becomes idle
    assert cluster.sent_by(2, CatchUp)
    assert cluster.paxos(2).status().is_catching_up


def test_snapshot_reports_decided_but_unapplied_proposal_as_lost() -> None:
    leader = SingleNode(1)
    own_ballot = leader.become_leader()
    proposal_id = leader.paxos.propose(b"v", leader.now)
    leader.take_effects()
    for sender in (2, 3):
        leader.paxos.receive(node(sender), Accepted(own_ballot, start=slot(0), end=slot(1)), leader.now)
    effects = leader.install_snapshot(decided_end=5)
    assert effects.decided == ()
    assert effects.proposals_lost == (proposal_id,)


def test_votes_below_snapshot_are_not_served_as_decided() -> None:
    follower = SingleNode(1)
    follower.paxos.receive(node(2), make_accept(Ballot(1, node(2)), slot(0), Payload(b"never decided")), follower.now)
    follower.take_effects()
    follower.install_snapshot(decided_end=5)
    follower.paxos.receive(node(3), CatchUp(slot(0)), follower.now)
    effects = follower.take_effects()
    assert effects.log_reads == ()
    assert SnapshotOffer(first_slot=slot(5), decided_end=slot(5)) in [envelope.message for envelope in effects.messages]


# CatchUpScheduler


def lagging_scheduler(peers_decided_end: int = 10, source: int = 3) -> CatchUpScheduler:
    """Return a scheduler that has heard from node `source` that the slots below `peers_decided_end` are decided."""
    config = PaxosConfig(acceptor_id=node(1), election_timeout_s=1.0)
    scheduler = CatchUpScheduler(config, AdaptiveTimeouts(config))
    scheduler.record_peer_progress(node(source), slot(peers_decided_end))
    return scheduler


def request(scheduler: CatchUpScheduler, now: float, *, learned_end: int = 0) -> AcceptorId | None:
    """Return the peer that a node which knows the slots below `learned_end` should ask now, if any."""
    return scheduler.start_request(learned_end=slot(learned_end), peers=PEERS, now=now)


def page(start: int) -> tuple[DecidedEntry, ...]:
    return (DecidedEntry(slot(start), ballot(1, by=2), payload("v")),)


def test_late_response_starts_no_second_series_of_requests_and_lengthens_the_timeout() -> None:
    scheduler = lagging_scheduler(source=3)
    assert [request(scheduler, now) for now in (0.0, 0.5)] == [3, 4]
    scheduler.on_response(node(3), page(0), peers=PEERS, now=0.8)
    assert request(scheduler, 0.8, learned_end=1) == 3
    scheduler.on_response(node(3), page(0), peers=PEERS, now=0.9)
    scheduler.on_response(node(4), page(0), peers=PEERS, now=1.3)
    assert request(scheduler, 1.7, learned_end=1) is None


def test_late_page_from_a_peer_that_is_no_longer_awaited_is_ignored() -> None:
    scheduler = lagging_scheduler(source=3)
    assert [request(scheduler, now) for now in (0.0, 0.5)] == [3, 4]
    scheduler.on_response(node(4), (), peers=PEERS, now=0.6)
    assert request(scheduler, 0.6) == 2
    scheduler.on_response(node(3), page(0), peers=PEERS, now=0.7)
    assert request(scheduler, 0.7, learned_end=1) is None


def test_pages_grow_while_each_one_arrives_quickly() -> None:
    scheduler = lagging_scheduler(source=3)
    for number in range(4):
        size_bytes = scheduler.window.bytes
        assert request(scheduler, now=number, learned_end=number) == 3
        entry = DecidedEntry(slot(number), ballot(1, by=2), Payload(bytes(size_bytes)))
        scheduler.on_response(node(3), (entry,), peers=PEERS, now=number + 0.01)
        assert scheduler.window.bytes > size_bytes


def test_no_request_when_up_to_date() -> None:
    scheduler = lagging_scheduler(peers_decided_end=10)
    assert request(scheduler, 0.0, learned_end=10) is None
    assert scheduler.retry_at is None


def test_no_request_without_peers() -> None:
    assert lagging_scheduler().start_request(learned_end=slot(0), peers=(), now=0.0) is None


def test_one_request_at_a_time() -> None:
    scheduler = lagging_scheduler()
    assert request(scheduler, 0.0) == 3
    assert request(scheduler, 0.4) is None
    assert scheduler.retry_at == 0.5  # half the election timeout


def test_timeout_rotates_source() -> None:
    scheduler = lagging_scheduler(source=3)
    assert [request(scheduler, now) for now in (0.0, 0.5, 1.0, 1.5)] == [3, 4, 2, 3]


def test_announcements_do_not_restart_the_rotation_of_sources() -> None:
    scheduler = lagging_scheduler(peers_decided_end=10, source=3)
    asked = []
    for number in range(3):
        scheduler.record_peer_progress(node(3), slot(11 + number))
        asked.append(request(scheduler, now=number))
    assert asked == [3, 4, 2]


def test_progress_allows_next_request_immediately() -> None:
    scheduler = lagging_scheduler()
    request(scheduler, 0.0)
    scheduler.on_response(node(3), page(0), peers=PEERS, now=0.01)
    assert request(scheduler, 0.01, learned_end=5) == 3


def test_empty_responses_rotate_source_then_back_off() -> None:
    scheduler = lagging_scheduler(source=2)
    targets = [request(scheduler, 0.0)]
    for _ in range(5):
        scheduler.on_response(targets[-1], (), peers=PEERS, now=0.01)
        targets.append(request(scheduler, 0.01))
    assert targets == [2, 3, 4, None, None, None]
    assert scheduler.retry_at == 0.51
    assert request(scheduler, 0.51) == 2


def test_removed_source_is_replaced() -> None:
    assert request(lagging_scheduler(source=9), 0.0) == 2


def test_source_changes_only_for_higher_decided_end() -> None:
    scheduler = lagging_scheduler(peers_decided_end=10, source=3)
    scheduler.record_peer_progress(node(4), slot(10))
    scheduler.record_peer_progress(node(4), slot(2))
    assert scheduler.peers_decided_end == 10
    assert request(scheduler, 0.0) == 3


def test_polling_is_round_robin() -> None:
    """To poll a peer is to send it a catch-up request although no slots are known to be missing."""
    scheduler = lagging_scheduler(peers_decided_end=0)
    assert {scheduler.next_peer_to_poll(PEERS) for _ in range(3)} == set(PEERS)
    assert scheduler.next_peer_to_poll(()) is None


def test_lagging_leader_learns_the_slots_that_a_promise_reports_as_decided() -> None:
    cluster = start_cluster()
    cluster.isolate(3)
    cluster.propose(1, b"decided")
    cluster.run(0.2)
    cluster.heal()
    cluster.transfer_leadership(1, target=3)
    while cluster.leaders() != [3]:
        assert cluster.complete_one_log_write_per_node() or cluster.in_flight
        if cluster.in_flight:
            cluster.deliver()
    assert cluster.applied_values(3) == []
    cluster.propose(3, b"next")
    cluster.run(0.5)
    assert cluster.applied_values(3) == [Payload(b"decided"), Payload(b"next")]


def test_rejected_accept_decides_nothing() -> None:
    """Its sender may have learned of a choice in a third ballot, to which this node's vote has lost."""
    follower = SingleNode()
    follower.receive(3, make_accept(ballot(2, by=3), slot(0), payload("lost")))
    assert not follower.receive(2, make_accept(ballot(1, by=2), slot(1), payload("a"), decided_end=1)).decided


@pytest.mark.parametrize(("has_promised_higher", "decided_end"), [(False, 2), (True, 1)])
def test_announcement_behind_a_gap_counts_only_while_its_ballot_is_current(
    has_promised_higher: bool, decided_end: int
) -> None:
    follower, old = SingleNode(), ballot(1, by=2)
    follower.receive(2, make_accept(old, slot(1), payload("b"), decided_end=2))
    if has_promised_higher:
        follower.receive(3, Prepare(ballot(2, by=3), slot(0)))
    follower.receive(2, decided_reply("a", in_ballot=old))
    assert follower.paxos.decided_end == decided_end


def test_announced_slots_wait_behind_an_overwrite_that_is_not_durable() -> None:
    old, current = ballot(1, by=3), ballot(2, by=2)
    follower = SingleNode(promised=old, accepted={0: AcceptedValue(old, payload("lost"))})
    follower.receive(2, make_accept(current, slot(0), payload("a")))
    assert not follower.receive(2, make_accept(current, slot(1), payload("b"), decided_end=2)).decided
    assert [each.value for each in follower.complete_log_writes().decided] == [payload("a"), payload("b")]


def test_page_that_overlaps_a_snapshot_writes_only_the_later_slots() -> None:
    follower = SingleNode()
    follower.install_snapshot(decided_end=2)
    effects = follower.receive(2, decided_reply("a", "b", "c", in_ballot=ballot(1, by=2)))
    assert [record.slot for record in effects.log_write.records] == [2]


def test_page_and_cache_are_limited_in_bytes() -> None:
    source = SingleNode(page_bytes_max=2500, cached_bytes_max=3500)
    source.receive(2, decided_reply(*(letter * 1000 for letter in "abcd"), in_ballot=ballot(1, by=2)))
    (page,) = messages_of(source.receive(3, CatchUp(slot(1), entries_max=9, bytes_max=9000)), Decided)
    assert [entry.slot for entry in page.entries] == [1, 2]
    assert source.receive(3, CatchUp(slot(0))).log_reads


def test_snapshot_loses_only_the_proposals_that_it_covers() -> None:
    leader = SingleNode()
    leader.become_leader()
    covered = leader.paxos.propose(b"a", leader.now)
    leader.propose("b")
    assert leader.install_snapshot(decided_end=1).proposals_lost == (covered,)


def test_snapshot_with_no_new_slot_leaves_the_decisions_to_be_applied() -> None:
    follower = SingleNode()
    follower.paxos.receive(node(2), decided_reply("a", in_ballot=ballot(1, by=2)), follower.now)
    assert follower.install_snapshot(decided_end=1).decided


def test_snapshot_replaces_decisions_that_were_not_handed_out() -> None:
    follower = SingleNode()
    follower.paxos.receive(node(2), decided_reply("a", in_ballot=ballot(1, by=2)), follower.now)
    effects = follower.install_snapshot(decided_end=2)
    assert not effects.decided
    assert not effects.proposals_lost


def test_snapshot_frees_the_votes_that_it_covers() -> None:
    """A vote that stayed in memory would pass for the decided value, and be cast again."""
    follower, accept = SingleNode(), make_accept(ballot(1, by=2), slot(0), payload("lost"))
    follower.receive(2, accept)
    follower.complete_log_writes()
    follower.install_snapshot(decided_end=1)
    assert not follower.receive(2, accept).messages


@pytest.mark.parametrize("is_arriving", [False, True])
def test_page_is_requested_again_unless_it_is_arriving(is_arriving: bool) -> None:
    follower = SingleNode()
    follower.paxos.heard_from(node(2), follower.now, may_be_decided=True)  # before any request
    assert messages_of(follower.receive(2, make_heartbeat(ballot(1, by=2), decided_end=1)), CatchUp)
    requests = []
    for _ in range(10):
        follower.paxos.heard_from(node(2), follower.now, may_be_decided=is_arriving)
        requests += [sent.to for sent in follower.tick(0.1).messages if isinstance(sent.message, CatchUp)]
    assert requests[:1] == ([] if is_arriving else [3])


def test_catch_up_ends_if_accepts_fill_the_gap() -> None:
    follower, current = SingleNode(), ballot(1, by=2)
    follower.receive(2, make_heartbeat(current, decided_end=1))
    assert not follower.tick(0.01).messages
    assert len(follower.receive(2, make_heartbeat(current, decided_end=1)).messages) == 1, "only the reply"
    follower.receive(2, make_accept(current, slot(0), payload("a"), decided_end=1))
    assert not follower.paxos.status().is_catching_up


def test_restarted_node_decides_its_learned_values_without_a_leader() -> None:
    restarted = SingleNode(accepted={0: AcceptedValue(ballot(1, by=2), payload("a"), learned=True)})
    assert restarted.take_effects().decided


@pytest.mark.parametrize(
    "message",
    [
        make_promise(ballot(1, by=1), decided_end=5),
        PreVoteReply(1, False, ballot(1, by=2), slot(5)),
        Decided((), slot(5)),
    ],
    ids=lambda message: type(message).__name__,
)
def test_node_without_a_leader_fetches_what_any_reply_reports_as_decided(
    message: Promise | PreVoteReply | Decided,
) -> None:
    assert messages_of(SingleNode().receive(2, message), CatchUp)


def test_slots_beyond_the_cache_leave_the_memory() -> None:
    follower = SingleNode(cached_slots_max=1)
    follower.receive(2, decided_reply("a", "b", in_ballot=ballot(1, by=2)))
    assert list(follower.paxos._acceptor.accepted) == [1]
