"""The benchmark command line: one subcommand per suite, and `render`."""

import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import click
from kvclient import KvError
from rich.console import Console
from rich.markdown import Markdown

from benchmarks import BenchmarkError, report
from benchmarks.harness import Harness, SharedClusters, Suite
from benchmarks.settings import FULL, QUICK
from benchmarks.suites import SUITES
from kvstore.devcluster.base import ClusterError


@click.group(invoke_without_command=True)
@click.pass_context
def main(context: click.Context) -> None:
    """Benchmark kvstore. Each run updates benchmarks/results/ and docs/performance.md, unless --quick is given."""
    if context.invoked_subcommand is None:
        click.echo(context.get_help())


@main.command()
def render() -> None:
    """Regenerate docs/performance.md and its charts from the saved results."""
    report.update_docs()


def _add_suite_command(suite: Suite) -> None:
    @main.command(suite.name, help=suite.description)
    @click.option(
        "--only", multiple=True, type=click.Choice(list(suite.benchmarks)), help="Run only this benchmark. Repeatable."
    )
    @click.option("--quick", is_flag=True, help="Use small sizes and do not save the results.")
    @click.option("--rounds", type=click.IntRange(min=1), help=f"Rounds per workload.  [default: {FULL.rounds}]")
    @click.option(
        "--scratch",
        type=click.Path(file_okay=False, exists=True, path_type=Path),
        help="Parent of the nodes' data directories.  [default: the system's temporary directory]",
    )
    @click.option(
        "--etcd", metavar="PATH", default=FULL.etcd, show_default=True, help="The etcd program to compare with."
    )
    def run_suite(only: tuple[str, ...], quick: bool, rounds: int | None, scratch: Path | None, etcd: str) -> None:
        console = Console(width=None if sys.stdout.isatty() else 180, markup=False)
        settings = QUICK if quick else FULL
        settings = replace(settings, rounds=rounds or settings.rounds, etcd=etcd)
        names, results = [name for name in suite.benchmarks if name in only or not only], {}
        # `shared` keeps clusters running, so that a benchmark can reuse the data of the previous one.
        with tempfile.TemporaryDirectory(prefix="kv-bench-", dir=scratch) as directory, SharedClusters() as shared:
            for name in names:
                benchmark, start = suite.benchmarks[name], time.monotonic()
                if missing := benchmark.missing_requirements(settings):
                    console.print(f"skipping {name}: install {', '.join(missing)}", style="yellow")
                    continue
                try:
                    with (
                        console.status(name) as status,
                        Harness(settings, Path(directory), shared, show_progress=status.update) as harness,
                    ):
                        data = benchmark.measure(harness)
                except (BenchmarkError, ClusterError, KvError) as error:
                    console.print(f"{name} failed: {error}", style="red")
                    shared.close()  # The next benchmark starts new clusters.
                    continue
                results[name] = {**report.describe_run(settings, benchmark.requires), "data": data}
                if not quick:
                    report.save_result(name, results[name])
                values = "; ".join(row.value for row in benchmark.summarize(data))
                console.print(f"{name} ({time.monotonic() - start:.0f} s): {values}")
        if results:
            console.print(Markdown(report.format_table(suite, results)))
            if not quick:
                report.update_docs()
        sys.exit(len(results) < len(names))


for _suite in SUITES:
    _add_suite_command(_suite)

if __name__ == "__main__":
    main()
