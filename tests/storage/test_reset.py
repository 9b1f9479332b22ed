"""Log reset: replacing a corrupt acceptor log with an empty, recovering one that has the same identity."""

import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.paxos.durability import RecoveryDoneRecord
from kvstore.paxos.types import Slot
from kvstore.storage import ClusterInfo
from kvstore.storage.errors import DirectoryUnusable, StorageError
from kvstore.storage.recovery import reset_log
from tests.storage.helpers import NODE_ID, accept, ballot, contents, edit, open_sqlite, promise, write


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """The data directory of a stopped cluster member that has promised and voted."""
    directory = tmp_path / "node"
    log = open_sqlite(directory)
    storage_ids = {NODE_ID: log.identity.storage_id}
    log.store_cluster_info(
        ClusterInfo(cluster_id=b"cluster!", storage_ids=storage_ids, peers={NODE_ID: "a:1"}, alpha=64)
    )
    log.append(write(promise(1), accept(0, 1, b"a"), accept(1, 1, b"b")))
    log.close()
    return directory


def corrupt_record(directory: Path) -> None:
    edit(directory, "UPDATE records SET value = x'0101FF' WHERE sequence = 2")


def delete_database(directory: Path) -> None:
    (directory / "acceptor.db").unlink()


def delete_high_water(directory: Path) -> None:
    (directory / "high-water").unlink()


def roll_back_database(directory: Path) -> None:
    older = (directory / "acceptor.db").read_bytes()
    log = open_sqlite(directory)
    log.append(write(accept(2, 1, b"c")))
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
    delete_high_water,
    roll_back_database,
    overwrite_database,
    corrupt_schema,
)


def assert_corrupt(directory: Path) -> None:
    with pytest.raises(StorageError) as caught:
        open_sqlite(directory)
    assert caught.value.is_corruption


@pytest.mark.parametrize("corrupt", CORRUPTIONS)
def test_reset_keeps_identity_and_advances_counters(directory: Path, corrupt: Callable[[Path], None]) -> None:
    log = open_sqlite(directory)
    before, sequence = log.identity, log.sequence
    log.close()
    corrupt(directory)
    assert_corrupt(directory)
    assert reset_log(directory, node_id=NODE_ID)
    log = open_sqlite(directory)
    recovered = log.recover(from_slot=Slot(0))
    assert (log.identity.node_id, log.identity.storage_id) == (before.node_id, before.storage_id)
    assert log.identity.incarnation > before.incarnation + 1000
    assert log.sequence > sequence + 1_000_000
    assert (recovered.is_recovering, recovered.accepted, recovered.promised) == (True, {}, ballot(0, 0))
    log.close()


def test_resetting_same_copy_twice_reuses_no_counters(
    directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Requests are deduplicated by incarnation, so reusing one would make new requests look like retries."""
    shutil.copytree(directory, tmp_path / "old")
    now = 1_800_000_000.0
    monkeypatch.setattr(time, "time", lambda: now)
    seen = []
    for _ in range(2):
        shutil.rmtree(directory)
        shutil.copytree(tmp_path / "old", directory)
        assert reset_log(directory, node_id=NODE_ID)
        for _ in range(3):
            log = open_sqlite(directory)
            log.append(write(promise(1)))
            seen.append((log.identity.incarnation, log.sequence))
            log.close()
        now += 10
    incarnations, sequences = zip(*seen, strict=True)
    assert list(incarnations) == sorted(set(incarnations))
    assert list(sequences) == sorted(set(sequences))


def test_counters_advance_when_clock_goes_backwards(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 0.0)
    log = open_sqlite(directory)
    before, sequence = log.identity, log.sequence
    log.close()
    assert reset_log(directory, node_id=NODE_ID)
    log = open_sqlite(directory)
    assert log.identity.incarnation > before.incarnation + 1000
    assert log.sequence > sequence + 1_000_000
    log.close()


def test_recovery_state_survives_restart_and_truncation(directory: Path) -> None:
    corrupt_record(directory)
    assert reset_log(directory, node_id=NODE_ID)
    log = open_sqlite(directory)
    log.append(write(promise(5)))
    log.truncate(first_slot=Slot(7))
    log.close()
    log = open_sqlite(directory)
    assert log.recover(from_slot=Slot(7)).is_recovering
    log.append(write(accept(7, 5, b"found"), RecoveryDoneRecord(ballot(5))))
    assert not log.recover(from_slot=Slot(7)).is_recovering
    log.close()
    log = open_sqlite(directory)
    assert not log.recover(from_slot=Slot(7)).is_recovering
    log.truncate(first_slot=Slot(8))
    log.close()
    log = open_sqlite(directory)
    recovered = log.recover(from_slot=Slot(8))
    assert (recovered.is_recovering, recovered.promised) == (False, ballot(5))
    log.close()


def test_reset_keeps_readable_metadata(directory: Path) -> None:
    """Startup resets the log while the error is still referenced, which must not keep the database locked."""
    corrupt_record(directory)
    with pytest.raises(StorageError) as caught:
        open_sqlite(directory)
    assert reset_log(directory, node_id=NODE_ID), caught.value
    log = open_sqlite(directory)
    assert log.cluster_info is not None
    log.close()


def test_reset_keeps_old_database(directory: Path) -> None:
    content = (directory / "acceptor.db").read_bytes()
    assert reset_log(directory, node_id=NODE_ID)
    assert (directory / "acceptor.db.damaged").read_bytes() == content


@pytest.mark.parametrize("old_file", ["acceptor.db", "high-water"])
def test_interrupted_reset_is_detected_and_repeatable(directory: Path, tmp_path: Path, old_file: str) -> None:
    shutil.copytree(directory, tmp_path / "old")
    assert reset_log(directory, node_id=NODE_ID)
    shutil.copy(tmp_path / "old" / old_file, directory / old_file)
    assert_corrupt(directory)
    assert reset_log(directory, node_id=NODE_ID)
    log = open_sqlite(directory)
    assert log.recover(from_slot=Slot(0)).is_recovering
    log.close()


@pytest.mark.parametrize("corrupt", CORRUPTIONS)
def test_identity_survives_failure_of_each_rename(
    directory: Path, corrupt: Callable[[Path], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    log = open_sqlite(directory)
    before = log.identity
    log.abandon()  # leaves its WAL
    corrupt(directory)
    rename, failures, renames_left = Path.rename, 0, 0

    def failing_rename(old: Path, new: Path) -> Path:
        nonlocal renames_left
        if not renames_left:
            raise OSError(5, "Input/output error", str(old))
        renames_left -= 1
        return rename(old, new)

    monkeypatch.setattr(Path, "rename", failing_rename)
    while True:
        renames_left = failures
        try:
            assert reset_log(directory, node_id=NODE_ID)
            break
        except DirectoryUnusable:
            failures += 1
        assert_corrupt(directory)
    assert failures >= 2
    log = open_sqlite(directory)
    assert (log.identity.node_id, log.identity.storage_id) == (before.node_id, before.storage_id)
    assert log.recover(from_slot=Slot(0)).is_recovering
    log.close()


def test_reset_without_readable_identity_changes_nothing(directory: Path) -> None:
    overwrite_database(directory)
    delete_high_water(directory)
    before = contents(directory)
    assert not reset_log(directory, node_id=NODE_ID)
    assert contents(directory) == before
