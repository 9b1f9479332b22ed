"""Benchmark of a real kube-apiserver that stores its data in a three-node cluster of either kvstore or etcd."""

import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks import BenchmarkError, Json
from benchmarks.clusters import Cluster
from benchmarks.harness import Benchmark, Harness, Row, Suite, compare_rounds
from benchmarks.kubernetes.control_plane import ControlPlane
from benchmarks.kubernetes.objects import CLIENTS, PAGE_SIZE, ConfigMaps

_ROUNDS_MAX: Final = 3  # a round takes far longer than in the other suites
_LABELS: Final = {
    "create": f"Create {{:,}} ConfigMaps of 2 kB, {CLIENTS} clients",
    "list": f"List them in pages of {PAGE_SIZE}",
    "delete": "Delete the ConfigMaps, one at a time",
}


def _measure(harness: Harness) -> Json:
    count = 2 * harness.settings.keys  # ConfigMaps per round: twice the default number of keys in a benchmark
    run_round_by_store = {}
    for name, cluster in harness.shared_stores().items():
        harness.show_progress(f"starting kube-apiserver on {name}")
        plane = ControlPlane(Path(tempfile.mkdtemp(dir=harness.scratch)))
        harness.callback(plane.stop)  # the harness is an `ExitStack`
        plane.start_apiserver((f"http://{e}" for e in cluster.endpoints_leader_first()), "--request-timeout=5m")
        run_round_by_store[name] = partial(_run_round, cluster, ConfigMaps(plane, "benchmark"), count)
    results_by_store = harness.run_alternating(run_round_by_store, rounds=min(harness.settings.rounds, _ROUNDS_MAX))
    return {"objects": count, **results_by_store}


def _run_round(cluster: Cluster, objects: ConfigMaps, count: int) -> Json:
    def timed(step: Callable[[], object]) -> Json:
        cpu_s, start = cluster.total_cpu_seconds(), time.monotonic()
        step()
        elapsed_s = time.monotonic() - start
        return {"ms": 1e3 * elapsed_s, "server_cpu_us": 1e6 * (cluster.total_cpu_seconds() - cpu_s) / count}

    def expect(expected: int) -> None:
        if (found := len(objects.read_all())) != expected:
            raise BenchmarkError(f"the apiserver on {cluster.name} listed {found} objects, not {expected}")

    result = {
        "create": timed(lambda: objects.create(range(count))),
        "list": timed(lambda: expect(count)),
        "delete": timed(objects.delete_all),
    }
    expect(0)
    return result


def _summarize(data: Json) -> Iterator[Row]:
    for step, label in _LABELS.items():
        ours, etcd = ([result[step] for result in data[store]] for store in ("kvstore", "etcd"))
        yield compare_rounds(label.format(data["objects"]), ours, etcd, "ms")


SUITE: Final = Suite(
    "kubernetes",
    "Compare with etcd under a real kube-apiserver.",
    {"apiserver": Benchmark(_measure, _summarize, requires=("etcd", "kube-apiserver"))},
)
