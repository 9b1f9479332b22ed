"""Checkpoints of `state.db` through a second connection."""

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.state.database.checkpointer import Checkpointer
from kvstore.state.database.connection import CHECKPOINT_BYTES, open_state


@pytest.fixture
def writer(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    with closing(open_state(tmp_path / "state.db")) as connection:
        connection.execute("CREATE TABLE blobs (value)")
        yield connection


@pytest.fixture
def checkpointer(writer: sqlite3.Connection) -> Iterator[Checkpointer]:
    with closing(Checkpointer(writer)) as checkpointer:
        yield checkpointer


def insert(writer: sqlite3.Connection, size_bytes: int) -> None:
    writer.execute("INSERT INTO blobs VALUES (zeroblob(?))", (size_bytes,))


def count_rows_without_wal(directory: Path) -> int:
    with closing(sqlite3.connect(shutil.copy(directory / "state.db", directory / "copy.db"))) as copy:
        return copy.execute("SELECT count(*) FROM blobs").fetchone()[0]


def test_only_the_checkpointer_copies_the_wal(writer, checkpointer, tmp_path) -> None:
    checkpointer.run()
    for rows in (0, 2):
        insert(writer, CHECKPOINT_BYTES // 2)
        assert not checkpointer.is_due()
        insert(writer, CHECKPOINT_BYTES)
        assert checkpointer.is_due()
        assert count_rows_without_wal(tmp_path) == rows
        checkpointer.run()
        assert count_rows_without_wal(tmp_path) == rows + 2
        assert not checkpointer.is_due()


def test_blocked_checkpoint_is_not_repeated_until_the_wal_has_grown_again(writer, checkpointer, tmp_path) -> None:
    with closing(sqlite3.connect(tmp_path / "state.db", isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM blobs").fetchone()
        insert(writer, CHECKPOINT_BYTES)
        checkpointer.run()
        assert checkpointer.is_blocked
        assert not checkpointer.is_due()
        insert(writer, CHECKPOINT_BYTES)
        assert checkpointer.is_due()
    checkpointer.run()
    assert not checkpointer.is_blocked
