"""A report of damage counts only if it repeats while the database can be read."""

import errno
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.state.errors import PageCorrupt
from kvstore.system.read_errors import ReadFailed, check_readable, rule_out_read_errors


@pytest.fixture
def database(tmp_path: Path) -> Path:
    with closing(sqlite3.connect(tmp_path / "test.db")) as connection:
        connection.execute("CREATE TABLE t (x)")
    return tmp_path / "test.db"


def test_damage_that_does_not_repeat_is_ignored(database: Path) -> None:
    assert rule_out_read_errors(Mock(side_effect=[PageCorrupt("page 2"), "intact"]), database) == "intact"


def test_damage_that_repeats_is_confirmed(database: Path) -> None:
    with pytest.raises(PageCorrupt) as report:
        rule_out_read_errors(Mock(side_effect=PageCorrupt("page 2")), database)
    assert not report.value.may_be_read_error


def test_unreadable_file_is_not_damaged(database: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pread", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    with pytest.raises(ReadFailed):
        rule_out_read_errors(Mock(side_effect=PageCorrupt("page 2")), database)


@pytest.mark.slow
def test_reading_keeps_the_locks_of_sqlite(database: Path) -> None:
    script = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('BEGIN EXCLUSIVE')"
    with closing(sqlite3.connect(database)) as connection:
        connection.execute("BEGIN EXCLUSIVE")
        check_readable(database)
        other = subprocess.run([sys.executable, "-c", script, database], capture_output=True, text=True, check=False)
    assert "locked" in other.stderr
