"""A log that cannot be vouched for is begun anew: the same node, which knows that it has forgotten (L11)."""

import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.paxos.durability import RecoveryDoneRecord
from kvstore.paxos.types import Slot
from kvstore.storage.errors import DirectoryUnusable, StorageError
from kvstore.storage.recovery import reset_log
from tests.storage.helpers import ME, accept, ballot, edit, open_sqlite, promise, write


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A stopped node that belongs to a cluster, and has promised and voted."""
    directory = tmp_path / "node"
    log = open_sqlite(directory)
    log.store_cluster_info(
        cluster_id=b"cluster!", storage_ids={ME: log.identity.storage_id}, peers={ME: "here:1"}, alpha=64
    )
    log.append(write(promise(1), accept(0, 1, b"a"), accept(1, 1, b"b")))
    log.close()
    return directory


def flip_a_record(directory: Path) -> None:
    edit(directory, "UPDATE records SET value = x'0101FF' WHERE sequence = 2")


def lose_the_database(directory: Path) -> None:
    (directory / "acceptor.db").unlink()


def lose_the_witness(directory: Path) -> None:
    (directory / "high-water").unlink()


def put_an_older_database_back(directory: Path) -> None:
    older = (directory / "acceptor.db").read_bytes()
    log = open_sqlite(directory)
    log.append(write(accept(2, 1, b"c")))
    log.close()
    (directory / "acceptor.db").write_bytes(older)


def overwrite_the_database(directory: Path) -> None:
    (directory / "acceptor.db").write_bytes(b"no database" * 1000)


def break_the_schema(directory: Path) -> None:
    log = directory / "acceptor.db"
    log.write_bytes(log.read_bytes().replace(b'CREATE TABLE "meta"', b'CREATE TABL\xc5 "meta"'))


DAMAGES = (
    flip_a_record,
    lose_the_database,
    lose_the_witness,
    put_an_older_database_back,
    overwrite_the_database,
    break_the_schema,
)


@pytest.mark.parametrize("damage", DAMAGES)
def test_it_is_the_same_node_without_a_past(directory: Path, damage: Callable[[Path], None]) -> None:
    """It has its birth id and knows that it has forgotten. Its numbers are far beyond all that peers have seen."""
    log = open_sqlite(directory)
    before, sequence = log.identity, log.sequence
    log.close()
    damage(directory)
    with pytest.raises(StorageError) as refused:
        open_sqlite(directory)
    assert refused.value.is_corruption
    assert reset_log(directory, node_id=ME)
    log = open_sqlite(directory)
    found = log.recover(from_slot=Slot(0))
    assert (log.identity.node_id, log.identity.storage_id) == (before.node_id, before.storage_id)
    assert log.identity.incarnation > before.incarnation + 1000
    assert log.sequence > sequence + 1_000_000
    assert (found.is_recovering, found.accepted, found.promised) == (True, {}, ballot(0, 0))
    log.close()


def test_the_numbers_of_a_log_that_was_begun_anew_are_never_used_again(
    directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody puts the same old copy back twice, and twice the log is begun anew. Once both began with what the copy
    said: with the same incarnation, by which requests are told from repeated ones."""
    shutil.copytree(directory, tmp_path / "old")
    now = 1_800_000_000.0
    monkeypatch.setattr(time, "time", lambda: now)
    seen = []
    for _ in range(2):
        shutil.rmtree(directory)
        shutil.copytree(tmp_path / "old", directory)
        assert reset_log(directory, node_id=ME)
        for _ in range(3):
            log = open_sqlite(directory)
            log.append(write(promise(1)))
            seen.append((log.identity.incarnation, log.sequence))
            log.close()
        now += 10
    incarnations, sequences = zip(*seen, strict=True)
    assert list(incarnations) == sorted(set(incarnations))
    assert list(sequences) == sorted(set(sequences))


def test_a_clock_that_has_gone_back_gives_no_lower_numbers(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 0.0)
    log = open_sqlite(directory)
    before, sequence = log.identity, log.sequence
    log.close()
    assert reset_log(directory, node_id=ME)
    log = open_sqlite(directory)
    assert log.identity.incarnation > before.incarnation + 1000
    assert log.sequence > sequence + 1_000_000
    log.close()


def test_it_remembers_that_it_has_forgotten_until_it_is_healed(directory: Path) -> None:
    """Over restarts and cuts; and over these too that the others have vouched for it."""
    flip_a_record(directory)
    assert reset_log(directory, node_id=ME)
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
    found = log.recover(from_slot=Slot(8))
    assert (found.is_recovering, found.promised) == (False, ballot(5))
    log.close()


def test_the_old_files_are_kept(directory: Path) -> None:
    content = (directory / "acceptor.db").read_bytes()
    assert reset_log(directory, node_id=ME)
    assert (directory / "acceptor.db.damaged").read_bytes() == content


@pytest.mark.parametrize("lost", ["acceptor.db", "high-water"])
def test_a_crash_on_the_way_is_found_and_it_is_done_again(directory: Path, tmp_path: Path, lost: str) -> None:
    """Whichever of the two files is still the old one: they do not belong together."""
    shutil.copytree(directory, tmp_path / "old")
    assert reset_log(directory, node_id=ME)
    shutil.copy(tmp_path / "old" / lost, directory / lost)
    with pytest.raises(StorageError) as refused:
        open_sqlite(directory)
    assert refused.value.is_corruption
    assert reset_log(directory, node_id=ME)
    log = open_sqlite(directory)
    assert log.recover(from_slot=Slot(0)).is_recovering
    log.close()


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_disk_that_fails_on_the_way_costs_nobody_his_name(
    directory: Path, damage: Callable[[Path], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """At each file that gets another name, one after the other. It is still the same node."""
    log = open_sqlite(directory)
    before = log.identity
    log.abandon()  # leaves its WAL
    damage(directory)
    rename, failures, works = Path.rename, 0, 0

    def fail_later(old: Path, new: Path) -> Path:
        nonlocal works
        if not works:
            raise OSError(5, "Input/output error", str(old))
        works -= 1
        return rename(old, new)

    monkeypatch.setattr(Path, "rename", fail_later)
    while True:
        works = failures
        try:
            assert reset_log(directory, node_id=ME)
            break
        except DirectoryUnusable:
            failures += 1
        with pytest.raises(StorageError) as refused:
            open_sqlite(directory)
        assert refused.value.is_corruption
    assert failures >= 2
    log = open_sqlite(directory)
    assert (log.identity.node_id, log.identity.storage_id) == (before.node_id, before.storage_id)
    assert log.recover(from_slot=Slot(0)).is_recovering
    log.close()


def test_who_does_not_know_who_it_is_begins_nothing(directory: Path) -> None:
    overwrite_the_database(directory)
    lose_the_witness(directory)
    before = {file.name: file.read_bytes() for file in directory.iterdir()}
    assert not reset_log(directory, node_id=ME)
    assert {file.name: file.read_bytes() for file in directory.iterdir()} == before
