"""The benchmark command line: one subcommand per suite, and `render`."""

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path

import click
from kvclient import KvError
from rich.console import Console
from rich.markdown import Markdown

from benchmarks import BenchmarkError, Json, report
from benchmarks.harness import Benchmark, Harness, SharedClusters, Suite
from benchmarks.settings import FULL, QUICK, Settings
from benchmarks.suites import SUITES
from kvstore.testing.devcluster.base import ClusterError


@click.group(invoke_without_command=True)
@click.pass_context
def main(context: click.Context) -> None:
    """Benchmark kvstore. A run without --quick saves its results, and updates the tables and charts."""
    if context.invoked_subcommand is None:
        click.echo(context.get_help())


@main.command()
def render() -> None:
    """Regenerate the tables and charts from the saved results."""
    report.update_docs()


def _select(suite: Suite, patterns: tuple[str, ...]) -> list[str]:
    """Return the names of the benchmarks that match a pattern, in the suite's order."""
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in suite.benchmarks):
            raise click.BadParameter(f"{pattern!r} matches none of {', '.join(suite.benchmarks)}", param_hint="--only")
    return [name for name in suite.benchmarks if any(fnmatchcase(name, pattern) for pattern in patterns)]


def _check_same_python(baseline: str) -> None:
    """Refuse a baseline in an environment with another Python: two builds of one version can differ by a sixth."""
    if (python := Path(baseline).with_name("python")).exists():
        version = subprocess.check_output([python.absolute(), "-c", "import sys; print(sys.version)"], text=True)
        if version.strip() != sys.version:
            raise click.UsageError(
                f"the baseline runs on Python {version.strip()}, and this build on {sys.version}; "
                "run `make clean setup PYTHON=...` with the same one in both clones"
            )


def _run(
    benchmark: Benchmark,
    settings: Settings,
    scratch: Path,
    shared: SharedClusters,
    show_progress: Callable[[str], None],
) -> Json:
    """Run a benchmark, on the baseline too if there is one, and return the contents of its result file."""
    if not benchmark.takes_baseline:
        settings = replace(settings, baseline="")
    result = report.describe_run(settings, benchmark.requires)
    with Harness(settings, scratch, shared, show_progress=show_progress) as harness:
        result["data"] = benchmark.measure(harness)
    has_run_baseline = "etcd" in benchmark.requires  # there as a third store
    if settings.baseline and not has_run_baseline:
        with Harness(settings, scratch, shared, show_progress=show_progress, is_baseline=True) as harness:
            result["baseline_data"] = benchmark.measure(harness)
    return result


def _add_suite_command(suite: Suite) -> None:
    @main.command(suite.name, help=suite.description)
    @click.option(
        "--only",
        multiple=True,
        default=["*"],
        metavar="PATTERN",
        help="Run only the benchmarks that match this name or shell pattern. Repeatable. "
        f"The names: {', '.join(suite.benchmarks)}.",
    )
    @click.option("--quick", is_flag=True, help="Use small sizes and do not save the results.")
    @click.option("--rounds", type=click.IntRange(min=1), help=f"Rounds per workload.  [default: {FULL.rounds}]")
    @click.option(
        "--gigabytes",
        type=click.FloatRange(min=0.001),
        help=f"Size of the store in the suite `size`.  [default: {FULL.store_gigabytes:g}]",
    )
    @click.option(
        "--scratch",
        type=click.Path(file_okay=False, exists=True, path_type=Path),
        help="Parent of the nodes' data directories.  [default: the system's temporary directory]",
    )
    @click.option(
        "--etcd", metavar="PATH", default=FULL.etcd, show_default=True, help="The etcd program to compare with."
    )
    @click.option(
        "--baseline",
        type=click.Path(exists=True, dir_okay=False, executable=True),
        help="Also measure this kv-server, which is installed in a clone at another commit.",
    )
    def run_suite(
        *,
        only: tuple[str, ...],
        quick: bool,
        rounds: int | None,
        gigabytes: float | None,
        scratch: Path | None,
        etcd: str,
        baseline: str | None,
    ) -> None:
        console = Console(width=None if sys.stdout.isatty() else 180, markup=False)
        settings = QUICK if quick else FULL
        settings = replace(settings, rounds=rounds or settings.rounds, etcd=etcd, baseline=baseline or "")
        settings = replace(settings, store_gigabytes=gigabytes or settings.store_gigabytes)
        names, results = _select(suite, only), {}
        if baseline and not any(suite.benchmarks[name].takes_baseline for name in names):
            raise click.UsageError(f"--baseline has no effect on {', '.join(names)}; run that in the baseline's clone")
        if baseline:
            _check_same_python(baseline)
        # `shared` keeps clusters running, so that a benchmark can reuse the data of the previous one.
        with tempfile.TemporaryDirectory(prefix="kv-bench-", dir=scratch) as directory, SharedClusters() as shared:
            for name in names:
                benchmark, start = suite.benchmarks[name], time.monotonic()
                if missing := benchmark.missing_requirements(settings):
                    console.print(f"skipping {name}: install {', '.join(missing)}", style="yellow")
                    continue
                if baseline and not benchmark.takes_baseline:
                    console.print(f"{name} imports what it measures; run it in the baseline's clone to compare")
                try:
                    with console.status(name) as status:
                        results[name] = _run(benchmark, settings, Path(directory), shared, status.update)
                except (BenchmarkError, ClusterError, KvError) as error:
                    console.print(f"{name} failed: {error}", style="red")
                    shared.close()  # The next benchmark starts new clusters.
                    continue
                if not quick:
                    report.save_result(name, results[name])
                values = "; ".join(row.value for row in benchmark.summarize(results[name]["data"]))
                console.print(f"{name} ({time.monotonic() - start:.0f} s): {values}")
        if results:
            console.print(Markdown(report.format_table(suite, results)))
            if suite.groups:
                console.print(Markdown(report.format_means(suite, results)))
            if not quick:
                report.update_docs()
        sys.exit(len(results) < len(names))


for _suite in SUITES:
    _add_suite_command(_suite)

if __name__ == "__main__":
    main()
