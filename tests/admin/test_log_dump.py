"""`kv-admin dump-log` prints the readable part of a corrupt log and marks the corruption."""

import json
import re
import sqlite3
from collections.abc import Callable
from contextlib import closing
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import pytest
from click.testing import CliRunner, Result
from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import PutRequest

from kvstore.acceptor_log.records import LogRow
from kvstore.acceptor_log.schema import PAGE_BYTES
from kvstore.cli.admin import cli
from tests.acceptor_log.helpers import (
    accept,
    edit_log_row,
    flip_bit,
    open_sqlite_acceptor_log,
    promise,
    random_used_offset,
    write,
)
from tests.seeds import seeds

RECORDS = 40


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Create a log with one promise followed by accepts for slots 0 to 38. Slot n is in record number n + 2."""
    log = open_sqlite_acceptor_log(tmp_path / "node")
    log.append(write(promise(round_=1)))
    for slot in range(RECORDS - 1):
        put = Entry(put=PutRequest(key=b"key/%02d" % slot, value=b"v" * (PAGE_BYTES // 4)))  # three fit in a page
        log.append(write(accept(slot, round_=1, data=CommandBatch(entries=[put]).SerializeToString())))
    log.close()
    return tmp_path / "node"


def dump_log(directory: Path, *options: str) -> tuple[Result, list[dict[str, Any]]]:
    result = CliRunner().invoke(cli, ["dump-log", str(directory), "-o", "json", *options])
    return result, [json.loads(line) for line in result.output.splitlines() if line.startswith("{")]


def flip_value_bit(directory: Path) -> None:
    log = directory / "acceptor.db"
    flip_bit(log, log.read_bytes().index(b"key/20"))


def break_hash_chain(directory: Path) -> None:
    # The `chain` column holds a hash that links a record to the one before it.
    edit_log_row(directory, "UPDATE records SET chain_hash = x'00' WHERE sequence = 22")


def change_column_types(directory: Path) -> None:
    edit_log_row(directory, "UPDATE records SET kind = 'x', slot = x'ff', value = x'ff' WHERE sequence = 22")


def delete_record(directory: Path) -> None:
    edit_log_row(directory, "DELETE FROM records WHERE sequence = 22")


def overwrite_page(directory: Path) -> None:
    log = directory / "acceptor.db"
    with closing(sqlite3.connect(log)) as connection:
        pages = [page for (page,) in connection.execute("SELECT pageno FROM dbstat WHERE pagetype = 'leaf'")]
    content = log.read_bytes()
    start = next(at for page in pages if b"key/20" in content[(at := (page - 1) * PAGE_BYTES) : at + PAGE_BYTES])
    log.write_bytes(content[:start] + b"\7" * PAGE_BYTES + content[start + PAGE_BYTES :])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("corrupt", "message", "lost_records_max"),
    [
        (flip_value_bit, "record 22 of the acceptor log is corrupt: stored checksum ", 1),
        (break_hash_chain, "record 22 of the acceptor log breaks the hash chain: stored 00", 1),
        (change_column_types, "record 22 of the acceptor log is corrupt: stored checksum ", 1),
        (delete_record, "record 22 of the acceptor log is missing: record 23 was found in its place", 1),
        (overwrite_page, "database disk image is malformed", 3),
    ],
)
def test_corruption_is_marked_and_other_records_are_dumped(
    directory: Path, corrupt: Callable[[Path], None], message: str, lost_records_max: int
) -> None:
    result, original = dump_log(directory)
    assert (result.exit_code, len(original)) == (0, RECORDS)
    corrupt(directory)

    result, records = dump_log(directory)

    assert result.exit_code == 1
    (bad_index,) = (index for index, record in enumerate(records) if "corruption" in record)
    assert message in records[bad_index]["corruption"]
    rest = records[:bad_index] + records[bad_index + 1 :]
    lost_records = RECORDS - len(rest)
    assert rest == original[:bad_index] + original[bad_index + lost_records :]
    assert 0 < lost_records <= lost_records_max


@pytest.mark.slow
@pytest.mark.parametrize("column", LogRow._fields[1:])
@pytest.mark.parametrize("content", ["x'ff'", "x''", "'text'", "1.5", "-1"])
def test_record_with_a_column_of_the_wrong_type_is_marked(directory: Path, column: str, content: str) -> None:
    """SQLite stores the types of the columns in each row, so a flipped bit can change them."""
    _, original = dump_log(directory)
    edit_log_row(directory, f"UPDATE records SET {column} = {content} WHERE sequence = 22")

    result, records = dump_log(directory)

    assert result.exit_code == 1
    assert [record["sequence"] for record in records if "corruption" in record] == [22]
    assert records[:21] + records[22:] == original[:21] + original[22:]
    lines = CliRunner().invoke(cli, ["dump-log", str(directory)]).output.splitlines()
    assert lines[21].startswith(" CORRUPT  record 22 ")
    assert lines[-1].startswith("Error: record 22 ")


def test_promise_with_a_slot_is_marked(directory: Path) -> None:
    """The checksum counts a missing slot as -1, so it cannot detect this change."""
    edit_log_row(directory, "UPDATE records SET slot = -1 WHERE sequence = 1")
    result, records = dump_log(directory)
    assert (result.exit_code, len(records)) == (1, RECORDS)
    assert records[0]["corruption"].startswith("record 1 of the acceptor log is corrupt")


def test_text_output_marks_corruption_outside_slot_range(directory: Path) -> None:
    flip_value_bit(directory)
    result = CliRunner().invoke(cli, ["dump-log", str(directory), "--from", "3", "--to", "4"])
    lines = result.output.splitlines()
    assert "slot 3: " in lines[0]
    assert lines[1].startswith(" CORRUPT  record 22 ")
    assert 'slot 20: commands [{"put": {"key": "jey/20"' in lines[2]  # "k" with a flipped bit
    assert lines[3].startswith("Error: record 22 of the acceptor log is corrupt")


def test_missing_tail_is_reported(directory: Path) -> None:
    """The high-water file, kept beside the database, holds the sequence number of the last record."""
    edit_log_row(directory, f"DELETE FROM records WHERE sequence = {RECORDS}")
    result, records = dump_log(directory)
    assert (result.exit_code, len(records)) == (1, RECORDS - 1)
    assert "records were lost (high-water file: sequence 40; database: sequence 39)" in result.output


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds([5, 737096430], "bit-flips"))
def test_random_bit_flips_never_crash_the_dump(directory: Path, seed: int) -> None:
    log, rng = directory / "acceptor.db", Random(seed)
    intact = log.read_bytes()
    failures = 0
    for _ in range(60):
        flip_bit(log, random_used_offset(log, rng), rng.randrange(8))
        result, records = dump_log(directory)
        assert isinstance(result.exception, SystemExit | None), repr(result.exception)
        assert len(records) + result.output.count("Error: ") == len(result.output.splitlines())
        failures += result.exit_code
        log.write_bytes(intact)
    assert failures > 30


@pytest.mark.long
@pytest.mark.parametrize("pattern", [rb",", pytest.param(rb"(?s).", marks=pytest.mark.release("bit-flips"))])
def test_no_flipped_bit_in_the_definition_of_the_table_crashes_the_dump(tmp_path: Path, pattern: bytes) -> None:
    """Without one of its commas, the definition is still valid, but has fewer columns."""
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        log.append(write(promise(round_=1)))
    file = tmp_path / "acceptor.db"
    with closing(sqlite3.connect(file)) as connection:
        (sql,) = connection.execute("SELECT CAST(sql AS BLOB) FROM sqlite_master WHERE name = 'records'").fetchone()
    intact = file.read_bytes()
    for match, bit in product(re.finditer(pattern, sql), range(8)):
        flip_bit(file, intact.index(sql) + match.start(), bit)
        result, _ = dump_log(tmp_path)
        assert isinstance(result.exception, SystemExit | None), (match, bit, result.exception)
        file.write_bytes(intact)


def test_unreadable_file_is_reported(directory: Path) -> None:
    (directory / "acceptor.db").write_bytes(b"no database" * 1000)
    result, records = dump_log(directory)
    assert result.exit_code == 1
    assert records == [{"corruption": "the acceptor log is unreadable at its start: file is not a database"}]


def test_values_of_another_state_machine_are_shown_as_they_are(tmp_path: Path) -> None:
    values = {b'{"key": "a"}': '{"key": "a"}', b"x1": "x1", b"\xff\x00": "0xff00", b"\n\x02x1": "0x0a027831"}
    log = open_sqlite_acceptor_log(tmp_path / "node")
    for slot, data in enumerate(values):
        log.append(write(accept(slot, round_=1, data=data)))
    log.close()
    result, records = dump_log(tmp_path / "node")
    assert result.exit_code == 0
    assert [record["value"] for record in records] == list(values.values())
