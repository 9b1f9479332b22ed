"""The benchmark command line: one subcommand per suite, and `render`."""

import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import click
from kvclient import KvError
from rich.console import Console
from rich.markdown import Markdown

from benchmarks import BenchmarkError, Json, report
from benchmarks.harness import FULL, QUICK, Benchmark, Harness, Settings, Suite
from benchmarks.suites import SUITES
from kvstore.devcluster.state import ClusterError


@click.group(invoke_without_command=True)
@click.pass_context
def main(context: click.Context) -> None:
    """Benchmark kvstore. Runs update benchmarks/results/ and docs/performance.md, unless --quick is given."""
    if context.invoked_subcommand is None:
        click.echo(context.get_help())


@main.command()
def render() -> None:
    """Regenerate the page and charts from the saved results."""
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
    def run_suite(only: tuple[str, ...], quick: bool, rounds: int | None, scratch: Path | None) -> None:
        console = Console(width=None if sys.stdout.isatty() else 180, markup=False)
        settings = QUICK if quick else FULL
        settings = replace(settings, rounds=rounds or settings.rounds)
        results, failed = {}, False
        for name in only or suite.benchmarks:
            benchmark = suite.benchmarks[name]
            if missing := benchmark.find_missing():
                console.print(f"skipping {name}: install {', '.join(missing)}", style="yellow")
                continue
            console.print(f"running {name}")
            try:
                results[name] = _run(benchmark, settings, scratch, console)
            except (BenchmarkError, ClusterError, KvError) as error:
                console.print(f"{name} failed: {error}", style="red")
                failed = True
                continue
            if not quick:
                report.save_result(name, results[name])
        if results:
            console.print(Markdown(report.format_table(suite, results)))
            if not quick:
                report.update_docs()
        sys.exit(failed or not results)


def _run(benchmark: Benchmark, settings: Settings, scratch: Path | None, console: Console) -> Json:
    with (
        tempfile.TemporaryDirectory(prefix="kv-bench-", dir=scratch) as directory,
        console.status("starting") as status,
        Harness(settings, Path(directory), show_progress=status.update) as harness,
    ):
        return {**report.describe_run(settings, benchmark.requires), "data": benchmark.measure(harness)}


for _suite in SUITES:
    _add_suite_command(_suite)

if __name__ == "__main__":
    main()
