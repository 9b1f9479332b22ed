"""How a process comes to life: from what its disk holds, the production objects, as the server assembles them."""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from kvproto.command_pb2 import CommandBatch

from kvstore.bootstrap import recover_replica
from kvstore.mvcc.limits import Limits
from kvstore.mvcc.results import Result
from kvstore.paxos.config import PaxosConfig
from kvstore.paxos.durable import DurableState
from kvstore.paxos.effects import Effects
from kvstore.paxos.types import Configuration, ReadId
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.replica import Replica
from kvstore.storage.memory_log import MemoryAcceptorLog
from kvstore.testing.sim.disk import SimulatedDisk
from kvstore.testing.sim.state_file import StateFile
from kvstore.testing.sim.watched import WatchedPaxos, WatchedStore

__all__ = ["Booted", "Ears", "ProcessSettings", "boot"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessSettings:
    """What all processes of a run share; the node's ids are filled in."""

    paxos: PaxosConfig
    replica: ReplicaConfig
    limits: Limits
    inline_commits: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Ears:
    """Who hears of what the production objects do; ``within_turn`` may raise, and the process dies there."""

    within_turn: Callable[[], None]
    on_apply: Callable[[int, CommandBatch | None, list[Result]], None]
    on_turn: Callable[[int, bytes], None]
    on_commit: Callable[[int, bytes], None]
    on_confirm: Callable[[ReadId], None]
    on_effects: Callable[[Effects], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Booted:
    log: MemoryAcceptorLog
    store: WatchedStore
    paxos: WatchedPaxos
    replica: Replica
    recovered: DurableState


def boot(
    *,
    settings: ProcessSettings,
    first: Configuration,
    disk: SimulatedDisk,
    state_file: StateFile,
    ears: Ears,
    rng: Random,
    now: float,
) -> Booted:
    log = disk.open()
    store = WatchedStore(
        state_file,
        settings.limits,
        within_turn=ears.within_turn,
        on_apply=ears.on_apply,
        on_turn=ears.on_turn,
        on_commit=ears.on_commit,
    )
    built: list[tuple[WatchedPaxos, DurableState]] = []

    def make_paxos(config: PaxosConfig, durable: DurableState, *, rng: Random, now: float) -> WatchedPaxos:
        paxos = WatchedPaxos(config, durable, rng=rng, now=now, on_confirm=ears.on_confirm, on_effects=ears.on_effects)
        built.append((paxos, durable))
        return paxos

    replica = recover_replica(
        log,
        store,
        paxos_config=settings.paxos,
        replica_config=settings.replica,
        rng=rng,
        now=now,
        initial=first,
        make_paxos=make_paxos,
    )
    ((paxos, recovered),) = built
    return Booted(log=log, store=store, paxos=paxos, replica=replica, recovered=recovered)
