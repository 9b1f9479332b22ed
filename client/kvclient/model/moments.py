"""Parses and formats points in the store's history: revisions, times and durations."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone
from typing import Final

from kvcommon.durations import parse_seconds

from kvclient.model.arguments import Moment

EPOCH: Final = datetime.fromtimestamp(0, UTC)
MILLISECOND: Final = timedelta(milliseconds=1)


def parse_moment(text: str) -> int | datetime | timedelta:
    """Parse a revision, an ISO 8601 time or a duration such as `1h30m`. A time without a zone is local time.

    Raises:
        ValueError: If `text` is none of these, or is a local time that daylight saving repeats or skips.
    """
    moment: int | datetime | timedelta | None = None
    with suppress(ValueError, OverflowError):
        if not text.isdecimal():
            moment = _parse_duration_or_time(text)
        elif int(text) in range(1, 2**63):
            moment = int(text)
    if moment is None:
        raise ValueError(f"{text!r} is not a revision, an ISO 8601 time or a duration such as 15m")
    if isinstance(moment, datetime):
        _refuse_clock_change(moment)
        return moment.astimezone(UTC)
    return moment


def _parse_duration_or_time(text: str) -> timedelta | datetime:
    if (seconds := parse_seconds(text)) is not None:
        return timedelta(seconds=seconds)
    time = datetime.fromisoformat(text)
    time.astimezone(UTC)  # raises if the time is too early or too late to be converted
    return time


def _occurrences(time: datetime) -> tuple[datetime, datetime]:
    """Convert a time to UTC, with the offsets from before and after a change of the clocks such as daylight saving.

    The results differ only for a local time that the change repeats or skips.
    """
    before, after = (time if time.tzinfo else time.replace(fold=fold) for fold in (0, 1))
    return before.astimezone(UTC), after.astimezone(UTC)


def _refuse_clock_change(time: datetime) -> None:
    """Raise `ValueError` if `time` has no zone, and occurs twice or not at all in local time."""
    before, after = _occurrences(time)
    if before != after:
        choices = (time.replace(tzinfo=timezone(time - utc.replace(tzinfo=None))) for utc in (before, after))
        raise ValueError(
            f"the local time {time.isoformat()} is repeated or skipped by a change of the clocks, such as daylight "
            f"saving; add the offset from UTC, as in {' or '.join(choice.isoformat() for choice in choices)}"
        )


def to_utc(time: datetime) -> datetime:
    """Convert a time to UTC. Without a zone it is local time, and its `fold` says which occurrence is meant."""
    before, after = _occurrences(time)
    is_skipped = before != after and before.astimezone().replace(tzinfo=None) != time
    # Arithmetic resets `fold` to 0. During the second pass through a repeated hour, `datetime.now() - timedelta(...)`
    # therefore names the first occurrence, although the caller means the second, which has only just passed.
    may_have_lost_fold = after <= datetime.now(UTC) and datetime.now(UTC) - after < after - before
    if not time.fold and (is_skipped or may_have_lost_fold):
        _refuse_clock_change(time)
    return time.astimezone(UTC)


def parse_if_text(moment: Moment) -> int | datetime | timedelta:
    """Parse `moment` if it is text, and otherwise return it as it is."""
    return parse_moment(moment) if isinstance(moment, str) else moment


def format_time(time: datetime | int) -> str:
    """Format a time, or a Unix time in milliseconds, as ISO 8601 in UTC."""
    time = time.astimezone(UTC) if isinstance(time, datetime) else EPOCH + time * MILLISECOND
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")
