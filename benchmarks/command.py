"""The command line that takes a set of figures, keeps their raw results, and writes their section of the page."""

import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

import click
from kvclient import KvError
from rich.table import Table

from benchmarks import page
from benchmarks.errors import BenchmarkError
from benchmarks.figures import Bench, Figure, Line
from benchmarks.results import RESULTS, Results, circumstances
from benchmarks.sizes import FULL, QUICK
from benchmarks.steps import Steps, wide_console
from kvstore.devcluster.cluster import ClusterError

__all__ = ["take"]


def take(figures: Mapping[str, Figure], *, file: str, section: str) -> click.Command:
    """``file`` names the raw results, without its ending; ``section`` is what is written of the page."""

    @click.command()
    @click.option("--only", multiple=True, type=click.Choice(list(figures)), help="Just this figure; may be repeated.")
    @click.option(
        "--quick", is_flag=True, help="A first look at small sizes: nothing to quote, the page stays as it is."
    )
    @click.option(
        "--scratch",
        type=click.Path(file_okay=False, exists=True, path_type=Path),
        help="Where the nodes' disks are; the system's temporary directory by default.",
    )
    @click.option("--render", is_flag=True, help="Measure nothing: write the page from the stored results.")
    def main(only: tuple[str, ...], quick: bool, scratch: Path | None, render: bool) -> None:
        """Measure this store, print a table, keep the raw results, and write the page.

        With --only, the figures that are not measured are kept from the last run.
        """
        console = wide_console()
        path = RESULTS / f"{file}{'-quick' if quick else ''}.json"
        failed = False
        if render:
            if not path.exists():
                raise click.ClickException(f"there are no results in {path.name} yet")
            results = Results.read(path)
        else:
            results = Results(path, circumstances(QUICK if quick else FULL), merge=True)
            names = [name for name in figures if not only or name in only]
            failed = _measure({name: figures[name] for name in names}, results, quick=quick, scratch=scratch)
        lines = _lines(figures, results)
        console.print(_table(lines))
        if not quick and results.figures:
            page.write_section(section, _section(lines, results, path.name))
        sys.exit(failed)

    return main


def _measure(figures: Mapping[str, Figure], results: Results, *, quick: bool, scratch: Path | None) -> bool:
    """Whether anything failed; the rest is measured all the same."""
    console, failed = wide_console(), False
    with (
        tempfile.TemporaryDirectory(prefix="kv-bench-", dir=scratch) as directory,
        Steps(console, total=len(figures)) as steps,
    ):
        for name, figure in figures.items():
            bench = Bench(sizes=QUICK if quick else FULL, scratch=Path(directory) / name, steps=steps)
            bench.scratch.mkdir()
            steps.figure(figure.title)
            if missing := figure.missing():
                console.print(f"{name}: not measured, {missing} is not installed", style="yellow")
                continue
            try:
                results.add(name, figure.measure(bench))
            except (BenchmarkError, ClusterError, KvError) as error:
                console.print(f"{name}: not measured: {error}", style="red", markup=False)
                failed = True
    return failed


def _lines(figures: Mapping[str, Figure], results: Results) -> list[Line]:
    return [
        line
        for name, figure in figures.items()
        if (data := results.data(name)) is not None
        for line in figure.lines(data)
    ]


def _section(lines: list[Line], results: Results, file: str) -> str:
    """What the page says of these results."""
    rows = [(line.what, line.value, _goal(line)) for line in lines]
    table = page.markdown_table(("what", "measured", "goal"), rows)
    raw = f"The raw results are in `benchmarks/results/{file}`."
    return f"{page.around_text(results.around, results.when())}\n\n{table}\n\n{raw}"


def _goal(line: Line) -> str:
    return line.goal if line.met is None else f"{line.goal}: {'met' if line.met else '**not met**'}"


def _table(lines: list[Line]) -> Table:
    table = Table("what", "measured", "goal", title="kvstore")
    for line in lines:
        style = {True: "green", False: "red", None: None}[line.met]
        table.add_row(line.what, line.value, _goal(line).replace("**", ""), style=style)
    return table
