"""The revision bump of a restored state."""

import sqlite3
from random import Random

import pytest
from kvproto.command_pb2 import OpenRetrySession, PutBatch

from kvstore.state.errors import Compacted, StateCorrupt
from kvstore.state.restore import bump_revision_after_restore, prepare_for_restore
from kvstore.state.slots.unlogged import Unlogged, load_unlogged, save_unlogged
from kvstore.state.store import Store
from tests.state.helpers import collect_garbage, compact, delete, get, new_store, put, run, run_in_one_slot, verify

NOW_MS = 1_800_000_000_000


def restore(bootstrap_time_ms: int = NOW_MS, *, revision: int = 0) -> tuple[sqlite3.Connection, Store]:
    """Return a small backup as it is after the restored cluster's first start, which bumps the revision."""
    connection = sqlite3.connect(":memory:")
    store = Store(connection)
    run_in_one_slot(store, OpenRetrySession(token_hash=b"hash"), put(b"a", b"1"), put(b"b"), delete(b"b"))
    if revision:
        store.bump_revision_to(revision)
    prepare_for_restore(connection, origin="backup", bump_revision_at_start=True)
    store = Store(connection)
    bump_revision_after_restore(connection, store, bootstrap_time_ms=bootstrap_time_ms)
    return connection, store


def test_restore_keeps_keys_and_drops_history_and_tokens():
    _, store = restore()
    assert [(kv.key, kv.mod_revision) for kv in store.range(get(b"\0", b"\0")).kvs] == [(b"a", 2)]
    assert not store.session_token_hash(1)  # the id of the session that `restore` opened
    with pytest.raises(Compacted):
        store.range(get(b"a", revision=store.revision - 1))


@pytest.mark.parametrize("revision", [0, *(3 * 10**digits for digits in range(9, 18)), NOW_MS * 999])
def test_later_restore_of_the_same_backup_starts_higher(revision):
    first, second = (restore(time_ms, revision=revision)[1].revision for time_ms in (NOW_MS, NOW_MS + 1000))
    assert revision < first <= second - 100_000  # more than the first cluster can have written in that second


@pytest.mark.parametrize("first_revision", [10, NOW_MS * 999])
def test_restores_of_any_earlier_backup_keep_rising_and_survive_lua_for_decades(first_revision):
    backups, rng = [first_revision], Random(1)
    for year in range(31):
        revision = restore(NOW_MS + year * 365 * 86_400_000, revision=rng.choice(backups))[1].revision
        assert revision > max(backups)
        backups.append(revision + rng.randrange(10**9))
        assert float(f"{backups[-1]:.14g}") == backups[-1] or first_revision > 10**14


def test_revision_is_bumped_even_if_the_clock_is_behind():
    assert restore(0)[1].revision > 10**9


def test_restart_changes_neither_revision_nor_state_hash():
    (_, running), (connection, _) = restore(), restore()
    restarted = Store(connection)
    bump_revision_after_restore(connection, restarted, bootstrap_time_ms=NOW_MS)
    assert run(restarted, put(b"c")) == run(running, put(b"c"))
    assert restarted.state_hash == running.state_hash


def test_bumped_state_verifies_through_writes_compactions_and_another_bump():
    _, store = restore()
    verify(store)
    for _ in range(2):
        collect_garbage(store)
        verify(store)
        store.bump_revision_to(store.revision + 10)
        session = run(store, OpenRetrySession()).session
        run(store, PutBatch(keys=[b"a", b"c"], values=[b"2", b"3"]), session=session, sequence=1)
        verify(store)
        run(store, compact(store.revision))


@pytest.mark.parametrize("column", ["revision", "create_revision"])
def test_checksum_covers_the_high_bits_of_revisions(column):
    connection, store = restore()
    run(store, put(b"c"))
    connection.execute(f"UPDATE revisions SET {column} = ? WHERE key = ?", (store.revision ^ 1 << 40, b"c"))
    with pytest.raises(StateCorrupt):
        verify(Store(connection))


def test_unlogged_records_of_the_old_node_are_dropped() -> None:
    connection = new_store()._connection
    save_unlogged(connection, Unlogged(0, [(0, b"record")]))
    connection.commit()
    prepare_for_restore(connection, origin="backup", bump_revision_at_start=False)
    assert load_unlogged(connection) == []
