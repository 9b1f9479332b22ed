"""Hypothesis searches for a schedule of events on five Paxos nodes that violates a safety invariant.

Messages may be delayed, duplicated or lost, and a node may crash between any two steps. The cluster's consensus checker
verifies every message, log write and decision; the invariants at the end add checks on the reported status.

`cluster.core(n)` is node n's `Paxos` object, and `proposal_capacity` how many more values it may propose. A membership
change takes effect `reconfig_delay_slots` after the one that decides it.
"""

import contextlib

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from kvstore.paxos.types import AcceptorId, Configuration, NotLeader, TooManySlotsInFlight
from tests.paxos.cluster import Cluster

NODES = tuple(AcceptorId(number) for number in range(1, 6))
IN_FLIGHT_MAX = 60

nodes = st.sampled_from(NODES)
quorums = st.sets(nodes, min_size=3)
groups = st.sets(nodes)
indexes = st.integers(0, IN_FLIGHT_MAX - 1)


class PaxosMachine(RuleBasedStateMachine):
    """Uses tiny limits, so that a full proposal pipeline, paged messages and cache eviction occur quickly."""

    @initialize(
        seed=st.integers(0, 3), terms=st.lists(st.tuples(nodes, quorums, st.integers(1, 2), groups), max_size=3)
    )
    def set_up(self, seed: int, terms: list[tuple[AcceptorId, set[AcceptorId], int, set[AcceptorId]]]) -> None:
        """Start after up to three leader terms, each a tuple (candidate, voters, slots proposed, receivers)."""
        self.cluster = Cluster(
            NODES, seed=seed, reconfig_delay_slots=4, inflight_slots_max=2, page_entries_max=1, cached_slots_max=2
        )
        self.proposals = 0
        for node_id, voters, slots, receivers in terms:
            self.campaign(node_id, voters)
            for _ in range(slots):
                self.propose(node_id)
            self.run_group(receivers | {node_id})
            self.cluster.network.clear()

    # Clients

    @rule(node_id=nodes)
    def propose(self, node_id: AcceptorId) -> None:
        if node_id not in self.cluster.up:
            return
        self.proposals += 1
        try:
            self.cluster.propose(node_id, b"%d" % self.proposals)
        except (NotLeader, TooManySlotsInFlight):
            assert self.cluster.core(node_id).proposal_capacity == 0

    @precondition(lambda self: self.cluster.leaders())
    @rule()
    def propose_to_the_leader(self) -> None:
        self.propose(self.cluster.leader())

    @precondition(lambda self: self.cluster.leaders())
    @rule(voters=quorums)
    def reconfigure(self, voters: set[AcceptorId]) -> None:
        self.proposals += 1
        learners = tuple(n for n in NODES if n not in voters)
        configuration = Configuration(epoch=self.proposals + 1, voters=tuple(sorted(voters)), learners=learners)
        with contextlib.suppress(NotLeader, TooManySlotsInFlight):
            self.cluster.propose_configuration(self.cluster.leader(), configuration)

    @precondition(lambda self: self.cluster.leaders())
    @rule(successor=nodes)
    def transfer(self, successor: AcceptorId) -> None:
        leader = self.cluster.leader()
        if successor != leader:
            self.cluster.transfer(leader, successor)

    # The network

    @precondition(lambda self: self.cluster.network)
    @rule(index=indexes)
    def deliver(self, index: int) -> None:
        self.cluster.deliver(index % len(self.cluster.network))

    @precondition(lambda self: self.cluster.network)
    @rule(count=st.integers(2, 20))
    def deliver_in_order(self, count: int) -> None:
        for _ in range(min(count, len(self.cluster.network))):
            self.cluster.deliver()

    @precondition(lambda self: self.cluster.network)
    @rule(node_id=nodes)
    def deliver_all_to(self, node_id: AcceptorId) -> None:
        while (index := next((i for i, p in enumerate(self.cluster.network) if p.to == node_id), None)) is not None:
            self.cluster.deliver(index)

    @precondition(lambda self: self.cluster.network)
    @rule(index=indexes)
    def duplicate(self, index: int) -> None:
        self.cluster.deliver(index % len(self.cluster.network), keep=True)

    @precondition(lambda self: self.cluster.network)
    @rule(index=indexes)
    def drop(self, index: int) -> None:
        self.cluster.drop(index % len(self.cluster.network))

    @precondition(lambda self: self.cluster.network)
    @rule()
    def drop_all(self) -> None:
        self.cluster.network.clear()

    @rule(one=nodes, other=nodes)
    def block_link(self, one: AcceptorId, other: AcceptorId) -> None:
        """Block one direction of a link."""
        if one != other:
            self.cluster.blocked.add((one, other))

    @precondition(lambda self: self.cluster.blocked)
    @rule()
    def heal(self) -> None:
        self.cluster.heal()

    @precondition(lambda self: self.cluster.up)
    @rule(node_id=nodes, peer=nodes)
    def report_lost_link(self, node_id: AcceptorId, peer: AcceptorId) -> None:
        if node_id in self.cluster.up and node_id != peer:
            self.cluster.link_lost(node_id, peer)

    # Disks

    @rule(node_id=nodes)
    def persist(self, node_id: AcceptorId) -> None:
        self.cluster.persist(node_id)

    @rule()
    def persist_everywhere(self) -> None:
        self.cluster.persist_everywhere()

    @precondition(lambda self: self.cluster.up)
    @rule(node_id=nodes, synced=st.integers(0, 2))
    def crash(self, node_id: AcceptorId, synced: int) -> None:
        """Cut the node's power after `synced` of its pending log writes have reached the disk."""
        if node_id in self.cluster.up:
            self.cluster.crash(node_id, synced=synced)

    @precondition(lambda self: self.cluster.down)
    @rule(index=indexes)
    def restart(self, index: int) -> None:
        self.cluster.restart(self.cluster.down[index % len(self.cluster.down)])

    @rule(node_id=nodes, fraction=st.sampled_from((0.5, 1.0)), truncate=st.booleans())
    def checkpoint(self, node_id: AcceptorId, fraction: float, truncate: bool) -> None:
        """Sync `fraction` of the node's applied slots to its state machine on disk, and optionally truncate its log."""
        if node_id in self.cluster.up:
            self.cluster.checkpoint(node_id, applied_end=int(self.cluster.nodes[node_id].applied_end * fraction))
            if truncate:
                self.cluster.truncate_log(node_id)

    # Time

    @rule(seconds=st.sampled_from((0.005, 0.1, 0.5, 2.0)))
    def pass_time(self, seconds: float) -> None:
        self.cluster.pass_time(seconds)

    @precondition(lambda self: self.cluster.up)
    @rule(node_id=nodes)
    def fire_next_timer(self, node_id: AcceptorId) -> None:
        """Jump to this node's next timer, even if other nodes' timers expire earlier."""
        if node_id in self.cluster.up:
            self.cluster.now = max(self.cluster.now, self.cluster.core(node_id).next_deadline())
            self.cluster.tick(node_id)

    # Compound steps, which reach deep states quickly

    @rule(group=quorums)
    def run_group(self, group: set[AcceptorId]) -> None:
        """Deliver messages and complete writes within `group` until it is idle."""
        for _ in range(100):
            deliverable = (i for i, p in enumerate(self.cluster.network) if p.to in group and p.sender in group)
            if (index := next(deliverable, None)) is not None:
                self.cluster.deliver(index)
            elif not self.cluster.persist_everywhere(among=group):
                return

    @rule(node_id=nodes, group=quorums)
    def campaign(self, node_id: AcceptorId, group: set[AcceptorId]) -> None:
        """Try to get the node elected by `group`."""
        for _ in range(5):
            if node_id in self.cluster.leaders():
                return
            self.fire_next_timer(node_id)
            for member in self.cluster.up:
                if member in group:
                    self.cluster.tick(member)
            self.run_group(group | {node_id})

    @precondition(lambda self: self.cluster.leaders())
    @rule(group=groups, slots=st.integers(1, 2), index=indexes)
    def replicate(self, group: set[AcceptorId], slots: int, index: int) -> None:
        """Have a leader, possibly a stale one, propose values that reach only `group`."""
        leaders = self.cluster.leaders()
        for _ in range(slots):
            self.propose(leaders[index % len(leaders)])
        self.run_group(group | {leaders[index % len(leaders)]})

    # After every step

    @invariant()
    def drop_oldest_messages(self) -> None:
        """Bound the search space. This is housekeeping rather than a check."""
        del self.cluster.network[: max(0, len(self.cluster.network) - IN_FLIGHT_MAX)]

    @invariant()
    def reported_promises_are_durable(self) -> None:
        for node_id in self.cluster.up:
            assert self.cluster.core(node_id).status().promised <= self.cluster.checker.durable_promise(node_id)

    @invariant()
    def one_leader_per_ballot(self) -> None:
        for node_id in self.cluster.leaders():
            assert self.cluster.core(node_id).status().ballot.acceptor_id == node_id


SETTINGS = settings(
    max_examples=400, stateful_step_count=60, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck)
)


@pytest.mark.slow
def test_fixed_schedules() -> None:
    run_state_machine_as_test(PaxosMachine, settings=SETTINGS)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_fresh_schedules() -> None:
    run_state_machine_as_test(
        PaxosMachine, settings=settings(SETTINGS, max_examples=2000, stateful_step_count=120, derandomize=False)
    )
