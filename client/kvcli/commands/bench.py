"""`kv-client bench`: a closed-loop load generator that reports throughput and latency.

Closed-loop means that a fixed number of workers each start their next call as soon as the previous call has ended.
"""

import asyncio
import json
import math
import os
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import click
from kvclient import AsyncClient
from kvclient.errors import KvError
from kvclient.model.transaction import Compare, Put

from kvcli.common import ExitCode, Settings, fail
from kvcli.output.render import progress_bars
from kvcli.output.tables import print_table

KINDS: Final = ("put", "get", "mixed", "txn")
KEY_PREFIX: Final = "bench/"
ERROR_PAUSE_S: Final = 0.02  # keeps a worker from spinning on immediate errors
PERCENTILES = (50.0, 90.0, 99.0, 99.9)
BAR_WIDTH = 40  # the length of the longest histogram bar, in characters
REFRESH_INTERVAL_S = 0.1  # the time between updates of the progress bar

# Bucket N holds the latencies from `_SMALLEST_S * _BUCKET_RATIO**N` up to the start of the next bucket.
_BUCKET_RATIO: Final = 1.02
_LOG_BUCKET_RATIO: Final = math.log(_BUCKET_RATIO)
_SMALLEST_S: Final = 1e-6


class Histogram:
    """A latency histogram with logarithmic buckets, 2% wide, starting at one microsecond."""

    def __init__(self) -> None:
        self.count = 0
        self.total_s = 0.0
        self.max_s = 0.0
        self._buckets: Counter[int] = Counter()

    def add(self, duration_s: float) -> None:
        """Record one sample."""
        self.count += 1
        self.total_s += duration_s
        self.max_s = max(self.max_s, duration_s)
        ratio = max(duration_s, _SMALLEST_S) / _SMALLEST_S
        bucket = int(math.log(ratio) / _LOG_BUCKET_RATIO)
        self._buckets[bucket] += 1

    def percentile(self, percent: float) -> float:
        """Return the given percentile in seconds, or 0 without samples."""
        rank = self.count * percent / 100
        cumulative = 0
        for bucket in sorted(self._buckets):
            cumulative += self._buckets[bucket]
            if cumulative >= rank:
                return min(_SMALLEST_S * _BUCKET_RATIO ** (bucket + 1), self.max_s)
        return self.max_s

    @property
    def mean_s(self) -> float:
        """The mean in seconds, or 0 without samples."""
        return self.total_s / self.count if self.count else 0.0

    def rows(self) -> Iterator[tuple[float, int]]:
        """Yield (upper bound in seconds, count) for display, with bounds that double from row to row."""
        counts_by_power: Counter[int] = Counter()
        for bucket, count in self._buckets.items():
            power = math.ceil((bucket + 1) * _LOG_BUCKET_RATIO / math.log(2))
            counts_by_power[power] += count
        if counts_by_power:
            for power in range(min(counts_by_power), max(counts_by_power) + 1):
                yield _SMALLEST_S * 2.0**power, counts_by_power[power]


@dataclass(slots=True)
class Report:
    """The latencies of the successful calls, and the number of failed calls for each exception name."""

    elapsed_s: float = 0.0
    latencies: Histogram = field(default_factory=Histogram)
    errors: Counter[str] = field(default_factory=Counter)
    last_error: KvError | None = None

    @property
    def per_second(self) -> float:
        """Successful calls per second."""
        return self.latencies.count / self.elapsed_s if self.elapsed_s else 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A benchmark in which `inflight` workers share `conns` clients. Each worker makes one call at a time."""

    kind: str  # one of `KINDS`
    conns: int
    inflight: int
    value_size: int
    keys: int  # the number of distinct keys
    duration_s: float
    make_client: Callable[[], AsyncClient]

    async def run(self, report: Report, *, on_preload: Callable[[int], None] | None = None) -> None:
        """Run the workload, and record the results in `report` as they arrive.

        If `on_preload` is given, all keys are written before the measurement, with a call of `on_preload(1)` for each.
        """
        value = os.urandom(self.value_size)
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(self.make_client()) for _ in range(self.conns)]
            if on_preload is not None:
                await self._preload(clients, value, on_preload)
            started_at = time.perf_counter()
            workers = (
                self._run_worker(clients[index % len(clients)], value, index, started_at, report)
                for index in range(self.inflight)
            )
            await asyncio.gather(*workers)
            report.elapsed_s = time.perf_counter() - started_at

    async def _preload(self, clients: list[AsyncClient], value: bytes, on_progress: Callable[[int], None]) -> None:
        indexes = iter(range(self.keys))  # shared by the workers, so that each key is written once

        async def put(client: AsyncClient) -> None:
            for index in indexes:
                await client.put(_key(index), value)
                on_progress(1)

        await asyncio.gather(*(put(clients[index % len(clients)]) for index in range(self.inflight)))

    async def _run_worker(
        self, client: AsyncClient, value: bytes, index: int, started_at: float, report: Report
    ) -> None:
        rng = random.Random(index)  # noqa: S311  # not used for security
        operation = self._make_operation(client, value, rng)
        end = started_at + self.duration_s
        call_start = time.perf_counter()
        while True:  # make at least one call, however short the duration
            key = _key(int(rng.random() * self.keys))
            try:
                await operation(key)
            except KvError as error:
                report.errors[type(error).__name__] += 1
                report.last_error = error
                await asyncio.sleep(ERROR_PAUSE_S)
                call_start = time.perf_counter()
            else:
                now = time.perf_counter()
                report.latencies.add(now - call_start)
                report.elapsed_s = now - started_at
                call_start = now
            if call_start >= end:
                return

    def _make_operation(
        self, client: AsyncClient, value: bytes, rng: random.Random
    ) -> Callable[[bytes], Awaitable[object]]:
        def put(key: bytes) -> Awaitable[object]:
            return client.put(key, value)

        def mixed(key: bytes) -> Awaitable[object]:
            return put(key) if rng.random() < 0.5 else client.get(key)

        def txn(key: bytes) -> Awaitable[object]:
            return client.txn().when(Compare.exists(key)).then(Put(key, value)).otherwise(Put(key, b"")).commit()

        if self.kind == "get":
            return client.get
        return {"put": put, "mixed": mixed, "txn": txn}[self.kind]


def _key(index: int) -> bytes:
    return b"%s%08d" % (KEY_PREFIX.encode(), index)


_count_option = partial(click.option, show_default=True, metavar="N")


@click.command()
@click.argument("kind", type=click.Choice(KINDS))
@_count_option("--conns", type=click.IntRange(1, 1024), default=1, help="Number of client connections.")
@_count_option(
    "--inflight", type=click.IntRange(1, 100_000), default=64, help="Number of concurrent calls across all connections."
)
@_count_option("--value-size", type=click.IntRange(0, 1 << 20), default=256, help="Value size in bytes.")
@_count_option("--keys", type=click.IntRange(1, 100_000_000), default=1000, help="Number of keys.")
@click.option(
    "--duration",
    type=click.FloatRange(0, 86_400, min_open=True),
    default=5.0,
    show_default=True,
    metavar="S",
    help="Duration in seconds.",
)
@click.pass_obj
def bench(
    settings: Settings, kind: str, *, conns: int, inflight: int, value_size: int, keys: int, duration: float
) -> None:
    """Measure throughput and latency.

    Each workload uses random keys under bench/: put overwrites them, get reads them linearizably, mixed does half of
    each, and txn does a conditional put. All workloads except put write every key first. To remove the keys afterwards,
    run: kv-client del --prefix bench/

    \b
    Examples:
      kv-client bench put --inflight 256
      kv-client -o json bench mixed --conns 4 --value-size 1024 --duration 30
    """
    # This client is not used. Creating it makes any password prompt come before the progress bars, and records that the
    # command may write.
    settings.connect(writes=True)
    workload = Workload(
        kind=kind,
        conns=conns,
        inflight=inflight,
        value_size=value_size,
        keys=keys,
        duration_s=duration,
        make_client=lambda: settings.credentials.connect(AsyncClient, settings.endpoints, timeout=settings.timeout_s),
    )
    report = Report()
    asyncio.run(_run(workload, report))

    if not report.latencies.count and report.last_error is not None:
        raise report.last_error
    if settings.output == "json":
        click.echo(json.dumps(_to_json(workload, report)))
    else:
        _print(report)
    if report.errors:
        fail(ExitCode.UNKNOWN_OUTCOME, f"errors: {_format_errors(report)}; last error: {report.last_error}")


async def _run(workload: Workload, report: Report) -> None:
    """Run the workload with progress bars."""
    with progress_bars() as progress:
        on_preload = None
        if workload.kind != "put":
            preload_bar = progress.add_task("preload", total=workload.keys, note="")
            on_preload = partial(progress.advance, preload_bar)
        run_bar = progress.add_task(workload.kind, total=workload.duration_s, note="")

        async def refresh() -> None:
            while True:
                await asyncio.sleep(REFRESH_INTERVAL_S)
                progress.update(run_bar, completed=report.elapsed_s, note=f"{report.per_second:,.0f}/s")

        refresh_task = asyncio.create_task(refresh())
        try:
            await workload.run(report, on_preload=on_preload)
        finally:
            refresh_task.cancel()


def _print(report: Report) -> None:
    latencies = report.latencies
    click.echo(f"{latencies.count} calls in {report.elapsed_s:.2f} s: {report.per_second:,.0f} per second")
    columns = ("mean", *(f"p{percent:g}" for percent in PERCENTILES), "max")
    durations = (latencies.mean_s, *map(latencies.percentile, PERCENTILES), latencies.max_s)
    print_table(columns, [tuple(map(_format_ms, durations))])

    max_count = max((count for _, count in latencies.rows()), default=1)
    for bound_s, count in latencies.rows():
        bar = "#" * math.ceil(BAR_WIDTH * count / max_count)
        click.echo(f"<= {_format_ms(bound_s):>12}  {count:>9}  {bar}")


def _format_ms(seconds: float) -> str:
    return f"{1000 * seconds:.3f} ms"


def _to_json(workload: Workload, report: Report) -> dict[str, Any]:
    latencies = report.latencies
    return {
        "kind": workload.kind,
        "conns": workload.conns,
        "inflight": workload.inflight,
        "value_size": workload.value_size,
        "keys": workload.keys,
        "prefix": KEY_PREFIX,
        "elapsed_s": report.elapsed_s,
        "calls": latencies.count,
        "calls_per_s": report.per_second,
        "errors": dict(report.errors),
        "latency_s": {
            "mean": latencies.mean_s,
            **{f"p{percent:g}": latencies.percentile(percent) for percent in PERCENTILES},
            "max": latencies.max_s,
        },
        "histogram": [{"up_to_s": bound_s, "calls": count} for bound_s, count in latencies.rows()],
    }


def _format_errors(report: Report) -> str:
    return ", ".join(f"{count} {name}" for name, count in sorted(report.errors.items()))
