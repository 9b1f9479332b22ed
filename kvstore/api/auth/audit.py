"""The audit log: one JSON object per line for each login, denial and administrative call that this node handles.

Only the request fields in `_FIELDS` are recorded, so passwords, tokens and values never are. Events that any client can
cause are rate-limited, each kind separately. Administrative calls are always recorded.
"""

import json
import logging
import time
from collections import Counter
from datetime import UTC, datetime
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Any, Final, Literal

from google.protobuf.message import Message

Event = Literal["login", "login_failed", "denied", "admin"]

EVENTS_PER_MINUTE_MAX: Final = {"login": 6000, "login_failed": 600, "denied": 600}
_FILE_BYTES_MAX: Final = 16 << 20
_OLD_FILES_MAX: Final = 4
_TEXT_LENGTH_MAX: Final = 256
_LIST_ITEMS_MAX: Final = 4
_FIELDS: Final = frozenset(
    {"name", "user", "role", "perm", "permType", "key", "range_end", "options", "no_password", "revision", "version"}
    | {"ID", "peerURLs", "isLearner", "targetID", "action", "alarm", "memberID"}
)

logger = logging.getLogger(__name__)


class _FileHandler(RotatingFileHandler):
    def handleError(self, _record: logging.LogRecord) -> None:  # noqa: N802 - overrides
        logger.error("cannot write the audit log", extra={"path": self.baseFilename}, exc_info=True)


class AuditLog:
    """Writes audit records. A failed write is reported in the server's log and does not fail the request.

    Args:
        path: The file, which is created with the first record and rotated by size. `-` is standard error, and None
            discards all records.
    """

    def __init__(self, path: Path | None = None) -> None:
        self._handler: logging.Handler = logging.NullHandler()
        if path == Path("-"):
            self._handler = logging.StreamHandler()
        elif path is not None:
            self._handler = _FileHandler(path, maxBytes=_FILE_BYTES_MAX, backupCount=_OLD_FILES_MAX, delay=True)
        self._minute_ends_at = 0.0
        self._recorded: Counter[Event] = Counter()
        self._suppressed: Counter[Event] = Counter()

    def record(self, event: Event, request: Message | None = None, **fields: str) -> None:
        """Write a record, unless its kind is over the rate limit.

        The next record of that kind reports how many were suppressed.
        """
        if (now := time.monotonic()) >= self._minute_ends_at:
            self._minute_ends_at = now + 60
            self._recorded.clear()
        if self._recorded[event] == EVENTS_PER_MINUTE_MAX.get(event):
            self._suppressed[event] += 1
            return
        self._recorded[event] += 1
        line: dict[str, object] = {"time": datetime.now(UTC).isoformat(timespec="milliseconds"), "event": event}
        line |= {name: text[:_TEXT_LENGTH_MAX] for name, text in fields.items()}
        if request is not None:
            line["request"] = _describe(request)
        if event in self._suppressed:
            line["suppressed"] = self._suppressed.pop(event)
        self._handler.handle(logging.makeLogRecord({"msg": json.dumps(line)}))

    def close(self) -> None:
        """Close the file."""
        try:
            self._handler.close()
        except OSError as error:
            logger.error("cannot write the audit log", extra={"reason": error})


def _describe(value: Any) -> object:
    match value:
        case Message():
            fields = {field.name: _describe(item) for field, item in value.ListFields() if field.name in _FIELDS}
            for field in value.DESCRIPTOR.fields:  # `ListFields` omits zero enum values, such as the permission READ
                if field.name in _FIELDS and field.enum_type is not None:
                    enum_value = field.enum_type.values_by_number.get(getattr(value, field.name))
                    fields[field.name] = enum_value and enum_value.name
            return fields
        case bytes():
            return value[:_TEXT_LENGTH_MAX].decode(errors="backslashreplace")
        case str():
            return value[:_TEXT_LENGTH_MAX]
        case int():
            return value
        case _:
            return [_describe(item) for item in value[:_LIST_ITEMS_MAX]]
