"""Tables look the same whether or not rich lays them out."""

import pytest
from kvcli.output.tables import print_table
from rich.console import Console
from rich.table import Table
from rich.text import Text


@pytest.mark.parametrize("rows", [[], [["", "1"]], [["[b]a  long[/b] name", "-"], ["x", "12345678"]], [["日本", "é"]]])
def test_table_is_the_one_that_rich_prints(capsys, rows):
    print_table(["in use", "id"], rows)
    printed = capsys.readouterr().out
    table = Table("in use", "id")
    for row in rows:
        table.add_row(*map(Text, row))
    Console(width=1000, force_terminal=False).print(table)
    assert printed == capsys.readouterr().out
