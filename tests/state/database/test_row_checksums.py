"""Stored checksums are the same under every Python, and those that early builds derived from `repr` still verify."""

import sqlite3
import sys
import unicodedata
from contextlib import closing
from zlib import crc32

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.before_1_0.printable import unprintable_patterns
from kvstore.state.database.schema import check_format, create_or_validate
from kvstore.state.database.tables import AUTHORS, table_row_checksum
from kvstore.state.errors import StateCorrupt
from kvstore.state.limits import StateLimits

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


@given(st.text(st.characters(max_codepoint=0xFF)))
def test_early_checksum_of_any_text_verifies(name):
    assert read_author(name, crc32(f"[7]{name!r}".encode())) == [(7, name)]


@pytest.mark.parametrize("known", range(len(NEW_CHARACTERS) + 1))
def test_early_checksum_of_any_python_verifies_and_finds_damage(known):
    name = f"ann\xad{NEW_CHARACTERS}"
    escaped = NEW_CHARACTERS[known:].encode("unicode_escape").decode()
    checksum = crc32(rf"[7]'ann\xad{NEW_CHARACTERS[:known]}{escaped}'".encode())
    assert read_author(name, checksum) == [(7, name)]
    for damaged in (name.replace("a", "c"), name.replace("\u2ffc", "\u2ffd"), name.encode(), 1.5, None):
        with pytest.raises(StateCorrupt):
            read_author(damaged, checksum)


@pytest.mark.slow
def test_printable_characters_are_those_of_this_python():
    """A Python that is newer than the tables must at least agree with the newest on what that can print."""
    patterns = unprintable_patterns()
    version = unicodedata.unidata_version.removesuffix(".0")
    characters = "".join(map(chr, range(0x80, sys.maxunicode + 1)))
    printable = patterns.get(version, patterns["17.0"]).sub("", characters)
    assert printable.isprintable()
    assert version not in patterns or len(printable) == sum(map(str.isprintable, characters))
