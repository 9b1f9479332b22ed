"""The stored form of a kombu message: its properties and headers as one line of JSON, and then its body."""

from datetime import UTC, datetime
from typing import Any, Final

from kombu.exceptions import KombuError
from kombu.utils import json
from kombu.utils.encoding import ensure_bytes

_DELAY_MAX_S: Final = 99 * 365 * 86_400  # within the limit of a queue

Payload = dict[str, Any]
"""A message as kombu's virtual transports pass it around."""


class MessageRejected(KombuError):
    """The store did not accept a message, because it is too large or the store is full. The cause is a `KvError`."""


def encode(payload: Payload) -> bytes:
    """Return the stored form. Unlike kombu's own, which is all JSON, it does not grow the body by a third."""
    head: str = json.dumps({name: value for name, value in payload.items() if name != "body"})
    return b"%b\n%b" % (head.encode(), ensure_bytes(payload["body"] or b""))


def decode(raw: bytes, *, delivery_tag: str, is_redelivered: bool) -> Payload:
    """Reverse `encode`, or raise ValueError."""
    head, _, body = raw.partition(b"\n")
    try:
        payload: Payload = json.loads(head)
        payload["properties"]["delivery_tag"] = delivery_tag
        payload["properties"]["delivery_info"]["redelivered"] = is_redelivered
    except (ValueError, KeyError, TypeError) as error:
        raise ValueError(f"not a kombu message: {raw[:60]!r}") from error
    payload["body"] = body
    return payload


def delay_s(payload: Payload) -> float:
    """Return the time until a Celery task's ETA, which it spends in the store instead of in a worker's memory."""
    try:
        left = datetime.fromisoformat(payload["headers"]["eta"]) - datetime.now(UTC)
    except (KeyError, TypeError, ValueError):  # no ETA, or one without a time zone, which only the worker can interpret
        return 0
    return min(max(left.total_seconds(), 0), _DELAY_MAX_S)
