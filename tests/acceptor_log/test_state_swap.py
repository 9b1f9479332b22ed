"""Opening the state database (the SQLite file with the keys) read-only while another thread replaces the file."""

import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.acceptor_log.directory import block_new_state_readers, open_state_read_only, replace_database

SWAPS = 100


def open_writer(state: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(state, isolation_level=None)
    connection.execute("PRAGMA journal_mode = WAL")
    connection.execute("PRAGMA wal_autocheckpoint = 0")
    connection.execute("CREATE TABLE IF NOT EXISTS versions (version INTEGER)")
    return connection


def swap_repeatedly(state: Path) -> None:
    writer = open_writer(state)
    for version in range(SWAPS):
        new = state.with_name("new.db")
        with closing(open_writer(new)) as connection:
            connection.executemany("INSERT INTO versions VALUES (?)", [(version,)] * 50)
        with block_new_state_readers(), closing(writer):
            writer = replace_database(new, state, reopen=lambda: open_writer(state))
        # Leave changes in the WAL, so that readers have to use it too.
        writer.execute("UPDATE versions SET version = version + 1000")
    writer.close()


def read_during_swaps(state: Path) -> None:
    with closing(open_writer(state)):
        pass
    swap_thread = threading.Thread(target=swap_repeatedly, args=(state,))
    swap_thread.start()
    seen = set()
    while swap_thread.is_alive():
        with closing(open_state_read_only(state)) as connection:
            versions = connection.execute("SELECT DISTINCT version FROM versions").fetchall()
            assert len(versions) <= 1, versions
            seen.update(version % 1000 for (version,) in versions)
            assert connection.execute("PRAGMA quick_check(1)").fetchone() == ("ok",)
    swap_thread.join()
    assert len(seen) > 1, "no swap happened between two reads"


@pytest.mark.slow
def test_reader_sees_old_or_new_database(tmp_path: Path) -> None:
    """Runs in a subprocess, because the failure mode is SIGBUS."""
    result = subprocess.run(
        [sys.executable, __file__, str(tmp_path / "state.db")], capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stderr) == (0, "")


if __name__ == "__main__":
    # Switch threads often, to make a race likely.
    sys.setswitchinterval(1e-5)
    read_during_swaps(Path(sys.argv[1]))
