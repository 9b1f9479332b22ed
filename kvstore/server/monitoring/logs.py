"""Log output on standard error: structured text or JSON lines, rate-limited per call site.

Every package logs through the standard library, with a fixed message and its values in `extra`:

    logger.warning("peer connection lost", extra={"peer": 2, "reason": error})

In the text format that call prints the following, on one line:

    2026-03-01T12:00:00.123+01:00 WARNING peer connection lost peer=2 reason="timed out"
    node=1 logger=kvstore.peers.transport.link

A field in `extra` must not have the name of a `logging.LogRecord` attribute, such as `name` (ruff's rule G101 checks
this). It also must not be called `time`, `level`, `node` or `logger`, because every line already has those fields.
"""

import json
import logging
import math
import re
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, Literal

LogFormat = Literal["text", "json"]

# The standard attributes of a record. Any other attribute is a field to print.
_RECORD_ATTRIBUTES: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime"}
_NEEDS_NO_QUOTES: Final = re.compile(r'[^\s"=\\]+')


def configure_logging(*, level: str, log_format: LogFormat, node_id: int) -> None:
    """Send the log records of this process to standard error.

    Args:
        level: Name of the lowest level to print, in any case.
        log_format: `text` for key=value fields, `json` for one object per line.
        node_id: Value of the `node` field of every line.
    """
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Formatter(log_format, node_id))
    handler.addFilter(RateLimit())
    # Keep libraries at INFO or above. At DEBUG they print the data that they handle: hpack prints auth tokens.
    lowest_level = logging.getLevelNamesMapping()[level.upper()]
    logging.basicConfig(level=max(lowest_level, logging.INFO), handlers=[handler], force=True)
    logging.getLogger("kvstore").setLevel(lowest_level)


@dataclass(slots=True)
class _Bucket:
    """The token bucket of one call site. `suppressed` counts the lines dropped since the last line that passed."""

    tokens: float
    updated_at: float
    suppressed: int = 0


class RateLimit(logging.Filter):
    """A token bucket per call site, so that a repeated failure cannot fill the disk.

    The next line that passes reports the number of dropped lines in its `suppressed` field. Debug and critical
    records always pass.

    Args:
        burst: Number of lines that one call site may log in quick succession.
        interval_s: Seconds between lines once the burst is used up.
        clock: Monotonic time in seconds.
    """

    def __init__(
        self, *, burst: int = 30, interval_s: float = 2.0, clock: Callable[[], float] = time.monotonic
    ) -> None:
        super().__init__()
        self._burst = burst
        self._interval_s = interval_s
        self._clock = clock
        self._buckets: dict[tuple[str, int], _Bucket] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to print `record`."""
        if not logging.DEBUG < record.levelno < logging.CRITICAL:
            return True

        now = self._clock()
        call_site = (record.pathname, record.lineno)
        bucket = self._buckets.setdefault(call_site, _Bucket(self._burst, now))
        new_tokens = (now - bucket.updated_at) / self._interval_s
        bucket.tokens = min(self._burst, bucket.tokens + new_tokens)
        bucket.updated_at = now

        if bucket.tokens < 1:
            bucket.suppressed += 1
            return False
        bucket.tokens -= 1
        if bucket.suppressed:
            record.suppressed = bucket.suppressed
            bucket.suppressed = 0
        return True


class _Formatter(logging.Formatter):
    """Formats a record and its `extra` fields as key=value text or as a JSON object."""

    def __init__(self, log_format: LogFormat, node_id: int) -> None:
        super().__init__()
        self._log_format = log_format
        self._node_id = node_id

    def format(self, record: logging.LogRecord) -> str:
        timestamp = datetime.fromtimestamp(record.created, UTC).astimezone().isoformat(timespec="milliseconds")
        fields = {key: _scalar(value) for key, value in vars(record).items() if key not in _RECORD_ATTRIBUTES}
        fields |= {"node": self._node_id, "logger": record.name}
        traceback = self.formatException(record.exc_info) if record.exc_info else ""

        if self._log_format == "json":
            common_fields = {"time": timestamp, "level": record.levelname.lower(), "message": record.getMessage()}
            if traceback:
                fields["exception"] = traceback
            return json.dumps(common_fields | fields)

        pairs = " ".join(f"{key}={_quote(value)}" for key, value in fields.items())
        line = f"{timestamp} {record.levelname:<7} {_escape(record.getMessage())} {pairs}"
        # Traceback lines are indented, so that none can be mistaken for the start of a new record.
        traceback_lines = map(_escape, traceback.splitlines())
        return "\n    ".join([line, *traceback_lines])


def _scalar(value: object) -> str | float | None:
    """Convert a field's value to a JSON scalar."""
    match value:
        case None | int() | str():
            return value
        case float() if math.isfinite(value):
            return round(value, 6)
        case bytes():
            return value.decode(errors="backslashreplace")
        case list() | tuple():
            return ",".join(str(_scalar(item)) for item in value)
        case _:
            return str(value) or type(value).__name__


def _quote(value: str | float | None) -> str:
    """Format a field's value for a text line: a simple string as it is, and anything else as JSON."""
    if isinstance(value, str) and value.isprintable():
        return value if _NEEDS_NO_QUOTES.fullmatch(value) else json.dumps(value, ensure_ascii=False)
    return json.dumps(value)


def _escape(text: str) -> str:
    """Escape control characters, with which a client could otherwise forge log lines."""
    if text.isprintable():
        return text
    return "".join(map(_escape_character, text))


def _escape_character(character: str) -> str:
    return character if character.isprintable() else repr(character).strip("'")
