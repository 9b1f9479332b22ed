"""The network, disks, clocks and processes of a simulated cluster (`World`) behave like their real counterparts.

`sqlite_committed_end` is the first slot whose effects a node has not committed to SQLite.
"""

import pytest
from kvproto.etcd.rpc_pb2 import PutResponse, RangeResponse
from kvsim.engine.network import LinkFault
from kvsim.events import (
    DropCause,
    LogReset,
    LogWriteLost,
    LogWritePersisted,
    MessageDelivered,
    MessageDropped,
    MessageDuplicated,
    ProcessCrashed,
    ProcessStarted,
)
from kvsim.faults import FAILPOINTS
from kvsim.linearizability.history import Failed, Unknown
from kvsim.linearizability.model import Put, Range

from kvstore.paxos.effects import Role
from kvstore.replica.messages import Forward
from tests.sim.helpers import (
    any_follower,
    call,
    collect_events,
    read,
    send,
    start_world,
    wait,
    wait_for_election,
    wait_until_caught_up,
    write,
)


def test_write_through_any_node_is_visible_everywhere() -> None:
    world = start_world(nodes=5)
    wait_for_election(world)
    for node_id in world.machine_ids:
        assert isinstance(write(world, node_id, b"k", b"by %d" % node_id), PutResponse)
        for reader in world.machine_ids:
            assert read(world, reader, b"k") == b"by %d" % node_id


def test_crashed_leader_is_replaced_and_catches_up() -> None:
    world = start_world()
    first = wait_for_election(world)
    write(world, first, b"k", b"1")
    world.crash(first)
    second = wait_for_election(world)
    assert second != first
    write(world, second, b"k", b"2")
    world.restart(first)
    wait_until_caught_up(world)
    assert read(world, first, b"k", serializable=True) == b"2"
    assert world.machines[first].status().role is Role.FOLLOWER


def test_crash_fails_new_calls_and_leaves_pending_ones_unknown() -> None:
    world = start_world()
    leader = wait_for_election(world)
    waiting = send(world, leader, Put(b"k", b"1"))
    sent = world.trace.counts["MessageSent"]
    assert world.run_until(lambda: world.trace.counts["MessageSent"] > sent, within_s=1.0)
    world.crash(leader)
    late = send(world, leader, Put(b"k", b"2"))
    assert world.run_until(lambda: bool(waiting.replies and late.replies), within_s=1.0)
    assert isinstance(waiting.reply, Unknown)
    assert isinstance(late.reply, Failed)


def test_paused_leader_serves_no_stale_read() -> None:
    world = start_world()
    leader = wait_for_election(world)
    write(world, leader, b"k", b"old")
    reading = send(world, leader, Range(b"k"))
    world.pause(leader)
    others = [n for n in world.machine_ids if n != leader]
    wait(world, lambda: any(n in others for n in world.leaders()))
    write(world, others[0], b"k", b"new")
    world.resume(leader)
    wait(world, lambda: bool(reading.replies))
    reply = reading.reply
    assert isinstance(reply, RangeResponse)
    assert [kv.value for kv in reply.kvs] == [b"new"]


def test_only_majority_side_of_partition_completes_writes() -> None:
    world = start_world(nodes=5)
    leader = wait_for_election(world)
    small = (leader, leader % 5 + 1)
    large = tuple(n for n in world.machine_ids if n not in small)
    world.partition(small, large)
    stuck = send(world, leader, Put(b"k", b"small side"))
    wait(world, lambda: any(n in large for n in world.leaders()))
    assert isinstance(write(world, large[0], b"k", b"large side"), PutResponse)
    world.run_for(5.0)
    assert not any(isinstance(reply, PutResponse) for reply in stuck.replies)
    world.heal()
    wait_until_caught_up(world)
    assert read(world, small[1], b"k") is not None
    world.check_histories()  # checks that the recorded client calls are linearizable


@pytest.mark.slow
def test_state_reverted_by_power_loss_is_replayed_from_log() -> None:
    lost = 0
    for seed in range(1, 9):
        # Only a fifth of the SQLite commits are followed by a WAL checkpoint, which syncs them to disk.
        world = start_world(seed=seed, state_checkpoint_chance=0.2)
        leader = wait_for_election(world)
        for number in range(20):
            write(world, leader, b"k", b"%d" % number)
        follower = any_follower(world)
        assert world.run_until(lambda: world.caught_up(world.machine_ids), within_s=1.0)  # noqa: B023  called at once
        before = world.state_checker.applied_end(follower)
        world.crash(follower, power_lost=True)
        world.restart(follower)
        lost += world.state_checker.applied_end(follower) < before
        wait_until_caught_up(world)
        assert read(world, follower, b"k", serializable=True) == b"19"
    assert lost > 0


def test_committed_state_survives_process_crash() -> None:
    world = start_world()
    leader = wait_for_election(world)
    write(world, leader, b"k", b"1")
    applied_end = world.state_checker.applied_end(leader)
    assert world.run_until(lambda: world.machines[leader].store.sqlite_committed_end == applied_end, within_s=0.2)
    world.crash(leader)
    world.restart(leader)
    assert world.state_checker.applied_end(leader) == applied_end
    assert read(world, leader, b"k", serializable=True) == b"1"


@pytest.mark.slow
@pytest.mark.parametrize("power_lost", [True, False])
def test_interrupted_log_write_survives_or_is_lost_but_corrupts_nothing(power_lost: bool) -> None:
    def crash_during_log_write(seed: int) -> type:
        world = start_world(seed=seed, log_write_s=0.05)
        leader = wait_for_election(world)
        send(world, leader, Put(b"k", b"1"))
        wait(world, lambda: world.machines[leader].disk.unsynced_write is not None)
        events = collect_events(world, LogWriteLost, LogWritePersisted, LogReset)
        world.crash(leader, power_lost=power_lost)
        world.restart(leader)
        (event,) = events  # a `LogReset` would mean that the node had to discard its whole log
        wait_until_caught_up(world)
        return type(event)

    outcomes = {crash_during_log_write(seed) for seed in range(1, 13)}
    assert outcomes == ({LogWriteLost, LogWritePersisted} if power_lost else {LogWritePersisted})


# These few writes cause no log truncation, so test_scenarios.py covers that failpoint.
@pytest.mark.slow
@pytest.mark.parametrize("point", [point for point in FAILPOINTS if point != "truncate.before"])
def test_recovery_from_crash_at_failpoint(point: str) -> None:
    world = start_world()
    leader = wait_for_election(world)
    crashes: list[bool] = []
    world.machines[leader].crash_at_failpoint(point, hits=2, then=lambda: crashes.append(True))
    for number in range(5):
        send(world, leader, Put(b"k", b"%d" % number), timeout_s=1.0)
        world.run_for(0.05)
    assert world.run_until(lambda: bool(crashes), within_s=5.0)
    assert leader not in world.up_nodes
    other = wait_for_election(world)
    write(world, other, b"k", b"after")
    world.restart(leader)
    wait_until_caught_up(world)
    assert read(world, leader, b"k") == b"after"


def test_link_faults_apply_in_one_direction_until_cleared() -> None:
    world = start_world(nodes=5, election_timeout_s=100.0, heartbeat_s=0.05)
    leader = wait_for_election(world)
    others = [n for n in world.machine_ids if n != leader]
    link_faults = [LinkFault(loss=1.0), LinkFault(duplicate=1.0), LinkFault(delay_s=2.0), LinkFault(stalled=True)]
    for fault_id, (node_id, link_fault) in enumerate(zip(others, link_faults, strict=True), 1):
        world.network.add_fault(fault_id, leader, node_id, link_fault)
    events = collect_events(world)
    start = world.scheduler.now
    world.run_for(1.0)
    lossy, duplicating, delayed, stalled = others
    assert not [e for e in events if isinstance(e, MessageDelivered) and e.to == lossy]
    assert {e.cause for e in events if isinstance(e, MessageDropped) and e.to == lossy} == {DropCause.LOSS}
    assert [e for e in events if isinstance(e, MessageDuplicated) and e.to == duplicating]
    assert not [
        e for e in events if isinstance(e, MessageDelivered) and e.to in (delayed, stalled) and e.sent_at > start
    ]
    assert [e for e in events if isinstance(e, MessageDelivered) and e.to == leader]
    for fault_id in range(1, 5):
        world.network.clear_fault(fault_id)
    world.run_for(2.0)
    # A message that was still on its way when the stall ended was not held, and may overtake those that were.
    held = [e for e in events if isinstance(e, MessageDelivered) and e.to == stalled and e.sent_at < start + 0.9]
    assert [e.message_id for e in held] == sorted(e.message_id for e in held)
    assert len(held) > 10
    assert [e for e in events if isinstance(e, MessageDelivered) and e.to == lossy]


def test_duplicated_forward_is_applied_once() -> None:
    """A `Forward` message carries a follower's writes to the leader."""
    world = start_world()
    leader = wait_for_election(world)
    follower, other = (n for n in world.machine_ids if n != leader)
    fault_id = 1
    for sender, to in world.network.links:
        world.network.add_fault(fault_id, sender, to, LinkFault(duplicate=1.0))
    duplicates = collect_events(world, MessageDuplicated)
    for number in range(10):
        write(world, follower, b"k", b"%d" % number)
    assert sum(isinstance(event.message, Forward) for event in duplicates) >= 10
    reply = call(world, other, Range(b"k"))
    assert isinstance(reply, RangeResponse)
    assert [(kv.value, kv.version) for kv in reply.kvs] == [(b"9", 10)]
    world.check_histories()


def test_both_ends_detect_reset_and_reconnect() -> None:
    world = start_world()
    leader = wait_for_election(world)
    other = any_follower(world)
    up, lost = world.trace.counts["LinkUp"], world.trace.counts["LinkLost"]
    world.network.break_connection(leader, other, detected_after_s=0.001)
    assert not world.network.is_connected(leader, other)
    world.run_for(0.2)
    assert world.trace.counts["LinkLost"] == lost + 2
    assert world.trace.counts["LinkUp"] == up + 2
    assert world.network.is_connected(leader, other)


@pytest.mark.slow
def test_clock_drift_and_jumps_do_not_affect_safety() -> None:
    world = start_world(nodes=5)
    wait_for_election(world)
    for number, machine in enumerate(world.machines.values()):
        machine.set_clock_rate((0.5, 2.0, 1.0, 1.5, 0.7)[number])
    for number in range(30):
        machine = world.machines[world.machine_ids[number % 5]]
        machine.jump_clock(0.3)
        send(world, machine.id, Put(b"k", b"%d" % number), timeout_s=2.0)
        send(world, machine.id, Range(b"k"), timeout_s=2.0)
        world.run_for(0.1)
    for machine in world.machines.values():
        machine.set_clock_rate(1.0)
    wait_for_election(world)
    wait_until_caught_up(world)
    world.check_histories()


def test_disk_error_crashes_process() -> None:
    world = start_world()
    leader = wait_for_election(world)
    events = collect_events(world)
    world.machines[leader].disk.next_write_fails = True
    request = send(world, leader, Put(b"k", b"1"), timeout_s=5.0)
    assert world.run_until(lambda: leader not in world.up_nodes, within_s=1.0)
    assert [e.reason for e in events if isinstance(e, ProcessCrashed)] == ["disk error"]
    assert world.run_until(lambda: bool(request.replies), within_s=5.0)
    assert isinstance(request.reply, Unknown)
    world.restart(leader)
    assert [e.incarnation for e in events if isinstance(e, ProcessStarted)] == [2], "this is the node's second start"
    wait_until_caught_up(world)


def test_connect_only_replaces_topology() -> None:
    world = start_world()
    wait_for_election(world)
    for links in ([(1, 2), (2, 1)], [(2, 3), (3, 2)]):
        world.connect_only(links)
        world.run_for(0.5)
        events = collect_events(world)
        world.run_for(5.0)
        assert {(e.sender, e.to) for e in events if isinstance(e, MessageDelivered)} == set(links)
