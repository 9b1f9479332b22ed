"""Benchmarks of thousands of services that each hold a lease and a watch, on kvstore and on etcd."""

import math
from collections.abc import Iterator
from functools import partial
from typing import Final, NamedTuple

from benchmarks import Json
from benchmarks.fleet.trial import FAULTS, HISTORY, Trial, run_trial
from benchmarks.harness import MB, Benchmark, Harness, Row, Suite

_SIZES: Final = (2_000, 5_000)
_SECURE_SIZES: Final = (1_000, 2_500)
_UNFINISHED: Final = "unfinished"


class _Figure(NamedTuple):
    """A row whose value is a field of a trial's phase, times `factor`. Lower is better."""

    label: str
    phase: str
    field: str
    template: str
    factor: float = 1


_FIGURES: Final = (
    _Figure("Idle CPU of all nodes", "idle", "cores", "{:.2f} cores"),
    _Figure("Idle disk writes per node", "idle", "written_bytes_per_second", "{:,.0f} GB/day", 86_400 / 1e9),
    _Figure("Memory per node", "idle", "rss_bytes", "{:,.0f} MB", 1 / MB),
    _Figure("Time for all services to start", "start", "seconds", "{:.1f} s"),
    _Figure("Time for a change to reach all services", "change", "reached_all_s", "{:.2f} s"),
)


def _measure(harness: Harness, *, size: int, is_secure: bool) -> Json:
    settings = harness.settings
    services, history = size // settings.fleet_divisor, HISTORY // settings.fleet_divisor
    trial = Trial(services=services, ttl_s=settings.fleet_ttl_s, is_secure=is_secure, history=history)
    return {"services": trial.services, **{store.name: run_trial(harness, store, trial) for store in harness.stores}}


def _summarize(data: Json) -> Iterator[Row]:
    trials = [data["kvstore"], data["etcd"]]
    for figure in _FIGURES:
        values = [_read(trial, figure.phase, figure.field) * figure.factor for trial in trials]
        yield _compare(figure.label, [_format(figure.template, value) for value in values], *values)

    losses = [[_read(trial, fault, "lost_leases") for fault in FAULTS] for trial in trials]
    texts = ["; ".join(_format("{:,}", count) for count in counts) for counts in losses]
    yield _compare("Leases lost in a kill; a pause; a rolling restart; an outage", texts, *map(sum, losses))

    early = [_read(trial, "start", "lost_leases") for trial in trials]
    yield _compare("Leases lost while the services start", [_format("{:,}", count) for count in early], *early)

    yield Row("The load generator's highest CPU use and delay", " vs ".join(map(_describe_load, trials)))


def _read(trial: Json, phase: str, field: str) -> float:
    """Return a figure, or infinity if the trial ended before that phase did."""
    value: float = trial[phase][field] if phase in trial else math.inf
    return value


def _format(template: str, value: float) -> str:
    return _UNFINISHED if value == math.inf else template.format(value)


def _compare(label: str, texts: list[str], ours: float, theirs: float) -> Row:
    """Return a row that shows no ratio, because many of these figures are 0."""
    return Row(label, " vs ".join(texts), times_better=theirs / ours if ours else math.inf)


def _describe_load(trial: Json) -> str:
    if not trial:
        return _UNFINISHED
    cores = max(phase["load_cores"] for phase in trial.values())
    lag_s = max(phase["load_lag_s"] for phase in trial.values())
    return f"{cores:.2f} cores, {lag_s:.1f} s"


SUITE: Final = Suite(
    "fleet",
    "Compare with etcd under thousands of idle services.",
    {
        f"{name}-{size}": Benchmark(partial(_measure, size=size, is_secure=is_secure), _summarize, requires=("etcd",))
        for name, is_secure, sizes in (("fleet", False, _SIZES), ("fleet-secure", True, _SECURE_SIZES))
        for size in sizes
    },
)
