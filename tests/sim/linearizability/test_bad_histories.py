"""Hand-written non-linearizable histories, which both checkers must reject.

The builders take (client, start time, end time, ...). Entries are (key, value, create_revision, mod_revision, version).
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
from tests.sim.linearizability.histories import K, V, W, cas, delete, failed, get, put, unknown

BAD_HISTORIES = {
    "stale read": (
        Anomaly.REAL_TIME_ORDER,
        [put("a", 0, 1, V, 2), put("a", 2, 3, W, 3), get("b", 4, 5, 2, (K, V, 2, 2, 1))],
    ),
    "stale value at current revision": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), put("a", 2, 3, W, 3), get("b", 4, 5, 3, (K, V, 2, 2, 1))],
    ),
    "lost write": (Anomaly.WRONG_RESPONSE, [put("a", 0, 1, V, 2), get("a", 2, 3, 2)]),
    "lost write and revision": (Anomaly.REAL_TIME_ORDER, [put("a", 0, 1, V, 2), get("b", 2, 3, 1)]),
    "revision of lost write reused": (
        Anomaly.DUPLICATE_REVISION,
        [put("a", 0, 1, V, 2), put("b", 2, 3, W, 2), get("b", 4, 5, 2, (K, W, 2, 2, 1))],
    ),
    "concurrent writes share revision": (Anomaly.DUPLICATE_REVISION, [put("a", 0, 3, V, 2), put("b", 1, 2, W, 2)]),
    "acknowledged write applied twice": (
        Anomaly.PHANTOM_WRITE,
        [put("a", 0, 1, V, 2), get("a", 2, 3, 3, (K, V, 2, 3, 2))],
    ),
    "acknowledged write applied twice, with unrelated unknown write": (
        Anomaly.DUPLICATE_WRITE,
        [put("a", 0, 1, V, 2), unknown("b", 0, Put(b"x", W)), get("a", 2, 3, 3, (K, V, 2, 3, 2))],
    ),
    "unknown write applied twice": (
        Anomaly.DUPLICATE_WRITE,
        [
            unknown("a", 0, Put(K, V)),
            unknown("b", 0, Put(b"x", W)),
            get("c", 2, 3, 2, (K, V, 2, 2, 1)),
            get("c", 4, 5, 3, (K, V, 2, 3, 2)),
        ],
    ),
    "unknown write reapplied after overwrite": (
        Anomaly.PHANTOM_WRITE,
        [
            unknown("a", 0, Put(K, V)),
            get("b", 1, 2, 2, (K, V, 2, 2, 1)),
            put("b", 3, 4, W, 3),
            get("b", 5, 6, 4, (K, V, 2, 4, 3)),
        ],
    ),
    "phantom value": (Anomaly.PHANTOM_WRITE, [get("a", 0, 1, 2, (K, b"?", 2, 2, 1))]),
    "phantom value, with unknown write": (
        Anomaly.PHANTOM_WRITE,
        [unknown("b", 0, Put(K, V)), get("a", 0, 1, 2, (K, b"?", 2, 2, 1))],
    ),
    "wrong value at acknowledged revision": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), get("a", 2, 3, 2, (K, W, 2, 2, 1))],
    ),
    "skipped revision": (Anomaly.PHANTOM_WRITE, [put("a", 0, 1, V, 3)]),
    "non-monotonic reads of op client": (
        Anomaly.REAL_TIME_ORDER,
        [put("a", 0, 9, V, 2), get("b", 1, 2, 2, (K, V, 2, 2, 1)), get("b", 3, 4, 1)],
    ),
    "non-monotonic reads across clients": (
        Anomaly.REAL_TIME_ORDER,
        [put("a", 0, 9, V, 2), get("b", 1, 2, 2, (K, V, 2, 2, 1)), get("c", 3, 4, 1)],
    ),
    "later write has lower revision": (Anomaly.REAL_TIME_ORDER, [put("a", 0, 1, V, 3), put("b", 2, 3, W, 2)]),
    "read of future write": (Anomaly.REAL_TIME_ORDER, [get("a", 0, 1, 2, (K, V, 2, 2, 1)), put("b", 2, 3, V, 2)]),
    "read of future unknown write": (
        Anomaly.REAL_TIME_ORDER,
        [get("a", 0, 1, 2, (K, V, 2, 2, 1)), unknown("b", 2, Put(K, V))],
    ),
    "revision created before unknown write was invoked": (
        Anomaly.PHANTOM_WRITE,
        [put("a", 0, 1, V, 3), unknown("b", 2, Put(b"x", V))],
    ),
    "two conflicting cas succeed": (
        Anomaly.WRONG_RESPONSE,
        [cas("a", 0, 3, 2, True, value=V), cas("b", 1, 4, 3, True, value=W)],
    ),
    "cas succeeds on stale revision": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), put("a", 2, 3, W, 3), cas("b", 4, 5, 4, True, compare="mod_revision", expected=2)],
    ),
    "cas fails on matching value": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), cas("b", 2, 3, 2, False, compare="value", expected=V)],
    ),
    "failed cas applied": (
        Anomaly.PHANTOM_WRITE,
        [put("a", 0, 1, V, 2), cas("b", 2, 3, 2, False), get("b", 4, 5, 3, (K, W, 2, 3, 2))],
    ),
    "deleted key reappears": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), delete("a", 2, 3, 3, 1), get("b", 4, 5, 3, (K, V, 2, 2, 1))],
    ),
    "deleted key reappears in range": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, V, 2),
            put("a", 2, 3, V, 3, key=b"l"),
            delete("a", 4, 5, 4, 1),
            get("b", 6, 7, 4, (K, V, 2, 2, 1), (b"l", V, 3, 3, 1), range_end=b"\0"),
        ],
    ),
    "delete count too low": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), put("a", 2, 3, V, 3, key=b"l"), delete("a", 4, 5, 4, 1, range_end=b"z")],
    ),
    "delete count too high": (Anomaly.WRONG_RESPONSE, [delete("a", 0, 1, 2, 1)]),
    "key deleted twice": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), delete("a", 2, 5, 3, 1), delete("b", 3, 6, 4, 1)],
    ),
    "unknown delete applied twice": (
        Anomaly.PHANTOM_WRITE,
        [put("a", 0, 1, V, 2), unknown("b", 0, Delete(K)), get("a", 2, 3, 3), put("a", 4, 5, W, 4), get("a", 6, 7, 5)],
    ),
    "failed put applied": (
        Anomaly.FAILED_WRITE_APPLIED,
        [failed("a", 0, 1, Put(K, V)), get("b", 2, 3, 2, (K, V, 2, 2, 1))],
    ),
    "failed put applied, with unrelated unknown write": (
        Anomaly.FAILED_WRITE_APPLIED,
        [failed("a", 0, 1, Put(K, V)), unknown("c", 0, Put(b"x", V)), get("b", 2, 3, 2, (K, V, 2, 2, 1))],
    ),
    "failed delete applied": (
        Anomaly.FAILED_WRITE_APPLIED,
        [put("a", 0, 1, V, 2), failed("a", 2, 3, Delete(K)), get("b", 4, 5, 3)],
    ),
    "version too high": (Anomaly.WRONG_RESPONSE, [put("a", 0, 1, V, 2), get("b", 2, 3, 2, (K, V, 2, 2, 2))]),
    "recreated key keeps create_revision": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), delete("a", 2, 3, 3, 1), put("a", 4, 5, W, 4), get("b", 6, 7, 4, (K, W, 2, 4, 1))],
    ),
    "entry newer than header revision": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 9, V, 2), get("b", 1, 2, 1, (K, V, 2, 2, 1))],
    ),
    "two values at op revision": (
        Anomaly.WRONG_RESPONSE,
        [
            unknown("a", 0, Put(K, V)),
            unknown("b", 0, Put(K, W)),
            get("c", 1, 2, 2, (K, V, 2, 2, 1)),
            get("c", 3, 4, 2, (K, W, 2, 2, 1)),
        ],
    ),
    "range misses earlier write": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), put("a", 2, 3, V, 3, key=b"l"), get("b", 2, 5, 3, (b"l", V, 3, 3, 1), range_end=b"z")],
    ),
    "range count too high": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), get("b", 2, 3, 2, (K, V, 2, 2, 1), range_end=b"z", count=2)],
    ),
    "range exceeds limit": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, V, 2),
            put("a", 2, 3, V, 3, key=b"l"),
            get("b", 4, 5, 3, (K, V, 2, 2, 1), (b"l", V, 3, 3, 1), range_end=b"z", limit=1),
        ],
    ),
    "wrong previous entry": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), delete("b", 2, 3, 3, 1, entries=(KeyValue(K, W, 2, 2, 1),))],
    ),
    "retry applied twice": (
        Anomaly.INCONSISTENT_RETRY,
        [put("a", 0, 1, V, 2, session=1, sequence=1), put("a", 2, 3, V, 3, session=1, sequence=1)],
    ),
    "retry of unknown write applied twice": (
        Anomaly.PHANTOM_WRITE,
        [
            unknown("a", 0, Put(K, V), end=1, session=1, sequence=1),
            put("a", 2, 3, V, 3, session=1, sequence=1),
            get("b", 4, 5, 3, (K, V, 2, 3, 2)),
        ],
    ),
    "sequence reused for different write": (
        Anomaly.INCONSISTENT_RETRY,
        [put("a", 0, 1, V, 2, session=1, sequence=1), put("a", 2, 3, W, 2, session=1, sequence=1)],
    ),
    "cas ignores intervening unknown write": (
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
    entries = (KeyValue(K, V, 3, 5, 2),)
    good = History([get("a", 0, 1, 7, *entries)], revision=7, entries=entries)
    missing_key = History([get("a", 0, 1, 7)], revision=7, entries=entries)
    wrong_value = History([get("a", 0, 1, 7, (K, W, 3, 5, 2))], revision=7, entries=entries)
    old_revision = History([get("a", 0, 1, 6)], revision=7, entries=entries)
    reused_revision = History([put("a", 0, 1, W, 7)], revision=7, entries=entries)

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

    assert not check(History(operations), {1: log}).ok
