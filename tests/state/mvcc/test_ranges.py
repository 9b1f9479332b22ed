"""Range options, historical reads and the value cache."""

import pytest
from kvproto.etcd.rpc_pb2 import RangeRequest

from kvstore.state.errors import Compacted, FutureRevision, InvalidSortOption, KeyNotProvided, RequestRejected
from kvstore.state.mvcc import history_table
from tests.state.helpers import compact, delete, get, new_store, put, read_txn, run, run_in_one_slot, txn

ALL = {"key": b"\0", "range_end": b"\0"}


@pytest.fixture
def store():
    """A store at revision 7 with three keys.

    key  create_revision  mod_revision  version  value
    a    2                6             2        3
    b    3                3             1        2
    c    7                7             1        1
    """
    store = new_store()
    run_in_one_slot(
        store, put(b"a", b"0"), put(b"b", b"2"), put(b"c", b"9"), delete(b"c"), put(b"a", b"3"), put(b"c", b"1")
    )
    assert store.revision == 7
    return store


def keys(response) -> str:
    return b"".join(kv.key for kv in response.kvs).decode()


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        # Expected: the one-letter keys in order, `count` and `more`.
        # range_end
        ({"key": b"a"}, ("a", 1, False)),
        ({"key": b"aa"}, ("", 0, False)),
        ({"key": b"a", "range_end": b"b"}, ("a", 1, False)),
        ({"key": b"a", "range_end": b"c"}, ("ab", 2, False)),
        ({"key": b"a", "range_end": b"a"}, ("", 0, False)),
        ({"key": b"b", "range_end": b"a"}, ("", 0, False)),
        ({"key": b"b", "range_end": b"\0"}, ("bc", 2, False)),
        ({"key": b"aa", "range_end": b"\0"}, ("bc", 2, False)),
        (ALL, ("abc", 3, False)),
        # limit
        (ALL | {"limit": 0}, ("abc", 3, False)),
        (ALL | {"limit": 2}, ("ab", 3, True)),
        (ALL | {"limit": 3}, ("abc", 3, False)),
        (ALL | {"limit": -1}, ("abc", 3, False)),
        (ALL | {"limit": 2**63 - 1}, ("abc", 3, False)),
        # order
        (ALL | {"sort_order": "ASCEND"}, ("abc", 3, False)),
        (ALL | {"sort_order": "DESCEND"}, ("cba", 3, False)),
        (ALL | {"sort_target": "VERSION"}, ("bca", 3, False)),
        (ALL | {"sort_target": "VERSION", "sort_order": "DESCEND"}, ("abc", 3, False)),
        (ALL | {"sort_target": "CREATE", "sort_order": "DESCEND"}, ("cba", 3, False)),
        (ALL | {"sort_target": "MOD", "sort_order": "ASCEND"}, ("bac", 3, False)),
        (ALL | {"sort_target": "MOD"}, ("bac", 3, False)),
        (ALL | {"sort_target": "VALUE"}, ("cba", 3, False)),
        (ALL | {"sort_target": "VALUE", "keys_only": True}, ("cba", 3, False)),
        (ALL | {"sort_target": "VALUE", "limit": 1}, ("c", 3, True)),
        # revision
        (ALL | {"revision": 7}, ("abc", 3, False)),
        (ALL | {"revision": 5}, ("ab", 2, False)),
        (ALL | {"revision": 4}, ("abc", 3, False)),
        (ALL | {"revision": 4, "limit": 2}, ("ab", 3, True)),
        (ALL | {"revision": 2}, ("a", 1, False)),
        (ALL | {"revision": 1}, ("", 0, False)),
        (ALL | {"revision": -1}, ("abc", 3, False)),
        ({"key": b"c", "revision": 6}, ("", 0, False)),
        ({"key": b"c", "revision": 4}, ("c", 1, False)),
        # revision filters apply before the limit, and do not affect `count`
        (ALL | {"min_mod_revision": 6}, ("ac", 3, False)),
        (ALL | {"max_mod_revision": 6}, ("ab", 3, False)),
        (ALL | {"min_create_revision": 3}, ("bc", 3, False)),
        (ALL | {"max_create_revision": 3}, ("ab", 3, False)),
        (ALL | {"min_mod_revision": 6, "limit": 1}, ("a", 3, True)),
        (ALL | {"min_mod_revision": 6, "limit": 2}, ("ac", 3, False)),
        ({"key": b"a", "min_mod_revision": 7}, ("", 1, False)),
        # count only
        (ALL | {"count_only": True}, ("", 3, False)),
        (ALL | {"count_only": True, "limit": 1}, ("", 3, False)),
        (ALL | {"count_only": True, "revision": 5}, ("", 2, False)),
        ({"key": b"a", "count_only": True}, ("", 1, False)),
        # the store ignores `serializable`
        (ALL | {"serializable": True}, ("abc", 3, False)),
    ],
)
def test_range_options(store, options, expected):
    response = store.range(RangeRequest(**options))
    assert (keys(response), response.count, response.more) == expected
    assert response.header.revision == 7


def test_key_value_fields(store):
    (kv,) = store.range(get(b"a")).kvs
    assert (kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease) == (b"a", b"3", 2, 6, 2, 0)
    (kv,) = store.range(get(b"a", revision=5)).kvs
    assert (kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease) == (b"a", b"0", 2, 2, 1, 0)
    for revision in (0, 5):
        (kv,) = store.range(get(b"a", revision=revision, keys_only=True)).kvs
        assert (kv.key, kv.value, kv.create_revision) == (b"a", b"", 2)


def test_recreated_key_restarts_at_version_1(store):
    (kv,) = store.range(get(b"c")).kvs
    assert (kv.create_revision, kv.mod_revision, kv.version) == (7, 7, 1)


def test_future_revision_is_rejected(store):
    with pytest.raises(FutureRevision):
        store.range(get(b"a", revision=8))


def test_compacted_revision_is_the_oldest_readable(store):
    run(store, compact(5))
    assert store.compacted_revision == 5
    assert keys(store.range(get(b"\0", b"\0", revision=5))) == "ab"
    with pytest.raises(Compacted) as caught:
        store.range(get(b"a", revision=4))
    # The error reports the requested revision and the oldest readable one.
    assert caught.value.first_revision == 5
    with pytest.raises(Compacted):
        read_txn(store, txn(success=[get(b"a", revision=4)]))


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        (RangeRequest(), KeyNotProvided),
        (RangeRequest(range_end=b"z"), KeyNotProvided),
        (RangeRequest(key=b"a", sort_order=3), InvalidSortOption),
        (RangeRequest(key=b"a", sort_target=5), InvalidSortOption),
        (RangeRequest(key=b"a", sort_target=-1), InvalidSortOption),
    ],
)
def test_malformed_range_is_rejected(store, request_, error):
    with pytest.raises(error) as caught:
        store.range(request_)
    assert isinstance(caught.value, RequestRejected)


@pytest.mark.slow
@pytest.mark.parametrize("interval", [2, 3, history_table.KEY_CHANGES_PER_SKIP_LINK])
def test_long_history_is_readable_at_every_revision(monkeypatch, interval):
    """A key's changes form a skip list whose links span up to `interval` changes. A read must not jump too far back."""
    monkeypatch.setattr(history_table, "KEY_CHANGES_PER_SKIP_LINK", interval)
    store = new_store()
    expected = {1: None}
    changes = []
    for number in range(2, 400):
        changes.append(delete(b"k") if number % 7 == 0 else put(b"k", b"%d" % number))
        expected[number] = None if number % 7 == 0 else b"%d" % number
    run_in_one_slot(store, *changes)
    for revision, value in expected.items():
        found = [kv.value for kv in store.range(get(b"k", revision=revision)).kvs]
        assert found == ([] if value is None else [value])


def test_skip_links_shorten_historical_lookup():
    store = new_store()
    run_in_one_slot(store, *(put(b"k", b"%d" % number) for number in range(2000)))
    queries = []
    store._connection.set_trace_callback(queries.append)
    assert store.range(get(b"k", revision=6)).kvs[0].value == b"4"
    # A skip link jumps over 64 changes. Before following links, a binary search finds the table row of the revision.
    skip_link_jumps, single_steps, revision_search = 2000 / 64, 64, 15
    assert len(queries) < skip_link_jumps + single_steps + revision_search


def test_value_cache_is_bounded_and_never_stale(monkeypatch):
    monkeypatch.setattr(history_table, "_RECORD_CACHE_BYTES", 5000)
    store = new_store()
    keys = [b"k%d" % number for number in range(20)]
    run_in_one_slot(store, *(put(key, key * 200) for key in keys))
    for key in keys * 2:
        value = store.get(key).value
        assert value == key * 200
        value_cache = store._rows._records
        cached_bytes = sum(map(len, value_cache.entries.values()))
        assert 0 < cached_bytes <= 5000

    run_in_one_slot(store, put(keys[-1], b"new"), delete(keys[-2]))
    assert store.get(keys[-1]).value == b"new"
    assert store.get(keys[-2]).value == b"", "an absent key reads as an empty value"
