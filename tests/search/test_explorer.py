"""The reductions lose nothing: the search reaches what a plain search of every single step reaches, as early."""

from collections import deque
from collections.abc import Iterator
from functools import cache

import pytest

from kvstore.paxos import CatchUp, Heartbeat, HeartbeatReply
from playground.driver import NODES, Campaign, Crash, Decision, Deliver, Event, Node, Propose, Step, Sync, Vote
from tests.search.explorer import Explorer
from tests.search.scopes import BETWEEN_A_AND_B, SCOPES, A, B, C, Scope, crash_of, each
from tests.search.snapshots import Copy, RepeatedItem, Snapshot, Snapshots


def plain_search(scope: Scope) -> dict[frozenset[Event], int]:
    """Return what `Explorer.histories` would without reductions, for a scope without reads."""
    snapshots = Snapshots()

    @cache
    def take(snapshot: Snapshot, step: Step) -> tuple[Snapshot, frozenset[Event]] | None:
        node = Copy(snapshot).root
        if not node.can_take(step) or (scope.is_blocked(node) and not isinstance(step, Sync | Crash)):
            return None
        events = [e for e in node.take(step, decided_end=0) if not (isinstance(e, Deliver) and scope.loses(e))]
        try:
            return (snapshots.save(node), frozenset(events)) if scope.allows(node) else None
        except RepeatedItem:
            return None

    def choices(events: frozenset[Event], inputs: frozenset[int]) -> Iterator[tuple[Step, frozenset[int]]]:
        yield from ((step, inputs) for step in (*map(Sync, NODES), *events) if isinstance(step, Sync | Deliver))
        yield from ((step, inputs - {number}) for number in inputs for step in scope.inputs[number])

    start = tuple(snapshots.save(Node(node)) for node in NODES), frozenset(), frozenset(range(len(scope.inputs)))
    queue, seen, lengths = deque([(0, start)]), set(), {}
    while queue:
        length, state = queue.popleft()
        if state in seen:
            continue
        seen.add(state)
        nodes, events, inputs = state
        lengths.setdefault(frozenset(event for event in events if not isinstance(event, Deliver)), length)
        for step, inputs_left in choices(events, inputs):
            index = NODES.index(step.node)
            if outcome := take(nodes[index], step):
                after = (*nodes[:index], outcome[0], *nodes[index + 1 :]), events | outcome[1], inputs_left
                if isinstance(step, Deliver) and after[0] == nodes:
                    queue.appendleft((length, after))  # a reply does not count towards the length
                else:
                    queue.append((length + 1, after))
    return lengths


_ONE_LEADER = each(Campaign(A), Propose(A, b"x", awaited_by=(C,)))
_TWO_LEADERS = each(Campaign(A), Campaign(B), Propose(A, b"x"), Propose(B, b"y"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "scope",
    [
        Scope("one leader", "", _ONE_LEADER + crash_of(C), lost=(HeartbeatReply,), cut=BETWEEN_A_AND_B),
        Scope("two leaders", "", _TWO_LEADERS, lost=(Heartbeat, CatchUp), cut=BETWEEN_A_AND_B, blocks_on_writes=True),
    ],
    ids=lambda scope: scope.name,
)
def test_reductions_keep_every_history_and_its_length(scope: Scope) -> None:
    expected, found = plain_search(scope), Explorer(scope).histories()
    assert {type(event) for history in expected for event in history} == {Vote, Decision}
    assert all(expected[history] <= length for history, length in found.items())
    for history, length in expected.items():
        # After a crash, the same nodes can have a past with more decisions, which stands in for this one.
        assert any(
            history <= other
            and all(isinstance(event, Decision) for event in other - history)
            and found[other] <= length
            for other in found
        ), history


def test_search_that_runs_out_of_time_is_not_complete() -> None:
    result = Explorer(SCOPES["duel"]).run(cpu_s_max=0)
    assert result.states > 0
    assert not result.is_complete
