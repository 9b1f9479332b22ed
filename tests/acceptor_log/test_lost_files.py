"""An open log whose files another program deletes or empties."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.acceptor_log import directory
from kvstore.acceptor_log.errors import LogWriteFailed
from tests.acceptor_log.helpers import accept, copy_directory, open_sqlite_acceptor_log, write


@pytest.mark.parametrize("name", ["high-water", "acceptor.db", "acceptor.db-wal"])
def test_append_returns_only_once_a_deleted_file_is_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(directory, "_DELETION_S", 0)
    with closing(open_sqlite_acceptor_log(tmp_path / "data")) as log:
        log.append(write(accept(0, 1, b"before")))
        (tmp_path / "data" / name).unlink()
        log.append(write(accept(1, 1, b"after")))
        crashed = copy_directory(tmp_path / "data", tmp_path / "crashed")
    with closing(open_sqlite_acceptor_log(crashed)) as log:
        assert log.sequence == 2


def test_append_to_an_emptied_wal_fails(tmp_path: Path) -> None:
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        log.append(write(accept(0, 1, b"before")))
        (tmp_path / "acceptor.db-wal").write_bytes(b"")
        with pytest.raises(LogWriteFailed):
            log.append(write(accept(1, 1, b"after")))


def test_deleted_store_is_not_written_again(tmp_path: Path) -> None:
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        for file in tmp_path.iterdir():
            file.unlink()
        with pytest.raises(LogWriteFailed):
            log.append(write(accept(0, 1, b"lost")))
    assert not list(tmp_path.iterdir())


def test_change_of_a_quiet_directory_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory, "_TIMESTAMP_RESOLUTION_S", 0)
    data = directory.DataDirectory(tmp_path)
    os.utime(tmp_path, (0, 0))
    assert [data.may_have_changed() for _ in range(3)] == [True, True, False]
    (tmp_path / "file").touch()
    assert data.may_have_changed()
