"""What a failed attempt means: may the request be sent again, and if not, which error tells the truth?

Pure, and the only place where this is decided; both clients ask here. The rule for reads: sending again harms nobody,
so do it whenever another attempt may go better: for a connection's failure until time is up, for a server's own fault
at each of the other servers, once. The rule for writes: only where it is *certain* that the write was not
and will not be done. Two things make it certain:

- the request never left: gRPC had no connection to put it on (``_never_sent``);
- the server says that it did not propose it (``_not_proposed``).

A third kind of certainty ends the matter: the server refused the request (``_is_refusal``). Whatever is left is
``UnknownOutcome``: timeouts, connections that broke with the request on them, a leader that changed, internal errors.
gRPC's own library invents statuses too: UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED, INTERNAL, UNKNOWN, and
RESOURCE_EXHAUSTED when a peer resets a stream "to calm down"; those prove nothing without the server's words.

One call's life over several endpoints, without I/O: time is an argument, chance an injected ``Random``.

``Attempts`` says whom to ask next, after which pause and with which timeout; the client that drives it sleeps, sends
and reports back. It ends with ``result_in`` an answer, or with ``failed`` raising the error.

A write gets all the time that remains: cutting it short would make its outcome unknown. A read gets a share, so that an
endpoint which accepts requests and never answers leaves time for the others. Pauses double with each attempt and are
jittered, lest clients that failed together come back together.
"""

import enum
import re
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import Generic, TypeVar

from kvclient import errors
from kvclient._calls import Call
from kvclient.errors import Code, DeadlineExceeded, KvError

__all__ = [
    "CLOSED_DURING_CALL",
    "TIMEOUT_MAX_S",
    "TOO_EXPENSIVE",
    "Attempt",
    "Failure",
    "Retry",
    "RetryDecision",
    "RetryState",
    "cluster_change_failure",
    "decide_retry",
    "parse_new_cluster_id",
    "to_error",
    "to_error_code",
    "validate_timeout",
]


@dataclass(frozen=True, slots=True)
class Failure:
    """One attempt's end, as gRPC reports it, in our words."""

    code: Code
    message: str
    endpoint: str


def to_error_code(number: int) -> Code:
    """gRPC's number for it; 0, which is no failure, and unheard-of ones are unknown failures."""
    return Code(number) if Code.OK < number <= max(Code) else Code.UNKNOWN


class Retry(enum.Enum):
    """Whether another attempt is allowed."""

    NEVER = "never"
    UNTRIED_ENDPOINT = "elsewhere"  # at endpoints that have not been tried
    ANY_ENDPOINT = "anywhere"


@dataclass(frozen=True, slots=True)
class RetryDecision:
    """``error`` is what to raise if the request is not sent again, be it for want of permission or of time.

    ``avoid``: the next request had better begin at another endpoint.
    """

    retry: Retry
    switch_endpoint: bool
    error: KvError


CLOSED_DURING_CALL = "the client was closed during the call"  # the only text here that is of our own making

NO_LEADER = "etcdserver: no leader"
NOT_PROPOSED = "etcdserver: not proposed"
TOO_EXPENSIVE = "etcdserver: request is too expensive"

_CLUSTER_CHANGED = re.compile(r"kvstore: cluster id changed from [0-9a-f]+ to ([0-9a-f]{1,16})")

_ERRORS_BY_MESSAGE: dict[str, type[KvError]] = {
    "etcdserver: mvcc: required revision has been compacted": errors.Compacted,
    "etcdserver: mvcc: required revision is a future revision": errors.FutureRevision,
}

# A server's refusals: gRPC's library makes none of these up, except those that need a second look, see _is_refusal.
_REJECTIONS: dict[Code, type[KvError]] = {
    Code.INVALID_ARGUMENT: errors.InvalidArgument,
    Code.NOT_FOUND: errors.NotFound,
    Code.ALREADY_EXISTS: errors.AlreadyExists,
    Code.FAILED_PRECONDITION: errors.FailedPrecondition,
    Code.OUT_OF_RANGE: errors.OutOfRange,
    Code.RESOURCE_EXHAUSTED: errors.ResourceExhausted,
    Code.PERMISSION_DENIED: errors.PermissionDenied,
    Code.UNAUTHENTICATED: errors.Unauthenticated,
    Code.UNIMPLEMENTED: errors.Unsupported,
}

_CONNECTION_FAILURES: dict[Code, type[KvError]] = {
    Code.UNAVAILABLE: errors.Unavailable,
    Code.DEADLINE_EXCEEDED: errors.DeadlineExceeded,
}


def decide_retry(failure: Failure, *, is_read: bool) -> RetryDecision:
    """What to do after this failure of a read, or of anything that may write."""
    error = to_error(failure)
    if _is_rejection(failure):
        return RetryDecision(Retry.NEVER, switch_endpoint=False, error=error)
    if is_read:
        if _was_closed(failure):
            return RetryDecision(Retry.NEVER, switch_endpoint=False, error=error)
        is_transient = failure.code in _CONNECTION_FAILURES
        return RetryDecision(
            Retry.ANY_ENDPOINT if is_transient else Retry.UNTRIED_ENDPOINT, switch_endpoint=True, error=error
        )
    if _never_sent(failure) or _not_proposed(failure):
        return RetryDecision(Retry.ANY_ENDPOINT, switch_endpoint=True, error=error)
    unknown = errors.UnknownOutcome(code=failure.code, message=failure.message, endpoint=failure.endpoint)
    return RetryDecision(Retry.NEVER, switch_endpoint=True, error=unknown)


def to_error(failure: Failure) -> KvError:
    """The error that names this failure, the question of a write's fate apart."""
    kind = (
        _ERRORS_BY_MESSAGE.get(failure.message)
        or (errors.ClusterChanged if parse_new_cluster_id(failure) else None)
        or (errors.NoLeader if _is_no_leader(failure) else None)
        or (errors.ClientClosed if _was_closed(failure) else None)
        or _CONNECTION_FAILURES.get(failure.code)
        or (_REJECTIONS[failure.code] if _is_rejection(failure) else None)
        or errors.ServerFailed
    )
    return kind(code=failure.code, message=failure.message, endpoint=failure.endpoint)


def cluster_change_failure(*, old: int, new: int, endpoint: str) -> Failure:
    """Describe a change of the cluster id in the words that a server uses to reject a request for the old cluster."""
    text = (
        f"kvstore: cluster id changed from {old:x} to {new:x}: the cluster was restored from a backup or replaced; "
        "read the current state before continuing"
    )
    return Failure(Code.FAILED_PRECONDITION, text, endpoint)


def parse_new_cluster_id(failure: Failure) -> int:
    """Return the server's cluster id if `failure` reports a change of the cluster id, otherwise 0."""
    match = _CLUSTER_CHANGED.match(failure.message)
    return int(match[1], 16) if match else 0


def _never_sent(failure: Failure) -> bool:
    """gRPC says so when no connection could be made: without one there was nothing to write the request to."""
    return failure.code is Code.UNAVAILABLE and failure.message.startswith(
        ("failed to connect to all addresses", "DNS resolution failed")
    )


def _is_no_leader(failure: Failure) -> bool:
    return failure.code is Code.UNAVAILABLE and failure.message.startswith(NO_LEADER)


def _was_closed(failure: Failure) -> bool:
    return failure.code is Code.CANCELLED and failure.message == CLOSED_DURING_CALL


def _not_proposed(failure: Failure) -> bool:
    """The server's promise; "request timed out" and "leader changed" come with the same code and promise nothing."""
    return failure.code is Code.UNAVAILABLE and failure.message.startswith((NO_LEADER, NOT_PROPOSED))


def _is_rejection(failure: Failure) -> bool:
    """The server decided against the request. Codes that gRPC's library makes up as well need the server's words."""
    if failure.code in (Code.RESOURCE_EXHAUSTED, Code.PERMISSION_DENIED):  # both: also HTTP/2 stream resets
        # A request above the server's limit is thrown away by the gRPC there. Our own limit for answers is off, so the
        # message cannot be about an answer to a write that was done.
        return failure.message.startswith("etcdserver: ") or "eceived message larger than max" in failure.message
    return failure.code in _REJECTIONS


TIMEOUT_MAX_S = 365 * 86_400.0  # gRPC counts deadlines in integers: an infinite one would be long past

BACKOFF_INITIAL_S = 0.02
BACKOFF_MAX_S = 1.0
WRITE_RETRY_MARGIN_S = 0.05  # with less time left a write is not sent again: nobody could say whether it was done

T = TypeVar("T")


def validate_timeout(timeout_s: float) -> float:
    """The timeout, if it is one; raises ValueError."""
    if not 0 < timeout_s <= TIMEOUT_MAX_S:
        raise ValueError(f"a timeout is more than 0 seconds and at most {TIMEOUT_MAX_S:.0f}: {timeout_s!r}")
    return timeout_s


@dataclass(frozen=True, slots=True)
class Attempt:
    """Wait ``pause_s``, then ask ``endpoint`` and wait at most ``timeout_s`` for its answer."""

    endpoint: str
    backoff_s: float
    timeout_s: float


class RetryState(Generic[T]):
    """Begins with the endpoint at index ``first``: the one that answered last time, see ``preferred``."""

    def __init__(
        self, call: Call[T], *, endpoints: Sequence[str], first: int, timeout_s: float, now: float, rng: Random
    ) -> None:
        self._call = call
        self._endpoints = endpoints
        self._index = first % len(endpoints)
        self._deadline = now + timeout_s
        self._rng = rng
        self._failures = 0
        self._started_at = now
        self._last_error: KvError | None = None  # by the last failure that was more than silence

    @property
    def preferred(self) -> int:
        """Where the next call had better begin: at the endpoint that answered, or after the one that did not."""
        return self._index

    def first(self) -> Attempt:
        """The attempt to begin with, at once."""
        return self._attempt(backoff_s=0.0, now=self._started_at)

    def decode(self, response: bytes) -> T | Failure:
        """An answer that cannot be read is a failure: it leaves a write's fate unknown."""
        try:
            return self._call.decode(response)
        except ValueError as error:
            return Failure(Code.INTERNAL, f"unreadable answer: {error}", self._endpoints[self._index])

    def next_attempt(self, failure: Failure, *, now: float) -> Attempt:
        """The next attempt after this failure; raises a ``KvError`` if there must not be one, or no time is left."""
        decision = decide_retry(failure, is_read=self._call.is_read)
        if decision.switch_endpoint:
            self._index = (self._index + 1) % len(self._endpoints)
        self._failures += 1
        match decision.retry:
            case Retry.NEVER:
                raise decision.error
            case Retry.UNTRIED_ENDPOINT if self._failures >= len(self._endpoints):
                raise decision.error
            case _:
                pass  # if there is time
        backoff_s = self._rng.uniform(0.5, 1.0) * min(
            BACKOFF_MAX_S, BACKOFF_INITIAL_S * 2.0 ** min(self._failures - 1, 10)
        )
        if not isinstance(decision.error, DeadlineExceeded):
            self._last_error = decision.error
        if now + backoff_s + (0.0 if self._call.is_read else WRITE_RETRY_MARGIN_S) >= self._deadline:
            raise self._last_error or decision.error
        return self._attempt(backoff_s=backoff_s, now=now)

    def _attempt(self, *, backoff_s: float, now: float) -> Attempt:
        remaining_s = self._deadline - now - backoff_s
        untried = max(1, len(self._endpoints) - self._failures)
        timeout_s = remaining_s / untried if self._call.is_read else remaining_s
        return Attempt(endpoint=self._endpoints[self._index], backoff_s=backoff_s, timeout_s=timeout_s)
