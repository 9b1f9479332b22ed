"""Short leases that the leader renews in memory. The simulator's lease checker runs in all these tests."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from kvproto.command_pb2 import Entry, UpdateLeases
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest, LeaseRevokeRequest

from kvstore.paxos.messages import Accept, Accepted, CatchUp, HeartbeatReply, PreVote, Promise
from kvstore.replica.config import Overloaded
from kvstore.replica.messages import LeaseAgeReply, RenewLeases, RenewLeasesReply
from kvstore.replica.requests.write_queue import Write
from kvstore.state.leases import recall_age_ms
from kvstore.state.store import Phase
from tests.replica.cluster import Cluster, Member, proposed_batches, put
from tests.replica.requests.test_leases import (
    DISTURBANCES,
    LEASE_ID,
    LIFETIME_S,
    NOT_FOUND,
    OTHER_ID,
    TTL_S,
    grant,
    is_removed,
    keep_alive,
    transfer,
)
from tests.scripted import Packet

RECALL_S = LIFETIME_S * 2 / 3
SHORT_TTL_S = 2  # so that the margin for clock drift does not hide what one interval adds to the clock
REVOKE = LeaseRevokeRequest(ID=LEASE_ID)


def delegate(cluster: Cluster, ttl_s: int = TTL_S) -> tuple[Member, ...]:
    """Grant and renew a lease. Return the members, leader first."""
    members = cluster.elect_and_put_via_each_member()
    grant(cluster, members[0], LEASE_ID, ttl_s)
    keep_alive(cluster, members[0], LEASE_ID)
    return members


def renew_for_two_ttls(cluster: Cluster, member: Member, ttl_s: int = TTL_S) -> None:
    for _ in range(6):
        cluster.run(ttl_s / 3)
        assert keep_alive(cluster, member, LEASE_ID) == ttl_s


def age_ms(cluster: Cluster, member: Member) -> int | None:
    request_id = member.replica.lease_ages.add(LEASE_ID)
    cluster.run_until(lambda: request_id in member.lease_ages_ms)
    return member.lease_ages_ms[request_id]


def proposed_updates(cluster: Cluster) -> list[UpdateLeases]:
    entries = (entry for batch in proposed_batches(cluster) for entry in batch.entries)
    return [entry.update_leases for entry in entries if entry.HasField("update_leases")]


def fill_slots(cluster: Cluster, isolated: Member) -> list[Write]:
    """Have a leader use more slots than its successor will, so that its next batch survives in its own log."""
    writes = []
    for number in range(8):
        writes.append(isolated.replica.writes.add(put(f"key{number}")))
        cluster.run(0.03)
    return writes


def revive_batches(cluster: Cluster, old: Member, *, successor: Member) -> None:
    """Kill the successor, and let `old` be elected with the batches that only it has accepted."""
    cluster.crash(successor.node_id)
    cluster.sent.clear()
    cluster.heal()
    cluster.hold_if = lambda packet: packet.sender != old.node_id and isinstance(packet.message, PreVote)


# Delegate and renew


@pytest.mark.slow
@pytest.mark.parametrize("index", [0, 1], ids=["leader", "follower"])
def test_renewals_take_no_slot_and_the_lease_ends_on_time(cluster: Cluster, index: int) -> None:
    members = delegate(cluster)
    applied_end = members[0].store.applied_end
    renew_for_two_ttls(cluster, members[index])
    assert members[0].store.applied_end == applied_end
    assert cluster.run_until(is_removed(cluster, LEASE_ID), within_s=20) == pytest.approx(LIFETIME_S, abs=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("stalled", [(1, 2), (0, 1, 2)], ids=["followers", "all"])
def test_renewals_pass_a_write_that_waits_for_stalled_disks(cluster: Cluster, stalled: tuple[int, ...]) -> None:
    members = delegate(cluster)
    for index in stalled:
        cluster.stall_disk(members[index].node_id)
    write = members[1].replica.writes.add(put("a"))
    renew_for_two_ttls(cluster, members[1])
    assert write not in members[1].results
    cluster.resume_disks()
    cluster.run(2)
    assert keep_alive(cluster, members[1], LEASE_ID) == TTL_S


def test_renewal_of_a_long_lease_is_logged(cluster: Cluster) -> None:
    leader, *_ = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID, ttl_s=60)
    grant(cluster, leader, OTHER_ID, ttl_s=61)
    for _ in range(3):
        request_id = leader.replica.keep_alive([LEASE_ID, OTHER_ID])
        cluster.run(0.2)
        assert request_id in leader.lease_ttls
    assert [update.renew for update in proposed_updates(cluster)] == [[LEASE_ID, OTHER_ID], [OTHER_ID], [OTHER_ID]]


def test_leader_that_is_cut_off_renews_nothing(cluster: Cluster) -> None:
    leader, *_ = delegate(cluster)
    cluster.isolate(leader.node_id)
    request_id = leader.replica.keep_alive([LEASE_ID])
    cluster.run(3)
    assert request_id not in leader.lease_ttls


def test_heartbeat_from_before_a_renewal_does_not_confirm_it(cluster: Cluster) -> None:
    leader, *_ = delegate(cluster)
    cluster.hold_if = lambda packet: isinstance(packet.message, HeartbeatReply)
    cluster.run(0.15)
    early = list(cluster.held)
    request_id = leader.replica.keep_alive([LEASE_ID], is_urgent=True)
    cluster.run_until_idle()
    for packet in early:
        cluster.receive(packet)
    cluster.run_until_idle()
    assert early
    assert request_id not in leader.lease_ttls


def test_lease_whose_revocation_only_a_follower_has_decided_is_not_renewed(cluster: Cluster) -> None:
    leader, follower, _ = delegate(cluster)
    cluster.hold_if = lambda packet: (
        (packet.to == leader.node_id and isinstance(packet.message, Accepted)) or isinstance(packet.message, CatchUp)
    )
    cluster.write(follower, Entry(lease_revoke=REVOKE))
    request_id = follower.replica.keep_alive([LEASE_ID])
    cluster.run(0.2)
    assert LEASE_ID in leader.store.leases
    assert request_id not in follower.lease_ttls
    cluster.release_held_messages()
    cluster.run(0.2)
    assert follower.lease_ttls[request_id] == {LEASE_ID: NOT_FOUND}


@pytest.mark.slow
def test_id_that_is_granted_again_starts_afresh(cluster: Cluster) -> None:
    leader, *_ = delegate(cluster)
    cluster.run(RECALL_S - 1)
    cluster.write(leader, Entry(lease_revoke=REVOKE))
    grant(cluster, leader, LEASE_ID, ttl_s=20)
    cluster.run(0.5)
    assert keep_alive(cluster, leader, LEASE_ID) == 20
    assert cluster.run_until(is_removed(cluster, LEASE_ID), within_s=30) == pytest.approx(21, abs=0.05)


def test_renewals_that_wait_for_a_quorum_are_bounded() -> None:
    cluster = Cluster(pending_requests_max=3)
    leader, follower, _ = delegate(cluster)
    cluster.hold_if = lambda packet: isinstance(packet.message, HeartbeatReply | RenewLeasesReply)
    for _ in range(2):  # the second round shows that answered renewals leave room
        cluster.sent.clear()
        for message_id in range(5):
            cluster.send(follower.node_id, leader.node_id, RenewLeases(message_id, (LEASE_ID,)))
        cluster.run_until_idle()
        assert [reply.message_id for reply in cluster.sent_by(leader.node_id, RenewLeasesReply)] == [3, 4]
        hold_if = cluster.hold_if
        cluster.release_held_messages()
        cluster.run_until_idle()
        cluster.hold_if = hold_if


def test_leases_beyond_the_leaders_limit_are_logged(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.replica.requests.delegation._DELEGATED_MAX", 1)
    leader, *_ = delegate(cluster)
    grant(cluster, leader, OTHER_ID)
    assert keep_alive(cluster, leader, OTHER_ID) == TTL_S
    assert list(leader.store.leases.delegated_ids()) == [LEASE_ID]


# Recall


@pytest.mark.slow
@pytest.mark.parametrize("late_s", [-0.01, 0.01, 3.0])
def test_late_renewal_gives_a_whole_lifetime(cluster: Cluster, late_s: float) -> None:
    _, follower, _ = delegate(cluster)
    cluster.run(RECALL_S + late_s)
    assert keep_alive(cluster, follower, LEASE_ID) == TTL_S
    assert cluster.run_until(is_removed(cluster, LEASE_ID), within_s=20) == pytest.approx(LIFETIME_S, abs=0.05)


@pytest.mark.slow
def test_renewal_is_logged_once_a_recall_is_proposed(cluster: Cluster) -> None:
    """The renewal arrives before the recall, but its confirmation afterwards."""
    leader, *_ = delegate(cluster)
    cluster.run(RECALL_S - 0.05)
    cluster.hold_if = lambda packet: isinstance(packet.message, HeartbeatReply | Accepted)
    request_id = leader.replica.keep_alive([LEASE_ID])
    cluster.run(0.1)
    assert proposed_updates(cluster)[-1].recall == [LEASE_ID]
    cluster.stop_holding()  # the next heartbeat confirms the renewal, while the votes for the recall stay held
    cluster.run(0.2)
    assert request_id not in leader.lease_ttls
    cluster.release_held_messages()
    assert cluster.run_until(is_removed(cluster, LEASE_ID), within_s=20) >= TTL_S
    assert leader.lease_ttls[request_id] == {LEASE_ID: TTL_S}


@pytest.mark.parametrize("index", [0, 1], ids=["leader", "follower"])
def test_renewal_that_waits_for_its_confirmation_shares_the_slot_of_the_recall(cluster: Cluster, index: int) -> None:
    """The same request also renews a lease that is not due for a recall, and that renewal stays in memory."""
    members = delegate(cluster, SHORT_TTL_S)
    renewed_at = cluster.now
    grant(cluster, members[0], OTHER_ID, TTL_S)
    keep_alive(cluster, members[0], OTHER_ID)
    cluster.run(renewed_at + recall_age_ms(SHORT_TTL_S) / 1000 - 0.05 - cluster.now)
    cluster.sent.clear()
    applied_end = members[0].store.applied_end
    cluster.hold_if = lambda packet: isinstance(packet.message, HeartbeatReply)
    request_id = members[index].replica.keep_alive([LEASE_ID, OTHER_ID])
    cluster.run(0.1)
    assert members[index].lease_ttls.get(request_id) == {LEASE_ID: SHORT_TTL_S}

    cluster.release_held_messages()
    cluster.run(0.2)
    assert keep_alive(cluster, members[index], LEASE_ID) == SHORT_TTL_S
    assert {tuple(update.renew) for update in proposed_updates(cluster)} == {(LEASE_ID,)}
    assert members[0].store.applied_end == applied_end + 1
    assert SHORT_TTL_S <= cluster.run_until(is_removed(cluster, LEASE_ID), within_s=20) < SHORT_TTL_S + 0.5


def test_renewal_of_a_lease_that_does_not_fit_into_the_recall_stays_in_memory(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.replica.requests.delegation._RECALLS_MAX", 1)
    leader, *_ = delegate(cluster, SHORT_TTL_S)
    grant(cluster, leader, OTHER_ID, SHORT_TTL_S)
    keep_alive(cluster, leader, OTHER_ID)
    both = leader.replica.keep_alive([LEASE_ID, OTHER_ID])
    cluster.run_until(lambda: both in leader.lease_ttls)
    cluster.run(recall_age_ms(SHORT_TTL_S) / 1000 - 0.05)
    cluster.sent.clear()
    cluster.hold_if = lambda packet: isinstance(packet.message, HeartbeatReply)
    leader.replica.keep_alive([LEASE_ID, OTHER_ID])
    cluster.run(0.1)
    assert {(*update.recall, *update.renew) for update in proposed_updates(cluster)} == {(LEASE_ID, LEASE_ID)}


# Inherit


@pytest.mark.slow
@pytest.mark.parametrize("disturb", DISTURBANCES)
def test_renewals_in_memory_outlast_their_leader(cluster: Cluster, disturb: Callable[[Cluster], None]) -> None:
    renew_for_two_ttls(cluster, delegate(cluster)[1])
    renewed_at = cluster.now
    disturb(cluster)
    assert cluster.run_until(is_removed(cluster, LEASE_ID), within_s=20) < LIFETIME_S + 0.5
    assert cluster.now - renewed_at >= TTL_S


@pytest.mark.slow
@pytest.mark.parametrize("disturb", DISTURBANCES)
def test_only_the_first_election_prolongs_a_lease(cluster: Cluster, disturb: Callable[[Cluster], None]) -> None:
    delegate(cluster)
    served_s = 0
    while not is_removed(cluster, LEASE_ID)():
        disturb(cluster)
        cluster.run(2)
        served_s += 2
        assert served_s <= LIFETIME_S + 5


@pytest.mark.slow
def test_leader_forgets_its_leases_when_it_steps_down(cluster: Cluster) -> None:
    first, second, _ = delegate(cluster)
    first.replica.transfer_leadership(cluster.now, to=second.node_id)
    renew_for_two_ttls(cluster, second)
    assert cluster.leader() is second
    second.replica.transfer_leadership(cluster.now, to=first.node_id)
    assert cluster.run_until(is_removed(cluster, LEASE_ID), within_s=20) >= TTL_S
    assert cluster.leader() is first


@pytest.mark.slow
def test_lease_that_is_delegated_in_a_recovered_slot_is_inherited(cluster: Cluster) -> None:
    """The new leader first looks for leases to inherit while its state does not show this one as delegated."""
    old, *_ = cluster.elect_and_put_via_each_member()
    grant(cluster, old, LEASE_ID)
    cluster.hold_if = lambda packet: isinstance(packet.message, Accepted)
    old.replica.keep_alive([LEASE_ID])
    cluster.run_until_idle()
    cluster.crash(old.node_id)
    cluster.run_until(lambda: cluster.has_leader_other_than(old))
    cluster.run(0.1)
    assert not list(cluster.leader().store.leases.delegated_ids())
    cluster.release_held_messages()
    assert cluster.run_until(is_removed(cluster, LEASE_ID), within_s=20) == pytest.approx(LIFETIME_S, abs=0.5)
    assert any(update.inherit for update in proposed_updates(cluster))


@pytest.mark.slow
def test_more_leases_than_a_batch_holds_are_inherited_and_recalled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.replica.requests.delegation._RECALLS_MAX", 2)
    cluster = Cluster(apply_work_max=1)  # so that slots are applied in many steps
    leader, *_ = cluster.elect_and_put_via_each_member()
    lease_ids = range(1, 8)
    for lease_id in lease_ids:
        cluster.write(leader, Entry(lease_grant=LeaseGrantRequest(ID=lease_id, TTL=TTL_S)))
    leader.replica.keep_alive(lease_ids)
    cluster.run(0.2)
    transfer(cluster)
    cluster.run(0.5)
    assert not list(leader.store.leases.delegated_ids())
    leader.replica.keep_alive(lease_ids)
    cluster.run(LIFETIME_S + 0.5)
    assert leader.store.leases.count == 0
    assert max(len(update.recall) + len(update.inherit) for update in proposed_updates(cluster)) == 2


# Stale batches


@pytest.mark.slow
def test_recall_that_only_an_old_leader_accepted_is_ignored(cluster: Cluster) -> None:
    old, *_ = delegate(cluster)
    cluster.run(RECALL_S - 0.3)
    cluster.isolate(old.node_id)
    fill_slots(cluster, old)
    cluster.run_until(lambda: cluster.has_leader_other_than(old))
    assert proposed_updates(cluster)[1].recall == [LEASE_ID]
    successor = cluster.leader()
    keep_alive(cluster, successor, LEASE_ID)
    renew_for_two_ttls(cluster, successor)
    revive_batches(cluster, old, successor=successor)
    assert cluster.run_until(is_removed(cluster, LEASE_ID), within_s=20) >= TTL_S
    assert any(update.recall for update in proposed_updates(cluster))


def test_revived_renewal_does_not_start_a_lifetime_in_the_past(cluster: Cluster) -> None:
    """The old leader measures its next interval from before its successor's renewals in memory."""
    old, *_ = cluster.elect_and_put_via_each_member()
    grant(cluster, old, LEASE_ID, SHORT_TTL_S)
    cluster.isolate(old.node_id)
    writes = fill_slots(cluster, old)
    renewal = old.replica.keep_alive([LEASE_ID], is_urgent=True)
    cluster.run(0.01)
    last_accept = max(cluster.sent_by(old.node_id, Accept), key=lambda accept: accept.slot)
    revived_end = last_accept.slot + 1
    for write in writes:
        old.replica.writes.cancel(write)
    old.replica.cancel_keep_alive(renewal)

    cluster.run_until(lambda: cluster.has_leader_other_than(old))
    successor = cluster.leader()
    keep_alive(cluster, successor, LEASE_ID)
    cluster.heal()
    renew_for_two_ttls(cluster, successor, SHORT_TTL_S)
    renewed_at = cluster.now

    # The third node revives the old batches, and fails before it has inherited the lease.
    cluster.hold_if = lambda packet: (
        (isinstance(packet.message, PreVote) and packet.sender in (old.node_id, successor.node_id))
        or (isinstance(packet.message, Accept) and packet.message.slot >= revived_end)
    )
    cluster.crash(successor.node_id)
    cluster.run_until(lambda: old.store.applied_end == revived_end)
    assert cluster.consensus.decided[last_accept.slot] == last_accept.value
    cluster.crash(cluster.leader().node_id)
    cluster.start(successor.node_id)
    cluster.held.clear()
    cluster.stop_holding()
    cluster.run_until(is_removed(cluster, LEASE_ID), within_s=20)
    assert cluster.leader() is old
    assert cluster.now - renewed_at >= SHORT_TTL_S


def overtake(cluster: Cluster, late: Member, *, partners: tuple[Member, ...] = ()) -> list[Packet]:
    """Cut off a candidate and its partners, and let the next leader take the lease. Return the candidate's promises."""
    cluster.hold_if = lambda packet: isinstance(packet.message, Promise) and packet.to == late.node_id
    cluster.leader().replica.transfer_leadership(cluster.now, to=late.node_id)
    cluster.run_until(lambda: len(cluster.held) == len(cluster.members) - 1)
    promises = list(cluster.held)
    cluster.held.clear()
    for member in (late, *partners):
        cluster.isolate(member.node_id)
        cluster.paused.add(member.node_id)
    cluster.run_until(lambda: cluster.has_leader_other_than(late))
    renew_for_two_ttls(cluster, cluster.leader(), SHORT_TTL_S)
    return promises


def elect_late(cluster: Cluster, late: Member, promises: list[Packet]) -> None:
    """Let an overtaken candidate fetch the leader's slots, and then receive its promises."""
    leader = cluster.leader()
    cluster.paused.remove(late.node_id)
    late.replica.receive(leader.node_id, leader.replica.read_applied(late.store.applied_end), cluster.now)
    for promise in promises:
        cluster.receive(promise)
    cluster.sent.clear()
    cluster.run(0.01)


@pytest.mark.slow
def test_leader_of_a_lower_ballot_that_has_seen_the_delegation_proposes_stale_batches(cluster: Cluster) -> None:
    _, late, _ = delegate(cluster, SHORT_TTL_S)
    promises = overtake(cluster, late)
    leader = cluster.leader()
    elect_late(cluster, late, promises)
    fill_slots(cluster, late)
    fill_slots(cluster, late)
    assert proposed_updates(cluster)[0].inherit == [LEASE_ID]
    stale_batch = next(batch for batch in proposed_batches(cluster) if batch.entries[0].update_leases.inherit)
    renew_for_two_ttls(cluster, leader, SHORT_TTL_S)
    revive_batches(cluster, late, successor=leader)
    assert cluster.run_until(is_removed(cluster, LEASE_ID), within_s=20) >= SHORT_TTL_S
    assert stale_batch in proposed_batches(cluster), "it must have been revived"


@pytest.mark.parametrize("has_backlog", [False, True])
def test_stale_renewal_is_not_answered(has_backlog: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """It leaves the lease to a leader that does not know of it, and whose recall may follow."""
    cluster = Cluster(5)
    _, late, partner, *_ = delegate(cluster, SHORT_TTL_S)
    promises = overtake(cluster, late, partners=(partner,))
    leader = cluster.leader()
    if has_backlog:
        monkeypatch.setattr(late.store, "phase", Phase.CHECKPOINTING)
    request_id = late.replica.keep_alive([LEASE_ID], is_urgent=True)
    elect_late(cluster, late, promises)
    assert proposed_updates(cluster)[0].renew == [LEASE_ID]
    accept = next(p for p in cluster.sent if isinstance(p.message, Accept) and p.to == partner.node_id)

    # A third leader revives the batch from the partner's log, and the late leader fetches only that slot.
    cluster.paused = {late.node_id}
    cluster.receive(accept)
    cluster.heal()
    cluster.isolate(late.node_id)
    cluster.run_until(lambda: partner.store.applied_end == accept.message.slot)
    leader.replica.transfer_leadership(cluster.now, to=partner.node_id)
    cluster.run_until(lambda: partner.store.applied_end > accept.message.slot)
    decided = partner.replica.read_applied(accept.message.slot)
    assert decided.entries[0].value == accept.message.value
    late.replica.receive(partner.node_id, replace(decided, entries=decided.entries[:1]), cluster.now)
    cluster.run_loop_iteration(late.node_id)
    assert late.replica.leader == late.node_id
    assert (late.store.applied_end <= accept.message.slot) == has_backlog
    assert request_id not in late.lease_ttls


def test_leader_takes_a_ballot_that_its_state_does_not_treat_as_stale() -> None:
    """A restored state has the ballot of the cluster that it came from."""
    cluster = Cluster(1, use_state_checker=False)
    (member,) = cluster.elect_and_put_via_each_member()
    member.store.leases.clock.round = 99
    grant(cluster, member, LEASE_ID, ttl_s=2)
    member.replica.commit_state()
    cluster.crash(member.node_id)
    cluster.start(member.node_id)
    assert keep_alive(cluster, member, LEASE_ID) == 2
    assert member.replica.status().ballot.round >= 99
    cluster.run_until(is_removed(cluster, LEASE_ID), within_s=2.5)


# The remaining time


def test_every_node_learns_the_age_of_a_lease(cluster: Cluster) -> None:
    members = delegate(cluster)
    cluster.run(2.5)
    assert [age_ms(cluster, member) for member in members] == pytest.approx([2500] * 3, abs=5)
    assert members[1].replica.lease_remaining_s(LEASE_ID, cluster.now) == 2, "what a recall would leave"
    cluster.run(RECALL_S)
    assert age_ms(cluster, members[1]) is None


def test_question_about_the_age_is_repeated_until_a_leader_answers(cluster: Cluster) -> None:
    leader, follower, _ = delegate(cluster)
    cluster.hold_if = lambda packet: isinstance(packet.message, LeaseAgeReply)
    request_id = follower.replica.lease_ages.add(LEASE_ID)
    cluster.run(0.5)
    assert len(cluster.held) == 2
    cluster.release_held_messages()
    cluster.run_until_idle()
    assert follower.lease_ages_ms == {request_id: pytest.approx(0, abs=5)}
    cluster.crash(leader.node_id)
    assert age_ms(cluster, follower) == 0, "the new leader is about to give it a whole lifetime"


def test_questions_about_the_age_are_bounded() -> None:
    (member,) = Cluster(1, pending_requests_max=1).up
    request_id = member.replica.lease_ages.add(LEASE_ID)
    with pytest.raises(Overloaded):
        member.replica.lease_ages.add(LEASE_ID)
    member.replica.lease_ages.cancel(request_id)
    member.replica.lease_ages.add(LEASE_ID)
