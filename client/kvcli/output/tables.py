"""Prints the tables of `kv-client`.

The tables look like rich's, but are drawn here. Importing rich takes a third of the time of a command such as `status`,
and its own tables take half a millisecond for each row. rich only measures non-ASCII text, and wraps long cells.
"""

import os
import shutil
import sys
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import zip_longest
from typing import TYPE_CHECKING, Final, NamedTuple

import click

from kvcli.common import escape_unprintable, show_outer_spaces

if TYPE_CHECKING:
    from rich.console import Console

_PIPE_WIDTH: Final = 10_000  # in characters; wide enough that piped tables are not wrapped
_COLUMN_WIDTH_MIN: Final = 2  # the width of the widest character


class _Box(NamedTuple):
    """The characters of a table's frame. A border has a left end, a line, a crossing and a right end."""

    top: str
    beside_headings: str
    below_headings: str
    beside_cells: str
    bottom: str


_UNICODE_BOX: Final = _Box("┏━┳┓", "┃", "┡━╇┩", "│", "└─┴┘")
_ASCII_BOX: Final = _Box("+--+", "|", "|-+|", "|", "+--+")


def print_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a table on stdout, without interpreting control characters in the cells."""
    cells = [[show_outer_spaces(escape_unprintable(cell)) for cell in row] for row in rows]
    widths = _fit([max(map(_width, column)) for column in zip(columns, *cells, strict=True)])
    can_draw_boxes = (getattr(sys.stdout, "encoding", None) or "").lower().startswith("utf")
    box = _UNICODE_BOX if can_draw_boxes else _ASCII_BOX

    lines = [_border(box.top, widths)]
    for headings in _lay_out(columns, widths):
        # `echo` removes the style in a pipe.
        styled = headings if os.environ.get("TERM") == "dumb" else [click.style(each, bold=True) for each in headings]
        lines.append(_join(box.beside_headings, styled))
    lines.append(_border(box.below_headings, widths))
    lines += (_join(box.beside_cells, line) for row in cells for line in _lay_out(row, widths))
    lines.append(_border(box.bottom, widths))
    click.echo("\n".join(lines), file=sys.stdout)  # without `file`, click would write UTF-8 to an ASCII stream


def _fit(widths: Sequence[int]) -> list[int]:
    """Narrow the widest columns until the table fits the terminal."""
    is_terminal = sys.stdout is not None and sys.stdout.isatty()
    table_width = shutil.get_terminal_size().columns if is_terminal else _PIPE_WIDTH
    available = table_width - len(_border(_ASCII_BOX.top, [0] * len(widths)))

    def narrowed(width_max: int) -> list[int]:
        return [min(width, width_max) for width in widths]

    too_wide = bisect_right(range(table_width), available, key=lambda width_max: sum(narrowed(width_max)))
    return narrowed(max(_COLUMN_WIDTH_MIN, too_wide - 1))


def _lay_out(row: Sequence[str], widths: Sequence[int]) -> Iterator[list[str]]:
    """Yield each line of a row, as cells that are padded to `widths`."""
    for line in zip_longest(*map(_wrap, row, widths), fillvalue=""):
        yield [cell + " " * (width - _width(cell)) for cell, width in zip(line, widths, strict=True)]


def _wrap(cell: str, width: int) -> list[str]:
    if _width(cell) <= width:
        return [cell]
    if cell.isascii() and " " not in cell:  # as most keys are
        return [cell[start : start + width] for start in range(0, len(cell), width)]
    from rich.text import Text  # noqa: PLC0415

    return [line.plain for line in Text(cell).wrap(_console(), width, overflow="fold")]


@cache
def _console() -> "Console":
    from rich.console import Console  # noqa: PLC0415

    return Console()


def _width(text: str) -> int:
    """Return the number of a terminal's columns that `text` takes."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len  # noqa: PLC0415

    return cell_len(text)


def _join(side: str, cells: Sequence[str]) -> str:
    return f"{side} {f' {side} '.join(cells)} {side}"


def _border(characters: str, widths: Sequence[int]) -> str:
    left, line, crossing, right = tuple(characters)
    return left + crossing.join(line * (width + 2) for width in widths) + right
