"""Decides whether, where and when a failed request is tried again, without I/O.

`next_step` is the retry policy for unary calls, the session stream, watches and downloads. Each request has a
`Failover`, which records the request's failures, applies that policy, and cycles through the endpoints.

A write is *in doubt* if an attempt has failed in a way that does not tell whether the write was applied.
"""

import enum
import math
from collections.abc import Sequence
from random import Random
from typing import Final

from kvclient._connection.retry import (
    CONNECTION_FAILURES,
    Cause,
    Failure,
    is_access_denied,
    is_rejection,
    leaves_write_in_doubt,
    more_informative_failure,
    to_error,
)
from kvclient.errors import ClusterChangedUnknownOutcome, UnknownOutcome
from kvclient.shared.backoff import (
    BACKOFF_INITIAL_S,
    CALLER_PATIENCE_S,
    backoff_delay_s,
)

# A write is not retried if less time than this is left, because the retry would probably time out in flight and raise
# `UnknownOutcome`.
WRITE_RETRY_MARGIN_S: Final = 0.05


class Request(enum.Enum):
    """The kind of request that failed, which determines whether a retry is safe."""

    READ = enum.auto()
    WRITE = enum.auto()
    IDEMPOTENT_WRITE = enum.auto()
    STREAM = enum.auto()  # a session or a running watch, which any server can resume

    @property
    def is_write(self) -> bool:
        return self in (Request.WRITE, Request.IDEMPOTENT_WRITE)


class Step(enum.Enum):
    """The action to take after a failure."""

    RETRY = enum.auto()  # try the next endpoint
    FAIL = enum.auto()  # give up, and report this failure
    TIME_OUT = enum.auto()  # give up, and report the most informative failure so far


def next_step(failure: Failure, request: Request, *, has_tried_all: bool, left_s: float) -> Step:
    """Decide what follows a failure, given whether every endpoint has failed and how much time is left to retry."""
    retry_or_time_out = Step.RETRY if left_s >= BACKOFF_INITIAL_S else Step.TIME_OUT
    if failure.cause is Cause.CLIENT_CLOSED or is_access_denied(failure):
        return Step.FAIL
    # Retry a stream even after a rejection, because this server may be overloaded or outdated while another is not.
    if request is Request.STREAM:
        return retry_or_time_out
    if is_rejection(failure):
        return Step.FAIL
    if request.is_write and leaves_write_in_doubt(failure):
        return retry_or_time_out if request is Request.IDEMPOTENT_WRITE else Step.FAIL
    # Once every endpoint has been tried, keep retrying only if the server was unavailable or timed out. Waiting does
    # not fix other errors, such as an internal error of the server.
    if has_tried_all and failure.code not in CONNECTION_FAILURES:
        return Step.FAIL
    return retry_or_time_out


class Failover:
    """Tracks the attempts of one request. It tries the endpoints in turn, and backs off once all have failed."""

    def __init__(self, endpoints: Sequence[str], *, rng: Random) -> None:
        self._endpoints = endpoints
        self._index = 0
        self._rng = rng
        self._failure_count = 0
        self._most_informative: Failure | None = None
        self._behind: set[str] = set()  # the endpoints whose latest attempt found a cluster that has lost data
        self._in_doubt_failure: Failure | None = None  # the failure of the latest attempt that may have been applied

    @property
    def endpoint(self) -> str:
        """The endpoint to try next."""
        return self._endpoints[self._index % len(self._endpoints)]  # the list can shrink

    @property
    def untried_count(self) -> int:
        """The number of endpoints on which the request has not failed yet, but at least 1."""
        return max(1, len(self._endpoints) - self._failure_count)

    def on_connected(self, endpoint: str) -> None:
        """Prefer `endpoint` and reset the backoff."""
        self._failure_count = 0
        self._behind.clear()
        self.move_to(endpoint)

    def move_to(self, endpoint: str) -> None:
        """Make `endpoint` the next to try. Do nothing if it is not in the list, as with some leader addresses."""
        if endpoint in self._endpoints:
            self._index = self._endpoints.index(endpoint)

    def on_failure(
        self, failure: Failure, request: Request, *, left_s: float = math.inf, patience_s: float | None = None
    ) -> float:
        """Record a failed attempt, and return the seconds to wait before the next attempt.

        After this call, `self.endpoint` is the endpoint to try next.

        Args:
            left_s: The time that is left for retries.
            patience_s: The upper limit on the backoff. The default is short, to suit a caller that is waiting.

        Raises:
            KvError: If the request must not be retried, or has no time left.
        """
        self._failure_count += 1
        self._most_informative = more_informative_failure(self._most_informative, failure)
        if request.is_write:
            left_s -= WRITE_RETRY_MARGIN_S
            if leaves_write_in_doubt(failure):
                self._in_doubt_failure = failure

        self._fail_if_all_are_behind(failure)

        rounds = self._failure_count // len(self._endpoints)  # complete passes through the endpoints
        step = next_step(failure, request, has_tried_all=rounds > 0, left_s=left_s)
        # A rejection shows that the endpoint works. So raise without moving on to the next endpoint, and the client's
        # next request will start at this endpoint too.
        if step is Step.FAIL and is_rejection(failure):
            if self._in_doubt_failure and failure.new_cluster_id:
                raise failure.as_error(ClusterChangedUnknownOutcome)
            raise to_error(failure)

        # Move on to the next endpoint in the list. The failed attempt may instead have gone to an address outside the
        # list, which the leader advertises. In that case, keep the position in the list.
        if failure.endpoint in self._endpoints:
            self._index = (self._index + 1) % len(self._endpoints)
        if step is Step.RETRY:
            if not rounds:
                return 0.0
            backoff_s = backoff_delay_s(self._rng, rounds - 1, patience_s or CALLER_PATIENCE_S)
            return min(backoff_s, left_s / 2)
        if self._in_doubt_failure:
            raise self._in_doubt_failure.as_error(UnknownOutcome)
        raise to_error(failure if step is Step.FAIL else self._most_informative)

    def _fail_if_all_are_behind(self, failure: Failure) -> None:
        """Give up once every endpoint leads to a cluster that has lost data. Until then, the right one may answer."""
        if failure.cause is not Cause.CLUSTER_BEHIND:
            self._behind.discard(failure.endpoint)
            return
        self._behind.add(failure.endpoint)
        if self._behind.issuperset(self._endpoints):
            self._behind.clear()
            raise failure.as_error(ClusterChangedUnknownOutcome) if self._in_doubt_failure else to_error(failure)
