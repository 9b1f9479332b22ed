"""A process that uses an embedded store: `embedded_user.py TASK DIRECTORY AMOUNT`. It prints its result as JSON.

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


def _measure(work: Callable[[], int]) -> dict[str, float]:
    """Return the rate of the puts that `work` counts, and the CPU time of this process and its node for each."""
    (node,) = psutil.Process().children()

    def cpu_s() -> float:
        return time.process_time() + sum(node.cpu_times()[:2])

    start, start_cpu = time.perf_counter(), cpu_s()
    puts = work()
    return {"per_second": puts / (time.perf_counter() - start), "server_cpu_us": 1e6 * (cpu_s() - start_cpu) / puts}


def put(directory: str, seconds: float) -> dict[str, float]:
    """Put one key at a time."""

    def work() -> int:
        puts, end = 0, time.perf_counter() + seconds
        while time.perf_counter() < end:
            kv.put(f"key/{puts % _KEYS}", _VALUE)
            puts += 1
        return puts

    with kvstore.open(directory) as kv:
        kv.put("key", _VALUE)
        return _measure(work)


def put_concurrently(directory: str, seconds: float) -> dict[str, float]:
    """Keep `_IN_FLIGHT` puts in flight."""
    numbers = count()

    async def keep_putting(end: float) -> None:
        while time.perf_counter() < end:
            await kv.put(f"key/{next(numbers) % _KEYS}", _VALUE)

    async def work() -> int:
        end = time.perf_counter() + seconds
        await asyncio.gather(*(keep_putting(end) for _ in range(_IN_FLIGHT)))
        return next(numbers)

    with asyncio.Runner() as runner:
        kv = runner.run(kvstore.open_async(directory).__aenter__())
        try:
            runner.run(kv.put("key", _VALUE))
            return _measure(lambda: runner.run(work()))
        finally:
            runner.run(kv.close())


def load(directory: str, keys: float) -> dict[str, float]:
    """For each line of standard input, create that many `keys`, a hundred in each transaction, and print a result."""
    numbers = count()

    def work() -> int:
        for _ in range(int(keys) // 100):
            kv.txn().then(*(Put(f"loaded/{next(numbers)}", _VALUE) for _ in range(100))).commit()
        return int(keys) // 100 * 100

    with kvstore.open(directory, timeout=60) as kv:
        for _ in sys.stdin:
            print(json.dumps(_measure(work)), flush=True)
    return {}


def start(directory: str, _amount: float) -> dict[str, float]:
    """Open the store and get a key."""
    started_at = time.perf_counter()
    with kvstore.open(directory, timeout=60) as kv:
        kv.get("loaded/0")
        elapsed_s = time.perf_counter() - started_at
        (node,) = psutil.Process().children()
        return {"start_ms": 1e3 * elapsed_s, "server_cpu_us": 1e6 * sum(node.cpu_times()[:2])}


if __name__ == "__main__":
    task = {function.__name__: function for function in (put, put_concurrently, load, start)}[sys.argv[1]]
    print(json.dumps(task(sys.argv[2], float(sys.argv[3]))))
