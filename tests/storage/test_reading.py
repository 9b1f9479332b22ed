"""A state may be read while another one takes its place."""

import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.snapshot.install import replace_database
from kvstore.storage.directory import open_state_read_only, state_swap_lock

EXCHANGES = 100


def own(state: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(state, isolation_level=None)
    connection.execute("PRAGMA journal_mode = WAL")
    connection.execute("PRAGMA wal_autocheckpoint = 0")
    connection.execute("CREATE TABLE IF NOT EXISTS facts (version INTEGER)")
    return connection


def exchange_often(state: Path) -> None:
    """The owner goes on from one state to the next, and writes to each."""
    owner = own(state)
    for version in range(EXCHANGES):
        new = state.with_name("new.db")
        with closing(own(new)) as connection:
            connection.executemany("INSERT INTO facts VALUES (?)", [(version,)] * 50)
        while True:
            with state_swap_lock():
                if owner.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]:
                    continue  # somebody reads
                owner.close()
                replace_database(new, state)
                owner = own(state)
                break
        owner.execute("UPDATE facts SET version = version + 1000")
    owner.close()


def read_meanwhile(state: Path) -> None:
    """Each read finds one whole state."""
    with closing(own(state)):
        pass
    exchanging_thread = threading.Thread(target=exchange_often, args=(state,))
    exchanging_thread.start()
    while exchanging_thread.is_alive():
        with closing(open_state_read_only(state)) as connection:
            versions = connection.execute("SELECT DISTINCT version FROM facts").fetchall()
            assert len(versions) <= 1, versions
            assert connection.execute("PRAGMA quick_check(1)").fetchone() == ("ok",)
    exchanging_thread.join()


@pytest.mark.slow
def test_who_opens_a_state_while_it_is_exchanged_reads_the_old_one_or_the_new_one(tmp_path: Path) -> None:
    """In a process of its own: one that got it wrong would die of SIGBUS."""
    done = subprocess.run(
        [sys.executable, __file__, str(tmp_path / "state.db")], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


if __name__ == "__main__":
    sys.setswitchinterval(1e-5)
    read_meanwhile(Path(sys.argv[1]))
