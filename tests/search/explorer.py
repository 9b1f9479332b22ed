"""The search: every order of the steps that a scope allows, shortest runs first.

A *state* is the nodes and a set of *facts*: the messages sent, the durable votes, the decisions, and the scope's
inputs that are still unused. A message stays deliverable for ever, which covers any loss, order and repetition. Each
distinct node is stored once, and the production code runs once for each pair of a node and a step.

Four reductions skip states. They rest on two properties: a step changes only its own node, and more facts never
prevent a step. (More decisions only make the check of a later read stricter.)

1. **Fewer facts.** A state is skipped if an earlier one had the same nodes and all its facts. Whatever can follow it
   can follow that one. The two have the same votes, because a node keeps its whole log, so they fail the same checks.
2. **Replies.** A delivery that leaves its node unchanged, such as one that only causes a Nack, happens at once. It only
   adds facts, so by (1) the state without it is not needed.
3. **Silent steps.** A step that adds no fact is invisible to the other nodes and to the invariants, and stays possible
   whatever they do. It can therefore be put off until just before its node's next visible step. A *move* is any number
   of one node's silent steps followed by a visible one, and only the states between moves are stored.
4. **Needless silent steps.** A move is skipped if another adds the same facts, and silent steps lead on from there to
   the same node. They can still be taken in that node's next move.

The *length* of a run is its number of steps, not counting the replies of (2). No reduction replaces a run by a longer
one, so the first violation found is a shortest. test_explorer.py compares all this with a search that skips nothing.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import Final, NamedTuple, Self

from playground.driver import Crash, Decision, Deliver, Event, Node, Read, ReadAnswer, Step, Sync
from tests.search.invariants import Violation, find_violation
from tests.search.scopes import Scope
from tests.search.snapshots import Copy, RepeatedItem, Snapshot, Snapshots
from tests.search.text import describe_event, describe_step

Facts = int
"""A set of facts, with one bit for each."""

_ALL: Final[Facts] = -1


@dataclass(frozen=True, slots=True)
class Counterexample:
    """The steps that lead from empty nodes to `violation`."""

    scope: Scope
    steps: tuple[Step, ...]
    violation: Violation
    text: str

    @classmethod
    def replay(cls, scope: Scope, steps: tuple[Step, ...]) -> Self:
        """Take the steps on a new cluster, so that the result depends on none of the search's copies and reductions."""
        cluster, lines, violation = scope.new_cluster(), [], None
        for number, step in enumerate(steps, 1):
            assert violation is None, f"the run should have ended before {step}"
            assert cluster.can_take(step), f"the search took a step that is not possible: {step}"
            lines.append(f"{number:3}. {describe_step(step)}")
            try:
                events = cluster.take(step)
            except Exception as error:
                violation = Violation("Assertions", repr(error))
            else:
                violation = find_violation(cluster.events, scope)
                # Of the messages, only those that arrive are of interest.
                lines += [f"       {describe_event(e)}" for e in events if not isinstance(e, Deliver) or e in steps]
        assert violation is not None, f"the search found a violation that does not recur in {steps}"
        return cls(scope, steps, violation, "\n".join([f"Scope {scope.name} violates {violation}", *lines]))

    def __str__(self) -> str:
        return self.text


@dataclass(frozen=True, slots=True)
class Result:
    """How far a search has come.

    Attributes:
        states: Number of states that were checked, after the reductions.
        node_states: Number of distinct states of single nodes.
        length: All shorter runs have been checked. With a counterexample, this is its length.
        is_complete: Whether every run in the scope has been checked.
    """

    states: int
    node_states: int
    length: int
    cpu_s: float
    is_complete: bool = False
    counterexample: Counterexample | None = None


@dataclass(eq=False, slots=True)
class _NodeState:
    """One distinct state of a node, and what is known of the steps from it."""

    index: int  # in `Scope.nodes`
    snapshot: Snapshot
    possible: list[Step]  # other than deliveries
    tried: Facts = 0  # the messages that need not be delivered to it again
    replies: list["_Edge"] = field(default_factory=list)
    deliveries: list["_Edge"] = field(default_factory=list)  # those that change the node
    others: dict[int, list["_Edge"]] = field(default_factory=dict)  # by the number of decided slots, which reads note


class _Edge(NamedTuple):
    step: Step
    needs: Facts  # one of these: the message, or an unused input; 0 for a sync
    target: _NodeState
    adds: Facts


class _Move(NamedTuple):
    length: int
    steps: tuple[Step, ...]
    target: _NodeState
    uses: Facts  # inputs
    adds: Facts


class _State(NamedTuple):
    nodes: tuple[_NodeState, ...]
    facts: Facts
    previous: "_State | None" = None
    move: _Move | None = None


_SilentRuns = dict[tuple[_NodeState, Facts], tuple[Step, ...]]
"""A shortest series of silent steps for each node state that they reach, with the inputs that they use."""


class _OutOfTime(Exception):
    pass


class Explorer:
    """Searches one scope, once."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._stop_at = inf
        self._snapshots = Snapshots()
        self._node_states: dict[Snapshot, _NodeState] = {}
        self._spare: dict[_NodeState, Copy] = {}  # the copy that the last step used, if it is still unchanged
        self._bits = (1 << position for position in count())
        self._bit_of: dict[Event | Violation, Facts] = {}
        self._fact_of: dict[Facts, Event | Violation] = {}
        self._inputs: dict[Step, Facts] = {}
        self._all_inputs: Facts = 0
        for alternatives, times in Counter(scope.inputs).items():
            bits = sum(next(self._bits) for _ in range(times))
            assert self._inputs.keys().isdisjoint(alternatives), "two inputs must be equal or have no step in common"
            self._inputs |= dict.fromkeys(alternatives, bits)
            self._all_inputs |= bits
        self._inboxes: list[Facts] = [0 for _ in scope.nodes]
        # The facts that a node's moves depend on: the inputs, its inbox, and whatever it has added in any run.
        self._relevant: list[Facts] = [self._all_inputs for _ in scope.nodes]
        self._checked: Facts = 0  # the facts that are neither messages nor inputs
        self._decisions: Facts = 0
        self._valid: set[Facts] = set()  # sets of those that have passed the checks
        self._known_moves: dict[tuple[_NodeState, Facts], list[_Move]] = {}

    def run(self, *, cpu_s_max: float = inf, on_progress: Callable[[Result], None] = lambda _: None) -> Result:
        """Search until the scope is complete, an invariant fails or the processor time is used up."""
        started_at, states, length = time.process_time(), 0, 0

        def result(*, is_complete: bool = False, counterexample: Counterexample | None = None) -> Result:
            cpu_s = time.process_time() - started_at
            return Result(states, len(self._node_states), length, cpu_s, is_complete, counterexample)

        self._stop_at = started_at + cpu_s_max
        try:
            for length, state in self._states():  # noqa: B007 (`result` reads `length`)
                states += 1
                if self._is_violated(state.facts):
                    return result(counterexample=Counterexample.replay(self._scope, self._steps_to(state)))
                if states % 100 == 0:
                    self._check_time()
                    on_progress(result())
        except _OutOfTime:
            return result()
        return result(is_complete=True)

    def has_reached(self, goal: Callable[[Iterator[Event | Violation]], bool]) -> bool:
        """Return whether `run` has checked a state whose votes, decisions and recorded reads satisfy `goal`."""
        return any(goal(self._members(facts)) for facts in self._valid)

    def histories(self) -> dict[frozenset[Event | Violation], int]:
        """Search the whole scope. Return each set of votes and decisions, with the length of a shortest run to it."""
        lengths: dict[Facts, int] = {}
        for length, state in self._states():
            lengths.setdefault(state.facts & self._checked, length)
        return {frozenset(self._members(facts)): length for facts, length in lengths.items()}

    def shortest_run_to(self, goal: Callable[[Iterator[Event | Violation]], bool]) -> tuple[Step, ...] | None:
        """Return a shortest run whose votes and decisions satisfy `goal`, whatever invariants fail on the way."""
        states = (state for _, state in self._states() if goal(self._members(state.facts & self._checked)))
        return next(map(self._steps_to, states), None)

    def _check_time(self) -> None:
        if time.process_time() >= self._stop_at:
            raise _OutOfTime

    # States of the cluster

    def _states(self) -> Iterator[tuple[int, _State]]:
        """Yield the states in order of the length of the shortest run to them (Dijkstra's algorithm)."""
        nodes = tuple(map(self._intern, self._scope.new_cluster().nodes.values()))
        queues: defaultdict[int, list[tuple[_State, _Move]]] = defaultdict(list)
        visited: defaultdict[tuple[_NodeState, ...], list[Facts]] = defaultdict(list)

        def successors(length: int) -> Iterator[_State]:
            for previous, move in queues.pop(length):
                nodes = tuple(move.target if node.index == move.target.index else node for node in previous.nodes)
                facts, earlier = previous.facts & ~move.uses | move.adds, visited[nodes]
                # The earlier states include their replies, so there is no need to add these before comparing.
                if all(facts & ~other for other in earlier):
                    for reply in self._replies(nodes, facts):
                        facts |= reply.adds
                    earlier.append(facts)
                    yield _State(nodes, facts, previous, move)

        length, states = 0, iter([_State(nodes, self._all_inputs)])
        while True:
            for state in states:
                yield length, state
                for node in state.nodes:
                    for move in self._moves(node, state.facts):
                        queues[length + move.length].append((state, move))
            if not queues:
                return
            length = min(queues)
            states = successors(length)

    def _replies(self, nodes: tuple[_NodeState, ...], facts: Facts) -> Iterator[_Edge]:
        """Yield the deliveries that send something new and change no node, until there are no more."""
        before = None
        while facts != before:
            before = facts
            for node in nodes:
                self._try_deliveries(node, facts)
                for reply in node.replies:
                    if reply.needs & facts and reply.adds & ~facts:
                        facts |= reply.adds
                        yield reply

    def _is_violated(self, facts: Facts) -> bool:
        facts &= self._checked
        if facts not in self._valid:
            members = list(self._members(facts))
            if any(isinstance(fact, Violation) for fact in members) or find_violation(members, self._scope):
                return True
            self._valid.add(facts)
        return False

    def _steps_to(self, state: _State) -> tuple[Step, ...]:
        """Return the steps of the moves that led to `state`, and the replies that they depend on."""
        backwards: list[Step] = []
        needed: Facts = 0
        while state.previous is not None and state.move is not None:
            facts, replies = state.previous.facts | state.move.adds, []
            for reply in self._replies(state.nodes, facts):
                replies.append(reply._replace(adds=reply.adds & ~facts))
                facts |= reply.adds
            for reply in reversed(replies):
                if reply.adds & needed:
                    backwards.append(reply.step)
                    needed |= reply.needs
            backwards += reversed(state.move.steps)
            needed |= sum({self._bit_of[step] for step in state.move.steps if isinstance(step, Deliver)})
            state = state.previous
        return tuple(reversed(backwards))

    # Moves of one node

    def _moves(self, node: _NodeState, facts: Facts) -> list[_Move]:
        # Any node can add a decision, and reads depend on those of all nodes.
        facts &= self._relevant[node.index] | self._decisions
        if (node, facts) not in self._known_moves:
            _, moves = self._run_silently(node, facts)
            self._known_moves[node, facts] = self._without_needless_steps(moves, facts)
        return self._known_moves[node, facts]

    def _run_silently(self, start: _NodeState, facts: Facts) -> tuple[_SilentRuns, list[_Move]]:
        """Return all that silent steps can reach, by breadth-first search, and the moves that go on from there."""
        decided_end = max((decision.slot + 1 for decision in self._members(facts & self._decisions)), default=0)
        runs: _SilentRuns = {(start, 0): ()}
        queue, moves = [*runs], []
        for node, used in queue:
            steps = runs[node, used]
            self._try_deliveries(node, facts)
            for step, needs, _, adds in node.replies:
                if needs & facts and adds & ~facts:
                    moves.append(_Move(len(steps), (*steps, step), node, used, adds & ~facts))
            for step, needs, target, adds in node.deliveries + self._other_edges(node, decided_end):
                available = needs & facts & ~used
                if needs and not available:
                    continue
                uses = used | available & -available & self._all_inputs  # the lowest bit, as equal inputs are alike
                if adds & ~facts:
                    moves.append(_Move(len(steps) + 1, (*steps, step), target, uses, adds & ~facts))
                elif (target, uses) not in runs:
                    runs[target, uses] = (*steps, step)
                    queue.append((target, uses))
        return runs, moves

    def _without_needless_steps(self, moves: list[_Move], facts: Facts) -> list[_Move]:
        kept: list[_Move] = []
        by_facts_added: defaultdict[Facts, list[_Move]] = defaultdict(list)
        for move in sorted(moves, key=lambda move: move.length):
            by_facts_added[move.adds].append(move)
        for alike in by_facts_added.values():
            while alike:
                kept.append(first := alike.pop(0))
                if alike:
                    runs, _ = self._run_silently(first.target, facts & ~first.uses | first.adds)
                    lengths = {(node, used | first.uses): first.length + len(run) for (node, used), run in runs.items()}
                    alike[:] = [m for m in alike if lengths.get((m.target, m.uses), inf) > m.length]
        return kept

    # Single steps, which run the production code

    def _try_deliveries(self, node: _NodeState, facts: Facts) -> None:
        untried = facts & self._inboxes[node.index] & ~node.tried
        if not untried:
            return
        self._check_time()  # with a bug in the core, the silent steps of a single move may never end
        node.tried |= untried
        for step in self._members(untried):
            edge = self._take(node, step, needs=self._bit_of[step], decided_end=0)
            if edge is None:
                continue
            if edge.target is not node or edge.adds & self._checked:
                node.deliveries.append(edge)
            elif edge.adds:
                node.replies.append(edge)

    def _other_edges(self, node: _NodeState, decided_end: int) -> list[_Edge]:
        if decided_end not in node.others:
            # Only a read depends on `decided_end`.
            edges = [edge for edge in next(iter(node.others.values()), ()) if not isinstance(edge.step, Read)]
            for step in node.possible:
                if not node.others or isinstance(step, Read):
                    edge = self._take(node, step, needs=self._inputs.get(step, 0), decided_end=decided_end)
                    edges += [edge] if edge else []
            node.others[decided_end] = edges
        return node.others[decided_end]

    def _take(self, source: _NodeState, step: Step, *, needs: Facts, decided_end: int) -> _Edge | None:
        """Take a step on a copy of the node. Return None if that leaves the scope."""
        copy = self._spare.pop(source, None) or Copy(source.snapshot)
        node: Node = copy.root
        try:
            events = node.take(step, decided_end=decided_end)
        except Exception as error:
            return _Edge(step, needs, source, self._add(Violation("Assertions", repr(error)), source.index))
        if copy.is_unchanged():
            target, self._spare = source, {source: copy}
        elif not self._scope.allows(node):
            return None
        else:
            try:
                target = self._intern(node)
            except RepeatedItem:
                return None
        adds = 0
        for event in events:
            if isinstance(event, Deliver) and self._scope.loses(event):
                continue
            # Leaving out the correct answers to reads saves states.
            if not isinstance(event, ReadAnswer) or self._scope.records_reads or find_violation([event], self._scope):
                adds |= self._add(event, source.index)
        return _Edge(step, needs, target, adds)

    def _intern(self, node: Node) -> _NodeState:
        snapshot = self._snapshots.save(node)
        if snapshot not in self._node_states:
            possible = [step for step in (Sync(node.id), *self._inputs) if step.node == node.id and node.can_take(step)]
            state = self._node_states[snapshot] = _NodeState(self._scope.nodes.index(node.id), snapshot, possible)
            if self._scope.is_blocked(node):
                state.possible, state.tried = [step for step in possible if isinstance(step, Sync | Crash)], _ALL
        return self._node_states[snapshot]

    # Sets of facts

    def _add(self, fact: Event | Violation, node_index: int) -> Facts:
        """Return the bit of a fact that a node has caused."""
        if fact not in self._bit_of:
            bit = self._bit_of[fact] = next(self._bits)
            self._fact_of[bit] = fact
            self._relevant[node_index] |= bit
            if isinstance(fact, Deliver):
                receiver_index = self._scope.nodes.index(fact.node)
                self._inboxes[receiver_index] |= bit
                self._relevant[receiver_index] |= bit
            else:
                self._checked |= bit
                self._decisions |= bit if isinstance(fact, Decision) else 0
        return self._bit_of[fact]

    def _members(self, facts: Facts) -> Iterator[Event | Violation]:
        while facts:
            bit = facts & -facts
            yield self._fact_of[bit]
            facts ^= bit
