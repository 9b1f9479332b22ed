"""Records and disks for the stories of this folder."""

import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

from kvstore.paxos.durability import AcceptRecord, LearnRecord, PromiseRecord, Record, Write
from kvstore.paxos.types import Ballot, NodeId, Payload, Slot, WriteId
from kvstore.storage.interface import AcceptorLog
from kvstore.storage.sqlite_log import SqliteAcceptorLog

ME = NodeId(1)


@dataclass(frozen=True)
class Restartable:
    """A log's place: ``open`` starts the node there, again and again; ``fill`` makes the disk full."""

    open: Callable[..., AcceptorLog]
    fill: Callable[[AcceptorLog, bool], None]


def ballot(round_: int, node: int = 1) -> Ballot:
    return Ballot(round_, NodeId(node))


def promise(round_: int) -> PromiseRecord:
    return PromiseRecord(ballot(round_))


def accept(slot: int, round_: int, data: bytes) -> AcceptRecord:
    return AcceptRecord(Slot(slot), ballot(round_), Payload(data))


def learn(slot: int, round_: int, data: bytes) -> LearnRecord:
    return LearnRecord(Slot(slot), ballot(round_), Payload(data))


def write(*records: Record) -> Write:
    return Write(WriteId(1), records)


def open_sqlite(directory: Path, node_id: int = ME) -> SqliteAcceptorLog:
    return SqliteAcceptorLog.open(directory, node_id=NodeId(node_id))


def photograph(directory: Path, into: Path) -> Path:
    """The files of a node that may be running, as a SIGKILL at this moment would leave them."""
    shutil.copytree(directory, into)
    into.chmod(0o700)
    return into


def edit(directory: Path, sql: str, *parameters: object) -> None:
    """Changes a stopped node's database behind its back."""
    connection = sqlite3.connect(directory / "acceptor.db")
    try:
        with connection:
            assert connection.execute(sql, parameters).rowcount == 1
    finally:
        connection.close()


def flip(file: Path, offset: int, bit: int = 0) -> None:
    content = bytearray(file.read_bytes())
    content[offset] ^= 1 << bit
    file.write_bytes(content)


def random_used_offset(file: Path, rng: Random) -> int:
    """An offset where something is written. Most pages of a log are free, and say nothing to anybody."""
    content = file.read_bytes()
    start, end = 0, len(content.rstrip(b"\0"))
    if content.startswith(b"SQLite format 3"):
        with suppress(sqlite3.DatabaseError), closing(sqlite3.connect(f"{file.as_uri()}?immutable=1", uri=True)) as one:
            (page_bytes,) = one.execute("PRAGMA page_size").fetchone()
            pages = one.execute("SELECT pageno FROM dbstat").fetchall()
            (page,) = rng.choice(pages)
            start, end = (page - 1) * page_bytes, page * page_bytes
    return rng.randrange(start, end)


def contents(directory: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in sorted(directory.iterdir())}


def hide_rows(state: Path) -> None:
    """A page forgets its last cells, as one flipped bit makes it: SQLite reads on without them."""
    content = bytearray(state.read_bytes())
    page_bytes = int.from_bytes(content[16:18], "big")
    for start in range(page_bytes, len(content), page_bytes):
        cells = int.from_bytes(content[start + 3 : start + 5], "big")
        if content[start] in {0x0A, 0x0D} and cells > 8 and b"key/" in content[start : start + page_bytes]:
            content[start + 3 : start + 5] = (cells ^ 8 if cells & 8 else cells // 2).to_bytes(2, "big")
            state.write_bytes(content)
            return
    raise AssertionError("no page has keys")
