"""A scripted cluster of `Paxos` instances: the test decides when each message arrives and each write becomes durable.

Nothing interprets the decided values, so a test can propose any bytes and any change of voters. The simulator's
consensus checker observes every instance, and a violated safety invariant fails the test.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import TypeVar

from kvsim.checkers.consensus import ConsensusChecker
from kvsim.checkers.invariants import InvariantTracker
from kvsim.engine.instrumented import InstrumentedPaxos

from kvstore.acceptor_log.memory_log import MemoryAcceptorLog, MemoryDisk
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import AcceptRecord, EffectiveConfiguration, LogWrite, RecoveredState
from kvstore.paxos.effects import Effects, LogRead, Role
from kvstore.paxos.messages import Decided, Message, SnapshotOffer
from kvstore.paxos.types import AcceptorId, PaxosConfig, ProposalId, ReadId, Slot, Value
from tests.scripted import Packet, ScriptedCluster

T = TypeVar("T")

ELECTION_TIMEOUT_S = 1.0  # the default of PaxosConfig
_CATCH_UP_ENTRIES_MAX = 16  # in one reply to a lagging node
_ROUNDING_MARGIN_S = 1e-9  # ensures that a deadline is reached despite floating-point error


@dataclass(slots=True)
class Node:
    """One node. A crash keeps only the log on `disk` and the result of applying the slots below `synced_end`."""

    config: PaxosConfig
    disk: MemoryDisk = field(default_factory=MemoryDisk)
    synced_end: Slot = Slot(0)
    log: MemoryAcceptorLog = field(init=False)
    pending_writes: deque[LogWrite] = field(default_factory=deque)
    instance: Paxos | None = None
    applied_end: Slot = Slot(0)
    reads_ready: dict[ReadId, Slot] = field(default_factory=dict)  # the read index of each confirmed read
    reads_failed: list[ReadId] = field(default_factory=list)
    log_reads: list[LogRead] = field(default_factory=list)  # reads of decided slots for lagging peers

    @property
    def paxos(self) -> Paxos:
        assert self.instance is not None, f"node {self.config.acceptor_id} is down"
        return self.instance

    @property
    def first_slot(self) -> Slot:
        """The slot below which the log is truncated."""
        assert self.disk.meta is not None
        return self.disk.meta.truncated_prefix.first_slot


class Cluster(ScriptedCluster):
    """`Paxos` instances with in-memory logs.

    `non_members` run outside the initial configuration, and `settings` go to every node's `PaxosConfig`.
    """

    def __init__(
        self,
        voters: Iterable[int],
        *,
        learners: Iterable[int] = (),
        non_members: Iterable[int] = (),
        seed: int = 0,
        **settings: float,
    ) -> None:
        self.initial_configuration = ClusterConfiguration(
            epoch=1,
            voters=tuple(map(AcceptorId, voters)),
            learners=tuple(map(AcceptorId, learners)),
        )
        self.nodes: dict[AcceptorId, Node] = {}
        self.rng = Random(seed)
        self.now = 0.0
        for node_id in (*self.initial_configuration.members, *map(AcceptorId, non_members)):
            config = PaxosConfig(acceptor_id=node_id, **settings)  # type: ignore[arg-type]
            self.nodes[node_id] = Node(config)
        super().__init__(self.nodes)
        self.checker = ConsensusChecker(
            InvariantTracker(),
            self.nodes,
            self.initial_configuration,
            reconfig_delay_slots=config.reconfig_delay_slots,
            inflight_slots_max=config.inflight_slots_max,
        )
        for node_id in self.nodes:
            self.restart(node_id)

    # Inspection

    def paxos(self, node_id: int) -> Paxos:
        return self.nodes[AcceptorId(node_id)].paxos

    @property
    def up(self) -> list[AcceptorId]:
        return [node_id for node_id, node in self.nodes.items() if node.instance is not None]

    def leaders(self) -> list[AcceptorId]:
        return [n for n in self.up if self.paxos(n).status().role is Role.LEADER]

    def leader(self) -> AcceptorId:
        """Return the leader with the highest ballot."""
        leaders = self.leaders()
        assert leaders, "no leader"
        return max(leaders, key=lambda n: self.paxos(n).status().ballot)

    def applied_values(self, node_id: int) -> list[Value]:
        """Return the values that the node has applied, from slot 0."""
        return [self.checker.decided[Slot(slot)] for slot in range(self.nodes[AcceptorId(node_id)].applied_end)]

    # Single events

    def restart(self, node_id: AcceptorId) -> None:
        node = self.nodes[node_id]
        assert node.instance is None
        node.log = MemoryAcceptorLog.open(node.disk, node_id=node_id, rng=Random(node_id))
        end = node.applied_end = node.synced_end
        recovered = node.log.recover(from_slot=end)
        state = RecoveredState(
            configurations=self._stored_configurations(node),
            promised=recovered.promised,
            accepted=recovered.accepted,
            first_slot=recovered.first_slot,
            decided_end=end,
        )
        node.reads_ready, node.reads_failed, node.log_reads = {}, [], []
        self.checker.on_start(node_id, promised=recovered.promised, decided_end=end)
        node.instance = InstrumentedPaxos(
            node.config,
            state,
            rng=Random(self.rng.random()),
            now=self.now,
            on_read_index_requested=partial(self.checker.on_read_index_requested, node_id),
            on_effects=partial(self._perform, node_id),
        )
        self.perform_effects(node_id)

    def crash(self, node_id: AcceptorId) -> None:
        """Cut the node's power. Its pending log writes are lost."""
        node = self.nodes[node_id]
        node.pending_writes.clear()
        node.instance = None

    def persist_applied_state(self, node_id: AcceptorId) -> None:
        """Make the state machine survive a crash."""
        node = self.nodes[node_id]
        node.synced_end = node.applied_end

    def truncate_log(self, node_id: AcceptorId) -> None:
        """Drop from the log the slots that the node's state machine has durably applied."""
        node = self.nodes[node_id]
        end = node.synced_end
        if end <= node.first_slot:
            return
        node.log.truncate(first_slot=end)
        node.paxos.on_log_truncated(first_slot=end)
        self.perform_effects(node_id)

    def complete_log_write(self, node_id: AcceptorId) -> bool:
        """Complete the node's oldest pending write. Return False if there is none."""
        node = self.nodes[node_id]
        if not node.pending_writes:
            return False
        write = node.pending_writes.popleft()
        self.checker.on_durable(node_id, write)
        node.log.append(write)
        self.call(node_id, lambda paxos: paxos.on_persisted(write.write_id, self.now))
        return True

    def complete_one_log_write_per_node(self, *, among: Collection[AcceptorId] | None = None) -> bool:
        """Complete one write on each node, or each of `among`. Return False if none was pending."""
        persisted = 0
        for node_id in self.up:
            if among is None or node_id in among:
                persisted += self.complete_log_write(node_id)
        return persisted > 0

    def _arrive(self, packet: Packet) -> None:
        node = self.nodes.get(packet.to)
        if node is None or node.instance is None:
            return
        self.receive(packet.sender, packet.to, packet.message)
        if isinstance(packet.message, SnapshotOffer):
            self.install_snapshot(packet.sender, packet.to)

    def step(self) -> bool:
        """Deliver one message or, if there is none, complete one log write per node. Return False if idle."""
        if not self.in_flight:
            return self.complete_one_log_write_per_node()
        self.deliver()
        return True

    def receive(self, sender: int, to: int, message: Message) -> None:
        """Hand a message to a node directly, bypassing the network."""
        self.checker.on_receive(AcceptorId(to), AcceptorId(sender), message)
        self.call(AcceptorId(to), lambda paxos: paxos.receive(AcceptorId(sender), message, self.now))

    def install_snapshot(self, source: AcceptorId, target: AcceptorId) -> None:
        """Replace the state machine of `target` with a copy from `source`."""
        if self.nodes[source].instance is None:
            return
        end = self.nodes[source].applied_end
        node = self.nodes[target]
        if end <= node.applied_end:  # The state machine stays as it is, and so must the core.
            outdated = self._stored_configurations(self.nodes[source])
            node.paxos.on_snapshot_installed(decided_end=end, configurations=outdated, now=self.now)
            self.perform_effects(target)
            return
        node.synced_end = end
        node.log.truncate(first_slot=end)
        node.applied_end = end
        self.checker.on_snapshot_installed(target, end)
        configurations = self._stored_configurations(node)
        node.paxos.on_snapshot_installed(decided_end=end, configurations=configurations, now=self.now)
        node.paxos.on_log_truncated(first_slot=end)
        self.perform_effects(target)

    def pass_time(self, seconds: float) -> None:
        """Advance the clock and fire all expired timers."""
        self.now += seconds
        for node_id in self.up:
            if self.paxos(node_id).next_deadline() <= self.now:
                self.tick(node_id)

    def tick(self, node_id: int) -> None:
        self.call(AcceptorId(node_id), lambda paxos: paxos.tick(self.now))

    def propose(self, node_id: int, data: bytes) -> ProposalId:
        return self.call(AcceptorId(node_id), lambda paxos: paxos.propose(data, self.now))

    def propose_configuration(self, node_id: int, configuration: ClusterConfiguration) -> ProposalId:
        return self.call(AcceptorId(node_id), lambda paxos: paxos.propose(configuration, self.now))

    def read(self, node_id: int) -> ReadId:
        """Begin a linearizable read."""
        return self.call(AcceptorId(node_id), lambda paxos: paxos.confirm_leadership(self.now))

    def transfer_leadership(self, node_id: int, target: int) -> None:
        self.call(AcceptorId(node_id), lambda paxos: paxos.transfer_leadership(AcceptorId(target), self.now))

    def link_lost(self, node_id: int, peer: int) -> None:
        self.call(AcceptorId(node_id), lambda paxos: paxos.on_link_lost(AcceptorId(peer), self.now))

    # Running many events

    def call(self, node_id: AcceptorId, action: Callable[[Paxos], T]) -> T:
        try:
            return action(self.paxos(node_id))
        finally:
            self.perform_effects(node_id)

    def run_until_idle(self, *, steps_max: int = 100_000, working_disks: Collection[int] | None = None) -> None:
        """Deliver messages and complete writes until the cluster is idle, without advancing the clock.

        If `working_disks` is given, only the writes of those nodes complete.
        """
        for _ in range(steps_max):
            if self.in_flight:
                self.deliver(0)
            elif not self.complete_one_log_write_per_node(among=working_disks):
                return
        raise AssertionError(f"still busy after {steps_max} steps: {self.in_flight[:5]}")

    def _deadlines(self) -> list[float]:
        return [self.paxos(n).next_deadline() for n in self.up]

    def _advance_to(self, now: float) -> None:
        self.pass_time(now - self.now + _ROUNDING_MARGIN_S)

    def elect(self, node_id: int) -> None:
        """Make the node the leader of a healthy cluster that has none."""
        paxos = self.paxos(node_id)
        self.now = max(self.now, paxos.next_deadline() + _ROUNDING_MARGIN_S)
        self.tick(node_id)
        self.run_until_idle()
        assert paxos.status().role is Role.LEADER

    # Effects

    def perform_effects(self, node_id: AcceptorId) -> None:
        """Carry out the node's pending effects, which `take_effects` passes to `_perform`."""
        paxos = self.paxos(node_id)
        paxos.check_invariants()
        paxos.take_effects()
        paxos.check_invariants()
        assert paxos.status().decided_end == self.nodes[node_id].applied_end

    def _perform(self, node_id: AcceptorId, effects: Effects) -> None:
        node = self.nodes[node_id]
        for decided in effects.decided:
            self.checker.on_decide(node_id, decided)
        # The decisions in this Paxos output may have changed the voters, and the earlier voters may have confirmed the
        # reads. The checker therefore needs the node's first undecided slot from before this output.
        for ready in effects.reads_ready:
            self.checker.on_read_ready(node_id, ready, decided_end_before_paxos_output=node.applied_end)
            node.reads_ready[ready.read_id] = ready.index
        node.applied_end = self.checker.decided_end_of(node_id)
        node.reads_failed += effects.reads_failed
        if effects.log_write is not None:
            assert effects.log_write.records
            assert all(r.slot >= node.first_slot for r in effects.log_write.records if isinstance(r, AcceptRecord))
            node.pending_writes.append(effects.log_write)
        for envelope in effects.messages:
            self._send(node_id, envelope.to, envelope.message)
        for read in effects.log_reads:
            node.log_reads.append(read)
            entries = node.log.read_decided(read.start, read.end, bytes_max=read.bytes_max)[:_CATCH_UP_ENTRIES_MAX]
            # A state machine that got ahead of the log before a crash leaves a hole, which only a snapshot can fill.
            reply = Decided(entries, read.end) if entries else SnapshotOffer(first_slot=read.end, decided_end=read.end)
            self._send(node_id, read.requester, reply)

    def _send(self, sender: AcceptorId, to: AcceptorId, message: Message) -> None:
        self.checker.on_send(sender, message)
        self.send(sender, to, message)

    def _stored_configurations(self, node: Node) -> tuple[EffectiveConfiguration, ...]:
        """Return the configurations that the node's state machine would hold: the current one and any upcoming ones.

        Each takes effect at `from_slot`, which is `reconfig_delay_slots` after the slot that decided it.
        """
        schedule = [
            entry
            for entry in self.checker.configurations
            if entry.from_slot - node.config.reconfig_delay_slots < node.applied_end
        ]
        while len(schedule) > 1 and schedule[1].from_slot <= node.applied_end:
            del schedule[0]
        return tuple(schedule)


def start_cluster(*, size: int = 3, seed: int = 0, **settings: float) -> Cluster:
    """Return a running cluster led by node 1."""
    cluster = Cluster(range(1, size + 1), seed=seed, **settings)
    cluster.elect(1)
    cluster.run(0.3)
    return cluster
