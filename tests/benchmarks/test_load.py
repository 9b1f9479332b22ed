"""Request loops against fake clients, and error reporting by the load generator subprocess."""

import asyncio
import math
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks import BenchmarkError
from benchmarks.load.generator import LoadGenerator
from benchmarks.load.loops import ClientWorkload, ClosedLoop, percentile

WORKLOAD = ClientWorkload(operation="put", in_flight=4, seconds=0.2, warmup_s=0.1, keys=10, value_bytes=3)


class FakeClient:
    """Fails its first `failures` puts and records the others."""

    def __init__(self, failures: int = 0) -> None:
        self.failures = failures
        self.keys: list[bytes] = []
        self.in_flight = self.max_in_flight = 0

    async def put(self, key: bytes, value: bytes) -> None:
        self.in_flight += 1
        self.max_in_flight = max(self.max_in_flight, self.in_flight)
        await asyncio.sleep(0)
        self.in_flight -= 1
        if self.failures:
            self.failures -= 1
            raise ConnectionError("refused")
        self.keys.append(key)


def test_percentile_uses_nearest_rank() -> None:
    assert [percentile([1, 2, 3, 4], percent) for percent in (0, 25, 50, 75, 99, 100)] == [1, 1, 2, 3, 4, 4]
    assert math.isnan(percentile([], 50))


async def test_closed_loop_limits_concurrency_and_excludes_warmup() -> None:
    client = FakeClient()
    result = await ClosedLoop(WORKLOAD).run_tasks(client)
    assert client.max_in_flight == 4
    assert result["completed"] == len(client.keys)
    assert 0 < result["per_second"] * WORKLOAD.seconds < result["completed"]
    assert 0 <= result["p50_ms"] <= result["p99_ms"] <= result["max_ms"]
    assert set(client.keys) <= {b"key-%09d" % index for index in range(WORKLOAD.keys)}


async def test_errors_do_not_count_as_completed() -> None:
    client = FakeClient(failures=3)
    result = await ClosedLoop(WORKLOAD).run_tasks(client)
    assert result["completed"] == len(client.keys)
    assert result["errors"] == {"ConnectionError": 3}
    assert result["error_examples"] == {"ConnectionError": "refused"}


async def test_request_that_outlasts_the_run_still_gives_a_latency() -> None:
    loop = ClosedLoop(replace(WORKLOAD, in_flight=1, warmup_s=0, seconds=0.2))

    async def put(key: bytes, value: bytes) -> None:
        time.sleep(0.25)  # noqa: ASYNC251 - the loop reads the real clock

    result = await loop.run_tasks(SimpleNamespace(put=put))
    assert result["p50_ms"] > 0


def test_generator_crash_reports_its_log(tmp_path: Path) -> None:
    with pytest.raises(BenchmarkError, match="KeyError: 'no-such-client'"):
        LoadGenerator("no-such-client", [], log_path=tmp_path / "generator.log")
