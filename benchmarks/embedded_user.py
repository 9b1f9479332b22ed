"""A process that uses an embedded store: `embedded_user.py TASK DIRECTORY AMOUNT`. It prints its results as JSON.

A task that writes takes one turn for each line of standard input, so that two builds can alternate without a restart.
It imports nothing of the benchmarks, so that the Python of another build can run it.
"""

import asyncio
import json
import sys
import time
from collections.abc import Callable
from itertools import count
from typing import Final

import psutil
from kvclient import Put

import kvstore

_VALUE: Final = bytes(256)
_IN_FLIGHT: Final = 256
_KEYS: Final = 1000
_SETTLE_S: Final = 0.25  # for the checkpoint that follows a pause, which must not disturb the other build


def _take_turns(work: Callable[[], int]) -> None:
    """Print the rate of the puts that `work` counts, and the CPU time of this process and its node for each."""
    (node,) = psutil.Process().children()

    def cpu_s() -> float:
        return time.process_time() + sum(node.cpu_times()[:2])

    for _ in sys.stdin:
        start, start_cpu = time.perf_counter(), cpu_s()
        puts = work()
        elapsed_s = time.perf_counter() - start
        time.sleep(_SETTLE_S)
        result = {"per_second": puts / elapsed_s, "server_cpu_us": 1e6 * (cpu_s() - start_cpu) / puts}
        print(json.dumps(result), flush=True)


def put(directory: str, seconds: float) -> None:
    """Put one key at a time."""

    def work() -> int:
        puts, end = 0, time.perf_counter() + seconds
        while time.perf_counter() < end:
            kv.put(f"key/{puts % _KEYS}", _VALUE)
            puts += 1
        return puts

    with kvstore.open(directory) as kv:
        kv.put("key", _VALUE)
        _take_turns(work)


def put_concurrently(directory: str, seconds: float) -> None:
    """Keep `_IN_FLIGHT` puts in flight."""
    numbers = count()

    async def keep_putting(end: float) -> None:
        while time.perf_counter() < end:
            await kv.put(f"key/{next(numbers) % _KEYS}", _VALUE)

    async def work() -> int:
        first, end = next(numbers), time.perf_counter() + seconds
        await asyncio.gather(*(keep_putting(end) for _ in range(_IN_FLIGHT)))
        return next(numbers) - first

    with asyncio.Runner() as runner:
        kv = runner.run(kvstore.open_async(directory).__aenter__())
        try:
            runner.run(kv.put("key", _VALUE))
            _take_turns(lambda: runner.run(work()))
        finally:
            runner.run(kv.close())


def load(directory: str, keys: float) -> None:
    """Create keys, a hundred in each transaction."""
    numbers = count()

    def work() -> int:
        for _ in range(int(keys) // 100):
            kv.txn().then(*(Put(f"loaded/{next(numbers)}", _VALUE) for _ in range(100))).commit()
        return int(keys) // 100 * 100

    with kvstore.open(directory, timeout=60) as kv:
        _take_turns(work)


def start(directory: str, _amount: float) -> None:
    """Open the store and get a key."""
    started_at = time.perf_counter()
    with kvstore.open(directory, timeout=60) as kv:
        kv.get("loaded/0")
        elapsed_s = time.perf_counter() - started_at
        (node,) = psutil.Process().children()
        print(json.dumps({"start_ms": 1e3 * elapsed_s, "server_cpu_us": 1e6 * sum(node.cpu_times()[:2])}))


if __name__ == "__main__":
    task = {function.__name__: function for function in (put, put_concurrently, load, start)}[sys.argv[1]]
    task(sys.argv[2], float(sys.argv[3]))
