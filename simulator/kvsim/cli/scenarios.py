"""The scripts behind `kv-sim run`: rounds of writes, and the named scenarios of the Paxos tutorial.

A scenario waits for a precise event, such as a persisted acceptance, before it injects a fault. It therefore works with
any seed; the seed only affects timing, such as which node campaigns first.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random
from typing import Final

from kvsim.cli.cluster import ScriptedCluster, config_for_readable_traces
from kvsim.events import Event, LogWritePersisted, MessageDropped, PhaseBegan
from kvsim.faults import Fault, FaultKind, draw_plan
from kvsim.nemesis import Nemesis
from kvsim.world import WorldConfig
from kvstore.paxos.durability import AcceptRecord, PromiseRecord
from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept
from kvstore.paxos.types import NodeId
from kvstore.replica.membership.changes import RemoveMember

_THREE_NODES: Final = config_for_readable_traces(3)
_CLIENT_NAMES: Final = ("alice", "bob", "carol", "dave", "erin", "frank", "grace", "heidi", "ivan")


@dataclass(frozen=True, slots=True)
class Scenario:
    """A script and the settings of its cluster.

    `seed` is the seed that is used by default. It produces the trace that the tutorial shows.
    """

    script: Callable[[ScriptedCluster], None]
    seed: int = 1
    config: WorldConfig = _THREE_NODES


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteRounds:
    """A script in which each proposer submits one write per round.

    With a single proposer, the script shows the steady state of Multi-Paxos. With several proposers, they all campaign
    for the leadership in every round, and preempt each other ("Paxos Made Simple", section 2.4). With `faults`, the
    script slows down to one round per election timeout, and the cluster must converge once the faults end.
    """

    rounds: int
    proposers: int = 1
    faults: tuple[FaultKind, ...] = ()

    def __call__(self, cluster: ScriptedCluster) -> None:
        """Start `cluster` and run all rounds."""
        world = cluster.world
        rng = world.rng("rounds")
        nemesis = Nemesis(world, self._draw_faults(cluster, rng))
        world.start()
        nemesis.start()

        for round_number in range(1, self.rounds + 1):
            if not self.faults:
                cluster.wait_until_stable("a stable leader")
            self._run_round(cluster, round_number, rng)
            if self.faults:
                round_ends_at = round_number * world.config.election_timeout_s
                world.run_for(max(0.0, round_ends_at - world.scheduler.now))

        if self.faults:
            self._end_faults(cluster, nemesis)
        cluster.wait_until_stable("all nodes to catch up")

    def _end_faults(self, cluster: ScriptedCluster, nemesis: Nemesis) -> None:
        """Begin the fault-free part of the run, in which the cluster must make progress."""
        world = cluster.world
        world.trace.emit(PhaseBegan(world.scheduler.now, "liveness"))
        cluster.recording.add_note("All faults end. The cluster must now recover.")
        with world.errors_as_invariant_violations():
            nemesis.stop()
        cluster.wait_for(
            "membership changes to finish",
            lambda: not world.unfinished_membership_changes(),
            timeout_s=3 * world.config.recovery_timeout_s,
        )

    def _run_round(self, cluster: ScriptedCluster, round_number: int, rng: Random) -> None:
        """Start one put for each proposer, and wait until all puts have finished.

        If there are several proposers, also make each proposer campaign, unless it is already the leader.
        """
        world = cluster.world
        election_s = world.config.election_timeout_s
        cluster.recording.add_note(f"Round {round_number}")
        for proposer, name in enumerate(_CLIENT_NAMES[: self.proposers], 1):
            node = proposer
            if self.proposers == 1:
                node = world.leader() or rng.choice(world.machine_ids)
            elif world.machines[node].is_up and cluster.role(node) is not Role.LEADER:
                cluster.campaign(node)
            peers = [peer for peer in world.machine_ids if peer != node]
            cluster.put(name, node, key=f"round{round_number}", value=name, timeout_s=4 * election_s, fallbacks=peers)
            if proposer < self.proposers:
                world.run_for(world.config.latency_s * rng.uniform(0.0, 2.0))
        cluster.wait_for(
            f"round {round_number} to end", cluster.clients_done, timeout_s=5 * world.config.nodes * election_s
        )

    def _draw_faults(self, cluster: ScriptedCluster, rng: Random) -> tuple[Fault, ...]:
        """Draw a fault plan. To keep the trace readable, keep only about two faults for every three rounds."""
        timeout_s = cluster.world.config.election_timeout_s
        end_s = self.rounds * timeout_s if self.faults else 0.0
        plan = draw_plan(
            rng, nodes=tuple(cluster.world.machine_ids), kinds=self.faults, end_s=end_s, election_timeout_s=timeout_s
        )

        wanted = max(1, self.rounds * 2 // 3)
        count = min(wanted, len(plan))
        indexes = sorted(rng.sample(range(len(plan)), count))
        return tuple(replace(plan[index], id=fault_id) for fault_id, index in enumerate(indexes, 1))


def _run_single_value(cluster: ScriptedCluster) -> None:
    """Show basic Paxos: two proposers compete for one slot."""

    def prepare(node: int, note: str) -> None:
        cluster.recording.add_note(note)
        cluster.campaign(node)
        cluster.wait_for(f"a quorum to promise node {node}", lambda: cluster.role(node) is Role.LEADER)

    # In the tutorial's exercises, the student breaks the rule by which a leader selects its value. Disable the check of
    # that rule, so that the run continues past the wrong proposal and shows a second value being chosen.
    cluster.world.consensus_checker.checks_value_selection = False
    cluster.start_without_leader()

    cluster.start_trace("Node 1 wants x=red and node 3 wants x=blue. They can reach only node 2.")
    cluster.partition("nodes 1 and 3 cannot reach each other", [(1, 3), (3, 1)])

    prepare(1, "Node 1 runs phase 1. No value is reported, so it may propose its own.")
    prepare(3, "Node 3 runs phase 1 with a higher ballot, and may propose its own value too.")

    cluster.recording.add_note("Node 1 runs phase 2, but node 2 has promised a higher ballot.")
    cluster.propose(1, "x", "red")
    cluster.wait_for("node 1 to be rejected", lambda: cluster.role(1) is Role.FOLLOWER)

    cluster.recording.add_note("Node 3 runs phase 2. Its value is chosen, and it crashes before it finds out.")
    cluster.propose(3, "x", "blue")
    cluster.wait_for("a value to be chosen", lambda: bool(cluster.recording.chosen_ballots))
    cluster.world.crash(3)

    prepare(1, "Node 1 tries again. It still wants red, but must propose the value that phase 1 reports.")
    cluster.recover_slots(1, own_value="red")


def _run_clean(cluster: ScriptedCluster) -> None:
    """Show one election and two writes, without faults."""
    cluster.world.start()
    cluster.wait_until_stable("a leader")
    leader = cluster.world.leader()
    assert leader is not None

    cluster.recording.add_note("Phase 1 is complete. A client writes to the leader.")
    cluster.put("alice", leader, "x", "1")
    cluster.wait_until_stable("the first write", cluster.clients_done)

    cluster.recording.add_note("Each further write needs only phase 2.")
    cluster.put("alice", leader, "x", "2")
    cluster.wait_until_stable("the second write", cluster.clients_done)


def _run_duel(cluster: ScriptedCluster) -> None:
    """Show two proposers that preempt each other."""

    def preempt(node: int, client: str | None = None) -> None:
        cluster.wait_for(f"node {node} to be a follower", lambda: cluster.role(node) is Role.FOLLOWER)
        cluster.campaign(node)
        if client:
            cluster.put(client, node, "x", str(node))
        _wait_for_record(cluster, PromiseRecord, nodes=(1,), proposer=node)

    cluster.start_with_leader(1)

    cluster.start_trace("Nodes 2 and 3 each receive a write and are forced to campaign without a pre-vote.")
    preempt(2, "alice")
    preempt(3, "bob")
    preempt(2)

    cluster.recording.add_note("The forced campaigns end. A preempted node now backs off for a random time.")
    cluster.wait_until_stable("both writes", cluster.clients_done)


def _run_leader_crash(cluster: ScriptedCluster) -> None:
    """Show a new leader completing a write that the crashed leader left undecided."""
    cluster.start_with_leader(1)

    cluster.start_trace("Node 1 is the leader. It will crash in the middle of phase 2.")
    cluster.put("alice", 1, "x", "1")
    _wait_for_record(cluster, AcceptRecord, nodes=(2, 3), proposer=1)
    cluster.world.crash(1)

    cluster.recording.add_note("The value may be chosen, but no running node knows. The next leader must recover it.")
    cluster.recover_slots(1, own_value="new")
    _restart_and_catch_up(cluster, 1)


def _run_adoption(cluster: ScriptedCluster) -> None:
    """Show a leader that finds two values for one slot in phase 1, and adopts the value with the higher ballot."""
    world = cluster.world
    cluster.start_with_leader(1)

    cluster.start_trace("Node 1 accepts alice's value, but its Accept messages are lost and it crashes.")
    cluster.partition("node 1 cannot send to nodes 2 and 3", [(1, 2), (1, 3)])
    cluster.put("alice", 1, "x", "alice")
    _wait_for_record(cluster, AcceptRecord, nodes=(1,), proposer=1)
    world.crash(1)
    cluster.heal()

    cluster.recording.add_note("Node 2 becomes leader with node 3's promise. Neither has seen alice's value.")
    cluster.campaign(2)
    cluster.wait_until_stable("node 2 to become leader", lambda: cluster.role(2) is Role.LEADER)

    cluster.recording.add_note("Only node 2 accepts bob's value for the same slot. Then nodes 2 and 3 crash.")
    cluster.partition("node 2 cannot send to node 3", [(2, 3)])
    cluster.put("bob", 2, "x", "bob")
    _wait_for_record(cluster, AcceptRecord, nodes=(2,), proposer=2)
    world.crash(2)
    world.crash(3)
    cluster.heal()

    cluster.recording.add_note("Nodes 1 and 2 restart. Node 1 campaigns, and phase 1 finds both values.")
    world.restart(1)
    world.restart(2)
    cluster.wait_for("nodes 1 and 2 to connect", lambda: world.network.is_connected(*world.machine_ids[:2]))
    cluster.campaign(1)
    cluster.recover_slots(1, own_value="new")
    _restart_and_catch_up(cluster, 3)


def _run_gap(cluster: ScriptedCluster) -> None:
    """Show a new leader filling an empty slot with a no-op."""
    cluster.start_with_leader(1)

    cluster.start_trace("Node 1 proposes in two slots. The Accept messages for the first are lost.")
    cluster.partition("node 1 cannot send to nodes 2 and 3", [(1, 2), (1, 3)])
    cluster.put("alice", 1, "x", "1")
    cluster.wait_for_event("a lost Accept", _is_lost_accept)
    cluster.wait_for("a second lost Accept", lambda: cluster.recording.drop_counts.total() >= 2)
    cluster.heal()

    cluster.recording.add_note("The partition heals before the second write.")
    cluster.put("bob", 1, "y", "2")
    _wait_for_record(cluster, AcceptRecord, nodes=(2, 3), proposer=1)
    cluster.world.crash(1)

    cluster.recording.add_note("Only the second slot reached a follower, so the log has a gap.")
    cluster.recover_slots(2, own_value="new")
    _restart_and_catch_up(cluster, 1)


def _run_partition(cluster: ScriptedCluster) -> None:
    """Show that only the majority side of a partition can decide."""
    cluster.start_with_leader(1)

    cluster.start_trace("Node 1, the leader, is isolated and receives a write before it notices.")
    cluster.partition("node 1 is isolated", [(1, 2), (1, 3), (2, 1), (3, 1)])
    cluster.put("alice", 1, "x", "minority")
    cluster.wait_for("the majority to elect a leader", lambda: Role.LEADER in (cluster.role(2), cluster.role(3)))
    leader = 2 if cluster.role(2) is Role.LEADER else 3

    cluster.recording.add_note(f"Nodes 2 and 3 form a quorum, so node {leader} can serve bob's write.")
    bob = cluster.put("bob", leader, "x", "majority")
    cluster.wait_for("bob's write", lambda: bob.done)
    cluster.wait_for("node 1 to step down", lambda: cluster.role(1) is not Role.LEADER)

    cluster.recording.add_note("The partition heals. Node 1 catches up and retries alice's write.")
    cluster.heal()
    cluster.wait_until_stable("alice's write", cluster.clients_done)


def _run_reconfiguration(cluster: ScriptedCluster) -> None:
    """Show a node joining and the leader removing itself."""
    world = cluster.world
    cluster.start_with_leader(1)

    cluster.start_trace("Node 4 starts with an empty disk and asks to join.")
    world.join(4)
    cluster.wait_for("node 4 to be admitted", lambda: cluster.role(4) is not None)

    cluster.recording.add_note("Node 4 is a learner. The leader promotes it once it has caught up.")
    cluster.wait_until_stable("node 4 to be promoted", lambda: not world.unfinished_membership_changes())

    cluster.recording.add_note("A quorum is now three of four. Node 1, the leader, is asked to remove itself.")
    world.change_membership(1, RemoveMember(NodeId(1)))
    cluster.wait_until_stable(
        "node 1 to exit", lambda: cluster.role(1) is None and not world.unfinished_membership_changes()
    )

    cluster.recording.add_note("Nodes 2, 3 and 4 continue without it.")
    cluster.put("alice", 4, "x", "1")
    cluster.wait_until_stable("the write", cluster.clients_done)


def _wait_for_record(
    cluster: ScriptedCluster, kind: type[PromiseRecord | AcceptRecord], *, nodes: tuple[int, ...], proposer: int
) -> None:
    """Run until one of `nodes` persists a promise or acceptance for a ballot of `proposer`."""

    def persists_record(event: Event) -> bool:
        if not isinstance(event, LogWritePersisted) or event.node not in nodes:
            return False
        ballots = [record.ballot for record in event.write.records if isinstance(record, kind)]
        # A ballot's `acceptor_id` identifies the node that proposes in that ballot.
        return any(ballot.acceptor_id == proposer for ballot in ballots)

    cluster.wait_for_event(f"one of the nodes {nodes} to persist a {kind.__name__}", persists_record)


def _is_lost_accept(event: Event) -> bool:
    return isinstance(event, MessageDropped) and isinstance(event.message, Accept)


def _restart_and_catch_up(cluster: ScriptedCluster, node: int) -> None:
    cluster.recording.add_note(f"Node {node} restarts and catches up.")
    cluster.world.restart(node)
    cluster.wait_until_stable(
        f"node {node} to catch up", lambda: cluster.clients_done() and cluster.role(node) is not None
    )


SCENARIOS: Final = {
    # In this scenario, the heartbeat interval and the election timeout are long, so that a node starts a ballot only
    # when the script tells it to.
    "single-value": Scenario(_run_single_value, config=replace(_THREE_NODES, heartbeat_s=1.0, election_timeout_s=5.0)),
    "clean": Scenario(_run_clean),
    "duel": Scenario(_run_duel, seed=15),
    "leader-crash": Scenario(_run_leader_crash, seed=13),
    "adoption": Scenario(_run_adoption, seed=7),
    "gap": Scenario(_run_gap, seed=5),
    "partition": Scenario(_run_partition, seed=29),
    "reconfiguration": Scenario(
        _run_reconfiguration,
        # A membership change takes effect `reconfig_delay_slots` slots after the slot in which it was chosen. A small
        # delay shortens the trace.
        config=replace(config_for_readable_traces(4), initial_members=3, reconfig_delay_slots=2, inflight_slots_max=2),
    ),
}
