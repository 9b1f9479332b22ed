"""Semantics of puts, deletes and transactions, including etcd's exact error messages."""

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import Compare, RequestOp, TxnRequest
from kvproto.status import Code

from kvstore.state.errors import UnknownCommand
from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.results import Rejection
from tests.state.helpers import (
    batch,
    crash_and_reopen,
    delete,
    dump,
    entry,
    footprint,
    get,
    new_store,
    op,
    put,
    read_txn,
    run,
    run_in_one_slot,
    to_model_format,
    txn,
)
from tests.state.model import DUPLICATE_KEY, EMPTY_KEY, FUTURE_REVISION, KEY_NOT_FOUND, LEASE_NOT_FOUND

INVALID = "INVALID_ARGUMENT"
TOO_MANY = (INVALID, "etcdserver: too many operations in txn request")


def nested(depth: int) -> TxnRequest:
    inner = txn(success=[put(b"deep")])
    for _ in range(depth - 1):
        inner = txn(success=[inner])
    return inner


def test_only_effective_writes_advance_the_revision(store):
    assert store.revision == 1
    assert run(store, delete(b"a")).header.revision == 1
    assert run(store, put(b"a")).header.revision == 2
    assert run(store, txn(success=[get(b"a")])).header.revision == 2
    assert run(store, txn(success=[put(b"b"), put(b"c"), delete(b"a")])).header.revision == 3
    assert run(store, delete(b"nothing", b"\0")).header.revision == 3
    deleted = run(store, delete(b"b", b"\0"))
    assert (deleted.header.revision, deleted.deleted, len(deleted.prev_kvs)) == (4, 2, 0)
    assert store.range(get(b"a")).header.revision == store.revision == 4


def test_prev_kv_is_returned_only_on_request(store):
    assert not run(store, put(b"a", b"1", prev_kv=True)).HasField("prev_kv")
    assert not run(store, put(b"a", b"2")).HasField("prev_kv")
    old = run(store, put(b"a", b"3", prev_kv=True)).prev_kv
    assert (old.key, old.value, old.create_revision, old.mod_revision, old.version) == (b"a", b"2", 2, 3, 2)
    deleted = run(store, delete(b"a", prev_kv=True))
    assert [(kv.value, kv.version) for kv in deleted.prev_kvs] == [(b"3", 3)]


def test_ignore_value_keeps_the_value(store):
    run(store, put(b"a", b"kept"))
    run(store, put(b"a", ignore_value=True, ignore_lease=True))
    (kv,) = store.range(get(b"a")).kvs
    assert (kv.value, kv.version, kv.mod_revision) == (b"kept", 2, 3)


def test_txn_reads_its_own_writes_which_share_a_revision(store):
    run(store, put(b"a", b"old"))
    operations = [get(b"a"), put(b"b", b"new"), get(b"\0", b"\0"), delete(b"a"), get(b"\0", b"\0"), txn()]
    response = run(store, txn(success=operations))
    first, second, third, fourth, fifth, sixth = response.responses
    assert [kv.value for kv in first.response_range.kvs] == [b"old"]
    assert first.response_range.header.revision == 2
    assert second.response_put.header.revision == 3
    assert [(kv.key, kv.mod_revision) for kv in third.response_range.kvs] == [(b"a", 2), (b"b", 3)]
    assert (fourth.response_delete_range.deleted, fourth.response_delete_range.header.revision) == (1, 3)
    assert [kv.key for kv in fifth.response_range.kvs] == [b"b"]
    assert (sixth.response_txn.header.revision, response.header.revision) == (0, 3)


def test_txn_can_read_revision_before_its_writes(store):
    run(store, put(b"a", b"old"))
    response = run(store, txn(success=[put(b"a", b"new"), get(b"a", revision=2), get(b"a")]))
    assert response.responses[1].response_range.kvs[0].value == b"old"
    assert response.responses[2].response_range.kvs[0].value == b"new"


def test_nested_compares_see_the_state_before_the_whole_txn(store):
    """As in etcd, all branches are chosen before the first write."""
    inner = txn(compare=[Compare(key=b"a", target=Compare.VERSION, version=0)], success=[get(b"a")])
    response = run(store, txn(success=[put(b"a"), inner]))
    assert response.responses[1].response_txn.succeeded
    assert response.responses[1].response_txn.responses[0].response_range.count == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compare", "holds"),
    [
        # a: value "m", created 2, modified 3, version 2; b: value "n", created and modified 4, version 1
        (Compare(key=b"a", target=Compare.VERSION, version=2), True),
        (Compare(key=b"a", target=Compare.VERSION, result=Compare.NOT_EQUAL, version=2), False),
        (Compare(key=b"a", target=Compare.CREATE, create_revision=2), True),
        (Compare(key=b"a", target=Compare.CREATE, result=Compare.GREATER, create_revision=1), True),
        (Compare(key=b"a", target=Compare.MOD, result=Compare.LESS, mod_revision=3), False),
        (Compare(key=b"a", target=Compare.VALUE, value=b"m"), True),
        (Compare(key=b"a", target=Compare.VALUE, result=Compare.LESS, value=b"n"), True),
        (Compare(key=b"a", target=Compare.LEASE, lease=0), True),
        (Compare(key=b"a", target=Compare.LEASE, result=Compare.NOT_EQUAL, lease=0), False),
        # for an absent key, numbers count as zero and value compares fail
        (Compare(key=b"x", target=Compare.VERSION, version=0), True),
        (Compare(key=b"x", target=Compare.MOD, result=Compare.LESS, mod_revision=1), True),
        (Compare(key=b"x", target=Compare.VALUE, value=b""), False),
        (Compare(key=b"x", target=Compare.VALUE, result=Compare.NOT_EQUAL, value=b"m"), False),
        # a missing or mismatched operand counts as zero
        (Compare(key=b"x"), True),
        (Compare(key=b"a", target=Compare.VERSION), False),
        (Compare(key=b"a", target=Compare.VERSION, mod_revision=2), False),
        # a range compare must hold for every key
        (Compare(key=b"a", range_end=b"c", target=Compare.VERSION, result=Compare.GREATER, version=0), True),
        (Compare(key=b"a", range_end=b"c", target=Compare.VERSION, result=Compare.GREATER, version=1), False),
        (Compare(key=b"\0", range_end=b"\0", target=Compare.VALUE, result=Compare.LESS, value=b"z"), True),
        (Compare(key=b"\0", range_end=b"\0", target=Compare.VALUE, value=b"m"), False),
        (Compare(key=b"x", range_end=b"z", target=Compare.CREATE, create_revision=0), True),
        (Compare(key=b"x", range_end=b"z", target=Compare.VALUE, value=b""), False),
    ],
)
def test_compares(store, compare, holds):
    run_in_one_slot(store, put(b"a", b"k"), put(b"a", b"m"), put(b"b", b"n"))
    assert read_txn(store, TxnRequest(compare=[compare])).succeeded is holds


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "rejection"),
    [
        (put(b""), EMPTY_KEY),
        (delete(b""), EMPTY_KEY),
        (delete(b"", b"\0"), EMPTY_KEY),
        (txn(success=[put(b"")]), EMPTY_KEY),
        (txn(failure=[delete(b"")]), EMPTY_KEY),
        (txn(failure=[get(b"")]), EMPTY_KEY),
        (txn(compare=[Compare()]), EMPTY_KEY),
        (txn(success=[txn(failure=[put(b"")])]), EMPTY_KEY),
        (put(b"a", b"v", ignore_value=True), (INVALID, "etcdserver: value is provided")),
        (put(b"a", lease=7, ignore_lease=True), (INVALID, "etcdserver: lease is provided")),
        (put(b"new", ignore_value=True), KEY_NOT_FOUND),
        (put(b"new", ignore_lease=True), KEY_NOT_FOUND),
        (put(b"gone", ignore_lease=True), KEY_NOT_FOUND),
        (txn(success=[put(b"x"), put(b"new", ignore_value=True)]), KEY_NOT_FOUND),
        (TxnRequest(success=[RequestOp()]), KEY_NOT_FOUND),
        (put(b"a", lease=7), LEASE_NOT_FOUND),
        (txn(success=[put(b"x"), put(b"a", lease=-1)]), LEASE_NOT_FOUND),
        (txn(success=[get(b"a", sort_target=9)]), (INVALID, "etcdserver: invalid sort option")),
        (txn(success=[put(b"x"), get(b"a", revision=5)]), FUTURE_REVISION),
        (txn(compare=[Compare(key=b"a", target=9)]), (INVALID, "etcdserver: invalid compare option")),
        (txn(compare=[Compare(key=b"a", result=9)]), (INVALID, "etcdserver: invalid compare option")),
        (txn(success=[put(b"a"), put(b"a")]), DUPLICATE_KEY),
        (txn(failure=[put(b"a"), put(b"a")]), DUPLICATE_KEY),
        (txn(success=[put(b"a"), delete(b"a")]), DUPLICATE_KEY),
        (txn(success=[delete(b"a", b"c"), put(b"b")]), DUPLICATE_KEY),
        (txn(success=[delete(b"a", b"\0"), put(b"b")]), DUPLICATE_KEY),
        (txn(success=[put(b"b"), delete(b"\0", b"\0")]), DUPLICATE_KEY),
        (txn(success=[put(b"a"), txn(success=[put(b"a")])]), DUPLICATE_KEY),
        (txn(success=[txn(failure=[put(b"a")]), put(b"a")]), DUPLICATE_KEY),
        (txn(success=[txn(success=[put(b"a")]), txn(failure=[put(b"a")])]), DUPLICATE_KEY),
        (txn(success=[txn(success=[put(b"a")]), txn(success=[delete(b"a")])]), DUPLICATE_KEY),
        (txn(success=[delete(b"a"), txn(success=[txn(failure=[put(b"a")])])]), DUPLICATE_KEY),
        (txn(failure=[txn(success=[put(b"a"), put(b"a")])]), DUPLICATE_KEY),
        # a transaction may have 128 operations, minus those of the enclosing ones, and be nested 16 levels deep
        (txn(success=[put(b"%d" % i) for i in range(129)]), TOO_MANY),
        (txn(failure=[get(b"a")] * 129), TOO_MANY),
        (txn(compare=[Compare(key=b"a")] * 129), TOO_MANY),
        (txn(success=[txn(success=[get(b"a")] * 128)]), TOO_MANY),
        (nested(17), TOO_MANY),
    ],
)
def test_invalid_command_is_rejected_without_side_effects(store, command, rejection):
    """`to_model_format` converts a rejection to (gRPC status name, message)."""
    run_in_one_slot(store, put(b"a", b"1"), put(b"gone"), delete(b"gone"))
    # Leave the "progress" table out of the SQL dump: it counts applied slots, including those with rejected commands.
    rows = [line for line in dump(store) if '"progress"' not in line]
    assert to_model_format(run(store, command)) == rejection
    assert store.revision == 4
    assert [line for line in dump(store) if '"progress"' not in line] == rows


@pytest.mark.parametrize(
    "command",
    [
        TxnRequest(success=[op(put(b"a"))], failure=[op(put(b"a"))]),
        txn(success=[txn(success=[put(b"a")], failure=[put(b"a"), delete(b"b")])]),
        txn(success=[txn(success=[put(b"a")], failure=[delete(b"a")])]),
        txn(success=[delete(b"a"), delete(b"a", b"c")]),
        txn(success=[put(b"a"), delete(b"b", b"a")]),  # an empty range
        txn(success=[put(b"c"), delete(b"a", b"c")]),  # the end of a range is exclusive
        txn(success=[put(b"a\0"), delete(b"a")]),
        txn(success=[put(b"%d" % i) for i in range(128)]),
        txn(success=[txn(success=[get(b"a")] * 127)]),
        nested(16),
    ],
)
def test_borderline_txn_is_accepted(command):
    assert not isinstance(run(new_store(), command), Rejection)


def test_rejection_does_not_affect_rest_of_batch(store):
    first, second, third = run_in_one_slot(store, put(b"a"), put(b""), put(b"b"))
    assert (first.header.revision, second.code, third.header.revision) == (2, Code.INVALID_ARGUMENT, 3)


def test_unknown_command_stops_the_replica(store):
    """Skipping a command that newer replicas execute would make the states diverge."""
    with pytest.raises(UnknownCommand, match="slot 0"):
        store.apply(0, batch(Entry()))
    store = crash_and_reopen(store)
    assert store.applied_end == 0, "no slot was applied"


@pytest.mark.slow
def test_range_delete_spans_pages(store):
    run_in_one_slot(store, *(put(b"%05d" % i) for i in range(5000)))
    assert run(store, delete(b"00001", b"\0")).deleted == 4999
    assert store.range(get(b"\0", b"\0")).count == 1
    assert store.range(get(b"\0", b"\0", revision=5001, count_only=True)).count == 5000


@pytest.mark.parametrize(
    ("request_", "readonly"),
    [
        (txn(), True),
        (txn(success=[get(b"a")], failure=[txn(success=[get(b"a")])]), True),
        (txn(failure=[put(b"a")]), False),
        (txn(success=[delete(b"a")]), False),
        (txn(success=[txn(failure=[txn(success=[put(b"a")])])]), False),
    ],
)
def test_readonly_txns(request_, readonly):
    assert footprint(request_).is_read_only is readonly


def test_deepest_allowed_txn_parses_inside_a_batch():
    deepest = nested(StateLimits().txn_depth_max)
    sent = batch(entry(deepest)).SerializeToString()
    assert type(batch()).FromString(sent).entries[0].txn == deepest


@pytest.mark.slow
def test_duplicate_key_check_scales_to_large_txn():
    """A quadratic check of these 32,000 operations would take far too long."""
    puts = [
        txn(success=[txn(success=[put(b"%d.%d.%d" % (i, j, k)) for k in range(40)]) for j in range(20)])
        for i in range(20)
    ]
    deletes = [txn(success=[txn(success=[delete(b"x%d" % i, b"x%d!" % i) for i in range(40)]) for _ in range(20)])] * 20
    response = run(new_store(), txn(success=puts + deletes))
    assert (response.header.revision, len(response.responses)) == (2, 40)
