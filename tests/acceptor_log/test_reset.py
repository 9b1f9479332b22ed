"""Log reset: replacing a corrupt acceptor log with an empty one that has a new storage id."""

from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.acceptor_log import ClusterInfo
from kvstore.acceptor_log.errors import DirectoryUnusable, StorageError
from kvstore.acceptor_log.opening import reassign_unused_log, reset_log
from kvstore.paxos.types import Slot
from tests.acceptor_log.helpers import (
    NODE_ID,
    accept,
    ballot,
    contents,
    copy_directory,
    edit_log_row,
    open_sqlite_acceptor_log,
    promise,
    write,
)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """The data directory of a stopped cluster member that has promised and voted."""
    directory = tmp_path / "node"
    log = open_sqlite_acceptor_log(directory)
    storage_ids = {NODE_ID: log.identity.storage_id}
    log.store_cluster_info(
        ClusterInfo(cluster_id=b"cluster!", storage_ids=storage_ids, peers={NODE_ID: "a:1"}, reconfig_delay_slots=64)
    )
    log.append(write(promise(round_=1), accept(slot=0, round_=1, data=b"a"), accept(slot=1, round_=1, data=b"b")))
    log.close()
    return directory


def corrupt_record(directory: Path) -> None:
    edit_log_row(directory, "UPDATE records SET value = x'0101FF' WHERE sequence = 2")


def delete_database(directory: Path) -> None:
    (directory / "acceptor.db").unlink()


def empty_database(directory: Path) -> None:
    (directory / "acceptor.db").write_bytes(b"")


def delete_high_water(directory: Path) -> None:
    (directory / "high-water").unlink()


def roll_back_database(directory: Path) -> None:
    older = (directory / "acceptor.db").read_bytes()
    log = open_sqlite_acceptor_log(directory)
    log.append(write(accept(slot=2, round_=1, data=b"c")))
    log.close()
    (directory / "acceptor.db").write_bytes(older)


def overwrite_database(directory: Path) -> None:
    (directory / "acceptor.db").write_bytes(b"no database" * 1000)


def corrupt_schema(directory: Path) -> None:
    log = directory / "acceptor.db"
    log.write_bytes(log.read_bytes().replace(b'CREATE TABLE "meta"', b'CREATE TABL\xc5 "meta"'))


CORRUPTIONS = (
    corrupt_record,
    delete_database,
    empty_database,
    delete_high_water,
    roll_back_database,
    overwrite_database,
    corrupt_schema,
)


def assert_corrupt(directory: Path) -> None:
    with pytest.raises(StorageError) as caught:
        open_sqlite_acceptor_log(directory)
    assert caught.value.is_corruption


@pytest.mark.parametrize("corrupt", CORRUPTIONS)
def test_reset_gives_a_new_storage_id_and_remembers_the_old_one(
    directory: Path, corrupt: Callable[[Path], None]
) -> None:
    log = open_sqlite_acceptor_log(directory)
    before = log.identity
    log.close()
    corrupt(directory)
    assert_corrupt(directory)
    assert reset_log(directory, node_id=NODE_ID)
    log = open_sqlite_acceptor_log(directory)
    recovered = log.recover(from_slot=Slot(0))
    assert log.identity.storage_id != before.storage_id
    assert (log.replaced_log.storage_ids, log.replaced_log.cluster_id) == ((before.storage_id,), b"cluster!")
    assert (log.cluster_info, recovered.accepted, recovered.promised) == (None, {}, ballot(0, 0))
    log.close()


def test_reset_keeps_readable_metadata(directory: Path) -> None:
    """Startup resets the log while the error is still referenced, which must not keep the database locked."""
    corrupt_record(directory)
    with pytest.raises(StorageError) as caught:
        open_sqlite_acceptor_log(directory)
    assert reset_log(directory, node_id=NODE_ID), caught.value
    log = open_sqlite_acceptor_log(directory)
    assert log.replaced_log.addresses == ("a:1",)
    log.close()


def test_reset_keeps_old_database(directory: Path) -> None:
    content = (directory / "acceptor.db").read_bytes()
    assert reset_log(directory, node_id=NODE_ID)
    assert (directory / "acceptor.db.damaged").read_bytes() == content


@pytest.mark.slow
@pytest.mark.parametrize("corrupt", CORRUPTIONS)
def test_identity_survives_failure_of_each_rename(
    directory: Path, corrupt: Callable[[Path], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    log = open_sqlite_acceptor_log(directory)
    before = log.identity
    log.abandon()  # closes the log as a crash would, leaving its WAL file behind
    corrupt(directory)
    assert_corrupt(copy_directory(directory, directory.with_name("copy")))  # opening the original could change its WAL
    rename, failures, renames_left = Path.rename, 0, 0

    def failing_rename(old: Path, new: Path) -> Path:
        nonlocal renames_left
        if not renames_left:
            raise OSError(5, "Input/output error", str(old))
        renames_left -= 1
        return rename(old, new)

    monkeypatch.setattr(Path, "rename", failing_rename)
    while True:
        renames_left = min(failures, 1)  # each retry gets one rename further
        try:
            assert reset_log(directory, node_id=NODE_ID)
            break
        except DirectoryUnusable:
            failures += 1
        assert_corrupt(directory)
    assert failures >= 2
    monkeypatch.undo()
    log = open_sqlite_acceptor_log(directory)
    assert log.replaced_log.storage_ids == (before.storage_id,)
    log.close()


def test_reset_without_readable_identity_changes_nothing(directory: Path) -> None:
    overwrite_database(directory)
    delete_high_water(directory)
    before = contents(directory)
    assert not reset_log(directory, node_id=NODE_ID)
    assert contents(directory) == before


def test_second_reset_keeps_the_files_of_the_first(directory: Path) -> None:
    first = {(directory / name).read_bytes() for name in ("acceptor.db", "high-water")}
    for _ in range(2):
        assert reset_log(directory, node_id=NODE_ID)
        open_sqlite_acceptor_log(directory).abandon()
    assert first <= {file.read_bytes() for file in directory.iterdir()}


def test_wal_that_was_left_over_is_not_given_another_database(directory: Path) -> None:
    (directory / "acceptor.db.damaged-wal").write_bytes(b"of a database that the operator has deleted")
    assert reset_log(directory, node_id=NODE_ID)
    assert not (directory / "acceptor.db.damaged").exists()


def test_reassigning_an_unused_log_keeps_the_files_of_earlier_repairs(tmp_path: Path) -> None:
    open_sqlite_acceptor_log(tmp_path).close()
    (tmp_path / "acceptor.db.damaged").write_bytes(b"earlier")
    reassign_unused_log(tmp_path, node_id=NODE_ID + 1)
    assert [file.read_bytes() for file in tmp_path.glob("*.damaged*")] == [b"earlier"]
