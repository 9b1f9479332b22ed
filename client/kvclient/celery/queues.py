"""The job queues behind kombu's queues, and the thread that takes jobs from them for a channel's consumers."""

import logging
import threading
from collections import deque
from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from functools import lru_cache
from typing import Final
from urllib.parse import unquote

from kvclient import Client, errors
from kvclient.celery.store import OUTAGE_ERRORS, RETRY_INTERVAL_S, key_part
from kvclient.types import Job, Queue

logger = logging.getLogger(__name__)

_PRIORITIES: Final = 10
_CONSUMED_QUEUES_MAX: Final = 25  # `Client.get_job` takes up to 256 job queues


class PriorityQueues:
    """Each of kombu's queues is ten job queues, one for each priority from 0 to 9. The highest is served first."""

    def __init__(self, client: Client[bytes], *, ttl_s: float) -> None:
        @lru_cache(maxsize=4 * _CONSUMED_QUEUES_MAX)
        def by_priority(name: str) -> list[Queue[bytes]]:
            return [client.queue(f"queues/{key_part(name)}/{priority}", ttl_s) for priority in range(_PRIORITIES)]

        self._client = client
        self._by_priority = by_priority

    def put(self, name: str, raw: bytes, *, priority: int, delay_s: float) -> None:
        """Add a message."""
        self._by_priority(name)[priority].put(raw, delay=delay_s)

    def take(
        self, names: Sequence[str], *, timeout_s: float | None, stop: threading.Event | None = None
    ) -> tuple[str, Job[bytes]] | None:
        """Return a job of the highest priority, from the first queue that has one, with that queue's name."""
        levels = [self._by_priority(name) for name in names]
        queues = [level[priority] for priority in reversed(range(_PRIORITIES)) for level in levels]
        try:
            job = self._client.get_job(queues, timeout=timeout_s, stop=stop)
        except errors.QueueEmpty:
            return None
        return unquote(job.queue_name.split("/")[1]), job

    def size(self, name: str) -> int:
        """Return the number of messages that are waiting or delayed."""
        all_stats = (queue.stats() for queue in self._by_priority(name))
        return sum(stats.waiting + stats.delayed for stats in all_stats)

    def purge(self, name: str) -> int:
        """Delete the messages that are waiting or delayed, and return their number."""
        return sum(queue.purge() for queue in self._by_priority(name))


def requeue(job: Job[bytes]) -> None:
    """Return a message to its place in its queue, as AMQP does."""
    job.release(keep_place=True)


class Fetcher:
    """Takes jobs in a thread, up to a channel's prefetch count, and calls `on_ready` when `pop` has something new."""

    def __init__(self, queues: PriorityQueues, *, on_ready: Callable[[], None]) -> None:
        self._queues = queues
        self._on_ready = on_ready
        self._names: Set[str] = frozenset()
        self._thread: threading.Thread | None = None
        self._stop = threading.Event()
        self._error: Exception | None = None  # what ended the thread
        self._room_changed = threading.Condition()  # guards the fields below
        self._ready: deque[tuple[str, Job[bytes]]] = deque()  # taken, but not yet popped
        self._held_count = 0  # taken, but not yet ended
        self._limit = 0

    def set_limit(self, prefetch_count: int) -> None:
        """Limit the jobs that are held at once. With 0, stay only one job ahead of the consumers."""
        with self._room_changed:
            self._limit = prefetch_count
            self._room_changed.notify()

    def set_queues(self, names: Set[str]) -> None:
        """Change the queues, and requeue the jobs that are no longer wanted. The next `pop` starts fetching."""
        if len(names) > _CONSUMED_QUEUES_MAX:
            raise ValueError(
                f"a worker can consume from {_CONSUMED_QUEUES_MAX} queues, not {len(names)}; divide them with -Q"
            )
        if names == self._names:
            return
        self._join()
        self._names = names
        for fetched in [fetched for fetched in self._ready if fetched[0] not in names]:
            self._ready.remove(fetched)
            self.on_job_ended()
            with suppress(errors.KvError):  # at worst it returns after the TTL
                requeue(fetched[1])

    def pop(self) -> tuple[str, Job[bytes]] | None:
        """Return the next job with the name of its queue, if one is ready. Raise an error that waiting cannot cure."""
        if self._error is not None:
            self._join()
            error, self._error = self._error, None
            raise error
        if self._thread is None and self._names:
            self._thread = threading.Thread(target=self._run, name="kvclient-fetcher", daemon=True)
            self._thread.start()
        with self._room_changed:
            if not self._ready:
                return None
            if not self._limit:
                self._room_changed.notify()
            return self._ready.popleft()

    def take_now(self, name: str) -> Job[bytes] | None:
        """Take a job on the caller's thread, whatever the limit."""
        if (fetched := self._queues.take([name], timeout_s=0)) is None:
            return None
        with self._room_changed:
            self._held_count += 1
        return fetched[1]

    def on_job_ended(self) -> None:
        """Make room for another job."""
        with self._room_changed:
            self._held_count -= 1
            self._room_changed.notify()

    def _join(self) -> None:
        if self._thread is not None:
            with self._room_changed:
                self._stop.set()
                self._room_changed.notify()
            self._thread.join()
            self._thread = None
            self._stop.clear()

    def _has_room(self) -> bool:
        return self._held_count < self._limit if self._limit else not self._ready

    def _run(self) -> None:
        names = sorted(self._names)
        while True:
            with self._room_changed:
                self._room_changed.wait_for(lambda: self._stop.is_set() or self._has_room())
            if self._stop.is_set():
                return
            try:
                self._fetch(names)
            except (*OUTAGE_ERRORS, errors.ResourceExhausted) as error:
                # Celery would answer an error by reconnecting, which gives its running tasks to other workers.
                logger.warning("cannot fetch messages; retrying", extra={"error": str(error)})
                self._stop.wait(RETRY_INTERVAL_S)
            except Exception as error:
                self._error = error
                self._on_ready()
                return

    def _fetch(self, names: list[str]) -> None:
        fetched = self._queues.take(names, timeout_s=None, stop=self._stop)
        if fetched is None:
            return
        names.remove(fetched[0])  # the queues take turns
        names.append(fetched[0])
        with self._room_changed:
            self._held_count += 1
            self._ready.append(fetched)
        self._on_ready()
