"""The service that counts the jobs of a queue (see `kvstore.state.operations.queue`), and lets workers wait for one.

Waiting writes nothing. A node lines up its callers, and *offers* each due job to the first, who then tries to take it.
If the job is still there a little later, that worker may be frozen, and any number behind it too, so all are woken.
"""

import asyncio
from collections import OrderedDict
from contextlib import aclosing, suppress
from math import inf
from typing import Final
from weakref import WeakValueDictionary

from kvproto.etcd.rpc_pb2 import RangeRequest, WatchCreateRequest
from kvproto.queue_pb2 import QueueRequest, QueueStatsResponse, QueueWaitResponse

from kvstore.api.backend import Backend
from kvstore.api.base import Service
from kvstore.api.concurrency import watch_events
from kvstore.api.method import Context
from kvstore.api.watch import WatchService
from kvstore.state.operations.queue import TIMED_LISTS, check_queue_name, list_range, time_of

_OFFER_S: Final = 0.5


class QueueService(Service):
    """Handlers of `kvstore.queue.v1.Queue`."""

    def __init__(self, backend: Backend, watches: WatchService) -> None:
        super().__init__(backend)
        self._watches = watches
        self._lines: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()  # asyncio's locks are fair
        self._offers: OrderedDict[bytes | None, float] = OrderedDict()  # when each ends, by the header of its row

    async def stats(self, request: QueueRequest, context: Context) -> QueueStatsResponse:
        """Count the jobs in each state."""
        await self.wait_for_read_index(context)
        await self._authorize(request.name, context)
        name, index, now_ms = request.name, self._backend.store.key_index, self._now_ms()
        due, expired = list_range(name, b"due", now_ms), list_range(name, b"taken", now_ms)
        first = index.first_keys(due, 1) + index.first_keys(expired, 1)
        response = QueueStatsResponse(
            now_ms=now_ms,
            waiting=index.count(due) + index.count(expired) + index.count(list_range(name, b"jobs")),
            delayed=index.count(list_range(name, b"due")) - index.count(due),
            taken=index.count(list_range(name, b"taken")) - index.count(expired),
            failed=index.count(list_range(name, b"failed")),
            oldest_age_ms=max([0, *(now_ms - time_of(name, key) for key in first)]),
        )
        return self._fill_header(response)

    async def wait(self, request: QueueRequest, context: Context) -> QueueWaitResponse:
        """Wait until a job or schedule is due that no earlier caller has been offered."""
        await self.wait_for_read_index(context)
        await self._authorize(name := request.name, context)
        start, end = list_range(name, min(TIMED_LISTS)).start, list_range(name, max(TIMED_LISTS)).end
        watch = WatchCreateRequest(key=start, range_end=end, filters=[WatchCreateRequest.NODELETE])
        arrived_ms = self._now_ms()
        with suppress(TimeoutError):
            async with asyncio.timeout(request.wait_ms / 1000), self._lines.setdefault(name, asyncio.Lock()):
                while wait_s := self._offer(name, arrived_ms):
                    watch.start_revision = self._backend.store.revision + 1
                    with suppress(TimeoutError):
                        changes = watch_events(self._watches, [watch], context)
                        async with aclosing(changes), asyncio.timeout(None if wait_s == inf else wait_s):
                            if await anext(changes, None) is None:  # compacted, or no longer permitted
                                break
        return self._fill_header(QueueWaitResponse())

    def _offer(self, name: bytes, arrived_ms: int) -> float:
        """Record an offer and return 0, or return the seconds until one is possible if nothing is written."""
        index, offers, wait_s = self._backend.store.key_index, self._offers, inf
        now, now_ms = asyncio.get_running_loop().time(), self._now_ms()
        while offers and next(iter(offers.values())) <= now:
            offers.popitem(last=False)
        for part in TIMED_LISTS:
            for key in index.first_keys(list_range(name, part), len(offers) + 1):
                due_ms = time_of(name, key)
                if part != b"timers" and now_ms - max(due_ms, arrived_ms) >= _OFFER_S * 1000:  # timers can be stuck
                    return 0
                if (header := index.get(key)) in offers:
                    wait_s = min(wait_s, offers[header] - now)
                elif due_ms > now_ms:
                    wait_s = min(wait_s, (due_ms - now_ms) / 1000)
                    break
                else:
                    offers[header] = now + _OFFER_S
                    return 0
        return wait_s

    def _now_ms(self) -> int:
        return max(self._backend.time_ms(), self._backend.store.stamps.time_ms)

    async def _authorize(self, name: bytes, context: Context) -> None:
        def check() -> None:
            check_queue_name(name)
            self._backend.store.auth.check(context.credential, RangeRequest(key=name + b"/", range_end=name + b"0"))

        await self._authorize_or_catch_up_and_retry(check, context)
