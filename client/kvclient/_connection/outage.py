"""Reports why work that retries without end is getting nowhere, and when it works again.

A call that has a caller raises its error. A watch, a mirror or a renewal has nobody to raise it to, so it would fail
silently. Each client has one `Outage` for the failures that all of its background work shares. A loop that retries
errors of its own, such as a mirror's denied read, has another.
"""

import logging
from collections.abc import Callable
from typing import Final

from kvclient._connection.background_log import background_log
from kvclient._connection.clock import monotonic

logger = logging.getLogger(__name__)

QUIET_S: Final = 2.5  # most elections and failovers are over by then


def _warn(text: str) -> None:
    background_log.warn(logger, "%s", text)


class Outage:
    """Reports each type of error once from the first failure until the next success, and then reports that success.

    Args:
        action: What fails, to follow "cannot", such as "reach the cluster".
        quiet_s: How long failures must last before they are reported.
        report: Prints or logs one line.
    """

    def __init__(self, action: str, *, quiet_s: float = QUIET_S, report: Callable[[str], None] = _warn) -> None:
        self._action = action
        self._quiet_s = quiet_s
        self._report = report
        self._began_at: float | None = None
        self._reported: set[type[Exception]] = set()

    def on_failure(self, error: Exception) -> None:
        """Note a failure that will be retried."""
        if self._began_at is None:
            self._began_at = monotonic()
        if monotonic() - self._began_at >= self._quiet_s and type(error) not in self._reported:
            self._reported.add(type(error))
            self._report(f"cannot {self._action}, and will keep trying: {error}")

    def on_success(self) -> None:
        """End the outage, if there is one."""
        if self._began_at is None:
            return
        if self._reported:
            self._report(f"can {self._action} again after {monotonic() - self._began_at:.0f} s")
        self._began_at = None
        self._reported.clear()
