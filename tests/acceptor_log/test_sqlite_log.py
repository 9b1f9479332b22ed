"""`SqliteAcceptorLog`: detection of corrupt, lost and foreign files, I/O failures and SQLite settings.

The log holds a node's Paxos promises and votes. Each record has a `sequence` number and a `chain` hash over all records
up to it. The `high-water` file holds three copies (*blocks*) of a *mark*: the last sequence and hash, and the
*incarnation*, which counts how often the log was opened.
"""

import errno
import re
import shutil
import sqlite3
from contextlib import closing
from itertools import product
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from kvstore.acceptor_log import schema
from kvstore.acceptor_log.errors import (
    BrokenChain,
    CorruptMeta,
    CorruptRecord,
    DirectoryUnusable,
    DiskFull,
    LogIntegrityError,
    LogWriteFailed,
    MissingRecord,
    MixedFiles,
    PragmaRejected,
    StorageError,
    UnknownFormat,
    UnreadableLog,
    WrongNode,
)
from kvstore.acceptor_log.high_water import BLOCK_BYTES, BLOCKS, HighWaterFile, read_mark
from kvstore.acceptor_log.opening import read_rows
from kvstore.paxos.durability import LogWrite, PromiseRecord
from kvstore.paxos.types import AcceptorId, Ballot, NodeId, Slot, WriteId
from tests.acceptor_log.helpers import (
    accept,
    ballot,
    contents,
    copy_directory,
    edit_log_row,
    flip_bit,
    open_sqlite_acceptor_log,
    promise,
    write,
)
from tests.faults import Fault
from tests.seeds import fresh, seeds


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """The data directory of a stopped node with five records: a promise, then votes for slots 0 to 3."""
    log = open_sqlite_acceptor_log(tmp_path / "data")
    log.append(write(promise(round_=1)))
    for slot in range(4):
        log.append(write(accept(slot=slot, round_=1, data=bytes([slot]) * 1000)))
    log.close()
    return tmp_path / "data"


def test_write_without_the_lock_file_fails(directory: Path) -> None:
    log = open_sqlite_acceptor_log(directory)
    (directory / "lock").unlink()
    with pytest.raises(LogWriteFailed, match="lock: it has been deleted"):
        log.append(write(promise(round_=2)))
    log.abandon()


def test_size_is_still_reported_after_a_file_is_deleted(directory: Path) -> None:
    with closing(open_sqlite_acceptor_log(directory)) as log:
        before = log.stats().bytes_on_disk
        (directory / "high-water").unlink()
        assert 0 < log.stats().bytes_on_disk < before


def test_flipped_bit_in_value_is_detected(directory: Path) -> None:
    """SQLite's own integrity check does not notice this."""
    database = directory / "acceptor.db"
    flip_bit(database, database.read_bytes().rindex(bytes([1]) * 1000) + 500)
    with pytest.raises(CorruptRecord, match=r"record 3 .* stored checksum \d+, computed \d+"):
        open_sqlite_acceptor_log(directory)


@pytest.mark.parametrize("column", ["kind", "slot", "round", "acceptor_id", "checksum"])
def test_checksum_covers_every_column(directory: Path, column: str) -> None:
    edit_log_row(directory, f"UPDATE records SET {column} = {column} + 1 WHERE sequence = 3")
    with pytest.raises(CorruptRecord, match="record 3 "):
        open_sqlite_acceptor_log(directory)


def test_wrong_column_type_is_detected(directory: Path) -> None:
    edit_log_row(directory, "UPDATE records SET round = 'x' WHERE sequence = 3")
    with pytest.raises(CorruptRecord, match="unreadable"):
        open_sqlite_acceptor_log(directory)


def test_changed_chain_hash_is_detected(directory: Path) -> None:
    edit_log_row(directory, "UPDATE records SET chain_hash = zeroblob(16) WHERE sequence = 4")
    with pytest.raises(BrokenChain, match="record 4 "):
        open_sqlite_acceptor_log(directory)


def test_missing_record_is_detected(directory: Path) -> None:
    edit_log_row(directory, "DELETE FROM records WHERE sequence = 3")
    with pytest.raises(MissingRecord, match=r"record 3 .* is missing: record 4 was found"):
        open_sqlite_acceptor_log(directory)


def test_lost_tail_is_detected(directory: Path) -> None:
    edit_log_row(directory, "DELETE FROM records WHERE sequence = 5")
    with pytest.raises(LogIntegrityError, match="high-water file: sequence 5; database: sequence 4"):
        open_sqlite_acceptor_log(directory)


def test_deleted_high_water_file_is_detected(directory: Path) -> None:
    (directory / "high-water").unlink()
    with pytest.raises(LogIntegrityError, match="high-water is missing"):
        open_sqlite_acceptor_log(directory)


def test_deleted_database_is_detected(directory: Path) -> None:
    (directory / "acceptor.db").unlink()
    with pytest.raises(LogIntegrityError, match="the database is missing"):
        open_sqlite_acceptor_log(directory)
    assert not (directory / "acceptor.db").exists(), "a new database must not be created"


def test_emptied_database_is_detected(directory: Path) -> None:
    (directory / "acceptor.db").write_bytes(b"")
    with pytest.raises(LogIntegrityError, match="no node identity"):
        open_sqlite_acceptor_log(directory)


def test_loss_of_both_the_identity_and_the_mark_is_detected(directory: Path) -> None:
    edit_log_row(directory, "DELETE FROM meta WHERE name = 'identity'")
    (directory / "high-water").unlink()
    with pytest.raises(LogIntegrityError):
        open_sqlite_acceptor_log(directory)


def test_deleted_wal_is_detected(tmp_path: Path) -> None:
    log = open_sqlite_acceptor_log(tmp_path / "data")
    log.append(write(accept(slot=0, round_=1, data=b"only in the WAL")))
    crashed = copy_directory(tmp_path / "data", tmp_path / "killed")
    log.close()
    (crashed / "acceptor.db-wal").unlink()

    with pytest.raises(LogIntegrityError):
        open_sqlite_acceptor_log(crashed)


def test_flipped_bit_in_wal_is_detected(tmp_path: Path) -> None:
    """SQLite silently discards the rest of the WAL."""
    log = open_sqlite_acceptor_log(tmp_path / "data")
    for slot in range(5):
        log.append(write(accept(slot=slot, round_=1, data=bytes(1000))))
    crashed = copy_directory(tmp_path / "data", tmp_path / "killed")
    log.close()
    intact = open_sqlite_acceptor_log(copy_directory(crashed, tmp_path / "intact"))
    assert intact.sequence == 5
    intact.close()
    header_bytes, frame_bytes = 32, 24 + schema.PAGE_BYTES
    flip_bit(crashed / "acceptor.db-wal", header_bytes + 3 * frame_bytes + 2000)  # within the fourth frame

    with pytest.raises(LogIntegrityError, match="records were lost"):
        open_sqlite_acceptor_log(crashed)


def test_rolled_back_database_is_detected(directory: Path, tmp_path: Path) -> None:
    shutil.copy(directory / "acceptor.db", tmp_path / "backup.db")
    log = open_sqlite_acceptor_log(directory)
    log.append(write(promise(round_=2)))
    log.close()
    shutil.copy(tmp_path / "backup.db", directory / "acceptor.db")

    with pytest.raises(LogIntegrityError, match="high-water file: incarnation 2; database: incarnation 1"):
        open_sqlite_acceptor_log(directory)


@pytest.mark.parametrize("file", ["acceptor.db", "high-water"])
@pytest.mark.parametrize("node_id", [1, 2], ids=["of another cluster", "of another node"])
def test_foreign_file_is_reported_with_its_owner(directory: Path, tmp_path: Path, file: str, node_id: int) -> None:
    """Files from different logs are an operator error. If reported as corruption, the node might discard them."""
    open_sqlite_acceptor_log(tmp_path / "other", node_id).close()
    shutil.copy(tmp_path / "other" / file, directory / file)
    before = contents(directory)
    owners = (node_id, 1) if file == "acceptor.db" else (1, node_id)
    with pytest.raises(MixedFiles, match=f"db belongs to node {owners[0]} .* to node {owners[1]} ") as caught:
        open_sqlite_acceptor_log(directory)
    assert not caught.value.is_corruption
    assert contents(directory) == before
    (directory / file).unlink()
    with pytest.raises(LogIntegrityError, match="is missing"):
        open_sqlite_acceptor_log(directory)


def test_diverged_log_of_equal_length_is_detected(tmp_path: Path) -> None:
    open_sqlite_acceptor_log(tmp_path / "one").close()
    copy_directory(tmp_path / "one", tmp_path / "two")
    for name in ("one", "two"):
        log = open_sqlite_acceptor_log(tmp_path / name)
        log.append(write(accept(slot=0, round_=1, data=name.encode())))
        log.close()
    shutil.copy(tmp_path / "two" / "acceptor.db", tmp_path / "one" / "acceptor.db")
    with pytest.raises(LogIntegrityError, match="hash chains differ"):
        open_sqlite_acceptor_log(tmp_path / "one")


def append_beyond_mark(directory: Path) -> None:
    """Append record 6 as if the node crashed between the commit and the high-water update."""
    mark = (directory / "high-water").read_bytes()
    log = open_sqlite_acceptor_log(directory)
    log.append(write(accept(slot=4, round_=2, data=b"tail")))
    log.close()
    (directory / "high-water").write_bytes(mark)
    assert read_mark(directory / "high-water").sequence == 5


def test_records_beyond_mark_are_kept(directory: Path) -> None:
    append_beyond_mark(directory)
    log = open_sqlite_acceptor_log(directory)
    assert log.sequence == 6
    assert log.recover(from_slot=Slot(0)).promised == ballot(2)
    log.close()


def test_records_beyond_mark_are_verified(directory: Path) -> None:
    append_beyond_mark(directory)
    edit_log_row(directory, "UPDATE records SET value = x'010100' WHERE sequence = 6")
    with pytest.raises(CorruptRecord, match="record 6 "):
        open_sqlite_acceptor_log(directory)


def test_one_corrupt_high_water_block_is_tolerated(directory: Path) -> None:
    for block in range(BLOCKS):
        flip_bit(directory / "high-water", block * BLOCK_BYTES + 40)  # a byte of the mark, past its format version
        open_sqlite_acceptor_log(directory).close()


def test_fully_corrupt_high_water_file_is_detected(directory: Path) -> None:
    for block in range(BLOCKS):
        flip_bit(directory / "high-water", block * BLOCK_BYTES + 40)  # a byte of the mark, past its format version
    with pytest.raises(LogIntegrityError, match=r"no block of .*high-water is intact"):
        open_sqlite_acceptor_log(directory)


def test_unknown_format_versions_are_rejected(directory: Path, tmp_path: Path) -> None:
    newer = copy_directory(directory, tmp_path / "newer")
    connection = sqlite3.connect(newer / "acceptor.db")
    connection.execute("PRAGMA user_version = 9")
    connection.close()
    with pytest.raises(UnknownFormat, match="the acceptor log has format version 9"):
        open_sqlite_acceptor_log(newer)

    for block in range(BLOCKS):
        flip_bit(directory / "high-water", block * BLOCK_BYTES + 8, bit=1)  # turns the version field from 1 into 3
    with pytest.raises(UnknownFormat, match="high-water has format version 3"):
        open_sqlite_acceptor_log(directory)


def test_corrupt_metadata_is_detected(directory: Path) -> None:
    edit_log_row(
        directory, "UPDATE meta SET value = replace(value, '\"node_id\":1', '\"node_id\":2') WHERE name = 'identity'"
    )
    with pytest.raises(CorruptMeta, match="the identity entry of the acceptor log is corrupt"):
        open_sqlite_acceptor_log(directory)


def test_non_sqlite_file_is_rejected(directory: Path) -> None:
    (directory / "acceptor.db").write_bytes(b"not a database " * 1000)
    with pytest.raises(UnreadableLog, match="file is not a database; this node must not vote"):
        open_sqlite_acceptor_log(directory)


def test_corrupt_schema_is_reported_on_one_line(directory: Path) -> None:
    """SQLite's message quotes the schema verbatim, including line breaks and invalid UTF-8."""
    log = directory / "acceptor.db"
    intact = log.read_bytes()
    for corrupt_schema in (b'CREATE TABL\xc5 "meta"', b'CREATE TABLE`"meta"'):
        log.write_bytes(intact.replace(b'CREATE TABLE "meta"', corrupt_schema))
        with pytest.raises(UnreadableLog, match=r"malformed database schema .*; this node must not") as caught:
            open_sqlite_acceptor_log(directory)
        assert caught.value.is_corruption
        assert "\n" not in str(caught.value)


def test_wrong_node_id_leaves_files_unchanged(directory: Path) -> None:
    before = contents(directory)
    with pytest.raises(WrongNode, match=re.escape(f"{directory} belongs to node 1, this is node 2")):
        open_sqlite_acceptor_log(directory, node_id=2)
    assert contents(directory) == before


def test_log_that_fails_verification_is_left_unchanged(directory: Path) -> None:
    edit_log_row(directory, "DELETE FROM records WHERE sequence = 5")
    before = contents(directory)
    with pytest.raises(LogIntegrityError):
        open_sqlite_acceptor_log(directory)
    assert contents(directory) == before


def test_interrupted_initialization_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:

    def power_failure(*_: object) -> None:
        raise OSError(5, "power failure")

    with monkeypatch.context() as patch:
        patch.setattr(HighWaterFile, "create", power_failure)
        with pytest.raises(DirectoryUnusable, match="power failure"):
            open_sqlite_acceptor_log(tmp_path / "data")
    with pytest.raises(WrongNode):
        open_sqlite_acceptor_log(tmp_path / "data", node_id=2)

    log = open_sqlite_acceptor_log(tmp_path / "data")
    assert log.identity.incarnation == 1
    log.close()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds([11], "bit-flips"))
def test_random_bit_flip_is_harmless_or_detected(directory: Path, tmp_path: Path, seed: int) -> None:
    log = open_sqlite_acceptor_log(directory)
    expected = log.recover(from_slot=Slot(0))
    log.close()
    rng = Random(seed)
    detected = 0
    for trial in range(60):
        victim = copy_directory(directory, tmp_path / str(trial))
        file = victim / rng.choice(("acceptor.db", "acceptor.db", "acceptor.db", "high-water"))
        used = [offset for offset, byte in enumerate(file.read_bytes()) if byte]
        flip_bit(file, rng.choice(used), rng.randrange(8))
        try:
            log = open_sqlite_acceptor_log(victim)
        except StorageError:
            detected += 1
            continue
        assert log.recover(from_slot=Slot(0)) == expected
        log.close()
        shutil.rmtree(victim)
    assert detected > 20  # about 38, depending on the seed


def test_write_failure_is_permanent(directory: Path) -> None:
    log = open_sqlite_acceptor_log(directory)
    log._connection.execute("PRAGMA query_only = ON")
    with pytest.raises(LogWriteFailed, match="attempt to write a readonly database"):
        log.append(write(promise(round_=2)))
    log._connection.execute("PRAGMA query_only = OFF")
    with pytest.raises(LogWriteFailed, match="an earlier write failed: attempt to write a readonly database"):
        log.append(write(promise(round_=2)))
    assert log.sequence == 5
    log.close()


def test_corruption_after_open_is_detected_on_read(directory: Path) -> None:
    log = open_sqlite_acceptor_log(directory)
    log._connection.execute("UPDATE records SET value = x'010100' WHERE sequence = 3")
    with pytest.raises(CorruptRecord, match="record 3 "):
        log.read_decided(Slot(0), Slot(4), bytes_max=1 << 20)
    log._connection.execute("DELETE FROM records WHERE sequence = 3")
    with pytest.raises(MissingRecord, match=r"record 3 .* nothing was found"):
        log.recover(from_slot=Slot(0))
    log.close()


def test_ignored_pragma_is_detected() -> None:
    """An in-memory database silently ignores the request for a WAL."""
    connection = sqlite3.connect(":memory:")
    with pytest.raises(PragmaRejected, match=r"journal_mode = WAL \(wal\): it is memory"):
        schema.set_pragma(connection, "journal_mode", value="WAL", expected="wal")
    connection.close()


def test_only_sync_advances_the_sequence_and_the_mark(directory: Path) -> None:
    log = open_sqlite_acceptor_log(directory)

    def reported() -> tuple[int, int]:
        mark = read_mark(log.directory.high_water)
        assert mark is not None
        return log.sequence, mark.sequence

    before = log.sequence
    log.append(LogWrite(WriteId(1), (PromiseRecord(Ballot(99, AcceptorId(1))),)), sync=False)
    assert reported() == (before, before)
    log.sync()
    log.on_synced()
    assert reported() == (before + 1, before + 1)
    log.close()


def test_peer_log_sequences_are_persisted_periodically(tmp_path: Path) -> None:
    """A node remembers how long each peer's log was, to notice if the peer loses records."""
    log = open_sqlite_acceptor_log(tmp_path / "data")
    log.record_peer_log_sequence(NodeId(2), log_sequence=1)
    log.append(write(promise(round_=1)))
    log.record_peer_log_sequence(NodeId(2), log_sequence=2)
    for round_ in range(2, 100):
        log.append(write(promise(round_)))
    crashed = copy_directory(tmp_path / "data", tmp_path / "killed")
    log.close()

    log = open_sqlite_acceptor_log(crashed)
    assert log.peer_log_sequence(NodeId(2)) == 2
    log.close()


def test_closing_stores_a_peer_log_sequence_that_commits_have_skipped(tmp_path: Path) -> None:
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        for number in (1, 2):
            log.record_peer_log_sequence(NodeId(2), log_sequence=number)
            log.append(write(promise(round_=number), accept(slot=0, round_=number, data=b"a")))
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        assert log.peer_log_sequence(NodeId(2)) == 2


def test_size_of_the_values_decides_when_to_checkpoint(directory: Path) -> None:
    database = directory / "acceptor.db"
    with closing(open_sqlite_acceptor_log(directory)) as log:
        before = database.stat().st_size
        log.append(write(accept(slot=4, round_=1, data=bytes(schema.CHECKPOINT_BYTES // 2))))
        assert database.stat().st_size == before
        log.append(write(accept(slot=5, round_=1, data=bytes(schema.CHECKPOINT_BYTES // 2))))
        assert database.stat().st_size > schema.CHECKPOINT_BYTES


def test_wal_is_checkpointed_and_reused(tmp_path: Path) -> None:
    log = open_sqlite_acceptor_log(tmp_path / "data")
    wal = tmp_path / "data" / "acceptor.db-wal"
    for slot in range(200):
        log.append(write(accept(slot=slot, round_=1, data=bytes(30_000))))
    assert wal.stat().st_size < 1.25 * schema.CHECKPOINT_BYTES
    assert (tmp_path / "data" / "acceptor.db").stat().st_size > 160 * 30_000, "most values must have left the WAL"
    log.close()


def test_truncation_shrinks_a_mostly_empty_file(tmp_path: Path) -> None:
    log = open_sqlite_acceptor_log(tmp_path)
    log.append(write(*(accept(slot=slot, round_=1, data=bytes(1 << 20)) for slot in range(16))))
    log.close()  # syncs the high-water mark, beyond which nothing is truncated
    log = open_sqlite_acceptor_log(tmp_path)
    log.truncate(first_slot=Slot(15))
    assert (tmp_path / "acceptor.db").stat().st_size < 14 << 20
    log.close()

    log = open_sqlite_acceptor_log(tmp_path)
    assert list(log.recover(from_slot=Slot(0)).accepted) == [15]
    log.close()


def test_truncation_that_releases_no_pages_forces_no_checkpoint(directory: Path) -> None:
    database = directory / "acceptor.db"
    with closing(open_sqlite_acceptor_log(directory)) as log:
        before = database.stat().st_size
        log.append(write(accept(slot=4, round_=1, data=bytes(schema.CHECKPOINT_BYTES // 2))))
        log.truncate(first_slot=Slot(2))
        assert database.stat().st_size == before


def use_every_table(directory: Path) -> None:
    with closing(open_sqlite_acceptor_log(directory)) as log:
        log.append(write(accept(slot=9, round_=9, data=bytes(50_000))))
    with closing(open_sqlite_acceptor_log(directory)) as log:  # only records below a synced mark can be deleted
        log.truncate(first_slot=Slot(10))
    open_sqlite_acceptor_log(directory).close()


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "stride"), [(0, 97), fresh("bit-flips", 19)])
def test_flipped_bit_in_the_structure_is_corruption_or_harmless(
    directory: Path, tmp_path: Path, seed: int, stride: int
) -> None:
    """Any other error would stop the node at every start, instead of making it recover from its peers."""
    content = (directory / "acceptor.db").read_bytes()
    texts_and_values = re.finditer(rb"[ -~\n]{24,}|(.)\1{500,}", content)
    skipped = {offset for match in texts_and_values for offset in range(match.start() + 4, match.end() - 4)}
    skipped |= {18, 60, 61, 62, 63}  # SQLite's format version and ours: a newer format is refused, never discarded
    used = [at for at in range(len(content)) if at not in skipped and any(content[max(0, at - 2) : at + 3])]
    detected, other_errors = 0, {}
    for offset, bit in list(product(used, range(8)))[seed % stride :: stride]:
        victim = copy_directory(directory, tmp_path / "victim")
        flip_bit(victim / "acceptor.db", offset, bit)
        try:
            use_every_table(victim)
        except StorageError as error:
            detected += 1
            if not error.is_corruption:
                other_errors[offset, bit] = str(error)
        shutil.rmtree(victim)
    assert not other_errors
    assert detected


def test_promise_with_a_slot_is_corrupt(tmp_path: Path) -> None:
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        log.append(write(promise(round_=1)))
    edit_log_row(tmp_path, "UPDATE records SET slot = -1")
    with pytest.raises(CorruptRecord, match="record 1 "):
        open_sqlite_acceptor_log(tmp_path)


def test_corrupt_index_is_detected(directory: Path) -> None:
    """Only writes use the index of the metadata."""
    database = directory / "acceptor.db"
    with closing(sqlite3.connect(database)) as connection:
        (page,) = connection.execute("SELECT rootpage FROM sqlite_master WHERE type = 'index'").fetchone()
    key = database.read_bytes().index(b"identity", (page - 1) * schema.PAGE_BYTES)
    flip_bit(database, key - 3, 6)  # the length of the entry's header
    with pytest.raises(UnreadableLog) as caught:
        open_sqlite_acceptor_log(directory)
    assert caught.value.is_corruption


@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM meta WHERE name = 'identity'",
        "DELETE FROM meta WHERE name = 'truncated_prefix'",
        "UPDATE records SET chain_hash = 7 WHERE sequence = 4",
    ],
)
def test_missing_or_mistyped_data_counts_as_corruption(directory: Path, damage: str) -> None:
    edit_log_row(directory, damage)
    with pytest.raises(StorageError) as caught:
        open_sqlite_acceptor_log(directory)
    assert caught.value.is_corruption


def test_log_that_is_only_unreachable_is_not_described_as_corrupt(tmp_path: Path) -> None:
    corrupt = UnreadableLog(tmp_path, reason="failed", is_corruption=True)
    assert str(UnreadableLog(tmp_path, reason="failed", is_corruption=False)) != str(corrupt)


def test_corrupt_freelist_is_detected_before_any_write(directory: Path) -> None:
    flip_bit(directory / "acceptor.db", 39)  # the number of free pages, in SQLite's header
    with closing(sqlite3.connect(directory / "acceptor.db")) as connection, pytest.raises(UnreadableLog):
        list(read_rows(connection, truncated_prefix=Mock(sequence=0), path=directory))


def test_full_disk_is_told_from_other_errors(tmp_path: Path) -> None:
    with pytest.raises(DiskFull), schema.translate_errors(tmp_path):
        raise OSError(errno.ENOSPC, "full")
    with pytest.raises(DiskFull), schema.translate_errors(tmp_path):
        raise sqlite_error(sqlite3.SQLITE_FULL)


def sqlite_error(code: int) -> sqlite3.Error:
    error = sqlite3.OperationalError("injected")
    error.sqlite_errorcode = code
    return error


def failing_once(connection: sqlite3.Connection, statement: str, code: int) -> Mock:
    """Return a connection on which the first statement that starts with `statement` fails."""
    errors, fault = [sqlite_error(code)], Fault()

    def execute(sql: str, *parameters: object) -> sqlite3.Cursor:
        if errors and sql.startswith(statement):
            fault.record_effect()
            raise errors.pop()
        return connection.execute(sql, *parameters)

    wrapper = Mock(wraps=connection, execute=execute)
    type(wrapper).in_transaction = property(lambda _self: connection.in_transaction)
    return wrapper


@pytest.mark.parametrize(("statement", "records"), [("INSERT", 1), ("BEGIN", 2), ("PRAGMA wal_checkpoint", 1)])
def test_io_error_is_never_retried_or_ignored(
    directory: Path, statement: str, records: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schema, "CHECKPOINT_BYTES", 0)
    with closing(open_sqlite_acceptor_log(directory)) as log:
        log._connection = failing_once(log._connection, statement, sqlite3.SQLITE_IOERR)
        with pytest.raises(LogWriteFailed):
            log.append(write(*[promise(round_=2)] * records))
    assert read_mark(directory / "high-water").sequence == 5, "closing must not vouch for the failed write"


@pytest.mark.parametrize(
    ("change", "reason", "is_corruption"),
    [
        ("ALTER TABLE records ADD COLUMN note", 'DROP COLUMN "note"', False),
        ("DROP TABLE records; CREATE TABLE records (sequence, kind)", "its table has 2 columns", True),
    ],
)
def test_added_column_is_told_from_a_damaged_table(
    directory: Path, change: str, reason: str, is_corruption: bool
) -> None:
    with closing(sqlite3.connect(directory / "acceptor.db")) as connection:
        connection.executescript(change)
    with pytest.raises(UnreadableLog, match=reason) as raised:
        open_sqlite_acceptor_log(directory)
    assert raised.value.is_corruption is is_corruption


@pytest.mark.parametrize("has_index", [False, True])
@pytest.mark.parametrize("code", [sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_IOERR])
def test_failed_write_names_an_addition_only_if_that_can_be_its_cause(
    directory: Path, code: int, has_index: bool
) -> None:
    if has_index:
        with closing(sqlite3.connect(directory / "acceptor.db")) as connection:
            connection.execute("CREATE INDEX by_slot ON records (slot)")
    with closing(open_sqlite_acceptor_log(directory)) as log:
        log._connection = failing_once(log._connection, "INSERT", code)
        with pytest.raises(LogWriteFailed) as raised:
            log.append(write(promise(round_=2)))
    assert ("by_slot" in str(raised.value)) is (has_index and code == sqlite3.SQLITE_CONSTRAINT)
    assert "(None)" not in str(raised.value)


def test_log_stays_usable_after_a_commit_or_a_checkpoint_finds_the_disk_full(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schema, "CHECKPOINT_BYTES", 0)
    records = write(promise(round_=2), promise(round_=3))
    with closing(open_sqlite_acceptor_log(directory)) as log:
        for statement in ("COMMIT", "PRAGMA wal_checkpoint"):
            log._connection = failing_once(log._connection, statement, sqlite3.SQLITE_FULL)
        with pytest.raises(DiskFull):
            log.append(records)
        log.append(records)
        assert log.sequence == 7


def test_preallocation_ignores_only_a_full_disk_or_a_lock(tmp_path: Path) -> None:
    for code in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY):
        schema.preallocate_wal(failing_once(Mock(), "", code), tmp_path / "wal")
    with pytest.raises(sqlite3.OperationalError):
        schema.preallocate_wal(failing_once(Mock(), "", sqlite3.SQLITE_IOERR), tmp_path / "wal")


def test_abandoned_log_can_be_opened_again(directory: Path) -> None:
    log = open_sqlite_acceptor_log(directory)
    log.abandon()
    log.abandon()
    open_sqlite_acceptor_log(directory).close()


def test_one_lock_keeps_other_programs_from_checkpointing_from_the_start(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock_class = Mock()
    monkeypatch.setattr(schema, "CheckpointLock", lock_class)
    monkeypatch.setattr(schema, "CHECKPOINT_BYTES", 0)
    with closing(open_sqlite_acceptor_log(directory)) as log:
        assert lock_class.return_value.take.call_count == 1
        log.append(write(promise(round_=2)))
        assert lock_class.return_value.take.call_count == 2, "a checkpoint drops the lock"
    lock_class.assert_called_once()
