"""kv-admin dump-log on a damaged log: all that can be read, and a mark at what is not as it was written."""

import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest
from click.testing import CliRunner, Result
from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import PutRequest

from kvstore.cli.admin import cli
from tests.storage.helpers import accept, edit, flip, open_sqlite, promise, random_used_offset, write

RECORDS = 40


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Of a stopped node that promised, and voted in the slots 0 to 38: the sequence 2 is slot 0."""
    log = open_sqlite(tmp_path / "node")
    log.append(write(promise(1)))
    for slot in range(RECORDS - 1):
        put = Entry(put=PutRequest(key=b"key/%02d" % slot, value=b"v" * 1000))
        log.append(write(accept(slot, 1, CommandBatch(entries=[put]).SerializeToString())))
    log.close()
    return tmp_path / "node"


def dumped(directory: Path, *options: str) -> tuple[Result, list[dict[str, Any]]]:
    done = CliRunner().invoke(cli, ["dump-log", str(directory), "-o", "json", *options])
    return done, [json.loads(line) for line in done.output.splitlines() if line.startswith("{")]


def flip_a_value(directory: Path) -> None:
    log = directory / "acceptor.db"
    flip(log, log.read_bytes().index(b"key/20"))


def break_the_chain(directory: Path) -> None:
    edit(directory, "UPDATE records SET chain = x'00' WHERE sequence = 22")


def change_the_types(directory: Path) -> None:
    edit(directory, "UPDATE records SET kind = 'x', slot = x'ff', value = x'ff' WHERE sequence = 22")


def delete_a_record(directory: Path) -> None:
    edit(directory, "DELETE FROM records WHERE sequence = 22")


def overwrite_a_page(directory: Path) -> None:
    log = directory / "acceptor.db"
    with closing(sqlite3.connect(log)) as connection:
        pages = [page for (page,) in connection.execute("SELECT pageno FROM dbstat WHERE pagetype = 'leaf'")]
    content = log.read_bytes()
    start = next(at for page in pages if b"key/20" in content[(at := (page - 1) * 4096) : at + 4096])
    log.write_bytes(content[:start] + b"\7" * 4096 + content[start + 4096 :])


@pytest.mark.parametrize(
    ("damage", "said", "unread_max"),
    [
        (flip_a_value, "record 22 of the acceptor log is corrupt: stored checksum ", 1),
        (break_the_chain, "record 22 of the acceptor log breaks the hash chain: stored 00", 1),
        (change_the_types, "record 22 of the acceptor log is corrupt: stored checksum ", 1),
        (delete_a_record, "record 22 of the acceptor log is missing: record 23 was found in its place", 1),
        (overwrite_a_page, " of the acceptor log cannot be read: database disk image is malformed", 3),
    ],
)
def test_one_damage_is_marked_and_the_rest_is_told(
    directory: Path, damage: Callable[[Path], None], said: str, unread_max: int
) -> None:
    done, whole = dumped(directory)
    assert (done.exit_code, len(whole)) == (0, RECORDS)
    damage(directory)

    done, found = dumped(directory)

    assert done.exit_code == 1
    (marked,) = (place for place, record in enumerate(found) if "damage" in record)
    assert said in found[marked]["damage"]
    rest = found[:marked] + found[marked + 1 :]
    assert rest == whole[:marked] + whole[marked - len(rest) :], "in order, on both sides of it"
    assert RECORDS - unread_max <= len(rest) < RECORDS


def test_people_see_the_mark_before_the_record(directory: Path) -> None:
    """Whichever slots they asked for."""
    flip_a_value(directory)
    done = CliRunner().invoke(cli, ["dump-log", str(directory), "--from", "3", "--to", "4"])
    lines = done.output.splitlines()
    assert "slot 3: " in lines[0]
    assert lines[1].startswith(" DAMAGED  record 22 ")
    assert 'slot 20: commands [{"put": {"key": "jey/20"' in lines[2]
    assert lines[3].startswith("Error: record 22 of the acceptor log is corrupt")


def test_a_log_that_lost_its_end_is_told_up_to_there(directory: Path) -> None:
    """Nothing is wrong with what is left: the high-water file knows that there was more."""
    edit(directory, f"DELETE FROM records WHERE sequence = {RECORDS}")
    done, found = dumped(directory)
    assert (done.exit_code, len(found)) == (1, RECORDS - 1)
    assert "records were lost (high-water file: sequence 40; database: sequence 39)" in done.output


@pytest.mark.slow
def test_a_bit_flipped_anywhere_keeps_it_from_nothing(directory: Path) -> None:
    """Whatever SQLite and the decoders make of it: it ends, in lines for programs, and says what is wrong."""
    log, rng = directory / "acceptor.db", Random(5)
    intact = log.read_bytes()
    marked = 0
    for _ in range(60):
        flip(log, random_used_offset(log, rng), rng.randrange(8))
        done, found = dumped(directory)
        assert isinstance(done.exception, SystemExit | None), repr(done.exception)
        assert len(found) + done.output.count("Error: ") == len(done.output.splitlines())
        marked += done.exit_code
        log.write_bytes(intact)
    assert marked > 30


def test_of_a_log_that_is_no_database_nothing_can_be_told(directory: Path) -> None:
    (directory / "acceptor.db").write_bytes(b"no database" * 1000)
    done, found = dumped(directory)
    assert done.exit_code == 1
    assert found == [{"damage": "the beginning of the acceptor log cannot be read: file is not a database"}]
