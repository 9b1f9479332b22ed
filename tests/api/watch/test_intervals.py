"""The interval tree that indexes watched key ranges."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.api.watch.intervals import IntervalTree
from kvstore.state.transactions.intervals import Interval, interval

keys = st.binary(max_size=2)
spans = st.builds(interval, keys.filter(bool), keys)  # from an etcd request's `key` and `range_end`


@pytest.mark.slow
@given(st.lists(st.tuples(spans, st.booleans())), st.lists(keys))
def test_lookup_matches_linear_search(changes, queries):
    intervals: IntervalTree[Interval] = IntervalTree()
    model: dict[Interval, None] = {}
    for span, keep in changes:
        if span not in model:
            intervals.add(span, span)
            model[span] = None
        elif not keep:
            intervals.remove(span)
            del model[span]

    assert list(intervals) == list(model)
    for key in queries:
        assert sorted(map(str, intervals.containing(key))) == sorted(str(span) for span in model if key in span)


def test_sorted_insertions_keep_tree_balanced():
    intervals: IntervalTree[int] = IntervalTree()
    spans = [Interval(b"%05d" % i, b"%05d" % (i + 2)) for i in range(10_000)]
    for number, span in enumerate(spans):
        intervals.add(span, number)

    assert sorted(intervals.containing(b"05000x")) == [4999, 5000]
    assert _depth(intervals._root) < 60  # unbalanced, the depth would be 10,000

    random.Random(1).shuffle(spans)
    for span in spans:
        intervals.remove(span)
    assert (list(intervals), intervals.containing(b"05000")) == ([], [])


def _depth(tree) -> int:
    level, depth = [tree], 0
    while level := [child for node in level if node is not None for child in (node.left, node.right)]:
        depth += 1
    return depth
