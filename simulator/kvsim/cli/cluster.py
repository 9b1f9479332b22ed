"""A simulated cluster that records its messages, and the steps from which `kv-sim` scenarios are scripted.

The scripts in `scenarios` and the checks in `connectivity` drive a `ScriptedCluster`. A script typically begins with a
*setup*, such as `start_with_leader`, that is left out of the trace. It then calls `start_trace`, and alternates between
acting (`put`, `partition`, `campaign`) and letting simulated time pass (the `wait_*` methods).
"""

import sys
from collections.abc import Callable, Iterable, Sequence

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import PutRequest

from kvsim import InvariantViolation, World, WorldConfig
from kvsim.diagrams.recording import Recording
from kvsim.diagrams.text import TextTrace
from kvsim.engine.machine import ProcessState
from kvsim.events import Attempt, Event, FaultBegan, FaultEnded, LeadershipChanged, MachineId, MessageSent
from kvsim.linearizability.history import Failed
from kvsim.linearizability.model import Put
from kvsim.workloads.clients import Client, Script, Sleep, outcome_of
from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Heartbeat, HeartbeatReply, Transfer
from kvstore.paxos.types import AcceptorId, Ballot, Slot
from kvstore.replica.requests.write_queue import Write


def config_for_readable_traces(nodes: int) -> WorldConfig:
    """Return settings for readable traces, with short latencies."""
    return WorldConfig(
        nodes=nodes,
        heartbeat_s=0.1,
        election_timeout_s=0.5,
        latency_s=0.005,
        log_write_s=0.002,
        state_checkpoint_chance=0.0,  # no background checkpoints of the state database
    )


class ScriptedCluster:
    """A simulated cluster (`World`) under a script's control.

    The attribute `world.trace` is the stream of raw simulation events, and the attribute `trace` is the text that is
    made from those events.

    Args:
        echo: Whether to print each line of the text as soon as it is complete.
        show_idle_heartbeats: Whether the text includes heartbeats that have no effect.
    """

    def __init__(
        self, seed: int, config: WorldConfig, *, echo: bool = False, show_idle_heartbeats: bool = False
    ) -> None:
        self.seed = seed
        self.world = World(seed, config)
        self.recording = Recording(self.world.machine_ids, self.world.consensus_checker.configuration_at)
        self.trace = TextTrace(self.recording, echo=echo, show_idle_heartbeats=show_idle_heartbeats)
        self._in_setup = False
        self._hides_leadership = False
        self._setup_slots = 0
        self._last_partition_id = 0
        self.world.trace.subscribe(self._on_event)

    def start_with_leader(self, leader: int) -> None:
        """Start the initial members and elect `leader`. Tracing is off until `start_trace`.

        This method also makes each node open the session that the node uses to deduplicate retried writes. Opening a
        session takes a log entry, which would clutter the trace if it came later.
        """
        self._start_and_connect()
        self.campaign(leader)
        self.wait_until_stable(f"node {leader} to become leader", lambda: self.role(leader) is Role.LEADER)
        for node in self.world.initial_members:
            self._open_session(node)

    def start_without_leader(self) -> None:
        """Start the initial members without electing a leader, for a scenario that shows basic (single-value) Paxos.

        Basic Paxos has no heartbeats and no leader, so the trace will omit heartbeats and changes of role.
        """
        self._hides_leadership = True
        self._start_and_connect()

    def start_trace(self, note: str) -> None:
        """End the setup: commit every node's state, clear the recording, and begin the trace with the text `note`."""
        for machine_id in self.world.up_nodes:
            self.world.machines[machine_id].replica.commit_state()
        self._setup_slots = self.world.consensus_checker.decided_end  # the number of slots decided so far
        self._in_setup = False
        self.recording.reset_timeline()
        self.recording.add_note(note)

    def wait_for(self, description: str, condition: Callable[[], bool], *, timeout_s: float | None = None) -> None:
        """Run the simulation until `condition` holds.

        Raises:
            InvariantViolation: If `condition` does not hold within `timeout_s` of simulated time. The default timeout
                is the time that a cluster is given to recover from a fault.
        """
        world = self.world
        timeout_s = timeout_s or world.config.recovery_timeout_s
        if not world.run_until(condition, within_s=timeout_s):
            detail = f"timed out after {timeout_s:g} s waiting for {description}"
            now = world.scheduler.now
            raise InvariantViolation("Liveness", detail, seed=self.seed, at=now, events=world.trace.recent)

    def wait_for_event(self, description: str, predicate: Callable[[Event], bool]) -> None:
        """Run the simulation until it emits an event that satisfies `predicate`."""
        matches: list[Event] = []

        def collect(event: Event) -> None:
            if predicate(event):
                matches.append(event)

        self.world.trace.subscribe(collect)
        self.wait_for(description, lambda: bool(matches))

    def wait_until_stable(self, description: str, condition: Callable[[], bool] = lambda: True) -> None:
        """Run until `condition` holds and the cluster is stable.

        The cluster is stable if all running nodes follow the same leader and have applied every decided slot.
        """
        self.wait_for(description, lambda: condition() and self._is_stable())

    def role(self, node: int) -> Role | None:
        """Return the role of `node`, or None if it is not running."""
        machine = self.world.machines[node]
        return machine.status().role if machine.state is ProcessState.RUNNING else None

    def clients_done(self) -> bool:
        """Return whether no client has a request in progress."""
        return all(client.done for client in self.world.clients)

    def has_decided(self, slots: int) -> bool:
        """Return whether at least `slots` slots have been decided since `start_trace`."""
        return self.world.consensus_checker.decided_end >= self._setup_slots + slots

    def campaign(self, node: int) -> None:
        """Make `node` start phase 1 immediately, without a pre-vote.

        To do so, give the node a fake `Transfer`, the message by which a leader asks its successor to campaign.
        """
        # A node ignores a transfer whose ballot is below its promise, so use a very high ballot.
        transfer = Transfer(Ballot(sys.maxsize, AcceptorId(node)))
        self.world.machines[node].run_on_replica(lambda replica, now: replica.receive(AcceptorId(node), transfer, now))

    def partition(self, description: str, links: Iterable[tuple[int, int]]) -> None:
        """Drop all messages on the given (sender, receiver) links, and show this as a fault in the trace."""
        for sender, receiver in links:
            self.world.cut(sender, receiver)
        self._last_partition_id += 1
        self.world.trace.emit(FaultBegan(self.world.scheduler.now, self._last_partition_id, "partition", description))

    def heal(self) -> None:
        """End the current partition."""
        self.world.heal()
        self.world.trace.emit(FaultEnded(self.world.scheduler.now, self._last_partition_id, "partition"))

    def put(
        self, name: str, node: int, key: str, value: str, *, timeout_s: float = 6.0, fallbacks: Sequence[int] = ()
    ) -> Client:
        """Start a put that the client `name` sends to `node`.

        If the put definitely failed, the client tries the nodes in `fallbacks`, one after another.
        """
        put = Put(key.encode(), value.encode())
        client = self._find_or_add_client(name)
        client.done = False
        client.run(_put_with_failover(client, (node, *fallbacks), put, timeout_s))
        return client

    def propose(self, node: int, key: str, value: str) -> None:
        """Make `node` propose a put that belongs to no client and is never retried.

        The node must have completed phase 1.
        """
        # The checkers expect every put in the log to have been invoked by a client, so record a fake invocation.
        stand_in = self.world.add_client(f"node {node}")
        stand_in.record_invocation(Put(key.encode(), value.encode()))

        entry = Entry(put=PutRequest(key=key.encode(), value=value.encode()))
        self.world.machines[node].run_on_replica(
            lambda replica, _now: replica.writes.submit_without_deduplication(entry)
        )

    def recover_slots(self, count: int, *, own_value: str) -> None:
        """Run until a new leader has decided the first `count` slots since `start_trace`.

        A correct leader proposes a value in each of these slots without being asked. A leader with a bug may overlook
        the earlier votes in a slot, consider the slot free, and propose nothing. The run would then end in a timeout
        that explains little. To show the real harm of the bug, this method makes such a leader propose a put of
        `own_value` in the slot, so that two values conflict.
        """
        self.wait_for("a new leader", lambda: self.world.leader() is not None)
        for slot in range(self._setup_slots, self._setup_slots + count):
            self._propose_if_free(Slot(slot), own_value)
        self.wait_until_stable("the new leader to decide the open slots", lambda: self.has_decided(slots=count))

    def _find_or_add_client(self, name: str) -> Client:
        for client in self.world.clients:
            if client.name == name:
                return client
        return self.world.add_client(name)

    def _propose_if_free(self, slot: Slot, value: str) -> None:
        """Wait briefly for the leader to propose in `slot`. If it does not, make it propose a put of `value`."""
        world = self.world
        checker = world.consensus_checker
        leader = world.leader()
        if leader is None:
            return
        ballot = world.machines[leader].status().ballot

        def is_free() -> bool:
            is_taken = slot in checker.decided or (slot, ballot) in checker.proposals
            return world.leader() == leader and not is_taken

        world.run_until(lambda: not is_free(), within_s=world.config.latency_s)
        if is_free():
            self.recording.add_note(f"Node {leader} believes that slot {slot} is free, and proposes its own value.")
            self.propose(leader, "x", value)
            self.wait_for(f"node {leader} to propose", lambda: not is_free())

    def _start_and_connect(self) -> None:
        self._in_setup = True
        self.world.start()
        members = len(self.world.initial_members)
        links = members * (members - 1)
        self.wait_for("all nodes to connect", lambda: self.world.trace.counts["LinkUp"] == links)

    def _on_event(self, event: Event) -> None:
        is_heartbeat = isinstance(event, MessageSent) and isinstance(event.message, Heartbeat | HeartbeatReply)
        shows_leadership = is_heartbeat or isinstance(event, LeadershipChanged)
        if self._hides_leadership and shows_leadership:
            return
        self.recording.record(event)
        if not self._in_setup:
            self.trace.flush()

    def _is_stable(self) -> bool:
        leader = self.world.leader()
        if leader is None:
            return False

        leader_id = self.world.machines[leader].acceptor_id
        running = [machine for machine in self.world.machines.values() if machine.state is ProcessState.RUNNING]
        all_follow_leader = all(machine.status().leader == leader_id for machine in running)
        return all_follow_leader and self.world.caught_up(machine.id for machine in running)

    def _open_session(self, node: MachineId) -> None:
        """Make `node` open its own session.

        A node opens its session when it gets its first write. This method therefore submits a write and then cancels
        it.
        """
        machine = self.world.machines[node]
        slot = self.world.consensus_checker.decided_end
        writes: list[Write] = []
        entry = Entry(put=PutRequest(key=b"never written"))
        machine.run_on_replica(lambda replica, _now: writes.append(replica.writes.add(entry)))
        self.wait_for("the write to be queued", lambda: bool(writes))
        machine.run_on_replica(lambda replica, _now: replica.writes.cancel(writes[0]))
        self.wait_until_stable(
            f"node {node} to open a session", lambda: self.world.consensus_checker.decided_end > slot
        )


def _put_with_failover(client: Client, nodes: Sequence[int], put: Put, timeout_s: float) -> Script:
    """Try `nodes` in turn. The simulator sends each yielded `Attempt`, and resumes this generator with the reply."""
    operation = client.record_invocation(put)
    for node in nodes:
        reply = yield Attempt(node, put, timeout_s)
        if not isinstance(reply, Failed):
            client.record_return(operation, outcome_of(reply))
            return
        yield Sleep(timeout_s / 20)
    client.record_return(operation, Failed("rejected by every node"))
