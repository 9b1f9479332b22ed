"""A directory that is restored from an old copy lets a quorum decide slots twice. Nodes then keep the two apart.

That breaks Agreement by design, so these scenarios switch off the simulator's checkers and assert the outcome.
"""

import copy
from unittest.mock import Mock

import pytest
from kvproto.etcd.rpc_pb2 import RangeResponse
from kvsim import World
from kvsim.checkers.consensus import ConsensusChecker
from kvsim.checkers.state import StateChecker
from kvsim.events import ProcessExited
from kvsim.linearizability.model import Range

from tests.sim.helpers import collect_events, read, send, start_world, wait, wait_for_election, write


@pytest.fixture(autouse=True)
def _without_checkers(monkeypatch: pytest.MonkeyPatch) -> None:
    for checker in (ConsensusChecker, StateChecker):
        for name in vars(checker):
            if name.startswith(("on_", "check_", "compare_")):
                monkeypatch.setattr(checker, name, Mock())


def fork(world: World, *, writes_before: int, writes_after: int, commit_s: float = 1.0) -> tuple[list[int], list[int]]:
    """Write with the middle node and those below it, roll that node back, and write with it and those above it.

    Returns:
        The stopped nodes that have the first writes, and the running ones that have the second.
    """
    middle = len(world.machine_ids) // 2 + 1
    old, new = list(world.machine_ids[: middle - 1]), list(world.machine_ids[middle - 1 :])
    write(world, wait_for_election(world), b"key", b"shared")
    world.run_for(1.0)
    for node in new:
        world.crash(node)
    machine = world.machines[middle]
    log_files, state = machine.disk.files, machine.state_file.connection.serialize()
    log = copy.deepcopy((log_files._disk.meta, log_files._disk.records, log_files._high_water.mark))
    world.restart(middle)
    for _ in range(writes_before):
        write(world, wait_for_election(world), b"key", b"old")
    world.run_for(commit_s)
    for node in (*old, middle):
        world.crash(node)
    log_files._disk.meta, log_files._disk.records, mark = log
    log_files._high_water.write_durably(mark)
    machine.state_file.overwrite(state)
    for node in new:
        world.restart(node)
    for _ in range(writes_after):
        write(world, wait_for_election(world), b"key", b"new")
    world.run_for(1.0)
    return old, new


@pytest.mark.long
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize(
    ("writes_before", "writes_after"), [(9, 1), (3, 3), (1, 9), (1, 90)], ids=["ahead", "level", "behind", "far behind"]
)
def test_node_on_the_other_timeline_stops_with_its_state_intact(nodes: int, writes_before: int, writes_after: int):
    world = start_world(nodes=nodes, log_slots_max=32)
    old, new = fork(world, writes_before=writes_before, writes_after=writes_after)
    exits, reads, states = collect_events(world, ProcessExited), [], {}
    for node in old:
        world.restart(node)
        states[node] = world.machines[node].store.state_hash
        reads.append(send(world, node, Range(b"key")))
    wait(world, lambda: len(exits) == len(old))
    assert sorted(event.node for event in exits) == old
    assert all("has diverged" in event.reason for event in exits)
    assert {node: world.machines[node].state_file.read_progress(world.config.limits)[1] for node in old} == states
    assert [read(world, node, b"key") for node in new] == [b"new"] * len(new)
    assert not any(isinstance(reply, RangeResponse) for request in reads for reply in request.replies)


def test_node_on_the_other_timeline_cannot_become_leader() -> None:
    world = start_world(nodes=3)
    fork(world, writes_before=9, writes_after=1)
    world.crash(3)
    world.restart(1)
    assert not world.run_until(lambda: 1 in world.leaders(), within_s=20.0)
    for node in (1, 2):  # Neither can tell which of them is right.
        assert world.machines[node].process.divergence.is_in_doubt(
            world.machines[node].replica.membership.configuration
        )
    world.restart(3)
    wait(world, lambda: not world.machines[1].is_up)
    assert read(world, 2, b"key") == b"new"


def test_writes_survive_if_the_others_have_decided_nothing() -> None:
    world = start_world(nodes=3)
    _, new = fork(world, writes_before=3, writes_after=0)
    world.restart(1)
    world.run_for(10.0)
    assert [read(world, node, b"key") for node in (1, *new)] == [b"old"] * 3


@pytest.mark.slow
def test_unapplied_votes_in_a_reused_ballot_are_never_served() -> None:
    """Node 1 is killed before it commits its state, so its timeline looks shared until it replays its own votes."""
    stopped = 0
    for seed in range(12):
        world = start_world(seed=seed, nodes=3)
        fork(world, writes_before=1, writes_after=3, commit_s=0.0)
        world.restart(1)
        request = send(world, 1, Range(b"key"))
        world.run_for(5.0)
        assert all(reply.kvs[0].value == b"new" for reply in request.replies if isinstance(reply, RangeResponse))
        assert not world.machines[1].is_up or world.machines[1].store.state_hash == world.machines[2].store.state_hash
        stopped += not world.machines[1].is_up
    assert stopped, "no seed reused the ballot"
