"""Computes how long a client waits after failures, without I/O.

There are two waits. First, each request pauses between its attempts. Second, the client spaces out the *dials* (new
connections) to each endpoint, because a dial costs a server far more than a request does. All requests of the client
share the endpoint's `DialBackoff`, as in gRPC's connection backoff
(https://github.com/grpc/grpc/blob/master/doc/connection-backoff.md).

Both waits are limited by the request's *patience*, the longest pause that the request can afford. Patience is short if
a caller is waiting for the result, and long for a running watch. For a lease renewal, it shrinks as the lease runs out.
"""

import math
from random import Random
from typing import Final

BACKOFF_INITIAL_S: Final = 0.02
CALLER_PATIENCE_S: Final = 0.25  # low enough to try five endpoints, two of them unreachable, within 2 s
BACKGROUND_PATIENCE_S: Final = 2.0

_DOUBLINGS_MAX: Final = 10  # After this many doublings, the delay exceeds any `patience_s`, which caps it anyway.


_SHORTEST_TIMEOUT_S: Final = 1.0


def backoff_delay_s(rng: Random, retries: int, patience_s: float = CALLER_PATIENCE_S) -> float:
    """Return an exponential backoff, with jitter so that clients that failed together do not retry together."""
    doubled_s = BACKOFF_INITIAL_S * 2.0 ** min(retries, _DOUBLINGS_MAX)
    jitter = rng.uniform(0.5, 1.0)
    return jitter * min(patience_s, doubled_s)


def restart_delay_s(rng: Random) -> float:
    """Return the pause before a background task starts over, after one of its calls has failed."""
    return rng.uniform(BACKOFF_INITIAL_S, BACKGROUND_PATIENCE_S / 2)


class DialBackoff:
    """Spaces out the dials (new connections) to an endpoint that is failing.

    The interval doubles with each dial, up to a cap (see `is_over`). It is reset once the endpoint serves a request.
    """

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._intervals = 0  # how many intervals have started since the last `reset`
        self._started_at = -math.inf  # the start of the current interval; -inf if there is none
        self._jitter = 1.0  # a random factor on the length of the current interval

    @property
    def is_active(self) -> bool:
        """Whether an interval has started since the last `reset`."""
        return self._intervals > 0

    def start_interval(self, now: float) -> None:
        """Start the wait for the next dial."""
        self._intervals += 1
        self._started_at = now
        self._jitter = self._rng.uniform(0.8, 1.2)

    def reset(self) -> None:
        """Allow a dial at once, and make the next interval the shortest."""
        self._intervals = 0
        self._started_at = -math.inf

    def is_over(self, now: float, *, patience_s: float, endpoint_count: int, is_connected: bool) -> bool:
        """Return whether the current interval between dials is over, so that a request may dial.

        The interval is capped, so that a request does not wait much longer for a dial than it would if it were the only
        request. `patience_s` is the longest pause that the request can afford. At its maximum backoff, a lone request
        tries the endpoints in turn, and pauses for at least `patience_s / 2` after each. It therefore comes back to
        this endpoint after about `endpoint_count * patience_s / 2`, and that time is the cap.
        """
        # A sole endpoint may be a load balancer that still routes some connections to a dead node. Only another dial
        # can reach a healthy node, so the first interval is short.
        has_no_alternative = endpoint_count == 1 and not is_connected
        first_s = BACKOFF_INITIAL_S / 2 if has_no_alternative else CALLER_PATIENCE_S
        doubled_s = first_s * 2.0 ** min(self._intervals - 1, _DOUBLINGS_MAX)
        interval_s = endpoint_count * min(doubled_s, patience_s / 2)
        return now >= self._started_at + self._jitter * interval_s


def request_timeout_s(wait_s: float | None) -> float:
    """Return the request timeout for a caller that waits for `wait_s`.

    The result is at least `_SHORTEST_TIMEOUT_S`, because even a caller that does not wait needs time for one request.
    """
    return math.inf if wait_s is None else max(wait_s, _SHORTEST_TIMEOUT_S)
