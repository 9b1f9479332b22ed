"""Lease renewal and expiry in a cluster, including leader changes.

`cluster.run_until_idle` does not advance the clock, so no timer fires during it. `elect_and_put_via_each_member`
returns the members, leader first. `member.lease_ttls` collects the answers to a member's lease requests, as
{request id: {lease id: remaining seconds}}. A follower forwards such requests to the leader in a `LeaseTtl` message.
"""

from collections.abc import Callable

import pytest
from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest

from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, HeartbeatReply, PreVote
from kvstore.paxos.types import Payload
from kvstore.replica.config import Overloaded
from kvstore.replica.leases import LeaseRequests
from kvstore.replica.messages import LeaseTtl, LeaseTtlReply
from kvstore.replica.steps import LeaseTtlResult
from tests.replica.cluster import REQUEST_TO_LEADER_RETRY_S, Cluster, Member, Packet, put, replica_config

TTL_S = 10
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
    return lambda: all(m.store.lease(lease_id) is None and m.value(str(lease_id)) is None for m in cluster.up)


def expiries(packet: Packet) -> list[int] | None:
    """Return the lease ids if the packet is an Accept of `ExpireLeases`, otherwise None."""
    if not isinstance(packet.message, Accept) or not isinstance(packet.message.value, Payload):
        return None
    (entry, *_) = CommandBatch.FromString(packet.message.value.data).entries
    return list(entry.expire_leases.ids) if entry.HasField("expire_leases") else None


def test_lease_and_keys_expire_after_ttl(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, follower, LEASE_ID)
    granted_at = cluster.now
    cluster.run_until(is_removed(cluster, LEASE_ID), within_s=2 * TTL_S)
    assert TTL_S <= cluster.now - granted_at + 0.1 <= TTL_S + 0.2, "it expires within 0.1 s of its TTL"
    assert cluster.converged()


@pytest.mark.parametrize("index", [0, 1], ids=["leader", "follower"])
def test_renewals_keep_lease_alive(cluster: Cluster, index: int) -> None:
    member = cluster.elect_and_put_via_each_member()[index]
    grant(cluster, member, LEASE_ID)
    for _ in range(4):
        cluster.run(TTL_S * 0.9)
        assert keep_alive(cluster, member, LEASE_ID) == TTL_S
    assert member.value(str(LEASE_ID)) == ""
    cluster.run_until(is_removed(cluster, LEASE_ID), within_s=TTL_S + 0.2)
    assert keep_alive(cluster, member, LEASE_ID) == NOT_FOUND


def test_time_to_live_does_not_renew(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, follower, LEASE_ID)
    cluster.run(3.5)
    for _ in range(2):
        request_id = follower.replica.time_to_live(LEASE_ID)
        cluster.run_until_idle()
        assert follower.lease_ttls[request_id] == {LEASE_ID: int(TTL_S - 3.5)}
    absent = follower.replica.time_to_live(OTHER_ID)
    cluster.run_until_idle()
    assert follower.lease_ttls[absent] == {OTHER_ID: NOT_FOUND}


def test_queued_renewals_share_one_message(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    for lease_id in range(1, 21):
        grant(cluster, follower, lease_id)
    request_ids = [follower.replica.keep_alive([lease_id]) for lease_id in range(1, 22)]
    cluster.run_until_idle()
    assert [follower.lease_ttls[request_id] for request_id in request_ids] == [{n: TTL_S} for n in range(1, 21)] + [
        {21: NOT_FOUND}
    ]
    assert len(cluster.sent_messages(LeaseTtl)) == len(cluster.sent_messages(LeaseTtlReply)) == 1


def test_revoked_lease_is_neither_renewed_nor_expired(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, follower, LEASE_ID)
    cluster.write(follower, Entry(lease_revoke=LeaseRevokeRequest(ID=LEASE_ID)))
    assert keep_alive(cluster, leader, LEASE_ID) == NOT_FOUND
    end = leader.store.applied_end  # the first slot that has not been applied
    cluster.run(2 * TTL_S)
    assert leader.store.applied_end == end, "no expiry is proposed"


def test_new_leader_restarts_ttl(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID)
    cluster.run(TTL_S - 1)
    assert leader.replica.transfer_leadership(cluster.now) is not None
    cluster.run_until_idle()
    elected_at = cluster.now
    assert cluster.leader() is not leader
    cluster.run(TTL_S - 0.5)
    assert follower.value(str(LEASE_ID)) == ""
    cluster.run_until(is_removed(cluster, LEASE_ID), within_s=1.0)
    assert cluster.now - elected_at >= TTL_S


def test_renewal_waits_for_expiry_in_flight(cluster: Cluster) -> None:
    leader, *followers = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID)
    grant(cluster, leader, OTHER_ID, ttl_s=100)
    cluster.hold_if = lambda packet: expiries(packet) == [LEASE_ID]
    cluster.run(TTL_S + 0.1)
    assert leader.store.lease(LEASE_ID) is not None
    request_ids = [member.replica.keep_alive([LEASE_ID]) for member in (leader, *followers)]
    other = leader.replica.keep_alive([OTHER_ID])
    cluster.run(REQUEST_TO_LEADER_RETRY_S / 2)
    assert leader.lease_ttls == {other: {OTHER_ID: 100}}
    cluster.release_held_messages()
    cluster.run_until_idle()
    assert [member.lease_ttls[id_] for member, id_ in zip((leader, *followers), request_ids, strict=True)] == [
        {LEASE_ID: NOT_FOUND}
    ] * 3
    cluster.run_until(is_removed(cluster, LEASE_ID))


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


def test_earlier_heartbeat_reply_does_not_confirm_renewal(cluster: Cluster) -> None:
    leader, *_ = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID)
    cluster.hold_if = lambda packet: isinstance(packet.message, HeartbeatReply)
    while not cluster.held:
        cluster.run(0.01)
    request_id = leader.replica.keep_alive([LEASE_ID])
    earlier, cluster.held = cluster.held, []
    cluster.run_until_idle()
    for packet in earlier:
        cluster.receive(packet)
    cluster.run_loop_iteration(leader.node_id)
    assert leader.lease_ttls == {}
    cluster.release_held_messages()
    cluster.run_until(lambda: request_id in leader.lease_ttls)


def test_stale_expiry_does_not_end_renewed_lease(cluster: Cluster) -> None:
    """A re-elected leader must re-propose the expiry in its log, but another leader has renewed the lease meanwhile."""
    first, *others = cluster.elect_and_put_via_each_member()
    grant(cluster, first, LEASE_ID)
    cluster.run(TTL_S - 0.5)
    cluster.isolate(first.node_id)
    # The next leader will reuse the slot of this write, which leaves the expiry in the following slot untouched.
    first.replica.write(put("in the slot before"))
    cluster.run(0.6)
    (slot,) = {packet.message.slot for packet in cluster.sent if expiries(packet) == [LEASE_ID]}
    cluster.run_until(lambda: any(member.replica.status().role is Role.LEADER for member in others))
    second = cluster.leader()
    (third,) = (member for member in others if member is not second)
    assert keep_alive(cluster, second, LEASE_ID) == TTL_S
    renewed_at = cluster.now
    assert second.store.applied_end == slot, "the second leader needed one slot, and left this one free"

    cluster.crash(second.node_id)
    cluster.heal()
    # Keep `third` from campaigning, so that `first` is elected again.
    cluster.hold_if = lambda packet: packet.sender == third.node_id and isinstance(packet.message, PreVote)
    cluster.run_until(lambda: third.store.applied_end > slot)
    assert cluster.leader() is first
    assert len({packet.message.ballot for packet in cluster.sent if expiries(packet) == [LEASE_ID]}) == 2, (
        "it was proposed again"
    )
    assert third.value(str(LEASE_ID)) == first.value(str(LEASE_ID)) == ""
    cluster.run(renewed_at + TTL_S - cluster.now)
    assert third.value(str(LEASE_ID)) == first.value(str(LEASE_ID)) == ""
    cluster.run_until(is_removed(cluster, LEASE_ID), within_s=5.0)


def test_multi_lease_renewal_completes_as_a_whole(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    grant(cluster, leader, LEASE_ID)
    grant(cluster, leader, OTHER_ID, ttl_s=100)
    cluster.hold_if = lambda packet: expiries(packet) == [LEASE_ID]
    cluster.run(TTL_S + 0.1)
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
    with pytest.raises(Overloaded):
        node.replica.time_to_live(4)
    node.replica.cancel_lease_request(request_id)
    node.replica.time_to_live(4)


def test_new_leader_serves_queued_renewals_immediately() -> None:
    cluster = Cluster(1)
    (node,) = cluster.up
    request_id = node.replica.keep_alive([LEASE_ID])
    while not any(change.role is Role.LEADER for change in node.leadership_changes):
        cluster.scheduler.now = max(cluster.now, node.replica.next_deadline() or 0.0)
        cluster.run_loop_iteration(1)
    assert node.lease_ttls == {}
    assert node.replica.next_deadline() <= cluster.now
    cluster.run_loop_iteration(1)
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
    assert leader.store.lease(LEASE_ID) is None


def test_reply_from_a_slow_leader_counts_after_a_retry() -> None:
    renewals = LeaseRequests(replica_config())
    request_id = renewals.add([LEASE_ID], renew=True)
    (first,) = renewals.take_messages(0.0)
    renewals.retry(now=0.3, timeout_s=0.3)
    (retry,) = renewals.take_messages(0.3)
    renewals.on_reply(LeaseTtlReply(first.message_id, {LEASE_ID: TTL_S}))
    assert renewals.take_results() == [LeaseTtlResult(request_id, {LEASE_ID: TTL_S})]
    renewals.on_reply(LeaseTtlReply(retry.message_id, {LEASE_ID: TTL_S}))
    assert renewals.take_results() == []


def test_cancelled_renewals_do_not_accumulate_without_leader() -> None:
    renewals = LeaseRequests(replica_config())
    waiting = renewals.add([LEASE_ID], renew=True)
    for other_id in range(100, 10_000):
        renewals.cancel(renewals.add([LEASE_ID, other_id], renew=True))
    # Cancelled requests are purged only from time to time, so a few of the nearly 20,000 entries may remain.
    assert sum(len(ids) for queued in renewals._queued.values() for ids in queued.values()) < 2_000
    (message,) = renewals.take_messages(0.0)
    renewals.on_reply(LeaseTtlReply(message.message_id, {LEASE_ID: TTL_S}))
    assert renewals.take_results() == [LeaseTtlResult(waiting, {LEASE_ID: TTL_S})]
