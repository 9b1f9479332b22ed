"""Detection of and recovery from acceptor log corruption on the simulated disk.

A node that finds its log corrupt *resets* (discards) it, and rejoins the cluster as its own replacement.
"""

import sys
from collections.abc import Callable
from functools import partial
from random import Random

import pytest
from kvsim import World
from kvsim.engine.log_files import LogFiles
from kvsim.events import LogReset

from kvstore.paxos import Ballot, Transfer
from tests.sim.helpers import (
    any_follower,
    collect_events,
    read,
    start_world,
    wait,
    wait_for_election,
    wait_until_caught_up,
    write,
)

Corruptor = Callable[[LogFiles, Random], bool]

# Each way to corrupt a log, and a part of the reason that the node must report.
CORRUPTIONS: dict[str, tuple[Corruptor, str]] = {
    "lost file": (LogFiles.lose_file, "failed verification"),
    "bit flip": (LogFiles.flip_bit, "this node must not vote"),
    "truncated log": (LogFiles.lose_tail, "records were lost"),
    "lost write": (LogFiles.lose_synced_records, "this node must not vote"),
    "log rollback": (LogFiles.roll_back_log, "failed verification"),
}


def follower_with_history(world: World) -> int:
    """Return a follower that has voted between restarts.

    The simulated disk copies the log at each start, so there are then old copies to roll back to.
    """
    leader = wait_for_election(world)
    follower = any_follower(world)
    for restarts in range(3):
        if restarts:
            world.crash(follower)
            world.restart(follower)
        for number in range(80):
            write(world, leader, b"k", b"%d" % number)
        wait_until_caught_up(world)
    return follower


def assert_recovers(world: World, node_id: int) -> None:
    """Wait until the node has rejoined, then crash another node so that this node's vote is needed."""
    wait(world, lambda: not world.unfinished_membership_changes())
    world.crash(next(n for n in world.machine_ids if n not in (node_id, world.leader())))
    write(world, node_id, b"k", b"after")
    assert read(world, node_id, b"k") == b"after"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 5))
@pytest.mark.parametrize("name", CORRUPTIONS)
def test_corrupt_log_is_reset_and_node_recovers(name: str, seed: int) -> None:
    corruptor, reason = CORRUPTIONS[name]
    world = start_world(seed=seed)
    follower = follower_with_history(world)
    resets = collect_events(world, LogReset)
    world.crash(follower)
    assert world.machines[follower].disk.corrupt(corruptor, Random(seed))
    assert world.consensus_checker.acceptor_log_checker.acceptors_with_lost_log == {follower}
    world.restart(follower)
    (event,) = resets
    assert isinstance(event, LogReset)
    assert event.node == follower
    assert reason in event.reason
    assert_recovers(world, follower)


@pytest.mark.slow
def test_peers_detect_directory_rollback() -> None:
    """An old copy of the whole directory looks intact, but peers remember a higher log record number (`sequence`)."""
    world = start_world()
    follower = follower_with_history(world)
    resets = collect_events(world, LogReset)
    sequence = min(
        world.machines[n].disk.files.last_record_number_reported_by(follower)
        for n in world.machine_ids
        if n != follower
    )
    world.crash(follower)
    assert world.machines[follower].disk.corrupt(
        partial(LogFiles.roll_back_directory, last_record_known_to_peers=sequence), Random(1)
    )
    world.restart(follower)
    assert resets == []
    assert world.run_until(lambda: bool(resets), within_s=1.0)
    (event,) = resets
    assert isinstance(event, LogReset)
    assert event.reason.startswith("the acceptor log was rolled back to an old copy: node")
    assert_recovers(world, follower)


@pytest.mark.slow
def test_new_records_do_not_hide_a_directory_rollback() -> None:
    world = start_world()
    follower = follower_with_history(world)
    machine = world.machines[follower]
    resets = collect_events(world, LogReset)
    peers = [n for n in world.machine_ids if n != follower]
    known = [world.machines[peer].disk.files.last_record_number_reported_by(follower) for peer in peers]
    world.crash(follower)
    for peer in peers:  # they forget the node's incarnation, which would reveal the rollback too
        world.crash(peer)
        world.restart(peer)
    assert machine.disk.corrupt(partial(LogFiles.roll_back_directory, last_record_known_to_peers=min(known)), Random(1))
    world.isolate(follower)
    world.restart(follower)
    transfer = Transfer(Ballot(sys.maxsize, follower))  # makes the node campaign, and thus log a promise
    for _ in range(max(known) + 1):
        machine.run_on_replica(lambda replica, now: replica.receive(follower, transfer, now))
        world.run_for(3 * world.config.election_timeout_s)  # lets the campaign fail
    assert (machine.process.log.sequence > max(known), resets) == (True, [])
    world.heal()
    assert world.run_until(lambda: bool(resets), within_s=1.0)
    assert_recovers(world, follower)


@pytest.mark.slow
@pytest.mark.parametrize("catches_up", [False, True])
def test_machine_that_is_reverted_with_its_memory_is_rejected(catches_up: bool) -> None:
    """A restart from the old log stands in for the revert. The process gets back its earlier start id."""
    world = start_world()
    leader = wait_for_election(world)
    follower = any_follower(world)
    machine = world.machines[follower]
    peers = [n for n in world.machine_ids if n != follower]
    resets = collect_events(world, LogReset)
    world.crash(follower)
    world.restart(follower)  # the simulated disk copies the log at each start
    start_id = machine.process.handshaker.start_id
    for number in range(40):
        write(world, leader, b"k", b"%d" % number)
    for peer in peers:  # a new connection tells the peer the current log sequence
        world.network.break_connection(follower, peer, detected_after_s=0.0)
    world.network.reconnect()
    wait_until_caught_up(world)
    known = min(world.machines[peer].process.log.peer_log_sequence(follower) for peer in peers)

    world.crash(follower)
    assert machine.disk.corrupt(partial(LogFiles.roll_back_directory, last_record_known_to_peers=known), Random(0))
    world.isolate(follower)
    world.restart(follower)
    machine.process.handshaker.start_id = start_id
    transfer = Transfer(Ballot(sys.maxsize, follower))  # makes the node campaign, and thus log a promise
    while catches_up and machine.process.log.sequence <= known:
        machine.run_on_replica(lambda replica, now: replica.receive(follower, transfer, now))
        world.run_for(3 * world.config.election_timeout_s)
    world.heal()
    assert world.run_until(lambda: bool(resets), within_s=1.0)
    assert "log sequence" in resets[0].reason
    assert_recovers(world, follower)
