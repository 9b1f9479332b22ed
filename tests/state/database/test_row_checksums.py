"""Stored checksums are the same under every Python."""

import sqlite3
from contextlib import closing
from zlib import crc32

import pytest

from kvstore.state.database.schema import check_format, create_or_validate
from kvstore.state.database.tables import AUTHORS, table_row_checksum
from kvstore.state.errors import StateCorrupt
from kvstore.state.limits.state_limits import StateLimits

NEW_CHARACTERS = "\U0001fa77\u2ffc\U0001fae9\U0001faea"  # printable since Python 3.12, 3.13, 3.14 and 3.15


def read_author(name, checksum):
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("CREATE TABLE authors (id, name, checksum)")
        connection.execute("INSERT INTO authors VALUES (7, ?, ?)", (name, checksum))
        return list(AUTHORS.read(connection))


def test_checksums_never_change():
    assert table_row_checksum((-1, "it's", b"\xff")) == crc32(b"""[-1, "it's"]\xff""")
    assert table_row_checksum((7, "'\"\\\n\0")) == crc32(rb"""[7]'\'"\\\n\x00'""")
    assert table_row_checksum((7, f"\xad{NEW_CHARACTERS}")) == crc32(f"[7]'\xad{NEW_CHARACTERS}'".encode())


def test_schema_is_worded_alike_everywhere():
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        create_or_validate(connection, StateLimits())
        assert check_format(connection)["schema"] == "1530894032"


def test_checksum_of_any_characters_verifies_and_finds_damage():
    name = f"ann\xad{NEW_CHARACTERS}"
    checksum = table_row_checksum((7, name))
    assert read_author(name, checksum) == [(7, name)]
    for damaged in (name.replace("a", "c"), name.replace("\u2ffc", "\u2ffd"), name.encode(), 1.5, None):
        with pytest.raises(StateCorrupt):
            read_author(damaged, checksum)
