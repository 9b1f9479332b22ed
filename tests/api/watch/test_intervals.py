"""Every interval that holds a key is found, whatever came and went before."""

import random

from hypothesis import given
from hypothesis import strategies as st

from kvstore.api.watch.intervals import IntervalTree
from kvstore.state.validation import Interval, interval

keys = st.binary(max_size=2)
spans = st.builds(interval, keys.filter(bool), keys)


@given(st.lists(st.tuples(spans, st.booleans())), st.lists(keys))
def test_it_finds_what_looking_at_each_would_find(changes, looked_up):
    intervals: IntervalTree[Interval] = IntervalTree()
    there: dict[Interval, None] = {}
    for span, stays in changes:
        if span not in there:
            intervals.add(span, span)
            there[span] = None
        elif not stays:
            intervals.remove(span)
            del there[span]

    assert list(intervals) == list(there)
    for key in looked_up:
        assert sorted(map(str, intervals.containing(key))) == sorted(str(span) for span in there if key in span)


def test_ten_thousand_that_come_in_order_make_no_list_of_it():
    """A look-up costs some dozens of steps, and removing them all in order works too."""
    intervals: IntervalTree[int] = IntervalTree()
    spans = [Interval(b"%05d" % i, b"%05d" % (i + 2)) for i in range(10_000)]
    for number, span in enumerate(spans):
        intervals.add(span, number)

    assert sorted(intervals.containing(b"05000x")) == [4999, 5000]
    assert _depth(intervals._ranges) < 60

    random.Random(1).shuffle(spans)
    for span in spans:
        intervals.remove(span)
    assert (len(intervals), intervals.containing(b"05000")) == (0, [])


def _depth(tree) -> int:
    level, depth = [tree], 0
    while level := [child for node in level if node is not None for child in (node.left, node.right)]:
        depth += 1
    return depth
