"""Property tests: for random request sequences, the store is deterministic and agrees with the reference model.

Each write is applied in its own slot. A *commit* is an SQLite commit, and can cover several slots.
"""

import sqlite3

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from kvproto.command_pb2 import UpdateLeases
from kvproto.etcd.rpc_pb2 import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)

from kvstore.state.errors import RequestRejected
from kvstore.state.mvcc import history_table, key_index, keyspace
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from tests.state.helpers import (
    apply_batches,
    batch,
    collect_garbage,
    decode_key_value,
    dump,
    entry,
    grant,
    lease_keys,
    new_store,
    op,
    read_txn,
    to_model_format,
    txn_is_readonly,
    verify,
)
from tests.state.model import Model

KEYS = (b"a", b"a\0", b"ab", b"b", b"\0", b"\xff", b"\xff\xff")
keys = st.sampled_from(KEYS)
rarely_empty_keys = st.one_of(*[keys] * 20, st.just(b""))
range_ends = st.one_of(st.just(b""), st.just(b"\0"), keys)
values = st.sampled_from((b"", b"x", b"y", b"\xff\0"))
read_revisions = st.one_of(st.just(0), st.integers(-1, 12))
revision_filters = st.one_of(st.just(0), st.just(0), st.integers(0, 12))
flags = st.booleans()
rarely = st.sampled_from((False, False, False, True))

lease_ids = st.sampled_from((7, 7, 7, -8, 9, 0))  # mostly 7, which `run_on_both` grants first

puts = st.builds(
    PutRequest,
    key=rarely_empty_keys,
    value=values,
    lease=st.one_of(st.just(0), st.just(0), lease_ids),
    prev_kv=flags,
    ignore_value=rarely,
    ignore_lease=rarely,
)
deletes = st.builds(DeleteRangeRequest, key=rarely_empty_keys, range_end=range_ends, prev_kv=flags)
ranges = st.builds(
    RangeRequest,
    key=rarely_empty_keys,
    range_end=range_ends,
    limit=st.sampled_from((0, 0, 1, 2, 3, -1, 2**63 - 1)),
    revision=read_revisions,
    sort_order=st.sampled_from(RangeRequest.SortOrder.values()),
    sort_target=st.sampled_from(RangeRequest.SortTarget.values()),
    serializable=flags,
    keys_only=flags,
    count_only=rarely,
    min_mod_revision=revision_filters,
    max_mod_revision=revision_filters,
    min_create_revision=revision_filters,
    max_create_revision=revision_filters,
)


@st.composite
def compares(draw) -> Compare:
    compare = Compare(
        result=draw(st.sampled_from(Compare.CompareResult.values())),
        target=draw(st.sampled_from(Compare.CompareTarget.values())),
        key=draw(rarely_empty_keys),
        range_end=draw(range_ends),
    )
    match draw(st.integers(0, 5)):
        case 0:
            compare.version = draw(st.integers(0, 3))
        case 1:
            compare.create_revision = draw(st.integers(0, 8))
        case 2:
            compare.mod_revision = draw(st.integers(0, 8))
        case 3:
            compare.value = draw(values)
        case 4:
            compare.lease = draw(st.integers(0, 1))
    return compare


def txns_of(operations: st.SearchStrategy[RequestOp]) -> st.SearchStrategy[TxnRequest]:
    return st.builds(
        TxnRequest,
        compare=st.lists(compares(), max_size=2),
        success=st.lists(operations, max_size=3),
        failure=st.lists(operations, max_size=3),
    )


non_txn_ops = st.one_of(puts.map(op), deletes.map(op), ranges.map(op))
operations = st.recursive(non_txn_ops, lambda inner: st.one_of(non_txn_ops, txns_of(inner).map(op)), max_leaves=6)
txns = txns_of(operations)
reads = st.one_of(ranges, txns_of(ranges.map(op)))
leases = st.one_of(
    st.builds(LeaseGrantRequest, ID=lease_ids, TTL=st.sampled_from((60, 60, 1, -1, 2**40)), ends_with_keys=flags),
    st.builds(LeaseRevokeRequest, ID=lease_ids),
    st.builds(UpdateLeases, renew=st.lists(lease_ids, max_size=1), expire=st.lists(lease_ids, max_size=3)),
)
compactions = st.builds(CompactionRequest, revision=st.integers(-1, 20))
requests = st.lists(
    st.one_of(puts, puts, puts, deletes, txns, leases, leases, compactions, reads), min_size=1, max_size=20
)
commit_flags = st.lists(st.booleans(), min_size=21, max_size=21)  # for the initial lease grant and up to 20 requests


def read_result(store: Store, request):
    try:
        return read_txn(store, request) if isinstance(request, TxnRequest) else store.range(request)
    except RequestRejected as error:
        return (error.code.name, error.message)


@pytest.mark.slow
@settings(max_examples=100, deadline=None, suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large])
@given(requests=requests, commit_flags=commit_flags)
def test_results_match_model(requests, commit_flags):
    """The final state must also be the same with a single commit, and with a restart after every slot."""
    store, model, slots = run_on_both(requests, commit_flags)
    single_commit = new_store()
    apply_batches(single_commit, *slots)
    connection = sqlite3.connect(":memory:")
    reopened = Store(connection)
    for slot in slots:
        apply_batches(reopened, slot)
        reopened = Store(connection)
    assert store.state_hash == single_commit.state_hash == reopened.state_hash
    assert dump(store) == dump(single_commit) == dump(reopened)
    for checked_store in (store, reopened):
        check_history(checked_store, model)
        collect_garbage(checked_store)
        check_history(checked_store, model)
        check_surviving_rows(checked_store, model)


@pytest.mark.slow
@settings(max_examples=50, deadline=None, suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large])
@given(requests=requests, commit_flags=commit_flags, gc_rows=st.integers(1, 5))
def test_results_match_model_with_tiny_buffers_and_concurrent_gc(requests, commit_flags, gc_rows):
    with pytest.MonkeyPatch.context() as patch:
        # Shrink every buffer, cache and threshold, so that a few requests reach the code for large data.
        patch.setattr(history_table, "_PENDING_BYTES_MAX", 3000)  # rows not yet written to SQLite
        patch.setattr(keyspace, "_PAGE_ROWS", 1)  # rows read in one step of a scan
        patch.setattr(history_table, "_RECORD_CACHE_BYTES", 0)  # encoded key-value pairs
        patch.setattr(history_table, "_HEADER_CACHE_BYTES", 0)  # each row's revisions, version and lease
        patch.setattr(key_index, "_JOURNAL_BYTES_MAX", 500)  # the list of recent key creations and deletions
        patch.setattr(key_index, "_PAGE_KEY_BYTES", 2)  # total length of the keys in one step of a scan
        # A read at an old revision jumps back through a key's history by up to this many rows at a time.
        patch.setattr(history_table, "KEY_CHANGES_PER_SKIP_LINK", 2)
        # A write of at least this many rows builds them all together instead of one by one.
        patch.setattr("kvstore.state.transactions.txn.BULK_ROWS_MIN", 1)
        patch.setattr(keyspace, "BULK_ROWS_MIN", 1)
        store, model, slots = run_on_both(
            requests, commit_flags, after_commit=lambda store: store.collect_garbage(rows_max=gc_rows)
        )
        check_history(store, model)
        collect_garbage(store)
        check_surviving_rows(store, model)
        replayed = new_store()
        apply_batches(replayed, *slots)
    assert store.state_hash == replayed.state_hash


def run_on_both(requests, commit_flags, *, after_commit=lambda _store: None):
    """Run the requests on a store and the model, comparing results. Commit after each request whose flag is set."""
    store, model = new_store(), Model(changes=[])
    slots = []
    for request, commit in zip([grant(7), *requests], commit_flags, strict=False):
        if isinstance(request, RangeRequest) or (isinstance(request, TxnRequest) and txn_is_readonly(request)):
            assert read_result(store, request) == model.read(request)
        else:
            slots.append(batch(entry(request)))
            slots[-1].origin.elapsed_ms = 86_400_000  # makes all leases overdue
            (result,) = store.apply(store.applied_end, slots[-1])
            assert to_model_format(result) == model.apply(request)
            assert store.revision == model.revision
        if commit:
            store.commit_to_sqlite(NOTHING_UNLOGGED)
            after_commit(store)
    store.commit_to_sqlite(NOTHING_UNLOGGED)
    return store, model, slots


def check_history(store, model):
    """Compare historical ranges, watch events and leases with the model."""
    for revision in range(1, model.revision + 1):
        everything = RangeRequest(key=b"\0", range_end=b"\0", revision=revision)
        assert read_result(store, everything) == model.read(everything)
        everything.limit = 1  # the rest is only counted
        assert read_result(store, everything) == model.read(everything)
    for revision in range(max(model.compacted, 1), model.revision + 2):
        changes = store.changes.read(from_revision=revision, rows_max=1000, bytes_max=1 << 20)
        pairs = [decode_key_value(change.record) for change in changes]
        assert [(kv.mod_revision, kv.key, kv.value if kv.version else None, kv.lease) for kv in pairs] == [
            change for change in model.changes if change.revision >= revision
        ]
        one = store.changes.read(from_revision=revision, rows_max=1, bytes_max=1 << 20)
        assert one == changes[:1]
    for change in store.changes.read(from_revision=model.compacted + 1, rows_max=1000, bytes_max=1 << 20):
        before = model.read(RangeRequest(key=change.key, revision=change.revision - 1)).kvs
        assert decode_key_value(store.changes.encoded_prev_kv(change)) == (before[0] if before else None)
    assert store.leases.all() == sorted(model.leases.items())
    for lease in (*model.leases, 99):  # 99 is never granted
        assert lease_keys(store, lease) == model.lease_keys(lease)


def check_surviving_rows(store, model):
    """Check that the tables hold exactly the rows that are still readable."""
    # A row with version 0 is a deletion, whose value is None in the model.
    query = "SELECT revision, CAST(key AS BLOB), iif(version, CAST(value AS BLOB), NULL), lease FROM history"
    assert store._connection.execute(query).fetchall() == model.surviving_changes()
    query = "SELECT CAST(key AS BLOB), CAST(value AS BLOB), mod_revision FROM current_keys"
    live = model.read(RangeRequest(key=b"\0", range_end=b"\0")).kvs
    assert store._connection.execute(query).fetchall() == [(kv.key, kv.value, kv.mod_revision) for kv in live]
    verify(store, rows_max=1000)  # checks the whole store for corruption, 1000 rows at a time
