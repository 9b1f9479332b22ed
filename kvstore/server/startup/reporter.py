"""Reports what a starting node is waiting for, without repeating itself in the log."""

import logging
import math
import time
from collections.abc import Callable
from typing import Final

from kvstore.server.config.settings import Remedy
from kvstore.server.node.serving import StartStep
from kvstore.server.startup.discovery import Discovery, describe_access_errors

logger = logging.getLogger(__name__)

RETRY_S: Final = 0.2
"""How long a starting node pauses before it checks again for what it is waiting for."""
REPORT_INTERVAL_S: Final = 5.0
"""How often the same reason for waiting is logged again."""


class StartReporter:
    """Tells the probes, the clients and the log what a starting node is doing.

    Args:
        on_step: Called with what the node is doing or waiting for.
    """

    def __init__(self, discovery: Discovery, on_step: Callable[[StartStep], None]) -> None:
        self._discovery = discovery
        self._on_step = on_step
        # The reasons for waiting that were logged since `_reported_at`. This is a set because each member may give a
        # different reason.
        self._reported: set[str] = set()
        self._reported_at = -math.inf

    def report_step(self, description: str, *, is_blocked: bool = False) -> None:
        """Report a step to the probes and the clients, without logging it."""
        self._on_step(StartStep(description, is_blocked=is_blocked))

    def report_wait(self, reason: str, level: int = logging.INFO, remedy: Remedy | None = None) -> None:
        """Report why the node is waiting. The `reason` appears on `/readyz`, in errors to clients and in the log.

        `remedy` goes only to the log, because it contains the node's command line.
        """
        reason += describe_access_errors(self._discovery.access_errors)
        self.report_step(reason, is_blocked=True)

        if time.monotonic() >= self._reported_at + REPORT_INTERVAL_S:
            self._reported = set()
            self._reported_at = time.monotonic()
        if reason not in self._reported:
            self._reported.add(reason)
            advice = {"advice": remedy.as_command()} if remedy else {}
            logger.log(level, "not ready", extra={"reason": reason, **advice})
