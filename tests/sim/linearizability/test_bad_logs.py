"""Anomalies found by checking a history against decided logs. Each case is (anomaly, operations, logs by replica).

A log is a list of (slot, commands). Operations are written as (client, start time, end time, ...). An `unknown` one
never returned, so it has no end time. `revision` is the one in the response header; an empty store is at revision 1.
Writes with the same `session` and `sequence` are retries of one request.
"""

import pytest

from kvstore.sim.linearizability import (
    Anomaly,
    Command,
    CompareAndSwap,
    EndLease,
    History,
    Opaque,
    Operation,
    Put,
    Response,
    check,
)
from tests.sim.linearizability.histories import KEY, OTHER_VALUE, VALUE, failed, get, put, stored, unknown

PUT, OTHER_PUT = Put(KEY, VALUE), Put(b"x", OTHER_VALUE)
NO_OP = Command(Opaque(b""))
LEASE_ID = 7
LEASED_PUT = Operation("a", 0, 1, Put(KEY, VALUE, lease=LEASE_ID), Response(revision=2))
BAD_LOGS = {
    "different commands": (
        Anomaly.LOG_DIVERGENCE,
        [put("a", 0, 1, VALUE, revision=2)],
        {"node1": [(0, (Command(PUT),))], "node2": [(0, (Command(OTHER_PUT),))]},
    ),
    "different command order": (
        Anomaly.LOG_DIVERGENCE,
        [put("a", 0, 1, VALUE, revision=2), put("b", 0, 1, OTHER_VALUE, revision=3, key=b"x")],
        {"node1": [(0, (Command(PUT), Command(OTHER_PUT)))], "node2": [(0, (Command(OTHER_PUT), Command(PUT)))]},
    ),
    "no-op versus write": (
        Anomaly.LOG_DIVERGENCE,
        [put("a", 0, 1, VALUE, revision=2)],
        {"node1": [(0, (Command(PUT),))], "node2": [(0, (NO_OP,))]},
    ),
    "slot changes after restart": (
        Anomaly.LOG_DIVERGENCE,
        [put("a", 0, 1, VALUE, revision=2)],
        {"node1": [(0, (Command(PUT),)), (0, ())]},
    ),
    "missing slot": (
        Anomaly.MISSING_SLOT,
        [put("a", 0, 1, VALUE, revision=2)],
        {"node1": [(0, (Command(PUT),)), (2, ())]},
    ),
    "acknowledged write missing": (Anomaly.LOST_WRITE, [put("a", 0, 1, VALUE, revision=2)], {"node1": []}),
    "acknowledged session write missing": (
        Anomaly.LOST_WRITE,
        [put("a", 0, 1, VALUE, revision=2, session=1, sequence=1)],
        {"node1": [(0, (Command(PUT, session=1, sequence=2),))]},
    ),
    "acknowledged write rejected": (
        Anomaly.LOST_WRITE,
        [put("a", 0, 1, VALUE, revision=2, session=1, sequence=1)],
        {"node1": [(0, (Command(PUT, session=1, sequence=1, rejected=True),))]},
    ),
    "different write at revision": (
        Anomaly.LOST_WRITE,
        [put("a", 0, 1, VALUE, revision=2), unknown("b", 0, OTHER_PUT)],
        {"node1": [(0, (Command(OTHER_PUT),))]},
    ),
    "acknowledged write decided twice": (
        Anomaly.DUPLICATE_WRITE,
        [put("a", 0, 1, VALUE, revision=2)],
        {"node1": [(0, (Command(PUT),)), (1, (Command(PUT),))]},
    ),
    "unknown write decided twice": (
        Anomaly.DUPLICATE_WRITE,
        [unknown("a", 0, PUT)],
        {"node1": [(0, (Command(PUT),)), (1, (Command(PUT),))]},
    ),
    "failed write decided": (Anomaly.FAILED_WRITE_APPLIED, [failed("a", 0, 1, PUT)], {"node1": [(0, (Command(PUT),))]}),
    "failed session write decided": (
        Anomaly.FAILED_WRITE_APPLIED,
        [failed("a", 0, 1, PUT, session=1, sequence=1)],
        {"node1": [(0, (Command(PUT, session=1, sequence=1),))]},
    ),
    "phantom write": (Anomaly.PHANTOM_WRITE, [], {"node1": [(0, (Command(PUT),))]}),
    "different write for session sequence": (
        Anomaly.PHANTOM_WRITE,
        [put("a", 0, 1, VALUE, revision=2, session=1, sequence=1)],
        {"node1": [(0, (Command(OTHER_PUT, session=1, sequence=1),))]},
    ),
    "retry applied twice": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2, session=1, sequence=1),
            get("b", 2, 3, revision=3, entries=[stored(VALUE, created=2, modified=3, version=2)]),
        ],
        {"node1": [(0, (Command(PUT, session=1, sequence=1),)), (1, (Command(PUT, session=1, sequence=1),))]},
    ),
    "read contradicts log": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, VALUE, revision=2), get("b", 2, 3, revision=2)],
        {"node1": [(0, (Command(PUT),))]},
    ),
    "key outlives lease": (
        Anomaly.WRONG_RESPONSE,
        [
            LEASED_PUT,
            get("b", 2, 3, revision=3, entries=[stored(VALUE, created=2, modified=2, version=1, lease=LEASE_ID)]),
        ],
        {"node1": [(0, (Command(LEASED_PUT.action),)), (1, (Command(EndLease(LEASE_ID), from_client=False),))]},
    ),
    "read ahead of log": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            get("b", 2, 3, revision=5, entries=[stored(VALUE, created=2, modified=2, version=1)]),
        ],
        {"node1": [(0, (Command(PUT),))]},
    ),
    "stale read": (
        Anomaly.REAL_TIME_ORDER,
        [put("a", 0, 1, VALUE, revision=2), get("b", 2, 3, revision=1)],
        {"node1": [(0, (Command(PUT),))]},
    ),
    "unknown write decided before invocation": (
        Anomaly.REAL_TIME_ORDER,
        [get("a", 0, 1, revision=2, entries=[stored(VALUE, created=2, modified=2, version=1)]), unknown("b", 2, PUT)],
        {"node1": [(0, (Command(PUT),))]},
    ),
    "failed cas reported as successful": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, VALUE, revision=2),
            Operation(
                "b",
                2,
                3,
                CompareAndSwap(KEY, "version", 0, OTHER_VALUE),
                Response(revision=3, succeeded=True),
                session=1,
                sequence=1,
            ),
        ],
        {
            "node1": [
                (0, (Command(PUT),)),
                (1, (Command(CompareAndSwap(KEY, "version", 0, OTHER_VALUE), session=1, sequence=1),)),
            ]
        },
    ),
}


@pytest.mark.parametrize("name", BAD_LOGS)
def test_log_anomaly_is_reported(name):
    anomaly, operations, logs = BAD_LOGS[name]

    verdict = check(History(operations), logs)

    assert anomaly in [violation.anomaly for violation in verdict.violations], str(verdict)
    first = next(violation for violation in verdict.violations if violation.anomaly is anomaly)
    assert first.expected != first.actual
    assert anomaly.value in str(verdict)


def test_lease_expiry_requires_logs():
    history = History([LEASED_PUT, get("b", 2, 3, revision=3)])
    log = [(0, (Command(LEASED_PUT.action),)), (1, (Command(EndLease(LEASE_ID), from_client=False),))]

    assert check(history, {"node1": log}).ok
    with pytest.raises(ValueError, match="only with the decided logs"):
        check(history)
