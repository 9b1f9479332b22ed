"""Disks that lie: what production code makes of them when a process starts, told by hand (L11)."""

from collections.abc import Callable
from functools import partial
from random import Random

import pytest

from kvstore.paxos.types import NodeId
from kvstore.sim import Event, World
from kvstore.sim.engine.disk import LogFiles
from kvstore.sim.engine.events import CommitLost, CommitPersisted, LogReset
from tests.sim.stories import elect, read, start_world, write

Strike = Callable[[LogFiles, Random], bool]

DAMAGES: dict[str, tuple[Strike, str]] = {
    "a lost file": (LogFiles.lose_file, "failed verification"),
    "a flipped bit": (LogFiles.flip_bit, "this node must not vote"),
    "a lost tail": (LogFiles.lose_tail, "records were lost"),
    "a false sync": (LogFiles.lose_synced, "this node must not vote"),
    "an old log": (LogFiles.roll_back_log, "failed verification"),
}


def busy(world: World) -> tuple[NodeId, NodeId]:
    """A leader, and a follower that has started twice; both have voted for much in each of its lives."""
    leader = elect(world)
    follower = next(n for n in world.node_ids if n != leader)
    for life in range(3):
        if life:
            world.crash(follower)
            world.restart(follower)
        for number in range(80):
            write(world, leader, b"k", b"%d" % number)
        assert world.run_until(lambda: world.caught_up(world.node_ids), within_s=world.config.liveness_bound_s)
    return leader, follower


def listen(world: World, *kinds: type[Event]) -> list[Event]:
    heard: list[Event] = []
    world.trace.subscribe(lambda event: heard.append(event) if isinstance(event, kinds) else None)
    return heard


def heals(world: World, node_id: NodeId) -> None:
    """It votes again by itself, and its vote is one that counts."""
    assert world.run_until(lambda: not world.consensus.recovery.recovering, within_s=world.config.liveness_bound_s)
    world.crash(next(n for n in world.node_ids if n not in (node_id, world.leader())))
    write(world, node_id, b"k", b"after")
    assert read(world, node_id, b"k") == b"after"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 5))
@pytest.mark.parametrize("name", DAMAGES)
def test_who_finds_a_damaged_log_begins_another_one_and_heals(name: str, seed: int) -> None:
    """Wherever it strikes. The judge knows of the damage, and would not let the node vote before it is told all."""
    strike, why = DAMAGES[name]
    world = start_world(seed=seed)
    _, hurt = busy(world)
    begun = listen(world, LogReset)
    world.crash(hurt)
    assert world.processes[hurt].disk.corrupt(strike, Random(seed))
    assert world.consensus.recovery.recovering == (hurt,)
    world.restart(hurt)
    (event,) = begun
    assert isinstance(event, LogReset)
    assert (event.node, why in event.reason) == (hurt, True), event.reason
    heals(world, hurt)


def test_a_tail_that_nobody_was_told_of_is_no_damage() -> None:
    """Killed in the middle of a write: it is in the log whole or not at all, and the node votes on."""
    fates = {"kept": 0, "lost": 0}
    for seed in range(1, 13):
        world = start_world(seed=seed, commit_s=0.01)
        leader = elect(world)
        heard = listen(world, CommitLost, CommitPersisted, LogReset)
        begun = world.trace.counts["CommitStarted"]
        world.reconfigure(leader, voters=world.node_ids)
        assert world.run_until(lambda: world.trace.counts["CommitStarted"] > begun, within_s=1.0)  # noqa: B023
        world.crash(leader, power_lost=True)
        (fate,) = heard
        fates["kept" if isinstance(fate, CommitPersisted) else "lost"] += 1
        world.restart(leader)
        assert heard == [fate]
        assert world.run_until(lambda: world.caught_up(world.node_ids), within_s=world.config.liveness_bound_s)  # noqa: B023
    assert min(fates.values()) > 0


def test_what_reached_the_disk_before_an_earlier_write_is_lost_with_it() -> None:
    """Several are under way, and the disk takes them in any order: the log ends before the first that is torn."""
    lost_whole = 0
    for seed in range(1, 13):
        world = start_world(seed=seed, inline_commits=False)
        leader = elect(world)
        follower = next(n for n in world.node_ids if n != leader)
        world.processes[follower].disk.slowdowns[1] = 1e6
        for number in range(8):
            write(world, leader, b"k", b"%d" % number)
        heard = listen(world, CommitLost, CommitPersisted)
        world.crash(follower, power_lost=True)
        world.processes[follower].disk.slowdowns.clear()
        fates = [isinstance(event, CommitPersisted) for event in heard]
        assert len(fates) >= 8
        assert fates == sorted(fates, reverse=True), "nothing stays behind a gap"
        lost_whole += sum(isinstance(event, CommitLost) and event.reached_disk for event in heard)
        world.restart(follower)
        assert world.run_until(lambda: world.caught_up(world.node_ids), within_s=world.config.liveness_bound_s)  # noqa: B023
    assert lost_whole > 0


def test_an_old_copy_of_log_and_witness_is_refused_by_the_others() -> None:
    """It looks right from inside. The first node that it introduces itself to remembers more."""
    world = start_world()
    _, hurt = busy(world)
    begun = listen(world, LogReset)
    seen = min(world.processes[n].disk.peer_sequence(hurt) for n in world.node_ids if n != hurt)
    world.crash(hurt)
    assert world.processes[hurt].disk.corrupt(partial(LogFiles.roll_back_directory, peer_sequence=seen), Random(1))
    world.restart(hurt)
    assert begun == []
    assert world.run_until(lambda: bool(begun), within_s=1.0)
    (event,) = begun
    assert isinstance(event, LogReset)
    assert event.reason.startswith("the acceptor log was rolled back to an old copy: node")
    heals(world, hurt)
