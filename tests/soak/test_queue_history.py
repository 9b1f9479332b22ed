"""Ten times the quota passes through a queue in an embedded store, with level memory and disk and no refused write."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

import kvstore
from tests.waiting import WAIT_S

ROUNDS = 10  # each passes one quota
WORKERS = 8
INDEX_BYTES_PER_JOB_MIN = 400  # a finished job leaves at least two deleted keys
SOAK = (pytest.mark.soak, pytest.mark.timeout(0))


class Usage(NamedTuple):
    memory_bytes: int
    disk_bytes: int


def measure(directory: Path) -> Usage:
    def runs_in_directory(process: psutil.Process) -> bool:
        return any(file.path == str(directory / "state.db") for file in process.open_files())

    (node,) = filter(runs_in_directory, psutil.Process().children(recursive=True))
    return Usage(node.memory_info().rss, sum(path.stat().st_size for path in directory.glob("*.db*")))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "quota_bytes", "job_bytes"),
    [
        ("quota_backend_bytes", 8 << 20, 100_000),
        ("quota_index_bytes", 50_000, 0),
        pytest.param("quota_backend_bytes", 32 << 20, 100_000, marks=SOAK),
        pytest.param("quota_backend_bytes", 32 << 20, 2_000, marks=SOAK),
        pytest.param("quota_index_bytes", 8 << 20, 0, marks=SOAK),
    ],
)
def test_ten_quotas_pass_through_a_queue(tmp_path: Path, setting: str, quota_bytes: int, job_bytes: int) -> None:
    directory = (tmp_path / "store").resolve()
    jobs_per_round = quota_bytes // (job_bytes or INDEX_BYTES_PER_JOB_MIN) + WORKERS
    # The log reaches this size in the first rounds.
    settings = {setting: quota_bytes, "log_retention_mib": 4, "log_retention_slots": 1000}
    with kvstore.open(directory, timeout=WAIT_S, **settings) as kv, ThreadPoolExecutor(WORKERS) as pool:
        queue = kv.queue("jobs", ttl=WAIT_S)

        def work(_worker: int) -> None:
            for _ in range(jobs_per_round // WORKERS):
                queue.put(bytes(job_bytes))
                queue.get(timeout=WAIT_S).finish()

        usages = []
        for _ in range(ROUNDS):
            list(pool.map(work, range(WORKERS)))
            usages.append(measure(directory))
            print(usages[-1])
    early, late = usages[: ROUNDS // 2], usages[ROUNDS // 2 :]
    assert min(each.memory_bytes for each in late[-2:]) <= 1.1 * max(each.memory_bytes for each in early)
    # Without compaction, the second half would take twice the space. A WAL file alone varies by several MiB.
    assert min(each.disk_bytes for each in late[-2:]) <= 1.1 * max(each.disk_bytes for each in early) + (8 << 20)
