"""A backup and a restore each read their input once, and a restore verifies what it reads."""

import re
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from kvstore.admin.errors import UnusableBackup
from kvstore.admin.restore import restore, write_backup
from kvstore.api.maintenance import BackupTrailer
from kvstore.peers.snapshot.stream import Frame, FrameDecoder, FrameKind, open_frame
from kvstore.state.database.connection import open_state
from kvstore.state.database.tables import META
from kvstore.state.mvcc.history_table import HISTORY_COLUMNS
from kvstore.state.store import Store
from tests.kernel import require_read_counts
from tests.state.helpers import grant, put, run_in_one_slot


def count_passes(job: Callable[[], object], file: Path) -> float:
    """Return how much this process reads during `job`, in multiples of the size of `file`."""
    before = psutil.Process().io_counters().read_chars
    job()
    return (psutil.Process().io_counters().read_chars - before) / file.stat().st_size


@pytest.mark.long
@pytest.mark.parametrize(
    "groups",  # of consecutive rows: how many, and the bytes of each value
    [
        [(20_000, 500)],
        [(3333, 3000)],
        [(1111, 9000)],
        [(200, 10), (1500, 9000)],
        [(9000, 10), (1500, 9000)],
        [(3000, 10), (500, 9000)] * 3,
    ],
    ids=str,
)
def test_backup_and_restore_read_each_row_once(tmp_path: Path, groups: list[tuple[int, int]]) -> None:
    require_read_counts()
    state_db = tmp_path / "state.db"
    backup = tmp_path / "backup"
    with closing(Store(open_state(state_db))) as store:
        for group, (count, value_bytes) in enumerate(groups):
            run_in_one_slot(store, *(put(b"%d/%d" % (group, number), bytes(value_bytes)) for number in range(count)))
        store.checkpoint()

    sender_passes = count_passes(lambda: write_backup(state_db, backup), state_db) - 1  # one pass loads the key index
    restore_passes = count_passes(lambda: restore(backup, tmp_path / "restored"), backup)
    assert (sender_passes, restore_passes) == pytest.approx((1, 1), abs=0.3)


@pytest.fixture
def frames(tmp_path: Path) -> list[Frame]:
    """The frames of a backup with three versions of a leased key: the summary, the tables, the history and the end."""
    with closing(Store(open_state(tmp_path / "state.db"))) as store:
        run_in_one_slot(store, grant(7), *[put(b"key", b"value", lease=7)] * 3)
        store.checkpoint()
    write_backup(tmp_path / "state.db", tmp_path / "backup")
    return list(FrameDecoder().feed((tmp_path / "backup").read_bytes()))


def restore_altered(frames: list[Frame], statements: dict[FrameKind, str], directory: Path) -> None:
    """Run SQL on some frames, and restore them from a file whose CRCs and SHA-256 are valid."""
    content = b""
    for frame in frames:
        altered = frame
        if frame.kind in statements:
            with closing(open_frame(frame.payload)) as connection:
                connection.execute(statements[frame.kind])
                altered = Frame(frame.kind, connection.serialize())
        content += altered.header() + altered.payload
    trailer = BackupTrailer()
    trailer.update(content)
    (directory / "altered").write_bytes(content + b"".join(trailer.finish()))
    restore(directory / "altered", directory / "restored")


@pytest.mark.parametrize("column", HISTORY_COLUMNS)
def test_restore_verifies_every_column(frames: list[Frame], tmp_path: Path, column: str) -> None:
    value = "x'00'" if HISTORY_COLUMNS[column] is bytes else "99"
    statement = f"UPDATE revisions SET {column} = {value} WHERE id = 1"
    with pytest.raises(UnusableBackup, match="checksum mismatch in row"):
        restore_altered(frames, {FrameKind.HISTORY: statement}, tmp_path)


@pytest.mark.parametrize("statement", ["DELETE FROM leases", "UPDATE leases SET ttl_s = 9"])
def test_restore_verifies_the_other_tables(frames: list[Frame], tmp_path: Path, statement: str) -> None:
    with pytest.raises(UnusableBackup, match=r"missing lease|table leases"):
        restore_altered(frames, {FrameKind.TABLES: statement}, tmp_path)


def test_restore_finds_a_gap_that_the_row_count_hides(frames: list[Frame], tmp_path: Path) -> None:
    with closing(open_frame(frames[1].payload)) as tables:
        META.write(tables, [("garbage_collected_count", "1")])
        frames[1] = Frame(FrameKind.TABLES, tables.serialize())
    with pytest.raises(UnusableBackup, match="gap in row ids"):
        restore_altered(frames, {FrameKind.HISTORY: "DELETE FROM revisions WHERE id = 2"}, tmp_path)


def test_restore_refuses_tables_against_which_no_row_was_verified(frames: list[Frame], tmp_path: Path) -> None:
    summary, tables, history, end = frames
    with pytest.raises(UnusableBackup, match="tables follow"):
        restore_altered([summary, tables, history, tables, end], {}, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("forged_id", ["NULL", "CAST(id AS TEXT)", "id + 0.0", "x'01'"])
@pytest.mark.parametrize("row", [1, 2, 3])
def test_restore_refuses_a_row_id_that_is_no_integer(frames: list[Frame], tmp_path: Path, row: int, forged_id: str):
    """With quotes around its constraints, the definition looks the same, but the column takes any value."""
    with closing(open_frame(frames[2].payload)) as history, closing(sqlite3.connect(":memory:")) as forged:
        (definition,) = history.execute("SELECT sql FROM sqlite_master").fetchone()
        forged.execute(re.sub(r"INTEGER([^,]*)", r'"I NTEGER\1"', definition, count=1))
        marks = ", ".join("?" * len(HISTORY_COLUMNS))
        forged.executemany(f"INSERT INTO revisions VALUES ({marks})", history.execute("SELECT * FROM revisions"))
        forged.execute(f"UPDATE revisions SET id = {forged_id}, lease = 0 WHERE id = {row}")
        forged.commit()
        frames[2] = Frame(FrameKind.HISTORY, forged.serialize())
    with pytest.raises(UnusableBackup, match=r"row|datatype"):
        restore_altered(frames, {}, tmp_path)
