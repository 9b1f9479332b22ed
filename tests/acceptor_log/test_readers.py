"""Other programs can read a running node's databases, and can neither harm the log nor hold up the node.

The readers are real processes, because POSIX locks do not exclude two connections of one process.
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from kvstore.acceptor_log import SqliteAcceptorLog, schema
from kvstore.acceptor_log.errors import LogWriteFailed
from kvstore.acceptor_log.opening import reset_log
from kvstore.admin.check import check_log
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.durability import AcceptRecord
from kvstore.paxos.types import Noop, Slot, make_acceptor_id
from kvstore.state.database.connection import open_state
from kvstore.state.store import Store
from tests.acceptor_log.helpers import NODE_ID, accept, ballot, learn, open_sqlite_acceptor_log, promise, write
from tests.state.helpers import put, run

VALUE_BYTES = 50_000
SHELL = """
import json, sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
for line in sys.stdin:
    print(json.dumps(connection.execute(line).fetchall()), flush=True)
connection.close()
"""
LOCK_HOLDER = """
import fcntl, os, sys
fcntl.lockf(os.open(sys.argv[1], os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, int(sys.argv[2]))
print("locked", flush=True)
sys.stdin.read()
"""
COUNT = "SELECT count(*), total(length(value)) FROM records"


class Reader:
    """A process with one connection, like the sqlite3 shell."""

    def __init__(self, database: Path) -> None:
        command = [sys.executable, "-I", "-S", "-c", SHELL, str(database)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def run(self, *statements: str) -> list[list]:
        for statement in statements:
            print(statement, file=self.process.stdin, flush=True)
            rows = json.loads(self.process.stdout.readline())
        return rows

    def close(self) -> None:
        if self.process.returncode is None:
            self.process.communicate()


@pytest.fixture
def open_reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Reader]]:
    monkeypatch.setattr(schema, "CHECKPOINT_BYTES", 256 << 10)
    monkeypatch.setattr(schema, "BLOCKED_WAL_BYTES_MAX", 1 << 20)
    with ExitStack() as readers:
        yield lambda name="acceptor.db": readers.enter_context(closing(Reader(tmp_path / name)))


def fill(log: SqliteAcceptorLog, count: int) -> None:
    for _ in range(count):
        log.append(write(accept(slot=log.slot_range[1], round_=1, data=bytes(VALUE_BYTES))))


@contextmanager
def expect_move_to_new_file(log: SqliteAcceptorLog) -> Iterator[None]:
    """Check that another program blocks the log within the `with` block, so that the log continues in a copy."""
    inode = log.directory.acceptor_db.stat().st_ino
    yield
    assert log.directory.acceptor_db.stat().st_ino != inode


def slots_after_restart(directory: Path) -> tuple[int, int]:
    with closing(open_sqlite_acceptor_log(directory)) as log:  # verifies all records
        return log.slot_range


def test_views_show_slots_ballots_and_kinds(tmp_path: Path, open_reader) -> None:
    replaced_node = ballot(3, make_acceptor_id(2, generation=1))
    configuration = ClusterConfiguration(epoch=2, voters=(1,))
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        log.append(write(promise(1), accept(0, 1, b"abc"), learn(1, 1, b""), promise(2)))
        log.append(write(AcceptRecord(2, replaced_node, Noop()), AcceptRecord(3, replaced_node, configuration)))
        reader = open_reader()
        assert reader.run("SELECT * FROM promises") == [[0, "1.1", "promise", 1], [2, "2.1", "promise", 4]]
        assert reader.run("SELECT slot, ballot, kind, value, sequence FROM accepts") == [
            [0, "1.1", "accept", "commands", 2],
            [1, "1.1", "learn", "commands", 3],
            [2, "3.2", "accept", "no-op", 5],
            [3, "3.2", "accept", "configuration", 6],
        ]
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        log.truncate(first_slot=Slot(3))
        assert reader.run("SELECT * FROM promises") == [[3, "3.2", "truncated promise", None]]
        assert reader.run("SELECT slot FROM accepts") == [[3]]


@pytest.mark.slow
@pytest.mark.parametrize("begin", ["BEGIN", "BEGIN IMMEDIATE"])
@pytest.mark.parametrize("closes", ["while the node runs", "last", "after the restart"])
def test_endless_transaction_is_left_behind(tmp_path: Path, open_reader, begin: str, closes: str) -> None:
    log = open_sqlite_acceptor_log(tmp_path)
    fill(log, 3)
    reader = open_reader()
    seen = reader.run(begin, COUNT)
    for _ in range(10):
        fill(log, 10)
        log.truncate(first_slot=Slot(log.slot_range[1] - 5))
        assert log.directory.acceptor_db_wal.stat().st_size < 2 << 20
    assert log._replaced_connections
    assert reader.run(COUNT) == seen
    assert open_reader().run("SELECT max(slot) FROM accepts") == [[102]]
    if closes == "while the node runs":
        reader.close()
    fill(log, 7)
    assert bool(log._replaced_connections) == (closes != "while the node runs")
    log.abandon()
    if closes == "last":
        reader.close()
    assert slots_after_restart(tmp_path) == (98, 110)


@pytest.mark.slow
def test_closing_reader_leaves_the_wal_of_a_running_node(tmp_path: Path, open_reader) -> None:
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        for _ in range(2):  # before and after the log has moved to a new file
            with closing(open_reader()) as reader:
                reader.run(COUNT)
            fill(log, 1)
            assert open_reader().run("SELECT max(slot) + 1 FROM accepts") == [[log.slot_range[1]]]
            open_reader().run("BEGIN IMMEDIATE")
            with expect_move_to_new_file(log):
                fill(log, 1)


@pytest.mark.slow
@pytest.mark.parametrize("then", ["nothing", "checkpoint", "restart"])
def test_connection_first_used_after_a_swap_cannot_checkpoint(tmp_path: Path, open_reader, then: str) -> None:
    log = open_sqlite_acceptor_log(tmp_path)
    late = open_reader()
    late.run("PRAGMA busy_timeout")  # the file is open, but not yet its WAL
    with closing(open_reader()) as blocker, expect_move_to_new_file(log):
        blocker.run("BEGIN IMMEDIATE")
        fill(log, 1)
    if then == "checkpoint":
        log._checkpoint()
    elif then == "restart":
        log.close()
        log = open_sqlite_acceptor_log(tmp_path)
    fill(log, 1)
    [[is_busy, _, _]] = late.run("PRAGMA wal_checkpoint")
    fill(log, 1)
    log.abandon()
    late.close()
    assert (slots_after_restart(tmp_path), is_busy) == ((0, 3), 1)


def test_log_stays_in_its_file_if_a_reader_blocks_checkpoints_only_briefly(tmp_path: Path, open_reader) -> None:
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        inode = log.directory.acceptor_db.stat().st_ino
        with closing(open_reader()) as reader:
            reader.run("BEGIN", COUNT)
            fill(log, schema.CHECKPOINT_BYTES // VALUE_BYTES)
            assert log._blocked_wal_bytes, "the reader must have blocked a checkpoint"
        for _ in range(schema.BLOCKED_WAL_BYTES_MAX // VALUE_BYTES):
            fill(log, 1)
            assert log.directory.acceptor_db.stat().st_ino == inode


@pytest.mark.slow
@pytest.mark.usefixtures("open_reader")  # for its small limits
def test_endless_checkpoint_of_another_program_is_left_behind(tmp_path: Path) -> None:
    offset = schema._CHECKPOINT_LOCK_OFFSET
    command = [sys.executable, "-I", "-S", "-c", LOCK_HOLDER, str(tmp_path / "acceptor.db-shm"), str(offset)]
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        log._connection.execute("PRAGMA wal_checkpoint").fetchall()  # frees the lock, as each checkpoint briefly does
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
            assert holder.stdout.readline()
            with expect_move_to_new_file(log):
                fill(log, 60)
            assert log.directory.acceptor_db_wal.stat().st_size < 2 << 20


def test_node_restarts_and_resets_under_a_reader(tmp_path: Path, open_reader) -> None:
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        fill(log, 2)
        reader = open_reader()
        seen = reader.run("BEGIN", COUNT)
        fill(log, 2)
    assert slots_after_restart(tmp_path) == (0, 4)
    assert reset_log(tmp_path, node_id=NODE_ID)
    with closing(open_sqlite_acceptor_log(tmp_path)) as log:
        fill(log, 1)
        assert reader.run(COUNT) == seen
        reader.close()
        assert open_reader().run("SELECT slot FROM accepts") == [[0]]
    assert slots_after_restart(tmp_path) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("renames", range(4))
def test_failure_at_each_rename_loses_nothing(tmp_path: Path, open_reader, monkeypatch, renames: int) -> None:
    log = open_sqlite_acceptor_log(tmp_path)
    open_reader().run("BEGIN", COUNT)
    allowed, rename = iter(range(renames)), os.rename

    def failing_rename(source: Path, target: Path) -> None:
        if next(allowed, None) is None:
            raise OSError("injected")
        rename(source, target)

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", failing_rename)
        with pytest.raises(LogWriteFailed, match="injected"):
            fill(log, 100)
    slots = log.slot_range
    with pytest.raises(LogWriteFailed):
        fill(log, 1)
    log.abandon()
    assert check_log(tmp_path).ok
    assert slots_after_restart(tmp_path) == slots


def test_reader_of_the_state_does_not_hold_back_durability(tmp_path: Path, open_reader, monkeypatch) -> None:
    """The log is truncated, and a membership change settles, only up to `durable_end`."""
    synced = []
    with closing(Store(open_state(tmp_path / "state.db"))) as store:
        open_reader("state.db").run("BEGIN", "SELECT count(*) FROM current_keys")
        run(store, put(b"a"))
        monkeypatch.setattr("kvstore.system.platform.fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
        store.checkpoint()
        assert (store.durable_end, synced) == (1, [(tmp_path / "state.db-wal").stat().st_ino])
