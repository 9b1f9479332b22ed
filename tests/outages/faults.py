"""The faults. Each is a coroutine that keeps its fault on until it is cancelled."""

import asyncio
import shutil
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from random import Random
from typing import Any, Final, NamedTuple

from kvstore.acceptor_log.errors import LogRollbackDetected, StorageError
from kvstore.state.errors import StateUnusable
from tests.outages.checks import LINK_QUEUE_S
from tests.outages.world import FREE_MIN_MIB, World
from tests.virtual.disk import LOG, STATE


class Target:
    """A node that gets a fault."""

    def __init__(self, world: World, node_id: int, rng: Random) -> None:
        self.world, self.node_id, self.rng = world, node_id, rng
        self.cluster, self.network = world.cluster, world.cluster.network
        self.machine = world.cluster.machine(node_id)
        self.directory = world.cluster.node_dir(node_id)

    def say(self, text: str) -> None:
        self.world.history.add(f"{self.machine}: {text}")

    async def keep(self, text: str, fault: AbstractContextManager[object] | None = None) -> None:
        self.say(text)
        with fault or nullcontext():
            await asyncio.Event().wait()

    async def flap(self, text: str, fault: Callable[[], AbstractContextManager[object]]) -> None:
        on_s, off_s = self.rng.choice((0.3, 1.5, 4)), self.rng.choice((0.3, 1.5, 4))
        self.say(f"{text} for {on_s} s, again and again, {off_s} s apart")
        while True:
            with fault():
                await asyncio.sleep(on_s * self.rng.uniform(0.8, 1.2))
            await asyncio.sleep(off_s * self.rng.uniform(0.8, 1.2))

    def give_cause(self, *errors: type[BaseException]) -> None:
        """Allow the node to log errors from now on, and to exit with one of `errors`."""
        self.world.history.has_cause.add(self.machine)
        self.machine.expected_errors += errors

    def pick_files(self) -> tuple[str, ...]:
        return self.rng.choice(((LOG,), (STATE,), (STATE,), (LOG, STATE)))


# Disks


async def stall(target: Target) -> None:
    files = target.pick_files()
    await target.keep(f"syncs of {' and '.join(files)} stall", target.cluster.stalled(target.node_id, *files))


async def stall_repeatedly(target: Target) -> None:
    files = target.pick_files()
    await target.flap(f"syncs of {' and '.join(files)} stall", lambda: target.cluster.stalled(target.node_id, *files))


async def crawl(target: Target) -> None:
    files, sync_s = target.pick_files(), target.rng.choice((0.8, 2, 5))
    await target.keep(f"syncs of {' and '.join(files)} take {sync_s} s", target.machine.disk.slow(sync_s, *files))


async def fill_disk(target: Target) -> None:
    mib = target.rng.choice((0, FREE_MIN_MIB - 1))
    target.give_cause()
    await target.keep(f"{mib} MiB of its disk are left", target.machine.disk.filled(mib << 20))


async def fail_syncs(target: Target) -> None:
    target.give_cause(StorageError, StateUnusable)
    await target.keep("syncs fail", target.machine.disk.failing())


# Processes. `run` starts the nodes that are down when the faults end.


async def crash(target: Target) -> None:
    text, stop = target.rng.choice((("is killed", target.cluster.kill), ("loses power", target.cluster.cut_power)))
    target.say(text)
    await stop(target.node_id)


async def restart_repeatedly(target: Target) -> None:
    is_graceful, up_s = target.rng.random() < 0.4, target.rng.choice((1, 3, 6))
    while target.node_id in target.world.members:
        if is_graceful:
            target.say("is restarted")
            await target.cluster.terminate(target.node_id)
        else:
            await crash(target)
        await asyncio.sleep(target.rng.uniform(0, 2))
        target.cluster.start(target.node_id)
        await asyncio.sleep(up_s * target.rng.uniform(0.5, 1.5))


async def pause(target: Target) -> None:
    await target.keep("is paused", target.machine.paused())


async def pause_repeatedly(target: Target) -> None:
    await target.flap("is paused", target.machine.paused)


# Links


def _pick_links(target: Target) -> tuple[str, list[Any]]:
    peers = target.cluster.links(target.node_id)
    others = [node_id for node_id in target.world.voters if node_id != target.node_id]
    other = target.cluster.machine(target.rng.choice(others or [target.node_id]))
    choices = {
        "its peers": peers,
        "everybody": target.cluster.links(target.node_id, with_clients=True),
        "its peers, outbound": [link for link in peers if link[0] is target.machine],
        "its peers, inbound": [link for link in peers if link[1] is target.machine],
        other.name: [link for link in peers if other in link],
    }
    return target.rng.choice(list(choices.items()))


async def cut_off(target: Target) -> None:
    whom, links = _pick_links(target)
    await target.keep(f"is cut off from {whom}", target.network.cut(links))


async def cut_off_repeatedly(target: Target) -> None:
    whom, links = _pick_links(target)
    await target.flap(f"is cut off from {whom}", lambda: target.network.cut(links))


async def delay_links(target: Target) -> None:
    delay_s = target.rng.choice((0.2, 0.6, 2))
    await _slow_links(target, f"take {delay_s} s each way", spares_leader=delay_s > 0.2, delay_s=delay_s)


async def narrow_links(target: Target) -> None:
    rate = target.rng.choice((20_000, 200_000))
    await _slow_links(target, f"carry {rate} bytes a second", spares_leader=rate < 200_000, bytes_per_s=rate)


async def _slow_links(target: Target, text: str, *, spares_leader: bool, **slowdown: float) -> None:
    """Links too slow for the workload must spare a leader, because it stays until an operator moves it."""
    target.say(f"its peer links {text}{', except while it leads' if spares_leader else ''}")
    while True:
        is_spared = spares_leader and target.world.leader == target.node_id
        with target.network.slowed([] if is_spared else target.cluster.links(target.node_id), **slowdown):
            await asyncio.sleep(0.1)


# Damage to the files of a node that is down. It must repair itself, except that a lost disk needs `--replace`.


async def damage(target: Target) -> None:
    cluster, rng, directory = target.cluster, target.rng, target.directory
    await rng.choice((cluster.kill, cluster.terminate))(target.node_id)
    target.give_cause(StateUnusable, LogRollbackDetected)
    target.world.workload.forget_served(target.node_id)
    target.machine.disk.available_bytes = 16 << 30  # for a snapshot
    database, kind = rng.choice((LOG, STATE)), rng.choice(("flip", "flip", "delete", "delete WAL", "replace"))
    if kind == "replace":
        target.say("is stopped, and replaced with an empty disk")
        shutil.rmtree(directory)
        cluster.join(target.node_id, replace=True)
        return
    if kind == "flip":
        target.say(f"is stopped, and restarted with flipped bits in {database}")
        with (directory / database).open("r+b") as file:
            size = file.seek(0, 2)
            for offset in (rng.randrange(size) for _ in range(20)):
                file.seek(offset)
                flipped = file.read(1)[0] ^ 1 << rng.randrange(8)
                file.seek(offset)
                file.write(bytes([flipped]))
    else:
        pattern = f"{database}*" if kind == "delete" else f"{database}-wal"
        target.say(f"is stopped, and restarted without {pattern}")
        for path in list(directory.glob(pattern)):
            path.unlink()
    cluster.start(target.node_id)


# What a healthy node must put up with


async def slow_disk(target: Target) -> None:
    sync_s = target.rng.choice((0.02, 0.1, 0.4, 0.4))
    await target.keep(f"syncs take {sync_s} s", target.machine.disk.slow(sync_s))


async def distance(target: Target) -> None:
    slowed = target.network.slowed(target.cluster.links(target.node_id), delay_s=0.04)
    await target.keep("its peer links take 0.04 s each way", slowed)


async def break_connections(target: Target) -> None:
    how = target.rng.choice(("reset", "silence"))
    target.say(f"some of its connections are {'reset' if how == 'reset' else 'silently dropped'}")
    for end in target.network.connections(target.machine):
        if target.rng.random() < 0.5:
            getattr(end, how)()


async def step_clock(target: Target) -> None:
    target.machine.wall_offset_s = target.rng.choice((-86400, -30, 30, 86400))
    target.say(f"its wall clock is off by {target.machine.wall_offset_s} s")


class Fault(NamedTuple):
    """A kind of fault, and how often it is picked.

    Attributes:
        is_steady: The cluster can tell at any time that the node is sick, and so must not come to depend on it.
        restarts: It stops or starts the node, which only one fault at a time can do.
        extra_s: How much longer than other faults it may hold up a call.
    """

    inject: Callable[[Target], Coroutine[Any, Any, None]]
    weight: float = 1
    is_steady: bool = False
    restarts: bool = False
    extra_s: float = 0.0


SICKNESSES: Final = (
    Fault(stall, 6, is_steady=True),
    Fault(stall_repeatedly, 2),
    Fault(crawl, 2),
    Fault(fill_disk, 2, is_steady=True),
    Fault(fail_syncs, 0.5),
    Fault(crash, is_steady=True, restarts=True),
    Fault(restart_repeatedly, 2, restarts=True),
    Fault(pause, is_steady=True),
    Fault(pause_repeatedly),
    Fault(cut_off, 3),
    Fault(cut_off_repeatedly, 2),
    Fault(delay_links, extra_s=LINK_QUEUE_S),
    Fault(narrow_links, extra_s=LINK_QUEUE_S),
)
"""Any number of nodes may have these, but progress is required only while they are a minority of the voters."""

DAMAGE: Final = Fault(damage, 3, restarts=True)
"""Only a minority may have this."""

NUISANCES: Final = (
    Fault(slow_disk, 4),
    Fault(distance),
    Fault(break_connections),
    Fault(step_clock),
)
"""A node that has these still counts as healthy."""
