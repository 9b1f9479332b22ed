"""Validates the durations and leases that users pass to the client, and converts them to seconds and lease ids."""

import math
from datetime import datetime, timedelta
from typing import Final, Protocol, TypeAlias, overload

__all__ = ["Duration", "LeaseRef", "Moment"]

DEFAULT_TTL_S: Final = 10  # longer than a leader election, but short enough to free a crashed holder's lock quickly
CHECK_INTERVAL_S: Final = 5.0  # the default `check_interval` of a mirror


DEFAULT_TIMEOUT_S = 5.0


TIMEOUT_MAX_S = 365 * 86_400.0  # gRPC deadlines are integers; an infinite one would overflow


class _HasLeaseId(Protocol):
    @property
    def lease_id(self) -> int: ...


Duration: TypeAlias = float | timedelta
"""A number of seconds or a `timedelta`. A TTL must be positive, and is rounded up to whole seconds."""

LeaseRef: TypeAlias = int | _HasLeaseId
"""A lease id, or an object with a `lease_id`: a `Lease`, a held `Lock`, or the result of `Client.grant_lease`."""

Moment: TypeAlias = int | datetime | timedelta | str
"""A point in the store's history, in one of four forms.

- An `int` is a revision.
- A `datetime` is a point in time. Without a time zone, it is taken as local time. If daylight saving repeats that local
  time, `fold` selects the first or the second occurrence, as in `datetime.now()`. A skipped time raises `ValueError`.
- A `timedelta` is the time that lies this far in the past, according to the cluster's clock.
- A `str` is any of these as text, such as `"42"`, `"2025-01-31T12:00Z"` or `"15m"`. See `parse_moment`.
"""


@overload
def to_seconds(duration: Duration) -> float: ...
@overload
def to_seconds(duration: None) -> None: ...
def to_seconds(duration: Duration | None) -> float | None:
    """Convert a duration to seconds, and pass None through."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if duration is not None and not hasattr(duration, "__float__"):
        raise TypeError(f"a duration must be a number of seconds or a timedelta, not {duration!r}")
    return duration


def to_wait_s(timeout: Duration | None) -> float | None:
    """Convert the `timeout` of a wait to seconds, or to None for no limit. Raise ValueError if it is negative."""
    seconds = to_seconds(timeout)
    if seconds is not None and not seconds >= 0:  # also rejects NaN
        raise ValueError(f"timeout must be a non-negative duration, or None to wait without limit, not {timeout!r}")
    return None if seconds == math.inf else seconds


def to_ttl_s(ttl: Duration | None) -> int:
    """Convert a key's TTL to whole seconds, rounding up. None, for a key that never expires, becomes 0."""
    return 0 if ttl is None else to_lease_ttl_s(ttl)


def to_lease_ttl_s(ttl: Duration) -> int:
    """Round a TTL up, so that nothing expires early. Raise ValueError unless it is positive and finite."""
    seconds = to_seconds(ttl) or 0
    if not 0 < seconds < math.inf:
        raise ValueError(f"ttl must be a positive, finite duration, not {ttl!r}")
    return math.ceil(seconds)


def to_lease_id(lease: LeaseRef | None) -> int:
    """Return the id of a lease, or 0 for None."""
    lease_id = getattr(lease, "lease_id", lease)
    if not isinstance(lease_id, int | None):
        raise TypeError(f"lease must be a lease or its id, not {lease!r}")
    return lease_id or 0


def validate_timeout(timeout: Duration) -> float:
    """Return `timeout` in seconds, raising ValueError if it is out of range."""
    timeout_s = to_seconds(timeout)
    if not 0 < timeout_s <= TIMEOUT_MAX_S:
        raise ValueError(f"timeout must be greater than 0 and at most {TIMEOUT_MAX_S:.0f} seconds, got {timeout_s!r}")
    return timeout_s
