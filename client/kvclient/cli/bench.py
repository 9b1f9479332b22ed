"""A load on the store: so many calls in flight, for so long, and how long each took.

The workers share the clients; each has one call in flight and makes the next one when it is answered. Times go into a
histogram whose buckets grow by a fixed factor: its memory does not grow with the load, its percentiles are right to a
hundredth or so.

``kv-client bench``: puts a load on the store and prints what it bore.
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
from typing import Any, Final

import click

from kvclient.async_client import AsyncClient
from kvclient.cli.common import ExitCode, Settings, print_error
from kvclient.cli.render import print_table, progress_bars
from kvclient.errors import KvError
from kvclient.transaction import Compare, Put

__all__ = ["KEY_PREFIX", "KINDS", "Histogram", "Report", "Workload", "bench"]

KINDS: Final = ("put", "get", "mixed", "txn")
KEY_PREFIX: Final = "bench/"
ERROR_PAUSE_S: Final = 0.02  # lest an error that comes at once makes a worker spin

_FACTOR: Final = 1.02
_LOG_FACTOR: Final = math.log(_FACTOR)
_SMALLEST_S: Final = 1e-6


class Histogram:
    """Durations in seconds, from a microsecond up."""

    def __init__(self) -> None:
        self.count = 0
        self.total_s = 0.0
        self.max_s = 0.0
        self._buckets: Counter[int] = Counter()

    def add(self, duration_s: float) -> None:
        """One more."""
        self.count += 1
        self.total_s += duration_s
        self.max_s = max(self.max_s, duration_s)
        self._buckets[int(math.log(max(duration_s, _SMALLEST_S) / _SMALLEST_S) / _LOG_FACTOR)] += 1

    def percentile(self, percent: float) -> float:
        """The duration that so many percent do not exceed; 0 if there are none."""
        rank = self.count * percent / 100
        cumulative = 0
        for bucket in sorted(self._buckets):
            cumulative += self._buckets[bucket]
            if cumulative >= rank:
                return min(_SMALLEST_S * _FACTOR ** (bucket + 1), self.max_s)
        return self.max_s

    @property
    def mean_s(self) -> float:
        """0 if there are none."""
        return self.total_s / self.count if self.count else 0.0

    def rows(self) -> Iterator[tuple[float, int]]:
        """For people: (upper bound, how many), each bound twice the one before, without the empty ends."""
        coarse: Counter[int] = Counter()
        for bucket, count in self._buckets.items():
            coarse[math.ceil((bucket + 1) * _LOG_FACTOR / math.log(2))] += count
        if coarse:
            for power in range(min(coarse), max(coarse) + 1):
                yield _SMALLEST_S * 2.0**power, coarse[power]


@dataclass(slots=True)
class Report:
    """What a load did: calls that succeeded, their times, and errors by name."""

    elapsed_s: float = 0.0
    latencies: Histogram = field(default_factory=Histogram)
    errors: Counter[str] = field(default_factory=Counter)
    last_error: KvError | None = None

    @property
    def per_second(self) -> float:
        """Calls that succeeded."""
        return self.latencies.count / self.elapsed_s if self.elapsed_s else 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """``kind`` is one of KINDS. ``inflight`` calls are under way at any time, over ``conns`` clients."""

    kind: str
    conns: int
    inflight: int
    value_size: int
    keys: int
    duration_s: float
    make_client: Callable[[], AsyncClient]

    async def run(self, report: Report, *, on_preload: Callable[[int], None] | None = None) -> None:
        """Adds to the report while it runs. ``fill_first``: the keys are put before, and each one is told there."""
        value = os.urandom(self.value_size)
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(self.make_client()) for _ in range(self.conns)]
            if on_preload is not None:
                await self._preload(clients, value, on_preload)
            started_at = time.perf_counter()
            workers = (
                self._run_worker(clients[number % len(clients)], value, number, started_at, report)
                for number in range(self.inflight)
            )
            await asyncio.gather(*workers)
            report.elapsed_s = time.perf_counter() - started_at

    async def _preload(self, clients: list[AsyncClient], value: bytes, on_progress: Callable[[int], None]) -> None:
        """Raises the first KvError: a store that cannot be filled is not measured."""
        indexes = iter(range(self.keys))

        async def put(client: AsyncClient) -> None:
            for number in indexes:
                await client.put(_key(number), value)
                on_progress(1)

        await asyncio.gather(*(put(clients[number % len(clients)]) for number in range(self.inflight)))

    async def _run_worker(
        self, client: AsyncClient, value: bytes, number: int, started_at: float, report: Report
    ) -> None:
        rng = random.Random(number)  # noqa: S311  # spreads the load
        operation = self._make_operation(client, value, rng)
        end = started_at + self.duration_s
        call_start = time.perf_counter()
        while True:  # one call at least, so that there is something to tell however short the time was
            try:
                await operation(_key(int(rng.random() * self.keys)))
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

        def get(key: bytes) -> Awaitable[object]:
            return client.get(key)

        def mixed(key: bytes) -> Awaitable[object]:
            return put(key) if rng.random() < 0.5 else get(key)

        def txn(key: bytes) -> Awaitable[object]:
            return client.txn().when(Compare.exists(key)).then(Put(key, value)).otherwise(Put(key, b"")).commit()

        return {"put": put, "get": get, "mixed": mixed, "txn": txn}[self.kind]


def _key(number: int) -> bytes:
    return b"%s%08d" % (KEY_PREFIX.encode(), number)


PERCENTILES = (50.0, 90.0, 99.0, 99.9)
BAR_WIDTH = 40
REFRESH_INTERVAL_S = 0.1


@click.command()
@click.argument("kind", type=click.Choice(KINDS))
@click.option("--conns", type=click.IntRange(1, 1024), default=1, show_default=True, metavar="N", help="Connections.")
@click.option(
    "--inflight",
    type=click.IntRange(1, 100_000),
    default=64,
    show_default=True,
    metavar="N",
    help="Calls under way at any time, over all connections.",
)
@click.option(
    "--value-size", type=click.IntRange(0, 1 << 20), default=256, show_default=True, metavar="N", help="Bytes."
)
@click.option(
    "--keys", type=click.IntRange(1, 100_000_000), default=1000, show_default=True, metavar="N", help="How many keys."
)
@click.option(
    "--duration",
    type=click.FloatRange(0, 86_400, min_open=True),
    default=5.0,
    show_default=True,
    metavar="S",
    help="Seconds.",
)
@click.pass_context
def bench(
    ctx: click.Context, kind: str, *, conns: int, inflight: int, value_size: int, keys: int, duration: float
) -> None:
    """Measure how many calls a second the store bears, and how long each takes.

    put overwrites random keys below bench/; get reads them, linearizably; mixed is half of each; txn puts a key on
    condition that it exists. For get, mixed and txn all keys are put first. They stay: kv-client del --prefix bench/

    \b
    Examples:
      kv-client bench put --inflight 256
      kv-client -o json bench mixed --conns 4 --value-size 1024 --duration 30
    """
    settings: Settings = ctx.obj
    workload = Workload(
        kind=kind,
        conns=conns,
        inflight=inflight,
        value_size=value_size,
        keys=keys,
        duration_s=duration,
        make_client=lambda: AsyncClient(settings.endpoints, timeout=settings.timeout_s),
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
        print_error(f"errors: {_format_errors(report)}; the last one: {report.last_error}")
        ctx.exit(ExitCode.FAILED)


async def _run(workload: Workload, report: Report) -> None:
    with progress_bars() as progress:
        preload_bar = None if workload.kind == "put" else progress.add_task("fill", total=workload.keys, note="")

        def on_progress(keys: int) -> None:
            if preload_bar is not None:
                progress.update(preload_bar, advance=keys)

        run_bar = progress.add_task(workload.kind, total=workload.duration_s, note="")

        async def refresh() -> None:
            while True:
                await asyncio.sleep(REFRESH_INTERVAL_S)
                progress.update(run_bar, completed=report.elapsed_s, note=f"{report.per_second:,.0f}/s")

        refresh_task = asyncio.create_task(refresh())
        try:
            await workload.run(report, on_preload=None if preload_bar is None else on_progress)
        finally:
            refresh_task.cancel()


def _print(report: Report) -> None:
    latencies = report.latencies
    click.echo(f"{latencies.count} calls in {report.elapsed_s:.2f} s: {report.per_second:,.0f} a second")
    columns = ("mean", *(f"p{percent:g}" for percent in PERCENTILES), "max")
    durations = (latencies.mean_s, *map(latencies.percentile, PERCENTILES), latencies.max_s)
    print_table(columns, [tuple(map(_format_ms, durations))])
    max_count = max((count for _, count in latencies.rows()), default=1)
    for bound_s, count in latencies.rows():
        bar = "#" * _part(BAR_WIDTH * count, max_count)
        click.echo(f"<= {_format_ms(bound_s):>12}  {count:>9}  {bar}")


def _part(numerator: int, denominator: int) -> int:
    """Rounded up: whatever there is shows."""
    return -(-numerator // denominator)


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
