"""Work and response limits: every replica rejects the same expensive commands, without side effects.

Each command has its own limits, and the commands of one slot (a batch) also share larger limits. A batch with
`cost_limits_version` 0 comes from a release without limits. A rejection with `outcome_unknown` set means that the
response is unavailable, although the write may have been applied.
"""

import sqlite3
from functools import cache

import pytest
from hypothesis import HealthCheck, Phase, given, settings, target
from hypothesis import strategies as st
from kvproto.command_pb2 import OpenRetrySession, PutBatch
from kvproto.etcd.rpc_pb2 import AlarmRequest, Compare, RangeRequest, TxnRequest
from kvproto.status import Code

from kvstore.state import retry_sessions
from kvstore.state.errors import LimitExceeded
from kvstore.state.limits import cost_budget
from kvstore.state.limits.state_limits import ITEM_OVERHEAD_BYTES, RESPONSE_BYTES_MAX
from kvstore.state.mvcc import ranges
from kvstore.state.response_cache import logical_size
from kvstore.state.results import Rejection
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from tests.state.helpers import (
    apply_batches,
    batch,
    compact,
    crash_and_reopen,
    delete,
    entry,
    get,
    grant,
    put,
    read_txn,
    revoke,
    run,
    run_in_one_slot,
    txn,
)

MB = 1_000_000
# Key ranges as (key, range_end).
BIG, SMALL, DELETED, ALL = (b"big/", b"big0"), (b"small/", b"small0"), (b"gone/", b"gone0"), (b"\0", b"\0")
OLD_REVISION = 10_020
"""All keys exist at this revision; those under gone/ are deleted in the next one."""


@cache
def template() -> sqlite3.Connection:
    """Build 18 values of 1 MB, 5000 small keys, 5000 deleted keys, and the key "hot" with 501 versions."""
    connection = sqlite3.connect(":memory:")
    store = Store(connection)
    session = run(store, OpenRetrySession()).session
    keys = [b"%s/%04d" % (prefix, n) for prefix in (b"small", b"gone") for n in range(5000)]
    run(store, PutBatch(keys=keys, values=[bytes(100)] * len(keys)), session=session, sequence=1)
    for n in range(18):
        run(store, put(b"big/%02d" % n, bytes(MB)))
    assert run(store, put(b"hot")).header.revision == OLD_REVISION
    run(store, delete(*DELETED))
    # Each put of a `PutBatch` takes one sequence number, so this batch must start above 10,000.
    run(store, PutBatch(keys=[b"hot"] * 500, values=[b""] * 500), session=session, sequence=20_000)
    return connection


def copy_of_template() -> sqlite3.Connection:
    connection = sqlite3.connect(":memory:")
    template().backup(connection)
    return connection


@pytest.fixture
def store() -> Store:
    return Store(copy_of_template())


def fan_out(request, outer: int = 60, inner: int = 60) -> TxnRequest:
    """Repeat `request` `outer * inner` times, in nested transactions that stay within --max-txn-ops."""
    return txn(success=[txn(success=[request] * inner)] * outer)


def compare_range(keys: tuple[bytes, bytes], field) -> Compare:
    return Compare(key=keys[0], range_end=keys[1], target=field, result=Compare.GREATER)


def is_rejected(result) -> bool:
    return isinstance(result, Rejection) and result.code is Code.RESOURCE_EXHAUSTED


# The operations of a transaction, and the limit that its rejection must name.
# The test adds one put, so 127 operations reach the default --max-txn-ops of 128.
EXPENSIVE = {
    "large values": ([get(b"big/", b"big/08")] * 127, "16 MiB"),
    "many keys": ([get(*SMALL)] * 127, "100000 keys"),
    "single keys": ([get(b"big/00")] * 127, "16 MiB"),
    "keys only": ([get(*SMALL, keys_only=True)] * 127, "100000 keys"),
    "count only": ([fan_out(get(*SMALL, count_only=True))], "100000 keys"),
    "filtered": ([get(*SMALL, max_mod_revision=1)] * 127, "100000 keys"),
    "sorted": ([get(*BIG, sort_target=RangeRequest.VALUE, limit=1, keys_only=True)] * 127, "64 MiB"),
    "old revision": ([get(*DELETED, revision=OLD_REVISION)] * 127, "100000 keys"),
    "long history": ([fan_out(get(b"hot", revision=OLD_REVISION))], "100000 keys"),
    "tombstones": ([fan_out(get(*DELETED))], "100000 keys"),
    "repeated deletes": ([fan_out(delete(*SMALL))], "100000 keys"),
    "range compares": ([txn(compare=[compare_range(SMALL, Compare.MOD)] * 100)], "100000 keys"),
    "value compares": ([txn(compare=[compare_range((b"big/00", b""), Compare.VALUE)] * 100)], "64 MiB"),
    "delete prev_kv": ([delete(*BIG, prev_kv=True)], "16 MiB"),
    "put prev_kv": ([put(b"big/%02d" % n, prev_kv=True) for n in range(18)], "16 MiB"),
    "reads of a large value that it put": ([put(b"new", bytes(MB)), *[get(b"n", b"o")] * 100], "16 MiB"),
    "reads of a long key that it put": ([put(b"n" * MB), *[get(b"n", b"o", keys_only=True)] * 100], "16 MiB"),
    "operations": ([fan_out(get(b"absent"), 40, 40)] * 40, "40000 compares and operations"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", EXPENSIVE)
def test_expensive_txn_is_rejected_and_changes_nothing(store, name):
    operations, limit = EXPENSIVE[name]
    change_count = store.key_change_count
    result = run(store, txn(success=[put(b"marker"), *operations]))
    assert is_rejected(result)
    assert limit in result.message
    assert store.key_change_count == change_count


@pytest.mark.slow
def test_values_copied_by_ignore_value_count_as_read(store, monkeypatch):
    monkeypatch.setattr(cost_budget, "READ_BYTES_MAX", 10 * MB)
    assert is_rejected(run(store, txn(success=[put(b"big/%02d" % n, ignore_value=True) for n in range(18)])))


@pytest.mark.slow
def test_response_limit_is_exact(store):
    """The limit applies to `logical_size`: the bytes of keys and values, plus a fixed overhead for each pair."""
    pair_overhead = len(b"big/00") + ITEM_OVERHEAD_BYTES
    used = 16 * MB + 17 * pair_overhead  # everything except the value of big/16
    run(store, put(b"big/16", bytes(RESPONSE_BYTES_MAX - used + 1)))
    assert is_rejected(run(store, delete(b"big/", b"big/17", prev_kv=True)))
    run(store, put(b"big/16", bytes(RESPONSE_BYTES_MAX - used)))
    assert logical_size(run(store, delete(b"big/", b"big/17", prev_kv=True))) == RESPONSE_BYTES_MAX


def test_cheap_requests_over_much_data_succeed(store):
    cheap = [get(*ALL, limit=2), get(*ALL, count_only=True), get(*ALL, keys_only=True), delete(*ALL)]
    result = run(store, txn(success=cheap, failure=[get(*ALL)] * 128))
    assert result.responses[3].response_delete_range.deleted == 5000 + 18 + 1  # small/, big/ and hot


def test_read_only_txn_is_limited_and_plain_range_has_a_higher_limit(store, monkeypatch):
    with pytest.raises(LimitExceeded):
        read_txn(store, txn(success=[get(*BIG)]))
    assert len(store.range(get(*BIG)).kvs) == 18
    monkeypatch.setattr(ranges, "RANGE_BYTES_MAX", 8 * MB)
    for request in (get(*BIG), get(*BIG, sort_target=RangeRequest.VALUE, keys_only=True)):
        with pytest.raises(LimitExceeded, match="set a limit"):
            store.range(request)
    newest = store.range(get(*BIG, sort_target=RangeRequest.MOD, sort_order=RangeRequest.DESCEND, limit=2))
    assert ([kv.key for kv in newest.kvs], newest.count, newest.more) == ([b"big/17", b"big/16"], 18, True)


@pytest.mark.slow
@pytest.mark.parametrize("order", [RangeRequest.ASCEND, RangeRequest.DESCEND])
@pytest.mark.parametrize("field", [RangeRequest.KEY, RangeRequest.CREATE])
@pytest.mark.parametrize("limit", [0, 4000])
def test_range_across_many_tombstones_returns_each_key_once(store, order, field, limit):
    run(store, delete(b"hot"))
    found = store.range(get(b"c", b"\0", sort_order=order, sort_target=field, limit=limit))
    keys = sorted((b"small/%04d" % n for n in range(5000)), reverse=order == RangeRequest.DESCEND)
    assert ([kv.key for kv in found.kvs], found.count, found.more) == (keys[: limit or None], 5000, bool(limit))


@pytest.mark.slow
def test_full_slot_accepts_only_small_commands(store):
    """The fifth response of 15 MB takes the slot past its limit of 64 MiB."""
    large = txn(success=[put(b"marker"), get(b"big/", b"big/15")])
    *results, small = apply_batches(store, batch(*[entry(large)] * 100, entry(txn(success=[put(b"a"), get(b"hot")]))))
    assert [is_rejected(result) for result in results] == [False] * 5 + [True] * 95
    assert small.succeeded
    assert run(store, large).succeeded


@pytest.mark.slow
def test_retries_in_one_slot_do_not_multiply_a_large_response(store):
    session = run(store, OpenRetrySession()).session
    large = entry(txn(success=[put(b"marker"), get(b"big/", b"big/15")]), session=session, sequence=1)
    results = apply_batches(store, batch(*[large] * 30))
    # After the original and four retries, another response would exceed the slot's limit for retries.
    assert all(result.outcome_unknown for result in results[5:])
    assert apply_batches(store, batch(large))[0].header == results[0].header


def test_sessions_share_a_limit_on_cached_responses(store, monkeypatch):
    monkeypatch.setattr(retry_sessions, "RESPONSE_CACHE_BYTES_MAX", 3 * MB)
    request = txn(success=[put(b"marker"), get(b"big/00")])
    ids = [run(store, OpenRetrySession()).session for _ in range(4)]
    for session in ids:
        run(store, request, session=session, sequence=1)
    store, revision = crash_and_reopen(store), store.revision
    retried = [run(store, request, session=session, sequence=1) for session in ids]
    evicted = [isinstance(result, Rejection) and result.outcome_unknown for result in retried]
    assert evicted == [True, True, False, False]
    assert store.revision == revision


@pytest.mark.slow
def test_compacted_tombstones_are_neither_charged_nor_rescanned(store):
    """Without the compaction, this request is rejected: see "tombstones" in `EXPENSIVE`."""
    run(store, compact(store.revision))
    result, units = run_and_count_work(store, fan_out(get(*DELETED)))
    assert result.succeeded
    assert units < 300_000


@pytest.mark.slow
def test_compaction_lowers_costs_only_from_the_next_slot(store):
    _, read_in_same_slot = run_in_one_slot(store, compact(store.revision), fan_out(get(*DELETED)))
    assert is_rejected(read_in_same_slot)


INTEGERS = st.sampled_from([0, 1, 3, OLD_REVISION, -1, 2**63 - 1, -(2**63)])
SPANS = st.sampled_from([BIG, SMALL, DELETED, ALL, (b"big/00", b""), (b"hot", b""), (b"big/10", b"i"), (b"z", b"a")])
RANGES = st.builds(
    lambda keys, options: get(*keys, **options),
    SPANS,
    st.fixed_dictionaries(
        {},
        optional={
            "limit": INTEGERS,
            "revision": st.sampled_from([0, OLD_REVISION, OLD_REVISION + 2]),
            "sort_order": st.integers(0, 2),
            "sort_target": st.integers(0, 4),
            "keys_only": st.booleans(),
            "count_only": st.booleans(),
            "min_mod_revision": INTEGERS,
            "max_create_revision": INTEGERS,
        },
    ),
)
DELETES = st.builds(lambda keys, prev_kv: delete(*keys, prev_kv=prev_kv), SPANS, st.booleans())
PUTS = st.one_of(
    st.builds(put, st.sampled_from([b"big/00", b"hot"]), prev_kv=st.booleans(), ignore_value=st.booleans()),
    st.sampled_from([b"a", b"hot", b"gone/1"]).map(lambda key: put(key, bytes(MB))),
)
COMPARES = st.builds(lambda keys, field: txn(compare=[compare_range(keys, field)]), SPANS, st.integers(0, 4))
REPEATS = st.sampled_from([1, 4, 15, 60])
FAN_OUTS = st.builds(fan_out, RANGES | DELETES | COMPARES, REPEATS, REPEATS)
TXNS = st.tuples(PUTS | DELETES | RANGES, FAN_OUTS, RANGES).map(lambda operations: txn(success=operations))


def run_and_count_work(store: Store, request):
    """Return the result and its cost in units of work. One unit is about the cost of writing a small row."""
    session = run(store, OpenRetrySession()).session
    results = []

    def apply():
        command = batch(entry(request, session=session, sequence=1))
        results.extend((yield from store.apply_in_steps(store.applied_end, command)))

    units = sum(apply())  # each step yields its cost
    store.commit_to_sqlite(NOTHING_UNLOGGED)
    return results[0], units


@pytest.mark.long
@settings(
    max_examples=30,
    phases=set(Phase) - {Phase.shrink, Phase.explain},
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
@given(TXNS, st.sampled_from([2, OLD_REVISION, OLD_REVISION + 2]))
def test_search_for_expensive_requests(request_, compact_revision):
    """The cost is bounded, and the result is the same whether or not compacted rows have been garbage-collected."""
    connections = copy_of_template(), copy_of_template()
    collected, uncollected = map(Store, connections)
    for replica in (collected, uncollected):
        run(replica, compact(compact_revision))
    while collected.collect_garbage(rows_max=10_000):
        pass
    change_count = collected.key_change_count

    result, units = run_and_count_work(collected, request_)
    other, _ = run_and_count_work(uncollected, request_)
    for connection in connections:
        connection.close()

    target(units, label="work units")
    target(logical_size(result), label="response bytes")
    assert units < 1_500_000
    assert logical_size(result) <= RESPONSE_BYTES_MAX
    agree = result == other  # not in the assertion, whose report would print megabytes
    assert agree
    assert collected.state_hash == uncollected.state_hash
    if isinstance(result, Rejection):
        assert not result.outcome_unknown, "an oversized response was noticed only after the command was applied"
        assert collected.key_change_count == change_count


UNSIGNED = st.sampled_from([0, 1, 2, 2**63 - 1, 2**63, 2**64 - 1])
ENUMS = st.sampled_from([0, 1, 2, -1, 2**31 - 1])
EXTREME_COMMANDS = st.one_of(
    st.builds(grant, INTEGERS, INTEGERS),
    st.builds(revoke, INTEGERS),
    st.builds(compact, INTEGERS),
    st.builds(put, st.just(b"a"), lease=INTEGERS),
    st.builds(AlarmRequest, action=ENUMS, memberID=UNSIGNED, alarm=ENUMS),
    st.just(PutBatch(keys=[b"a", b"b"], values=[b"", b""])),
    (RANGES | st.builds(get, st.just(b"a"), revision=INTEGERS, sort_target=ENUMS)).map(
        lambda request: txn(success=[request])
    ),
)


@pytest.mark.slow
@settings(max_examples=40, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(st.builds(entry, EXTREME_COMMANDS, session=UNSIGNED, sequence=UNSIGNED), min_size=10, max_size=20))
def test_extreme_integers_never_stop_a_replica(entries):
    store = Store(sqlite3.connect(":memory:"))
    apply_batches(store, batch(entry(OpenRetrySession()), entry(OpenRetrySession()), *entries))
    assert crash_and_reopen(store).state_hash == store.state_hash


@pytest.mark.slow
def test_read_at_old_revision_is_not_charged_for_changes_of_other_keys(store: Store) -> None:
    run(store, put(b"small/0000"))
    assert not is_rejected(run(store, fan_out(get(b"small/0000", revision=OLD_REVISION))))
