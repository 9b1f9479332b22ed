"""The description of a lock's contender, such as `web-1 pid 4242 requested at 2030-01-02T03:04:05Z`.

Only people read descriptions. No client's decision depends on one, and any client can write anything in its place.
"""

import os
import socket
from datetime import UTC, datetime
from types import EllipsisType
from typing import Final

from kvclient.model.keys import to_bytes, to_printable

_TEXT_BYTES_MAX: Final = 200
_SHOWN_BYTES_MAX: Final = 256  # the text and the time


def describe(text: bytes | EllipsisType) -> bytes:
    """Return `text`, or by default the host and the process id, with the present time. Empty text stays empty."""
    if isinstance(text, EllipsisType):
        text = to_bytes(f"{socket.gethostname()} pid {os.getpid()}")  # unlike `getfqdn`, this asks no name server
    if not text:
        return b""
    return text[:_TEXT_BYTES_MAX] + to_bytes(f" requested at {datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}")


def format_holder(key: bytes, description: bytes) -> str:
    """Format a holder for a message, on one printable line of bounded length."""
    if not description:
        return to_printable(key)
    ellipsis = "..." if len(description) > _SHOWN_BYTES_MAX else ""
    return f"{to_printable(key)} ({to_printable(description[:_SHOWN_BYTES_MAX])}{ellipsis})"
