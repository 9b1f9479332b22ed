"""Which logs may be given to another node, and which identities a reset keeps."""

import errno
import shutil
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.acceptor_log import ClusterInfo, opening
from kvstore.acceptor_log.directory import DataDirectory
from kvstore.acceptor_log.errors import (
    StorageError,
    UnfinishedReset,
)
from kvstore.acceptor_log.opening import is_log_unused, read_node_id, reassign_unused_log, reset_log
from kvstore.paxos.types import NodeId
from tests.acceptor_log.helpers import NODE_ID, open_sqlite_acceptor_log, promise, write


def join(directory: Path) -> bytes:
    """Make the log's node a member of a cluster, and return its storage id."""
    with closing(open_sqlite_acceptor_log(directory)) as log:
        storage_ids = {NODE_ID: log.identity.storage_id}
        log.store_cluster_info(
            ClusterInfo(cluster_id=b"c", storage_ids=storage_ids, peers={NODE_ID: "a:1"}, reconfig_delay_slots=64)
        )
        assert log.replaced_log is None
        return log.identity.storage_id


def interrupt_reset(directory: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(opening, "_finish_reset", Mock(side_effect=OSError(errno.EIO, "injected")))
        with pytest.raises(StorageError):
            reset_log(directory)


def make_promise(directory: Path) -> None:
    with closing(open_sqlite_acceptor_log(directory)) as log:
        log.append(write(promise(round_=1)))


def reset_and_open(directory: Path) -> None:
    assert reset_log(directory)
    open_sqlite_acceptor_log(directory).close()


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    open_sqlite_acceptor_log(tmp_path / "data").close()
    return tmp_path / "data"


def test_unused_log_is_replaced_only_for_another_node(directory: Path) -> None:
    before = (directory / "high-water").read_bytes()
    reassign_unused_log(directory, node_id=NODE_ID)
    assert (directory / "high-water").read_bytes() == before
    reassign_unused_log(directory, node_id=NodeId(2))
    assert read_node_id(directory) == 2


@pytest.mark.parametrize("use", [make_promise, interrupt_reset, reset_and_open])
def test_used_log_is_never_given_to_another_node(directory: Path, use) -> None:
    use(directory)
    reassign_unused_log(directory, node_id=NodeId(2))
    assert read_node_id(directory) == NODE_ID


def test_used_log_is_left_alone_without_taking_its_lock(directory: Path) -> None:
    make_promise(directory)
    with closing(open_sqlite_acceptor_log(directory)):
        reassign_unused_log(directory, node_id=NodeId(2))
    assert read_node_id(directory) == NODE_ID


def test_log_that_is_used_just_before_the_lock_is_kept(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def lock_late(data: DataDirectory) -> None:
        monkeypatch.undo()
        make_promise(directory)
        data.lock()

    monkeypatch.setattr(DataDirectory, "lock", lock_late)
    reassign_unused_log(directory, node_id=NodeId(2))
    assert read_node_id(directory) == NODE_ID


@pytest.mark.parametrize("name", ["acceptor.db", "high-water"])
def test_either_file_shows_that_a_log_was_used(directory: Path, name: str) -> None:
    unused = (directory / name).read_bytes()
    join(directory)
    (directory / name).write_bytes(unused)
    assert not is_log_unused(directory)
    (directory / name).unlink()
    assert not is_log_unused(directory)


def test_files_of_another_node_or_of_two_logs_are_not_discarded(directory: Path, tmp_path: Path) -> None:
    assert not reset_log(directory, node_id=NodeId(2))
    open_sqlite_acceptor_log(tmp_path / "other").close()
    shutil.copy(tmp_path / "other/acceptor.db", directory)
    assert not is_log_unused(directory)
    assert not reset_log(directory)
    (directory / "acceptor.db").unlink()
    assert not is_log_unused(directory)
    with pytest.raises(StorageError) as caught:
        open_sqlite_acceptor_log(directory, node_id=2)
    assert not caught.value.is_corruption


def test_inspecting_a_missing_directory_does_not_create_it(tmp_path: Path) -> None:
    assert not is_log_unused(tmp_path / "missing")
    assert read_node_id(tmp_path / "missing") is None
    assert not (tmp_path / "missing").exists()


def test_inspecting_an_empty_directory_creates_no_file(tmp_path: Path) -> None:
    assert read_node_id(tmp_path) is None
    assert not any(tmp_path.iterdir())


def test_old_log_never_opens_once_a_reset_has_begun(directory: Path) -> None:
    interrupt_reset(directory)
    with pytest.raises(UnfinishedReset):
        open_sqlite_acceptor_log(directory)
    for name in ("acceptor.db", "high-water"):  # the reset got further
        (directory / name).unlink()
    assert read_node_id(directory) == NODE_ID
    reset_and_open(directory)


def test_resets_remember_every_storage_id_since_the_last_join(directory: Path) -> None:
    for _ in range(2):
        known_ids = [join(directory)]
        for _ in range(2):
            assert reset_log(directory)
            with closing(open_sqlite_acceptor_log(directory)) as log:
                assert log.replaced_log.was_member
                assert list(log.replaced_log.storage_ids) == known_ids
                known_ids.append(log.identity.storage_id)


def test_reset_believes_a_mark_that_shows_a_membership(directory: Path) -> None:
    reset_and_open(directory)
    before_joining = (directory / "acceptor.db").read_bytes()
    join(directory)
    assert (directory / "acceptor.db").read_bytes() != before_joining
    (directory / "acceptor.db").write_bytes(before_joining)
    assert reset_log(directory)
    with closing(open_sqlite_acceptor_log(directory)) as log:
        assert log.replaced_log.was_member


def test_metadata_that_is_only_in_the_wal_is_read(directory: Path) -> None:
    with closing(open_sqlite_acceptor_log(directory)) as log:
        assert opening.try_read_meta(directory / "acceptor.db").identity == log.identity
