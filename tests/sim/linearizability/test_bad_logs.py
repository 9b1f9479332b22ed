"""Anomalies found by checking a history against decided logs. Each case is (anomaly, operations, logs by replica)."""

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
from tests.sim.linearizability.histories import K, V, W, failed, get, put, unknown

PUT, OTHER_PUT = Put(K, V), Put(b"x", W)
LEASED_PUT = Operation("a", 0, 1, Put(K, V, lease=7), Response(2))
BAD_LOGS = {
    "different commands": (
        Anomaly.LOG_DIVERGENCE,
        [put("a", 0, 1, V, 2)],
        {1: [(0, (Command(PUT),))], 2: [(0, (Command(OTHER_PUT),))]},
    ),
    "different command order": (
        Anomaly.LOG_DIVERGENCE,
        [put("a", 0, 1, V, 2), put("b", 0, 1, W, 3, key=b"x")],
        {1: [(0, (Command(PUT), Command(OTHER_PUT)))], 2: [(0, (Command(OTHER_PUT), Command(PUT)))]},
    ),
    "no-op versus write": (
        Anomaly.LOG_DIVERGENCE,
        [put("a", 0, 1, V, 2)],
        {1: [(0, (Command(PUT),))], 2: [(0, (Command(Opaque(b"")),))]},
    ),
    "slot changes after restart": (
        Anomaly.LOG_DIVERGENCE,
        [put("a", 0, 1, V, 2)],
        {1: [(0, (Command(PUT),)), (0, ())]},
    ),
    "missing slot": (Anomaly.MISSING_SLOT, [put("a", 0, 1, V, 2)], {1: [(0, (Command(PUT),)), (2, ())]}),
    "acknowledged write missing": (Anomaly.LOST_WRITE, [put("a", 0, 1, V, 2)], {1: []}),
    "acknowledged session write missing": (
        Anomaly.LOST_WRITE,
        [put("a", 0, 1, V, 2, session=1, sequence=1)],
        {1: [(0, (Command(PUT, 1, 2),))]},
    ),
    "acknowledged write rejected": (
        Anomaly.LOST_WRITE,
        [put("a", 0, 1, V, 2, session=1, sequence=1)],
        {1: [(0, (Command(PUT, 1, 1, rejected=True),))]},
    ),
    "different write at revision": (
        Anomaly.LOST_WRITE,
        [put("a", 0, 1, V, 2), unknown("b", 0, OTHER_PUT)],
        {1: [(0, (Command(OTHER_PUT),))]},
    ),
    "acknowledged write decided twice": (
        Anomaly.DUPLICATE_WRITE,
        [put("a", 0, 1, V, 2)],
        {1: [(0, (Command(PUT),)), (1, (Command(PUT),))]},
    ),
    "unknown write decided twice": (
        Anomaly.DUPLICATE_WRITE,
        [unknown("a", 0, PUT)],
        {1: [(0, (Command(PUT),)), (1, (Command(PUT),))]},
    ),
    "failed write decided": (Anomaly.FAILED_WRITE_APPLIED, [failed("a", 0, 1, PUT)], {1: [(0, (Command(PUT),))]}),
    "failed session write decided": (
        Anomaly.FAILED_WRITE_APPLIED,
        [failed("a", 0, 1, PUT, session=1, sequence=1)],
        {1: [(0, (Command(PUT, 1, 1),))]},
    ),
    "phantom write": (Anomaly.PHANTOM_WRITE, [], {1: [(0, (Command(PUT),))]}),
    "different write for session sequence": (
        Anomaly.PHANTOM_WRITE,
        [put("a", 0, 1, V, 2, session=1, sequence=1)],
        {1: [(0, (Command(OTHER_PUT, 1, 1),))]},
    ),
    "retry applied twice": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2, session=1, sequence=1), get("b", 2, 3, 3, (K, V, 2, 3, 2))],
        {1: [(0, (Command(PUT, 1, 1),)), (1, (Command(PUT, 1, 1),))]},
    ),
    "read contradicts log": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), get("b", 2, 3, 2)],
        {1: [(0, (Command(PUT),))]},
    ),
    "key outlives lease": (
        Anomaly.WRONG_RESPONSE,
        [LEASED_PUT, get("b", 2, 3, 3, (K, V, 2, 2, 1, 7))],
        {1: [(0, (Command(LEASED_PUT.action),)), (1, (Command(EndLease(7), from_client=False),))]},
    ),
    "read ahead of log": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), get("b", 2, 3, 5, (K, V, 2, 2, 1))],
        {1: [(0, (Command(PUT),))]},
    ),
    "stale read": (Anomaly.REAL_TIME_ORDER, [put("a", 0, 1, V, 2), get("b", 2, 3, 1)], {1: [(0, (Command(PUT),))]}),
    "unknown write decided before invocation": (
        Anomaly.REAL_TIME_ORDER,
        [get("a", 0, 1, 2, (K, V, 2, 2, 1)), unknown("b", 2, PUT)],
        {1: [(0, (Command(PUT),))]},
    ),
    "failed cas reported as successful": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, V, 2),
            Operation("b", 2, 3, CompareAndSwap(K, "version", 0, W), Response(3, succeeded=True), 1, 1),
        ],
        {1: [(0, (Command(PUT),)), (1, (Command(CompareAndSwap(K, "version", 0, W), 1, 1),))]},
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
    history = History([LEASED_PUT, get("b", 2, 3, 3)])
    log = [(0, (Command(LEASED_PUT.action),)), (1, (Command(EndLease(7), from_client=False),))]

    assert check(history, {1: log}).ok
    with pytest.raises(ValueError, match="only with the decided logs"):
        check(history)
