"""Options, output helpers and the worker pool shared by the `kv-sim` subcommands."""

import json
import multiprocessing
import os
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ProcessPoolExecutor
from importlib import metadata
from itertools import islice
from typing import Final, TypeVar

import click
from rich.console import Console

from kvsim import FaultKind
from kvstore.system.options import ListOption

EXIT_FAILURE: Final = 1
NODES_MAX: Final = 9
# The name of each kind of fault on the command line.
FAULT_NAMES: Final = {kind: kind.value.replace(" ", "-") for kind in FaultKind}
_QUEUED_JOBS_PER_PROCESS: Final = 8

Job = TypeVar("Job")
Result = TypeVar("Result")
Command = TypeVar("Command", bound=Callable[..., None])

jobs_option = click.option(
    "--jobs",
    type=click.IntRange(min=1),
    callback=lambda _context, _parameter, jobs: jobs or os.cpu_count() or 1,
    help="Number of worker processes. Defaults to the number of CPUs.",
)
output_option = click.option(
    "-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True, help="Output format."
)


def faults_option(default: str) -> Callable[[Command], Command]:
    """Return the `--faults` option, whose value is a tuple of `FaultKind`."""
    return click.option(
        "--faults",
        cls=ListOption,
        default=default,
        show_default=True,
        callback=_parse_faults,
        metavar="LIST",
        help=f"Faults to inject: none, all, or a comma-separated list of {', '.join(FAULT_NAMES.values())}.",
    )


def _parse_faults(_context: click.Context, _parameter: click.Parameter, text: str) -> tuple[FaultKind, ...]:
    if text == "none":
        return ()
    if text == "all":
        return tuple(FaultKind)

    names = [name.strip() for name in text.split(",")]
    for name in names:
        if name not in FAULT_NAMES.values():
            raise click.BadParameter(f"unknown fault {name!r}; choose from {', '.join(FAULT_NAMES.values())}")
    return tuple(kind for kind, name in FAULT_NAMES.items() if name in names)


def format_faults(faults: tuple[FaultKind, ...]) -> str:
    """Return the `--faults` value that selects `faults`."""
    if not faults:
        return "none"
    if faults == tuple(FaultKind):
        return "all"
    return ",".join(FAULT_NAMES[kind] for kind in faults)


def make_console() -> Console:
    """Return a console for standard output. Redirected output has a fixed width so that it is reproducible."""
    console = Console(highlight=False, soft_wrap=True)
    return console if console.is_terminal else Console(highlight=False, soft_wrap=True, width=120)


def print_json(fields: dict[str, object]) -> None:
    """Print `fields` as JSON. Include the package version, because a seed reproduces a run only in that version."""
    document = {"version": metadata.version("paxos-kvstore"), **fields}
    click.echo(json.dumps(document, ensure_ascii=False, indent=2))


def parallel_map(
    function: Callable[[Job], Result], jobs: Iterator[Job], *, processes: int
) -> Generator[Result, None, None]:
    """Apply `function` to `jobs` in worker processes. Closing the generator cancels the remaining jobs.

    Yields:
        The results in the order of `jobs`. The caller therefore finds the same first failure, no matter how many
        processes are used.
    """
    if processes == 1:
        yield from map(function, jobs)
        return
    with ProcessPoolExecutor(processes, mp_context=multiprocessing.get_context("spawn")) as pool:
        futures = [pool.submit(function, job) for job in islice(jobs, processes * _QUEUED_JOBS_PER_PROCESS)]
        try:
            while futures:
                result = futures.pop(0).result()
                futures += [pool.submit(function, job) for job in islice(jobs, 1)]  # the next job, if there is one
                yield result
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
