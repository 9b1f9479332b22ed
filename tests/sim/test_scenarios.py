"""Scenarios in a simulated cluster: regressions, connection failures, high latency and snapshot recovery.

Two nodes share four connections: in each direction, a *bulk* stream for large messages and a *consensus* stream for the
rest. A node's *cache* is the decided slots that it keeps in memory.
"""

from itertools import combinations

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import AlarmMember, PutResponse, RangeResponse
from kvsim import World
from kvsim.events import Call
from kvsim.linearizability.model import Put, Range

from kvstore.paxos.types import Slot
from tests.sim.helpers import (
    any_follower,
    read,
    send,
    start_world,
    wait,
    wait_for_election,
    wait_until_caught_up,
    write,
)

_ELECTION_TIMEOUT_S = 0.5


def test_leader_accepts_own_proposals_beyond_cache_size() -> None:
    """Regression: the leader dropped its own Accept as too far ahead, and never retransmitted it to itself."""
    world = start_world(nodes=2, cached_slots_max=1, inflight_slots_max=8, batch_requests_max=1)
    leader = wait_for_election(world)
    requests = [send(world, leader, Put(b"k", b"%d" % number)) for number in range(8)]
    assert world.run_until(lambda: all(request.replies for request in requests), within_s=1.0)
    assert all(isinstance(request.reply, PutResponse) for request in requests)


def test_follower_with_small_cache_needs_no_retransmission() -> None:
    """Regression: a follower checked its cache limit before it learned the decisions announced in the same Accept."""
    world = start_world(nodes=3, cached_slots_max=1, inflight_slots_max=1, batch_requests_max=1)
    leader = wait_for_election(world)
    requests = [send(world, leader, Put(b"k", b"%d" % number)) for number in range(8)]
    assert world.run_until(lambda: all(request.replies for request in requests), within_s=0.25)
    assert all(isinstance(request.reply, PutResponse) for request in requests)


def _assert_every_node_serves(world: World, *, within_s: float) -> None:
    requests = [send(world, node, action) for node in world.machine_ids for action in (Put(b"k", b"v"), Range(b"k"))]
    assert world.run_until(lambda: all(request.replies for request in requests), within_s=within_s)
    assert all(isinstance(request.reply, PutResponse | RangeResponse) for request in requests)


def test_follower_serves_after_only_the_leaders_consensus_stream_is_reset() -> None:
    """Regression: losing the inbound stream made the follower avoid the leader until its outbound one reconnected."""
    world = start_world()
    leader = wait_for_election(world)
    follower = any_follower(world)
    _assert_every_node_serves(world, within_s=2.0)
    world.network.reset([world.network.connection(leader, follower, bulk=False)], detected_after_s=0.0)
    _assert_every_node_serves(world, within_s=2.0)
    assert world.leader() == leader


@pytest.mark.long
@pytest.mark.parametrize("fault", ["reset", "half-close", "stall", "black hole", "stalled handshake"])
def test_every_node_serves_after_any_subset_of_a_pairs_connections_fails(fault: str) -> None:
    world = start_world()
    network = world.network
    for subset in (subset for size in range(1, 5) for subset in combinations(range(4), size)):
        leader = wait_for_election(world)
        follower = any_follower(world)
        for index in subset:
            connection = network.connections(leader, follower)[index]
            # Stalling a connection that was just reset stalls the handshake with which it reconnects.
            if fault in ("reset", "stalled handshake"):
                network.reset([connection], detected_after_s=0.0)
            if fault in ("black hole", "stalled handshake"):
                network.stall(connection, detected_after_s=0.8)
            if fault == "stall":
                network.stall(connection, detected_after_s=0.8, duration_s=0.4)
            if fault == "half-close":
                network.half_close(connection, detected_after_s=0.8)
        _assert_every_node_serves(world, within_s=2.0)
        world.run_for(1.0)
        assert network.is_connected(leader, follower)
    world.check_histories()  # the end-of-run checks, including linearizability


def _wait_until_a_node_leads(world: World, *, within_s: float) -> int:
    assert world.run_until(lambda: world.leader() is not None, within_s=within_s)
    leader = world.leader()
    assert leader is not None
    return leader


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "round_trip_s"), [(3, 0.25), (5, 0.5), (3, 1.0), (5, 2.5)])
def test_leader_is_stable_at_high_latency(nodes: int, round_trip_s: float) -> None:
    world = start_world(
        nodes=nodes,
        latency_s=round_trip_s / 2,
        heartbeat_s=_ELECTION_TIMEOUT_S / 10,
        election_timeout_s=_ELECTION_TIMEOUT_S,
    )
    _wait_until_a_node_leads(world, within_s=4 * _ELECTION_TIMEOUT_S + 4 * round_trip_s)
    world.run_for(_ELECTION_TIMEOUT_S + 4 * round_trip_s)  # Let competing campaigns finish.
    first_round = max(machine.status().promised.round for machine in world.machines.values())
    # If round trips exceed the timeout, each voter leads once, in case the others' own links are at fault.
    handovers = nodes - 1 if round_trip_s >= _ELECTION_TIMEOUT_S else 0
    world.run_for(handovers * (4 * _ELECTION_TIMEOUT_S + 4 * round_trip_s))
    leader = _wait_until_a_node_leads(world, within_s=0.0)
    ballot = world.machines[leader].status().ballot
    assert ballot.round <= first_round + handovers
    world.run_for(10 * _ELECTION_TIMEOUT_S + 5 * round_trip_s)
    assert world.leaders() == [leader]
    assert {machine.status().promised for machine in world.machines.values()} == {ballot}, "unexpected campaign"


@pytest.mark.slow
def test_requests_and_failover_complete_at_high_latency() -> None:
    round_trip_s = 1.0
    world = start_world(latency_s=round_trip_s / 2, heartbeat_s=0.05, election_timeout_s=_ELECTION_TIMEOUT_S)
    leader = _wait_until_a_node_leads(world, within_s=10 * round_trip_s)
    world.run_for(4 * round_trip_s)
    for node_id in world.machine_ids:
        for action, response_type in ((Put(b"k", b"%d" % node_id), PutResponse), (Range(b"k"), RangeResponse)):
            request = send(world, node_id, action)
            assert world.run_until(lambda: bool(request.replies), within_s=20 * round_trip_s)  # noqa: B023
            assert isinstance(request.reply, response_type)
    world.crash(leader)
    assert _wait_until_a_node_leads(world, within_s=20 * round_trip_s) != leader
    world.check_histories()


def test_restarted_leader_passes_on_slots_that_it_had_not_logged() -> None:
    """A leader with a slow disk applies slots that only its peers have logged.

    It crashes before they learn that the last slot is decided. After its restart, only it knows that.
    """
    world = start_world()
    old = wait_for_election(world)
    write(world, old, b"k", b"before")
    assert world.run_until(lambda: world.caught_up(world.machine_ids), within_s=1.0)
    world.machines[old].disk.next_write_stalls_s = 1000.0  # Later writes queue behind this one.
    for number in range(10):
        assert isinstance(write(world, old, b"k", b"%d" % number), PutResponse)
    world.machines[old].replica.commit_state()  # so that the applied slots survive the crash
    world.crash(old)
    other, lagging = (n for n in world.machine_ids if n != old)
    end = Slot(world.state_checker.applied_end(old))
    assert max(world.state_checker.applied_end(n) for n in (other, lagging)) < end
    world.partition((old, other), (lagging,))
    world.restart(old)
    world.run_for(world.config.recovery_timeout_s)  # long enough for the majority to recover
    world.heal()
    assert world.machines[old].disk.files.first_slot == 0
    assert world.machines[other].store.installed_snapshot_end == 0
    wait_until_caught_up(world)
    assert [read(world, node_id, b"k") for node_id in world.machine_ids] == [b"9"] * 3


@pytest.mark.slow
def test_restart_truncates_log_after_crash_during_snapshot_install() -> None:
    world = start_world(log_slots_max=32)
    leader = wait_for_election(world)
    lagging = any_follower(world)
    world.isolate(lagging)
    for number in range(200):
        write(world, leader, b"k", b"%d" % number)
    assert world.machines[leader].disk.files.first_slot > world.state_checker.applied_end(lagging)
    world.heal()
    machine = world.machines[lagging]
    # Crash after the snapshot is installed, just before the log is truncated.
    machine.crash_at_failpoint("truncate.before", hits=1, then=lambda: None)
    wait(world, lambda: not machine.is_up)
    assert world.trace.counts["SnapshotInstalled"] == 1
    end = world.state_checker.applied_end(lagging)
    assert machine.disk.files.first_slot < end
    world.restart(lagging)
    assert machine.disk.files.first_slot == end
    wait_until_caught_up(world)
    world.check_histories()


def test_batched_puts_expire_with_their_lease_after_a_failover() -> None:
    world = start_world()
    leader = wait_for_election(world)
    node, replies = any_follower(world), []
    puts = {"keys": [b"leased", b"permanent"], "values": [b"1", b"2"], "leases": [7, 0]}
    for entry in (Entry(lease_grant={"ID": 7, "TTL": 2}), Entry(put_batch=puts)):
        world.machines[node].call(Call(entry, respond=replies.append))
    wait(world, lambda: len(replies) == 2)
    assert world.machines[node].store.key_index.key_count == 2
    world.crash(leader)
    world.restart(leader)
    world.run_for(6.0)
    wait_until_caught_up(world)
    assert [machine.store.key_index.key_count for machine in world.machines.values()] == [1, 1, 1]


def test_entry_carries_the_rules_under_which_every_replica_applies_it() -> None:
    world = start_world()
    wait_for_election(world)
    node, replies = any_follower(world), []
    # 200 operations exceed the default limit.
    txn = {"success": [{"request_put": {"key": b"k"}}, *[{"request_range": {"key": b"k"}}] * 199]}
    alarm = {"action": "ACTIVATE", "alarm": "NOSPACE"}
    # Each entry, with the revision and alarms expected after it.
    steps = (
        (Entry(txn=txn), 1, []),
        (Entry(txn=txn, txn_operations_max=200), 2, []),
        (Entry(alarm=alarm), 2, [AlarmMember(alarm="NOSPACE")]),
    )
    for entry, revision, alarms in steps:
        replies.clear()
        world.machines[node].call(Call(entry, respond=replies.append))
        wait(world, lambda: bool(replies))
        wait_until_caught_up(world)
        for machine in world.machines.values():
            assert (machine.store.revision, machine.store.alarms.all()) == (revision, alarms)
