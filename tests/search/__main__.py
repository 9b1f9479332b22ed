"""The command line of the search."""

import json
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from math import inf

import click
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

from playground.lessons import SOLUTIONS_PATH
from playground.rules import Rule
from tests.search.challenges import solve
from tests.search.explorer import Explorer, Result
from tests.search.mutants import OUT_OF_REACH, safety_mutants, search_with
from tests.search.scopes import COMPLETE_SCOPES, SCOPES, Scope


@click.group()
def main() -> None:
    """Try every order of events on three or four Paxos nodes, and check agreement and linearizable reads."""


@main.command("list")
def list_scopes() -> None:
    """List the scopes."""
    for scope in SCOPES.values():
        click.echo(f"{scope.name:18}{scope.description}{'' if scope in COMPLETE_SCOPES else ' Needs --seconds.'}")


@main.command()
@click.argument("names", nargs=-1, type=click.Choice(list(SCOPES)), metavar="[SCOPE]...")
@click.option("--seconds", type=click.FloatRange(0, min_open=True), help="Processor time after which a scope stops.")
def run(names: tuple[str, ...], seconds: float | None) -> None:
    """Search the given scopes, or else all that finish.

    If an invariant fails, print a shortest run that shows it and exit with status 1.
    """
    for scope in [SCOPES[name] for name in names] or COMPLETE_SCOPES:
        result = _search_with_progress_bar(scope, seconds)
        if result.counterexample:
            click.echo(result.counterexample)
            sys.exit(1)
        outcome = "complete" if result.is_complete else f"stopped; no run of under {result.length} steps fails"
        click.echo(f"{scope.name}: {outcome} ({_counts(result)}, {result.cpu_s:.1f} s)")


@main.command()
@click.argument("words", nargs=-1)
@click.option("--jobs", type=click.IntRange(1), help="Number of processes.  [default: one per processor]")
@click.option("--verbose", is_flag=True, help="Print each counterexample.")
def mutants(words: tuple[str, ...], *, jobs: int | None, verbose: bool) -> None:
    """Count the core's safety mutants that the scopes which finish catch.

    WORDS select the mutants whose description contains one of them. A survivor takes as long as all those scopes.
    """
    selected = [description for description in safety_mutants() if any(each in description for each in words or [""])]
    if not selected:
        raise click.UsageError(f"no safety mutant of the core matches {' or '.join(words)}")
    caught = 0
    with ProcessPoolExecutor(jobs) as pool, _progress_bar() as progress:
        outcomes = zip(selected, pool.map(partial(_try_mutant, verbose=verbose), selected), strict=True)
        for description, (is_caught, text) in progress.track(outcomes, len(selected), description="mutants"):
            caught += is_caught
            print(f"{'caught  ' if is_caught else 'survives'}  {description}: {text}", flush=True)
    click.echo(f"{caught} of {len(selected)} caught")


@main.command()
def challenges() -> None:
    """Find a shortest solution of each challenge in the playground, and store them for its "Show me" button."""
    solutions = {}
    for rule in Rule:
        solutions[rule] = solve(rule)
        click.echo(f"{rule}: {' '.join(solutions[rule])}")
    SOLUTIONS_PATH.write_text(json.dumps(solutions, indent=2) + "\n")


def _try_mutant(description: str, *, verbose: bool) -> tuple[bool, str]:
    """Return whether the search catches the mutant, and how."""
    if description in OUT_OF_REACH:
        return False, "not searched, as it needs other members"
    found = search_with(safety_mutants()[description], COMPLETE_SCOPES)
    if found is None:
        return False, "no scope fails"
    summary = f"{found.violation.invariant} in {found.scope.name}, {len(found.steps)} steps"
    return True, str(found) if verbose else summary


def _search_with_progress_bar(scope: Scope, seconds: float | None) -> Result:
    with _progress_bar() as progress:
        task = progress.add_task(scope.name, total=seconds)

        def show(result: Result) -> None:
            text = f"{scope.name}: {result.length} steps, {_counts(result)}"
            progress.update(task, completed=result.cpu_s, description=text)

        return Explorer(scope).run(cpu_s_max=seconds or inf, on_progress=show)


def _progress_bar() -> Progress:
    console = Console()
    columns = TextColumn("{task.description}"), BarColumn(), TimeElapsedColumn()
    return Progress(*columns, console=console, transient=True, disable=not console.is_terminal)


def _counts(result: Result) -> str:
    return f"{result.states:,} states, {result.node_states:,} node states"


if __name__ == "__main__":
    main(prog_name="python -m tests.search")
