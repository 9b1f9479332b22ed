"""Anomalies found by checking a history against decided logs. Each case is (anomaly, operations, log of each replica).

`during` gives the times at which a client sent a request and got the response. `revision` is the one in the response
header; an empty store is at revision 1. Writes with the same `session` and `sequence` are retries of one request. An
*unknown write* is one whose outcome the client never learned; a *failed write* is one that it was told had no effect.
"""

import pytest
from kvsim.linearizability.decided_log import Command, NoKeyChange
from kvsim.linearizability.history import Anomaly, History
from kvsim.linearizability.model import CompareAndSwap, EndLease, Put

from tests.sim.linearizability.histories import (
    KEY,
    OTHER_VALUE,
    VALUE,
    cas,
    failed_write,
    get,
    put,
    stored,
    unknown_write,
)
from tests.sim.linearizability.without_logs import check

PUT, OTHER_PUT = Put(KEY, VALUE), Put(b"x", OTHER_VALUE)
NO_OP = Command(NoKeyChange(b""))
LEASE_ID = 7
ACKNOWLEDGED_PUT = put(VALUE, during=(0, 1), revision=2)
LEASED_PUT = put(VALUE, during=(0, 1), revision=2, lease=LEASE_ID)
CREATE_IF_MISSING = CompareAndSwap(KEY, compare="version", expected=0, value=OTHER_VALUE)


def log(*commands):
    """Return a log with one command in each slot, as (slot, commands) pairs."""
    return [(slot, (command,)) for slot, command in enumerate(commands)]


BAD_LOGS = {
    "different commands": (Anomaly.LOG_DIVERGENCE, [ACKNOWLEDGED_PUT], [log(Command(PUT)), log(Command(OTHER_PUT))]),
    "different command order": (
        Anomaly.LOG_DIVERGENCE,
        [ACKNOWLEDGED_PUT, put(OTHER_VALUE, during=(0, 1), revision=3, key=b"x")],
        [[(0, (Command(PUT), Command(OTHER_PUT)))], [(0, (Command(OTHER_PUT), Command(PUT)))]],
    ),
    "no-op versus write": (Anomaly.LOG_DIVERGENCE, [ACKNOWLEDGED_PUT], [log(Command(PUT)), log(NO_OP)]),
    "slot changes after restart": (Anomaly.LOG_DIVERGENCE, [ACKNOWLEDGED_PUT], [[(0, (Command(PUT),)), (0, ())]]),
    "missing slot": (Anomaly.MISSING_SLOT, [ACKNOWLEDGED_PUT], [[(0, (Command(PUT),)), (2, ())]]),
    "acknowledged write missing": (Anomaly.LOST_WRITE, [ACKNOWLEDGED_PUT], [[]]),
    "acknowledged session write missing": (
        Anomaly.LOST_WRITE,
        [put(VALUE, during=(0, 1), revision=2, session=1, sequence=1)],
        [log(Command(PUT, session=1, sequence=2))],
    ),
    "acknowledged write rejected": (
        Anomaly.LOST_WRITE,
        [put(VALUE, during=(0, 1), revision=2, session=1, sequence=1)],
        # The state machine skipped this command, as it does when the session has expired.
        [log(Command(PUT, session=1, sequence=1, rejected=True))],
    ),
    "different write at revision": (
        Anomaly.LOST_WRITE,
        [ACKNOWLEDGED_PUT, unknown_write(OTHER_PUT, invoked_at=0)],
        [log(Command(OTHER_PUT))],
    ),
    "acknowledged write decided twice": (
        Anomaly.DUPLICATE_WRITE,
        [ACKNOWLEDGED_PUT],
        [log(Command(PUT), Command(PUT))],
    ),
    "unknown write decided twice": (
        Anomaly.DUPLICATE_WRITE,
        [unknown_write(PUT, invoked_at=0)],
        [log(Command(PUT), Command(PUT))],
    ),
    "failed write decided": (Anomaly.FAILED_WRITE_APPLIED, [failed_write(PUT, during=(0, 1))], [log(Command(PUT))]),
    "failed session write decided": (
        Anomaly.FAILED_WRITE_APPLIED,
        [failed_write(PUT, during=(0, 1), session=1, sequence=1)],
        [log(Command(PUT, session=1, sequence=1))],
    ),
    "phantom write": (Anomaly.PHANTOM_WRITE, [], [log(Command(PUT))]),
    "different write for session sequence": (
        Anomaly.PHANTOM_WRITE,
        [put(VALUE, during=(0, 1), revision=2, session=1, sequence=1)],
        [log(Command(OTHER_PUT, session=1, sequence=1))],
    ),
    "retry applied twice": (
        Anomaly.WRONG_RESPONSE,
        [
            put(VALUE, during=(0, 1), revision=2, session=1, sequence=1),
            get(during=(2, 3), revision=3, entries=[stored(VALUE, created=2, modified=3, version=2)]),
        ],
        [log(Command(PUT, session=1, sequence=1), Command(PUT, session=1, sequence=1))],
    ),
    "read contradicts log": (
        Anomaly.WRONG_RESPONSE,
        [ACKNOWLEDGED_PUT, get(during=(2, 3), revision=2)],
        [log(Command(PUT))],
    ),
    "key outlives lease": (
        Anomaly.WRONG_RESPONSE,
        [
            LEASED_PUT,
            get(during=(2, 3), revision=3, entries=[stored(VALUE, created=2, modified=2, version=1, lease=LEASE_ID)]),
        ],
        [log(Command(LEASED_PUT.action), Command(EndLease(LEASE_ID), from_client=False))],
    ),
    "read ahead of log": (
        Anomaly.WRONG_RESPONSE,
        [ACKNOWLEDGED_PUT, get(during=(2, 3), revision=5, entries=[stored(VALUE, created=2, modified=2, version=1)])],
        [log(Command(PUT))],
    ),
    "stale read": (Anomaly.REAL_TIME_ORDER, [ACKNOWLEDGED_PUT, get(during=(2, 3), revision=1)], [log(Command(PUT))]),
    "unknown write decided before invocation": (
        Anomaly.REAL_TIME_ORDER,
        [
            get(during=(0, 1), revision=2, entries=[stored(VALUE, created=2, modified=2, version=1)]),
            unknown_write(PUT, invoked_at=2),
        ],
        [log(Command(PUT))],
    ),
    "failed cas reported as successful": (
        Anomaly.WRONG_RESPONSE,
        [ACKNOWLEDGED_PUT, cas(during=(2, 3), revision=3, succeeded=True, session=1, sequence=1)],
        [log(Command(PUT), Command(CREATE_IF_MISSING, session=1, sequence=1))],
    ),
}


@pytest.mark.parametrize("name", BAD_LOGS)
def test_log_anomaly_is_reported(name):
    anomaly, operations, logs = BAD_LOGS[name]

    verdict = check(History(operations), dict(enumerate(logs)))

    assert anomaly in [violation.anomaly for violation in verdict.violations], str(verdict)
    first = next(violation for violation in verdict.violations if violation.anomaly is anomaly)
    assert first.expected != first.actual
    assert anomaly.value in str(verdict)


def test_lease_expiry_requires_logs():
    history = History([LEASED_PUT, get(during=(2, 3), revision=3)])
    decided = log(Command(LEASED_PUT.action), Command(EndLease(LEASE_ID), from_client=False))

    assert check(history, {"replica": decided}).ok
    with pytest.raises(ValueError, match="only with the decided logs"):
        check(history)
