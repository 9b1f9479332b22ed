"""Snapshot transfers and joins in a simulated cluster, which runs the production code for both."""

from collections.abc import Iterable

import pytest
from kvproto.etcd.rpc_pb2 import PutResponse
from kvsim import World
from kvsim.engine.disk import FREE_MIN_BYTES
from kvsim.engine.machine import Machine, ProcessState
from kvsim.engine.network import LinkFault
from kvsim.events import SnapshotInstalled
from kvsim.linearizability.model import Delete

from kvstore.peers.snapshot.install import MARGIN_BYTES
from kvstore.replica.membership.changes import RemoveMember
from kvstore.replica.replica import Replica
from kvstore.replica.storage.quota import Pressure
from tests.sim.helpers import (
    any_follower,
    call,
    collect_events,
    read,
    start_world,
    wait,
    wait_for_election,
    wait_until_caught_up,
    write,
)
from tests.sim.membership import (
    admit,
    empty_node,
    put_key,
    request_change,
    voter_ids,
    wait_for_exit,
    world_with_spares,
)

KEYS = 150  # several frames of a simulated snapshot, and several times the slots that a log retains
FEW_KEYS = 50  # still more than the slots that a log retains
SLOW_LINK = 1  # the id of a fault


def write_keys(world: World, value: bytes, numbers: Iterable[int] = range(KEYS)) -> None:
    leader = world.leader()
    for number in numbers:
        assert isinstance(write(world, leader, b"%d" % number, value), PutResponse)


def start_with_lagging_follower(**settings: object) -> tuple[World, int]:
    """Return a cluster and a stopped follower that needs a snapshot."""
    world = start_world(log_slots_max=32, cached_slots_max=8, **settings)
    wait_for_election(world)
    write_keys(world, b"first", range(5))
    wait_until_caught_up(world)
    lagging = any_follower(world)
    world.machines[lagging].replica.commit_state()
    world.crash(lagging)
    write_keys(world, b"old")
    return world, lagging


def begin_slow_transfer(world: World, lagging: int, *, delay_s: float = 0.3) -> int:
    """Restart `lagging` behind slow links, and return the sender once it has begun."""
    for peer in world.up_nodes:
        world.network.add_fault(SLOW_LINK, peer, lagging, LinkFault(delay_s=delay_s))
    world.restart(lagging)
    wait(world, lambda: transfers(world) == 1)
    world.run_for(0.01)
    return next(n for n, machine in world.machines.items() if machine.snapshots_sent)


def leave_available(machine: Machine, size_bytes: int) -> None:
    volume = machine.disk.volume
    volume.fill(leave_bytes=size_bytes - volume.usage().reserve_bytes)


def transfers(world: World) -> int:
    return sum(machine.snapshots_sent for machine in world.machines.values())


def installs(world: World) -> int:
    return world.trace.counts["SnapshotInstalled"]


def check_caught_up(world: World, node: int, value: bytes) -> None:
    wait_until_caught_up(world)
    assert read(world, node, b"0", serializable=True) == value
    world.check_histories()


@pytest.mark.slow
def test_node_that_loses_its_state_gets_a_fresh_snapshot() -> None:
    """The only live peer sent it a snapshot a moment ago, which its own log has since left behind."""
    world, lagging = start_with_lagging_follower()
    other = next(n for n in world.up_nodes if n != world.leader())
    world.crash(other)
    world.restart(lagging)
    wait(world, lambda: installs(world) == 1)
    wait_for_election(world)
    write_keys(world, b"new")
    world.crash(lagging)
    world.machines[lagging].lose_state()
    world.restart(lagging)
    wait(world, lambda: world.machines[lagging].is_up)
    assert (installs(world), transfers(world)) == (2, 2)
    assert world.machines[lagging].store.installed_snapshot_end > KEYS
    wait_for_election(world)
    write_keys(world, b"again", [0])


@pytest.mark.slow
def test_snapshot_that_ends_before_the_log_starts_is_not_installed() -> None:
    world, behind = start_with_lagging_follower()
    victim = next(n for n in world.up_nodes if n != world.leader())
    leader = world.leader()
    world.crash(victim)
    world.machines[victim].lose_state()
    world.isolate(leader)
    world.restart(behind)
    world.restart(victim)
    wait(world, lambda: world.machines[behind].snapshots_sent > 1)
    assert not installs(world)
    world.heal()
    check_caught_up(world, victim, b"old")


@pytest.mark.slow
@pytest.mark.parametrize("head_start_s", [0.0, 0.4, 0.8])
def test_follower_that_catches_up_from_a_log_during_a_download_keeps_its_own(head_start_s: float) -> None:
    world = start_world(log_slots_max=32, cached_slots_max=8)
    leader = wait_for_election(world)
    lagging, with_long_log = (n for n in world.machine_ids if n != leader)
    world.machines[with_long_log].replica.log_retention.pin("test", 0, extra_bytes_max=1 << 20)
    world.crash(lagging)
    write_keys(world, b"old")
    world.partition([lagging], [with_long_log])
    assert begin_slow_transfer(world, lagging) == leader
    world.run_for(head_start_s)
    machine = world.machines[lagging]
    machine.replica.log_retention.pin("test", 0, extra_bytes_max=1 << 20)
    world.heal()
    wait_until_caught_up(world)
    write_keys(world, b"new", [0])
    world.run_for(world.config.recovery_timeout_s)  # long enough for the download to end
    assert (installs(world), machine.disk.files.first_slot) == (0, 0)
    check_caught_up(world, lagging, b"new")


@pytest.mark.slow
def test_snapshot_is_not_installed_over_slots_that_were_decided_just_before(monkeypatch: pytest.MonkeyPatch) -> None:
    world, lagging = start_with_lagging_follower()
    begin_slow_transfer(world, lagging, delay_s=0.1)
    with monkeypatch.context() as patch:
        patch.setattr(Replica, "has_unapplied_slots", True)
        world.run_for(3.0)
    assert not installs(world)
    check_caught_up(world, lagging, b"old")


@pytest.mark.slow
def test_compaction_during_a_transfer_does_not_disturb_it() -> None:
    world, lagging = start_with_lagging_follower(compaction_retention_s=0.05)
    sender = world.machines[begin_slow_transfer(world, lagging)].store
    revision, end, installed = sender.revision, sender.applied_end, collect_events(world, SnapshotInstalled)
    write_keys(world, b"new")
    wait(world, lambda: sender.compacted_revision > revision + KEYS // 2)
    check_caught_up(world, lagging, b"new")
    assert installed[0].end <= end
    wait(world, lambda: not sender.collect_garbage(rows_max=1))


@pytest.mark.slow
def test_sender_without_room_deletes_compacted_history_despite_a_transfer() -> None:
    world, lagging = start_with_lagging_follower(compaction_retention_s=0.05)
    for machine_id in world.up_nodes:
        leave_available(world.machines[machine_id], FREE_MIN_BYTES + 4096)
    sender = world.machines[begin_slow_transfer(world, lagging, delay_s=1.0)].store
    for machine_id in world.up_nodes:
        world.machines[machine_id].disk.volume.clear()
    wait(world, lambda: not sender.alarms.all())
    version = sender.history_version
    write_keys(world, b"new" * 100)
    world.run_for(0.2)
    assert sender.history_version > version
    assert not installs(world)
    world.network.clear_fault(SLOW_LINK)
    check_caught_up(world, lagging, b"new" * 100)


@pytest.mark.slow
def test_stalled_receiver_stops_holding_the_senders_history_and_log() -> None:
    world, lagging = start_with_lagging_follower(compaction_retention_s=0.05)
    sender = world.machines[begin_slow_transfer(world, lagging)]
    end, version = sender.store.applied_end, sender.store.history_version
    world.pause(lagging)
    write_keys(world, b"new")
    assert sender.disk.files.first_slot <= end
    world.run_for(31)
    write_keys(world, b"new", [0])
    assert sender.store.history_version > version
    assert sender.disk.files.first_slot > end


@pytest.mark.long
def test_transfer_that_the_log_outruns_continues_with_a_newer_snapshot() -> None:
    world, lagging = start_with_lagging_follower()
    sender = world.machines[begin_slow_transfer(world, lagging, delay_s=2.0)]
    end, installed = sender.store.applied_end, collect_events(world, SnapshotInstalled)
    while sender.disk.files.first_slot <= end:  # even a pinned log has a limit
        write_keys(world, b"new", [0])
    world.network.clear_fault(SLOW_LINK)
    check_caught_up(world, lagging, b"new")
    assert installed[0].end > end


@pytest.mark.slow
def test_transfer_finishes_on_a_link_that_keeps_breaking() -> None:
    world, lagging = start_with_lagging_follower()
    begin_slow_transfer(world, lagging, delay_s=0.1)
    for _ in range(20):
        world.run_for(0.45)  # time for the tables and one or two frames of history
        world.isolate(lagging)
        world.run_for(0.11)
        world.heal()
        if installs(world):
            break
    assert installs(world) == 1
    assert transfers(world) > 1
    check_caught_up(world, lagging, b"old")


@pytest.mark.long
@pytest.mark.parametrize("has_state", [True, False])
@pytest.mark.parametrize("fills_up_later", [True, False])
def test_node_without_room_says_so_and_waits_for_room(has_state: bool, fills_up_later: bool) -> None:
    world, lagging = start_with_lagging_follower()
    machine = world.machines[lagging]
    if not has_state:
        world.join(lagging, replace=True)
        world.crash(lagging)
    if not fills_up_later:
        leave_available(machine, MARGIN_BYTES)
    begin_slow_transfer(world, lagging, delay_s=0.1)
    world.run_for(0.3)
    leave_available(machine, MARGIN_BYTES)
    world.run_for(20)
    assert "no room for a snapshot of" in machine.snapshot_problem
    assert has_state or ".damaged" in machine.snapshot_problem, "a repair may have kept the old database"
    assert (installs(world), transfers(world)) == (0, 1)
    machine.disk.volume.clear()
    wait(world, lambda: installs(world) == 1)
    assert machine.snapshot_problem is None
    wait(world, lambda: not world.unfinished_membership_changes())
    check_caught_up(world, lagging, b"old")


@pytest.mark.slow
@pytest.mark.parametrize("leader_dies_after_s", [0, 1, 5])
def test_follower_with_room_for_one_database_keeps_its_state_and_votes(leader_dies_after_s: float) -> None:
    world = start_world(log_slots_max=32, cached_slots_max=4096)  # the latter also limits how far ahead a node votes
    leader = wait_for_election(world)
    lagging, third = (n for n in world.machine_ids if n != leader)
    machine = world.machines[lagging]
    old_value = bytes(15_000)
    write_keys(world, old_value, range(FEW_KEYS))
    machine.replica.commit_state()
    state_bytes = machine.store.size_bytes()
    world.crash(lagging)
    write_keys(world, b"new", range(FEW_KEYS))
    snapshot_bytes = world.machines[leader].store.size_bytes()
    leave_available(machine, MARGIN_BYTES + snapshot_bytes - state_bytes // 2)
    begin_slow_transfer(world, lagging, delay_s=0.1)

    world.run_for(leader_dies_after_s)
    world.crash(leader)
    wait(world, lambda: world.leader() == third)
    assert call(world, third, Delete(b"1")).deleted == 1  # a put could meet the NOSPACE alarm
    assert machine.store.get(b"0").value == old_value
    wait(world, lambda: machine.snapshot_problem)
    assert "kv-admin rebuild" in machine.snapshot_problem

    machine.disk.volume.clear()
    world.restart(leader)
    check_caught_up(world, lagging, b"new")


@pytest.mark.slow
def test_rebuild_is_not_advised_if_it_would_free_too_little() -> None:
    world = start_world(log_slots_max=32, cached_slots_max=8)
    leader = wait_for_election(world)
    lagging = next(n for n in world.machine_ids if n != leader)
    machine = world.machines[lagging]
    world.crash(lagging)
    write_keys(world, bytes(15_000), range(FEW_KEYS))
    leave_available(machine, MARGIN_BYTES + 10_000)
    world.restart(lagging)
    wait(world, lambda: machine.snapshot_problem)
    assert "kv-admin rebuild" not in machine.snapshot_problem


@pytest.mark.slow
def test_snapshot_starts_only_once_garbage_leaves_room_for_the_writes_during_it() -> None:
    world = start_world(log_slots_max=32, cached_slots_max=8, quota_bytes=500_000)
    leader = wait_for_election(world)
    lagging, third = (n for n in world.machine_ids if n != leader)
    world.crash(lagging)
    world.partition([lagging], [third])
    sender = world.machines[leader].replica
    with sender.store.pin(1):
        write_keys(world, bytes(10_000), [0] * 70)
        assert sender.quota.pressure() is Pressure.SAVE_ROOM
        world.restart(lagging)
        world.run_for(2)
        assert not installs(world)
    check_caught_up(world, lagging, bytes(10_000))


@pytest.mark.parametrize("learns_from", ["--join", "a member that dials it"])
def test_joiner_finishes_after_every_member_that_it_knew_was_replaced(learns_from: str) -> None:
    world = world_with_spares(1)
    put_key(world)
    joiner = empty_node(world, 2)
    admit(world, joiner, is_learner=True)
    admit(world, empty_node(world, 3))
    world.machines[3].start()
    wait(world, lambda: voter_ids(world) == [1, 3])
    request_change(world, RemoveMember(1), via=3)
    wait_for_exit(world, 1)
    if learns_from == "--join":
        joiner.set_join_flag(3)
        world.machines[3].process.peer_machines.clear()  # as if the joiner had moved to another address
    joiner.start()
    wait(world, lambda: joiner.state is ProcessState.RUNNING)
    assert joiner.store.get(b"key").value == b"value"
