"""Benchmarks of an operator's jobs on a store of several gigabytes, on kvstore and on etcd."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from kvclient import Client

from benchmarks import BenchmarkError, Json
from benchmarks.clusters import BaselineCluster, Cluster, EtcdCluster
from benchmarks.harness import Benchmark, Harness, Row, Suite, compare_samples

_VALUE_BYTES: Final = 3000
_JOB_TIMEOUT_S: Final = 1800.0
_ETCD_FLAGS: Final = ("--snapshot-count", "1000")  # makes etcd send a snapshot, as a long-running cluster would
_ETCD_SETTLE_S: Final = 5.5  # etcd refuses a change until its members have been connected for 5 s
_JOBS: Final = {
    "restart": "Restarting a follower",
    "cold_start": "Starting all nodes after a kill, with a cold cache",
    "backup": "Backup",
    "restore": "Restoring one node",
    "replace": "Replacing a node",
    "hashkv": "`hashkv`",
    "usage": "`usage`",
    "rollback_prefix": "Planning a `rollback --prefix` of a change older than all other data",
}


class _Jobs:
    """Runs the jobs on one cluster, and collects their durations in `seconds`."""

    def __init__(self, harness: Harness, cluster: Cluster) -> None:
        self.seconds: dict[str, float] = {}
        self._harness = harness
        self._cluster = cluster
        self._is_etcd = isinstance(cluster, EtcdCluster)

    @contextmanager
    def _timed(self, job: str) -> Iterator[None]:
        self._harness.show_progress(f"{self._cluster.name}: {job}")
        started_at = time.monotonic()
        yield
        self.seconds[job] = time.monotonic() - started_at

    def _connect(self) -> Client:
        return Client(self._cluster.endpoints, timeout=_JOB_TIMEOUT_S, exactly_once=False)

    def fill(self, keys: int) -> None:
        with self._connect() as client:
            client.put("app/setting", "good")
            client.put("app/setting", "bad")
        self._harness.write_keys(self._cluster, keys, value_bytes=_VALUE_BYTES)
        self._cluster.wait_serving()

    def scan(self) -> None:
        with self._connect() as client:
            with self._timed("hashkv"):
                hashes = client.maintenance.hash_kv()
            if any(item.error for item in hashes):
                raise BenchmarkError(f"hashkv failed: {hashes}")
            if self._is_etcd:
                return
            with self._timed("usage"):
                client.maintenance.usage()
            with self._timed("rollback_prefix"):
                client.rollback("app/", prefix=True, dry_run=True)
            with self._timed("rollback_key"):
                client.rollback("app/setting")

    def restart(self) -> None:
        cluster = self._cluster
        follower = cluster.find_follower()
        with self._timed("restart"):
            cluster.restart(follower)
            cluster.wait_serving(follower)

        for node_id in cluster.node_ids:
            cluster.kill(node_id)
        _evict_from_cache(cluster.data_dir)
        with self._timed("cold_start"):
            for node_id in cluster.node_ids:
                cluster.restart(node_id)
            cluster.wait_serving()

    def replace(self) -> None:
        follower = self._cluster.find_follower()
        self._cluster.kill(follower)
        time.sleep(_ETCD_SETTLE_S if self._is_etcd else self._harness.settings.settle_s)
        with self._timed("replace"):
            self._cluster.replace(follower)

    def back_up_and_restore(self) -> None:
        """Use each store's own tools. The cluster is stopped before the restore."""
        cluster = self._cluster
        settings = self._harness.settings
        backup = str(cluster.data_dir / "backup")
        restored = str(cluster.data_dir / "restored")
        endpoint = cluster.endpoint(cluster.leader())
        if self._is_etcd:
            etcdctl = _beside(settings.etcd, "etcdctl")
            etcdutl = shutil.which(_beside(settings.etcd, "etcdutl")) or etcdctl  # which can restore before etcd 3.6
            save = [etcdctl, "--endpoints", endpoint, "snapshot", "save", backup]
            restore = [etcdutl, "snapshot", "restore", backup, "--data-dir", restored]
        else:
            admin = _beside(settings.baseline if isinstance(cluster, BaselineCluster) else sys.executable, "kv-admin")
            save = [admin, "backup", endpoint, backup]
            restore = [admin, "restore", backup, "--data-dir", restored]

        with self._timed("backup"):
            _run(save)
        cluster.stop()
        with self._timed("restore"):
            _run(restore)


def _beside(program: str, name: str) -> str:
    return str(Path(shutil.which(program) or program).with_name(name))


def _run(command: list[str]) -> None:
    result = subprocess.run(command, capture_output=True, text=True, timeout=_JOB_TIMEOUT_S, check=False)
    if result.returncode:
        raise BenchmarkError(f"{' '.join(command)} exited with {result.returncode}: {result.stderr}")


def _evict_from_cache(directory: Path) -> None:
    """Drop the files under `directory` from the kernel's page cache, which needs no privileges."""
    for path in filter(Path.is_file, directory.rglob("*")):
        with path.open("rb") as file:
            os.fsync(file.fileno())  # dirty pages would stay
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _measure(harness: Harness) -> Json:
    gigabytes = harness.settings.store_gigabytes
    keys = round(gigabytes * 1e9 / _VALUE_BYTES)
    data: Json = {"gigabytes": gigabytes, "keys": keys}
    for store in harness.stores:
        jobs = _Jobs(harness, harness.start_cluster(store, flags=_ETCD_FLAGS if store is EtcdCluster else ()))
        jobs.fill(keys)
        jobs.scan()
        jobs.restart()
        jobs.replace()
        jobs.back_up_and_restore()
        harness.close()  # frees the disk and the cache for the next store
        data[store.name] = jobs.seconds
    return data


def _summarize(data: Json) -> Iterator[Row]:
    gigabytes = data["gigabytes"]
    yield Row("Size of the values", f"{gigabytes:g} GB in {data['keys']:,} keys")
    for job, label in _JOBS.items():
        ours = data["kvstore"][job] / gigabytes
        if job in data["etcd"]:
            yield compare_samples(label, [ours], [data["etcd"][job] / gigabytes], " s/GB")
        else:
            yield Row(label, f"{ours:.1f} s/GB")
    yield Row("`rollback` of the same change, by its key", f"{data['kvstore']['rollback_key']:.2f} s in all")


SUITE: Final = Suite(
    "size",
    "Compare restarts, backups and other jobs on a large store with etcd.",
    {"large-store": Benchmark(_measure, _summarize, requires=("etcd",))},
)
