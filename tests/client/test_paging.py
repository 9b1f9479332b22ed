"""A paged read returns every key once, and a server that counts each requested range does about linear work."""

from bisect import bisect_left
from random import Random

import pytest
from kvclient.model.keys import NO_END, prefix_range
from kvclient.model.paging import Pager
from kvclient.model.results import KeyValue, RangeResult

pytestmark = pytest.mark.slow

LAYOUTS = {
    "padded numbers": lambda number, _: b"key-%09d" % number,
    "plain numbers": lambda number, _: b"%d" % number,
    "binary numbers": lambda number, _: b"\xff\xff" + number.to_bytes(8),
    "random bytes": lambda _, rng: rng.randbytes(12),
    "uuids": lambda _, rng: b"/registry/events/default/%032x" % rng.getrandbits(128),
    "small folders": lambda number, _: b"tenant/%d/%b/%d" % (number // 25, b"x" * 80, number),
    "large folders": lambda number, _: b"tenant/%d/%b/%d" % (number // 700, b"x" * 80, number),
    "skewed folders": lambda number, rng: b"%d/%b/%d" % (rng.paretovariate(0.5), b"x" * 80, number),
}


def read(keys: list[bytes], prefix: bytes, limit: int) -> tuple[list[bytes], list[int]]:
    """Page through sorted keys. Return those received, and how many the server counted for each request."""
    pager, received, counts = Pager(prefix_range(prefix)), [], []
    while (wanted := pager.next_range) is not None:
        assert wanted.range_end == NO_END or wanted.key < wanted.range_end  # access control denies an empty range
        start = bisect_left(keys, wanted.key)
        end = len(keys) if wanted.range_end == NO_END else bisect_left(keys, wanted.range_end)
        page = keys[start : min(end, start + limit)]
        kvs = tuple(KeyValue(key=key, value=b"", create_revision=1, mod_revision=1, version=1, lease=0) for key in page)
        pager.advance(RangeResult(kvs=kvs, count=end - start, more=end - start > limit, revision=1))
        received += page
        counts.append(end - start)
    return received, counts


@pytest.mark.parametrize("prefix", [b"", b"\0", b"a", b"\xff"])
def test_every_key_is_read_once(prefix):
    rng, parts = Random(1), [b"\0", b"\1", b"a", b"\xfe", b"\xff", b"a" * 1100]
    for size in range(0, 300, 5):
        keys = sorted({b"".join(rng.choices(parts, k=rng.randint(1, 5))) for _ in range(size)})
        assert read(keys, prefix, rng.randint(1, 4))[0] == [key for key in keys if key.startswith(prefix)]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_key_is_counted_a_few_times(layout):
    rng, pages, limit = Random(1), 4000, 10
    keys = sorted(LAYOUTS[layout](number, rng) for number in range(pages * limit))
    received, counts = read(keys, b"", limit)
    assert received == keys
    assert sum(counts) < 50 * len(keys)  # asking for all the rest each time counts a key 2,000 times
    assert len(counts) < 1.5 * pages
