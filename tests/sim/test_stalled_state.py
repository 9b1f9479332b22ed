"""A node that cannot apply hands over and sends its clients elsewhere, whatever else is wrong with a minority."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import pytest
from kvproto.etcd.lock_pb2 import LockRequest, LockResponse, UnlockRequest
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest, LeaseKeepAliveRequest, PutResponse
from kvsim import World
from kvsim.linearizability.history import Unknown
from kvsim.linearizability.model import Put

from kvstore.replica.leadership.health import Serves
from kvstore.replica.membership.changes import RemoveMember
from kvstore.replica.steps import CheckpointState, Step
from tests.sim.helpers import any_follower, call, read, send, start_world, wait, wait_for_election, write

FAULT_ID = 1
OUTAGE_MAX_S = 2.0


@contextmanager
def stalled_state(world: World, node: int) -> Iterator[None]:
    """Start a checkpoint that ends only after the block. The node's log is not affected."""
    machine, held = world.machines[node], []

    def hold(step: Step) -> bool:
        if isinstance(step, CheckpointState):
            held.append(step)
        return isinstance(step, CheckpointState)

    machine.intercept = hold  # type: ignore[method-assign]
    machine.run_on_replica(lambda replica, _now: replica.request_checkpoint())
    wait(world, lambda: bool(held))
    yield
    del machine.intercept
    held[0].job()
    machine.run_on_replica(lambda replica, now: replica.on_state_checkpointed(now))


def slow_down(world: World, node: int, *, sync_s: float = 0.4) -> None:
    world.machines[node].disk.slowdowns[FAULT_ID] = sync_s / world.config.log_write_s


def keep_writing(world: World, node: int, *, seconds: float) -> None:
    for _ in range(round(seconds / 0.2)):
        send(world, node, Put(b"load", b""))
        world.run_for(0.2)


def assert_written_soon(world: World, node: int, *, within_s: float = OUTAGE_MAX_S) -> None:
    request = send(world, node, Put(b"k", b"v"))
    assert world.run_until(lambda: bool(request.replies), within_s=within_s)
    assert isinstance(request.reply, PutResponse)


TROUBLES: dict[str, Callable[[World, int], object]] = {
    "none": lambda _world, _node: None,
    "slow disk": slow_down,
    "very slow disk": partial(slow_down, sync_s=1.3),
    "stalled log": partial(slow_down, sync_s=1000.0),
    "little space": lambda world, node: world.machines[node].disk.volume.fill(leave_bytes=0),
    "down": World.crash,
}


@pytest.mark.long
@pytest.mark.parametrize("trouble", TROUBLES)
@pytest.mark.parametrize("priorities", [(1, 1, 1), (3, 2, 1), (3, 1, 0)], ids=str)
def test_leader_hands_over_whatever_else_is_wrong(trouble: str, priorities: tuple[int, ...]) -> None:
    world = start_world(leader_priorities=priorities)
    wait_for_election(world)
    world.run_for(4.0)  # for the priorities to take effect
    leader = wait_for_election(world)
    troubled, healthy = (node for node in world.machine_ids if node != leader)
    TROUBLES[trouble](world, troubled)
    keep_writing(world, healthy, seconds=4.0)
    with stalled_state(world, leader):
        write(world, healthy, b"k", b"decided, but not applied by the leader")
        assert_written_soon(world, healthy)
        keep_writing(world, healthy, seconds=5.0)
        assert world.leader() in ((healthy, troubled) if trouble == "none" else (healthy,))


@pytest.mark.slow
def test_leader_hands_over_as_fast_after_earlier_stalls() -> None:
    world = start_world(leader_priorities=(2, 1, 1))
    for _ in range(4):
        assert world.run_until(lambda: world.leader() == 1, within_s=60.0)
        world.run_for(0.3)
        with stalled_state(world, 1):
            write(world, 2, b"k", b"decided, but not applied by the leader")
            assert_written_soon(world, 2)


def test_stalled_leader_hands_over_to_a_slow_follower_if_there_is_no_better() -> None:
    world = start_world()
    leader = wait_for_election(world)
    followers = [node for node in world.machine_ids if node != leader]
    for node in followers:
        slow_down(world, node)
    keep_writing(world, leader, seconds=4.0)
    with stalled_state(world, leader):
        assert world.run_until(lambda: world.leader() in followers, within_s=4.0)


@pytest.mark.slow
def test_leader_whose_every_sync_stalls_briefly_hands_over() -> None:
    world = start_world()
    leader = wait_for_election(world)
    slow_down(world, leader, sync_s=1.0)
    keep_writing(world, any_follower(world), seconds=10.0)
    assert world.leader() != leader


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("trouble", ["none", "slow disk", "down"])
def test_waiter_is_sent_away_and_blocks_nobody(role: str, trouble: str) -> None:
    world = start_world()
    leader = wait_for_election(world)
    follower, troubled = (node for node in world.machine_ids if node != leader)
    stalled, healthy = (leader, follower) if role == "leader" else (follower, leader)
    TROUBLES[trouble](world, troubled)
    keep_writing(world, healthy, seconds=4.0)
    for lease_id in (1, 2, 3):
        call(world, healthy, LeaseGrantRequest(ID=lease_id, TTL=600))
    holder = call(world, healthy, LockRequest(name=b"lock", lease=1))
    first = send(world, stalled, LockRequest(name=b"lock", lease=2))
    world.run_for(1.0)
    second = send(world, healthy, LockRequest(name=b"lock", lease=3))
    world.run_for(1.0)
    with stalled_state(world, stalled):
        send(world, healthy, UnlockRequest(key=holder.key))
        assert world.run_until(lambda: bool(first.replies and second.replies), within_s=4.0)
        assert isinstance(first.reply, Unknown)
        assert isinstance(second.reply, LockResponse)
        assert call(world, stalled, LeaseKeepAliveRequest(ID=2)).TTL == 600


@pytest.mark.slow
@pytest.mark.parametrize("sync_s", [0.75, 2.0])
def test_checkpoint_on_equally_slow_disks_is_a_stall_only_once_it_is_overdue(sync_s: float) -> None:
    world = start_world(state_checkpoint_chance=0.0)
    leader, follower = wait_for_election(world), any_follower(world)
    for node in world.machine_ids:
        slow_down(world, node, sync_s=sync_s)
    keep_writing(world, leader, seconds=5 * sync_s)
    for node in (follower, leader):
        with stalled_state(world, node):
            keep_writing(world, leader, seconds=3 * sync_s)
            assert world.machines[node].replica.health.status.serves is Serves.EVERYTHING
            assert world.leader() == leader
    with stalled_state(world, leader):
        assert world.run_until(lambda: world.leader() not in (None, leader), within_s=15 * sync_s)


@pytest.mark.slow
def test_disk_that_alone_is_slow_gets_no_more_time_for_a_checkpoint() -> None:
    world = start_world(state_checkpoint_chance=0.0)
    leader, slow = wait_for_election(world), world.machines[any_follower(world)]
    slow_down(world, slow.id, sync_s=2.0)
    keep_writing(world, leader, seconds=5.0)
    with stalled_state(world, slow.id):
        assert world.run_until(lambda: slow.replica.health.status.serves is Serves.WITHOUT_APPLYING, within_s=2.5)


def test_stall_of_every_state_sends_nobody_away() -> None:
    world = start_world()
    leader = wait_for_election(world)
    write(world, leader, b"k", b"v")
    world.run_for(0.5)
    with stalled_state(world, 1), stalled_state(world, 2), stalled_state(world, 3):
        world.run_for(8.0)
        assert world.leader() == leader
        assert [read(world, node, b"k") for node in world.machine_ids] == [b"v"] * 3


def test_node_with_a_stalled_log_serves_until_its_backlog_is_full() -> None:
    world = start_world(backlog_bytes_max=16 << 10)
    leader = wait_for_election(world)
    machine = world.machines[any_follower(world)]
    machine.disk.next_write_stalls_s = 12.0
    write(world, leader, b"k", b"v")
    world.run_for(4.0)
    assert machine.replica.health.status.serves is Serves.EVERYTHING
    for _ in range(20):
        write(world, leader, b"k", bytes(1000))
    assert world.run_until(lambda: machine.replica.health.status.serves is Serves.WITHOUT_APPLYING, within_s=2.0)
    assert world.run_until(lambda: not machine.replica.health.status.impairments, within_s=10.0)
    assert read(world, machine.id, b"k") == bytes(1000)


def test_voter_that_resumes_with_a_stalled_state_does_not_pass_for_healthy() -> None:
    world = start_world()
    leader = wait_for_election(world)
    sick, healthy = (node for node in world.machine_ids if node != leader)
    write(world, leader, b"k", b"v")
    world.run_for(0.5)
    with stalled_state(world, sick):
        world.pause(sick)
        world.run_for(2.0)
        outcomes = world.change_membership(leader, RemoveMember(healthy))
        world.run_for(0.3)
        world.resume(sick)
        wait(world, lambda: bool(outcomes))
        assert outcomes[0] is not None
        assert outcomes[0].refusal is not None


def test_voter_whose_promise_waits_for_its_disk_gives_up_on_a_silent_leader() -> None:
    world = start_world()
    leader = wait_for_election(world)
    sick, successor = (world.machines[node] for node in world.machine_ids if node != leader)
    slow_down(world, sick.id, sync_s=1000.0)
    world.machines[leader].run_on_replica(
        lambda replica, now: replica.transfer_leadership(now, to=successor.acceptor_id)
    )
    wait(world, lambda: sick.status().leader == successor.acceptor_id)
    world.isolate(sick.id)
    assert world.run_until(lambda: sick.status().leader is None, within_s=2.5 * world.config.election_timeout_s)


@pytest.mark.parametrize("nodes", [3, 5])
def test_leader_with_a_stalled_log_is_replaced_by_voters_that_it_cannot_reach(nodes: int) -> None:
    world = start_world(nodes=nodes)
    leader = wait_for_election(world)
    followers = [node for node in world.machine_ids if node != leader]
    write(world, followers[-1], b"k", b"opens the node's retry session")
    for node in followers[: nodes // 2]:
        world.cut(leader, node)
        world.cut(node, leader)
    slow_down(world, leader, sync_s=1000.0)
    assert_written_soon(world, followers[-1], within_s=4.0)
