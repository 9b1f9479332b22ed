"""The service that reads queues (see `kvstore.state.operations.queue`), and lets workers wait for a job.

Waiting writes nothing. A node lines up its callers, and *offers* each due job to the first, who then tries to take it.
If the job is still there a little later, that worker may be frozen, and any number behind it too, so all are woken.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import aclosing, suppress
from math import inf
from typing import Final
from weakref import WeakValueDictionary

from kvproto.etcd.rpc_pb2 import QueueOp, RangeRequest, WatchCreateRequest
from kvproto.queue_pb2 import (
    QueueListRequest,
    QueueListResponse,
    QueueRequest,
    QueueStatsResponse,
    QueueWaitRequest,
    QueueWaitResponse,
)

from kvstore.api.backend import Backend
from kvstore.api.base import Service
from kvstore.api.concurrency import watch_events
from kvstore.api.method import Context
from kvstore.api.watch import WatchService
from kvstore.state.intervals import Interval
from kvstore.state.operations.queue import (
    BOOKKEEPING_BYTES_MAX,
    PLACE,
    Job,
    check_queue_names,
    first_waiting,
    list_range,
    state_ranges,
    time_of,
)
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, Resumable

_OFFER_S: Final = 0.5
_SLEEP_MAX_S: Final = 5.0  # a clock may be corrected meanwhile
_PAGE_JOBS: Final = 1000
_PAGE_BYTES: Final = 1 << 20
_SEARCH_KEYS: Final = 2048  # per step
_STATES: Final = (QueueOp.WAITING, QueueOp.DELAYED, QueueOp.TAKEN, QueueOp.FAILED)


class QueueService(Service):
    """Handlers of `kvstore.queue.v1.Queue`."""

    def __init__(self, backend: Backend, watches: WatchService) -> None:
        super().__init__(backend)
        self._watches = watches
        # By the queues that the callers wait for. asyncio's locks are fair.
        self._lines: WeakValueDictionary[frozenset[bytes], asyncio.Lock] = WeakValueDictionary()
        self._offers: OrderedDict[bytes | None, float] = OrderedDict()  # when each ends, by the header of its row

    async def stats(self, request: QueueRequest, context: Context) -> QueueStatsResponse:
        """Count the jobs in each state."""
        await self._admit([request.name], context)
        name, index, now_ms = request.name, self._backend.store.key_index, self._backend.steady_ms()
        waiting, delayed, taken, failed = (sum(map(index.count, state_ranges(name, each, now_ms))) for each in _STATES)
        response = QueueStatsResponse(
            now_ms=self._unix_ms(),
            steady_ms=now_ms,
            waiting=waiting,
            delayed=delayed,
            taken=taken,
            failed=failed,
            oldest_age_ms=max([0, *(now_ms - time_of(name, key) for key in first_waiting(index, name, now_ms, 1))]),
        )
        return self._fill_header(response)

    async def list_jobs(self, request: QueueListRequest, context: Context) -> QueueListResponse:
        """Return a page of jobs, or find one."""
        await self._admit([request.name], context)
        read = self._find if request.job_id else self._read_page
        return self._fill_header(await self.pacer.run(lambda: read(request), context.account))

    def _find(self, request: QueueListRequest) -> Resumable[QueueListResponse]:
        """Search the keys in memory. An index by id would instead add a row to most steps of every job."""
        name, suffix = request.name, b"/%019d" % request.job_id
        for start, end in state_ranges(name, request.state, self._backend.steady_ms()):
            rest = Interval(start, end)
            while keys := self._backend.store.key_index.first_keys(rest, _SEARCH_KEYS):
                for key in keys:
                    if key.endswith(suffix):
                        return QueueListResponse(place=key[len(name) + 1 :])
                rest = Interval(keys[-1] + b"\0", end)
                yield 1
        return QueueListResponse()

    def _read_page(self, request: QueueListRequest) -> Resumable[QueueListResponse]:
        name, now_ms, limit = request.name, self._backend.steady_ms(), min(request.limit or _PAGE_JOBS, _PAGE_JOBS)
        response, page_bytes = QueueListResponse(), 0
        entries: list[tuple[bytes, QueueOp.State]] = []
        for state in _STATES:
            if request.state in (state, QueueOp.ANY):
                for keys in state_ranges(name, state, now_ms, after=request.after):
                    page = self._backend.store.key_index.first_keys(keys, limit + 1)
                    entries += [(key, state) for key in page]
        for position, (key, state) in enumerate(sorted(entries)):
            if position == limit or page_bytes > _PAGE_BYTES:
                return response
            response.place = key[len(name) + 1 :]
            size_bytes = len(key)
            if (job := self._read_job(name, key)) is not None:
                job.state = state
                if response.place.startswith((b"due", b"taken")):
                    job.due_in_ms = time_of(name, key) - now_ms
                response.jobs.append(job)
                size_bytes += len(job.value) + len(job.error)
            page_bytes += size_bytes
            yield 1 + size_bytes // BYTES_PER_WORK_UNIT
        response.place = b""
        return response

    def _read_job(self, name: bytes, key: bytes) -> QueueListResponse.Job | None:
        store, place = self._backend.store, PLACE.fullmatch(key, len(name) + 1)
        if place is None:
            return None
        job = Job(int(place[1]))
        value, _, _, has_value, _ = store.get(b"%b/values/%b" % (name, place[1]))
        if has_value and store.value_length(key) > BOOKKEEPING_BYTES_MAX:
            return QueueListResponse.Job(job_id=job.id, value=value)
        text, _, _, has_entry, _ = store.get(key)
        is_old = not job.decode(text) and not has_value and place[0].startswith((b"jobs", b"failed"))
        if not has_entry or not (has_value or is_old):
            return None
        return QueueListResponse.Job(
            job_id=job.id, value=text if is_old else value, attempts=job.attempts, error=job.error
        )

    async def wait(self, request: QueueWaitRequest, context: Context) -> QueueWaitResponse:
        """Wait until a job or schedule is due that no earlier caller has been offered, and say what is due then."""
        await self._admit(names := request.names[:], context)
        if request.wait_ms:
            with suppress(TimeoutError):
                async with asyncio.timeout(request.wait_ms / 1000):
                    await self._wait_for_offer(names, context)
            await self._authorize(names, context)
        index, now_ms, response = self._backend.store.key_index, self._backend.steady_ms(), QueueWaitResponse()
        timers = self._timer_lists()
        for position, name in enumerate(names):
            if not response.HasField("ready") and first_waiting(index, name, now_ms, 1):
                response.ready = position
            left_ms = [
                time_of(name, key) - time_ms
                for part, time_ms in timers
                for key in index.first_keys(list_range(name, part), 1)
            ]
            if left_ms:
                response.scheduled.append(position)
            if left_ms and min(left_ms) <= 0:
                response.overdue.append(position)
        return self._fill_header(response)

    async def _wait_for_offer(self, names: Sequence[bytes], context: Context) -> None:
        arrived_ms = self._backend.steady_ms()
        async with self._lines.setdefault(frozenset(names), asyncio.Lock()):
            while wait_s := self._offer(names, arrived_ms):
                watches = [
                    WatchCreateRequest(
                        key=name + b"/due/",  # the lists of entries and timers, but not the values
                        range_end=name + b"/timers0",
                        filters=[WatchCreateRequest.NODELETE],
                        start_revision=self._backend.store.revision + 1,
                    )
                    for name in names
                ]
                with suppress(TimeoutError):
                    changes = watch_events(self._watches, watches, context)
                    async with aclosing(changes), asyncio.timeout(None if wait_s == inf else min(wait_s, _SLEEP_MAX_S)):
                        if await anext(changes, None) is None:  # compacted, or no longer permitted
                            return

    def _offer(self, names: Sequence[bytes], arrived_ms: int) -> float:
        """Record an offer and return 0, or return the seconds until one is possible if nothing is written."""
        index, offers, wait_s = self._backend.store.key_index, self._offers, inf
        now, steady_ms = asyncio.get_running_loop().time(), self._backend.steady_ms()
        while offers and next(iter(offers.values())) <= now:
            offers.popitem(last=False)
        entry_lists = [(b"due", steady_ms), (b"taken", steady_ms)]
        lists = entry_lists + self._timer_lists()
        for name in names:
            if index.first_keys(list_range(name, b"jobs"), 1) and first_waiting(index, name, steady_ms, 1):
                return 0  # the keys of old jobs have no time
            for part, now_ms in lists:
                for key in index.first_keys(list_range(name, part), len(offers) + 1):
                    due_ms = time_of(name, key)
                    is_entry = (part, now_ms) in entry_lists  # a timer can be stuck
                    if is_entry and now_ms - max(due_ms, arrived_ms) >= _OFFER_S * 1000:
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

    def _timer_lists(self) -> list[tuple[bytes, int]]:
        """Return each list of timers, with the time on its clock."""
        return [(b"periods", self._backend.steady_ms()), (b"timers", self._unix_ms())]

    def _unix_ms(self) -> int:
        return max(self._backend.time_ms(), self._backend.store.stamps.time_ms)

    async def _admit(self, names: Sequence[bytes], context: Context) -> None:
        check_queue_names(names)
        await self.wait_for_read_index(context)
        await self._authorize(names, context)

    async def _authorize(self, names: Sequence[bytes], context: Context) -> None:
        def check() -> None:
            for name in names:
                keys = RangeRequest(key=name + b"/", range_end=name + b"0")
                self._backend.store.auth.check(context.credential, keys)

        await self._authorize_or_catch_up_and_retry(check, context)
