"""The linearizability checker's reference model agrees with the real store."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kvproto.etcd.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)

from kvstore.sim.linearizability import (
    CompareAndSwap,
    Delete,
    EndLease,
    KeyValue,
    Model,
    Put,
    Range,
    Response,
    prefix_end,
)
from tests.sim.linearizability.histories import make_action
from tests.state.helpers import new_store, run

LEASE_ID, NO_LEASE = 7, 0
TARGETS = {
    "value": Compare.VALUE,
    "version": Compare.VERSION,
    "create_revision": Compare.CREATE,
    "mod_revision": Compare.MOD,
}


def execute_on_store(store, action) -> Response:
    match action:
        case Put():
            response = run(store, PutRequest(key=action.key, value=action.value, prev_kv=True))
            entries = [response.prev_kv] if response.HasField("prev_kv") else []
            return Response(response.header.revision, to_entries(entries))
        case Range():
            response = store.range(RangeRequest(key=action.key, range_end=action.range_end, limit=action.limit))
            return Response(response.header.revision, to_entries(response.kvs), response.count)
        case Delete():
            response = run(store, DeleteRangeRequest(key=action.key, range_end=action.range_end, prev_kv=True))
            return Response(response.header.revision, to_entries(response.prev_kvs), response.deleted)
        case CompareAndSwap():
            before = store.range(RangeRequest(key=action.key))
            compare = Compare(key=action.key, target=TARGETS[action.compare], result=Compare.EQUAL)
            setattr(compare, action.compare, action.expected)
            if action.value is None:
                write = RequestOp(request_delete_range=DeleteRangeRequest(key=action.key))
            else:
                write = RequestOp(request_put=PutRequest(key=action.key, value=action.value))
            response = run(store, TxnRequest(compare=[compare], success=[write]))
            return Response(response.header.revision, to_entries(before.kvs), succeeded=response.succeeded)


def to_entries(kvs) -> tuple[KeyValue, ...]:
    return tuple(KeyValue(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version) for kv in kvs)


@settings(max_examples=40, deadline=None)
@given(seed=st.integers(0, 2**32), key_count=st.integers(1, 4))
def test_model_matches_store(seed, key_count):
    rng, model, store = Random(seed), Model(), new_store()

    for number in range(60):
        action = make_action(rng, key_count, b"v%d" % (number % 4), model.revision)
        assert model.apply(action).response == execute_on_store(store, action)


def test_lease_end_deletes_currently_attached_keys():
    model, store = Model(), new_store()
    run(store, LeaseGrantRequest(ID=LEASE_ID, TTL=60))
    for key, lease in (
        (b"a", LEASE_ID),
        (b"b", LEASE_ID),
        (b"c", NO_LEASE),
        (b"b", NO_LEASE),
        (b"d", LEASE_ID),
        (b"c", LEASE_ID),
    ):
        model.apply(Put(key, b"v", lease))
        run(store, PutRequest(key=key, value=b"v", lease=lease))

    run(store, LeaseRevokeRequest(ID=LEASE_ID))
    result = model.apply(EndLease(LEASE_ID))

    assert [key for key, _ in result.changes] == [b"a", b"c", b"d"]
    assert result.response.revision == model.revision == store.revision
    assert model.snapshot() == to_entries(store.range(RangeRequest(key=b"a", range_end=b"z")).kvs)


@settings(max_examples=60, deadline=None)
@given(seed=st.integers(0, 2**32))
def test_undo_restores_state(seed):
    rng, model, key_count = Random(seed), Model(), 3
    for number in range(20):
        model.apply(make_action(rng, key_count, b"v%d" % number, model.revision))
    before = (model.revision, model.snapshot(), model.select(b"k", b"\0"))

    results = [model.apply(make_action(rng, key_count, b"w%d" % number, model.revision)) for number in range(20)]
    for result in reversed(results):
        model.undo(result)

    assert (model.revision, model.snapshot(), model.select(b"k", b"\0")) == before


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"a\xff", b"b"), (b"a\xfe\xff\xff", b"a\xff"), (b"\xff", b"\0"), (b"", b"\0")]
)
def test_prefix_end(prefix, end):
    assert prefix_end(prefix) == end
