"""Lease renewal and expiry in a cluster, including leader changes."""

from collections.abc import Callable

import pytest
from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest

from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, HeartbeatReply, PreVote
from kvstore.paxos.types import Payload
from kvstore.replica.messages import LeaseTtl, LeaseTtlReply
from kvstore.replica.writes import Overloaded
from tests.replica.cluster import RETRY_S, Cluster, Member, Packet, put

TTL_S = 10
NOT_FOUND = -1


def grant(cluster: Cluster, member: Member, lease_id: int, ttl_s: int = TTL_S) -> None:
    """Grant a lease and attach a key named after its id."""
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
    _, follower, _ = cluster.ready()
    grant(cluster, follower, 7)
    granted_at = cluster.now
    cluster.run_until(is_removed(cluster, 7), within_s=2 * TTL_S)
    assert TTL_S <= cluster.now - granted_at + 0.1 <= TTL_S + 0.2
    assert cluster.converged()


@pytest.mark.parametrize("index", [0, 1], ids=["leader", "follower"])
def test_renewals_keep_lease_alive(cluster: Cluster, index: int) -> None:
    member = cluster.ready()[index]
    grant(cluster, member, 7)
    for _ in range(4):
        cluster.run(TTL_S * 0.9)
        assert keep_alive(cluster, member, 7) == TTL_S
    assert member.value("7") == ""
    cluster.run_until(is_removed(cluster, 7), within_s=TTL_S + 0.2)
    assert keep_alive(cluster, member, 7) == NOT_FOUND


def test_time_to_live_does_not_renew(cluster: Cluster) -> None:
    _, follower, _ = cluster.ready()
    grant(cluster, follower, 7)
    cluster.run(3.5)
    for _ in range(2):
        request_id = follower.replica.time_to_live(7)
        cluster.settle()
        assert follower.lease_ttls[request_id] == {7: 6}
    absent = follower.replica.time_to_live(8)
    cluster.settle()
    assert follower.lease_ttls[absent] == {8: NOT_FOUND}


def test_queued_renewals_share_one_message(cluster: Cluster) -> None:
    _, follower, _ = cluster.ready()
    for lease_id in range(1, 21):
        grant(cluster, follower, lease_id)
    request_ids = [follower.replica.keep_alive([lease_id]) for lease_id in range(1, 22)]
    cluster.settle()
    assert [follower.lease_ttls[request_id] for request_id in request_ids] == [{n: TTL_S} for n in range(1, 21)] + [
        {21: NOT_FOUND}
    ]
    assert len(cluster.messages(LeaseTtl)) == len(cluster.messages(LeaseTtlReply)) == 1


def test_revoked_lease_is_neither_renewed_nor_expired(cluster: Cluster) -> None:
    leader, follower, _ = cluster.ready()
    grant(cluster, follower, 7)
    cluster.write(follower, Entry(lease_revoke=LeaseRevokeRequest(ID=7)))
    assert keep_alive(cluster, leader, 7) == NOT_FOUND
    end = leader.store.applied_end
    cluster.run(2 * TTL_S)
    assert leader.store.applied_end == end, "no expiry is proposed"


def test_new_leader_restarts_ttl(cluster: Cluster) -> None:
    leader, follower, _ = cluster.ready()
    grant(cluster, leader, 7)
    cluster.run(TTL_S - 1)
    assert leader.replica.transfer_leadership(cluster.now) is not None
    cluster.settle()
    elected_at = cluster.now
    assert cluster.leader() is not leader
    cluster.run(TTL_S - 0.5)
    assert follower.value("7") == ""
    cluster.run_until(is_removed(cluster, 7), within_s=1.0)
    assert cluster.now - elected_at >= TTL_S


def test_renewal_waits_for_expiry_in_flight(cluster: Cluster) -> None:
    leader, *followers = cluster.ready()
    grant(cluster, leader, 7)
    grant(cluster, leader, 8, ttl_s=100)
    cluster.hold_if = lambda packet: expiries(packet) == [7]
    cluster.run(TTL_S + 0.1)
    assert leader.store.lease(7) is not None
    request_ids = [member.replica.keep_alive([7]) for member in (leader, *followers)]
    other = leader.replica.keep_alive([8])
    cluster.run(RETRY_S / 2)
    assert leader.lease_ttls == {other: {8: 100}}
    cluster.release()
    cluster.settle()
    assert [member.lease_ttls[t] for member, t in zip((leader, *followers), request_ids, strict=True)] == [
        {7: NOT_FOUND}
    ] * 3
    cluster.run_until(is_removed(cluster, 7))


def test_deposed_leader_does_not_renew(cluster: Cluster) -> None:
    old, follower, _ = cluster.ready()
    grant(cluster, old, 7)
    cluster.isolate(old.node_id)
    request_id = old.replica.keep_alive([7])
    cluster.run_until(lambda: any(m.replica.status().role is Role.LEADER for m in cluster.up if m is not old))
    assert old.lease_ttls == {}
    cluster.heal()
    cluster.run_until(lambda: request_id in old.lease_ttls)
    assert old.lease_ttls[request_id] == {7: TTL_S}
    assert follower.value("7") == ""


def test_earlier_heartbeat_reply_does_not_confirm_renewal(cluster: Cluster) -> None:
    leader, *_ = cluster.ready()
    grant(cluster, leader, 7)
    cluster.hold_if = lambda packet: isinstance(packet.message, HeartbeatReply)
    while not cluster.held:
        cluster.run(0.01)
    request_id = leader.replica.keep_alive([7])
    earlier, cluster.held = cluster.held, []
    cluster.settle()
    for packet in earlier:
        cluster.receive(packet)
    cluster.iterate(leader.node_id)
    assert leader.lease_ttls == {}
    cluster.release()
    cluster.run_until(lambda: request_id in leader.lease_ttls)


def test_stale_expiry_does_not_end_renewed_lease(cluster: Cluster) -> None:
    """A re-elected leader must re-propose the expiry in its log, but another leader has renewed the lease meanwhile."""
    first, *others = cluster.ready()
    grant(cluster, first, 7)
    cluster.run(TTL_S - 0.5)
    cluster.isolate(first.node_id)
    first.replica.write(put("in the slot before"))
    cluster.run(0.6)
    (slot,) = {packet.message.slot for packet in cluster.sent if expiries(packet) == [7]}
    cluster.run_until(lambda: any(member.replica.status().role is Role.LEADER for member in others))
    second = cluster.leader()
    (third,) = (member for member in others if member is not second)
    assert keep_alive(cluster, second, 7) == TTL_S
    renewed_at = cluster.now
    assert second.store.applied_end == slot, "the second leader needed one slot, and left this one free"

    cluster.crash(second.node_id)
    cluster.heal()
    cluster.hold_if = lambda packet: packet.sender == third.node_id and isinstance(packet.message, PreVote)
    cluster.run_until(lambda: third.store.applied_end > slot)
    assert cluster.leader() is first
    assert len({packet.message.ballot for packet in cluster.sent if expiries(packet) == [7]}) == 2, (
        "it was proposed again"
    )
    assert third.value("7") == first.value("7") == ""
    cluster.run(renewed_at + TTL_S - cluster.now)
    assert third.value("7") == first.value("7") == ""
    cluster.run_until(is_removed(cluster, 7), within_s=5.0)


def test_multi_lease_renewal_completes_as_a_whole(cluster: Cluster) -> None:
    leader, follower, _ = cluster.ready()
    grant(cluster, leader, 7)
    grant(cluster, leader, 8, ttl_s=100)
    cluster.hold_if = lambda packet: expiries(packet) == [7]
    cluster.run(TTL_S + 0.1)
    request_id = follower.replica.keep_alive([8, 7, 9, 8])
    cluster.settle()
    assert follower.lease_ttls == {}
    cluster.release()
    cluster.settle()
    assert follower.lease_ttls == {request_id: {8: 100, 7: NOT_FOUND, 9: NOT_FOUND}}


def test_pending_lease_requests_are_bounded() -> None:
    cluster = Cluster(pending_max=3)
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
    request_id = node.replica.keep_alive([7])
    while not any(change.role is Role.LEADER for change in node.leadership_changes):
        cluster.scheduler.now = max(cluster.now, node.replica.next_deadline() or 0.0)
        cluster.iterate(1)
    assert node.lease_ttls == {}
    assert node.replica.next_deadline() <= cluster.now
    cluster.iterate(1)
    assert node.lease_ttls == {request_id: {7: NOT_FOUND}}


@pytest.mark.parametrize("stalls", [1, 2])
def test_renewal_that_arrives_during_a_stall_of_the_leader_counts(stalls: int) -> None:
    cluster = Cluster(1)
    (leader,) = cluster.ready()
    grant(cluster, leader, 7, ttl_s=2)
    for _ in range(stalls):
        cluster.scheduler.now += 3
        cluster.iterate(leader.node_id)  # timers fire before the sockets are read
    assert keep_alive(cluster, leader, 7) == 2


def test_lease_expires_on_a_leader_that_always_stalls() -> None:
    cluster = Cluster(1)
    (leader,) = cluster.ready()
    grant(cluster, leader, 7, ttl_s=2)
    for _ in range(8):
        cluster.scheduler.now += 3
        cluster.iterate(leader.node_id)
    assert leader.store.lease(7) is None
