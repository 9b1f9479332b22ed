"""Download, verification and atomic installation of a snapshot file."""

import asyncio
import hashlib
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.snapshot.install import IncomingSnapshot, replace_database
from kvstore.storage.errors import CorruptSnapshot
from kvstore.transport.snapshots import SnapshotHeader
from tests.storage.helpers import flip_bit


def create_database(path: Path, word: str) -> bytes:
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("CREATE TABLE words (word)")
        connection.executemany("INSERT INTO words VALUES (?)", [(word,)] * 1000)
    return path.read_bytes()


def read_words(path: Path) -> set[str]:
    with closing(sqlite3.connect(path)) as connection:
        return {word for (word,) in connection.execute("SELECT word FROM words")}


def download(incoming: IncomingSnapshot, content: bytes) -> None:
    digest = hashlib.blake2b(content, digest_size=32).digest()
    half = len(content) // 2
    for data in (content[:half], content[half:]):
        incoming.begin(SnapshotHeader(b"id", len(content), digest))
        asyncio.run(incoming.write(data))


def test_resumed_download_replaces_database(tmp_path: Path) -> None:
    state_db = tmp_path / "state.db"
    create_database(state_db, "old")
    incoming = IncomingSnapshot(state_db)
    download(incoming, create_database(tmp_path / "sent", "new"))
    incoming.verify()
    assert read_words(state_db) == {"old"}
    replace_database(incoming.path, state_db)
    assert read_words(state_db) == {"new"}
    assert sorted(file.name for file in tmp_path.iterdir()) == ["sent", "state.db"]


def test_bit_flip_fails_digest_check(tmp_path: Path) -> None:
    incoming = IncomingSnapshot(tmp_path / "state.db")
    content = create_database(tmp_path / "sent", "new")
    download(incoming, content)
    flip_bit(incoming.path, len(content) - 100)
    with pytest.raises(CorruptSnapshot, match="digest"):
        incoming.verify()


def test_invalid_database_with_correct_digest_is_rejected(tmp_path: Path) -> None:
    incoming = IncomingSnapshot(tmp_path / "state.db")
    download(incoming, b"no database" * 1000)
    with pytest.raises(CorruptSnapshot, match="not a database"):
        incoming.verify()


def test_restart_discards_download(tmp_path: Path) -> None:
    download(IncomingSnapshot(tmp_path / "state.db"), b"left behind")
    incoming = IncomingSnapshot(tmp_path / "state.db")
    assert (incoming.snapshot_id, incoming.offset, incoming.path.exists()) == (b"", 0, False)
