"""A home on disk for the key index's headers, which are most of its memory. Too slow for a node; a restore uses it."""

import sqlite3
from collections.abc import Iterator, MutableMapping


class SpilledHeaders(MutableMapping[bytes, bytes]):
    """Maps keys to packed headers, keeping at most `buffered_max` of them in memory.

    Args:
        connection: An empty scratch database. Nothing is committed to it.
    """

    def __init__(self, connection: sqlite3.Connection, *, buffered_max: int = 100_000) -> None:
        connection.execute("PRAGMA journal_mode = OFF")
        connection.execute("CREATE TABLE headers (key BLOB PRIMARY KEY, header BLOB) WITHOUT ROWID")
        self._cursor = connection.cursor()
        self._buffered: dict[bytes, bytes] = {}
        self._buffered_max = buffered_max

    def __getitem__(self, key: bytes) -> bytes:
        if (header := self._buffered.get(key)) is not None:
            return header
        if (row := self._cursor.execute("SELECT header FROM headers WHERE key = ?", (key,)).fetchone()) is None:
            raise KeyError(key)
        return bytes(row[0])

    def __setitem__(self, key: bytes, header: bytes) -> None:
        self._buffered[key] = header
        if len(self._buffered) > self._buffered_max:
            self._flush()

    def __delitem__(self, key: bytes) -> None:
        was_stored = self._cursor.execute("DELETE FROM headers WHERE key = ?", (key,)).rowcount
        if self._buffered.pop(key, None) is None and not was_stored:
            raise KeyError(key)

    def __iter__(self) -> Iterator[bytes]:
        self._flush()
        return (key for (key,) in self._cursor.connection.execute("SELECT key FROM headers"))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def _flush(self) -> None:
        rows = ((key, self._buffered[key]) for key in sorted(self._buffered))  # so that each page is written once
        self._cursor.executemany("REPLACE INTO headers VALUES (?, ?)", rows)
        self._buffered.clear()
