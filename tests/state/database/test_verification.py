"""Verification detects modified rows, missing rows and flipped bits."""

import resource
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

import pytest
from kvproto.command_pb2 import OpenRetrySession, PublishMember
from kvproto.etcd.rpc_pb2 import AlarmRequest

from kvstore.recovery.integrity import check_pages
from kvstore.state.database.connection import PAGE_BYTES, open_state
from kvstore.state.database.tables import RETRY_SESSIONS
from kvstore.state.errors import StateCorrupt
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from kvstore.system.sqlite import find_page_error
from tests.seeds import seeds
from tests.state.helpers import (
    collect_garbage,
    compact,
    delete,
    dump,
    get,
    grant,
    new_store,
    put,
    revoke,
    run,
    run_in_one_slot,
    txn,
    verify,
)


def fill(store: Store) -> Store:
    """Write to every table, and leave overwritten, leased, deleted and recreated keys."""
    run(store, PublishMember(node_id=1, name="one", client_urls=["http://a"], peer_urls=["http://b"]))
    run(store, AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm="NOSPACE"))
    run(store, AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=1, alarm="NOSPACE"))
    run(
        store, OpenRetrySession()
    )  # A client numbers its writes within a session, so that the store can recognize retries.
    run(store, grant(7))
    run(store, grant(8))
    for number in range(1, 140):
        run(store, put(b"often", b"%d" % number), session=1, sequence=number)
    for number in range(5):
        run(store, put(b"leased%d" % number, b"x", lease=7 + number % 2))
        run(store, put(b"gone%d" % number, b"x"))
        run(store, delete(b"gone%d" % number))
    run(store, put(b"leased0", b"y", lease=8))
    run(store, put(b"gone1", b"again"))
    run(store, txn(success=[get(b"often")]), session=1, sequence=200)
    run(store, revoke(7))
    store.set_configurations([(0, b"voters")])  # (first slot in effect, encoded member list)
    store.commit_to_sqlite(NOTHING_UNLOGGED)
    return store


def test_intact_state_passes_during_compaction():
    store = fill(new_store())
    for rows_max in (1, 3, 1000):
        verify(store, rows_max)
    run(store, compact(store.revision - 10))
    verify(store)
    while store.collect_garbage(rows_max=7):
        verify(store)
    verify(store)
    run(store, delete(b"often"))
    run(store, compact(store.revision))
    while store.collect_garbage(rows_max=7):
        pass
    verify(store)
    run(store, put(b"often", b"recreated"))
    verify(store)


def test_empty_state_passes(store):
    verify(store)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "finding"),
    [
        # `revisions` holds the history of the keys. A "mismatch" is a row that does not match its checksum.
        ("UPDATE revisions SET record = x'00' WHERE id = 3", "mismatch in row 3"),
        ("UPDATE revisions SET previous = 1 WHERE id = 30", "mismatch in row 30"),
        ("DELETE FROM revisions WHERE id = (SELECT max(id) FROM revisions)", "counters"),
        ("DELETE FROM revisions WHERE id = 40", "gap in row ids"),
        ("UPDATE revisions SET key = x'00' WHERE id = 3", "mismatch in row 3"),
        ("DELETE FROM leases", "missing lease"),
        # `retry_sessions` and `responses` cache responses for retries, and `progress` is one row of counters.
        ("DELETE FROM retry_sessions", "has no session"),
        ("DELETE FROM progress", "progress has 0 rows"),
        # Each row has a checksum, so it does not matter which column is changed.
        ("UPDATE retry_sessions SET evicted_through = 7", "mismatch in table retry_sessions"),
        ("UPDATE responses SET logical_size = 0", "mismatch in table responses"),
        ("UPDATE leases SET ttl_s = ttl_s + 1", "mismatch in table leases"),
        ("UPDATE members SET name = CAST(name AS BLOB)", "mismatch in table members"),
        ("UPDATE configurations SET from_slot = 1", "mismatch in table configurations"),
        ("UPDATE meta SET value = value + 1 WHERE name = 'sessions_max'", "mismatch in table meta"),
        ("UPDATE progress SET revision = revision + 1", "mismatch in table progress"),
    ],
)
def test_modified_or_missing_row_is_detected(statement: str, finding: str):
    store = fill(new_store())
    store._connection.execute(statement)
    with pytest.raises(StateCorrupt, match=finding):
        verify(store)


def test_key_with_a_missing_lease_is_detected_at_the_start():
    connection = sqlite3.connect(":memory:")
    fill(Store(connection))
    connection.execute("DELETE FROM leases")
    with pytest.raises(StateCorrupt, match="missing lease"):
        Store(connection)


@contextmanager
def failing_file_writes() -> Iterator[None]:
    """Make every write to a file fail, as a write to a read-only or full temporary directory does."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


@pytest.mark.slow
def test_long_history_passes_without_temporary_files():
    store = fill(new_store())
    for _ in range(300):  # by default, SQLite needs a temporary file to hold the ids of this many rows
        run_in_one_slot(store, *[put(b"often", b"")] * 1000)
    with failing_file_writes():
        verify(store, rows_max=100_000)


@pytest.mark.slow
def test_large_sessions_are_loaded_without_temporary_files(tmp_path):
    with closing(open_state(tmp_path / "state.db")) as connection:
        run_in_one_slot(Store(connection), *[OpenRetrySession()] * 200)
        # Loading sorts the sessions. By default, SQLite needs a temporary file to sort more than its cache holds.
        cached_puts = bytes(24 * 4096)
        RETRY_SESSIONS.write(connection, [(*row[:-1], cached_puts) for row in RETRY_SESSIONS.read(connection)])
        with failing_file_writes():
            Store(connection)


def load_and_verify(state: Path) -> Store:
    """Open a database as a node does, and run all integrity checks, which may raise `StateCorrupt`."""
    connection = open_state(state)
    try:
        store = Store(connection)
        if page_error := find_page_error(connection):
            raise StateCorrupt(page_error)
        verify(store, rows_max=1000)
    except StateCorrupt:
        connection.close()
        raise
    return store


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds([6, 784209685], "bit-flips"))
def test_random_bit_flip_is_detected_or_harmless(tmp_path, seed):
    """Extra flips go to the first page, which holds the schema."""
    rng = Random(seed)
    store = fill(new_store())
    expected, intact = dump(store), store._connection.serialize()
    state = tmp_path / "state.db"
    detected = 0
    for offset in [*(rng.randrange(4096) for _ in range(150)), *(rng.randrange(len(intact)) for _ in range(350))]:
        content = bytearray(intact)
        content[offset] ^= 1 << rng.randrange(8)
        state.write_bytes(content)
        try:
            with closing(load_and_verify(state)) as flipped:
                assert dump(flipped) == expected, f"undetected change at offset {offset}"
        except StateCorrupt:
            detected += 1
    assert detected > 50  # about a fifth of the bytes are in use


@pytest.mark.slow
@pytest.mark.parametrize("offset", [0, 16, 18, 19, 20, 21, 47, 56, 59, 95])
def test_file_header_bit_flip_is_detected_or_harmless(tmp_path, offset: int):
    """The offsets are fields of SQLite's header, such as its magic string, page size, versions and text encoding."""
    state = tmp_path / "state.db"
    fill(Store(open_state(state))).close()  # moves all data from the WAL into the file
    intact = state.read_bytes()
    for bit in range(8):
        state.write_bytes(intact[:offset] + bytes([intact[offset] ^ 1 << bit]) + intact[offset + 1 :])
        try:
            with closing(Store(open_state(state))) as flipped:
                verify(flipped, rows_max=1000)
                assert flipped.revision > 100
        except StateCorrupt:
            pass


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["wrong count", "lists a page in use"])
def test_corrupt_list_of_free_pages_is_detected(tmp_path, damage: str):
    """The offsets are those of https://sqlite.org/fileformat.html#the_freelist."""
    state = tmp_path / "state.db"
    store = fill(Store(connection := open_state(state)))
    run(store, put(b"large", bytes(5 * PAGE_BYTES)))
    run(store, put(b"large", b""))
    run(store, compact(store.revision))
    collect_garbage(store)
    (leases_page,) = connection.execute("SELECT rootpage FROM sqlite_master WHERE name = 'leases'").fetchone()
    store.close()
    check_pages(state)

    content = bytearray(state.read_bytes())
    trunk_page, free_count = int.from_bytes(content[32:36]), int.from_bytes(content[36:40])
    if damage == "wrong count":
        content[36:40] = (free_count + 1).to_bytes(4)
    else:
        first_entry = (trunk_page - 1) * PAGE_BYTES + 8
        content[first_entry : first_entry + 4] = leases_page.to_bytes(4)
    state.write_bytes(content)
    with pytest.raises(StateCorrupt):
        check_pages(state)
