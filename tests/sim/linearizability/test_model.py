"""The linearizability checker's reference model agrees with the real store."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest, LeaseRevokeRequest, PutRequest
from kvsim.actions import entry_of, range_request, response_of
from kvsim.linearizability.model import EndLease, Model, Put, Range, Response, prefix_end

from tests.sim.linearizability.histories import random_action
from tests.state.helpers import apply_batches, batch, new_store, run

LEASE_ID, NO_LEASE = 7, 0
NO_DEDUPLICATION = {"session": 0, "sequence": 0}  # nonzero values would let the store recognize a retried write


def execute_on_store(store, action) -> Response | None:
    if isinstance(action, Range):
        return response_of(store.range(range_request(action, serializable=False)))
    (result,) = apply_batches(store, batch(entry_of(action, **NO_DEDUPLICATION)))
    return response_of(result)


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(seed=st.integers(0, 2**32), key_count=st.integers(1, 4))
def test_model_matches_store(seed, key_count):
    rng, model, store = Random(seed), Model(), new_store()

    for number in range(60):
        action = random_action(rng, key_count, b"v%d" % (number % 4), model.revision)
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
    assert model.snapshot() == execute_on_store(store, Range(b"a", range_end=b"z")).entries


@settings(max_examples=60, deadline=None)
@given(seed=st.integers(0, 2**32))
def test_undo_restores_state(seed):
    rng, model, key_count = Random(seed), Model(), 3
    for number in range(20):
        model.apply(random_action(rng, key_count, b"v%d" % number, model.revision))
    before = (model.revision, model.snapshot(), model.select(b"k", range_end=b"\0"))

    results = [model.apply(random_action(rng, key_count, b"w%d" % number, model.revision)) for number in range(20)]
    for result in reversed(results):
        model.undo(result)

    assert (model.revision, model.snapshot(), model.select(b"k", range_end=b"\0")) == before


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"a\xff", b"b"), (b"a\xfe\xff\xff", b"a\xff"), (b"\xff", b"\0"), (b"", b"\0")]
)
def test_prefix_end(prefix, end):
    assert prefix_end(prefix) == end
