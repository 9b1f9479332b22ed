"""The text with which a lock's holder or waiter describes itself.

An example is `web-1 pid 4242 requested at 2030-01-02T03:04:05Z`. Descriptions are only for people to read. No client
bases a decision on a description, and a client may write any text as its description.
"""

import os
import socket
from datetime import UTC, datetime
from types import EllipsisType
from typing import Final

from kvclient.model.keys import to_bytes, to_printable

_TEXT_BYTES_MAX: Final = 200
_SHOWN_BYTES_MAX: Final = 256  # enough for the text and the time that `describe` appends


def describe(text: bytes | EllipsisType) -> bytes:
    """Return a description: `text`, followed by the current time.

    If `text` is `...`, the host name and the process id are used instead. If `text` is empty, the result is empty.
    """
    if isinstance(text, EllipsisType):
        # Unlike `getfqdn`, `gethostname` does not query a name server.
        text = to_bytes(f"{socket.gethostname()} pid {os.getpid()}")
    if not text:
        return b""
    return text[:_TEXT_BYTES_MAX] + to_bytes(f" requested at {datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}")


def format_holder(key: bytes, description: bytes) -> str:
    """Format a holder for a message, on one printable line of bounded length."""
    if not description:
        return to_printable(key)
    ellipsis = "..." if len(description) > _SHOWN_BYTES_MAX else ""
    return f"{to_printable(key)} ({to_printable(description[:_SHOWN_BYTES_MAX])}{ellipsis})"
