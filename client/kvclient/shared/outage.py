"""Logs why background work keeps failing, and logs again when it recovers.

An ordinary call raises its error to the caller. A watch, a mirror or a lease renewal retries indefinitely and has no
caller to raise to, so it would fail silently. Each client has one `Outage` for the failures that affect all of its
background work. A background loop that retries errors specific to it, such as a mirror whose read is denied, has a
separate `Outage`.
"""

import logging
from collections.abc import Callable
from typing import Final

from kvclient.shared.background_log import background_log
from kvclient.shared.clock import monotonic

logger = logging.getLogger(__name__)

QUIET_S: Final = 2.5  # most elections and failovers are over by then


def _warn(text: str) -> None:
    background_log.warn(logger, "%s", text)


class Outage:
    """Reports an outage, which lasts from the first failure until the next success.

    During the outage, each type of error is reported once. If any error was reported, the recovery is reported too.

    Args:
        action: The action that fails, such as "reach the cluster". It follows "cannot" in the message.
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
