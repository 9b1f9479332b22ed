"""Failpoints: named places in the code at which a test can crash a node.

With `KV_FAILPOINTS=log_write.after=100`, the process sends itself SIGKILL when it reaches `log_write.after` for the
100th time, so no handler runs and no buffer is flushed.
"""

import os
import signal
from collections.abc import Callable
from typing import ParamSpec

_P = ParamSpec("_P")

FAILPOINT_NAMES = (
    "log_write.before",  # an append to the acceptor log, which is synced separately
    "log_write.after",
    "log_sync.after",
    "send.before",  # sending messages to peers
    "send.after",
    "apply.after",  # applying log entries to the state machine
    "truncate.before",  # deleting the oldest log entries
    "truncate.after",
    "join.replied",  # this node's request to join a cluster has returned
    "snapshot.fetched",
    "install.before",  # replacing the state database with a fetched snapshot
    "install.after",
)
FAILPOINTS_ENV_VAR = "KV_FAILPOINTS"

# For each armed failpoint, how many more times it must be reached to kill the process.
_remaining_hits: dict[str, int] = {}


def arm(text: str) -> None:
    """Replace this process's failpoints with the comma-separated `NAME=COUNT` pairs in `text`.

    Raises:
        ValueError: If a name is unknown or a count is not a positive integer.
    """
    _remaining_hits.clear()
    for part in filter(None, map(str.strip, text.split(","))):
        name, _, count = part.partition("=")
        if name not in FAILPOINT_NAMES or not count.isdigit() or int(count) < 1:
            raise ValueError(
                f"{FAILPOINTS_ENV_VAR}: {part!r} is not NAME=COUNT with NAME one of {', '.join(FAILPOINT_NAMES)}"
            )
        _remaining_hits[name] = int(count)


def failpoint(name: str) -> None:
    """Note that the process has reached the failpoint `name`.

    If that failpoint was armed with `NAME=COUNT`, kill the process when it gets here for the COUNTth time.
    """
    if name in _remaining_hits:
        _remaining_hits[name] -= 1
        if _remaining_hits[name] == 0:
            os.kill(os.getpid(), signal.SIGKILL)


def with_failpoints(action: Callable[_P, None], before: str, after: str = "") -> Callable[_P, None]:
    """Return a function that calls `action` between the failpoints `before` and `after`.

    If this process has no armed failpoints (see `arm`), return `action` itself.
    """

    def guarded(*args: _P.args, **kwargs: _P.kwargs) -> None:
        failpoint(before)
        action(*args, **kwargs)
        failpoint(after)

    return guarded if _remaining_hits else action
