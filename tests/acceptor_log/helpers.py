"""Builders for log records, and tools that corrupt storage files."""

import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from random import Random

from kvstore.acceptor_log.sqlite_log import SqliteAcceptorLog
from kvstore.paxos.durability import AcceptRecord, LearnRecord, LogWrite, PromiseRecord, Record
from kvstore.paxos.types import AcceptorId, Ballot, NodeId, Payload, Slot, WriteId

NODE_ID = NodeId(1)


def ballot(round_: int, node: int = 1) -> Ballot:
    return Ballot(round_, AcceptorId(node))


def promise(round_: int) -> PromiseRecord:
    return PromiseRecord(ballot(round_))


def accept(slot: int, round_: int, data: bytes) -> AcceptRecord:
    return AcceptRecord(Slot(slot), ballot(round_), Payload(data))


def learn(slot: int, round_: int, data: bytes) -> LearnRecord:
    """Return the record of a value that is known to be decided. Unlike `accept`, it is not a vote."""
    return LearnRecord(Slot(slot), ballot(round_), Payload(data))


def write(*records: Record) -> LogWrite:
    return LogWrite(WriteId(1), records)


def open_sqlite_acceptor_log(directory: Path, node_id: int = NODE_ID) -> SqliteAcceptorLog:
    return SqliteAcceptorLog.open(directory, node_id=NodeId(node_id))


def copy_directory(directory: Path, into: Path) -> Path:
    """Copy a possibly running node's files, as a SIGKILL at this moment would leave them."""
    shutil.copytree(directory, into)
    into.chmod(0o700)
    return into


def edit_log_row(directory: Path, sql: str, *parameters: object) -> None:
    """Run SQL that changes exactly one row of a stopped node's acceptor log."""
    with closing(sqlite3.connect(directory / "acceptor.db")) as connection, connection:
        assert connection.execute(sql, parameters).rowcount == 1


def flip_bit(file: Path, offset: int, bit: int = 0) -> None:
    """Flip one bit of `file`."""
    content = bytearray(file.read_bytes())
    content[offset] ^= 1 << bit
    file.write_bytes(content)


def random_used_offset(file: Path, rng: Random) -> int:
    """Return a random offset in `file`, avoiding free pages and long runs of zeros, where corruption is harmless."""
    content = file.read_bytes()
    start, end = 0, len(content.rstrip(b"\0"))
    if content.startswith(b"SQLite format 3"):
        with suppress(sqlite3.DatabaseError), closing(sqlite3.connect(f"{file.as_uri()}?immutable=1", uri=True)) as db:
            (page_bytes,) = db.execute("PRAGMA page_size").fetchone()
            pages = db.execute("SELECT pageno FROM dbstat").fetchall()
            (page,) = rng.choice(pages)
            start, end = (page - 1) * page_bytes, page * page_bytes
            return rng.choice([at for at in range(start, end) if at == start or any(content[at : at + 32])])
    return rng.randrange(start, end)


def contents(directory: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in sorted(directory.iterdir())}


def hide_rows(database: Path) -> None:
    """Lower the cell count of one B-tree leaf page, so that SQLite silently skips some keys containing "key/"."""
    content = bytearray(database.read_bytes())
    # Offsets and the leaf page types 0x0A and 0x0D are from https://www.sqlite.org/fileformat.html.
    page_bytes = int.from_bytes(content[16:18], "big")
    for start in range(page_bytes, len(content), page_bytes):
        cells = int.from_bytes(content[start + 3 : start + 5], "big")
        if content[start] in {0x0A, 0x0D} and cells > 8 and b"key/" in content[start : start + page_bytes]:
            # Clear the bit of value 8 to imitate a flipped bit. If that bit is not set, halve the count instead.
            content[start + 3 : start + 5] = (cells ^ 8 if cells & 8 else cells // 2).to_bytes(2, "big")
            database.write_bytes(content)
            return
    raise AssertionError("no page has keys")
