"""The limits, permissions and deduplication of the `Increment` command."""

import pytest
from kvproto.command_pb2 import Entry, Increment, OpenRetrySession
from kvproto.etcd.rpc_pb2 import (
    NOSPACE,
    AlarmRequest,
    IncrementOp,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    Permission,
    RangeRequest,
)

from kvstore.state.auth.permissions import Permissions
from kvstore.state.mvcc.history_table import Pair
from kvstore.state.results import Rejection
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from tests.state.helpers import batch, crash_and_reopen, delete, footprint, get, grant, put, run, txn, verify


def increment(store, key: bytes, deltas: list[int], lease: dict[str, int] | None = None, **fields: int):
    request = Increment(key=key, deltas=deltas, lease_if_missing=lease)
    (result,) = store.apply(store.applied_end, batch(Entry(increment=request, **fields)))
    store.commit_to_sqlite(NOTHING_UNLOGGED)
    return result


def test_retry_gets_the_first_values_after_a_restart(store):
    session = run(store, OpenRetrySession()).session
    first = increment(store, b"n", [2, 3], session=session, sequence=1)
    store = crash_and_reopen(store)
    assert increment(store, b"n", [2, 3], session=session, sequence=1) == first
    assert (list(first.values), store.get(b"n").value, store.revision) == ([2, 5], b"5", 3)


def test_only_the_increment_that_creates_a_counter_grants_its_lease(store):
    session = run(store, OpenRetrySession()).session
    first = increment(store, b"n", [1], {"ID": 7, "TTL": 60}, session=session, sequence=1)
    assert list(increment(store, b"n", [1], {"ID": 8, "TTL": 90}).values) == [2]
    store = crash_and_reopen(store)
    assert store.leases.all() == [(7, 60)]
    run(store, LeaseRevokeRequest(ID=7))
    assert increment(store, b"n", [1], {"ID": 7, "TTL": 60}, session=session, sequence=1) == first
    assert (store.range(RangeRequest(key=b"n")).count, store.leases.all()) == (0, [])


@pytest.mark.parametrize("lease", [{"ID": 7, "TTL": 60}, {"ID": 0, "TTL": 60}, {"ID": 8, "TTL": 2**62}])
def test_counter_is_not_created_if_its_lease_cannot_be(store, lease):
    run(store, LeaseGrantRequest(ID=7, TTL=60))
    assert isinstance(increment(store, b"n", [1], lease), Rejection)
    assert (store.revision, store.leases.all()) == (1, [(7, 60)])


def test_stored_increment_with_several_deltas_makes_a_revision_for_each_that_fits(store):
    result = increment(store, b"n", [2, 2**63 - 1, 3])
    assert (list(result.values), list(result.overflowed)) == ([2, 2, 5], [1])
    assert (store.get(b"n").value, store.revision) == (b"5", 3)


def test_empty_key_is_rejected(store):
    assert isinstance(increment(store, b"", [1]), Rejection)
    assert store.revision == 1


def test_nospace_blocks_increments(store):
    run(store, AlarmRequest(action=AlarmRequest.ACTIVATE, alarm=NOSPACE))
    assert "space exceeded" in increment(store, b"n", [1]).message
    assert "space exceeded" in run(store, txn(success=[IncrementOp(key=b"n")])).message


@pytest.mark.parametrize("kind", [Permission.READ, Permission.WRITE, Permission.READWRITE])
@pytest.mark.parametrize("build", [Increment, lambda key: footprint(txn(failure=[IncrementOp(key=key)]))])
def test_increment_needs_both_permissions(kind, build):
    permissions = Permissions([(b"n", b"", kind)])
    assert permissions.allows(build(key=b"n")) == (kind == Permission.READWRITE)
    assert not permissions.allows(build(key=b"other"))


def test_increment_in_a_transaction_runs_in_order_and_keeps_the_lease(store):
    run(store, grant(7))
    run(store, put(b"n", b"4", lease=7))
    nested = txn(success=[IncrementOp(key=b"n", delta=-6)])
    before, inner, _, after = run(store, txn(success=[get(b"n"), nested, put(b"k"), get(b"n")])).responses
    assert inner.response_txn.responses[0].response_increment.value == -2
    assert [read.response_range.kvs[0].value for read in (before, after)] == [b"4", b"-2"]
    assert store.get(b"n") == Pair(b"n", b"-2", create_revision=2, mod_revision=3, version=2, lease=7)
    assert store.revision == 3
    verify(store)


@pytest.mark.parametrize(
    "other",
    [
        IncrementOp(key=b""),
        IncrementOp(key=b"text"),
        IncrementOp(key=b"one", delta=2**63 - 1),
        IncrementOp(key=b"n"),
        put(b"n"),
        put(b"k", lease=9),
        txn(success=[delete(b"m", b"o")]),
    ],
)
def test_rejected_transaction_increments_nothing(store, other):
    run(store, txn(success=[put(b"text", b"x"), put(b"one", b"1")]))
    operations = [IncrementOp(key=b"n", delta=1), other]
    for order in (operations, operations[::-1]):
        assert isinstance(run(store, txn(success=order)), Rejection)
    assert (store.revision, store.get(b"n").value) == (2, b"")
