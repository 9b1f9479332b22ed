"""Building blocks of a benchmark: the harness that runs its processes, and its result rows."""

import dataclasses
import importlib.metadata
import math
import re
import shutil
import subprocess
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

from benchmarks import Json
from benchmarks.clusters import BaselineCluster, Cluster, EtcdCluster, KvStoreCluster
from benchmarks.load import workloads
from benchmarks.load.generator import LoadGenerator
from benchmarks.load.loops import ClientWorkload
from benchmarks.settings import Settings

MB: Final = 1e6
_PROGRAMS: Final = ("etcd", "etcdctl", "kube-apiserver", "redis-server", "strace")

Rounds = dict[str, list[Json]]
"""One result per round for each of the variants being compared."""


class SharedClusters(ExitStack):
    """The clusters that outlive a benchmark, so that the suite's next benchmark can reuse their data."""

    def __init__(self) -> None:
        super().__init__()
        self.running: dict[tuple[type[Cluster], bool], Cluster] = {}  # by type and the harness's `is_baseline`
        self.options: Json = {}  # those that `running` were started with


class Harness(ExitStack):
    """A context that starts a benchmark's clusters and load generators, and stops them on exit.

    Args:
        settings: Durations and sizes.
        scratch: Directory for data and logs, on the disk to be measured.
        shared: Clusters to reuse. The caller stops them.
        show_progress: Called with a description of each step.
        is_baseline: Whether the baseline's programs run in place of this build's.
    """

    def __init__(
        self,
        settings: Settings,
        scratch: Path,
        shared: SharedClusters,
        *,
        show_progress: Callable[[str], None],
        is_baseline: bool = False,
    ) -> None:
        super().__init__()
        self.settings = settings
        self.scratch = scratch
        self._shared = shared
        self.show_progress = show_progress
        self.is_baseline = is_baseline

    def start_cluster(self, cluster_type: type[Cluster] = KvStoreCluster, **options: Any) -> Cluster:
        """Start an empty cluster and wait until it serves requests. `options` go to its constructor."""
        return self._start(self, cluster_type, options)

    def shared_cluster(self, cluster_type: type[Cluster], **options: Any) -> Cluster:
        """Return a cluster that is shared with the other benchmarks of the suite, starting it on first use.

        Clusters with other `options` are stopped, because even idle ones take processor time.
        """
        if options != self._shared.options:
            self._shared.close()
            self._shared.options = dict(options)
        clusters, key = self._shared.running, (cluster_type, self.is_baseline)
        if key not in clusters:
            clusters[key] = self._start(self._shared, cluster_type, options)
            self._shared.callback(clusters.pop, key)
        return clusters[key]

    def start_stores(self, **options: Any) -> dict[str, Cluster]:
        """Start a cluster of each of `stores`, and return them by name."""
        return {store.name: self.start_cluster(store, **options) for store in self.stores}

    def shared_stores(self, **options: Any) -> dict[str, Cluster]:
        """Return a shared cluster of each of `stores`, by name."""
        return {store.name: self.shared_cluster(store, **options) for store in self.stores}

    @property
    def stores(self) -> list[type[Cluster]]:
        """The stores that a comparison measures: kvstore, etcd, and the baseline if there is one."""
        return [KvStoreCluster, EtcdCluster, *([BaselineCluster] if self.settings.baseline else [])]

    def _start(self, owner: ExitStack, cluster_type: type[Cluster], options: Json) -> Cluster:
        if issubclass(cluster_type, EtcdCluster):
            options["command"] = [self.settings.etcd]
        elif self.is_baseline or issubclass(cluster_type, BaselineCluster):
            options["command"] = [self.settings.baseline]
        cluster = cluster_type(Path(owner.enter_context(tempfile.TemporaryDirectory(dir=self.scratch))), **options)
        owner.callback(cluster.stop)
        cluster.start()
        cluster.wait_serving()
        return cluster

    def start_load_generator(self, cluster: Cluster) -> LoadGenerator:
        """Start a load generator that uses the store's asyncio client."""
        log_path = Path(tempfile.mkdtemp(dir=self.scratch)) / "generator.log"
        generator = LoadGenerator(cluster.async_library, cluster.endpoints_leader_first(), log_path=log_path)
        self.callback(generator.close)
        return generator

    def write_keys(self, cluster: Cluster, keys: int, *, value_bytes: int | None = None) -> None:
        """Fill the cluster with the given number of keys."""
        self.show_progress(f"writing {keys:,} keys")
        data = replace(
            workloads.default_dataset(self.settings, keys), value_bytes=value_bytes or self.settings.value_bytes
        )
        workloads.run(lambda runner: runner.write(data), cluster, self.settings)

    def run_alternating(self, variants: Mapping[str, Callable[[], Json]], *, rounds: int | None = None) -> Rounds:
        """Run each variant once per round. The order rotates, so that no variant always runs first."""
        names, rounds = list(variants), rounds or self.settings.rounds
        results: Rounds = {name: [] for name in names}
        for index in range(rounds):
            for name in names:
                self.show_progress(f"round {index + 1} of {rounds}: {name}")
                results[name].append(variants[name]())
            names.append(names.pop(0))
        return results

    def compare_clusters(
        self, clusters: Mapping[str, Cluster], workload: Callable[[workloads.Runner], Awaitable[Json]]
    ) -> Rounds:
        """Run one of `benchmarks.load.workloads` on each cluster in alternating rounds."""
        return self.run_alternating(
            {name: partial(workloads.run, workload, cluster, self.settings) for name, cluster in clusters.items()}
        )

    def run_on_each_generator(self, generators: Mapping[str, LoadGenerator], workload: ClientWorkload) -> Rounds:
        """Run the same workload on each generator in alternating rounds."""
        variants = {name: partial(generator.run, workload) for name, generator in generators.items()}
        return self.run_alternating(variants)


@dataclass(frozen=True, slots=True)
class Row:
    """A row of a result table.

    Attributes:
        cpu: The CPU time that all nodes together spent per operation.
        times_better: In a comparison, the factor by which the result is better than the baseline.
    """

    label: str
    value: str
    cpu: str = ""
    times_better: float = math.nan


@dataclass(frozen=True, slots=True)
class Benchmark:
    """One measurement.

    Attributes:
        measure: Runs the benchmark and returns its raw data.
        summarize: Converts the raw data to table rows.
        requires: Programs and Python packages that must be installed.
        takes_baseline: False if it imports the code that it measures, so that another build's programs cannot stand in.
    """

    measure: Callable[[Harness], Json]
    summarize: Callable[[Json], Iterable[Row]]
    requires: tuple[str, ...] = ()
    takes_baseline: bool = True

    def missing_requirements(self, settings: Settings) -> list[str]:
        """Return the requirements that are not installed."""
        return [name for name in self.requires if find_version(name, settings) is None]


@dataclass(frozen=True, slots=True)
class Suite:
    """Benchmarks that run together.

    Attributes:
        benchmarks: Keyed by the names of their result files.
        groups: The names of the benchmarks that are summed up in one geometric mean, by the mean's label.
    """

    name: str
    description: str
    benchmarks: Mapping[str, Benchmark]
    groups: Mapping[str, Sequence[str]] = dataclasses.field(default_factory=dict)


def find_version(name: str, settings: Settings) -> str | None:
    """Return the version of a program or of a Python package, or None if it is not installed."""
    if name in _PROGRAMS:
        program = settings.etcd if name == "etcd" else name
        if shutil.which(program) is None:
            return None
        argument = "version" if name == "etcdctl" else "--version"
        output = subprocess.check_output([program, argument], stderr=subprocess.DEVNULL, text=True, timeout=60)
        version = re.search(r"\d+(\.\d+)+", output)
        return version[0] if version else "unknown"
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return None


def compare_samples(label: str, samples: Sequence[float], baseline: Sequence[float], unit: str) -> Row:
    """Return a row with two medians, their ratio, and the range of the ratios in single rounds.

    Args:
        label: Description of the measurement.
        samples: One value per round.
        baseline: The values to compare with, from the same rounds.
        unit: Suffix for the values. Lower is better, except for "/s".
    """
    medians = median(samples), median(baseline)
    ratio = medians[0] / medians[1] if medians[1] else math.nan
    text = f"{_format_pair(medians, unit)}: {ratio:.2f}×"
    ratios = [sample / base for sample, base in zip(samples, baseline, strict=True) if base]
    if len(ratios) > 1:
        text += f" ({min(ratios):.2f}–{max(ratios):.2f})"
    return Row(label, text, times_better=ratio if unit == "/s" else 1 / ratio)


def _format_pair(values: Iterable[float], unit: str) -> str:
    return " vs ".join(f"{value:,.{2 if value < 10 else 1 if value < 100 else 0}f}{unit}" for value in values)


def compare_rounds(label: str, rounds: list[Json], baseline: list[Json], field: str = "per_second") -> Row:
    """Return a row that compares a rate or a time in milliseconds."""
    samples, base_samples = ([result[field] for result in results] for results in (rounds, baseline))
    if field == "per_second":
        row = compare_samples(label, samples, base_samples, "/s")
    elif median(samples) < 0.1:  # two decimals would be too few
        row = compare_samples(label, [1000 * ms for ms in samples], [1000 * ms for ms in base_samples], " µs")
    else:
        row = compare_samples(label, samples, base_samples, " ms")
    if "server_cpu_us" not in rounds[0]:
        return row
    cpu_us = (median(result["server_cpu_us"] for result in results) for results in (rounds, baseline))
    return replace(row, cpu=_format_pair(cpu_us, "") + " µs")
