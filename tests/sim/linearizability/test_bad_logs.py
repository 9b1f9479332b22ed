"""Histories that only the decided logs convict, or explain."""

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
from tests.sim.linearizability.operations import K, V, W, failed, get, put, unknown

PUT, OTHER = Put(K, V), Put(b"x", W)
OF_LEASE = Operation("a", 0, 1, Put(K, V, lease=7), Response(2))
BAD_LOGS = {
    "replicas decided differently": (
        Anomaly.LOG_DIVERGENCE,
        [put("a", 0, 1, V, 2)],
        {1: [(0, (Command(PUT),))], 2: [(0, (Command(OTHER),))]},
    ),
    "replicas decided the same commands in another order": (
        Anomaly.LOG_DIVERGENCE,
        [put("a", 0, 1, V, 2), put("b", 0, 1, W, 3, key=b"x")],
        {1: [(0, (Command(PUT), Command(OTHER)))], 2: [(0, (Command(OTHER), Command(PUT)))]},
    ),
    "one replica decided a no-op, the other a write": (
        Anomaly.LOG_DIVERGENCE,
        [put("a", 0, 1, V, 2)],
        {1: [(0, (Command(PUT),))], 2: [(0, (Command(Opaque(b"")),))]},
    ),
    "a restarted replica decided a slot again, differently": (
        Anomaly.LOG_DIVERGENCE,
        [put("a", 0, 1, V, 2)],
        {1: [(0, (Command(PUT),)), (0, ())]},
    ),
    "a slot is missing everywhere": (
        Anomaly.MISSING_SLOT,
        [put("a", 0, 1, V, 2)],
        {1: [(0, (Command(PUT),)), (2, ())]},
    ),
    "an acknowledged write was never decided": (Anomaly.LOST_WRITE, [put("a", 0, 1, V, 2)], {1: []}),
    "an acknowledged write of a session was never decided": (
        Anomaly.LOST_WRITE,
        [put("a", 0, 1, V, 2, session=1, sequence=1)],
        {1: [(0, (Command(PUT, 1, 2),))]},
    ),
    "an acknowledged write was refused": (
        Anomaly.LOST_WRITE,
        [put("a", 0, 1, V, 2, session=1, sequence=1)],
        {1: [(0, (Command(PUT, 1, 1, rejected=True),))]},
    ),
    "another write was decided at the revision": (
        Anomaly.LOST_WRITE,
        [put("a", 0, 1, V, 2), unknown("b", 0, OTHER)],
        {1: [(0, (Command(OTHER),))]},
    ),
    "an acknowledged write was decided twice": (
        Anomaly.DUPLICATE_WRITE,
        [put("a", 0, 1, V, 2)],
        {1: [(0, (Command(PUT),)), (1, (Command(PUT),))]},
    ),
    "an unknown write was decided twice": (
        Anomaly.DUPLICATE_WRITE,
        [unknown("a", 0, PUT)],
        {1: [(0, (Command(PUT),)), (1, (Command(PUT),))]},
    ),
    "a failed write was decided": (Anomaly.FAILED_WRITE_APPLIED, [failed("a", 0, 1, PUT)], {1: [(0, (Command(PUT),))]}),
    "a failed write of a session was decided": (
        Anomaly.FAILED_WRITE_APPLIED,
        [failed("a", 0, 1, PUT, session=1, sequence=1)],
        {1: [(0, (Command(PUT, 1, 1),))]},
    ),
    "a write that nobody asked for was decided": (Anomaly.PHANTOM_WRITE, [], {1: [(0, (Command(PUT),))]}),
    "another write was decided under the session's number": (
        Anomaly.PHANTOM_WRITE,
        [put("a", 0, 1, V, 2, session=1, sequence=1)],
        {1: [(0, (Command(OTHER, 1, 1),))]},
    ),
    "the retry of a session changed the state again": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2, session=1, sequence=1), get("b", 2, 3, 3, (K, V, 2, 3, 2))],
        {1: [(0, (Command(PUT, 1, 1),)), (1, (Command(PUT, 1, 1),))]},
    ),
    "a read is not what the log says": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), get("b", 2, 3, 2)],
        {1: [(0, (Command(PUT),))]},
    ),
    "a key is read after its lease has ended": (
        Anomaly.WRONG_RESPONSE,
        [OF_LEASE, get("b", 2, 3, 3, (K, V, 2, 2, 1, 7))],
        {1: [(0, (Command(OF_LEASE.action),)), (1, (Command(EndLease(7), from_client=False),))]},
    ),
    "a read is ahead of the log": (
        Anomaly.WRONG_RESPONSE,
        [put("a", 0, 1, V, 2), get("b", 2, 3, 5, (K, V, 2, 2, 1))],
        {1: [(0, (Command(PUT),))]},
    ),
    "a read is stale": (
        Anomaly.REAL_TIME_ORDER,
        [put("a", 0, 1, V, 2), get("b", 2, 3, 1)],
        {1: [(0, (Command(PUT),))]},
    ),
    "an unknown write was decided before it was invoked": (
        Anomaly.REAL_TIME_ORDER,
        [get("a", 0, 1, 2, (K, V, 2, 2, 1)), unknown("b", 2, PUT)],
        {1: [(0, (Command(PUT),))]},
    ),
    "a compare-and-swap that lost is answered as won": (
        Anomaly.WRONG_RESPONSE,
        [
            put("a", 0, 1, V, 2),
            Operation("b", 2, 3, CompareAndSwap(K, "version", 0, W), Response(3, succeeded=True), 1, 1),
        ],
        {1: [(0, (Command(PUT),)), (1, (Command(CompareAndSwap(K, "version", 0, W), 1, 1),))]},
    ),
}


@pytest.mark.parametrize("name", BAD_LOGS)
def test_the_linear_checker_rejects_by_the_logs(name):
    """Logs show what answers alone cannot: what was decided though nobody saw it."""
    rule, operations, logs = BAD_LOGS[name]

    verdict = check(History(operations), logs)

    assert rule in [one.anomaly for one in verdict.violations], str(verdict)
    first = next(one for one in verdict.violations if one.anomaly is rule)
    assert first.expected != first.actual
    assert rule.value in str(verdict)


def test_keys_that_went_with_their_lease_are_explained_by_the_logs_alone():
    """Nobody asked for it, and a history does not tell of it."""
    history = History([OF_LEASE, get("b", 2, 3, 3)])
    log = [(0, (Command(OF_LEASE.action),)), (1, (Command(EndLease(7), from_client=False),))]

    assert check(history, {1: log}).ok
    with pytest.raises(ValueError, match="only with the decided logs"):
        check(history)
