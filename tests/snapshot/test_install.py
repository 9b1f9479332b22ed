"""Another node's state takes the place of the old one whole, or not at all."""

import hashlib
import sqlite3
from pathlib import Path

import pytest

from kvstore.snapshot.install import IncomingSnapshot, replace_database
from kvstore.storage.errors import CorruptSnapshot
from tests.storage.helpers import flip


def database(path: Path, word: str) -> bytes:
    connection = sqlite3.connect(path)
    with connection:
        connection.execute("CREATE TABLE words (word)")
        connection.executemany("INSERT INTO words VALUES (?)", [(word,)] * 1000)
    connection.close()
    return path.read_bytes()


def words(path: Path) -> set[str]:
    connection = sqlite3.connect(path)
    try:
        return {word for (word,) in connection.execute("SELECT word FROM words")}
    finally:
        connection.close()


def arrive(incoming: IncomingSnapshot, content: bytes, *, snapshot_id: bytes = b"id") -> None:
    digest = hashlib.blake2b(content, digest_size=32).digest()
    half = len(content) // 2
    for data in (content[:half], content[half:]):
        assert not incoming.is_complete
        incoming.begin(snapshot_id=snapshot_id, size_bytes=len(content), digest=digest)
        incoming.append(data, sync=True)
    assert incoming.is_complete


def test_what_came_whole_takes_the_old_ones_place(tmp_path: Path) -> None:
    state = tmp_path / "state.db"
    database(state, "old")
    incoming = IncomingSnapshot(state)
    arrive(incoming, database(tmp_path / "sent", "new"))
    incoming.verify()
    assert words(state) == {"old"}
    replace_database(incoming.path, state)
    assert words(state) == {"new"}
    assert sorted(file.name for file in tmp_path.iterdir()) == ["sent", "state.db"]


def test_a_bit_that_changed_on_the_way_to_the_disk_is_found(tmp_path: Path) -> None:
    incoming = IncomingSnapshot(tmp_path / "state.db")
    content = database(tmp_path / "sent", "new")
    arrive(incoming, content)
    flip(incoming.path, len(content) - 100)
    with pytest.raises(CorruptSnapshot, match=r"its digest is .*; it will be fetched again"):
        incoming.verify()


def test_what_is_no_sound_database_is_not_taken(tmp_path: Path) -> None:
    """However faithfully it was sent."""
    incoming = IncomingSnapshot(tmp_path / "state.db")
    arrive(incoming, b"no database" * 1000)
    with pytest.raises(CorruptSnapshot, match="not a database"):
        incoming.verify()


def test_a_new_process_begins_anew(tmp_path: Path) -> None:
    arrive(IncomingSnapshot(tmp_path / "state.db"), b"left behind")
    again = IncomingSnapshot(tmp_path / "state.db")
    assert (again.snapshot_id, again.offset, again.path.exists()) == (b"", 0, False)
