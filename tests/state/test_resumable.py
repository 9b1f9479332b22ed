"""Resumable applies and reads: steps are bounded, and pausing changes no result.

Methods named `*_in_steps` are generators, and a *step* is the work between two yields. `run` applies and commits
one command without pausing.
"""

import tracemalloc

import pytest
from kvproto.command_pb2 import UpdateLeases
from kvproto.etcd.rpc_pb2 import Compare

from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from tests.state.helpers import (
    apply_batches,
    batch,
    compact,
    crash_and_reopen,
    delete,
    entry,
    footprint,
    get,
    grant,
    interleave,
    lease_keys,
    let_leases_become_due,
    new_store,
    put,
    read_txn,
    revoke,
    run,
    txn,
)

LEASE = 7
ALL = (b"k", b"l")  # the key range that covers every key of `filled_store`
DELETIONS = pytest.mark.parametrize(
    "command",
    [
        delete(*ALL),
        delete(*ALL, prev_kv=True),
        txn(success=[put(b"a", lease=LEASE), txn(success=[delete(*ALL)]), get(*ALL)]),
        revoke(LEASE),
        UpdateLeases(expire=[LEASE]),
    ],
    ids=["delete", "prev_kv", "txn", "revoke", "expiry"],
)
READ_TXN = txn(
    compare=[Compare(key=b"k", range_end=b"l", target=Compare.VALUE, value=b"v")],
    success=[get(b"k00"), get(*ALL), get(b"k09"), get(b"a")],
)


@pytest.fixture
def one_key_per_step(monkeypatch):
    monkeypatch.setattr("kvstore.state.mvcc.keyspace._PAGE_ROWS", 1)


def filled_store(count: int = 10, *, key_suffix: bytes = b"", value: bytes = b"v") -> Store:
    store = new_store()
    run(store, grant(LEASE))
    let_leases_become_due(store)
    apply_batches(store, *(batch(entry(put(b"k%02d" % n + key_suffix, value, lease=LEASE))) for n in range(count)))
    return store


def visible_state(store: Store) -> tuple:
    return (
        store.revision,
        store.get(b"k00"),
        store.get(b"a"),
        store.range(get(b"k00")),
        store.range(get(b"\0", b"\0")),
        store.range(get(*ALL, count_only=True)),
        read_txn(store, READ_TXN),
        store.leases.get(LEASE),
        lease_keys(store, LEASE),
        store.changes.read(from_revision=1, rows_max=100, bytes_max=1000),
    )


def apply_command_in_steps(store: Store, command):
    return store.apply_in_steps(store.applied_end, batch(entry(command)))


@DELETIONS
@pytest.mark.usefixtures("one_key_per_step")
def test_readers_never_see_a_half_applied_command(command):
    store, reference = filled_store(), filled_store()
    before = visible_state(store)
    run(reference, command)
    after = visible_state(reference)
    states = [visible_state(store) for _ in apply_command_in_steps(store, command)]
    assert states.count(before) >= 10
    assert all(state in (before, after) for state in states)
    assert (visible_state(store), store.state_hash) == (after, reference.state_hash)


@pytest.mark.usefixtures("one_key_per_step")
def test_a_half_applied_command_is_never_committed():
    store = filled_store()
    run(store, compact(1))  # makes garbage collection due
    before, change_count = visible_state(store), store.key_change_count
    work = apply_command_in_steps(store, delete(*ALL))
    while store.key_change_count < change_count + 5:  # until five of the ten keys are deleted
        next(work)
    store.collect_garbage(rows_max=100)
    with pytest.raises(AssertionError, match="in a slot"):
        store.commit_to_sqlite(NOTHING_UNLOGGED)
    assert visible_state(crash_and_reopen(store)) == before


@pytest.mark.slow
@pytest.mark.parametrize("steps_before_writes", range(0, 24, 3))
def test_a_paused_read_stays_at_its_revision(steps_before_writes, monkeypatch):
    monkeypatch.setattr("kvstore.state.mvcc.keyspace._PAGE_ROWS", 2)
    # `interleave` applies one of these after each step of the read. For None it applies nothing.
    writes = [None] * steps_before_writes + [put(b"k09", b"new"), put(b"k10", lease=LEASE), revoke(LEASE), put(b"a")]
    store = filled_store()
    assert interleave(store, store.read_txn_in_steps(footprint(READ_TXN)), writes) == read_txn(filled_store(), READ_TXN)
    store = filled_store()
    assert interleave(store, store.lease_keys_in_steps(LEASE), writes) == lease_keys(filled_store(), LEASE)


@pytest.mark.slow
@pytest.mark.parametrize("command", [delete(*ALL), revoke(LEASE)], ids=["delete", "revoke"])
def test_deleting_does_not_copy_all_keys(command):
    tracemalloc.start()
    try:
        store = filled_store(2500, key_suffix=bytes(32 << 10))  # 78 MiB
        before, _ = tracemalloc.get_traced_memory()
        tracemalloc.reset_peak()
        run(store, command)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert store.range(get(*ALL, count_only=True)).count == 0
    assert peak - before < 60 << 20


def test_gc_of_large_values_takes_several_steps():
    store = filled_store(20, value=bytes(1 << 20))
    run(store, delete(*ALL))
    run(store, compact(store.revision))
    assert store.collect_garbage(rows_max=1000)  # True means that garbage remains
