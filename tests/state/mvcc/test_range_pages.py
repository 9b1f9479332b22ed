"""A range read that pauses between pages sees one revision, despite writes during the pauses."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kvproto.etcd.rpc_pb2 import RangeRequest

from kvstore.state.mvcc import key_index, keyspace, ranges
from tests.state.helpers import delete, get, interleave, new_store, put, run

KEYS = [b"%c" % letter for letter in b"abcdefgh"]

writes = st.lists(
    st.one_of(st.builds(put, st.sampled_from(KEYS), st.binary(max_size=3)), st.builds(delete, st.sampled_from(KEYS))),
    max_size=12,
)
requests = st.builds(
    RangeRequest,
    key=st.sampled_from([b"\0", *KEYS]),
    range_end=st.sampled_from([b"\0", b"", *KEYS]),
    limit=st.integers(0, 5),
    sort_order=st.sampled_from(RangeRequest.SortOrder.values()),
    sort_target=st.sampled_from(RangeRequest.SortTarget.values()),
    keys_only=st.booleans(),
    count_only=st.booleans(),
    min_mod_revision=st.integers(0, 6),
    max_create_revision=st.integers(0, 6),
)


@pytest.fixture(autouse=True, scope="module")
def small_pages():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ranges, "_PAGE_ROWS", 2)
        patch.setattr(keyspace, "_PAGE_ROWS", 3)
        # The index keeps a journal of recently created and deleted keys. Make it overflow after a few writes.
        patch.setattr(key_index, "_JOURNAL_BYTES_MAX", 500)
        patch.setattr(ranges, "_PAGE_BYTES", 4)
        yield


@pytest.mark.slow
@settings(deadline=None)
@given(before=writes, during=writes, request=requests, revisions_back=st.integers(0, 3))
def test_concurrent_writes_do_not_affect_result(before, during, request, revisions_back):
    store = new_store()
    for command in before:
        run(store, command)
    request.revision = max(0, store.revision - revisions_back) if revisions_back else 0
    expected = store.range(request)
    # `range_in_steps` is a generator. Each time it yields, one of the writes in `during` is applied.
    assert interleave(store, store.range_in_steps(request), during) == expected


def test_large_values_shorten_pages(store):
    for key in KEYS:
        run(store, put(key, bytes(100)))
    request = get(b"\0", b"\0")  # all keys
    assert len(list(store.range_in_steps(request))) > len(KEYS)
    assert [kv.key for kv in store.range(request).kvs] == KEYS
