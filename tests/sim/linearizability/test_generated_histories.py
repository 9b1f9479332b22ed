"""Generated histories: the two independent checkers agree on short ones, and `check` scales to long ones.

`check` orders operations by revision, and `find_linearization` tries every order. With `sessions`, clients retry writes
under an id that lets the store deduplicate them. Given the replicas' `logs`, `check` also verifies the history against
them. An *unknown write* is one whose outcome the client never learned. An empty store is at revision 1.

`get` reads the key "k" by default, so with `range_end=b"l"` it reads all keys that start with "k". `during` gives
the times at which an operation was invoked and returned.
"""

import time
from dataclasses import replace
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kvsim.linearizability.history import Anomaly, History
from kvsim.linearizability.model import Delete, KeyValue, Put, Range

from tests.sim.linearizability.exhaustive_search import find_linearization
from tests.sim.linearizability.histories import get, make_history, mutate_history, put, unknown_write
from tests.sim.linearizability.without_logs import Inconclusive, check

PARAMETERS = st.fixed_dictionaries(
    {
        "operations": st.integers(1, 12),
        "clients": st.integers(1, 5),
        "keys": st.integers(1, 3),
        "values": st.sampled_from([None, 1, 2, 4]),  # the number of distinct values; None makes each one unique
        "unknown_chance": st.sampled_from([0.0, 0.2, 0.5]),
        "failed_chance": st.sampled_from([0.0, 0.1]),
        "sessions": st.booleans(),
    }
)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(seed=st.integers(0, 2**32), parameters=PARAMETERS)
def test_valid_history_is_accepted(seed, parameters):
    execution = make_history(Random(seed), **parameters)

    assert check(execution.history).ok, check(execution.history)
    assert check(execution.history, execution.logs).ok, check(execution.history, execution.logs)
    assert find_linearization(execution.history) is not None


@pytest.mark.long
@settings(max_examples=700, deadline=None)
@given(seed=st.integers(0, 2**32), parameters=PARAMETERS, mutations=st.integers(1, 3))
def test_checkers_agree_on_mutated_history(seed, parameters, mutations):
    rng = Random(seed)
    execution = make_history(rng, **parameters)
    history = execution.history
    for _ in range(mutations):
        history = mutate_history(rng, history)

    verdict = check(history)

    assert not isinstance(verdict, Inconclusive)
    assert verdict.ok == (find_linearization(history) is not None), verdict
    if not verdict.ok:
        assert not check(history, execution.logs).ok


def test_mutations_often_break_linearizability():
    """Ensures that the agreement test sees both valid and invalid histories."""
    rejections = 0
    for seed in range(200):
        rng = Random(seed)
        history = mutate_history(rng, make_history(rng, 12, clients=3, keys=2).history)
        rejections += not check(history).ok

    assert 60 <= rejections <= 190


def test_search_rejects_long_history():
    execution = make_history(Random(1), 40, unknown_chance=0, failed_chance=0)

    with pytest.raises(ValueError, match="too many to search"):
        find_linearization(execution.history)


@pytest.fixture(scope="module")
def execution():
    return make_history(Random(1), 100_000, clients=64, keys=50, unknown_chance=0.02)


@pytest.mark.long
@pytest.mark.parametrize("with_logs", [False, True], ids=["no logs", "logs"])
def test_large_history_is_checked_quickly(execution, with_logs):
    started_at = time.process_time()
    verdict = check(execution.history, execution.logs if with_logs else None)
    cpu_s = time.process_time() - started_at

    assert verdict.ok, str(verdict)
    assert cpu_s < 25


@pytest.mark.slow
def test_single_stale_read_is_found():
    execution = make_history(Random(2), 10_000, clients=16, keys=20, unknown_chance=0.02, sessions=True)
    operations = list(execution.history.operations)
    # Pick a single-key read that found its key, late enough in the history to be moved back by 200 revisions.
    index, read = next(
        (index, op)
        for index, op in enumerate(operations)
        if isinstance(op.action, Range) and not op.action.range_end and op.outcome.entries and op.invoked_at > 300
    )
    stale_response = replace(read.outcome, revision=read.outcome.revision - 200)
    operations[index] = replace(read, outcome=stale_response)

    for verdict in (check(History(operations)), check(History(operations), execution.logs)):
        assert not isinstance(verdict, Inconclusive)
        assert read.invoked_at in [op.invoked_at for violation in verdict.violations for op in violation.operations]


def test_overwritten_unknown_writes_explain_revision_gaps():
    """Every second revision must be attributed to an unknown write whose value nobody ever read."""
    operations = []
    for number in range(300):
        at = 10.0 * number
        key = b"k%d" % (number % 7)
        operations += [
            unknown_write(Put(key, b"overwritten %d" % number), invoked_at=at),
            unknown_write(Put(key, b"dropped %d" % number), invoked_at=at),
            put(b"final %d" % number, during=(at + 2, at + 3), revision=2 * number + 3, key=key),
        ]

    assert check(History(operations)).ok


def test_unknown_delete_is_inferred_from_missing_key():
    """Two of eight unknown deletes created revisions 2 and 4. Only the later reads show which."""
    entries = tuple(
        KeyValue(b"k%d" % number, b"v", create_revision=1, mod_revision=1, version=1) for number in range(8)
    )
    operations = [unknown_write(Delete(entry.key), invoked_at=0) for entry in entries]
    operations += [
        put(b"1", during=(1, 2), revision=3, key=b"x"),
        put(b"2", during=(3, 4), revision=5, key=b"x"),
        get(during=(5, 6), revision=5, key=b"k3"),
        get(during=(7, 8), revision=5, range_end=b"l", entries=[e for e in entries if e.key not in (b"k3", b"k6")]),
    ]

    assert check(History(operations, revision=1, entries=entries)).ok


@pytest.mark.long
def test_step_limit_gives_inconclusive_verdict():
    """The revisions allow 15 of 30 unknown puts, but a read counts 16 keys. Too many subsets exist to refute all."""
    count = 30
    operations = [unknown_write(Put(b"k%02d" % number, b"v"), invoked_at=0) for number in range(count)]
    operations += [
        put(b"1", during=(1, 2), revision=count // 2 + 2, key=b"x"),
        # This read reports only the number of keys, not which ones they are.
        get(during=(3, 4), revision=count // 2 + 2, range_end=b"l", entries=None, count=count // 2 + 1),
    ]

    verdict = check(History(operations))

    assert not verdict.ok
    assert isinstance(verdict, Inconclusive)
    assert verdict.violations[0].anomaly is Anomaly.WRONG_RESPONSE
    assert "inconclusive" in str(verdict)
