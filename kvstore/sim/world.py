"""A cluster in a box: nodes, network, disks, clients and judges on one virtual clock, all from one seed.

Nothing goes wrong in it by itself. A story steers it by hand (``crash``, ``cut``, ``heal``, ``run_until``); the
simulation lays a plan of faults over it (``kvstore.sim.simulation``). Either way every step is judged, and a
broken law raises ``LawBroken``.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from random import Random
from typing import Final

from kvstore.paxos.effects import Role
from kvstore.paxos.types import Configuration, NodeId, PaxosConfig
from kvstore.replica.config import APPLY_WORK_MAX, ReplicaConfig
from kvstore.replica.maintenance import HistoryRetention
from kvstore.sim.checkers.consensus import ConsensusChecker
from kvstore.sim.checkers.invariants import CheckFailed, InvariantTracker, InvariantViolation
from kvstore.sim.checkers.leases import LockChecker
from kvstore.sim.checkers.post_run import PostRunChecker
from kvstore.sim.checkers.state import StateChecker
from kvstore.sim.engine.disk import SimulatedDisk
from kvstore.sim.engine.events import Trace
from kvstore.sim.engine.network import LinkFault, Network
from kvstore.sim.engine.node import ProcessSettings
from kvstore.sim.engine.process import Process, ProcessState
from kvstore.sim.engine.scheduler import Scheduler, vary_clock_rate
from kvstore.sim.engine.state_file import StateFile
from kvstore.sim.linearizability.history import History, Recorder
from kvstore.sim.workloads.clients import Client, ClientLink, SerializableRead
from kvstore.sim.workloads.watchers import Watcher
from kvstore.state.validation import Limits

__all__ = ["World", "WorldConfig"]

_MANUAL_FAULT: Final = 0
"""The number under which weather made by hand is kept; faults of a plan count from 1."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorldConfig:
    """Times in seconds of virtual time. ``latency_s`` and ``commit_s`` are means."""

    nodes: int = 3
    voters: int | None = None
    """How many of the nodes, the first ones, form the cluster; None: all. The others run and belong to nothing yet."""
    heartbeat_s: float = 0.1
    election_timeout_s: float = 1.0
    alpha: int = 64
    inflight_slots_max: int = 16
    page_entries_max: int = 256
    cached_slots_max: int = 64
    pending_max: int = 16384
    batch_entries_max: int = 512
    apply_work_max: int = APPLY_WORK_MAX
    backlog_bytes_max: int = 32 << 20
    latency_s: float = 0.001
    commit_s: float = 0.001
    inline_commits: bool = True
    lease_ms: int = 0
    """How long a read lease lasts; 0: reads ask a quorum."""
    clock_drift: float = 0.0
    """By what share two clocks' rates may differ: each wanders within half of it. 0: all are right."""
    clock_drift_max: float = 0.1
    """What the nodes allow for."""
    checkpoint_chance: float = 0.05
    log_slots_max: int = 1_000_000
    """How many decided slots a log keeps."""
    session_ttl_s: float = 600.0
    history_s: float | None = None
    """How long the past can be read; None: for ever."""
    limits: Limits = field(default_factory=Limits)

    @property
    def liveness_bound_s(self) -> float:
        """Four election timeouts, each counted as the longest randomized one, by the slowest clock.

        And one lease: what was granted to a leader that is gone, or held back since a restart, delays the first
        election by no more. Later ones it does not: doubt begins after a silence that is longer than a lease.
        """
        return (4 * 2 * self.election_timeout_s + self.lease_ms / 1000) / (1 - self.clock_drift / 2)

    def lease_lifetime_s(self, ttl_s: int) -> float:
        """How long a leader lets a lease live that nobody renews, by its clock."""
        return ttl_s / (1 - self.clock_drift_max)

    def lease_bound_s(self, ttl_s: int) -> float:
        """When it is gone at the latest, from the last renewal or election on: each new leader begins it anew.

        By the slowest clock, and an election timeout for the slot that ends it.
        """
        return self.lease_lifetime_s(ttl_s) / (1 - self.clock_drift / 2) + self.election_timeout_s


class World:
    """``start`` it, then ``step``, ``run_for`` or ``run_until``. All of these raise ``LawBroken``."""

    def __init__(self, seed: int, config: WorldConfig) -> None:
        self.seed = seed
        self.config = config
        self.scheduler = Scheduler()
        self.trace = Trace()
        self.tracker = InvariantTracker()
        self.recorder = Recorder()
        self.node_ids = tuple(NodeId(n) for n in range(1, config.nodes + 1))
        addresses = {node_id: f"node{node_id}:2380" for node_id in self.node_ids}
        voters = self.node_ids[: config.voters]
        initial = Configuration(epoch=1, voters=voters, addresses=addresses, lease_ms=config.lease_ms)
        self.consensus = ConsensusChecker(
            self.tracker,
            self.node_ids,
            initial,
            alpha=config.alpha,
            inflight_slots_max=config.inflight_slots_max,
            elapsed_s=lambda node_id: self.processes[node_id].clock.elapsed_s,
        )
        self.states = StateChecker(
            self.tracker, self.node_ids, self.consensus, config.limits, read_clocks=self._read_clocks
        )
        self.network = Network(
            self.node_ids,
            scheduler=self.scheduler,
            rng=self.rng("network"),
            trace=self.trace,
            latency_s=config.latency_s,
            is_up=lambda node_id: self.processes[node_id].is_up,
            deliver=lambda packet: self.processes[packet.to].deliver(packet),
            shake_hands=lambda one, other: self.processes[one].shake_hands(self.processes[other]),
            link_up=lambda node_id, peer: self.processes[node_id].link_up(peer),
            link_lost=lambda node_id, peer: self.processes[node_id].link_lost(peer),
        )
        settings = _settings(config)
        self.processes = {
            node_id: Process(
                node_id,
                settings=settings,
                initial=initial,
                scheduler=self.scheduler,
                network=self.network,
                disk=SimulatedDisk(
                    node_id,
                    alpha=config.alpha,
                    peers=addresses,
                    scheduler=self.scheduler,
                    rng=self.rng(f"disk {node_id}"),
                    trace=self.trace,
                    checker=self.consensus,
                    commit_s=config.commit_s,
                ),
                state_file=StateFile(self.rng(f"state file {node_id}"), checkpoint_chance=config.checkpoint_chance),
                consensus=self.consensus,
                state_checker=self.states,
                trace=self.trace,
                rng=self.rng(f"process {node_id}"),
                watch_rng=self.rng(f"watch desk {node_id}"),
                fetch_snapshot=self._fetch_snapshot,
            )
            for node_id in self.node_ids
        }
        self.client_link = ClientLink(self.scheduler, self.rng("client link"), latency_s=config.latency_s)
        self.clients: list[Client] = []
        self.serializable: list[SerializableRead] = []
        self.watchers: list[Watcher] = []
        self.lock = LockChecker(self.tracker, bounded_drift=bool(config.clock_drift))
        self._snapshot_rng = self.rng("snapshots")
        self._calls = 0
        self._epochs = initial.epoch
        self._addresses = addresses

    def rng(self, purpose: str) -> Random:
        """A stream of chance of its own for each purpose, so that one does not disturb the others."""
        return Random(f"{self.seed} {purpose}")  # noqa: S311  a simulation's dice

    # Steering

    def start(self) -> None:
        """All nodes start, in a world without faults."""
        drift, period_s = self.config.clock_drift / 2, self.config.election_timeout_s
        with self.reporting_violations():
            for node_id, process in self.processes.items():
                process.start()
                if drift:
                    rng = self.rng(f"clock {node_id}")
                    vary_clock_rate(self.scheduler, rng, process.set_clock_rate, drift=drift, period_s=period_s)

    def step(self) -> bool:
        """The next happening; False where nothing is left to happen."""
        with self.reporting_violations():
            return self.scheduler.step()

    def run_for(self, seconds: float) -> None:
        self.run_until(lambda: False, within_s=seconds)

    def run_until(self, done: Callable[[], bool], *, within_s: float) -> bool:
        """Runs until ``done``, looked at after every happening; False where the time was over first."""
        end = self.scheduler.now + within_s
        with self.reporting_violations():
            while not done():
                next_at = self.scheduler.next_at
                if next_at is None or next_at > end:
                    self.scheduler.now = end
                    return done()
                self.scheduler.step()
        return True

    def crash(self, node_id: int, *, power_lost: bool = False) -> None:
        with self.reporting_violations():
            self.processes[NodeId(node_id)].kill("manual", power_lost=power_lost)

    def restart(self, node_id: int) -> None:
        with self.reporting_violations():
            self.processes[NodeId(node_id)].start()

    def reconfigure(
        self, node_id: int, *, voters: Iterable[int], learners: Iterable[int] = (), lease_ms: int | None = None
    ) -> None:
        """The node proposes another configuration, if it leads and has room for a proposal then."""
        self._epochs += 1
        configuration = Configuration(
            epoch=self._epochs,
            voters=tuple(sorted(map(NodeId, voters))),
            learners=tuple(sorted(map(NodeId, learners))),
            addresses=self._addresses,
            lease_ms=self.config.lease_ms if lease_ms is None else lease_ms,
        )
        self.processes[NodeId(node_id)].propose_configuration(configuration)

    def pause(self, node_id: int) -> None:
        self.processes[NodeId(node_id)].pause()

    def resume(self, node_id: int) -> None:
        with self.reporting_violations():
            self.processes[NodeId(node_id)].resume()

    def cut(self, sender: int, to: int) -> None:
        """What ``sender`` sends no longer reaches ``to``; the other direction is another matter."""
        self.network.add_fault(_MANUAL_FAULT, NodeId(sender), NodeId(to), LinkFault(cut=True))

    def cut_both(self, one: int, other: int) -> None:
        self.cut(one, other)
        self.cut(other, one)

    def isolate(self, node_id: int) -> None:
        for other in self.node_ids:
            if other != node_id:
                self.cut_both(node_id, other)

    def partition(self, *groups: Iterable[int]) -> None:
        """Nodes of different groups no longer hear each other."""
        parts = [tuple(group) for group in groups]
        for part in parts:
            for other in parts:
                if other is not part:
                    for sender in part:
                        for to in other:
                            self.cut(sender, to)

    def connect_only(self, links: Iterable[tuple[int, int]]) -> None:
        """Of all lanes (sender, to) exactly these are not cut by hand."""
        self.heal()
        connected = dict.fromkeys(links)
        for sender, to in self.network.links:
            if (sender, to) not in connected:
                self.cut(sender, to)

    def heal(self) -> None:
        """Takes back what was cut by hand."""
        with self.reporting_violations():
            self.network.clear(_MANUAL_FAULT)

    # Clients

    def client(self, name: str) -> Client:
        """A client without a script yet: ``client.run(script)``."""
        client = Client(
            name=name,
            nodes=self.node_ids,
            rng=self.rng(f"client {name}"),
            scheduler=self.scheduler,
            trace=self.trace,
            recorder=self.recorder,
            link=self.client_link,
            next_call=self._next_call,
            deliver=lambda call: self.processes[call.node].call(call),
            cancel=lambda call: self.processes[call.node].cancel(call),
            serializable=self.serializable,
        )
        self.clients.append(client)
        return client

    def watcher(self, name: str, key: bytes, range_end: bytes = b"", *, reconnect_s: float) -> Watcher:
        """A client that watches, from its ``connect`` on."""
        watcher = Watcher(
            name,
            key=key,
            range_end=range_end,
            nodes=lambda: self.node_ids,
            call_server=lambda node_id, action: self.processes[node_id].call_watch_server(action),
            scheduler=self.scheduler,
            tracker=self.tracker,
            rng=self.rng(f"watcher {name}"),
            latency_s=self.config.latency_s,
            reconnect_s=reconnect_s,
            compacts=self.config.history_s is not None,
        )
        self.watchers.append(watcher)
        return watcher

    def _next_call(self) -> int:
        self._calls += 1
        return self._calls

    def _fetch_snapshot(self, to: NodeId, source: NodeId) -> None:
        """It comes over in one piece, after a while, if the two are connected then and now."""

        def arrive() -> None:
            if self.network.is_connected(source, to):
                self.processes[to].receive_snapshot(source, content)

        if self.network.is_connected(source, to):
            if self.processes[source].is_up and self.processes[source].store.is_applying:
                return  # an in-memory database has no committed version to copy; the snapshot will be offered again
            content = self.processes[source].committed_state()
            self.scheduler.after(self._snapshot_rng.uniform(1, 50) * self.config.latency_s, arrive)

    def _read_clocks(self) -> dict[NodeId, float]:
        """By which leases last: those of the nodes, or the true one where theirs keep within a bound."""
        if self.config.clock_drift:
            return dict.fromkeys(self.node_ids, self.scheduler.now)
        return {node_id: process.clock.elapsed_with_jumps_s for node_id, process in self.processes.items()}

    # Looking

    @property
    def up(self) -> list[NodeId]:
        return [node_id for node_id, process in self.processes.items() if process.is_up]

    def leaders(self) -> list[NodeId]:
        """Who runs and believes to lead."""
        return [
            node_id
            for node_id, process in self.processes.items()
            if process.state is ProcessState.RUNNING and process.status().role is Role.LEADER
        ]

    def leader(self) -> NodeId | None:
        """The leader of the highest ballot, if anyone leads."""
        return max(self.leaders(), key=lambda n: self.processes[n].status().ballot, default=None)

    def caught_up(self, nodes: Iterable[NodeId]) -> bool:
        """Whether each of ``nodes`` runs and has applied all that is chosen anywhere."""
        end = self.consensus.chosen_end
        return end == self.consensus.decided_end and all(
            self.processes[node_id].state is ProcessState.RUNNING and self.states.applied_end(node_id) == end
            for node_id in nodes
        )

    # The clients' histories

    def history(self) -> History:
        return self.recorder.history()

    def check_histories(self) -> None:
        """What shows only in the end (``kvstore.sim.checkers.post_run``). Raises LawBroken."""
        with self.reporting_violations():
            checker = PostRunChecker(self.tracker, self.consensus, self.states)
            checker.check_history(self.history())
            checker.check_serializable(self.serializable)
            checker.check_watchers(self.watchers)
            checker.check_lock(self.lock)

    @contextmanager
    def reporting_violations(self) -> Iterator[None]:
        """What is broken within becomes a LawBroken, with the seed and the last events."""
        try:
            yield
        except CheckFailed as failure:
            raise self._violation(failure.invariant, failure.detail) from failure
        except InvariantViolation:
            raise
        except Exception as error:  # whatever it is, it would have ended the process
            raise self._violation("Assertions", f"{type(error).__name__}: {error}") from error

    def end(self) -> None:
        """Nothing happens in it any more. Coroutines that were simply left would complain."""
        for process in self.processes.values():
            process.cancel_tasks()

    def _violation(self, invariant: str, detail: str) -> InvariantViolation:
        with suppress(Exception):  # whatever is wrong is known already
            self.end()
        return InvariantViolation(invariant, detail, seed=self.seed, at=self.scheduler.now, events=self.trace.recent)


def _settings(config: WorldConfig) -> ProcessSettings:
    placeholder_id = NodeId(1)  # each process fills its own number in
    return ProcessSettings(
        paxos=PaxosConfig(
            node_id=placeholder_id,
            heartbeat_s=config.heartbeat_s,
            election_timeout_s=config.election_timeout_s,
            alpha=config.alpha,
            inflight_slots_max=config.inflight_slots_max,
            page_entries_max=config.page_entries_max,
            cached_slots_max=config.cached_slots_max,
            clock_drift_max=config.clock_drift_max,
        ),
        replica=ReplicaConfig(
            node_id=placeholder_id,
            incarnation=1,
            retry_s=3 * config.heartbeat_s,
            session_ttl_s=config.session_ttl_s,
            pending_max=config.pending_max,
            batch_entries_max=config.batch_entries_max,
            apply_work_max=config.apply_work_max,
            backlog_bytes_max=config.backlog_bytes_max,
            log_slots_max=config.log_slots_max,
            history=HistoryRetention(seconds=config.history_s),
        ),
        limits=config.limits,
        inline_commits=config.inline_commits,
    )
