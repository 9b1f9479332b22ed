"""The bounds that a run must keep, and the history that explains a failure."""

import asyncio
import logging
from dataclasses import dataclass
from typing import Final

from tests.virtual.faulty import Machine
from tests.virtual.hosts import current_host

CALL_TIMEOUT_S: Final = 3.0
LOCK_TTL_S: Final = 4
PROGRESS_S: Final = 5.0
"""For the cluster to get over a fault. A client also gets `CALL_TIMEOUT_S` for each sick node that it may try."""
LOCK_EXTRA_S: Final = 2 * LOCK_TTL_S + 6
"""A contender may wait for two leases that were not revoked, and for eight writes in a row on a slow quorum."""
LINK_QUEUE_S: Final = 4.0
"""What was sent on a slow link must cross it before anything that follows, such as a leader's handover."""
BACKUP_S: Final = 20.0
JOIN_S: Final = 30.0
RECOVERY_S: Final = 30.0

_POLL_S: Final = 0.1
_LOG_LINES_SHOWN: Final = 25
_LINE_LENGTH_MAX: Final = 240
_STANDARD_FIELDS: Final = {*vars(logging.makeLogRecord({})), "message", "asctime"}
_ROUTINE_MESSAGES: Final = (
    "peer link",
    "starting",
    "verif",
    "recovered",
    "stopp",
    "receiving snapshot",
    "%s",
    "not ready",
    "cluster bootstrapped",
)


class Violation(Exception):
    """A check has failed. `check` names it."""

    def __init__(self, check: str, details: str) -> None:
        super().__init__(f"{check}: {details}")
        self.check = check


class History(logging.Handler):
    """What the run has done, and what the nodes have logged.

    Attributes:
        errors: What was logged as an error, by a node whose disk has given no cause, or by asyncio.
        has_cause: The machines whose disks have given cause for errors.
    """

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.errors: list[str] = []
        self.has_cause: set[Machine] = set()
        self.is_closed = False
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._lines: list[tuple[str, str]] = []  # each with its kind: "event", "log" or "routine"

    def add(self, text: str, kind: str = "event") -> None:
        if not self.is_closed:
            self._lines.append((kind, f"{self._loop.time() - self._started_at:7.2f}  {text}"))

    def emit(self, record: logging.LogRecord) -> None:
        host = current_host(None)
        if host is not None and not host.is_alive and record.msg != "exited":
            return
        if str(record.msg).startswith("Task was destroyed"):
            return  # the tasks of a dead process are left to the garbage collector
        fields = " ".join(f"{name}={value}" for name, value in vars(record).items() if name not in _STANDARD_FIELDS)
        text = f"{host or 'clients'}: {record.getMessage()} {fields}"
        if record.exc_info:
            text += "\n" + logging.Formatter().formatException(record.exc_info)
        self.add(f"    {text}", "routine" if str(record.msg).startswith(_ROUTINE_MESSAGES) else "log")
        if record.levelno >= logging.ERROR and (record.exc_info or host not in self.has_cause):
            self.errors.append(text)

    def format_lines(self, *, is_complete: bool) -> str:
        """Return the history. The short form has all that the run did, but only the nodes' last notable lines."""
        if is_complete:
            return "\n".join(line for _, line in self._lines)
        shown = [i for i, (kind, _) in enumerate(self._lines) if kind == "log"][-_LOG_LINES_SHOWN:]
        lines = [line for i, (kind, line) in enumerate(self._lines) if kind == "event" or i in shown]
        return "\n".join(line[:_LINE_LENGTH_MAX] for line in lines)


@dataclass
class Activity:
    """A loop of one client, which must keep succeeding."""

    kind: str
    name: str
    extra_s: float
    succeeded_at: float
    last_error: object = None


class Progress:
    """Requires each activity to succeed within a bound of its last success, or of the start of the latest fault.

    Maintenance and the repetitions of a fault, such as the crashes of a crash loop, earn the cluster no time.

    Attributes:
        sick_nodes: How many nodes a client may try in vain.
        extra_s: What the current faults add to every bound.
    """

    def __init__(self, history: History) -> None:
        self.sick_nodes = 0
        self.extra_s = 0.0
        self._history = history
        self._now = asyncio.get_running_loop().time
        self._activities: list[Activity] = []
        self._since = self._now()

    def track(self, kind: str, client: str, *, extra_s: float = 0.0) -> Activity:
        self._activities.append(activity := Activity(kind, f"{kind} of {client}", extra_s, self._now()))
        return activity

    def on_success(self, activity: Activity, *, at: float | None = None) -> None:
        activity.succeeded_at, activity.last_error = at or self._now(), None

    def on_error(self, activity: Activity, error: object) -> None:
        activity.last_error = error
        self._history.add(f"    {activity.name}: {error!r}", "routine")

    def on_fault(self) -> None:
        self._since = max(self._since, self._now())

    def suspend(self) -> None:
        """Require nothing until `resume`, because no majority need be healthy."""
        self._since = float("inf")

    def resume(self) -> None:
        self._since = self._now()

    def check(self) -> None:
        for activity in self._activities:
            bound_s = PROGRESS_S + CALL_TIMEOUT_S * max(1, self.sick_nodes) + self.extra_s + activity.extra_s
            if self._now() - max(activity.succeeded_at, self._since) > bound_s:
                error = f"; last error: {activity.last_error}" if activity.last_error else ""
                raise Violation(activity.kind, f"no progress in the {activity.name} for {bound_s:g} s{error}")

    async def wait_for_all(self) -> None:
        """Wait until every activity has succeeded once more. Meanwhile, another task must call `check`."""
        began_at = self._now()
        while any(activity.succeeded_at < began_at for activity in self._activities):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
