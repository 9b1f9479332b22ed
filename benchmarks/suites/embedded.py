"""An embedded store against a local Redis that syncs every write. One thread makes one call at a time."""

import multiprocessing
import random
import sqlite3
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count, starmap
from multiprocessing.synchronize import Event
from pathlib import Path
from statistics import median
from typing import Any, Final

from kvclient import Put

import kvstore
from benchmarks import BenchmarkError, Json
from benchmarks.harness import Benchmark, Harness, Row, Suite, compare_rounds, compare_samples
from benchmarks.load.workloads import check
from benchmarks.settings import Settings

Operation = Callable[[Any], object]
"""What is timed. It is given a `kvclient.Client` or a `redis.Redis`."""

_KEY: Final = "key"
_VALUE: Final = bytes(256)
_TTL_S: Final = 600  # nothing expires during a run
_ONE_KEY: Final = {_KEY: _VALUE}
_MANY_KEYS: Final = {f"key/{number}": _VALUE for number in range(100)}
_LARGE_VALUE: Final = bytes(100_000)


def _start_redis(harness: Harness, directory: Path) -> Any:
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


def _compare(
    label: str,
    *,
    ours: Operation,
    theirs: Operation,
    stored: Mapping[str, bytes] = _ONE_KEY,
    returns: object = True,
) -> Benchmark:
    """Return a benchmark of one call, on stores that hold `stored`. The call must return `returns` in both."""

    def measure(harness: Harness) -> Json:
        directory = Path(harness.enter_context(tempfile.TemporaryDirectory(dir=harness.scratch)))
        store, redis = harness.enter_context(kvstore.open(directory / "store")), _start_redis(harness, directory)
        store.put_many(stored)
        redis.mset(stored)
        check(ours(store) == returns and theirs(redis) == returns, label)
        timed = partial(_time_calls, settings=harness.settings)
        return harness.run_alternating({"kvstore": partial(timed, ours, store), "redis": partial(timed, theirs, redis)})

    def summarize(data: Json) -> Iterator[Row]:
        yield compare_rounds(label, data["kvstore"], data["redis"], "mean_ms")

    return Benchmark(measure, summarize, requires=("redis-server", "redis"), takes_baseline=False)


def _lock_and_unlock(client: Any) -> bool:
    with client.lock("lock", _TTL_S):  # both libraries raise if the lock is not held at the end
        return True


def _compare_puts(label: str, value: bytes, ttl_s: int | None = None) -> Benchmark:
    return _compare(
        label,
        ours=lambda store: store.put(_KEY, value, ttl=ttl_s).revision > 1,
        theirs=lambda redis: redis.set(_KEY, value, ex=ttl_s),
    )


def _compare_gets(label: str, value: bytes) -> Benchmark:
    return _compare(
        label,
        ours=lambda store: store.get(_KEY).value,
        theirs=lambda redis: redis.get(_KEY),
        stored={_KEY: value},
        returns=value,
    )


JOBS: Final = {
    "get": _compare_gets("Get", _VALUE),
    "get-100kb": _compare_gets("Get of 100 kB", _LARGE_VALUE),
    "txn-gets": _compare(
        "Get of 100 keys",
        ours=lambda store: [kv.value for kv in store.get_many(_MANY_KEYS)],
        theirs=lambda redis: redis.mget(list(_MANY_KEYS)),
        stored=_MANY_KEYS,
        returns=list(_MANY_KEYS.values()),
    ),
    "put": _compare_puts("Put", _VALUE),
    "put-100kb": _compare_puts("Put of 100 kB", _LARGE_VALUE),
    "txn-puts": _compare(
        "Transaction of 100 puts",
        ours=lambda store: store.txn().then(*starmap(Put, _MANY_KEYS.items())).commit().succeeded,
        theirs=lambda redis: redis.mset(_MANY_KEYS),
    ),
    "ttl": _compare_puts("Put with a TTL", _VALUE, _TTL_S),
    "lock": _compare("Lock and unlock", ours=_lock_and_unlock, theirs=_lock_and_unlock),
}
"""The embedded store's part of the suite `interfaces`."""


# Gets

_GET_STORES: Final = {"kvstore": "kvstore", "redis": "Redis", "sqlite3": "sqlite3", "diskcache": "diskcache"}
_GET_WORKLOADS: Final = {
    "repeated": "Repeated get",
    "beside_writer": "Repeated get while another process writes other keys",
    "first": "First get of a key",
}


@contextmanager
def _connect(name: str, directory: Path) -> Iterator[tuple[Callable[[str], object], Callable[[str, bytes], object]]]:
    """Yield the get and the put of a new client of one of `_GET_STORES`."""
    from diskcache import Cache  # noqa: PLC0415 - the other suites run without these
    from redis import Redis  # noqa: PLC0415

    match name:
        case "kvstore":
            with kvstore.open(directory / "store") as store:
                yield store.get, store.put
        case "redis":
            with Redis(unix_socket_path=str(directory / "redis.sock")) as redis:
                yield redis.get, redis.set
        case "diskcache":
            with Cache(directory / "diskcache") as cache:
                yield cache.get, cache.set
        case _:
            with closing(sqlite3.connect(directory / "sqlite.db", isolation_level=None)) as database:
                database.execute("PRAGMA journal_mode = WAL")
                database.execute("CREATE TABLE IF NOT EXISTS pairs (key PRIMARY KEY, value)")
                yield (
                    lambda key: database.execute("SELECT value FROM pairs WHERE key = ?", (key,)).fetchone(),
                    lambda key, value: database.execute("REPLACE INTO pairs VALUES (?, ?)", (key, value)),
                )


def _keep_writing(name: str, directory: Path, has_started: Event) -> None:
    with _connect(name, directory) as (_, put):
        for number in count():
            put(f"other/{number}", _VALUE)
            has_started.set()


def _time_gets(name: str, directory: Path, keys: Sequence[str], settings: Settings) -> Json:
    """Return the mean microseconds of a get in each of `_GET_WORKLOADS`, with a client that has read nothing yet."""
    with _connect(name, directory) as (get, _), ExitStack() as cleanup:
        get(_KEY)  # connects
        start = time.perf_counter()
        for key in keys:
            get(key)
        result = {"first": 1e6 * (time.perf_counter() - start) / len(keys)}
        result["repeated"] = 1e3 * _time_calls(get, keys[0], settings)["mean_ms"]

        context = multiprocessing.get_context("spawn")
        has_started = context.Event()
        writer = context.Process(target=_keep_writing, args=(name, directory, has_started))
        writer.start()
        cleanup.callback(writer.join)
        cleanup.callback(writer.kill)
        if not has_started.wait(60):
            raise BenchmarkError(f"the writer of {name} has not started")
        result["beside_writer"] = 1e3 * _time_calls(get, keys[0], settings)["mean_ms"]
    return result


def _measure_gets(harness: Harness) -> Json:
    directory = Path(harness.enter_context(tempfile.TemporaryDirectory(dir=harness.scratch)))
    _start_redis(harness, directory)
    keys = [f"key/{number}" for number in range(harness.settings.listed_keys)]
    for name in _GET_STORES:
        harness.show_progress(f"writing {len(keys):,} keys to {name}")
        _, put = harness.enter_context(_connect(name, directory))
        for key in keys:
            put(key, _VALUE)
    random.Random(0).shuffle(keys)
    timed = partial(_time_gets, directory=directory, keys=keys, settings=harness.settings)
    return harness.run_alternating({name: partial(timed, name) for name in _GET_STORES})


def _summarize_gets(data: Json) -> Iterator[Row]:
    for workload, label in _GET_WORKLOADS.items():
        ours, redis, *others = ([result[workload] for result in data[name]] for name in _GET_STORES)
        yield compare_samples(label, ours, redis, " µs")
        yield Row("The same in sqlite3; in diskcache", "; ".join(f"{median(times):.1f} µs" for times in others))


SUITE: Final = Suite(
    "embedded",
    "Compare the calls of an embedded store with those of a local Redis.",
    {
        "embedded-gets": Benchmark(
            _measure_gets, _summarize_gets, requires=("redis-server", "redis", "diskcache"), takes_baseline=False
        ),
        **{f"embedded-{name}": JOBS[name] for name in ("put", "ttl", "lock")},
    },
)
