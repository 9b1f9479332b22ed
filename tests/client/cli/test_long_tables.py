"""A row of a table takes little work, even if it must be wrapped or has wide characters."""

import sys

import pytest
from kvcli.output.tables import print_table
from rich.cells import cell_len

from tests.counting import count_lines


@pytest.mark.parametrize("value", ["x" * 70, "some words " * 6 + "end", "日本語" * 12, "é"])
def test_row_on_a_terminal_takes_little_work(capsys, monkeypatch, value):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "60")
    monkeypatch.setenv("TERM", "dumb")
    rows = [(f"key{number}", value, "1", "2", "3") for number in range(20)]
    print_table("abcde", rows)  # imports rich
    capsys.readouterr()
    with count_lines() as work:
        print_table("abcde", rows)

    lines = capsys.readouterr().out.splitlines()
    (width,) = set(map(cell_len, lines))
    assert width <= 60
    assert "".join(line.split("│")[2] for line in lines[3:-1]).replace(" ", "") == value.replace(" ", "") * len(rows)
    assert work.lines < 3500 * len(rows)
