"""A slow or stalled disk delays only the votes of its node, and nothing speaks of a record before it is synced."""

import pytest
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest, PutResponse
from kvsim import World
from kvsim.events import LogReset, MessageSent
from kvsim.linearizability.model import Put

from kvstore.paxos.messages import Accept, Accepted
from kvstore.replica.leadership.member_state import Impairment
from kvstore.replica.steps import CheckpointState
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
from tests.sim.membership import drop_if

STALL_S = 9.0
FAULT_ID = 1
LEASE_ID = 7


def stall(world: World, *nodes: int, seconds: float = STALL_S) -> None:
    for node in nodes:
        world.machines[node].disk.next_write_stalls_s = seconds


def highest_round(world: World) -> int:
    return max(world.machines[node].paxos.latest_promise.round for node in world.up_nodes)


def settled_world(**settings: object) -> tuple[World, int]:
    """Return a world whose nodes have each served a write, and its leader."""
    world = start_world(**settings)  # type: ignore[arg-type]
    leader = wait_for_election(world)
    for node in world.machine_ids:
        write(world, node, b"k", b"before")
    world.run_for(0.5)
    return world, leader


def test_stalled_follower_serves_its_clients() -> None:
    world, _ = settled_world()
    follower = any_follower(world)
    stall(world, follower)
    started_at = world.scheduler.now
    for number in range(20):
        assert isinstance(write(world, follower, b"k", b"%d" % number), PutResponse)
        assert read(world, follower, b"k") == b"%d" % number
        world.run_for(0.2)
    assert world.scheduler.now - started_at < STALL_S
    health = world.machines[follower].replica.health.status
    assert (health.impairments, health.has_stepped_aside) == ((Impairment.STALLED_LOG,), False)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2, 3])
def test_all_nodes_learn_when_stalled_disks_leave_no_quorum(count: int) -> None:
    world, leader = settled_world()

    def reports() -> set[bool]:
        return {world.machines[node].replica.health.is_quorum_stalled for node in world.machine_ids}

    stall(world, *sorted(world.machine_ids, key=lambda node: node == leader)[:count])
    send(world, leader, Put(b"k", b"during"))
    world.run_for(STALL_S / 2)
    assert reports() == {count > 1}
    world.run_for(STALL_S)
    assert reports() == {False}


@pytest.mark.slow
def test_stalled_leader_serves_until_it_has_handed_over() -> None:
    world, leader = settled_world()
    before = highest_round(world)
    stall(world, leader)
    for number in range(30):
        started_at = world.scheduler.now
        assert isinstance(write(world, leader, b"k", b"%d" % number), PutResponse)
        assert world.scheduler.now - started_at < world.config.election_timeout_s
        world.run_for(0.1)
    assert world.leader() != leader
    world.run_for(2 * STALL_S)
    assert highest_round(world) == before + 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_stall_of_all_disks_causes_no_election(seed: int) -> None:
    world, leader = settled_world(seed=seed)
    before, sent = highest_round(world), collect_events(world, MessageSent)
    stall(world, *world.machine_ids)
    request = send(world, leader, Put(b"k", b"during"), timeout_s=2 * STALL_S)
    world.run_for(STALL_S - 1)
    assert not request.replies
    assert sum(isinstance(event, MessageSent) and isinstance(event.message, Accept) for event in sent) == 2
    assert read(world, any_follower(world), b"k") == b"before"
    assert world.run_until(lambda: bool(request.replies), within_s=1.1)
    world.run_for(15.0)
    assert highest_round(world) == before


@pytest.mark.slow
@pytest.mark.parametrize("write_interval_s", [0.1, 0.5, 1.0, 2.0])
def test_writes_during_a_stall_of_all_disks_cost_no_lease(write_interval_s: float) -> None:
    """Each write that is proposed carries some time, but no renewal can be decided meanwhile."""
    world, leader = settled_world()
    call(world, leader, LeaseGrantRequest(ID=LEASE_ID, TTL=2))
    stall(world, *world.machine_ids)
    for _ in range(round(STALL_S / write_interval_s)):
        send(world, leader, Put(b"k", b"during"), timeout_s=2 * STALL_S)
        world.run_for(write_interval_s)
    write(world, leader, b"k", b"after")
    world.run_for(0.1)
    assert LEASE_ID in world.machines[leader].store.leases
    assert world.run_until(lambda: LEASE_ID not in world.machines[leader].store.leases, within_s=2.3)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("sync_s", [0.2, 0.4])
@pytest.mark.parametrize("lost", [Accept, Accepted])
def test_lost_message_is_repeated_although_later_writes_keep_a_disk_busy(lost: type, sync_s: float, nodes: int) -> None:
    """The quorum needs the slow node, which is syncing whenever it answers a heartbeat."""
    world, leader = settled_world(nodes=nodes)
    slow, *others = (node for node in world.machine_ids if node != leader)
    for node in others[: nodes // 2]:
        world.crash(node)
    world.machines[slow].disk.slowdowns[FAULT_ID] = sync_s / world.config.log_write_s
    dropped = []

    def drop_first(sender: int, to: int, message: object) -> bool:
        link = (leader, slow) if lost is Accept else (slow, leader)
        if dropped or (sender, to) != link or not isinstance(message, lost):
            return False
        dropped.append(message)
        return True

    drop_if(world, drop_first)
    first = send(world, leader, Put(b"k", b"first"))
    for _ in range(world.config.inflight_slots_max):  # after these, the leader must wait, and the disk comes to rest
        world.run_for(sync_s / 2)
        send(world, leader, Put(b"k", b"later"))
    assert dropped
    assert isinstance(first.reply, PutResponse)


def test_stall_of_a_majority_causes_no_election() -> None:
    """The one healthy node could not collect promises, and without a leader no read would be served."""
    world, leader = settled_world()
    before = highest_round(world)
    stall(world, leader, any_follower(world))
    send(world, leader, Put(b"k", b"during"), timeout_s=2 * STALL_S)
    world.run_for(STALL_S - 1)
    assert highest_round(world) == before


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 9))
def test_disks_slower_than_the_election_timeout_elect_a_leader(seed: int) -> None:
    world, leader = settled_world(seed=seed)
    sync_s = 4 * world.config.election_timeout_s
    for machine in world.machines.values():
        machine.disk.slowdowns[FAULT_ID] = sync_s / world.config.log_write_s
    world.crash(leader)
    assert world.run_until(lambda: world.leader() is not None, within_s=10 * sync_s)


def test_stalled_follower_bounds_its_memory_and_catches_up() -> None:
    world, leader = settled_world(backlog_bytes_max=16 << 10)
    follower = any_follower(world)
    stall(world, follower)
    for _ in range(40):
        write(world, leader, b"k", bytes(1000))
    assert world.machines[follower].replica.is_backlogged
    assert world.machines[follower].store.applied_end < world.machines[leader].store.applied_end - 20
    world.run_for(STALL_S)
    wait_until_caught_up(world)


def test_power_loss_during_a_stall_is_not_taken_for_a_rollback() -> None:
    """Neither the high-water mark nor a peer may have heard of the commit that the power loss undoes."""
    world, leader = settled_world()
    follower, resets = any_follower(world), collect_events(world, LogReset)
    machine = world.machines[follower]
    stall(world, follower)
    write(world, leader, b"k", b"during")
    world.run_for(0.1)
    assert machine.dial(world.machines[leader])
    machine.disk.lose_unsynced_commits()
    world.crash(follower, power_lost=True)
    world.restart(follower)
    wait_until_caught_up(world)
    assert not resets


def test_commit_of_a_killed_process_survives_a_later_power_loss() -> None:
    """The next process finds the commit in the cache, and must sync it before it counts as a vote."""
    world, leader = settled_world()
    follower, resets = any_follower(world), collect_events(world, LogReset)
    stall(world, follower)
    write(world, leader, b"k", b"during")
    wait(world, lambda: world.machines[follower].disk.unsynced_write is not None)
    world.crash(follower)
    world.restart(follower)
    world.machines[follower].disk.lose_unsynced_commits()
    world.crash(follower, power_lost=True)
    world.restart(follower)
    wait_until_caught_up(world)
    assert not resets


@pytest.mark.slow
@pytest.mark.parametrize("is_log_lost", [False, True], ids=["killed", "power lost"])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_crash_of_all_forces_no_snapshot_although_a_state_was_ahead_of_its_log(role: str, is_log_lost: bool) -> None:
    """The others have voted for all slots, but know of fewer decisions than the node with the stalled log."""
    world, leader = settled_world()
    slow = world.machines[leader if role == "leader" else any_follower(world)]
    stall(world, slow.id)
    for number in range(20):
        write(world, slow.id, b"k", b"%d" % number)
        if number % 8 == 3:  # the records are carried by several commits, the last one included
            slow.replica.commit_state()
    if is_log_lost:
        slow.disk.lose_unsynced_commits()
    for node in world.machine_ids:
        world.crash(node)
    for node in world.machine_ids:
        world.restart(node)
    assert slow.store.applied_end > max(world.machines[node].store.applied_end for node in {1, 2, 3} - {slow.id})
    write(world, wait_for_election(world), b"other", b"after")
    wait_until_caught_up(world)
    for machine in world.machines.values():
        assert (machine.disk.files.first_slot, machine.store.installed_snapshot_end) == (0, 0)
        assert read(world, machine.id, b"k") == b"19"


def test_state_carries_records_only_until_the_log_has_them() -> None:
    world, _ = settled_world()
    slow = world.machines[any_follower(world)]
    stall(world, slow.id, seconds=1.0)
    write(world, slow.id, b"k", b"during")
    world.run_for(0.5)
    assert slow.store.unlogged_records()
    world.run_for(1.0)
    write(world, slow.id, b"k", b"after")
    world.run_for(0.5)
    assert not slow.store.unlogged_records()


def test_log_outlasts_a_checkpoint_that_has_not_ended() -> None:
    world, leader = settled_world(log_slots_max=32, state_checkpoint_chance=0.0)
    machine = world.machines[any_follower(world)]
    machine.intercept = lambda step: isinstance(step, CheckpointState)  # type: ignore[method-assign]
    for number in range(80):
        write(world, leader, b"k", b"%d" % number)
    assert (
        machine.disk.files.first_slot <= machine.state_file.durable_end < world.machines[leader].disk.files.first_slot
    )
