"""Consensus and lease renewals while applying one command takes many election timeouts.

A replica spreads a large command over many iterations of its main loop.
"""

from collections.abc import Callable
from math import inf
from unittest.mock import Mock

import pytest
from kvproto.etcd.rpc_pb2 import DeleteRangeResponse

from kvstore.paxos.durability import EffectiveConfiguration
from kvstore.paxos.effects import DecidedValue
from kvstore.paxos.types import Configuration, Noop, Payload
from kvstore.replica.requests.applier import Applier
from kvstore.state.store import Phase
from tests.replica.cluster import (
    Cluster,
    Member,
    replica_config,
)
from tests.state.helpers import batch, delete, entry, grant, put, revoke, txn

KEYS = 600
LOCK_LEASE, BULK_LEASE, NEW_LEASE = 1, 2, 3  # lease ids; all the keys are attached to BULK_LEASE
TTL_S = 2
ITERATION_S = 0.02
NOT_FOUND = -1  # the TTL of an unknown lease


@pytest.fixture(autouse=True)
def delete_one_key_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make deleting a few keys take as many iterations as deleting very many does."""
    monkeypatch.setattr("kvstore.state.mvcc.keyspace._PAGE_ROWS", 1)


def slow_cluster(keys: int = KEYS) -> tuple[Cluster, Member, Member]:
    """Return a cluster that applies about two keys per iteration, its leader and a follower."""
    cluster = Cluster(apply_work_max=1)  # the budget per iteration, in units of about one small row write
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    cluster.write(leader, entry(grant(BULK_LEASE, 600)))
    for first in range(0, keys, 20):
        cluster.write(leader, entry(txn(success=[put(b"k%d" % n, lease=BULK_LEASE) for n in range(first, first + 20)])))
    cluster.write(leader, entry(grant(LOCK_LEASE, TTL_S)))
    return cluster, leader, follower


def iterate_until(cluster: Cluster, done: Callable[[], bool], *, within_s: float = 60.0) -> None:
    """Run loop iterations that each take simulated time."""
    deadline = cluster.now + within_s
    while not done():
        assert cluster.now < deadline
        cluster.scheduler.now += ITERATION_S
        cluster.deliver_all()
        for member in cluster.up:
            cluster.run_loop_iteration(member.node_id)


def renew(cluster: Cluster, member: Member, lease_id: int, *, within_s: float = 60.0) -> int:
    request_id = member.replica.keep_alive([lease_id])
    iterate_until(cluster, lambda: request_id in member.lease_ttls, within_s=within_s)
    return member.lease_ttls[request_id][lease_id]


@pytest.mark.slow
def test_long_apply_causes_no_election_and_delays_no_renewal() -> None:
    cluster, leader, follower = slow_cluster()
    ballot, started = leader.replica.promised, cluster.now
    request_id = follower.replica.writes.add(entry(delete(b"k", b"l")))
    while request_id not in follower.results:
        for member in (leader, follower):
            assert renew(cluster, member, LOCK_LEASE, within_s=0.3) == TTL_S
            assert renew(cluster, member, BULK_LEASE, within_s=0.3) == 600  # too long to be delegated
    result = follower.results[request_id]
    assert isinstance(result, DeleteRangeResponse)
    assert result.deleted == KEYS
    assert cluster.now - started > 2 * TTL_S
    assert [member.replica.promised for member in cluster.up] == [ballot] * 3


def test_renewal_waits_for_a_decided_revoke() -> None:
    cluster, leader, follower = slow_cluster(keys=40)
    leader.replica.writes.add(entry(revoke(BULK_LEASE)))
    iterate_until(cluster, lambda: leader.store.phase is Phase.IN_SLOT)
    assert renew(cluster, follower, BULK_LEASE) == NOT_FOUND


@pytest.mark.slow
def test_renewal_waits_for_a_decided_grant() -> None:
    cluster, leader, follower = slow_cluster()
    leader.replica.writes.add(entry(delete(b"k", b"l")))
    leader.replica.writes.add(entry(grant(NEW_LEASE, 30)))
    iterate_until(cluster, lambda: leader.store.phase is Phase.IN_SLOT)
    assert renew(cluster, follower, NEW_LEASE) == 30


@pytest.mark.slow
def test_lease_granted_in_a_long_slot_still_expires() -> None:
    cluster, leader, _ = slow_cluster()
    leader.replica.writes.add(entry(revoke(LOCK_LEASE)))
    leader.replica.writes.add(entry(grant(NEW_LEASE, TTL_S)))
    leader.replica.writes.add(entry(delete(b"k", b"l")))
    iterate_until(cluster, lambda: leader.store.leases.get(NEW_LEASE) is not None)
    iterate_until(cluster, lambda: leader.store.leases.get(NEW_LEASE) is None)


@pytest.mark.slow
def test_leader_elected_during_a_long_apply_renews_leases() -> None:
    cluster, leader, follower = slow_cluster()
    leader.replica.writes.add(entry(delete(b"k", b"l")))
    # The earlier puts made about KEYS changes, so this waits until every member is partway through the delete.
    iterate_until(cluster, lambda: all(member.store.key_change_count > KEYS + 10 for member in cluster.up))
    cluster.crash(leader.node_id)
    assert renew(cluster, follower, LOCK_LEASE) == TTL_S
    assert all(member.store.phase is Phase.IN_SLOT for member in cluster.up)
    cluster.start(leader.node_id)
    # The restarted node must reach the same state as the others. An empty store has revision 1.
    iterate_until(cluster, lambda: cluster[leader.node_id].store.revision > 1 and cluster.converged())


def test_leader_with_a_backlog_proposes_no_write() -> None:
    cluster, leader, _ = slow_cluster(keys=20)
    leader.replica.writes.add(entry(delete(b"k", b"l")))
    iterate_until(cluster, lambda: leader.store.phase is Phase.IN_SLOT)
    write = leader.replica.writes.add(entry(put(b"a")))
    cluster.run_loop_iteration(leader.node_id)
    assert not write.attempts


def lone_applier(store: Mock, *, apply_work_max: int = 1) -> Applier:
    """Return an applier for `store`, in a configuration of epoch 1. By default it applies one slot per iteration."""
    store.apply_in_steps.return_value = ()
    return Applier(
        Mock(config=Mock(reconfig_delay_slots=4)),
        store,
        Mock(),
        Mock(),
        Mock(),
        config=replica_config(apply_work_max=apply_work_max),
        membership=Mock(),
        maintainer=Mock(),
        timers=Mock(clock=lambda: 0.0),
        configurations=(EffectiveConfiguration(0, Configuration(1, (1,))),),
        encode_configurations=lambda _entries: [(0, b"")],
    )


def test_lease_may_end_until_its_last_revocation_in_the_backlog_is_applied() -> None:
    store = Mock(phase=Phase.CHECKPOINTING)
    applier, revocation = lone_applier(store), Payload(batch(entry(revoke(LOCK_LEASE))).SerializeToString())
    values = (revocation, Noop(), revocation)
    applier.apply([DecidedValue(slot, value, None) for slot, value in enumerate(values)], 0.0)
    assert applier.next_deadline() == inf
    store.phase = None
    for _ in values:
        assert applier.may_end_lease(LOCK_LEASE)
        assert applier.next_deadline() == -inf
        applier.apply([], 0.0)
    assert not applier.may_end_lease(LOCK_LEASE)


def test_iteration_that_finishes_a_long_slot_stops_there_so_that_the_state_can_be_committed() -> None:
    store = Mock()
    applier = lone_applier(store, apply_work_max=10)
    store.apply_in_steps.return_value = (11,)  # the cost of each step of a slot
    applier.apply([DecidedValue(slot, Noop(), None) for slot in range(2)], 0.0)
    applier.apply([], 0.0)
    assert store.apply_in_steps.call_count == 1
    assert applier.has_backlog
    applier.apply([], 0.0)
    assert store.apply_in_steps.call_count == 2


def test_outdated_configuration_is_applied_as_a_noop() -> None:
    store = Mock()
    lone_applier(store).apply([DecidedValue(0, Configuration(1, (2,)), None)], 0.0)
    store.apply_in_steps.assert_called_once_with(0, None, configuration=None, members=None)
