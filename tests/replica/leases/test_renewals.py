"""Leases in whole replicas: never early whoever leads, gone soon after their time, renewed through any node."""

from collections.abc import Callable

import pytest
from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest

from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, HeartbeatReply, PreVote
from kvstore.paxos.types import Payload
from kvstore.replica.messages import LeaseTtl, LeaseTtlReply
from kvstore.replica.writes import Overloaded
from tests.replica.cluster import RETRY_S, Cluster, Member, Wire, put

TTL_S = 10
GONE = -1


def grant(cluster: Cluster, member: Member, lease_id: int, ttl_s: int = TTL_S) -> None:
    """A lease with a key of the same name."""
    granted = cluster.write(member, Entry(lease_grant=LeaseGrantRequest(ID=lease_id, TTL=ttl_s)))
    assert isinstance(granted, LeaseGrantResponse)
    entry = put(str(lease_id))
    entry.put.lease = lease_id
    cluster.write(member, entry)


def keep_alive(cluster: Cluster, member: Member, lease_id: int) -> int:
    ticket = member.replica.keep_alive([lease_id])
    cluster.run_until(lambda: ticket in member.left_s)
    return member.left_s[ticket][lease_id]


def gone(cluster: Cluster, lease_id: int) -> Callable[[], bool]:
    """Whether no replica has the lease or its key any more."""
    return lambda: all(m.store.lease(lease_id) is None and m.value(str(lease_id)) is None for m in cluster.up)


def expiries(wire: Wire) -> list[int] | None:
    """The leases that a slot on its way to an acceptor ends; None where it is about something else."""
    if not isinstance(wire.message, Accept) or not isinstance(wire.message.value, Payload):
        return None
    (entry, *_) = CommandBatch.FromString(wire.message.value.data).entries
    return list(entry.expire_leases.ids) if entry.HasField("expire_leases") else None


def test_a_lease_goes_with_its_keys_soon_after_its_time() -> None:
    cluster = Cluster()
    _, follower, _ = cluster.ready()
    grant(cluster, follower, 7)
    granted = cluster.now
    cluster.run_until(gone(cluster, 7), within_s=2 * TTL_S)
    assert TTL_S <= cluster.now - granted + 0.1 <= TTL_S + 0.2, "the grant itself took a moment"
    assert cluster.agreed()


@pytest.mark.parametrize("through", [0, 1], ids=["the leader", "a follower"])
def test_a_lease_lives_as_long_as_it_is_renewed(through: int) -> None:
    cluster = Cluster()
    member = cluster.ready()[through]
    grant(cluster, member, 7)
    for _ in range(4):
        cluster.run(TTL_S * 0.9)
        assert keep_alive(cluster, member, 7) == TTL_S
    assert member.value("7") == ""
    cluster.run_until(gone(cluster, 7), within_s=TTL_S + 0.2)
    assert keep_alive(cluster, member, 7) == GONE


def test_how_long_a_lease_has_left() -> None:
    """The question renews nothing, and whole seconds are told."""
    cluster = Cluster()
    _, follower, _ = cluster.ready()
    grant(cluster, follower, 7)
    cluster.run(3.5)
    for _ in range(2):
        ticket = follower.replica.time_to_live(7)
        cluster.settle()
        assert follower.left_s[ticket] == {7: 6}
    absent = follower.replica.time_to_live(8)
    cluster.settle()
    assert follower.left_s[absent] == {8: GONE}


def test_all_renewals_that_wait_share_one_question_and_one_confirmation() -> None:
    cluster = Cluster()
    _, follower, _ = cluster.ready()
    for lease_id in range(1, 21):
        grant(cluster, follower, lease_id)
    tickets = [follower.replica.keep_alive([lease_id]) for lease_id in range(1, 22)]
    cluster.settle()
    assert [follower.left_s[ticket] for ticket in tickets] == [{n: TTL_S} for n in range(1, 21)] + [{21: GONE}]
    assert len(cluster.messages(LeaseTtl)) == len(cluster.messages(LeaseTtlReply)) == 1


def test_a_lease_revoked_before_its_time_is_gone_for_good() -> None:
    cluster = Cluster()
    leader, follower, _ = cluster.ready()
    grant(cluster, follower, 7)
    cluster.write(follower, Entry(lease_revoke=LeaseRevokeRequest(ID=7)))
    assert keep_alive(cluster, leader, 7) == GONE
    end = leader.store.applied_end
    cluster.run(2 * TTL_S)
    assert leader.store.applied_end == end, "nobody proposes to end it again"


def test_a_new_leader_begins_every_lease_anew() -> None:
    """It cannot know when they were renewed last."""
    cluster = Cluster()
    leader, follower, _ = cluster.ready()
    grant(cluster, leader, 7)
    cluster.run(TTL_S - 1)
    assert leader.replica.transfer_leadership(cluster.now) is not None
    cluster.settle()
    changed = cluster.now
    assert cluster.leader() is not leader
    cluster.run(TTL_S - 0.5)
    assert follower.value("7") == ""
    cluster.run_until(gone(cluster, 7), within_s=1.0)
    assert cluster.now - changed >= TTL_S


def test_a_renewal_waits_while_the_end_of_its_lease_is_on_its_way() -> None:
    """Nobody is told that a lease lives which ends a moment later. Others are answered meanwhile."""
    cluster = Cluster()
    leader, *followers = cluster.ready()
    grant(cluster, leader, 7)
    grant(cluster, leader, 8, ttl_s=100)
    cluster.holds = lambda wire: expiries(wire) == [7]
    cluster.run(TTL_S + 0.1)
    assert leader.store.lease(7) is not None
    tickets = [member.replica.keep_alive([7]) for member in (leader, *followers)]
    other = leader.replica.keep_alive([8])
    cluster.run(RETRY_S / 2)
    assert leader.left_s == {other: {8: 100}}
    cluster.release()
    cluster.settle()
    assert [member.left_s[t] for member, t in zip((leader, *followers), tickets, strict=True)] == [{7: GONE}] * 3
    cluster.run_until(gone(cluster, 7))


def test_a_renewal_needs_a_leadership_confirmation_begun_after_it_came() -> None:
    """A leader that was deposed and does not know answers for no lease; the renewal reaches the new one."""
    cluster = Cluster()
    old, follower, _ = cluster.ready()
    grant(cluster, old, 7)
    cluster.isolate(old.node_id)
    ticket = old.replica.keep_alive([7])
    cluster.run_until(lambda: any(m.replica.status().role is Role.LEADER for m in cluster.up if m is not old))
    assert old.left_s == {}
    cluster.heal()
    cluster.run_until(lambda: ticket in old.left_s)
    assert old.left_s[ticket] == {7: TTL_S}
    assert follower.value("7") == ""


def test_a_late_answer_to_an_earlier_round_confirms_no_renewal() -> None:
    cluster = Cluster()
    leader, *_ = cluster.ready()
    grant(cluster, leader, 7)
    cluster.holds = lambda wire: isinstance(wire.message, HeartbeatReply)
    while not cluster.held:
        cluster.run(0.01)
    ticket = leader.replica.keep_alive([7])
    earlier, cluster.held = cluster.held, []
    cluster.settle()
    for wire in earlier:
        cluster.receive(wire)
    cluster.turn(leader.node_id)
    assert leader.left_s == {}
    cluster.release()
    cluster.run_until(lambda: ticket in leader.left_s)


def test_an_old_leaders_expiry_ends_no_lease_that_a_later_leader_renewed() -> None:
    """It reached no acceptor but its own. A second leader renews the lease, which takes no slot. Then the first leads
    again and finds the expiry in its log: it must propose it (L4), and the state must not carry it out.
    """
    cluster = Cluster()
    first, *others = cluster.ready()
    grant(cluster, first, 7)
    cluster.run(TTL_S - 0.5)
    cluster.isolate(first.node_id)
    first.replica.write(put("in the slot before"))
    cluster.run(0.6)
    (slot,) = {wire.message.slot for wire in cluster.sent if expiries(wire) == [7]}
    cluster.run_until(lambda: any(member.replica.status().role is Role.LEADER for member in others))
    second = cluster.leader()
    (third,) = (member for member in others if member is not second)
    assert keep_alive(cluster, second, 7) == TTL_S
    renewed = cluster.now
    assert second.store.applied_end == slot, "the second leader needed one slot, and left this one free"

    cluster.crash(second.node_id)
    cluster.heal()
    cluster.holds = lambda wire: wire.sender == third.node_id and isinstance(wire.message, PreVote)
    cluster.run_until(lambda: third.store.applied_end > slot)
    assert cluster.leader() is first
    assert len({wire.message.ballot for wire in cluster.sent if expiries(wire) == [7]}) == 2, "it was proposed again"
    assert third.value("7") == first.value("7") == ""
    cluster.run(renewed + TTL_S - cluster.now)
    assert third.value("7") == first.value("7") == ""
    cluster.run_until(gone(cluster, 7), within_s=5.0)


def test_a_client_that_asks_for_many_hears_of_all_at_once() -> None:
    """Also where the end of one of them is on its way. The same lease twice is one question."""
    cluster = Cluster()
    leader, follower, _ = cluster.ready()
    grant(cluster, leader, 7)
    grant(cluster, leader, 8, ttl_s=100)
    cluster.holds = lambda wire: expiries(wire) == [7]
    cluster.run(TTL_S + 0.1)
    ticket = follower.replica.keep_alive([8, 7, 9, 8])
    cluster.settle()
    assert follower.left_s == {}
    cluster.release()
    cluster.settle()
    assert follower.left_s == {ticket: {8: 100, 7: GONE, 9: GONE}}


def test_as_many_questions_may_wait_as_reads() -> None:
    cluster = Cluster(pending_max=3)
    (alone, *_) = cluster.elect()
    cluster.isolate(alone.node_id)
    ticket = alone.replica.keep_alive([1, 2])
    alone.replica.keep_alive([3])
    with pytest.raises(Overloaded):
        alone.replica.time_to_live(4)
    alone.replica.cancel_lease_request(ticket)
    alone.replica.time_to_live(4)


def test_a_node_that_begins_to_lead_turns_to_the_renewals_that_wait_at_once() -> None:
    """No other event has to come along."""
    cluster = Cluster(1)
    (alone,) = cluster.up
    ticket = alone.replica.keep_alive([7])
    while not any(change.role is Role.LEADER for change in alone.leaderships):
        cluster.scheduler.now = max(cluster.now, alone.replica.next_deadline() or 0.0)
        cluster.turn(1)
    assert alone.left_s == {}
    assert alone.replica.next_deadline() <= cluster.now
    cluster.turn(1)
    assert alone.left_s == {ticket: {7: GONE}}
