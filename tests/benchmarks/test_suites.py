"""Smoke runs of every benchmark at tiny sizes, and the calculations behind their results."""

import json
from pathlib import Path

import pytest

from benchmarks import BenchmarkError
from benchmarks.harness import Harness, Settings
from benchmarks.suites import SUITES
from benchmarks.suites.compare import find_outage
from benchmarks.suites.scaling import find_saturation

TINY = Settings(
    rounds=1,
    seconds=0.2,
    warmup_s=0.1,
    kills_per_round=1,
    probe_s=1.0,
    settle_s=0.0,
    idle_s=0.2,
    keys=20,
    large_keys=300,
    in_flight=(1, 8),
    threads=4,
    overload_in_flight=(32, 64),
    overload_factor=2,
)
BENCHMARKS = [
    pytest.param(benchmark, id=name, marks=() if name in {"keys", "commits", "cpu"} else pytest.mark.long)
    for suite in SUITES
    for name, benchmark in suite.benchmarks.items()
]


@pytest.mark.slow
@pytest.mark.e2e
@pytest.mark.parametrize("benchmark", BENCHMARKS)
def test_benchmark_produces_rows(benchmark, tmp_path: Path) -> None:
    if missing := benchmark.find_missing():
        pytest.skip(f"not installed: {', '.join(missing)}")
    with Harness(TINY, tmp_path, show_progress=print) as harness:
        data = benchmark.measure(harness)
    rows = list(benchmark.summarize(json.loads(json.dumps(data))))
    assert rows
    assert not [row for row in rows if "nan" in row.value]


def test_outage_ignores_gaps_before_the_kill() -> None:
    assert find_outage([0.0, 5.0, 5.1, 5.9, 6.0, 6.3], killed_at=5.2) == pytest.approx(0.8)


@pytest.mark.parametrize("ack_time", [5.0, 5.9])
def test_outage_needs_acknowledgements_around_the_kill(ack_time: float) -> None:
    with pytest.raises(BenchmarkError, match="before and after"):
        find_outage([ack_time], killed_at=5.2)


def test_saturation_is_the_lowest_concurrency_near_the_peak() -> None:
    rates = {64: 50, 128: 96, 256: 80, 512: 100}
    assert find_saturation([{"in_flight": level, "per_second": rate} for level, rate in rates.items()]) == 128
