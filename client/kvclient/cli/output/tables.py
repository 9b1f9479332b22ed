"""Prints the tables of `kv-client`.

Importing rich takes a third of the time of a command such as `status`. So a table of ASCII text that needs no wrapping
is drawn here, and rich lays out the other tables. Both look the same.
"""

import os
import shutil
import sys
from collections.abc import Iterable, Sequence
from typing import Final

import click

from kvclient.cli.common import escape_unprintable, show_outer_spaces

_PIPE_WIDTH: Final = 10_000  # in characters; wide enough that piped tables are not wrapped


def print_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a table on stdout, without interpreting rich markup or control characters in the cells."""
    cells = [[show_outer_spaces(escape_unprintable(cell)) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(columns, *cells, strict=True)]
    is_terminal = sys.stdout is not None and sys.stdout.isatty()
    width_max = shutil.get_terminal_size().columns if is_terminal else _PIPE_WIDTH
    fits = len(_border("┏━┳┓", widths)) <= width_max
    can_draw_boxes = (getattr(sys.stdout, "encoding", None) or "").lower().startswith("utf")
    if fits and can_draw_boxes and all(cell.isascii() for row in cells for cell in row):
        _draw(columns, cells, widths)
    else:
        _print_with_rich(columns, cells)


def _draw(columns: Sequence[str], rows: Sequence[Sequence[str]], widths: Sequence[int]) -> None:
    headings = _pad(columns, widths)
    if os.environ.get("TERM") != "dumb":
        headings = [click.style(heading, bold=True) for heading in headings]  # `echo` removes the style in a pipe
    lines = [
        _border("┏━┳┓", widths),
        f"┃ {' ┃ '.join(headings)} ┃",
        _border("┡━╇┩", widths),
        *(f"│ {' │ '.join(_pad(row, widths))} │" for row in rows),
        _border("└─┴┘", widths),
    ]
    click.echo("\n".join(lines))


def _pad(cells: Sequence[str], widths: Sequence[int]) -> list[str]:
    return [cell.ljust(width) for cell, width in zip(cells, widths, strict=True)]


def _border(characters: str, widths: Sequence[int]) -> str:
    left, line, crossing, right = tuple(characters)
    return left + crossing.join(line * (width + 2) for width in widths) + right


def _print_with_rich(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    from rich.console import Console  # noqa: PLC0415
    from rich.table import Table  # noqa: PLC0415
    from rich.text import Text  # noqa: PLC0415

    table = Table()
    for column in columns:
        table.add_column(column, overflow="fold")
    for row in rows:
        table.add_row(*map(Text, row))
    console = Console(file=sys.stdout)
    if not console.is_terminal:
        console.width = _PIPE_WIDTH
    console.print(table)
