"""What a damaged page does to a state is found: rows that changed, and rows that are not there any more."""

import sqlite3
from contextlib import closing
from random import Random

import pytest
from kvproto.command_pb2 import OpenSession, PublishMember
from kvproto.etcd.rpc_pb2 import AlarmRequest

from kvstore.state import Store, open_state
from kvstore.state.errors import StateCorrupt
from kvstore.state.verification import Verification
from tests.state.helpers import compact, delete, dump, get, grant, new_store, put, revoke, run, txn


def verify(connection: sqlite3.Connection, rows_max: int = 3) -> None:
    verification = Verification()
    while not verification.step(connection, rows_max=rows_max):
        pass


def fill(store: Store) -> Store:
    """Something in every table, and keys of all fates."""
    run(store, PublishMember(node_id=1, name="one", client_urls=["http://a"], peer_urls=["http://b"]))
    run(store, AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=1))
    run(store, AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=1, alarm=1))
    run(store, OpenSession())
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
    store.begin()
    store.set_configurations([(0, b"everybody")])
    store.commit()
    return store


def test_a_sound_state_is_found_sound():
    """Before, during and after a compaction, in steps of any size."""
    store = fill(new_store())
    for rows_max in (1, 3, 1000):
        verify(store._connection, rows_max)
    run(store, compact(store.revision - 10))
    verify(store._connection)
    while store.collect_garbage(rows_max=7):
        verify(store._connection)
    verify(store._connection)
    run(store, delete(b"often"))
    run(store, compact(store.revision))
    while store.collect_garbage(rows_max=7):
        pass
    verify(store._connection)
    run(store, put(b"often", b"anew"))
    verify(store._connection)


def test_an_empty_state_is_sound():
    verify(new_store()._connection)


@pytest.mark.parametrize(
    ("statement", "finding"),
    [
        ("UPDATE revisions SET value = x'00' WHERE id = 3", "mismatch in row 3"),
        ("UPDATE revisions SET previous = 1 WHERE id = 30", "mismatch in row 30"),
        ("DELETE FROM revisions WHERE id = (SELECT max(id) FROM revisions)", "counters"),
        ("DELETE FROM revisions WHERE id = 40", "gap in row ids"),
        ("UPDATE head SET row = row - 1 WHERE key = x'6f6674656e'", "not at its newest row"),
        ("DELETE FROM head WHERE key = x'6f6674656e'", "not at its newest row"),
        ("UPDATE head SET deleted = 1 WHERE key = x'6f6674656e'", "at no row of that key"),
        ("DELETE FROM lease_keys WHERE lease = 8", "goes with a lease, and does not"),
        ("DELETE FROM leases", "a lease that is not there"),
        ("DELETE FROM sessions", "has no session"),
        ("DELETE FROM progress", "0 rows of progress"),
        ("UPDATE sessions SET floor = floor + 1", "a row of sessions"),
        ("UPDATE answers SET weight = 0", "a row of answers"),
        ("UPDATE leases SET ttl_s = ttl_s + 1", "a row of leases"),
        ("UPDATE lease_keys SET checksum = checksum + 1", "a row of lease_keys"),
        ("UPDATE members SET name = CAST(name AS BLOB)", "a row of members"),
        ("UPDATE configurations SET from_slot = 1", "a row of configurations"),
        ("UPDATE meta SET value = value + 1 WHERE name = 'sessions_max'", "a row of meta"),
        ("UPDATE progress SET revision = revision + 1", "a row of progress"),
    ],
)
def test_what_changed_or_is_gone_is_found(statement: str, finding: str):
    store = fill(new_store())
    store._connection.execute(statement)
    with pytest.raises(StateCorrupt, match=finding):
        verify(store._connection)


def opened(content: bytes) -> Store:
    """A state from the bytes of its file. Raises StateDamaged as soon as one may."""
    connection = sqlite3.connect(":memory:")
    connection.deserialize(content)
    store = Store(connection)
    verdict = connection.execute("PRAGMA quick_check(1)").fetchone()
    if verdict != ("ok",):
        raise StateCorrupt(verdict)
    verify(connection, 1000)
    return store


@pytest.mark.slow
def test_a_bit_that_flips_anywhere_is_found_or_harmless():
    """Among the tables' own descriptions, which fill the first page, and everywhere else."""
    rng = Random(6)
    store = fill(new_store())
    expected, sound = dump(store), store._connection.serialize()
    found = 0
    for offset in [*(rng.randrange(4096) for _ in range(150)), *(rng.randrange(len(sound)) for _ in range(350))]:
        content = bytearray(sound)
        content[offset] ^= 1 << rng.randrange(8)
        try:
            with closing(opened(bytes(content))) as flipped:
                assert dump(flipped) == expected, f"nobody found what changed at {offset}"
        except StateCorrupt:
            found += 1
    assert found > 100


@pytest.mark.parametrize("offset", [0, 16, 18, 19, 20, 21, 47, 56, 59, 95])
def test_a_bit_that_flips_in_the_head_of_the_file_is_found_or_harmless(tmp_path, offset: int):
    """There SQLite looks before it knows what it opens."""
    state = tmp_path / "state.db"
    fill(Store(open_state(state))).detach()
    sound = state.read_bytes()
    for bit in range(8):
        state.write_bytes(sound[:offset] + bytes([sound[offset] ^ 1 << bit]) + sound[offset + 1 :])
        try:
            with closing(Store(open_state(state))) as flipped:
                verify(flipped._connection, 1000)
                assert flipped.revision > 100
        except StateCorrupt:
            pass
