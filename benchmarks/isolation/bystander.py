"""A well-behaved user and a prober, who use the flooded node from the same host as the flood."""

import asyncio
import json
import math
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import psutil
from kvclient import AsyncClient, KvError

from benchmarks import ROOT, BenchmarkError, Json
from benchmarks.isolation.clusters import PasswordCluster
from benchmarks.isolation.floods import Target
from benchmarks.isolation.inputs import get
from kvstore.net.ports import HOST

LOCK_TTL_S: Final = 5
_PUT_INTERVAL_S: Final = 0.05
_PROBE_INTERVAL_S: Final = 0.25
_REQUEST_TIMEOUT_S: Final = 5.0
_PROBE_TIMEOUT_S: Final = 1.0  # the kubelet's default
_RAMP_UP_S: Final = 0.5  # lets the flood take what it can before the bystander asks for a lock


def measure(cluster: PasswordCluster, flood: str, *, quiet_s: float, flood_s: float, patience: float = 1) -> Json:
    """Flood the leader, and return the effects on the cluster and on a bystander who puts every 50 ms.

    During the flood, the bystander also takes and holds a lock, and a new client logs in. `/livez` and `/readyz` are
    probed on new connections. `patience` multiplies the timeouts. `flood_s` should exceed `LOCK_TTL_S`.
    """
    cluster.wait_serving()
    leader, term = cluster.leader(), cluster.highest_term()
    result = asyncio.run(_measure(cluster, leader, flood, quiet_s=quiet_s, flood_s=flood_s, patience=patience))
    cluster.wait_serving()
    return result | {"elections": cluster.highest_term() - term}


async def _measure(
    cluster: PasswordCluster, node_id: int, flood: str, *, quiet_s: float, flood_s: float, patience: float
) -> Json:
    target, process = cluster.target(node_id), psutil.Process(cluster.pid(node_id))
    memory = [process.memory_info().rss]
    _take_peak_bytes(process.pid)

    def connect() -> AsyncClient:
        options = cluster.login_options("bystander")
        return AsyncClient(
            cluster.endpoint(node_id), timeout=patience * _REQUEST_TIMEOUT_S, exactly_once=False, **options
        )

    async def put() -> None:
        memory.append(process.memory_info().rss)
        await client.put("bystander/key", "value")

    async def probe() -> None:
        for path in ("/livez", "/readyz"):
            await asyncio.wait_for(_probe(target.metrics_port, path), patience * _PROBE_TIMEOUT_S)

    async def log_in() -> None:
        await asyncio.sleep(flood_s / 2)
        async with connect() as newcomer:
            await newcomer.get("bystander/key")

    async def hold_lock() -> None:
        await asyncio.sleep(_RAMP_UP_S)
        async with client.lock(f"bystander/lock-{time.time_ns()}", LOCK_TTL_S) as lock:
            await asyncio.sleep(flood_s - _RAMP_UP_S)
            if await client.get(lock.key) is None:
                raise BenchmarkError("the lock's key has expired")

    async with connect() as client:
        await put()
        quiet = await _repeat(put, _PUT_INTERVAL_S, quiet_s)
        async with flooding(flood, target) as sent:
            puts, probes, lock_s, login_s = await asyncio.gather(
                _repeat(put, _PUT_INTERVAL_S, flood_s),
                _repeat(probe, _PROBE_INTERVAL_S, flood_s),
                _time(hold_lock),
                _time(log_in),
            )
    return {
        "sent": sent[0],
        "quiet_p99_ms": _p99_ms(quiet),
        "p99_ms": _p99_ms(puts),
        "failed_puts": puts.count(math.inf),
        "failed_probes": probes.count(math.inf),
        "lost_locks": int(lock_s == math.inf),
        "failed_logins": int(login_s == math.inf),
        "memory_growth_bytes": max(*memory, _take_peak_bytes(process.pid)) - memory[0],
    }


def _take_peak_bytes(pid: int) -> int:
    """Return and reset the peak of a process's resident memory, which samples would miss. Return 0 except on Linux."""
    if not psutil.LINUX:
        return 0
    peak_kib = int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return peak_kib << 10


@asynccontextmanager
async def flooding(name: str, target: Target) -> AsyncIterator[list[int]]:
    """Run a flood. Afterwards, the list holds the number of bytes or calls that it sent."""
    command = (sys.executable, "-m", "benchmarks.isolation.floods", name, json.dumps(target))
    pipe, sent = asyncio.subprocess.PIPE, list[int]()
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, cwd=ROOT)
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        await asyncio.wait_for(process.stdout.readline(), 60)
        yield sent
        process.stdin.close()
        if not (line := await process.stdout.readline()):
            raise BenchmarkError(f"the flood {name} crashed")
        sent.append(int(line))
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def _repeat(action: Callable[[], Awaitable[None]], interval_s: float, duration_s: float) -> list[float]:
    """Start `action` at a fixed rate, whether or not earlier ones have ended, and return the durations."""
    tasks = []
    for _ in range(round(duration_s / interval_s)):
        tasks.append(asyncio.create_task(_time(action)))
        await asyncio.sleep(interval_s)
    return await asyncio.gather(*tasks)


async def _time(action: Callable[[], Awaitable[None]]) -> float:
    """Return how many seconds `action` takes, or infinity if it fails."""
    started_at = time.monotonic()
    try:
        await action()
    except (KvError, BenchmarkError, OSError) as error:
        print(f"{action.__name__} failed: {error!r}", file=sys.stderr)
        return math.inf
    return time.monotonic() - started_at


async def _probe(port: int, path: str) -> None:
    reader, writer = await asyncio.open_connection(HOST, port)
    try:
        writer.write(get(path, [("Connection", "close")]))
        if not (response := await reader.read()).startswith(b"HTTP/1.1 200"):
            raise BenchmarkError(f"{path}: {response[-200:]!r}")
    finally:
        writer.close()


def _p99_ms(durations_s: list[float]) -> float:
    """A failed request counts as having taken the whole timeout."""
    return 1000 * min(sorted(durations_s)[math.ceil(0.99 * len(durations_s)) - 1], _REQUEST_TIMEOUT_S)
