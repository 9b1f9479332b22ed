"""Snapshots copy a graph faithfully, and are equal exactly when the graphs are."""

from collections import Counter, defaultdict, deque
from contextlib import suppress
from dataclasses import dataclass
from random import Random

import pytest

from playground.driver import NODES, Campaign, Cluster, Crash, Decision, Deliver, Propose, Read, Sync, Timeout
from tests.search.snapshots import Copy, RepeatedItem, Snapshots


@dataclass(slots=True)
class Leaf:
    numbers: list[int]


class Graph:
    def __init__(self) -> None:
        self.leaf = Leaf([1])
        self.by_id = {2: self.leaf, 1: Leaf([1])}
        self.by_name = defaultdict(list, {"b": [], "a": [(0, self.leaf)]})
        self.queue = deque([1, 1], maxlen=2)
        self.members = {3}
        self.callback = self.append

    def append(self) -> None:
        self.leaf.numbers.append(2)


def test_copy_shares_within_itself_but_not_with_the_original() -> None:
    original = Graph()
    copy = Copy(Snapshots().save(original)).root
    copy.callback()
    assert copy.by_id[2] is copy.by_name["a"][0][1] is copy.leaf == Leaf([1, 2])
    assert original.leaf == copy.by_id[1] == Leaf([1])
    assert (copy.queue.maxlen, copy.members, copy.by_name["new"]) == (2, {3}, [])


@pytest.mark.parametrize(
    "change",
    [
        Graph.append,
        lambda graph: setattr(graph, "new_field", 0),
        lambda graph: setattr(graph.leaf, "numbers", []),
        lambda graph: graph.by_id.pop(1),
        lambda graph: graph.by_name["b"].append(0),
        lambda graph: graph.queue.append(2),
        lambda graph: graph.members.clear(),
    ],
)
def test_any_change_shows(change) -> None:
    snapshots = Snapshots()
    before = snapshots.save(Graph())
    copy = Copy(before)
    assert copy.is_unchanged()
    assert snapshots.save(copy.root) is before
    change(copy.root)
    assert not copy.is_unchanged()
    assert snapshots.save(copy.root) is not before


def test_only_the_order_of_integer_keys_is_ignored() -> None:
    save = Snapshots().save
    assert save({1: None, 2: None}) is save({2: None, 1: None})
    assert save({"a": None, "b": None}) is not save({"b": None, "a": None})


def test_closure_over_mutable_state_is_refused() -> None:
    numbers: list[int] = []
    with pytest.raises(TypeError, match="captures mutable state"):
        Snapshots().save([lambda: numbers])


@pytest.mark.slow
def test_nodes_that_are_copied_at_every_step_behave_like_the_originals() -> None:
    snapshots, rng, decided_slots = Snapshots(), Random(1), set()
    for _ in range(8):
        plain, copied = Cluster(), Cluster()
        for number in range(150):
            node = rng.choice(NODES)
            steps = [Sync(node), Propose(node, b"%d" % number, (rng.choice(NODES),))]
            steps += [event for event in plain.events if isinstance(event, Deliver)][-8:]
            if number % 25 == 0:
                steps = [Campaign(node), Campaign(node), Crash(node, 0), Timeout(node), Read(node, rng.choice(NODES))]
            if possible := [*filter(plain.can_take, steps)]:
                step = rng.choice(possible)
                assert Counter(plain.take(step)) == Counter(copied.take(step))
                with suppress(RepeatedItem):
                    copied.nodes[step.node] = Copy(snapshots.save(copied.nodes[step.node])).root
        decided_slots |= {event.slot for event in plain.events if isinstance(event, Decision)}
    assert len(decided_slots) > 1
