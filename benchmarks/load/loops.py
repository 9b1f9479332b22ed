"""Request loops shared by all client libraries.

Throughput is measured in a closed loop: each worker sends its next request when the previous one completes. Failover
is measured in an open loop (`probe`), so that blocked requests do not delay the detection of recovery.
"""

import asyncio
import itertools
import math
import random
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Literal

from benchmarks import Json
from benchmarks.load.clients import KEY_FORMAT, AsyncAdapter

_ERROR_BACKOFF_S: Final = 0.01
_PROBE_INTERVAL_S: Final = 0.01
_MAX_PENDING_PROBES: Final = 500
_FILL_WORKERS: Final = 16
_FILL_BATCH_KEYS: Final = 100
_FILL_ATTEMPTS: Final = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A closed-loop load with `in_flight` concurrent requests per client, on uniformly random keys."""

    operation: Literal["put", "get"]
    in_flight: int
    clients: int = 1
    seconds: float
    warmup_s: float
    keys: int
    value_bytes: int


def percentile(sorted_values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile, or NaN if there are no values."""
    if not sorted_values:
        return math.nan
    return sorted_values[max(0, math.ceil(len(sorted_values) * percent / 100) - 1)]


def summarize_latencies(latencies_s: Iterable[float]) -> Json:
    """Return the p50, p99 and maximum in milliseconds."""
    values = sorted(latencies_s)
    return {name: percentile(values, rank) * 1000 for name, rank in (("p50_ms", 50), ("p99_ms", 99), ("max_ms", 100))}


class ClosedLoop:
    """One run of a workload. The clock starts at construction.

    The rate and latencies in the result cover requests that succeeded between the warm-up and the deadline.
    `completed` counts all successful requests, for computing per-request costs.
    """

    def __init__(self, workload: Workload) -> None:
        self._workload = workload
        self._value = b"v" * workload.value_bytes
        self._warmup_end = time.perf_counter() + workload.warmup_s
        self._deadline = self._warmup_end + workload.seconds
        self._cpu_start = time.process_time()
        self._latencies: list[float] = []
        self._errors: Counter[str] = Counter()
        self._error_examples: dict[str, str] = {}

    async def run_tasks(self, clients: Sequence[AsyncAdapter]) -> Json:
        """Run the workload with one task per request in flight."""
        workers = [self._run_task(client) for client in clients for _ in range(self._workload.in_flight)]
        return self._summarize(sum(await asyncio.gather(*workers)))

    def run_threads(self, client: Any) -> Json:
        """Run the workload with threads that share one blocking client."""
        threads = self._workload.in_flight
        with ThreadPoolExecutor(threads) as pool:
            return self._summarize(sum(pool.map(self._run_thread, [client] * threads)))

    def stop(self) -> None:
        """End the run early."""
        self._deadline = time.perf_counter()

    async def _run_task(self, client: AsyncAdapter) -> int:
        keys, is_put = self._workload.keys, self._workload.operation == "put"
        now, completed = time.perf_counter(), 0
        while now < self._deadline:
            start, key = now, int(random.random() * keys)
            try:
                await (client.put(key, self._value) if is_put else client.get(key))
            except Exception as error:  # The libraries' exceptions have no common base class.
                self._record_error(error)
                await asyncio.sleep(_ERROR_BACKOFF_S)
                now = time.perf_counter()
                continue
            now = time.perf_counter()
            completed += 1
            if self._warmup_end < now <= self._deadline:
                self._latencies.append(now - start)
        return completed

    def _run_thread(self, client: Any) -> int:
        completed = 0
        while (start := time.perf_counter()) < self._deadline:
            key = KEY_FORMAT % random.randrange(self._workload.keys)
            try:
                if self._workload.operation == "put":
                    client.put(key, self._value)
                else:
                    client.get(key)
            except Exception as error:
                self._record_error(error)
                time.sleep(_ERROR_BACKOFF_S)
                continue
            completed += 1
            if self._warmup_end < (now := time.perf_counter()) <= self._deadline:
                self._latencies.append(now - start)
        return completed

    def _record_error(self, error: Exception) -> None:
        self._errors[type(error).__name__] += 1
        self._error_examples.setdefault(type(error).__name__, str(error))

    def _summarize(self, completed: int) -> Json:
        return {
            "per_second": len(self._latencies) / (self._deadline - self._warmup_end),
            **summarize_latencies(self._latencies),
            "completed": completed,
            "errors": dict(self._errors),
            "error_examples": self._error_examples,
            "client_cpu_us": (time.process_time() - self._cpu_start) / max(1, completed) * 1e6,
        }


async def fill(clients: Sequence[AsyncAdapter], *, keys: int, value_bytes: int, backoff_s: float = 0.2) -> float:
    """Write every key, retrying failed batches after `backoff_s`. Return the rate in keys per second."""
    value = b"v" * value_bytes
    batches = (range(first, min(first + _FILL_BATCH_KEYS, keys)) for first in range(0, keys, _FILL_BATCH_KEYS))

    async def write_batches(client: AsyncAdapter) -> None:
        for batch in batches:
            for attempts_left in reversed(range(_FILL_ATTEMPTS)):
                try:
                    await client.put_many(batch, value)
                    break
                except Exception:
                    if not attempts_left:
                        raise
                    await asyncio.sleep(backoff_s)

    start = time.perf_counter()
    await asyncio.gather(*(write_batches(clients[index % len(clients)]) for index in range(_FILL_WORKERS)))
    return keys / (time.perf_counter() - start)


async def probe(clients: Sequence[AsyncAdapter], stop: asyncio.Event, *, value_bytes: int) -> list[float]:
    """Start a put every 10 ms, round-robin over `clients`, until `stop` is set.

    Returns:
        The time of each acknowledgement on `time.monotonic`, which is comparable across processes.
    """
    ack_times: list[float] = []
    pending: set[asyncio.Task[None]] = set()
    indexes = itertools.count()

    async def put(index: int) -> None:
        with suppress(Exception):  # A failed put shows up as a gap between acknowledgements.
            await clients[index % len(clients)].put(index % 1_000, b"v" * value_bytes)
            ack_times.append(time.monotonic())

    while not stop.is_set():
        if len(pending) < _MAX_PENDING_PROBES:
            task = asyncio.create_task(put(next(indexes)))
            pending.add(task)
            task.add_done_callback(pending.discard)
        await asyncio.sleep(_PROBE_INTERVAL_S)
    for task in pending:
        task.cancel()
    await asyncio.gather(*pending, return_exceptions=True)
    return ack_times
