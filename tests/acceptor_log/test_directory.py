"""The data directory: permissions and the process lock."""

import errno
import fcntl
import os
import re
import signal
import stat
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.acceptor_log.directory import (
    INNER_DIRECTORY,
    RESTORE_MARKER,
    DataDirectory,
    is_newly_restored,
    is_state_lost,
    pending_replacement,
    set_aside,
)
from kvstore.acceptor_log.errors import (
    DirectoryLocked,
    DirectoryUnusable,
    LogWriteFailed,
)
from kvstore.acceptor_log.opening import read_node_id
from kvstore.paxos.types import Slot
from tests.acceptor_log.helpers import open_sqlite_acceptor_log, promise, write

PROJECT = Path(__file__).parents[2]

# Appends Paxos votes forever, one per slot. After each durable write it prints `log.sequence`, the number of records.
APPENDER = """
import sys
from pathlib import Path
from tests.acceptor_log.helpers import accept, open_sqlite_acceptor_log, write
log = open_sqlite_acceptor_log(Path(sys.argv[1]))
slot = 0
while True:
    log.append(write(accept(slot, round_=1, data=b"value")))
    slot += 1
    print(log.sequence, flush=True)
"""


def test_new_directory_has_mode_0700(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        open_sqlite_acceptor_log(tmp_path / "deep" / "data").close()
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "deep" / "data").stat().st_mode) == 0o700


def test_own_files_become_private_and_others_are_left_alone(tmp_path: Path) -> None:
    open_sqlite_acceptor_log(tmp_path).close()
    (tmp_path / "notes").touch()
    for path in (tmp_path, *tmp_path.iterdir()):
        path.chmod(0o775)
    open_sqlite_acceptor_log(tmp_path).close()
    shared = [path for path in (tmp_path, *tmp_path.iterdir()) if path.stat().st_mode & 0o077]
    assert shared == [tmp_path, tmp_path / "notes"]


def test_file_that_is_private_already_gets_no_more_permissions(tmp_path: Path) -> None:
    kept = tmp_path / "state.db.damaged"
    kept.touch(mode=0o400)
    open_sqlite_acceptor_log(tmp_path).close()
    assert stat.S_IMODE(kept.stat().st_mode) == 0o400


def test_regular_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("a file")
    with pytest.raises(DirectoryUnusable, match="Not a directory"):
        open_sqlite_acceptor_log(tmp_path / "data")
    with pytest.raises(DirectoryUnusable, match=r"cannot use .*below"):
        open_sqlite_acceptor_log(tmp_path / "data" / "below")


def test_second_open_in_same_process_is_rejected(tmp_path: Path) -> None:
    log = open_sqlite_acceptor_log(tmp_path / "data")
    with pytest.raises(DirectoryLocked, match=f"is in use by process {os.getpid()};"):
        open_sqlite_acceptor_log(tmp_path / "data")
    log.close()
    open_sqlite_acceptor_log(tmp_path / "data").close()


def test_lock_is_refused_before_its_holder_has_written_its_pid(tmp_path: Path) -> None:
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        log.directory._lock_file.write_bytes(b"")
        with pytest.raises(DirectoryLocked):
            open_sqlite_acceptor_log(tmp_path)


def test_unlocking_again_leaves_the_lock_of_the_next_holder(tmp_path: Path) -> None:
    first = DataDirectory(tmp_path)
    first.lock()
    first.unlock()
    with closing(open_sqlite_acceptor_log(tmp_path)):
        first.unlock()
        with pytest.raises(DirectoryLocked):
            first.lock()


def test_lock_file_that_its_holder_removes_just_then_locks_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    holder = DataDirectory(tmp_path)
    holder.lock()

    def lock_late(fd: int, operation: int) -> None:
        monkeypatch.undo()
        holder.remove_lock()
        fcntl.flock(fd, operation)

    monkeypatch.setattr(fcntl, "flock", lock_late)
    with pytest.raises(DirectoryLocked):
        DataDirectory(tmp_path).lock()


def test_state_is_lost_if_sqlite_would_take_it_for_a_new_one(tmp_path: Path) -> None:
    assert is_state_lost(tmp_path)
    for size in range(3):
        (tmp_path / "state.db").write_bytes(bytes(size))
        assert is_state_lost(tmp_path) is (size < 2)


def test_unreachable_file_is_not_reported_as_missing(tmp_path: Path) -> None:
    with closing(open_sqlite_acceptor_log(tmp_path)) as log, pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "stat", Mock(side_effect=OSError(errno.ETIMEDOUT, "timed out", log.directory.acceptor_db)))
        missing = log.directory.find_missing()
        os.stat.assert_called()
    assert missing is None


def test_sigkill_releases_lock_and_keeps_acknowledged_records(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", APPENDER, str(tmp_path / "data")], stdout=subprocess.PIPE, text=True, cwd=PROJECT
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "1\n"
        with pytest.raises(DirectoryLocked, match=re.escape(f"{tmp_path}/data is in use by process {process.pid};")):
            open_sqlite_acceptor_log(tmp_path / "data")
        output = [process.stdout.readline() for _ in range(40)]
        process.send_signal(signal.SIGKILL)
        output += [line for line in process.stdout if line.endswith("\n")]
        last_acknowledged = int(output[-1])

    log = open_sqlite_acceptor_log(tmp_path / "data")

    assert log.sequence >= last_acknowledged >= 41
    assert log.recover(from_slot=Slot(0)).log_end == log.sequence  # `log_end` is one past the highest slot
    assert log.identity.incarnation == 2
    log.close()


@pytest.mark.parametrize(
    ("damaged", "owner"), [(["acceptor.db"], 7), (["high-water"], 7), (["acceptor.db", "high-water"], None)]
)
def test_either_file_tells_which_node_owns_the_directory(tmp_path: Path, damaged: list[str], owner: int | None) -> None:
    assert read_node_id(tmp_path / "missing") is None
    open_sqlite_acceptor_log(tmp_path, node_id=7).close()
    for name in damaged:
        (tmp_path / name).write_bytes(b"damaged" * 1000)
    assert read_node_id(tmp_path) == owner


@pytest.mark.parametrize("name", [INNER_DIRECTORY, "member"])
def test_no_second_store_is_created_beside_data_in_a_subdirectory(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    with pytest.raises(DirectoryUnusable):
        DataDirectory(tmp_path)
    (tmp_path / "acceptor.db").touch()
    DataDirectory(tmp_path)


def test_only_own_files_are_checked_for_what_other_users_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    check = Mock()  # creating another user's file would need root
    monkeypatch.setattr("kvstore.acceptor_log.directory.check_leftovers", check)
    (tmp_path / "lock").touch()
    (tmp_path / "notes").touch()
    DataDirectory(tmp_path)
    check.assert_called_once_with(tmp_path, ["lock"])


def test_making_files_private_follows_no_link_and_keeps_folders_usable(tmp_path: Path) -> None:
    data = DataDirectory(tmp_path)
    (tmp_path / "notes").touch(0o644)
    (tmp_path / "audit.log").symlink_to("notes")
    (tmp_path / "old-cluster").mkdir(0o755)
    (tmp_path / "reserve").touch(0o644)
    data.lock()
    data.unlock()
    modes = [stat.S_IMODE((tmp_path / name).stat().st_mode) for name in ("notes", "old-cluster", "reserve")]
    assert modes == [0o644, 0o700, 0o600]


def test_log_takes_no_write_once_another_process_could_lock_the_directory(tmp_path: Path) -> None:
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        (tmp_path / "lock").unlink()
        (tmp_path / "lock").touch()
        with pytest.raises(LogWriteFailed):
            log.append(write(promise(round_=1)))


def test_locking_finishes_an_interrupted_replacement(tmp_path: Path) -> None:
    data = DataDirectory(tmp_path)
    data.acceptor_db.write_text("old")
    data.acceptor_db_wal.write_text("old")
    pending_replacement(data.acceptor_db).write_text("new")
    data.lock()
    data.unlock()
    assert data.acceptor_db.read_text() == "new"
    assert not data.acceptor_db_wal.exists()


def test_file_is_set_aside_with_its_wal(tmp_path: Path) -> None:
    assert set_aside(tmp_path / "db") is None
    (tmp_path / "db").touch()
    (tmp_path / "db-wal").write_text("the last commits")
    kept = set_aside(tmp_path / "db")
    assert Path(f"{kept}-wal").read_text() == "the last commits"


def test_lock_that_cannot_record_its_pid_fails_unless_that_is_allowed(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(os, "pwrite", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    directory = DataDirectory(tmp_path)
    with pytest.raises(DirectoryUnusable, match="No space left"):
        directory.lock()
    directory.lock(must_write=False)
    with pytest.raises(DirectoryLocked):
        DataDirectory(tmp_path).lock()
    directory.remove_lock()


@pytest.mark.parametrize("has_marker", [False, True])
@pytest.mark.parametrize("has_state", [False, True])
def test_finished_restore_has_both_the_marker_and_a_state(tmp_path: Path, has_marker: bool, has_state: bool) -> None:
    if has_marker:
        (tmp_path / RESTORE_MARKER).touch()
    if has_state:
        (tmp_path / "state.db").write_bytes(b"rows")
    assert is_newly_restored(tmp_path) == (has_marker and has_state)
