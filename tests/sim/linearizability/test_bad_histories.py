"""Histories that a wrong store would leave behind. Each must be rejected, for the right reason, by both checkers.

A checker that accepts everything passes every test of a good store, so these are what makes it worth believing.
"""

import math

import pytest

from kvstore.sim.linearizability import (
    Anomaly,
    Command,
    Delete,
    Failed,
    History,
    KeyValue,
    Operation,
    Put,
    Range,
    Response,
    Unknown,
    check,
    search,
)
from tests.sim.linearizability.operations import K, V, W, cas, delete, failed, get, put, unknown

BAD = {
    "a read returns what a completed write has replaced": (
        Anomaly.REAL_TIME_ORDER,
        [put("a", 0, 1, V, 2), put("a", 2, 3, W, 3), get("b", 4, 5, 2, (K, V, 2, 2, 1))],
    ),
    "a read is current by its revision and stale by its value": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), put("a", 2, 3, W, 3), get("b", 4, 5, 3, (K, V, 2, 2, 1))],
    ),
    "an acknowledged write is gone": (Anomaly.WRONG_RESPONSE, [put("a", 0, 1, V, 2), get("a", 2, 3, 2)]),
    "an acknowledged write and its revision are gone": (
        Anomaly.REAL_TIME_ORDER,
        [put("a", 0, 1, V, 2), get("b", 2, 3, 1)],
    ),
    "a lost write's revision is given to another": (
        Anomaly.DUPLICATE_REVISION,
        [put("a", 0, 1, V, 2), put("b", 2, 3, W, 2), get("b", 4, 5, 2, (K, W, 2, 2, 1))],
    ),
    "two concurrent writes have one revision": (
        Anomaly.DUPLICATE_REVISION,
        [put("a", 0, 3, V, 2), put("b", 1, 2, W, 2)],
    ),
    "an acknowledged write took effect twice": (
        Anomaly.PHANTOM_WRITE,
        [put("a", 0, 1, V, 2), get("a", 2, 3, 3, (K, V, 2, 3, 2))],
    ),
    "an acknowledged write took effect again, beside an unknown one": (
        Anomaly.DUPLICATE_WRITE,
        [put("a", 0, 1, V, 2), unknown("b", 0, Put(b"x", W)), get("a", 2, 3, 3, (K, V, 2, 3, 2))],
    ),
    "an unknown write took effect twice": (
        Anomaly.DUPLICATE_WRITE,
        [
            unknown("a", 0, Put(K, V)),
            unknown("b", 0, Put(b"x", W)),
            get("c", 2, 3, 2, (K, V, 2, 2, 1)),
            get("c", 4, 5, 3, (K, V, 2, 3, 2)),
        ],
    ),
    "an unknown write returned after another write, a second time": (
        Anomaly.PHANTOM_WRITE,
        [
            unknown("a", 0, Put(K, V)),
            get("b", 1, 2, 2, (K, V, 2, 2, 1)),
            put("b", 3, 4, W, 3),
            get("b", 5, 6, 4, (K, V, 2, 4, 3)),
        ],
    ),
    "a value that nobody wrote": (Anomaly.PHANTOM_WRITE, [get("a", 0, 1, 2, (K, b"?", 2, 2, 1))]),
    "a value that nobody wrote, beside an unknown write": (
        Anomaly.PHANTOM_WRITE,
        [unknown("b", 0, Put(K, V)), get("a", 0, 1, 2, (K, b"?", 2, 2, 1))],
    ),
    "a value under another write's revision": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), get("a", 2, 3, 2, (K, W, 2, 2, 1))],
    ),
    "a revision that nobody wrote": (Anomaly.PHANTOM_WRITE, [put("a", 0, 1, V, 3)]),
    "the revision goes back between two reads of one client": (
        Anomaly.REAL_TIME_ORDER,
        [put("a", 0, 9, V, 2), get("b", 1, 2, 2, (K, V, 2, 2, 1)), get("b", 3, 4, 1)],
    ),
    "one reader sees a write in flight, a later reader does not": (
        Anomaly.REAL_TIME_ORDER,
        [put("a", 0, 9, V, 2), get("b", 1, 2, 2, (K, V, 2, 2, 1)), get("c", 3, 4, 1)],
    ),
    "a later write has the lower revision": (Anomaly.REAL_TIME_ORDER, [put("a", 0, 1, V, 3), put("b", 2, 3, W, 2)]),
    "a read sees a write before it was invoked": (
        Anomaly.REAL_TIME_ORDER,
        [get("a", 0, 1, 2, (K, V, 2, 2, 1)), put("b", 2, 3, V, 2)],
    ),
    "a read sees an unknown write before it was invoked": (
        Anomaly.REAL_TIME_ORDER,
        [get("a", 0, 1, 2, (K, V, 2, 2, 1)), unknown("b", 2, Put(K, V))],
    ),
    "an unknown write fills a revision before it was invoked": (
        Anomaly.PHANTOM_WRITE,
        [put("a", 0, 1, V, 3), unknown("b", 2, Put(b"x", V))],
    ),
    "two compare-and-swaps win over one state": (
        Anomaly.WRONG_RESPONSE,
        [cas("a", 0, 3, 2, True, value=V), cas("b", 1, 4, 3, True, value=W)],
    ),
    "a compare-and-swap wins with a revision that is no more": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, V, 2),
            put("a", 2, 3, W, 3),
            cas("b", 4, 5, 4, True, compare="mod_revision", expected=2),
        ],
    ),
    "a compare-and-swap loses though it was right": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), cas("b", 2, 3, 2, False, compare="value", expected=V)],
    ),
    "a compare-and-swap that lost took effect": (
        Anomaly.PHANTOM_WRITE,
        [put("a", 0, 1, V, 2), cas("b", 2, 3, 2, False), get("b", 4, 5, 3, (K, W, 2, 3, 2))],
    ),
    "a deleted key is there again": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), delete("a", 2, 3, 3, 1), get("b", 4, 5, 3, (K, V, 2, 2, 1))],
    ),
    "a deleted key is there again in a range": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, V, 2),
            put("a", 2, 3, V, 3, key=b"l"),
            delete("a", 4, 5, 4, 1),
            get("b", 6, 7, 4, (K, V, 2, 2, 1), (b"l", V, 3, 3, 1), range_end=b"\0"),
        ],
    ),
    "a deletion took two that was told of one": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, V, 2),
            put("a", 2, 3, V, 3, key=b"l"),
            delete("a", 4, 5, 4, 1, range_end=b"z"),
        ],
    ),
    "a deletion of nothing says that it deleted": (Anomaly.WRONG_RESPONSE, [delete("a", 0, 1, 2, 1)]),
    "a key was deleted by two": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), delete("a", 2, 5, 3, 1), delete("b", 3, 6, 4, 1)],
    ),
    "an unknown deletion took effect twice": (
        Anomaly.PHANTOM_WRITE,
        [
            put("a", 0, 1, V, 2),
            unknown("b", 0, Delete(K)),
            get("a", 2, 3, 3),
            put("a", 4, 5, W, 4),
            get("a", 6, 7, 5),
        ],
    ),
    "a definitely failed write is seen": (
        Anomaly.FAILED_WRITE_APPLIED,
        [failed("a", 0, 1, Put(K, V)), get("b", 2, 3, 2, (K, V, 2, 2, 1))],
    ),
    "a definitely failed write is seen, beside an unknown one": (
        Anomaly.FAILED_WRITE_APPLIED,
        [failed("a", 0, 1, Put(K, V)), unknown("c", 0, Put(b"x", V)), get("b", 2, 3, 2, (K, V, 2, 2, 1))],
    ),
    "a definitely failed deletion took effect": (
        Anomaly.FAILED_WRITE_APPLIED,
        [put("a", 0, 1, V, 2), failed("a", 2, 3, Delete(K)), get("b", 4, 5, 3)],
    ),
    "a version is too high": (Anomaly.WRONG_RESPONSE, [put("a", 0, 1, V, 2), get("b", 2, 3, 2, (K, V, 2, 2, 2))]),
    "a key created anew keeps its old creation": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, V, 2),
            delete("a", 2, 3, 3, 1),
            put("a", 4, 5, W, 4),
            get("b", 6, 7, 4, (K, W, 2, 4, 1)),
        ],
    ),
    "an entry is newer than the state it was read from": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 9, V, 2), get("b", 1, 2, 1, (K, V, 2, 2, 1))],
    ),
    "one revision is seen with two values": (
        Anomaly.WRONG_RESPONSE,
        [
            unknown("a", 0, Put(K, V)),
            unknown("b", 0, Put(K, W)),
            get("c", 1, 2, 2, (K, V, 2, 2, 1)),
            get("c", 3, 4, 2, (K, W, 2, 2, 1)),
        ],
    ),
    "a range sees the second write and not the first": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, V, 2),
            put("a", 2, 3, V, 3, key=b"l"),
            get("b", 2, 5, 3, (b"l", V, 3, 3, 1), range_end=b"z"),
        ],
    ),
    "a range counts what is not there": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), get("b", 2, 3, 2, (K, V, 2, 2, 1), range_end=b"z", count=2)],
    ),
    "a range returns more than its limit": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, V, 2),
            put("a", 2, 3, V, 3, key=b"l"),
            get("b", 4, 5, 3, (K, V, 2, 2, 1), (b"l", V, 3, 3, 1), range_end=b"z", limit=1),
        ],
    ),
    "a write returns the wrong previous entry": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, V, 2),
            delete("b", 2, 3, 3, 1, entries=(KeyValue(K, W, 2, 2, 1),)),
        ],
    ),
    "a retry was applied again": (
        Anomaly.INCONSISTENT_RETRY,
        [put("a", 0, 1, V, 2, session=1, sequence=1), put("a", 2, 3, V, 3, session=1, sequence=1)],
    ),
    "a retry after an unknown end was applied a second time": (
        Anomaly.PHANTOM_WRITE,
        [
            unknown("a", 0, Put(K, V), to=1, session=1, sequence=1),
            put("a", 2, 3, V, 3, session=1, sequence=1),
            get("b", 4, 5, 3, (K, V, 2, 3, 2)),
        ],
    ),
    "two requests under one sequence number": (
        Anomaly.INCONSISTENT_RETRY,
        [put("a", 0, 1, V, 2, session=1, sequence=1), put("a", 2, 3, W, 2, session=1, sequence=1)],
    ),
    "an unknown write comes after what had read it": (
        Anomaly.WRONG_RESPONSE,
        [
            unknown("a", 0, Put(K, V)),
            put("b", 1, 2, W, 2),
            unknown("c", 0, Put(b"x", V)),
            cas("b", 3, 4, 4, True, compare="mod_revision", expected=2, value=b"z"),
            get("b", 5, 6, 4, (K, b"z", 2, 4, 3)),
        ],
    ),
}


@pytest.mark.parametrize("name", BAD)
def test_both_checkers_reject(name):
    """The linear checker names the rule, operations and two differing values; the search finds no order."""
    rule, operations = BAD[name]

    verdict = check(History(operations))

    assert not verdict.ok
    assert verdict.inconclusive is None
    first = verdict.violations[0]
    assert first.anomaly is rule, str(verdict)
    assert first.operations
    assert set(first.operations) <= set(operations)
    assert first.expected != first.actual
    assert f"expected {first.expected}" in str(verdict)
    assert search(History(operations)) is None


@pytest.mark.parametrize("name", BAD)
def test_nothing_is_wrong_without_answers(name):
    """A checker that rejects everything would pass above. Writes of which nobody was told anything are never wrong."""
    _, operations = BAD[name]
    writes = [
        Operation(one.client, one.invoked_at, None, one.action, Unknown())
        for one in operations
        if not isinstance(one.action, Range)
    ]

    assert check(History(writes)).ok
    assert search(History(writes)) is not None


def test_a_store_in_use_must_not_forget_what_it_held():
    """The entries that the history begins with count like written ones."""
    held = (KeyValue(K, V, 3, 5, 2),)
    good = History([get("a", 0, 1, 7, *held)], revision=7, entries=held)
    gone = History([get("a", 0, 1, 7)], revision=7, entries=held)
    changed = History([get("a", 0, 1, 7, (K, W, 3, 5, 2))], revision=7, entries=held)
    older = History([get("a", 0, 1, 6)], revision=7, entries=held)
    rewritten = History([put("a", 0, 1, W, 7)], revision=7, entries=held)

    assert check(good).ok
    assert search(good)
    for bad in (gone, changed, older, rewritten):
        assert [one.anomaly for one in check(bad).violations] == [Anomaly.WRONG_RESPONSE]
        assert search(bad) is None


# With the decided logs


@pytest.mark.parametrize("name", BAD)
def test_no_log_can_excuse_a_bad_history(name):
    """A log made of the writes as they claim to have happened does not make any of the bad histories good."""
    _, operations = BAD[name]
    writes = [one for one in operations if not isinstance(one.action, Range) and not isinstance(one.outcome, Failed)]
    writes.sort(key=lambda one: one.outcome.revision if isinstance(one.outcome, Response) else math.inf)
    log = [(slot, (Command(one.action, one.session, one.sequence),)) for slot, one in enumerate(writes)]

    assert not check(History(operations), {1: log}).ok
