"""The times and authors of changes."""

from random import Random

import pytest
from kvproto.command_pb2 import CommandBatch, Entry, UpdateLeases
from kvproto.etcd.rpc_pb2 import CompactionRequest, KeyValue

from kvstore.state.auth.access_control import INTERNAL_PRINCIPAL, PermissionDenied
from kvstore.state.errors import StateCorrupt
from kvstore.state.mvcc.stamps import Stamp
from kvstore.state.resumable import finish
from kvstore.state.slots.state_hash import EMPTY_DIGEST, StateHash
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from tests.seeds import seeds
from tests.state.accounts import auth_entry, enable_auth
from tests.state.helpers import (
    apply_batches,
    collect_garbage,
    crash_and_reopen,
    let_leases_become_due,
    new_store,
    run,
    verify,
)


def apply_at(store: Store, time_ms: int, *entries: Entry, resets_time: bool = False) -> None:
    apply_batches(store, CommandBatch(origin={"time_ms": time_ms, "resets_time": resets_time}, entries=entries))


def put(key: bytes = b"k", principal: int = 0, lease: int = 0) -> Entry:
    return Entry(put={"key": key, "lease": lease}, principal=principal)


def stamps(store: Store, *changes: tuple[bytes, int], principal: int = INTERNAL_PRINCIPAL) -> list[Stamp]:
    return finish(store.stamps_in_steps(principal, changes))


def times(store: Store) -> list[int]:
    """Return the time of each change of the key k, after checking that the SQL view agrees."""
    found = [stamp.time_ms for stamp in stamps(store, *((b"k", n) for n in range(2, store.revision + 1)))]
    assert [(ms // 1000,) for ms in found] == list(
        store._connection.execute("SELECT 0 + strftime('%s', time) FROM history")
    )
    return found


def test_time_never_goes_back() -> None:
    store = new_store()
    for time_ms in (5000, 3000, 0, 6000):
        apply_at(store, time_ms, put())
        store = crash_and_reopen(store)
    assert times(store) == [5000, 5000, 5000, 6000]
    assert [store.stamps.revision_at(time_ms) for time_ms in (4999, 5000, 5999, 6000)] == [1, 4, 4, 5]


def test_reset_lowers_only_the_times_that_were_ahead() -> None:
    store = new_store()
    for time_ms, resets_time in ((1000, False), (2**64 - 1, False), (5000, True), (6000, True), (90_000, False)):
        apply_at(store, time_ms, put(), resets_time=resets_time)
    apply_at(store, 7000, put(), resets_time=True)
    assert times(store) == times(crash_and_reopen(store)) == [1000, 5000, 5000, 6000, 7000, 7000]
    assert [store.stamps.revision_at(time_ms) for time_ms in (4999, 5000, 6999)] == [2, 4, 5]
    apply_at(store, 5500, put(), resets_time=True)
    assert times(store) == times(crash_and_reopen(store)) == [1000, 5000, 5000, 5500, 5500, 5500, 5500]


@pytest.mark.parametrize("seed", seeds(range(20), "simulator"))
def test_time_gives_the_true_revision_or_a_range_that_contains_it(seed: int) -> None:
    rng, store = Random(seed), new_store()
    true_times_ms = range(100_000, 140_000, 1000)
    # In the middle of the run, some writes are made with a clock that is behind, by a different amount each time.
    errors_ms = {time_ms: rng.randrange(50_000, 60_000) for time_ms in rng.sample(true_times_ms[5:-5], 8)}
    for true_ms in true_times_ms:
        time_ms = true_ms - errors_ms.get(true_ms, 0)
        apply_at(store, time_ms, put(), resets_time=time_ms < store.stamps.time_ms)
    store = crash_and_reopen(store)
    wrong_count = 0
    for true_revision, true_ms in enumerate(true_times_ms, 2):
        latest = store.stamps.revision_at(true_ms + 500)
        earliest = finish(store.earliest_revision_in_steps(true_ms + 500, now_ms=150_000))
        assert (earliest or latest) <= true_revision <= latest
        assert earliest is None or true_ms <= max(errors_ms)
        wrong_count += latest != true_revision
    assert wrong_count


def test_clock_that_was_far_ahead_makes_no_later_time_ambiguous() -> None:
    store = new_store()
    for time_ms, resets_time in ((1000, False), (10**9, False), (5000, True), (7000, False)):
        apply_at(store, time_ms, put(), resets_time=resets_time)
    assert times(store) == [1000, 5000, 5000, 7000]
    for time_ms in (5000, 6000, 8000):
        assert finish(store.earliest_revision_in_steps(time_ms, now_ms=9000)) is None


def test_author_is_the_user_or_the_cause_and_outlives_the_user() -> None:
    store = new_store()
    store.import_keys([KeyValue(key=b"old", create_revision=2, mod_revision=2, version=1)], [(7, 2)], 2, time_ms=500)
    apply_at(store, 1000, put(lease=7), *enable_auth())
    alice, bob = (store.auth.users[name].password_id for name in ("alice", "bob"))
    session = Entry(open_session={"number": 1})
    puts = Entry(put_batch={"keys": [b"b/1", b"b/2"], "values": [b"", b""]}, principal=bob, session=1, sequence=1)
    apply_at(store, 2000, session, put(b"a/1", alice), puts, auth_entry(user_delete={"name": "alice"}))
    let_leases_become_due(store)
    apply_at(store, 3000, Entry(update_leases=UpdateLeases(expire=[7])))
    store = crash_and_reopen(store)
    expected = [(500, "(import)"), (1000, ""), (2000, "alice"), (2000, "bob"), (2000, "bob"), (3000, "(lease expiry)")]
    assert stamps(store, (b"old", 2), (b"k", 3), (b"a/1", 4), (b"b/1", 5), (b"b/2", 6), (b"k", 7)) == expected
    rows = store._connection.execute("SELECT time, author FROM history").fetchall()
    assert rows[:3] == [
        ("1970-01-01T00:00:00.500Z", "(import)"),
        ("1970-01-01T00:00:01.000Z", None),
        ("1970-01-01T00:00:02.000Z", "alice"),
    ]
    verify(store)


def test_stamps_need_permission_to_read_the_key() -> None:
    store = new_store()
    apply_at(store, 1000, *enable_auth())
    alice, bob = (store.auth.users[name].id for name in ("alice", "bob"))
    apply_at(store, 2000, put(b"a/1", alice), put(b"b/1", bob), put(b"a/1", alice))
    assert stamps(store, (b"a/1", 2), (b"a/1", 3), principal=alice) == [(2000, "alice"), Stamp()]
    with pytest.raises(PermissionDenied):
        stamps(store, (b"a/1", 2), (b"b/1", 3), principal=alice)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(range(3), "generated", per_run=5))
def test_lookups_agree_with_a_model_across_compactions(seed: int) -> None:
    rng, store, keys = Random(seed), new_store(), (b"a", b"b", b"c")
    log: dict[int, tuple[bytes, bool]] = {}  # revision n is made at the time 10 n
    for _ in range(4):
        for _ in range(200):
            key, is_put, revision = rng.choices(keys, (20, 2, 1))[0], rng.random() < 0.9, store.revision + 1
            apply_at(store, 10 * revision, put(key) if is_put else Entry(delete_range={"key": key}))
            if store.revision == revision:
                log[revision] = key, is_put
        compacted = rng.randrange(store.compacted_revision + 2, store.revision - 5)
        run(store, CompactionRequest(revision=compacted))
        last_changes = {key: revision for revision, (key, _) in log.items() if revision <= compacted}
        kept = {n for n, (key, is_put) in log.items() if n >= compacted or (is_put and last_changes[key] == n)}
        changes = [(key, n) for key in keys for n in range(store.revision + 2)]
        expected = [Stamp(10 * n) if n in kept and log[n][0] == key else Stamp() for key, n in changes]
        for is_collected in (False, True, True):
            assert stamps(store, *changes) == expected
            assert stamps(store, *changes[::97]) == expected[::97]
            assert store.stamps.oldest_time_ms() == 10 * compacted
            found = [store.stamps.revision_at(10 * compacted + offset) for offset in (-1, 0, 19, 10**9)]
            assert found == [None, compacted, compacted + 1, store.revision]
            collect_garbage(store)
            if is_collected:  # forget which rows the collector looked up before it deleted them
                store.commit_to_sqlite(NOTHING_UNLOGGED)
                store = crash_and_reopen(store)


def test_state_hash_covers_the_time_and_the_author() -> None:
    hashes = set()
    for time_ms, user in ((1000, "alice"), (2000, "alice"), (1000, "root")):
        store = new_store()
        apply_at(store, 1000, *enable_auth())
        apply_at(store, time_ms, put(b"a/1", store.auth.users[user].id))
        hashes.add(store.state_hash)
    assert len(hashes) == 3


@pytest.mark.parametrize("change", ["time_ms = time_ms + 4096", "author = -1", "time_ms = 'x'", "author = 0.5"])
def test_altered_stamp_is_detected(change: str) -> None:
    store = new_store()
    apply_at(store, 1000, put())
    store._connection.execute(f"UPDATE revisions SET {change}")
    with pytest.raises(StateCorrupt):
        verify(store)
    with pytest.raises(StateCorrupt):
        stamps(store, (b"k", 2))


def test_time_is_hashed_as_an_event():
    """Stored hashes cover the time in that encoding."""
    short, general = StateHash(EMPTY_DIGEST), StateHash(EMPTY_DIGEST)
    short.add_time(1_700_000_000_000)
    general.add_event("time", 1_700_000_000_000)
    short.end_slot(1)
    general.end_slot(1)
    assert short.digest == general.digest
