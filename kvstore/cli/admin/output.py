"""How the commands of `kv-admin` print warnings, tables and progress."""

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

import click
from rich.console import Console
from rich.markup import escape
from rich.progress import Progress
from rich.table import Column, Table

from kvstore.admin import object_store

_PROGRESS_LINE_INTERVAL_S: Final = 5.0

_PIPE_WIDTH: Final = 10_000
_console: Final = Console(highlight=False, emoji=False, soft_wrap=True)
_errors: Final = Console(stderr=True, highlight=False, emoji=False)


def warn(text: str) -> None:
    """Print a warning to standard error."""
    click.echo(f"warning: {text}", err=True)


class _WarningHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        warn(record.getMessage())


@contextlib.contextmanager
def showing_warnings(logger: logging.Logger) -> Iterator[None]:
    """Print a library's warnings like this command's own warnings."""
    handler = _WarningHandler(logging.WARNING)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


def print_rows(columns: Iterable[str], rows: Iterable[Sequence[str]], output: str) -> None:
    """Print rows as a table, or separated by tabs if `output` is "plain"."""
    if output == "plain":
        for row in rows:
            click.echo("\t".join(row))
        return
    # A cell may hold a name that the user must copy, so wrap it instead of cutting it off, and only on a terminal.
    table = Table(*(Column(escape(column), overflow="fold") for column in columns), box=None)
    for row in rows:
        table.add_row(*map(escape, row))
    console = _console if _console.is_terminal else Console(highlight=False, emoji=False, width=_PIPE_WIDTH)
    console.print(table)


def progress_bar() -> Progress:
    """Return a progress bar. It is disabled outside a terminal, where it would print an empty line."""
    return Progress(console=_errors, transient=True, disable=not _errors.is_terminal)


def _print_to_stderr(line: str) -> None:
    click.echo(line, err=True)


@contextlib.contextmanager
def activities(print_line: Callable[[str], None] = _print_to_stderr) -> Iterator[object_store.Progress]:
    """Yield a function that shows the progress of successive activities, such as a download and a replay.

    A terminal gets a progress bar. Elsewhere, `print_line` is called every few seconds.
    """
    with progress_bar() as bar:
        task = bar.add_task("starting", total=None)
        next_line_at = time.monotonic() + _PROGRESS_LINE_INTERVAL_S

        def show(activity: str, done: int, total: int | None) -> None:
            nonlocal next_line_at
            if not bar.disable:
                if bar.tasks[0].description != activity:
                    # Reset the bar, so that the estimate of the remaining time does not use the previous activity's
                    # speed.
                    bar.reset(task, description=activity)
                bar.update(task, completed=done, total=total)
            elif time.monotonic() >= next_line_at:
                next_line_at = time.monotonic() + _PROGRESS_LINE_INTERVAL_S
                print_line(f"{activity}: {done / total:.0%}" if total else f"{activity}: {done:,}")

        yield show


def reading(backup: Path, progress: object_store.Progress) -> Callable[[int], None]:
    """Return a callback that adds up the sizes of the chunks read from `backup`, and passes the sum to `progress`."""
    done_bytes = 0
    total_bytes = backup.stat().st_size if backup.exists() else None

    def advance(size_bytes: int) -> None:
        nonlocal done_bytes
        done_bytes += size_bytes
        progress("reading the backup", done_bytes, total_bytes)

    return advance
