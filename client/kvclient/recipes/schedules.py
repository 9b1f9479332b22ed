"""Schedules, which add a job to a queue once per period.

    NAME/schedules/SCHEDULE      the rule as a line of JSON, followed by the jobs' value
    NAME/timers/TIME/SCHEDULE    exists for the next due time of a cron rule, in Unix milliseconds
    NAME/periods/TIME/SCHEDULE   the same for a periodic rule, on the cluster's steady clock, which counts elapsed time

Each client that has set a schedule of the queue, or asked it for a job, follows the timers. One transaction replaces a
due timer and adds the job, so only one client succeeds. Replicas could not do this, since their time zone data differs.
"""

import asyncio
import json
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, Generic, NamedTuple
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError
from kvproto.etcd.rpc_pb2 import QueueOp
from kvproto.queue_pb2 import QueueStatsResponse

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient.errors import KvError
from kvclient.model.results import KeyValue, V
from kvclient.model.transaction import Compare, Delete, Put, QueueOperation, TransactionBuilder

__all__ = ["Schedule"]

logger = logging.getLogger(__name__)

_TIMER: Final = re.compile(rb"(\d{15})/(.+)", re.DOTALL)
_REFRESH_S: Final = 10.0  # how soon a client notices the schedules that others have added
_RETRY_S: Final = 0.5
_CLOCK_ERROR_MS: Final = 30_000  # more than nodes differ by, and less than the cluster's time is ever set back by
_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}


@dataclass(frozen=True, slots=True)
class Schedule(Generic[V]):
    """The arguments of `Queue.schedule`, and when its next job is due."""

    value: V
    next_due: datetime
    every_s: float | None
    cron: str | None
    timezone: str


def next_due_ms(due_ms: int, now_ms: int, *, every_s: float | None, cron: str | None, timezone: str) -> int:
    """Return a rule's first time after `now_ms`, where periods count from `due_ms`. Raise ValueError if it has none."""
    try:
        now = datetime.fromtimestamp(now_ms / 1000, UTC if timezone == "UTC" else ZoneInfo(timezone))
        if every_s:
            return now_ms + (period_ms := max(1, round(every_s * 1000))) - (now_ms - due_ms) % period_ms
        matches = CronSim(_NICKNAMES.get(str(cron), str(cron)), now)
        # In the hour that repeats when daylight saving time ends, the first match can lie in the past.
        return next(ms for match in matches if (ms := int(match.timestamp()) * 1000) > now_ms)
    except (CronSimError, KeyError, OSError, StopIteration, ValueError) as error:
        raise ValueError(
            f"cannot schedule {every_s or cron!r} in {timezone!r}: {str(error) or 'it never matches'}"
        ) from None


class _Timer(NamedTuple):
    key: bytes  # without the queue's prefix
    due_ms: int
    name: bytes

    def now_ms(self, clocks: QueueStatsResponse) -> int:
        """Return the time on this timer's clock."""
        return clocks.steady_ms if self.key.startswith(b"periods/") else clocks.now_ms

    def left_ms(self, clocks: QueueStatsResponse) -> int:
        return self.due_ms - self.now_ms(clocks)


def _next_timer(name: bytes, rule: dict[str, Any], clocks: QueueStatsResponse, *, since_ms: int) -> _Timer:
    """Return a rule's first timer in the future, where periods count from `since_ms` ago."""
    part, now_ms = (b"periods", clocks.steady_ms) if rule["every_s"] else (b"timers", clocks.now_ms)
    due_ms = next_due_ms(now_ms - since_ms, now_ms, **rule)
    return _Timer(b"%b/%015d/%b" % (part, due_ms, name), due_ms, name)


def _parse(stored: bytes) -> tuple[dict[str, Any], dict[str, Any], bytes]:
    """Return a schedule's rule, the options of its jobs, and their value. Raise ValueError if it is malformed."""
    line, _, value = stored.partition(b"\n")
    try:
        fields = json.loads(line)
        return {key: fields[key] for key in ("every_s", "cron", "timezone")}, dict(fields.get("job", {})), value
    except (KeyError, TypeError) as error:
        raise ValueError(f"not a schedule: {error!r}") from None


def _is_pending(timer: _Timer, stored: bytes, clocks: QueueStatsResponse) -> bool:
    """Return whether a timer is in the future and fits its schedule.

    One that is more than two periods away was set while the clocks were ahead, and counts as due.
    """
    try:
        after: Callable[[int], int] = partial(next_due_ms, timer.due_ms, **_parse(stored)[0])
        return timer.now_ms(clocks) < timer.due_ms <= after(after(timer.now_ms(clocks) + _CLOCK_ERROR_MS))
    except (ValueError, TypeError, OverflowError):
        return False


class Scheduler:
    """Changes and follows the schedules of one queue. Its methods run on the client's event loop."""

    def __init__(self, connections: ConnectionManager, name: bytes) -> None:
        self._connections = connections
        self._name = name
        self._prefix = name + b"/"
        self._checked_ms = 0  # when the timers that are not due were last compared with their rules

    @property
    def is_running(self) -> bool:
        """Whether this client follows the timers. Thread-safe."""
        return self._connections.is_running(self._connections.schedulers.get(self._name))

    async def stats(self) -> QueueStatsResponse:
        """Return the cluster's time and revision, and the counts of the queue's jobs."""
        return await self._connections.run_unary(calls.queue_stats(self._name), None)

    async def read(self) -> list[tuple[bytes, int, dict[str, Any], bytes]]:
        """Return each schedule's name, due Unix time, rule and value, the next one first."""
        clocks, found = await self.stats(), []
        stored = await self._connections.read_prefix(self._prefix + b"schedules/", clocks.header.revision)
        for timer in sorted(await self._timers(), key=lambda timer: timer.left_ms(clocks)):
            if timer.name in stored:
                rule, _, value = _parse(stored[timer.name])
                found.append((timer.name, clocks.now_ms + timer.left_ms(clocks), rule, value))
        return found

    async def set(
        self, name: bytes, rule: dict[str, Any] | None, value: bytes = b"", options: dict[str, Any] | None = None
    ) -> bool:
        """Create, change or, without a rule, remove a schedule. Return whether it existed.

        A job that is already due by the old rule is added.
        """
        key, has_fired = b"schedules/" + name, False
        while True:
            clocks, (old, txn) = await self.stats(), await self._begin(key)
            timers = [timer for timer in await self._timers() if timer.name == name]
            overdue = [timer for timer in timers if timer.left_ms(clocks) <= 0]
            if overdue and not has_fired:  # once, since a short period may be overdue again by then
                has_fired = True
                await self._fire(overdue[0], clocks)
                continue
            old_rule = None
            with suppress(ValueError):
                old_rule = _parse(old.value if old else b"")[0]
            if rule is None:
                txn.then(Delete(key), *(Delete(timer.key) for timer in timers))
            else:
                stored = json.dumps(rule | ({"job": options} if options else {})).encode() + b"\n" + value
                if rule != old_rule or not timers:
                    new = _next_timer(name, rule, clocks, since_ms=0)
                    txn.then(Put(new.key, b""), *(Delete(timer.key) for timer in timers if timer != new))
                if old is None or old.value != stored:
                    txn.then(Put(key, stored))
            if await self._commit(txn, timers):
                await self.start()
                return old is not None

    async def start(self) -> None:
        """Add the jobs that are due, and keep doing so in the background for as long as there are schedules."""
        wait_s, tasks = await self._fire_due(), self._connections.schedulers
        if self.is_running:
            tasks[self._name].cancel()
        tasks[self._name] = self._connections.spawn(self._follow(wait_s))

    async def _follow(self, wait_s: float | None) -> None:
        with suppress(asyncio.CancelledError):  # otherwise the task keeps a traceback that holds connections
            while wait_s is not None:
                await asyncio.sleep(min(wait_s, _REFRESH_S))
                wait_s = await self._fire_due()

    async def _fire_due(self) -> float | None:
        """Return the seconds until the next call, or None if there are no schedules."""
        try:
            timers, clocks, waits_ms = await self._timers(), await self.stats(), []
            due = {timer for timer in timers if timer.left_ms(clocks) <= 0}
            if timers and abs(clocks.now_ms - self._checked_ms) > _CLOCK_ERROR_MS:
                stored = await self._connections.read_prefix(self._prefix + b"schedules/")
                due = {timer for timer in timers if not _is_pending(timer, stored.get(timer.name, b""), clocks)}
                self._checked_ms = clocks.now_ms
            for timer in timers:
                following = await self._fire(timer, clocks) if timer in due else timer
                waits_ms.append(following.left_ms(clocks) if following else _REFRESH_S * 1000)
        except KvError as error:
            logger.info("cannot follow schedules", extra={"queue": self._name, "error": str(error)})
            return _RETRY_S
        return min(waits_ms) / 1000 if waits_ms else None

    async def _fire(self, timer: _Timer, clocks: QueueStatsResponse) -> _Timer | None:
        """Add the job of a due timer, unless another client is faster. Return the next timer, if there is one."""
        (stored, txn), following = await self._begin(key := b"schedules/" + timer.name), None
        if stored:
            if _is_pending(timer, stored.value, clocks):
                return timer
            try:
                rule, options, value = _parse(stored.value)
                following = _next_timer(timer.name, rule, clocks, since_ms=-timer.left_ms(clocks))
                job = QueueOperation(QueueOp(name=self._name, value=value, **options))
            except (ValueError, TypeError, OverflowError) as error:  # another client may know the time zone
                logger.warning("cannot use a schedule", extra={"key": self._prefix + key, "error": str(error)})
                return None
            txn.then(Put(following.key, b""), job)
        await self._commit(txn.then(Delete(timer.key)), [timer])
        return following

    async def _begin(self, key: bytes) -> tuple[KeyValue | None, TransactionBuilder[bytes]]:
        """Read a key, and start a transaction that requires it to be unchanged."""
        kv = await self._connections.run(calls.get(self._prefix + key), None)
        return kv, TransactionBuilder(self._prefix).when(Compare.mod(key) == (kv.mod_revision if kv else 0))

    async def _commit(self, txn: TransactionBuilder[bytes], timers: list[_Timer]) -> bool:
        txn.when(*(Compare.exists(timer.key) for timer in timers))
        return bool(await self._connections.run(calls.transaction(txn), None))

    async def _timers(self) -> list[_Timer]:
        timers = []
        for part in (b"timers/", b"periods/"):  # the order in which an older periodic timer moves
            matches = map(_TIMER.fullmatch, await self._connections.read_prefix(self._prefix + part))
            timers += [_Timer(part + match[0], int(match[1]), match[2]) for match in matches if match]
        return timers
