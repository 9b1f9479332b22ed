"""A scripted facade over the simulator's nodes: the test decides when turns run, messages arrive and time passes.

Start-up, the step loop, the disks and the invariant checkers are the simulator's. Its scheduler is used only as a clock
and never run, so nothing happens unless the test asks for it.
"""

import sqlite3
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random
from typing import assert_never, cast
from unittest.mock import Mock

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import PutRequest, RangeRequest

from kvstore.paxos.effects import LeadershipChanged, Role
from kvstore.paxos.messages import Message
from kvstore.paxos.types import Configuration, NodeId, PaxosConfig
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.messages import ReplicaMessage
from kvstore.replica.steps import (
    ClientResponse,
    LeadershipStep,
    LeaseTtlResult,
    ReadAllowed,
    Respond,
    SessionReady,
    SessionResults,
    StateQuarantined,
    Step,
    WriteApplied,
    WriteFailed,
    WriteOutcome,
)
from kvstore.sim.checkers.consensus import ConsensusChecker
from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.sim.checkers.state import StateChecker
from kvstore.sim.engine.disk import SimulatedDisk
from kvstore.sim.engine.events import Trace
from kvstore.sim.engine.network import Network
from kvstore.sim.engine.node import ProcessSettings
from kvstore.sim.engine.process import Process
from kvstore.sim.engine.scheduler import Clock, Scheduler
from kvstore.sim.engine.state_file import StateFile
from kvstore.state.results import Result
from kvstore.state.validation import Limits
from kvstore.storage.memory_log import MemoryAcceptorLog

__all__ = ["Cluster", "Member", "Wire", "of_session", "put"]

RETRY_S = 0.3


def put(key: str, value: str = "") -> Entry:
    return Entry(put=PutRequest(key=key.encode(), value=value.encode()))


def of_session(session: int, sequence: int, key: str, value: str = "") -> Entry:
    """A put that a client with a session sends."""
    entry = put(key, value)
    entry.session, entry.sequence = session, sequence
    return entry


@dataclass(frozen=True, slots=True)
class Wire:
    sender: NodeId
    to: NodeId
    message: Message | ReplicaMessage


class _SharedClock(Clock):
    def now(self) -> float:
        return self._scheduler.now


class Member(Process):
    """A simulated node that records its steps, and the answers given since its last start."""

    def __init__(self, node_id: NodeId, cluster: "Cluster") -> None:
        rng, trace = Random(cluster.rng.random()), Trace()
        self._disk_events = Scheduler()
        self.state_file = StateFile(rng, checkpoint_chance=0.0)
        super().__init__(
            node_id,
            settings=cluster.settings,
            initial=cluster.first,
            scheduler=cluster.scheduler,
            network=cast("Network", cluster),
            disk=SimulatedDisk(
                node_id,
                alpha=cluster.settings.paxos.alpha,
                peers={peer: f"node{peer}:2380" for peer in cluster.first.voters},
                scheduler=self._disk_events,
                rng=rng,
                trace=trace,
                checker=cluster.consensus,
                commit_s=0.0,
            ),
            state_file=self.state_file,
            consensus=cluster.consensus,
            state_checker=cluster.states,
            trace=trace,
            rng=rng,
            watch_rng=rng,
            fetch_snapshot=lambda _to, source: self.receive_snapshot(source, cluster[source].committed_state()),
        )
        self.clock = _SharedClock(cluster.scheduler)
        self.leaderships: list[LeadershipChanged] = []
        self.turns: list[list[Step]] = []
        """The steps of each turn that had any."""

    def start(self) -> None:
        self.results: dict[int, Result] = {}
        """Results of writes without a session, by ticket."""
        self.undone: dict[int, WriteOutcome] = {}
        self.allowed: dict[int, int] = {}
        """The applied end at which each read was allowed, by ticket."""
        self.left_s: dict[int, Mapping[int, int]] = {}
        """Remaining lease TTLs, by ticket."""
        self.opened: dict[int, int] = {}
        """Sessions opened through this node, by request number."""
        self.answers: dict[tuple[int, int], list[Result]] = {}
        """Results for attached sessions, by (session, sequence)."""
        self.fenced: list[StateQuarantined] = []
        super().start()

    def turn(self, *, stalled: bool) -> list[Step]:
        """Run one turn and return its steps. Disk writes complete at once unless the disk is `stalled`."""
        self.turns.append([])
        while not stalled and self._disk_events.step():
            pass
        self._current.run_iteration(inline_commits=not stalled)
        while not stalled and self._disk_events.step():
            pass
        return self.turns[-1] or self.turns.pop()

    def observe(self, step: Step) -> None:
        self.turns[-1].append(step)

    def intercept(self, step: Step, /) -> bool:
        self.observe(step)
        match step:
            case Respond(answers):
                for answer in answers:
                    self._note(answer)
            case LeadershipStep(change):
                self.leaderships.append(change)
            case StateQuarantined():
                self.fenced.append(step)
            case _:
                return False
        return True

    def _note(self, answer: ClientResponse) -> None:
        """Reads and writes have tickets of their own; each is answered once. So is a request that a node was given."""
        match answer:
            case WriteApplied(ticket, result):
                assert ticket not in self.results | self.undone, f"{answer} is a second answer"
                self.results[ticket] = result
            case WriteFailed(ticket, why):
                assert ticket not in self.results | self.undone, f"{answer} is a second answer"
                self.undone[ticket] = why
            case ReadAllowed(ticket):
                assert ticket not in self.allowed, f"{answer} is a second answer"
                self.allowed[ticket] = self.store.applied_end
            case LeaseTtlResult(ticket, left_s):
                assert ticket not in self.left_s, f"{answer} is a second answer"
                self.left_s[ticket] = left_s
            case SessionReady(number, session):
                assert number not in self.opened, f"{answer} is a second answer"
                self.opened[number] = session
            case SessionResults(session, answers):
                for sequence, result in answers:
                    self.answers.setdefault((session, sequence), []).append(result)
            case _:
                assert_never(answer)

    @property
    def log(self) -> MemoryAcceptorLog:
        return self._current.log

    @property
    def connection(self) -> sqlite3.Connection:
        return self.state_file.connection

    @property
    def unanswered(self) -> int:
        """Writes that clients of this node wait for: what they take of the room that there is."""
        return self.replica.writes._pending_max - self.replica.writes.capacity

    def value(self, key: str) -> str | None:
        """As the local state has it."""
        found = self.store.range(RangeRequest(key=key.encode())).kvs
        return found[0].value.decode() if found else None

    def times_put(self, key: str) -> int:
        """How often the local state has seen a put of ``key``, which is never deleted."""
        found = self.store.range(RangeRequest(key=key.encode())).kvs
        return found[0].version if found else 0


class Cluster:
    def __init__(
        self,
        size: int = 3,
        *,
        seed: int = 0,
        paxos: dict[str, float] | None = None,
        answers_max: int = 64,
        check_state: bool = True,
        **limits: object,
    ) -> None:
        """``limits`` go to every node's ReplicaConfig, ``paxos`` to its PaxosConfig, ``answers_max`` to its state.

        Tests that corrupt a state on purpose turn the state checker off with ``check_state``.
        """
        self.rng = Random(seed)
        self.scheduler = Scheduler()
        self.wires: list[Wire] = []
        self.held: list[Wire] = []
        self.holds: Callable[[Wire], bool] = lambda _: False
        """Which messages wait in ``held`` until ``release``."""
        self.cut: set[tuple[NodeId, NodeId]] = set()
        self.stalled: set[NodeId] = set()
        """Nodes whose disks take their time."""
        self.sent: list[Wire] = []
        """Every message that ever left a node."""
        nodes = tuple(NodeId(n) for n in range(1, size + 1))
        self.first = Configuration(1, nodes)
        core = PaxosConfig(node_id=nodes[0], **{"clock_drift_max": 0.0} | (paxos or {}))  # type: ignore[arg-type]
        self.settings = ProcessSettings(
            paxos=core,
            replica=ReplicaConfig(node_id=nodes[0], incarnation=1, retry_s=RETRY_S, **limits),  # type: ignore[arg-type]
            limits=Limits(responses_per_session_max=answers_max),
            inline_commits=False,
        )
        self.consensus = ConsensusChecker(
            InvariantTracker(),
            nodes,
            self.first,
            alpha=core.alpha,
            inflight_slots_max=core.inflight_slots_max,
            elapsed_s=lambda _: self.now,
        )
        states = StateChecker(
            InvariantTracker(),
            nodes,
            self.consensus,
            self.settings.limits,
            read_clocks=lambda: dict.fromkeys(nodes, self.now),
        )
        self.states = states if check_state else Mock(spec=states)
        self.members = {node_id: Member(node_id, self) for node_id in nodes}
        for node_id in self.members:
            self.start(node_id)

    def __getitem__(self, node_id: int) -> Member:
        return self.members[NodeId(node_id)]

    # What can happen

    def start(self, node_id: int) -> None:
        member, others = self[node_id], self.up
        member.start()
        for other in others:
            other.replica.link_up(member.node_id)
            member.replica.link_up(other.node_id)

    def crash(self, node_id: int, *, state: bytes | None = None) -> None:
        """Kill a node, losing its pending log writes. Its state is the last committed one, or the copy `state`."""
        member = self[node_id]
        member.disk.drop_pending()
        member.kill("scripted crash", power_lost=state is not None)
        if state is not None:
            member.state_file.overwrite(state)

    def copy_of_state(self, node_id: int) -> bytes:
        return self[node_id].committed_state()

    def isolate(self, node_id: int) -> None:
        for other in self.members:
            if other != node_id:
                self.cut |= {(NodeId(node_id), other), (other, NodeId(node_id))}

    def heal(self) -> None:
        self.cut.clear()

    def release(self) -> None:
        """What was held goes on, in its order; nothing more is held."""
        self.holds = lambda _: False
        self.wires, self.held = self.held + self.wires, []

    def turn(self, node_id: int) -> list[Step]:
        """Commits that have ended meanwhile are reported, and one turn runs."""
        return self[node_id].turn(stalled=node_id in self.stalled)

    def deliver(self) -> bool:
        """The oldest message arrives, or is lost on a cut link or at a node that is down. False: there is none."""
        if not self.wires:
            return False
        wire = self.wires.pop(0)
        if self.holds(wire):
            self.held.append(wire)
        elif (wire.sender, wire.to) not in self.cut and self.members[wire.to].is_up:
            self.receive(wire)
        return True

    def receive(self, wire: Wire) -> None:
        """Hand a message to its receiver now, whatever is held or cut."""
        self.consensus.on_receive(wire.to, wire.sender, wire.message)
        self[wire.to].replica.receive(wire.sender, wire.message, self.now)

    # The network interface that the simulator's nodes call

    def send(self, sender: NodeId, to: NodeId, message: Message | ReplicaMessage, **_: object) -> None:
        assert to != sender
        self.wires.append(Wire(sender, to, message))
        self.sent.append(self.wires[-1])

    def reconnect(self) -> None:
        """Do nothing: `start` connects a node at once."""

    def process_ended(self, node_id: NodeId, **_: object) -> None:
        self.wires = [wire for wire in self.wires if node_id not in (wire.sender, wire.to)]
        for other in self.up:
            other.replica.link_lost(node_id, self.now)

    # Time

    @property
    def now(self) -> float:
        return self.scheduler.now

    @property
    def up(self) -> list[Member]:
        return [member for member in self.members.values() if member.is_up]

    def settle(self) -> None:
        """Messages arrive and turns run until nothing moves; time stands still."""
        for _ in range(10_000):
            while self.deliver():
                pass
            moved = False
            for member in self.up:
                has_news = bool(member.disk.pending) and member.node_id not in self.stalled
                steps = self.turn(member.node_id)
                moved = moved or has_news or bool(steps) or member.replica.next_deadline() <= self.now
            if not moved and not self.wires:
                return
        raise AssertionError(f"still busy: {self.wires[:5]}")

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        self.settle()
        while self.now < end:
            deadlines = [member.replica.next_deadline() for member in self.up]
            self.scheduler.now = min(max(min(deadlines, default=end), self.now + 0.001), end)
            self.settle()

    def run_until(self, done: Callable[[], bool], *, within_s: float = 10.0) -> None:
        begun = self.now
        self.settle()
        while not done():
            assert self.now - begun < within_s, f"not within {within_s} s"
            self.run(0.02)

    # What a story looks at

    def leader(self) -> Member:
        """The leader of the highest ballot."""
        leaders = [member for member in self.up if member.replica.status().role is Role.LEADER]
        assert leaders, "nobody leads"
        return max(leaders, key=lambda member: member.replica.status().ballot)

    def elect(self) -> tuple[Member, ...]:
        """Lets a cluster in which nobody leads find a leader: the leader first, then the others, who follow it."""
        self.run_until(lambda: all(member.replica.status().leader for member in self.up))
        self.run(0.2)
        leader = self.leader()
        assert all(member.replica.status().leader == leader.node_id for member in self.up)
        return (leader, *(member for member in self.up if member is not leader))

    def ready(self) -> tuple[Member, ...]:
        """``elect``, and the session of writes without one is open on every node."""
        members = self.elect()
        for member in members:
            self.write(member, put("first"))
        self.run_until(self.agreed)
        return members

    def open_session(self, member: Member) -> int:
        """A new session, attached to ``member``."""
        number = member.replica.writes.open_session()
        self.run_until(lambda: number in member.opened)
        member.replica.writes.attach(member.opened[number])
        return member.opened[number]

    def write(self, member: Member, entry: Entry) -> Result:
        """Of a client without a session, until it is answered."""
        ticket = member.replica.write(entry)
        self.run_until(lambda: ticket in member.results)
        return member.results[ticket]

    def messages(self, kind: type) -> list[Wire]:
        """Every message of ``kind`` that ever left a node."""
        return [wire for wire in self.sent if isinstance(wire.message, kind)]

    def agreed(self) -> bool:
        """All replicas that run have applied the same slots, and hold the same state."""
        ends = {member.store.applied_end for member in self.up}
        hashes = {member.store.state_hash for member in self.up}
        return len(ends) == 1 and len(hashes) == 1
