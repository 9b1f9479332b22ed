"""Building blocks of a benchmark: its settings, the harness that runs its processes, and its result rows."""

import importlib.metadata
import math
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final, Literal

from benchmarks import Json
from benchmarks.clusters import Cluster, KvStore, ZooKeeper
from benchmarks.load.generator import LoadGenerator
from benchmarks.load.loops import Workload

MB: Final = 1e6

Rounds = dict[str, list[Json]]
"""One result per round for each of the variants being compared."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Durations and sizes of a run.

    Attributes:
        rounds: Repetitions of each workload.
        seconds: Measured time per round.
        warmup_s: Unmeasured time at the start of each round.
        kills_per_round: Leader kills in each round of the failover benchmark.
        probe_s: Minimum time to keep sending puts after a kill.
        settle_s: Pause between restarting a node and the next kill.
        idle_s: Sampling period for idle CPU usage.
        keys: Size of the default key space.
        large_keys: Size of the large key space.
        value_bytes: Size of each value.
        in_flight: Concurrency levels for asyncio clients, in ascending order.
        threads: Threads that share one blocking client.
        overload_in_flight: Concurrency levels tried in search of the saturation point.
        overload_factor: Multiple of the saturation point used as overload.
    """

    rounds: int = 5
    seconds: float = 2.5
    warmup_s: float = 0.5
    kills_per_round: int = 4
    probe_s: float = 2.5
    settle_s: float = 1.0
    idle_s: float = 20.0
    keys: int = 1_000
    large_keys: int = 1_000_000
    value_bytes: int = 256
    in_flight: tuple[int, ...] = (1, 64, 256)
    threads: int = 32
    overload_in_flight: tuple[int, ...] = (64, 128, 256, 512, 1024, 2048)
    overload_factor: int = 10

    def make_workload(
        self, operation: Literal["put", "get"], *, in_flight: int | None = None, keys: int | None = None
    ) -> Workload:
        """Return one round's workload, by default at the highest concurrency over the default key space."""
        return Workload(
            operation=operation,
            in_flight=in_flight or max(self.in_flight),
            seconds=self.seconds,
            warmup_s=self.warmup_s,
            keys=keys or self.keys,
            value_bytes=self.value_bytes,
        )


FULL: Final = Settings()
QUICK: Final = Settings(
    rounds=2, seconds=1.5, kills_per_round=1, idle_s=4.0, large_keys=20_000, overload_in_flight=(64, 256, 1024)
)


class Harness(ExitStack):
    """A context that starts a benchmark's clusters and load generators, and stops them on exit.

    Args:
        settings: Durations and sizes.
        scratch: Directory for data and logs, on the disk to be measured.
        show_progress: Called with a description of each step.
    """

    def __init__(self, settings: Settings, scratch: Path, *, show_progress: Callable[[str], None]) -> None:
        super().__init__()
        self.settings = settings
        self.scratch = scratch
        self.show_progress = show_progress

    def start_cluster(self, cluster_type: type[Cluster] = KvStore, **options: Any) -> Cluster:
        """Start an empty cluster and wait until it serves requests. `options` go to its constructor."""
        cluster = cluster_type(Path(tempfile.mkdtemp(dir=self.scratch)), **options)
        self.callback(cluster.stop)
        cluster.start()
        cluster.wait_serving()
        return cluster

    def start_generator(self, cluster: Cluster, client: str | None = None) -> LoadGenerator:
        """Start a load generator, by default with the asyncio client library of the cluster's store."""
        log_path = Path(tempfile.mkdtemp(dir=self.scratch)) / "generator.log"
        generator = LoadGenerator(client or cluster.client, cluster.endpoints_leader_first(), log_path=log_path)
        self.callback(generator.close)
        return generator

    def fill(self, generator: LoadGenerator, keys: int, *, value_bytes: int | None = None) -> float:
        """Write each of `keys` keys once, and return the rate in keys per second."""
        self.show_progress(f"writing {keys:,} keys")
        value_bytes = value_bytes or self.settings.value_bytes
        return float(generator.call("fill", keys=keys, value_bytes=value_bytes, timeout_s=3600))

    def alternate(self, variants: Mapping[str, Callable[[], Json]], *, rounds: int | None = None) -> Rounds:
        """Run each variant once per round. The order rotates, so that no variant always runs first."""
        names, rounds = list(variants), rounds or self.settings.rounds
        results: Rounds = {name: [] for name in names}
        for index in range(rounds):
            for name in names:
                self.show_progress(f"round {index + 1} of {rounds}: {name}")
                results[name].append(variants[name]())
            names.append(names.pop(0))
        return results

    def compare(
        self, generators: Mapping[str, LoadGenerator], workload: Workload, *, rounds: int | None = None
    ) -> Rounds:
        """Run the same workload on each generator in alternating rounds."""
        variants = {name: partial(generator.run, workload) for name, generator in generators.items()}
        return self.alternate(variants, rounds=rounds)


@dataclass(frozen=True, slots=True)
class Row:
    """A row of a result table, with an optional performance target."""

    label: str
    value: str
    target: str = ""
    meets_target: bool = True


@dataclass(frozen=True, slots=True)
class Benchmark:
    """One measurement.

    Attributes:
        measure: Runs the benchmark and returns its raw data.
        summarize: Converts the raw data to table rows.
        requires: Programs and Python packages that must be installed.
    """

    measure: Callable[[Harness], Json]
    summarize: Callable[[Json], Iterable[Row]]
    requires: tuple[str, ...] = ()

    def find_missing(self) -> list[str]:
        """Return the requirements that are not installed."""
        return [name for name in self.requires if find_version(name) is None]


@dataclass(frozen=True, slots=True)
class Suite:
    """A group of benchmarks, keyed by the names of their result files."""

    name: str
    description: str
    benchmarks: Mapping[str, Benchmark]


def find_version(name: str) -> str | None:
    """Return the version of a program or Python package, or None if it is not installed."""
    if name == "zookeeper":
        return ZooKeeper.find_version()
    if name in {"etcd", "h2load", "java"}:
        if shutil.which(name) is None:
            return None
        version = re.search(r"\d+(\.\d+)+", subprocess.check_output([name, "--version"], text=True, timeout=60))
        return version[0] if version else "unknown"
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return None


def compare_samples(
    label: str,
    samples: Sequence[float],
    baseline: Sequence[float],
    unit: str,
    *,
    at_least: float | None = None,
    at_most: float | None = None,
) -> Row:
    """Return a row with two medians, their ratio, and the range of the ratios in single rounds.

    Args:
        label: Description of the measurement.
        samples: One value per round.
        baseline: The values to compare with, from the same rounds.
        unit: Suffix for the values.
        at_least: Target for the ratio, if higher is better.
        at_most: Target for the ratio, if lower is better.
    """
    medians = median(samples), median(baseline)
    ratio = medians[0] / medians[1] if medians[1] else math.nan
    text = (
        " vs ".join(f"{value:,.{2 if value < 10 else 1 if value < 100 else 0}f}{unit}" for value in medians)
        + f": {ratio:.2f}×"
    )
    ratios = [sample / base for sample, base in zip(samples, baseline, strict=True) if base]
    if len(ratios) > 1:
        text += f" ({min(ratios):.2f}–{max(ratios):.2f})"
    if at_least is not None:
        return Row(label, text, f"≥ {at_least:g}×", ratio >= at_least)
    if at_most is not None:
        return Row(label, text, f"≤ {at_most:g}×", ratio <= at_most)
    return Row(label, text)


def compare_rates(label: str, rounds: list[Json], baseline: list[Json], *, at_least: float | None) -> Row:
    """Return a row that compares the throughput of two variants."""
    rates, base_rates = ([result["per_second"] for result in results] for results in (rounds, baseline))
    return compare_samples(label, rates, base_rates, "/s", at_least=at_least)


def compare_put_p99(activity: str, data: Json) -> Row:
    """Return a row that compares put latency during and before a background activity."""
    label = f"Put p99 during vs before {activity}"
    return compare_samples(label, [data["during_p99_ms"]], [data["before_p99_ms"]], " ms", at_most=3)
