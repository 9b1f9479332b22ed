"""Lease renewal and expiry in a cluster, including leader changes.

`cluster.run_until_idle` does not advance the clock, so no timer fires during it. `elect_and_put_via_each_member`
returns the members, leader first. `member.lease_ttls` collects the answers to a member's renewals, as
{request id: {lease id: TTL}}. The simulator's lease checker runs in all these tests.
"""

from collections.abc import Callable

import pytest
from kvproto.command_pb2 import CommandBatch, Entry, PublishMember
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest

from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, Accepted, PreVote
from kvstore.paxos.types import Payload
from kvstore.replica.config import Overloaded
from kvstore.replica.messages import RenewLeases, RenewLeasesReply
from kvstore.replica.requests.leases import RENEWAL_INTERVAL_S, Renewals
from kvstore.replica.steps import LeasesRenewed
from kvstore.state.leases import CLOCK_UPDATE_MS, lifetime_ms
from tests.replica.cluster import REQUEST_TO_LEADER_RETRY_S, Cluster, Member, put, replica_config
from tests.scripted import Packet

TTL_S = 10
LIFETIME_S = lifetime_ms(TTL_S) / 1000
NOT_FOUND = -1  # the TTL of an unknown lease
LEASE_ID, OTHER_ID, UNKNOWN_ID = 7, 8, 9


def grant(cluster: Cluster, member: Member, lease_id: int, ttl_s: int = TTL_S) -> None:
    """Grant a lease and attach a key that is named after its id and has an empty value."""
    response = cluster.write(member, Entry(lease_grant=LeaseGrantRequest(ID=lease_id, TTL=ttl_s)))
    assert isinstance(response, LeaseGrantResponse)
    entry = put(str(lease_id))
    entry.put.lease = lease_id
    cluster.write(member, entry)


def keep_alive(cluster: Cluster, member: Member, lease_id: int) -> int:
    request_id = member.replica.keep_alive([lease_id])
    cluster.run_until(lambda: request_id in member.lease_ttls)
    return member.lease_ttls[request_id][lease_id]


def is_removed(cluster: Cluster, lease_id: int) -> Callable[[], bool]:
    """Return a condition that holds once no replica has the lease or its key."""
    return lambda: all(m.store.leases.get(lease_id) is None and m.value(str(lease_id)) is None for m in cluster.up)


def expiries(packet: Packet) -> list[int]:
    """Return the ids of the leases whose expiry the packet proposes."""
    if not isinstance(packet.message, Accept) or not isinstance(packet.message.value, Payload):
        return []
    entries = CommandBatch.FromString(packet.message.value.data).entries
    return [lease_id for entry in entries for lease_id in entry.update_leases.expire]


def transfer(cluster: Cluster) -> None:
    successor = cluster.leader().replica.transfer_leadership(cluster.now)
    cluster.run_until_idle()
    assert cluster.leader().node_id == successor


def restart_leader(cluster: Cluster) -> None:
    leader = cluster.leader()
    cluster.crash(leader.node_id)
    cluster.run_until(lambda: cluster.has_leader_other_than(leader))
    cluster.start(leader.node_id)


def isolate_leader(cluster: Cluster) -> None:
    leader = cluster.leader()
    cluster.isolate(leader.node_id)
    cluster.run_until(lambda: cluster.has_leader_other_than(leader))
    cluster.heal()


def restart_each_node(cluster: Cluster) -> None:
    for node_id in cluster.members:
        cluster.crash(node_id)
        cluster.start(node_id)
        cluster.elect()


def restart_cluster(cluster: Cluster) -> None:
    for node_id in cluster.members:
        cluster.crash(node_id)
    for node_id in cluster.members:
        cluster.start(node_id)
    cluster.run_until(lambda: any(member.replica.status().role is Role.LEADER for member in cluster.up))


DISTURBANCES = [transfer, restart_leader, isolate_leader, restart_each_node, restart_cluster]


@pytest.mark.slow
def test_lease_and_keys_expire_after_ttl(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, follower, LEASE_ID)
    granted_at = cluster.now
    cluster.run_until(is_removed(cluster, LEASE_ID), within_s=2 * TTL_S)
    assert cluster.now - granted_at == pytest.approx(LIFETIME_S, abs=0.05)
    assert cluster.converged()


@pytest.mark.slow
@pytest.mark.parametrize("index", [0, 1], ids=["leader", "follower"])
def test_renewals_keep_lease_alive(cluster: Cluster, index: int) -> None:
    member = cluster.elect_and_put_via_each_member()[index]
    grant(cluster, member, LEASE_ID)
    for _ in range(4):
        cluster.run(TTL_S * 0.9)
        assert keep_alive(cluster, member, LEASE_ID) == TTL_S
    assert member.value(str(LEASE_ID)) == ""
    cluster.run_until(is_removed(cluster, LEASE_ID), within_s=LIFETIME_S + 0.1)
    assert keep_alive(cluster, member, LEASE_ID) == NOT_FOUND


def test_remaining_time_is_truthful_on_every_node_across_elections(cluster: Cluster) -> None:
    grant(cluster, cluster.elect_and_put_via_each_member()[0], LEASE_ID)
    ends_at = cluster.now + TTL_S
    while cluster.now < ends_at - 1:
        transfer(cluster)
        cluster.run(0.7)
        for member in cluster.up:
            assert 0 <= ends_at - cluster.now - member.store.leases.remaining_s(LEASE_ID) + 0.01 < 1.5


def test_queued_renewals_share_one_message(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    for lease_id in range(1, 21):
        grant(cluster, follower, lease_id)
    request_ids = [follower.replica.keep_alive([lease_id]) for lease_id in range(1, 22)]
    cluster.run_until_idle()
    assert [follower.lease_ttls[request_id] for request_id in request_ids] == [{n: TTL_S} for n in range(1, 21)] + [
        {21: NOT_FOUND}
    ]
    assert len(cluster.sent_messages(RenewLeases)) == len(cluster.sent_messages(RenewLeasesReply)) == 1


def test_follower_sends_ten_messages_a_second(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    for lease_id in range(50):
        follower.replica.keep_alive([lease_id])
        cluster.run(0.01)
    cluster.run(0.2)
    assert len(follower.lease_ttls) == 50
    assert len(cluster.sent_messages(RenewLeases)) <= 6


def test_expiry_does_not_overtake_a_renewal_that_waits_for_its_slot(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID, ttl_s=2)
    cluster.run(lifetime_ms(2) / 1000 - 0.05)
    keep_alive(cluster, leader, OTHER_ID)
    assert keep_alive(cluster, follower, LEASE_ID) == 2


def test_revoked_lease_is_neither_renewed_nor_expired(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, follower, LEASE_ID)
    cluster.write(follower, Entry(lease_revoke=LeaseRevokeRequest(ID=LEASE_ID)))
    assert keep_alive(cluster, leader, LEASE_ID) == NOT_FOUND
    end = leader.store.applied_end
    cluster.run(2 * TTL_S)
    assert leader.store.applied_end == end, "an idle cluster without leases writes nothing"


@pytest.mark.slow
@pytest.mark.parametrize("disturb", DISTURBANCES)
def test_unrenewed_lease_ends_on_time(cluster: Cluster, disturb: Callable[[Cluster], None]) -> None:
    grant(cluster, cluster.elect_and_put_via_each_member()[0], LEASE_ID)
    granted_at, allowed_s = cluster.now, LIFETIME_S + 1.0  # for the pause after the last election
    while not is_removed(cluster, LEASE_ID)():
        assert cluster.now - granted_at < allowed_s
        disturbed_at = cluster.now
        disturb(cluster)
        allowed_s += cluster.now - disturbed_at + CLOCK_UPDATE_MS / 1000
        end = cluster.now + 1.7
        cluster.run(0.1)
        cluster.run_until(lambda end=end: cluster.now > end or is_removed(cluster, LEASE_ID)())
    assert TTL_S <= cluster.now - granted_at < allowed_s


@pytest.mark.slow
@pytest.mark.parametrize("period_s", [0.15, 3.5])
def test_leadership_transfers_do_not_delay_expiry(cluster: Cluster, period_s: float) -> None:
    grant(cluster, cluster.elect_and_put_via_each_member()[0], LEASE_ID)
    for _ in range(int(TTL_S / period_s) + 1):
        transfer(cluster)
        cluster.run(period_s)
    assert not is_removed(cluster, LEASE_ID)()
    transfer(cluster)
    cluster.run_until(is_removed(cluster, LEASE_ID), within_s=1.2)


@pytest.mark.slow
@pytest.mark.parametrize("disturb", DISTURBANCES)
def test_renewing_holder_keeps_the_shortest_lease(cluster: Cluster, disturb: Callable[[Cluster], None]) -> None:
    grant(cluster, cluster.elect_and_put_via_each_member()[0], LEASE_ID, ttl_s=2)
    for node_id in cluster.members:
        cluster.run(2 / 3)
        disturb(cluster)
        cluster.run(0.0 if disturb is restart_each_node else 0.9)  # the holder has to reconnect
        assert keep_alive(cluster, cluster[node_id], LEASE_ID) == 2


def test_time_without_a_quorum_does_not_count(cluster: Cluster) -> None:
    leader, *followers = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID)
    for member in followers:
        cluster.crash(member.node_id)
    cluster.run(3 * TTL_S)
    cluster.start(followers[0].node_id)
    cluster.elect()
    assert leader.store.leases.remaining_s(LEASE_ID) >= TTL_S - 3


@pytest.mark.slow
def test_leader_that_installed_a_snapshot_keeps_the_deadline() -> None:
    cluster = Cluster(log_slots_max=32)
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    cluster.crash(follower.node_id)
    grant(cluster, leader, LEASE_ID)
    granted_at = cluster.now
    for number in range(60):
        cluster.write(leader, put(f"k{number}"))
    cluster.run(TTL_S - 2)
    # A scripted cluster has no snapshot transfers.
    follower.state_file.overwrite(leader.copy_database())
    end = leader.store.applied_end
    cluster.state_checker.on_snapshot_installed(follower.id, applied_end=end, state_hash=leader.store.state_hash)
    cluster.start(follower.node_id)
    cluster.run(0.5)
    assert follower.store.applied_end >= end
    leader.replica.transfer_leadership(cluster.now, to=follower.node_id)
    cluster.run_until(is_removed(cluster, LEASE_ID))
    assert cluster.leader() is follower
    assert TTL_S <= cluster.now - granted_at < TTL_S + 2


@pytest.mark.slow
def test_many_leases_expire_together_and_cost_nothing_while_they_wait(cluster: Cluster) -> None:
    leader, *_ = cluster.elect_and_put_via_each_member()
    for lease_id in range(1, 601):
        leader.replica.writes.add(Entry(lease_grant=LeaseGrantRequest(ID=lease_id, TTL=TTL_S)))
    cluster.run_until_idle()
    first = len(cluster.sent)
    cluster.run(TTL_S)
    assert leader.store.leases.count == 600
    assert max(len(p.message.value.data) for p in cluster.sent[first:] if isinstance(p.message, Accept)) < 50
    cluster.run(LIFETIME_S - TTL_S + 0.05)
    assert leader.store.leases.count == 0


@pytest.mark.slow
def test_renewals_work_under_the_nospace_alarm(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID)
    cluster.write(leader, Entry(publish_member=PublishMember(node_id=1)))
    cluster.write(leader, Entry(alarm=AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=NOSPACE)))
    assert leader.store.alarms.all()
    for _ in range(2):
        cluster.run(0.9 * TTL_S)
        assert keep_alive(cluster, follower, LEASE_ID) == TTL_S
    cluster.run_until(is_removed(cluster, LEASE_ID), within_s=LIFETIME_S + 0.1)


def test_renewal_overtakes_queued_writes() -> None:
    cluster = Cluster(batch_requests_max=1)
    leader, *_ = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID)
    for number in range(60):
        leader.replica.writes.add(put(f"k{number}"))
    request_id = leader.replica.keep_alive([LEASE_ID])
    while request_id not in leader.lease_ttls:
        cluster.deliver_all()
        for member in cluster.up:
            cluster.run_loop_iteration(member.node_id)
    assert leader.pending_writes > 30


def test_renewal_waits_for_expiry_in_flight(cluster: Cluster) -> None:
    leader, *followers = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID)
    cluster.hold_if = lambda packet: expiries(packet) == [LEASE_ID]
    cluster.run(LIFETIME_S + 0.1)
    assert leader.store.leases.get(LEASE_ID) is not None
    request_ids = [member.replica.keep_alive([LEASE_ID]) for member in (leader, *followers)]
    cluster.run(REQUEST_TO_LEADER_RETRY_S / 2)
    assert leader.lease_ttls == {}
    cluster.release_held_messages()
    cluster.run_until_idle()
    assert [member.lease_ttls[id_] for member, id_ in zip((leader, *followers), request_ids, strict=True)] == [
        {LEASE_ID: NOT_FOUND}
    ] * 3
    cluster.run_until(is_removed(cluster, LEASE_ID))


def test_only_one_batch_of_lease_updates_is_in_flight(cluster: Cluster) -> None:
    leader, *_ = cluster.elect()
    grant(cluster, leader, LEASE_ID, ttl_s=2)
    cluster.hold_if = lambda packet: expiries(packet) == [LEASE_ID]
    cluster.run_until(lambda: cluster.held)
    (expiry_slot,) = {packet.message.slot for packet in cluster.held}
    leader.replica.keep_alive([OTHER_ID])
    cluster.run(0.2)
    assert max(accept.slot for accept in cluster.sent_by(leader.node_id, Accept)) == expiry_slot


def test_deposed_leader_does_not_renew(cluster: Cluster) -> None:
    old, follower, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, old, LEASE_ID)
    cluster.isolate(old.node_id)
    request_id = old.replica.keep_alive([LEASE_ID])
    cluster.run_until(lambda: cluster.has_leader_other_than(old))
    assert old.lease_ttls == {}
    cluster.heal()
    cluster.run_until(lambda: request_id in old.lease_ttls)
    assert old.lease_ttls[request_id] == {LEASE_ID: TTL_S}
    assert follower.value(str(LEASE_ID)) == ""


def test_renewal_queued_in_an_earlier_term_does_not_extend_the_lease(cluster: Cluster) -> None:
    old, new, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, old, LEASE_ID, ttl_s=3)
    old.replica.transfer_leadership(cluster.now, to=new.node_id)  # so that it can only queue the renewal
    keep_alive(cluster, old, LEASE_ID)
    cluster.run(2.5)
    assert cluster.leader() is new
    new.replica.transfer_leadership(cluster.now, to=old.node_id)
    cluster.run_until(is_removed(cluster, LEASE_ID), within_s=2.5)
    assert cluster.leader() is old


def test_renewal_is_answered_only_once_it_is_decided(cluster: Cluster) -> None:
    leader, *_ = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID)
    cluster.hold_if = lambda packet: isinstance(packet.message, Accepted)
    request_id = leader.replica.keep_alive([LEASE_ID])
    cluster.run(0.2)
    assert leader.lease_ttls == {}
    cluster.release_held_messages()
    cluster.run_until(lambda: request_id in leader.lease_ttls)


@pytest.mark.slow
def test_stale_expiry_does_not_end_renewed_lease(cluster: Cluster) -> None:
    """A re-elected leader must re-propose the expiry in its log, but another leader has renewed the lease meanwhile."""
    first, *others = cluster.elect_and_put_via_each_member()
    grant(cluster, first, LEASE_ID)
    cluster.run(LIFETIME_S - 0.1)
    cluster.isolate(first.node_id)
    # The next leader will reuse the slots of these writes, which leaves the expiry in the following slot untouched.
    for count in (1, 2, 4):
        for _ in range(count):
            first.replica.writes.add(put("in a slot before"))
        cluster.run_until_idle()
    cluster.run(0.3)
    (slot,) = {packet.message.slot for packet in cluster.sent if expiries(packet) == [LEASE_ID]}
    cluster.run_until(lambda: any(member.replica.status().role is Role.LEADER for member in others))
    second = cluster.leader()
    (third,) = (member for member in others if member is not second)
    assert keep_alive(cluster, second, LEASE_ID) == TTL_S
    renewed_at = cluster.now
    assert second.store.applied_end <= slot, "the second leader left this slot free"

    cluster.crash(second.node_id)
    cluster.heal()
    # Keep `third` from campaigning, so that `first` is elected again.
    cluster.hold_if = lambda packet: packet.sender == third.node_id and isinstance(packet.message, PreVote)
    cluster.run_until(lambda: third.store.applied_end > slot)
    assert cluster.leader() is first
    assert len({packet.message.ballot for packet in cluster.sent if expiries(packet) == [LEASE_ID]}) == 2, (
        "it was proposed again"
    )
    cluster.run(renewed_at + TTL_S - cluster.now)
    assert third.value(str(LEASE_ID)) == first.value(str(LEASE_ID)) == ""
    cluster.run_until(is_removed(cluster, LEASE_ID), within_s=5.0)


def test_multi_lease_renewal_completes_as_a_whole(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID)
    grant(cluster, leader, OTHER_ID, ttl_s=100)
    cluster.hold_if = lambda packet: expiries(packet) == [LEASE_ID]
    cluster.run(LIFETIME_S + 0.1)
    request_id = follower.replica.keep_alive([OTHER_ID, LEASE_ID, UNKNOWN_ID, OTHER_ID])
    cluster.run_until_idle()
    assert follower.lease_ttls == {}
    cluster.release_held_messages()
    cluster.run_until_idle()
    assert follower.lease_ttls == {request_id: {OTHER_ID: 100, LEASE_ID: NOT_FOUND, UNKNOWN_ID: NOT_FOUND}}


def test_pending_lease_requests_are_bounded() -> None:
    cluster = Cluster(pending_requests_max=3)
    (node, *_) = cluster.elect()
    cluster.isolate(node.node_id)
    request_id = node.replica.keep_alive([1, 2])
    node.replica.keep_alive([3])
    cluster.run(0.2)
    with pytest.raises(Overloaded):
        node.replica.keep_alive([4])
    node.replica.cancel_keep_alive(request_id)
    node.replica.keep_alive([4])


def test_new_leader_serves_queued_renewals_immediately() -> None:
    cluster = Cluster(1)
    (node,) = cluster.up
    request_id = node.replica.keep_alive([LEASE_ID])
    while not any(change.role is Role.LEADER for change in node.leadership_changes):
        cluster.scheduler.now = max(cluster.now, node.replica.next_deadline() or 0.0)
        cluster.run_loop_iteration(1)
    cluster.run_until_idle()
    assert node.lease_ttls == {request_id: {LEASE_ID: NOT_FOUND}}


@pytest.mark.parametrize("stalls", [1, 2])
def test_renewal_that_arrives_during_a_stall_of_the_leader_counts(stalls: int) -> None:
    cluster = Cluster(1)
    (leader,) = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID, ttl_s=2)
    for _ in range(stalls):
        cluster.scheduler.now += 3
        cluster.run_loop_iteration(leader.node_id)  # timers fire before the sockets are read
    assert keep_alive(cluster, leader, LEASE_ID) == 2


def test_lease_expires_on_a_leader_that_always_stalls() -> None:
    cluster = Cluster(1)
    (leader,) = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID, ttl_s=2)
    for _ in range(8):
        cluster.scheduler.now += 3
        cluster.run_loop_iteration(leader.node_id)
    assert leader.store.leases.get(LEASE_ID) is None


def test_reply_from_a_slow_leader_counts_after_a_retry() -> None:
    renewals = Renewals(replica_config(), results := [])
    request_id = renewals.add([LEASE_ID])
    (first,) = renewals.take_messages(0.0)
    renewals.sent.retry_overdue(now=0.3, timeout_s=0.3)
    (retry,) = renewals.take_messages(0.3)
    renewals.on_reply(RenewLeasesReply(first.message_id, {LEASE_ID: TTL_S}))
    assert results == [LeasesRenewed(request_id, {LEASE_ID: TTL_S})]
    renewals.on_reply(RenewLeasesReply(retry.message_id, {LEASE_ID: TTL_S}))
    assert len(results) == 1


def test_reply_does_not_count_for_a_renewal_that_arrived_after_the_message() -> None:
    renewals = Renewals(replica_config(), results := [])
    earlier = renewals.add([LEASE_ID])
    (message,) = renewals.take_messages(0.0)
    renewals.add([LEASE_ID])
    renewals.on_reply(RenewLeasesReply(message.message_id, {LEASE_ID: TTL_S}))
    assert results == [LeasesRenewed(earlier, {LEASE_ID: TTL_S})]
    assert renewals.has_queued


def test_reply_for_some_leases_does_not_wait_for_the_others() -> None:
    renewals = Renewals(replica_config(), results := [])
    request_id = renewals.add([LEASE_ID, OTHER_ID])
    (message,) = renewals.take_messages(0.0)
    renewals.on_reply(RenewLeasesReply(message.message_id, {OTHER_ID: TTL_S}))
    assert results == [LeasesRenewed(request_id, {OTHER_ID: TTL_S})]
    renewals.on_reply(RenewLeasesReply(message.message_id, {LEASE_ID: TTL_S}))
    assert len(results) == 1


@pytest.mark.slow
def test_retries_during_a_slow_slot_do_not_crowd_out_new_renewals(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID)
    cluster.hold_if = lambda packet: isinstance(packet.message, Accepted)
    leader.replica.keep_alive([LEASE_ID])
    cluster.run_until_idle()
    follower.replica.keep_alive(range(100, 5000))
    cluster.run(5 * REQUEST_TO_LEADER_RETRY_S)
    assert len(cluster.sent_by(follower.node_id, RenewLeases)) >= 5, "the follower must have retried"
    request_id = follower.replica.keep_alive([LEASE_ID])
    cluster.run(RENEWAL_INTERVAL_S)
    slots_before = leader.store.applied_end

    cluster.release_held_messages()
    cluster.run_until_idle()

    assert follower.lease_ttls[request_id] == {LEASE_ID: TTL_S}
    assert leader.store.applied_end - slots_before <= 3


def test_cancelled_renewals_do_not_accumulate_without_leader() -> None:
    renewals = Renewals(replica_config(), results := [])
    waiting = renewals.add([LEASE_ID])
    for other_id in range(100, 10_000):
        renewals.cancel(renewals.add([LEASE_ID, other_id]))
    (message,) = renewals.take_messages(0.0)
    assert message.lease_ids == (LEASE_ID,)
    renewals.on_reply(RenewLeasesReply(message.message_id, {LEASE_ID: TTL_S}))
    assert results == [LeasesRenewed(waiting, {LEASE_ID: TTL_S})]
