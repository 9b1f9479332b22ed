"""One call's life, on a clock of the test's own: whom it asks, when, and for how long."""

from random import Random

import pytest
from kvclient import (
    Code,
    DeadlineExceeded,
    InvalidArgument,
    NoLeader,
    ServerFailed,
    Unavailable,
    UnknownOutcome,
)
from kvclient._retry import (
    BACKOFF_INITIAL_S,
    BACKOFF_MAX_S,
    TIMEOUT_MAX_S,
    Attempt,
    Failure,
    RetryState,
    validate_timeout,
)

READ, WRITE = True, False  # values of `is_read`
ENDPOINTS = ("a:1", "b:2", "c:3")
NO_LEADER = "etcdserver: no leader"


def retry_state(is_read, *, first=0, endpoints=ENDPOINTS, timeout_s=6.0, now=100.0):
    return RetryState(is_read=is_read, endpoints=endpoints, first=first, timeout_s=timeout_s, now=now, rng=Random(7))


def fail(state: RetryState, attempt: Attempt, *, now: float, code=Code.UNAVAILABLE, text="gone") -> Attempt:
    return state.next_attempt(Failure(code, text, attempt.endpoint), now=now)


def test_first_attempt_goes_to_the_preferred_endpoint():
    assert retry_state(WRITE).first() == Attempt("a:1", backoff_s=0.0, timeout_s=6.0)
    assert retry_state(WRITE, first=2).first().endpoint == "c:3"
    assert retry_state(WRITE, first=3).first().endpoint == "a:1"


def test_read_splits_its_time_among_untried_endpoints():
    state = retry_state(READ)
    first = state.first()
    assert first.timeout_s == 2.0
    second = fail(state, first, now=102.0, code=Code.DEADLINE_EXCEEDED)
    assert second.endpoint == "b:2"
    assert second.timeout_s == (4.0 - second.backoff_s) / 2
    third = fail(state, second, now=104.0)
    assert (third.endpoint, third.timeout_s) == ("c:3", 2.0 - third.backoff_s)
    fourth = fail(state, third, now=104.1)
    assert fourth.endpoint == "a:1"
    assert fourth.timeout_s == pytest.approx(1.9 - fourth.backoff_s)


def test_write_gets_all_remaining_time():
    state = retry_state(WRITE)
    second = fail(state, state.first(), now=101.0, text=NO_LEADER)
    assert second == Attempt("b:2", backoff_s=second.backoff_s, timeout_s=5.0 - second.backoff_s)


def test_backoff_is_exponential_capped_and_jittered():
    state = retry_state(READ, timeout_s=1000.0)
    attempt, backoffs = state.first(), []
    for _ in range(20):
        attempt = fail(state, attempt, now=100.0)
        backoffs.append(attempt.backoff_s)
    for number, backoff_s in enumerate(backoffs):
        longest = min(BACKOFF_MAX_S, BACKOFF_INITIAL_S * 2**number)
        assert longest / 2 <= backoff_s <= longest
    assert len(set(backoffs)) == 20


def test_no_retry_if_backoff_exceeds_the_deadline():
    for state, kind in ((retry_state(READ), Unavailable), (retry_state(WRITE), NoLeader)):
        first = state.first()
        with pytest.raises(kind):
            fail(state, first, now=105.995, text="gone" if kind is Unavailable else NO_LEADER)


def test_server_error_is_preferred_over_final_timeout():
    state = retry_state(READ)
    second = fail(state, state.first(), now=100.1, text=NO_LEADER)
    with pytest.raises(NoLeader):
        fail(state, second, now=106.0, code=Code.DEADLINE_EXCEEDED)


def test_write_is_not_retried_near_its_deadline():
    near_deadline = 106.0 - BACKOFF_INITIAL_S - 0.01
    assert fail(retry_state(READ), retry_state(READ).first(), now=near_deadline, text=NO_LEADER).timeout_s < 0.02
    with pytest.raises(NoLeader):
        fail(retry_state(WRITE), retry_state(WRITE).first(), now=near_deadline, text=NO_LEADER)


def test_failure_long_after_the_deadline():
    state = retry_state(READ)
    with pytest.raises(DeadlineExceeded):
        fail(state, state.first(), now=500.0, code=Code.DEADLINE_EXCEEDED)


def test_unknown_outcome_is_not_retried():
    state = retry_state(WRITE)
    with pytest.raises(UnknownOutcome):
        fail(state, state.first(), now=100.1)
    assert state.preferred == 1, "the next call begins at another endpoint"


def test_rejection_is_final_and_keeps_the_endpoint():
    state = retry_state(READ)
    with pytest.raises(InvalidArgument):
        fail(state, state.first(), now=100.1, code=Code.INVALID_ARGUMENT, text="etcdserver: key is not provided")
    assert state.preferred == 0


def test_server_error_is_retried_once_per_endpoint():
    state = retry_state(READ)
    second = fail(state, state.first(), now=100.1, code=Code.INTERNAL)
    third = fail(state, second, now=100.2, code=Code.INTERNAL)
    assert [second.endpoint, third.endpoint] == ["b:2", "c:3"]
    with pytest.raises(ServerFailed):
        fail(state, third, now=100.3, code=Code.INTERNAL)


def test_single_endpoint_retries_only_connection_failures():
    state = retry_state(READ, endpoints=("a:1",))
    retry = fail(state, state.first(), now=100.1)
    assert retry.endpoint == "a:1"
    with pytest.raises(ServerFailed):
        fail(state, retry, now=100.2, code=Code.DATA_LOSS)


@pytest.mark.parametrize("timeout_s", [0, -1, float("nan"), float("inf"), TIMEOUT_MAX_S + 1])
def test_invalid_timeout(timeout_s):
    with pytest.raises(ValueError, match="timeout must be greater than 0"):
        validate_timeout(timeout_s)


def test_valid_timeout():
    assert (validate_timeout(0.001), validate_timeout(TIMEOUT_MAX_S)) == (0.001, TIMEOUT_MAX_S)
