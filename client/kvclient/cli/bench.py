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
from kvclient.cli.common import ExitCode, Settings, complain
from kvclient.cli.render import print_table, progress_bars
from kvclient.errors import KvError
from kvclient.transaction import Compare, Put

__all__ = ["KEY_PREFIX", "KINDS", "Histogram", "Load", "Report", "bench"]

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
        wanted = self.count * percent / 100
        seen = 0
        for bucket in sorted(self._buckets):
            seen += self._buckets[bucket]
            if seen >= wanted:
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
    times: Histogram = field(default_factory=Histogram)
    errors: Counter[str] = field(default_factory=Counter)
    last_error: KvError | None = None

    @property
    def per_second(self) -> float:
        """Calls that succeeded."""
        return self.times.count / self.elapsed_s if self.elapsed_s else 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """``kind`` is one of KINDS. ``inflight`` calls are under way at any time, over ``conns`` clients."""

    kind: str
    conns: int
    inflight: int
    value_size: int
    keys: int
    duration_s: float
    make_client: Callable[[], AsyncClient]

    async def run(self, report: Report, *, fill_first: Callable[[int], None] | None = None) -> None:
        """Adds to the report while it runs. ``fill_first``: the keys are put before, and each one is told there."""
        value = os.urandom(self.value_size)
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(self.make_client()) for _ in range(self.conns)]
            if fill_first is not None:
                await self._fill(clients, value, fill_first)
            began = time.perf_counter()
            workers = (
                self._work(clients[number % len(clients)], value, number, began, report)
                for number in range(self.inflight)
            )
            await asyncio.gather(*workers)
            report.elapsed_s = time.perf_counter() - began

    async def _fill(self, clients: list[AsyncClient], value: bytes, tell: Callable[[int], None]) -> None:
        """Raises the first KvError: a store that cannot be filled is not measured."""
        left = iter(range(self.keys))

        async def put(client: AsyncClient) -> None:
            for number in left:
                await client.put(_key(number), value)
                tell(1)

        await asyncio.gather(*(put(clients[number % len(clients)]) for number in range(self.inflight)))

    async def _work(self, client: AsyncClient, value: bytes, number: int, began: float, report: Report) -> None:
        chance = random.Random(number)  # noqa: S311  # spreads the load
        act = self._act(client, value, chance)
        end = began + self.duration_s
        before = time.perf_counter()
        while True:  # one call at least, so that there is something to tell however short the time was
            try:
                await act(_key(int(chance.random() * self.keys)))
            except KvError as error:
                report.errors[type(error).__name__] += 1
                report.last_error = error
                await asyncio.sleep(ERROR_PAUSE_S)
                before = time.perf_counter()
            else:
                now = time.perf_counter()
                report.times.add(now - before)
                report.elapsed_s = now - began
                before = now
            if before >= end:
                return

    def _act(self, client: AsyncClient, value: bytes, chance: random.Random) -> Callable[[bytes], Awaitable[object]]:
        def put(key: bytes) -> Awaitable[object]:
            return client.put(key, value)

        def get(key: bytes) -> Awaitable[object]:
            return client.get(key)

        def mixed(key: bytes) -> Awaitable[object]:
            return put(key) if chance.random() < 0.5 else get(key)

        def txn(key: bytes) -> Awaitable[object]:
            return client.txn().when(Compare.exists(key)).then(Put(key, value)).otherwise(Put(key, b"")).commit()

        return {"put": put, "get": get, "mixed": mixed, "txn": txn}[self.kind]


def _key(number: int) -> bytes:
    return b"%s%08d" % (KEY_PREFIX.encode(), number)


PERCENTILES = (50.0, 90.0, 99.0, 99.9)
BAR_WIDTH = 40
UPDATE_S = 0.1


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
    load = Load(
        kind=kind,
        conns=conns,
        inflight=inflight,
        value_size=value_size,
        keys=keys,
        duration_s=duration,
        make_client=lambda: AsyncClient(settings.endpoints, timeout=settings.timeout_s),
    )
    report = Report()
    asyncio.run(_run(load, report))
    if not report.times.count and report.last_error is not None:
        raise report.last_error
    if settings.output == "json":
        click.echo(json.dumps(_document(load, report)))
    else:
        _print(report)
    if report.errors:
        complain(f"errors: {_errors(report)}; the last one: {report.last_error}")
        ctx.exit(ExitCode.FAILED)


async def _run(load: Load, report: Report) -> None:
    with progress_bars() as progress:
        filling = None if load.kind == "put" else progress.add_task("fill", total=load.keys, note="")

        def tell(keys: int) -> None:
            if filling is not None:
                progress.update(filling, advance=keys)

        running = progress.add_task(load.kind, total=load.duration_s, note="")

        async def watch() -> None:
            while True:
                await asyncio.sleep(UPDATE_S)
                progress.update(running, completed=report.elapsed_s, note=f"{report.per_second:,.0f}/s")

        watching = asyncio.create_task(watch())
        try:
            await load.run(report, fill_first=None if filling is None else tell)
        finally:
            watching.cancel()


def _print(report: Report) -> None:
    times = report.times
    click.echo(f"{times.count} calls in {report.elapsed_s:.2f} s: {report.per_second:,.0f} a second")
    columns = ("mean", *(f"p{percent:g}" for percent in PERCENTILES), "max")
    durations = (times.mean_s, *map(times.percentile, PERCENTILES), times.max_s)
    print_table(columns, [tuple(map(_milliseconds, durations))])
    most = max((count for _, count in times.rows()), default=1)
    for bound_s, count in times.rows():
        bar = "#" * _part(BAR_WIDTH * count, most)
        click.echo(f"<= {_milliseconds(bound_s):>12}  {count:>9}  {bar}")


def _part(numerator: int, denominator: int) -> int:
    """Rounded up: whatever there is shows."""
    return -(-numerator // denominator)


def _milliseconds(seconds: float) -> str:
    return f"{1000 * seconds:.3f} ms"


def _document(load: Load, report: Report) -> dict[str, Any]:
    times = report.times
    return {
        "kind": load.kind,
        "conns": load.conns,
        "inflight": load.inflight,
        "value_size": load.value_size,
        "keys": load.keys,
        "prefix": KEY_PREFIX,
        "elapsed_s": report.elapsed_s,
        "calls": times.count,
        "calls_per_s": report.per_second,
        "errors": dict(report.errors),
        "latency_s": {
            "mean": times.mean_s,
            **{f"p{percent:g}": times.percentile(percent) for percent in PERCENTILES},
            "max": times.max_s,
        },
        "histogram": [{"up_to_s": bound_s, "calls": count} for bound_s, count in times.rows()],
    }


def _errors(report: Report) -> str:
    return ", ".join(f"{count} {name}" for name, count in sorted(report.errors.items()))
