"""An embedded store against a local Redis that syncs every write. One thread makes one call at a time."""

import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Final

import kvstore
from benchmarks import Json
from benchmarks.harness import Benchmark, Harness, Row, Suite, compare_rounds
from benchmarks.settings import Settings

Operation = Callable[[Any], object]
"""What is timed. It is given a `kvclient.Client` or a `redis.Redis`."""

_KEY: Final = "key"
_VALUE: Final = bytes(256)
_TTL_S: Final = 600  # nothing expires during a run


def start_redis(harness: Harness, directory: Path) -> Any:
    """Start Redis on a Unix socket, and return a client that waits for it."""
    from redis import Redis, backoff, retry  # noqa: PLC0415 - the other suites run without it

    socket = str(directory / "redis.sock")
    options = ["--port", "0", "--unixsocket", socket, "--save", "", "--appendonly", "yes", "--appendfsync", "always"]
    server = subprocess.Popen(["redis-server", *options], cwd=directory, stdout=subprocess.DEVNULL)
    harness.callback(harness.enter_context(server).kill)
    retries = retry.Retry(backoff.ConstantBackoff(0.05), 600, supported_errors=(Exception,))
    client = harness.enter_context(Redis(unix_socket_path=socket))
    retries.call_with_retry(client.ping, lambda _: None)
    return client


def _time_calls(operation: Operation, client: object, settings: Settings) -> Json:
    """Return the mean time of a call, and the CPU time that this process spends on it."""
    for seconds in (settings.warmup_s, settings.seconds):
        calls, start, start_cpu = 0, time.perf_counter(), time.process_time()
        while (elapsed_s := time.perf_counter() - start) < seconds or not calls:
            operation(client)
            calls += 1
    return {"mean_ms": 1e3 * elapsed_s / calls, "client_cpu_us": 1e6 * (time.process_time() - start_cpu) / calls}


def _compare(label: str, *, ours: Operation, theirs: Operation, target_ratio_max: float | None = None) -> Benchmark:
    def measure(harness: Harness) -> Json:
        directory = Path(harness.enter_context(tempfile.TemporaryDirectory(dir=harness.scratch)))
        store, redis = harness.enter_context(kvstore.open(directory / "store")), start_redis(harness, directory)
        store.put(_KEY, _VALUE)
        redis.set(_KEY, _VALUE)
        timed = partial(_time_calls, settings=harness.settings)
        return harness.run_alternating({"kvstore": partial(timed, ours, store), "redis": partial(timed, theirs, redis)})

    def summarize(data: Json) -> Iterator[Row]:
        yield compare_rounds(label, data["kvstore"], data["redis"], "mean_ms", target_ratio_max=target_ratio_max)

    return Benchmark(measure, summarize, requires=("redis-server", "redis"), takes_baseline=False)


def _lock_and_unlock(client: Any) -> None:
    with client.lock("lock", _TTL_S):
        pass


@lru_cache(maxsize=1)
def _queue_of(store: Any) -> Any:
    return store.queue("jobs")


def _run_job(store: Any) -> None:
    _queue_of(store).put(_VALUE)
    _queue_of(store).get().finish()


def _run_redis_job(redis: Any) -> None:
    """Use the reliable queue of Redis's manual, in which a job is on a second list while it runs."""
    redis.rpush("jobs", _VALUE)
    redis.lrem("taken", 1, redis.blmove("jobs", "taken", 0))


SUITE: Final = Suite(
    "embedded",
    "Compare the calls of an embedded store with those of a local Redis.",
    {
        "embedded-get": _compare(
            "Get", ours=lambda store: store.get(_KEY), theirs=lambda redis: redis.get(_KEY), target_ratio_max=4
        ),
        "embedded-put": _compare(
            "Put",
            ours=lambda store: store.put(_KEY, _VALUE),
            theirs=lambda redis: redis.set(_KEY, _VALUE),
            target_ratio_max=2.7,
        ),
        "embedded-ttl": _compare(
            "Put with a TTL",
            ours=lambda store: store.put(_KEY, _VALUE, ttl=_TTL_S),
            theirs=lambda redis: redis.set(_KEY, _VALUE, ex=_TTL_S),
        ),
        "embedded-lock": _compare(
            "Lock and unlock", ours=_lock_and_unlock, theirs=_lock_and_unlock, target_ratio_max=4
        ),
        "embedded-job": _compare(
            "Put, take and finish a job", ours=_run_job, theirs=_run_redis_job, target_ratio_max=4
        ),
    },
)
