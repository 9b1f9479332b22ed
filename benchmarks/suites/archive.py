"""Benchmarks of continuous backup to an S3 server on loopback: the writes lost in a disaster, and memory."""

import asyncio
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from kvclient import AsyncClient

from benchmarks import BenchmarkError, Json
from benchmarks.clusters import Cluster
from benchmarks.harness import MB, Benchmark, Harness, Row, Suite
from benchmarks.object_store import ObjectStore
from kvstore.acceptor_log.directory import open_state_read_only

_WRITES_PER_S: Final = 1_000
_LOSS_ROUNDS_MAX: Final = 3
_WRITING_S: Final = 4
_REQUIRES: Final = ("weed", "s3fs")


class _Admin:
    """Runs `kv-admin` commands against a new object store."""

    def __init__(self, harness: Harness) -> None:
        self._harness = harness
        self._program = [sys.executable, "-m", "kvstore.cli.admin"]
        if harness.is_baseline:
            self._program = [str(Path(harness.settings.baseline).with_name("kv-admin"))]
        self._store = ObjectStore(self._new_directory())
        harness.callback(self._store.kill)
        self._store.start()

    def archive(self, cluster: Cluster, *flags: str) -> tuple[str, "subprocess.Popen[bytes]"]:
        """Start an archiver on a new URL, and return both once the first base is saved."""
        url = f"{self._store.url}/{random.getrandbits(64):x}"
        archiver = self._start("archive", ",".join(cluster.endpoints_leader_first()), url, *flags)
        assert archiver.stdout is not None
        if not any(b"saved a base" in line for line in archiver.stdout):
            raise BenchmarkError("the archiver exited without saving a base")
        return url, archiver

    def resume(self, cluster: Cluster, url: str) -> "subprocess.Popen[bytes]":
        """Start an archiver that brings an archive up to date and exits."""
        return self._start("archive", ",".join(cluster.endpoints_leader_first()), url, "--once")

    def restore(self, url: str) -> int:
        """Restore the latest state, and return the number of keys."""
        directory = self._new_directory()
        _wait_for_peak_rss(self._start("restore", url, "--data-dir", str(directory)))
        state = open_state_read_only(directory / "state.db")
        (keys,) = state.execute("SELECT count(*) FROM revisions").fetchone()  # each key is written once
        state.close()
        return int(keys)

    def _new_directory(self) -> Path:
        return Path(self._harness.enter_context(tempfile.TemporaryDirectory(dir=self._harness.scratch)))

    def _start(self, *arguments: str) -> "subprocess.Popen[bytes]":
        command, environment = [*self._program, *arguments], self._store.environment
        process = subprocess.Popen(
            command, env=os.environ | environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        self._harness.enter_context(process)
        self._harness.callback(process.kill)
        return process


def _wait_for_peak_rss(process: "subprocess.Popen[bytes]") -> int:
    assert process.stdout is not None
    output = process.stdout.read().decode()
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise BenchmarkError(f"kv-admin failed: {output}")
    return usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)


async def _write_until_disaster(cluster: Cluster, seconds: float, value: bytes) -> list[float]:
    """Put new keys at a fixed rate, then kill all nodes. Return how long before that each put was acknowledged."""
    acknowledged_at: list[float] = []

    async def put(number: int) -> None:
        await client.put(f"key-{number:09}", value)
        acknowledged_at.append(time.monotonic())

    async with AsyncClient(cluster.endpoints_leader_first(), shuffle_endpoints=False) as client:
        await client.get("missing")  # connects
        start = time.monotonic()
        puts: list[asyncio.Task[None]] = []
        while (elapsed_s := time.monotonic() - start) < seconds:
            puts += [asyncio.create_task(put(n)) for n in range(len(puts), int(elapsed_s * _WRITES_PER_S))]
            await asyncio.sleep(0.002)
        killed_at = time.monotonic()
        cluster.stop()
        for task in puts:
            task.cancel()
        await asyncio.gather(*puts, return_exceptions=True)
    return [killed_at - at for at in acknowledged_at if at <= killed_at]


def _lose_all_nodes(harness: Harness, admin: _Admin) -> Json:
    cluster = harness.start_cluster()
    url, archiver = admin.archive(cluster)
    seconds = _WRITING_S + random.random()  # ends anywhere between two segments
    ages_s = asyncio.run(_write_until_disaster(cluster, seconds, bytes(harness.settings.value_bytes)))
    archiver.kill()  # it may have run on one of the lost machines
    lost = ages_s[admin.restore(url) :]
    return {"per_second": len(ages_s) / seconds, "lost_writes": len(lost), "lost_s": max(lost, default=0)}


def _measure_loss(harness: Harness) -> Json:
    """Kill all nodes and the archiver under load, and find the oldest acknowledged write that a restore lacks."""
    variants = {"rounds": partial(_lose_all_nodes, harness, _Admin(harness))}
    return harness.run_alternating(variants, rounds=min(harness.settings.rounds, _LOSS_ROUNDS_MAX))


def _summarize_loss(data: Json) -> Iterator[Row]:
    worst = max(data["rounds"], key=lambda result: result["lost_s"])
    yield Row(
        f"Writes lost with all nodes at {worst['per_second']:,.0f} puts/s, worst of {len(data['rounds'])}",
        f"{worst['lost_s']:.2f} s ({worst['lost_writes']:,} writes)",
    )


def _measure_memory(harness: Harness) -> Json:
    """Archive and restore a large key space twice: as a log on an empty base, and as a base."""
    keys, admin = harness.settings.large_key_count, _Admin(harness)
    cluster = harness.start_cluster(nodes=1, flags=("--log-retention-mib", "4096", "--log-retention-slots", "1000000"))
    log_url, archiver = admin.archive(cluster, "--once")
    _wait_for_peak_rss(archiver)
    harness.write_keys(cluster, keys)
    harness.show_progress("archiving")
    log_archiver = admin.resume(cluster, log_url)
    base_url, base_archiver = admin.archive(cluster, "--once")
    archiver_bytes = list(map(_wait_for_peak_rss, (log_archiver, base_archiver)))
    cluster.stop()
    harness.show_progress("restoring")
    with ThreadPoolExecutor() as pool:
        restores = list(pool.map(admin.restore, (log_url, base_url)))
    data: Json = {"keys": keys}
    for source, rss_bytes, restored_keys in zip(("log", "base"), archiver_bytes, restores, strict=True):
        if restored_keys != keys:
            raise BenchmarkError(f"the restore from the {source} has {restored_keys:,} of {keys:,} keys")
        data[source] = {"archiver_rss_bytes": rss_bytes}
    return data


def _summarize_memory(data: Json) -> Iterator[Row]:
    for source in ("base", "log"):
        rss_mb = data[source]["archiver_rss_bytes"] / MB
        label = f"Peak memory of the archiver, {data['keys']:,} keys in the {source}"
        yield Row(label, f"{rss_mb:.0f} MB")


SUITE: Final = Suite(
    "archive",
    "Measure continuous backup to object storage.",
    {
        "archive-loss": Benchmark(_measure_loss, _summarize_loss, requires=_REQUIRES),
        "archive-memory": Benchmark(_measure_memory, _summarize_memory, requires=_REQUIRES),
    },
)
