"""A `PutBatch` behaves exactly like its puts sent as separate entries.

The puts of a `PutBatch` have consecutive sequence numbers. The helper `batch` is unrelated to `PutBatch`: it groups the
entries of one slot. With `acknowledged_below`, a client says that it no longer needs the responses below that sequence
number.
"""

import sqlite3
import struct
from collections.abc import Iterable
from itertools import cycle, islice

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kvproto.command_pb2 import Entry, OpenRetrySession, PutBatch
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest
from kvproto.status import Code

from kvstore.state.database.schema import Progress, read_progress
from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.response_cache import PutRevisions
from kvstore.state.results import PutBatchResult, Rejection
from kvstore.state.store import Store
from kvstore.state.transactions.put_batch import count_requests, split_result
from tests.state.helpers import apply_batches, batch, dump, entry, get, grant, new_store, put, run, run_in_one_slot, txn

LIMITS = StateLimits(sessions_max=2, responses_per_session_max=5, response_bytes_per_session_max=100)
UINT64_MAX = 2**64 - 1


def put_batch(
    *puts: tuple[bytes, bytes], session: int, sequence: int, acknowledged_below: int = 0, leases: Iterable[int] = ()
) -> Entry:
    command = PutBatch(keys=[key for key, _ in puts], values=[value for _, value in puts], leases=leases)
    return entry(command, session=session, sequence=sequence, acknowledged_below=acknowledged_below)


def split_puts(original: Entry) -> list[Entry]:
    """Expand a put batch into one entry per put."""
    if not original.HasField("put_batch"):
        return [original]
    singles = [
        entry(put(key, value), session=original.session, sequence=original.sequence + index)
        for index, (key, value) in enumerate(zip(original.put_batch.keys, original.put_batch.values, strict=True))
    ]
    for single, lease in zip(singles, original.put_batch.leases, strict=False):
        single.put.lease = lease
    singles[0].acknowledged_below = original.acknowledged_below
    return singles


def revisions(results: list) -> list:
    """Reduce results to revisions and rejections.

    Whole responses cannot be compared: a put that reuses a transaction's sequence number gets that transaction's cached
    response, of which a `PutBatchResult` keeps only the revision.
    """
    groups = (split_result(result, 0) if isinstance(result, PutBatchResult) else [result] for result in results)
    return [result if isinstance(result, Rejection) else result.header.revision for group in groups for result in group]


def dump_without_hash(store: Store) -> tuple[Progress, list[str]]:
    """Dump the state without the state hash, which depends on whether puts were batched.

    The hash is in the single row of the table `progress`, along with counters such as the revision.
    """
    progress = read_progress(store._connection)._replace(state_hash="")
    return progress, [line for line in dump(store) if not line.startswith('INSERT INTO "progress"')]


keys = st.sampled_from((b"a", b"b", b"c", b"c", b"d", b"d", b""))
sessions = st.sampled_from((1, 1, 1, 2, 3))
sequences = st.integers(1, 16)
put_batches = st.builds(
    lambda session, sequence, puts, acknowledged_below, leases: put_batch(
        *puts,
        session=session,
        sequence=sequence,
        acknowledged_below=acknowledged_below,
        leases=islice(cycle(leases), len(puts)),
    ),
    sessions,
    sequences,
    st.lists(st.tuples(keys, st.sampled_from((b"x", b"y"))), min_size=1, max_size=8),
    st.one_of(st.just(0), sequences),
    st.lists(st.sampled_from((0, 7, -8, 9)), max_size=3),  # lease 9 does not exist
)
other_entries = st.builds(
    entry,
    st.sampled_from((put(b"a", b"z", prev_kv=True), txn(success=[put(b"b", bytes(40)), get(b"b")]), put(b"d"))),
    session=sessions,
    sequence=sequences,
)
slots = st.lists(
    st.lists(st.one_of(put_batches, put_batches, put_batches, other_entries), min_size=1, max_size=3),
    min_size=1,
    max_size=8,
)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(slots=slots)
def test_batch_is_equivalent_to_single_puts(slots):
    """Covers partial retries, evicted responses, unknown sessions, and a restart after every slot."""
    batched, unbatched = new_store(LIMITS), new_store(LIMITS)
    connection = sqlite3.connect(":memory:")
    run_in_one_slot(
        Store(connection, LIMITS), OpenRetrySession(), OpenRetrySession(), grant(lease_id=7), grant(lease_id=-8)
    )
    for store in (batched, unbatched):
        run_in_one_slot(store, OpenRetrySession(), OpenRetrySession(), grant(lease_id=7), grant(lease_id=-8))

    def per_request(store: Store, entries: list) -> list:
        results = apply_batches(store, batch(*entries))
        pairs = zip(results, map(count_requests, entries), strict=True)
        return revisions([single for result, count in pairs for single in split_result(result, count)])

    for entries in slots:
        results = per_request(batched, entries)
        assert results == revisions(
            apply_batches(unbatched, batch(*(single for original in entries for single in split_puts(original))))
        )
        assert results == per_request(Store(connection, LIMITS), entries)
    assert dump_without_hash(batched) == dump_without_hash(unbatched)
    batched.verify_key_index()
    assert dump(batched) == dump(Store(connection, LIMITS))


def test_new_batch_gets_consecutive_revisions(store):
    run(store, OpenRetrySession())
    (result,) = apply_batches(store, batch(put_batch((b"a", b"1"), (b"b", b"2"), (b"a", b"3"), session=1, sequence=1)))
    assert result == PutBatchResult(range(2, 5))
    assert [(kv.value, kv.version) for kv in store.range(get(b"a", b"c")).kvs] == [(b"3", 2), (b"2", 1)]


def test_state_hash_covers_leases():
    hashes = set()
    for leases in ([], [7, 0], [0, 7]):
        store = new_store()
        run_in_one_slot(store, OpenRetrySession(), grant(lease_id=7))
        apply_batches(store, batch(put_batch((b"a", b""), (b"b", b""), session=1, sequence=1, leases=leases)))
        hashes.add(store.state_hash)
    assert len(hashes) == 3


def test_partial_retry_applies_only_new_puts(store):
    run(store, OpenRetrySession())
    apply_batches(store, batch(put_batch((b"a", b""), (b"b", b""), session=1, sequence=2)))
    (result,) = apply_batches(
        store, batch(put_batch((b"z", b""), (b"a", b""), (b"b", b""), (b"c", b""), session=1, sequence=1))
    )
    assert result == PutBatchResult([4, 2, 3, 5])  # a and b keep their revisions


def test_sequence_overflow_is_rejected(store):
    run(store, OpenRetrySession())
    (result,) = apply_batches(store, batch(put_batch((b"a", b""), (b"b", b""), session=1, sequence=UINT64_MAX)))
    assert [response.code for response in split_result(result, 2)] == [Code.INVALID_ARGUMENT] * 2
    assert store.revision == 1


def test_retry_does_not_restore_evicted_response():
    """If an eviction could be undone, a restarted replica would cache other responses than its peers."""
    store = new_store(LIMITS)
    large = txn(success=[put(b"b", bytes(40)), get(b"b")])
    run(store, OpenRetrySession())
    apply_batches(
        store,
        batch(
            put_batch((b"a", b""), session=1, sequence=1),
            entry(large, session=1, sequence=3),
            put_batch((b"a", b""), session=1, sequence=4),
        ),
    )
    apply_batches(store, batch(put_batch((b"a", b""), session=1, sequence=1, acknowledged_below=5)))
    (result,) = apply_batches(store, batch(put_batch((b"a", b""), session=1, sequence=3)))
    assert [response.outcome_unknown for response in split_result(result, 1)] == [True]


def test_batch_without_session_is_not_deduplicated(store):
    request = batch(put_batch((b"a", b""), (b"", b""), (b"b", b""), session=0, sequence=0))
    # The rejected put gets revision 0, and its error is keyed by its index in the batch.
    assert apply_batches(store, request, request) == [
        PutBatchResult([2, 0, 3], {1: Rejection(Code.INVALID_ARGUMENT, "etcdserver: key is not provided")}),
        PutBatchResult([4, 0, 5], {1: Rejection(Code.INVALID_ARGUMENT, "etcdserver: key is not provided")}),
    ]


@pytest.mark.parametrize(
    ("added", "spans"),
    [
        ([(1, 5, 3), (4, 8, 2)], [(1, 5, 5)]),
        ([(1, 5, 3), (4, 9, 2)], [(1, 5, 3), (4, 9, 2)]),
        ([(1, 5, 3), (5, 8, 2)], [(1, 5, 3), (5, 8, 2)]),
        ([(4, 5, 1), (1, 6, 3)], [(1, 6, 3), (4, 5, 1)]),
        ([(1, 2, 1), (4, 5, 1), (2, 3, 2)], [(1, 2, 3), (4, 5, 1)]),
    ],
)
def test_put_revisions_merge_adjacent_spans(added, spans):
    """A span is (first sequence number, first revision, number of puts)."""
    puts = PutRevisions()
    for span in added:
        puts.add(*span)
    assert list(struct.iter_unpack("<3q", puts.pack())) == spans
    assert PutRevisions.unpack(puts.pack()).pack() == puts.pack()


@pytest.mark.parametrize("last_sequence", range(10))
def test_put_revisions_discard_a_prefix(last_sequence):
    puts = PutRevisions()
    puts.add(sequence=2, revision=20, length=3)
    puts.add(sequence=6, revision=40, length=2)
    before = {sequence: puts.get(sequence) for sequence in range(10)}
    assert before == {2: 20, 3: 21, 4: 22, 6: 40, 7: 41} | dict.fromkeys((0, 1, 5, 8, 9))
    puts.discard_through(last_sequence)
    assert {n: puts.get(n) for n in range(10)} == {n: r if n > last_sequence else None for n, r in before.items()}


@pytest.mark.parametrize(
    ("keys", "leases", "rejected"),
    [([b"a", b""], [], [1]), ([b"a", b"b"], [0, 9], [1]), ([b"a", b"b"], [0, 7], [1]), ([b"a", b"b"], [], [])],
    ids=["empty key", "unknown lease", "lease that the first put ends", "no failure"],
)
def test_new_batch_rejects_puts_and_ends_leases_as_single_puts_would(store, keys, leases, rejected):
    run(store, LeaseGrantRequest(ID=7, TTL=60, ends_with_keys=True))
    run(store, put(b"a", lease=7))
    session = run(store, OpenRetrySession()).session
    result = run(store, PutBatch(keys=keys, values=[b"", b""], leases=leases), session=session, sequence=1)
    assert list(result.rejections) == rejected
    assert store.leases.get(7) is None
