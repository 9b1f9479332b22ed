"""Hand-written non-linearizable histories, which both the fast checker and the exhaustive search must reject.

Operations are written as (client, start time, end time, ...). An `unknown` one may or may not have been applied, and by
default has no end time. A `failed` one was reported as not applied. `revision` is the one in the response header; an
empty store is at revision 1. By default a `cas` (compare-and-swap) expects the key to be missing. Writes with the same
`session` and `sequence` are retries of one request.
"""

import math

import pytest

from kvstore.sim.linearizability import (
    Anomaly,
    Command,
    Delete,
    Failed,
    History,
    Operation,
    Put,
    Range,
    Response,
    Unknown,
    check,
    search,
)
from tests.sim.linearizability.histories import KEY, OTHER_VALUE, VALUE, cas, delete, failed, get, put, stored, unknown

BAD_HISTORIES = {
    "stale read": (
        Anomaly.REAL_TIME_ORDER,
        [
            put("a", 0, 1, VALUE, revision=2),
            put("a", 2, 3, OTHER_VALUE, revision=3),
            get("b", 4, 5, revision=2, entries=[stored(VALUE, created=2, modified=2, version=1)]),
        ],
    ),
    "stale value at current revision": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            put("a", 2, 3, OTHER_VALUE, revision=3),
            get("b", 4, 5, revision=3, entries=[stored(VALUE, created=2, modified=2, version=1)]),
        ],
    ),
    "lost write": (Anomaly.WRONG_RESPONSE, [put("a", 0, 1, VALUE, revision=2), get("a", 2, 3, revision=2)]),
    "lost write and revision": (
        Anomaly.REAL_TIME_ORDER,
        [put("a", 0, 1, VALUE, revision=2), get("b", 2, 3, revision=1)],
    ),
    "revision of lost write reused": (
        Anomaly.DUPLICATE_REVISION,
        [
            put("a", 0, 1, VALUE, revision=2),
            put("b", 2, 3, OTHER_VALUE, revision=2),
            get("b", 4, 5, revision=2, entries=[stored(OTHER_VALUE, created=2, modified=2, version=1)]),
        ],
    ),
    "concurrent writes share revision": (
        Anomaly.DUPLICATE_REVISION,
        [put("a", 0, 3, VALUE, revision=2), put("b", 1, 2, OTHER_VALUE, revision=2)],
    ),
    "acknowledged write applied twice": (
        Anomaly.PHANTOM_WRITE,
        [
            put("a", 0, 1, VALUE, revision=2),
            get("a", 2, 3, revision=3, entries=[stored(VALUE, created=2, modified=3, version=2)]),
        ],
    ),
    "acknowledged write applied twice, with unrelated unknown write": (
        Anomaly.DUPLICATE_WRITE,
        [
            put("a", 0, 1, VALUE, revision=2),
            unknown("b", 0, Put(b"x", OTHER_VALUE)),
            get("a", 2, 3, revision=3, entries=[stored(VALUE, created=2, modified=3, version=2)]),
        ],
    ),
    "unknown write applied twice": (
        Anomaly.DUPLICATE_WRITE,
        [
            unknown("a", 0, Put(KEY, VALUE)),
            unknown("b", 0, Put(b"x", OTHER_VALUE)),
            get("c", 2, 3, revision=2, entries=[stored(VALUE, created=2, modified=2, version=1)]),
            get("c", 4, 5, revision=3, entries=[stored(VALUE, created=2, modified=3, version=2)]),
        ],
    ),
    "unknown write reapplied after overwrite": (
        Anomaly.PHANTOM_WRITE,
        [
            unknown("a", 0, Put(KEY, VALUE)),
            get("b", 1, 2, revision=2, entries=[stored(VALUE, created=2, modified=2, version=1)]),
            put("b", 3, 4, OTHER_VALUE, revision=3),
            get("b", 5, 6, revision=4, entries=[stored(VALUE, created=2, modified=4, version=3)]),
        ],
    ),
    "phantom value": (
        Anomaly.PHANTOM_WRITE,
        [get("a", 0, 1, revision=2, entries=[stored(b"?", created=2, modified=2, version=1)])],
    ),
    "phantom value, with unknown write": (
        Anomaly.PHANTOM_WRITE,
        [
            unknown("b", 0, Put(KEY, VALUE)),
            get("a", 0, 1, revision=2, entries=[stored(b"?", created=2, modified=2, version=1)]),
        ],
    ),
    "wrong value at acknowledged revision": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            get("a", 2, 3, revision=2, entries=[stored(OTHER_VALUE, created=2, modified=2, version=1)]),
        ],
    ),
    "skipped revision": (Anomaly.PHANTOM_WRITE, [put("a", 0, 1, VALUE, revision=3)]),
    "non-monotonic reads of one client": (
        Anomaly.REAL_TIME_ORDER,
        [
            put("a", 0, 9, VALUE, revision=2),
            get("b", 1, 2, revision=2, entries=[stored(VALUE, created=2, modified=2, version=1)]),
            get("b", 3, 4, revision=1),
        ],
    ),
    "non-monotonic reads across clients": (
        Anomaly.REAL_TIME_ORDER,
        [
            put("a", 0, 9, VALUE, revision=2),
            get("b", 1, 2, revision=2, entries=[stored(VALUE, created=2, modified=2, version=1)]),
            get("c", 3, 4, revision=1),
        ],
    ),
    "later write has lower revision": (
        Anomaly.REAL_TIME_ORDER,
        [put("a", 0, 1, VALUE, revision=3), put("b", 2, 3, OTHER_VALUE, revision=2)],
    ),
    "read of future write": (
        Anomaly.REAL_TIME_ORDER,
        [
            get("a", 0, 1, revision=2, entries=[stored(VALUE, created=2, modified=2, version=1)]),
            put("b", 2, 3, VALUE, revision=2),
        ],
    ),
    "read of future unknown write": (
        Anomaly.REAL_TIME_ORDER,
        [
            get("a", 0, 1, revision=2, entries=[stored(VALUE, created=2, modified=2, version=1)]),
            unknown("b", 2, Put(KEY, VALUE)),
        ],
    ),
    "revision created before unknown write was invoked": (
        Anomaly.PHANTOM_WRITE,
        [put("a", 0, 1, VALUE, revision=3), unknown("b", 2, Put(b"x", VALUE))],
    ),
    "two conflicting cas succeed": (
        Anomaly.WRONG_RESPONSE,
        [
            cas("a", 0, 3, revision=2, succeeded=True, value=VALUE),
            cas("b", 1, 4, revision=3, succeeded=True, value=OTHER_VALUE),
        ],
    ),
    "cas succeeds on stale revision": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            put("a", 2, 3, OTHER_VALUE, revision=3),
            cas("b", 4, 5, revision=4, succeeded=True, compare="mod_revision", expected=2),
        ],
    ),
    "cas fails on matching value": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            cas("b", 2, 3, revision=2, succeeded=False, compare="value", expected=VALUE),
        ],
    ),
    "failed cas applied": (
        Anomaly.PHANTOM_WRITE,
        [
            put("a", 0, 1, VALUE, revision=2),
            cas("b", 2, 3, revision=2, succeeded=False),
            get("b", 4, 5, revision=3, entries=[stored(OTHER_VALUE, created=2, modified=3, version=2)]),
        ],
    ),
    "deleted key reappears": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            delete("a", 2, 3, revision=3, count=1),
            get("b", 4, 5, revision=3, entries=[stored(VALUE, created=2, modified=2, version=1)]),
        ],
    ),
    "deleted key reappears in range": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            put("a", 2, 3, VALUE, revision=3, key=b"l"),
            delete("a", 4, 5, revision=4, count=1),
            get(
                "b",
                6,
                7,
                revision=4,
                entries=[
                    stored(VALUE, created=2, modified=2, version=1),
                    stored(VALUE, created=3, modified=3, version=1, key=b"l"),
                ],
                range_end=b"\0",
            ),
        ],
    ),
    "delete count too low": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            put("a", 2, 3, VALUE, revision=3, key=b"l"),
            delete("a", 4, 5, revision=4, count=1, range_end=b"z"),
        ],
    ),
    "delete count too high": (Anomaly.WRONG_RESPONSE, [delete("a", 0, 1, revision=2, count=1)]),
    "key deleted twice": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            delete("a", 2, 5, revision=3, count=1),
            delete("b", 3, 6, revision=4, count=1),
        ],
    ),
    "unknown delete applied twice": (
        Anomaly.PHANTOM_WRITE,
        [
            put("a", 0, 1, VALUE, revision=2),
            unknown("b", 0, Delete(KEY)),
            get("a", 2, 3, revision=3),
            put("a", 4, 5, OTHER_VALUE, revision=4),
            get("a", 6, 7, revision=5),
        ],
    ),
    "failed put applied": (
        Anomaly.FAILED_WRITE_APPLIED,
        [
            failed("a", 0, 1, Put(KEY, VALUE)),
            get("b", 2, 3, revision=2, entries=[stored(VALUE, created=2, modified=2, version=1)]),
        ],
    ),
    "failed put applied, with unrelated unknown write": (
        Anomaly.FAILED_WRITE_APPLIED,
        [
            failed("a", 0, 1, Put(KEY, VALUE)),
            unknown("c", 0, Put(b"x", VALUE)),
            get("b", 2, 3, revision=2, entries=[stored(VALUE, created=2, modified=2, version=1)]),
        ],
    ),
    "failed delete applied": (
        Anomaly.FAILED_WRITE_APPLIED,
        [put("a", 0, 1, VALUE, revision=2), failed("a", 2, 3, Delete(KEY)), get("b", 4, 5, revision=3)],
    ),
    "version too high": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            get("b", 2, 3, revision=2, entries=[stored(VALUE, created=2, modified=2, version=2)]),
        ],
    ),
    "recreated key keeps create_revision": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            delete("a", 2, 3, revision=3, count=1),
            put("a", 4, 5, OTHER_VALUE, revision=4),
            get("b", 6, 7, revision=4, entries=[stored(OTHER_VALUE, created=2, modified=4, version=1)]),
        ],
    ),
    "entry newer than header revision": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 9, VALUE, revision=2),
            get("b", 1, 2, revision=1, entries=[stored(VALUE, created=2, modified=2, version=1)]),
        ],
    ),
    "two values at one revision": (
        Anomaly.WRONG_RESPONSE,
        [
            unknown("a", 0, Put(KEY, VALUE)),
            unknown("b", 0, Put(KEY, OTHER_VALUE)),
            get("c", 1, 2, revision=2, entries=[stored(VALUE, created=2, modified=2, version=1)]),
            get("c", 3, 4, revision=2, entries=[stored(OTHER_VALUE, created=2, modified=2, version=1)]),
        ],
    ),
    "range misses earlier write": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            put("a", 2, 3, VALUE, revision=3, key=b"l"),
            get(
                "b",
                2,
                5,
                revision=3,
                entries=[stored(VALUE, created=3, modified=3, version=1, key=b"l")],
                range_end=b"z",
            ),
        ],
    ),
    "range count too high": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            get(
                "b",
                2,
                3,
                revision=2,
                entries=[stored(VALUE, created=2, modified=2, version=1)],
                range_end=b"z",
                count=2,
            ),
        ],
    ),
    "range exceeds limit": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            put("a", 2, 3, VALUE, revision=3, key=b"l"),
            get(
                "b",
                4,
                5,
                revision=3,
                entries=[
                    stored(VALUE, created=2, modified=2, version=1),
                    stored(VALUE, created=3, modified=3, version=1, key=b"l"),
                ],
                range_end=b"z",
                limit=1,
            ),
        ],
    ),
    "wrong previous entry": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            delete("b", 2, 3, revision=3, count=1, entries=(stored(OTHER_VALUE, created=2, modified=2, version=1),)),
        ],
    ),
    "retry applied twice": (
        Anomaly.INCONSISTENT_RETRY,
        [
            put("a", 0, 1, VALUE, revision=2, session=1, sequence=1),
            put("a", 2, 3, VALUE, revision=3, session=1, sequence=1),
        ],
    ),
    "retry of unknown write applied twice": (
        Anomaly.PHANTOM_WRITE,
        [
            unknown("a", 0, Put(KEY, VALUE), end=1, session=1, sequence=1),
            put("a", 2, 3, VALUE, revision=3, session=1, sequence=1),
            get("b", 4, 5, revision=3, entries=[stored(VALUE, created=2, modified=3, version=2)]),
        ],
    ),
    "sequence reused for different write": (
        Anomaly.INCONSISTENT_RETRY,
        [
            put("a", 0, 1, VALUE, revision=2, session=1, sequence=1),
            put("a", 2, 3, OTHER_VALUE, revision=2, session=1, sequence=1),
        ],
    ),
    "cas ignores intervening unknown write": (
        Anomaly.WRONG_RESPONSE,
        [
            unknown("a", 0, Put(KEY, VALUE)),
            put("b", 1, 2, OTHER_VALUE, revision=2),
            unknown("c", 0, Put(b"x", VALUE)),
            cas("b", 3, 4, revision=4, succeeded=True, compare="mod_revision", expected=2, value=b"z"),
            get("b", 5, 6, revision=4, entries=[stored(b"z", created=2, modified=4, version=3)]),
        ],
    ),
}


@pytest.mark.parametrize("name", BAD_HISTORIES)
def test_both_checkers_reject(name):
    anomaly, operations = BAD_HISTORIES[name]

    verdict = check(History(operations))

    assert not verdict.ok
    assert verdict.inconclusive is None
    first = verdict.violations[0]
    assert first.anomaly is anomaly, str(verdict)
    assert first.operations
    assert set(first.operations) <= set(operations)
    assert first.expected != first.actual
    assert f"expected {first.expected}" in str(verdict)
    assert search(History(operations)) is None


@pytest.mark.parametrize("name", BAD_HISTORIES)
def test_same_writes_with_unknown_outcomes_are_accepted(name):
    """Guards against a checker that rejects everything."""
    _, operations = BAD_HISTORIES[name]
    writes = [
        Operation(op.client, op.invoked_at, None, op.action, Unknown())
        for op in operations
        if not isinstance(op.action, Range)
    ]

    assert check(History(writes)).ok
    assert search(History(writes)) is not None


def test_initial_state_is_checked():
    entries = (stored(VALUE, created=3, modified=5, version=2),)
    good = History([get("a", 0, 1, revision=7, entries=entries)], revision=7, entries=entries)
    missing_key = History([get("a", 0, 1, revision=7)], revision=7, entries=entries)
    wrong_value = History(
        [get("a", 0, 1, revision=7, entries=[stored(OTHER_VALUE, created=3, modified=5, version=2)])],
        revision=7,
        entries=entries,
    )
    old_revision = History([get("a", 0, 1, revision=6)], revision=7, entries=entries)
    reused_revision = History([put("a", 0, 1, OTHER_VALUE, revision=7)], revision=7, entries=entries)

    assert check(good).ok
    assert search(good)
    for bad in (missing_key, wrong_value, old_revision, reused_revision):
        assert [violation.anomaly for violation in check(bad).violations] == [Anomaly.WRONG_RESPONSE]
        assert search(bad) is None


@pytest.mark.parametrize("name", BAD_HISTORIES)
def test_rejected_even_with_matching_log(name):
    _, operations = BAD_HISTORIES[name]
    writes = [op for op in operations if not isinstance(op.action, Range) and not isinstance(op.outcome, Failed)]
    writes.sort(key=lambda op: op.outcome.revision if isinstance(op.outcome, Response) else math.inf)
    log = [(slot, (Command(op.action, op.session, op.sequence),)) for slot, op in enumerate(writes)]

    assert not check(History(operations), {"replica": log}).ok
