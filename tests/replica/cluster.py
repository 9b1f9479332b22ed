"""A scripted facade over the simulator's nodes: the test controls iterations, message delivery and time.

Start-up, the main loop, the disks and the invariant checkers are the simulator's. Its scheduler is used only as a clock
and never run, so nothing happens unless the test asks for it.

An *iteration* is one pass of a node's main loop, and its *steps* are the I/O that the replica asks for. A write is
*sessionless* if its client has no session; the node then numbers it in a session of its own.
"""

import sqlite3
from collections.abc import Mapping
from math import inf
from random import Random
from typing import assert_never, cast
from unittest.mock import Mock

from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import PutRequest, RangeRequest
from kvsim.actions import expand_put_batches
from kvsim.checkers.consensus import ConsensusChecker
from kvsim.checkers.invariants import InvariantTracker
from kvsim.checkers.leases import ClockReadings
from kvsim.checkers.state import StateChecker
from kvsim.engine.addresses import bootstrapped_cluster
from kvsim.engine.disk import SimulatedDisk
from kvsim.engine.machine import Machine
from kvsim.engine.network import Network
from kvsim.engine.process import NodeSettings
from kvsim.engine.scheduler import Clock, Scheduler
from kvsim.engine.state_file import StateFile
from kvsim.events import Trace

from kvstore.acceptor_log.memory_log import MemoryAcceptorLog
from kvstore.paxos.effects import LeadershipChanged, Role
from kvstore.paxos.messages import Accept
from kvstore.paxos.types import AcceptorId, NodeId, PaxosConfig, Payload
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.membership.changes import ChangeOutcome
from kvstore.replica.messages import Forward
from kvstore.replica.requests.write_queue import Write
from kvstore.replica.steps import (
    ClientResponse,
    LeaseAgeResult,
    LeasesRenewed,
    MembershipChanged,
    MembershipResult,
    ReadAllowed,
    ReportLeadership,
    Respond,
    SessionReady,
    SessionResults,
    StateQuarantined,
    Step,
    WriteApplied,
)
from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.results import Rejection, Result
from tests.faults import Fault
from tests.scripted import Packet, ScriptedCluster

REQUEST_TO_LEADER_RETRY_S = 0.3


def replica_config(**settings: float) -> ReplicaConfig:
    """Return the settings of node 1 at its first start, which is incarnation 1."""
    return ReplicaConfig(acceptor_id=AcceptorId(1), incarnation=1, **settings)  # type: ignore[arg-type]


def put(key: str, value: str = "") -> Entry:
    return Entry(put=PutRequest(key=key.encode(), value=value.encode()))


def session_put(session: int, sequence: int, key: str, value: str = "") -> Entry:
    entry = put(key, value)
    entry.session, entry.sequence = session, sequence
    return entry


class _SharedClock(Clock):
    def now(self) -> float:
        return self._scheduler.now


class Member(Machine):
    """A simulated node that records its steps, and the responses since its last start."""

    def __init__(self, node_id: NodeId, cluster: "Cluster") -> None:
        rng, trace = Random(cluster.rng.random()), Trace()
        self._disk_events = Scheduler()
        # The node's key-value database, with the simulator's random SQLite WAL checkpoints turned off.
        self.state_file = StateFile(rng, checkpoint_chance=0.0)
        super().__init__(
            node_id,
            settings=cluster.settings,
            machines={},
            scheduler=cluster.scheduler,
            network=cast("Network", cluster),
            disk=SimulatedDisk(
                node_id,
                cluster=cluster.info,
                scheduler=self._disk_events,
                rng=rng,
                trace=trace,
                checker=cluster.consensus,
                log_write_s=0.0,
            ),
            state_file=self.state_file,
            consensus=cluster.consensus,
            state_checker=cluster.state_checker,
            trace=trace,
            rng=rng,
            watch_rng=rng,  # for the random choices in serving watch streams
        )
        self.node_id = node_id
        self.clock = _SharedClock(cluster.scheduler)
        self.leadership_changes: list[LeadershipChanged] = []
        self.iterations: list[list[Step]] = []
        """The steps of each iteration that had any."""

    def start(self) -> None:
        self.results: dict[Write, Result] = {}
        """Results of sessionless writes, by request id."""
        self.failures: set[Write] = set()
        self.allowed_reads: dict[int, int] = {}
        """The number of applied slots (`applied_end`) when each read was allowed, by request id."""
        self.lease_ttls: dict[int, Mapping[int, int]] = {}
        """The TTLs of renewed leases, by request id."""
        self.lease_ages_ms: dict[int, int | None] = {}
        """The ages of delegated leases, by request id."""
        self.opened_sessions: dict[int, int] = {}
        """Sessions opened through this node, by request number."""
        self.session_results: dict[tuple[int, int], list[Result]] = {}
        """Results of the sessions attached to (served by) this node, by (session, sequence)."""
        self.change_outcomes: dict[int, ChangeOutcome] = {}
        """Outcomes of membership changes, by request id."""
        self.quarantine_reports: list[StateQuarantined] = []
        super().start()

    def run_loop_iteration(self, *, stalled: bool) -> list[Step]:
        """Run one iteration, and one more after each sync unless the disk is `stalled`. Return their steps."""
        self.iterations.append([])
        while not stalled and self._disk_events.step():
            pass
        self.process.run_loop_iteration()
        while not stalled and self._disk_events.step() and self.is_up:
            self.process.run_loop_iteration()
        return self.iterations[-1] or self.iterations.pop()  # an iteration without steps is not kept

    @property
    def is_disk_busy(self) -> bool:
        return self._disk_events.next_at < inf

    def copy_database(self) -> bytes:
        self.replica.commit_state()
        return self.connection.serialize()

    def observe(self, step: Step) -> None:
        self.iterations[-1].append(step)

    def intercept(self, step: Step, /) -> bool:
        """Record a step, and return True if the simulator should not perform it."""
        self.observe(step)
        match step:
            case Respond(responses):
                for response in responses:
                    self._record(response)
            case ReportLeadership(change):
                self.leadership_changes.append(change)
            case StateQuarantined():
                self.quarantine_reports.append(step)
            case MembershipChanged():
                pass  # The links of a scripted cluster are fixed.
            case _:
                return False
        return True

    def _record(self, response: ClientResponse) -> None:
        match response:
            case WriteApplied(request_id, result):
                assert request_id not in self.results.keys() | self.failures, "duplicate response"
                if isinstance(result, Rejection) and result.outcome_unknown:
                    self.failures.add(request_id)
                else:
                    self.results[request_id] = result
            case ReadAllowed(request_id):
                assert request_id not in self.allowed_reads, "duplicate response"
                self.allowed_reads[request_id] = self.store.applied_end
            case LeasesRenewed(request_id, ttls_s):
                assert request_id not in self.lease_ttls, "duplicate response"
                self.lease_ttls[request_id] = ttls_s
            case LeaseAgeResult(request_id, age_ms):
                assert request_id not in self.lease_ages_ms, "duplicate response"
                self.lease_ages_ms[request_id] = age_ms
            case SessionReady(number, session):
                assert number not in self.opened_sessions, "duplicate response"
                self.opened_sessions[number] = session
            case SessionResults(session, results):
                for sequence, result in results:
                    self.session_results.setdefault((session, sequence), []).append(result)
            case MembershipResult(request_id, outcome):
                assert request_id not in self.change_outcomes, "duplicate response"
                self.change_outcomes[request_id] = outcome
            case _:
                assert_never(response)

    @property
    def log(self) -> MemoryAcceptorLog:
        return self.process.log

    @property
    def connection(self) -> sqlite3.Connection:
        return self.state_file.connection

    @property
    def pending_writes(self) -> int:
        return self.replica.writes.pending_count

    def stored_sessions(self) -> set[int]:
        """Commit the state, and return the ids of the retry sessions in it."""
        self.replica.commit_state()
        return {session for (session,) in self.connection.execute("SELECT id FROM retry_sessions")}

    def steps(self, kind: type) -> list[Step]:
        return [step for steps in self.iterations for step in steps if isinstance(step, kind)]

    def value(self, key: str) -> str | None:
        """Return the value of `key` in the local state."""
        kvs = self.store.range(RangeRequest(key=key.encode())).kvs
        return kvs[0].value.decode() if kvs else None

    def times_put(self, key: str) -> int:
        """Return how many puts of `key` this node has applied, assuming that it was never deleted."""
        kvs = self.store.range(RangeRequest(key=key.encode())).kvs
        return kvs[0].version if kvs else 0


class Cluster(ScriptedCluster):
    def __init__(
        self,
        size: int = 3,
        *,
        seed: int = 0,
        paxos: dict[str, float] | None = None,
        responses_per_session_max: int = 64,
        use_state_checker: bool = True,
        **replica_settings: object,
    ) -> None:
        """Start `size` nodes. `replica_settings` and `paxos` override fields of `ReplicaConfig` and `PaxosConfig`.

        Tests that corrupt a state on purpose set `use_state_checker` to False.
        """
        self.rng = Random(seed)
        self.scheduler = Scheduler()
        self._stalled_disks: dict[int, Fault] = {}
        self.paused: set[NodeId] = set()
        """Nodes that run no iterations, and so fire no timers. They do not count as `up`."""
        nodes = tuple(NodeId(n) for n in range(1, size + 1))
        super().__init__(nodes)
        paxos_config = PaxosConfig(acceptor_id=nodes[0], **(paxos or {}))  # type: ignore[arg-type]
        # `reconfig_delay_slots` is the number of slots after which a decided membership change takes effect.
        self.info = bootstrapped_cluster(
            dict.fromkeys(nodes, Random(seed)), reconfig_delay_slots=paxos_config.reconfig_delay_slots
        )
        self.initial_configuration = self.info.initial_configuration
        self.settings = NodeSettings(
            paxos=paxos_config,
            replica=ReplicaConfig(
                acceptor_id=nodes[0],
                incarnation=1,
                request_to_leader_retry_s=REQUEST_TO_LEADER_RETRY_S,
                **replica_settings,  # type: ignore[arg-type]
            ),
            limits=StateLimits(responses_per_session_max=responses_per_session_max),
        )
        self.consensus = ConsensusChecker(
            InvariantTracker(),
            nodes,
            self.initial_configuration,
            reconfig_delay_slots=paxos_config.reconfig_delay_slots,
            inflight_slots_max=paxos_config.inflight_slots_max,
        )
        state_checker = StateChecker(
            InvariantTracker(),
            nodes,
            self.consensus,
            self.settings.limits,
            read_clocks=lambda: ClockReadings(self.now, self.now),
        )
        self.state_checker = state_checker if use_state_checker else Mock(spec=state_checker)
        self.members = {node_id: Member(node_id, self) for node_id in nodes}
        for node_id in self.members:
            self.start(node_id)

    def __getitem__(self, node_id: int) -> Member:
        return self.members[NodeId(node_id)]

    # Events

    def start(self, node_id: int) -> None:
        member, others = self[node_id], self.up
        member.start()
        for other in others:
            other.replica.link_up(member.node_id)
            member.replica.link_up(other.node_id)

    def crash(self, node_id: int, *, replace_database_with: bytes | None = None) -> None:
        """Kill a node, losing its pending log writes. Its database reverts to the last SQLite commit."""
        member = self[node_id]
        assert member.is_up, f"node {node_id} is down already"
        member.disk.lose_unsynced_commits()
        member.kill("scripted crash", power_lost=replace_database_with is not None)
        if replace_database_with is not None:
            member.state_file.overwrite(replace_database_with)

    def stall_disk(self, node_id: int) -> None:
        """Complete none of the node's disk writes until `resume_disks`. The test fails if no write has to wait."""
        self._stalled_disks[node_id] = Fault()

    def resume_disks(self) -> None:
        self._stalled_disks.clear()

    def run_loop_iteration(self, node_id: int) -> list[Step]:
        """Report completed log writes to a node and run one iteration."""
        stall = self._stalled_disks.get(node_id)
        steps = self[node_id].run_loop_iteration(stalled=stall is not None)
        if stall and self[node_id].is_disk_busy:
            stall.record_effect()
        return steps

    def _arrive(self, packet: Packet) -> None:
        if self[packet.to].is_up:
            self.receive(packet)

    def receive(self, packet: Packet) -> None:
        """Deliver a message now, ignoring holds and partitions."""
        self.consensus.on_receive(packet.to, packet.sender, packet.message)
        self.state_checker.leases.on_receive(packet.to, packet.sender, packet.message)
        self[packet.to].replica.receive(packet.sender, packet.message, self.now)

    # The network interface that the simulator's nodes call, beside `send`

    def reconnect(self) -> None:
        """Do nothing: `start` connects a node at once."""

    def process_ended(self, node_id: NodeId, **_: object) -> None:
        self.in_flight = [packet for packet in self.in_flight if node_id not in (packet.sender, packet.to)]
        for other in self.up:
            other.replica.link_lost(node_id, self.now)

    # Time

    @property
    def now(self) -> float:
        return self.scheduler.now

    @property
    def up(self) -> list[Member]:
        return [member for member in self.members.values() if member.is_up and member.node_id not in self.paused]

    def run_until_idle(self) -> None:
        """Deliver messages and run iterations until the cluster is idle, without advancing time."""
        for _ in range(10_000):
            self.deliver_all()
            progressed = False
            for member in self.up:
                has_disk_writes = member.is_disk_busy and member.node_id not in self._stalled_disks
                steps = self.run_loop_iteration(member.node_id)
                progressed = progressed or has_disk_writes or bool(steps) or member.replica.next_deadline() <= self.now
            if not progressed and not self.in_flight:
                return
        raise AssertionError(f"still busy: {self.in_flight[:5]}")

    def _deadlines(self) -> list[float]:
        return [member.replica.next_deadline() for member in self.up]

    def _advance_to(self, now: float) -> None:
        self.scheduler.now = now

    # Set-up and inspection

    def leader(self) -> Member:
        """Return the leader with the highest ballot."""
        leaders = [member for member in self.up if member.replica.status().role is Role.LEADER]
        assert leaders, "no leader"
        return max(leaders, key=lambda member: member.replica.status().ballot)

    def has_leader_other_than(self, old: Member) -> bool:
        return any(member.replica.status().role is Role.LEADER for member in self.up if member is not old)

    def elect(self) -> tuple[Member, ...]:
        """Wait for an election, and return the leader followed by the other members."""
        self.run_until(lambda: all(member.replica.status().leader for member in self.up))
        self.run(0.2)
        leader = self.leader()
        assert all(member.replica.status().leader == leader.node_id for member in self.up)
        return (leader, *(member for member in self.up if member is not leader))

    def elect_and_put_via_each_member(self) -> tuple[Member, ...]:
        """Do the same as `elect`, then put the key "first" through every member, which opens its own session."""
        members = self.elect()
        for member in members:
            self.write(member, put("first"))
        self.run_until(self.converged)
        return members

    def open_session(self, member: Member) -> int:
        """Open a client session and attach it to `member`."""
        number = member.replica.writes.open_session()
        self.run_until(lambda: number in member.opened_sessions)
        member.replica.writes.attach(member.opened_sessions[number])
        return member.opened_sessions[number]

    def write(self, member: Member, entry: Entry) -> Result:
        """Run a sessionless write to completion."""
        request_id = member.replica.writes.add(entry)
        self.run_until(lambda: request_id in member.results)
        return member.results[request_id]

    def converged(self) -> bool:
        """Return whether all running replicas have applied equally many slots and have the same state hash."""
        ends = {member.store.applied_end for member in self.up}
        hashes = {member.store.state_hash for member in self.up}
        return len(ends) == 1 and len(hashes) == 1


def proposed_batches(cluster: Cluster) -> list[CommandBatch]:
    """Return the distinct batches sent in Accept messages."""
    values = {p.message.value.data: None for p in cluster.sent_messages(Accept) if isinstance(p.message.value, Payload)}
    return [CommandBatch.FromString(data) for data in values]


def times_proposed(cluster: Cluster, key: str) -> int:
    return sum(_count_puts(batch, key) for batch in proposed_batches(cluster))


def forwards_of(cluster: Cluster, key: str) -> list[Packet]:
    return [packet for packet in cluster.sent_messages(Forward) if _count_puts(packet.message.batch, key)]


def lose_forwards(cluster: Cluster, member: Member) -> None:
    """Let `member` forward its queued writes, and drop those messages."""
    cluster.run_loop_iteration(member.node_id)
    cluster.drop_in_flight(Forward)


def _count_puts(batch: CommandBatch, key: str) -> int:
    return sum(entry.put.key == key.encode() for entry in expand_put_batches(batch.entries))
