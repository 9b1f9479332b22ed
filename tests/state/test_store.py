"""SQLite commits, crash recovery, the hash by which replicas compare their states, and the database file.

Applying None in place of a batch runs no commands. `sqlite_committed_end` is the value of `applied_end` at the last
SQLite commit. `OpenRetrySession` registers a client, whose writes then carry a session id and a sequence number.
`PublishMember` records a node's name and URLs.
"""

import sqlite3
import struct

import pytest
import sqlite_utils
from kvproto.command_pb2 import CommandBatch, OpenRetrySession, PublishMember
from xxhash import xxh3_64_digest, xxh3_128_digest

from kvstore.state.database.connection import PAGE_BYTES, open_state
from kvstore.state.database.schema import FORMAT_VERSION
from kvstore.state.database.tables import META
from kvstore.state.errors import StateFailed, StateFormatError, StateFull, UnknownCommand
from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.results import MemberPublished
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.state.helpers import (
    apply_batches,
    batch,
    crash_and_reopen,
    delete,
    dump,
    entry,
    get,
    new_store,
    put,
    run,
    run_in_one_slot,
    txn,
)

CONFIGURATION = b'{"epoch":1,"voters":[1,2,3]}'


def observable_state(store: Store) -> tuple:
    return store.applied_end, store.revision, store.state_hash, store.range(get(b"\0", b"\0")), dump(store)


def test_exception_during_apply_leaves_database_unchanged(store, monkeypatch):
    session = run(store, OpenRetrySession()).session
    run(store, put(b"a", b"1"), session=session, sequence=1)
    before = observable_state(store)

    store.apply(2, batch(entry(put(b"a", b"2"), session=session, sequence=2), entry(OpenRetrySession())))
    store.apply(3, batch(entry(PublishMember(node_id=1, name="one")), entry(put(b"b"))))
    store.set_configurations([(4, CONFIGURATION)])  # (first slot, encoded membership)
    assert store.range(get(b"\0", b"\0")).count == 2
    with monkeypatch.context() as patch:
        patch.setattr(store._members, "publish", lambda _member: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            store.apply(4, batch(entry(put(b"c")), entry(PublishMember(node_id=2))))
    store = crash_and_reopen(store)

    assert observable_state(store) == before
    assert (store.members.all(), store.configurations()) == ([], [])
    apply_batches(store, batch(entry(put(b"a", b"2"), session=session, sequence=2)))
    assert (store.applied_end, store.revision, store.range(get(b"a")).kvs[0].value) == (3, 3, b"2")


def test_apply_enforces_slot_order(store):
    assert store.apply(0, None) == []
    for slot in (0, 2):
        with pytest.raises(AssertionError, match=f"slot {slot} applied out of order"):
            store.apply(slot, None)
    with pytest.raises(AssertionError, match="two values"):
        store.apply(1, batch(), configuration=CONFIGURATION)
    assert store.apply(1, None, configuration=CONFIGURATION) == []
    store.commit_to_sqlite(NOTHING_UNLOGGED)
    assert (store.applied_end, store.revision) == (2, 1)


def test_committed_state_survives_reopening(tmp_path):
    connection = open_state(tmp_path / "state.db")
    store = Store(connection)
    two = PublishMember(node_id=2, name="two", client_urls=["http://a:1", "http://a:2"], peer_urls=["http://a:3"])
    one = PublishMember(node_id=1, name="one")
    assert run(store, two) == MemberPublished(node_id=2)
    apply_batches(store, batch(entry(one), entry(put(b"a", b"1"))), batch(entry(delete(b"a")), entry(put(b"b", b"2"))))
    store.set_configurations([(40, b"later"), (8, b"now")])  # (first slot, encoded membership)
    store.commit_to_sqlite(NOTHING_UNLOGGED)
    before = observable_state(store)
    connection.close()

    connection = open_state(tmp_path / "state.db")
    reopened = Store(connection)
    assert observable_state(reopened) == before
    assert reopened.members.all() == [one, two]
    assert reopened.configurations() == [(8, b"now"), (40, b"later")]
    reopened.set_configurations([(40, b"later")])
    reopened.commit_to_sqlite(NOTHING_UNLOGGED)
    assert reopened.configurations() == [(40, b"later")]
    run(reopened, PublishMember(node_id=2, name="renamed"))
    assert [member.name for member in reopened.members.all()] == ["one", "renamed"]
    connection.close()


def test_different_histories_have_different_state_hashes():
    histories = [
        [],
        [None],
        [None, None],
        [batch(entry(put(b"a", b"b")))],
        [batch(entry(put(b"ab", b"")))],
        [batch(entry(put(b"a", b"b")), entry(put(b"a", b"b")))],
        [batch(entry(txn(success=[put(b"a", b"b"), put(b"c", b"")])))],
        [batch(entry(put(b"a", b"b")), entry(put(b"c", b"")))],
        [batch(entry(put(b"a", b"b"))), batch(entry(put(b"c", b"")))],
        [batch(entry(put(b"a", b"b")), entry(delete(b"a")))],
        [batch(entry(OpenRetrySession()))],
        [batch(entry(OpenRetrySession()), entry(put(b"a", b"b"), session=1, sequence=1))],
        [batch(entry(PublishMember(node_id=1)))],
        [batch(entry(PublishMember(node_id=1, name="n")))],
    ]
    digests = []
    for history in histories:
        store = new_store()
        apply_batches(store, *history)
        digests.append(store.state_hash)
    configured = new_store()
    configured.apply(0, None, configuration=CONFIGURATION)
    configured.commit_to_sqlite(NOTHING_UNLOGGED)
    digests.append(configured.state_hash)
    assert len({*digests}) == len(digests)
    assert {len(digest) for digest in digests} == {16}


def test_state_hash_encoding_is_stable(store):
    """Replicas that run different releases compare their hashes."""
    apply_batches(store, batch(entry(put(b"a", b"1")), entry(delete(b"a"))), batch(entry(OpenRetrySession())))
    # The records of the put and of the tombstone: the key, the revisions, the version and the value.
    records = (b"\x12\x0c\x0a\x01a\x10\x02\x18\x02\x20\x01\x2a\x011", b"\x12\x05\x0a\x01a\x18\x03")
    rows = b"".join(xxh3_64_digest(record, seed=row) for row, record in enumerate(records, 1))
    # An event (tag 1) with three fields: 14 bytes (tag 3), the integer (tag 2) session id, and an empty token hash.
    opened = struct.pack("<BBBQ14sBQBQ", 1, 3, 3, 14, b"session opened", 2, 1, 3, 0)
    time = struct.pack("<BBBQ4sBQ", 1, 2, 3, 4, b"time", 2, 0)  # each batch starts with this event
    digest = bytes(16)
    for slot, effects in enumerate((time + rows, time + opened)):
        digest = xxh3_128_digest(digest + xxh3_128_digest(effects), seed=slot)
    assert store.state_hash == digest


def test_open_state_uses_wal_and_normal_sync(tmp_path):
    connection = open_state(tmp_path / "state.db")
    assert connection.execute("PRAGMA journal_mode").fetchone() == ("wal",)
    assert connection.execute("PRAGMA synchronous").fetchone() == (1,)  # NORMAL
    assert connection.isolation_level is None
    store = Store(connection)
    assert store.size_bytes() >= store.size_in_use_bytes() > 0
    connection.close()


def test_open_state_fails_without_wal_support():
    with pytest.raises(StateFormatError, match="memory"):
        open_state(":memory:")


def test_unsupported_format_is_rejected():
    connection = sqlite3.connect(":memory:")
    Store(connection)
    META.write(connection, [("format_version", "99")])
    pattern = f"format 99.*format {FORMAT_VERSION}.*the release that wrote it"
    with pytest.raises(StateFormatError, match=pattern):
        Store(connection)


def test_foreign_database_is_rejected_unmodified():
    connection = sqlite3.connect(":memory:", isolation_level=None)
    connection.execute("CREATE TABLE groceries (name TEXT)")
    with pytest.raises(StateFormatError, match="groceries"):
        Store(connection)
    assert connection.execute("SELECT name FROM sqlite_master").fetchall() == [("groceries",)]


def test_changed_limits_are_rejected():
    """Replicas with different limits would diverge."""
    connection = sqlite3.connect(":memory:")
    Store(connection, StateLimits(sessions_max=7))
    with pytest.raises(StateFormatError, match=r"'sessions_max': '7'.*'sessions_max': '10000'"):
        Store(connection)


def test_full_disk_is_a_distinct_recoverable_error(tmp_path):
    connection = open_state(tmp_path / "state.db")
    store = Store(connection)
    connection.execute(f"PRAGMA max_page_count = {store.size_bytes() // PAGE_BYTES + 2}")
    store.apply(0, batch(entry(put(b"a", bytes(100_000)))))
    with pytest.raises(StateFull):
        store.commit_to_sqlite(NOTHING_UNLOGGED)
    connection = open_state(tmp_path / "state.db")
    store = Store(connection)
    assert (store.applied_end, store.revision) == (0, 1)
    assert run(store, put(b"a", bytes(100_000))).header.revision == 2
    connection.execute("DROP TABLE revisions")
    with pytest.raises(StateFailed, match="revisions"):
        store.range(get(b"a"))
    connection.close()


def test_applied_slots_share_one_sqlite_transaction_until_it_is_committed(tmp_path):
    connection = open_state(tmp_path / "state.db")
    store = Store(connection)
    run(store, put(b"a", b"1"))
    for value in (b"2", b"3"):
        store.apply(store.applied_end, batch(entry(put(b"a", value)), entry(put(value))))
    assert (store.applied_end, store.sqlite_committed_end, store.changes_since_sqlite_commit) == (3, 1, 4)
    assert store.range(get(b"a")).kvs[0].value == b"3"
    assert store.range(get(b"\0", b"\0")).count == 3
    other = sqlite3.connect(tmp_path / "state.db")
    assert other.execute("SELECT applied_end FROM progress").fetchone() == (1,)
    assert other.execute("SELECT count(*) FROM revisions").fetchone() == (1,)
    store.commit_to_sqlite(NOTHING_UNLOGGED)
    assert (store.sqlite_committed_end, store.changes_since_sqlite_commit) == (3, 0)
    assert other.execute("SELECT applied_end FROM progress").fetchone() == (3,)
    other.close()
    committed_hash = store.state_hash
    store.apply(3, batch(entry(put(b"a", b"4"))))
    store.close()  # discards the open transaction
    store = Store(open_state(tmp_path / "state.db"))
    assert (store.applied_end, store.state_hash, store.range(get(b"a")).kvs[0].value) == (3, committed_hash, b"3")
    store.close()


def test_sql_views_show_printable_bytes_as_text(tmp_path):
    connection = open_state(tmp_path / "state.db")
    store = Store(connection)
    run_in_one_slot(store, put(b"k", b"a"), put(b"k", b"a\nb"), put(b"\xff\0", b"\x80"), put(b"x"), delete(b"x"))
    connection.close()
    db = sqlite_utils.Database(tmp_path / "state.db")
    assert list(db["current_keys"].rows) == [
        {"key": "k", "value": "a\nb", "create_revision": 2, "mod_revision": 3, "version": 2, "lease": 0},
        {"key": b"\xff\0", "value": b"\x80", "create_revision": 4, "mod_revision": 4, "version": 1, "lease": 0},
    ]
    history = [(row["revision"], row["operation"], row["key"]) for row in db["history"].rows]
    assert history == [(2, "put", "k"), (3, "put", "k"), (4, "put", b"\xff\0"), (5, "put", "x"), (6, "delete", "x")]
    db.close()


def test_batch_of_a_later_version_is_not_applied(store):
    with pytest.raises(UnknownCommand, match=f"needs cluster version {LATEST_CLUSTER_VERSION + 1}"):
        apply_batches(store, CommandBatch(version=LATEST_CLUSTER_VERSION + 1))
