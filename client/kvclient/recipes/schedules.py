"""Schedules, which add a job to a queue once per period.

    NAME/schedules/SCHEDULE      the rule as a line of JSON, followed by the jobs' value
    NAME/timers/TIME/SCHEDULE    exists for the next due time, in Unix milliseconds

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
from typing import Any, Final, Generic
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
        """Return each schedule's name, due time, rule and value."""
        stored = await self._connections.read_prefix(self._prefix + b"schedules/", (await self.stats()).header.revision)
        found = [(name, due, stored[name].partition(b"\n")) for _, due, name in await self._timers() if name in stored]
        return [(name, due_ms, json.loads(rule), value) for name, due_ms, (rule, _, value) in found]

    async def set(self, name: bytes, rule: dict[str, Any] | None, value: bytes = b"") -> bool:
        """Create, change or, without a rule, remove a schedule. Return whether it existed."""
        key, line = b"schedules/" + name, json.dumps(rule).encode() + b"\n"
        while True:
            now_ms, (old, txn) = (await self.stats()).now_ms, await self._begin(key)
            timers = [timer for timer, _, owner in await self._timers() if owner == name]
            if rule is None:
                txn.then(Delete(key), *map(Delete, timers))
            elif not (old and timers and old.value.startswith(line)):
                new = b"timers/%015d/%b" % (next_due_ms(now_ms, now_ms, **rule), name)
                txn.then(Put(key, line + value), Put(new, b""), *(Delete(timer) for timer in timers if timer != new))
            elif old.value != line + value:
                txn.then(Put(key, line + value))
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
            timers, now_ms = await self._timers(), (await self.stats()).now_ms
            if checks_all := abs(now_ms - self._checked_ms) > _CLOCK_ERROR_MS:
                self._checked_ms = now_ms
            times = [
                await self._fire(key, due, name, now_ms) if due <= now_ms or checks_all else due
                for key, due, name in timers
            ]
        except KvError as error:
            logger.info("cannot follow schedules", extra={"queue": self._name, "error": str(error)})
            return _RETRY_S
        return (min(times) - now_ms) / 1000 if times else None

    async def _fire(self, timer: bytes, due_ms: int, name: bytes, now_ms: int) -> float:
        """Add the job of a due timer, unless another client is faster. Return the next due time.

        A timer that is more than two periods away was set while the clocks were ahead, and counts as due.
        """
        (stored, txn), next_ms = await self._begin(key := b"schedules/" + name), now_ms + _REFRESH_S * 1000
        if stored:
            rule, _, value = stored.value.partition(b"\n")
            try:
                after: Callable[[int], int] = partial(next_due_ms, due_ms, **json.loads(rule))
                if now_ms < due_ms <= after(after(now_ms + _CLOCK_ERROR_MS)):
                    return due_ms
                next_ms = after(now_ms)
            except (ValueError, TypeError, OverflowError) as error:  # another client may know the time zone
                logger.warning("cannot use a schedule", extra={"key": self._prefix + key, "error": str(error)})
                return next_ms
            job = QueueOperation(QueueOp(name=self._name, value=value))
            txn.then(Put(b"timers/%015d/%b" % (next_ms, name), b""), job)
        await self._commit(txn.then(Delete(timer)), [timer])
        return next_ms

    async def _begin(self, key: bytes) -> tuple[KeyValue | None, TransactionBuilder[bytes]]:
        """Read a key, and start a transaction that requires it to be unchanged."""
        kv = await self._connections.run(calls.get(self._prefix + key), None)
        return kv, TransactionBuilder(self._prefix).when(Compare.mod(key) == (kv.mod_revision if kv else 0))

    async def _commit(self, txn: TransactionBuilder[bytes], timers: list[bytes]) -> bool:
        return bool(await self._connections.run(calls.transaction(txn.when(*map(Compare.exists, timers))), None))

    async def _timers(self) -> list[tuple[bytes, int, bytes]]:
        matches = map(_TIMER.fullmatch, await self._connections.read_prefix(self._prefix + b"timers/"))
        return [(b"timers/" + match[0], int(match[1]), match[2]) for match in matches if match]
