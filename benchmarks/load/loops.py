"""Closed-loop load through a Python client library: each worker sends a request when its previous one completes."""

import asyncio
import math
import random
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

from benchmarks import Json
from benchmarks.load.clients import KEY_FORMAT

_ERROR_BACKOFF_S: Final = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientWorkload:
    """A closed-loop load with `in_flight` concurrent requests, on uniformly random keys."""

    operation: Literal["put", "get"]
    in_flight: int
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

    def __init__(self, workload: ClientWorkload) -> None:
        self._workload = workload
        self._value = b"v" * workload.value_bytes
        self._warmup_end = time.perf_counter() + workload.warmup_s
        self._deadline = self._warmup_end + workload.seconds
        self._cpu_start = time.process_time()
        self._latencies: list[float] = []
        self._errors: Counter[str] = Counter()
        self._error_examples: dict[str, str] = {}

    async def run_tasks(self, client: Any) -> Json:
        """Run the workload with one task per request in flight."""
        workers = [self._run_task(client) for _ in range(self._workload.in_flight)]
        return self._summarize(sum(await asyncio.gather(*workers)))

    async def _run_task(self, client: Any) -> int:
        keys, is_put = self._workload.keys, self._workload.operation == "put"
        now, completed = time.perf_counter(), 0
        while now < self._deadline:
            start, key = now, KEY_FORMAT % int(random.random() * keys)
            try:
                await (client.put(key, self._value) if is_put else client.get(key))
            except Exception as error:  # The libraries' exceptions have no common base class.
                self._record_error(error)
                await asyncio.sleep(_ERROR_BACKOFF_S)
                now = time.perf_counter()
                continue
            now = time.perf_counter()
            completed += 1
            self._record_latency(start, now)
        return completed

    def _record_latency(self, start: float, end: float) -> None:
        # A stall can outlast a short run. The first late request then counts, so that there is a latency to report.
        if end > self._warmup_end and (end <= self._deadline or not self._latencies):
            self._latencies.append(end - start)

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
