"""Request building and response parsing: keys, transactions, scans and result types.

A *call* holds a request and decodes its response. A `Scan` reads a range of keys with one call per page.
"""

import dataclasses
import pickle

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kvclient import Compare, Delete, Get, Put
from kvclient._connection import calls
from kvclient._connection.calls import PAGE_KEYS_MAX, Scan
from kvclient.model.keys import bounded_range, prefix_range, single_key, to_bytes
from kvclient.model.transaction import TransactionBuilder
from kvclient.recipes._swap import swap_call
from kvclient.types import KeyValue, PutResult, RangeResult
from kvproto.etcd import rpc_pb2 as rpc

# keys


def test_text_to_bytes():
    assert to_bytes("ü☃") == "ü☃".encode()
    assert to_bytes(b"\xff\0") == b"\xff\0"
    assert to_bytes(bytearray(b"a")) == b"a"
    assert to_bytes(memoryview(b"a")) == b"a"
    assert to_bytes("caf\udce9") == b"caf\xe9"
    with pytest.raises(UnicodeEncodeError):
        to_bytes("\ud800")
    with pytest.raises(TypeError, match=r"not int$"):
        to_bytes(1)


def contains(key_range, key: bytes) -> bool:
    """Return whether `key` is in the range, by etcd's rules."""
    if key_range.range_end == b"":
        return key == key_range.key
    return key >= key_range.key and (key_range.range_end == b"\0" or key < key_range.range_end)


KEYS = st.lists(st.sampled_from([b"\0", b"a", b"b", b"\xfe", b"\xff"]), min_size=1, max_size=4).map(b"".join)


@given(prefix=KEYS | st.just(b""), key=KEYS)
def test_prefix_range(prefix, key):
    assert contains(prefix_range(prefix), key) == key.startswith(prefix)


@pytest.mark.slow
@given(start=KEYS | st.just(b""), end=st.none() | KEYS.filter(lambda key: key != b"\0"), key=KEYS)
def test_bounded_range(start, end, key):
    assert contains(bounded_range(start, end), key) == (start <= key and (end is None or key < end))


@pytest.mark.parametrize("end", ["", b"\0"])
def test_reserved_range_end_is_rejected(end):
    # To etcd, an empty range end means a single key, and a zero byte means no upper bound.
    with pytest.raises(ValueError, match="invalid range end"):
        bounded_range("a", end)


# transactions


def test_transaction_builder_appends_in_order():
    builder = (
        TransactionBuilder()
        .when(Compare.value("a") == "1")
        .then(Put("a", "2"))
        .when(Compare.mod("b") > 3, Compare.lease("c") < 4)
        .then(Delete("b"), Get("c", prefix=True))
        .otherwise(Get("d"))
    )
    assert calls.transaction(builder).request == rpc.TxnRequest(
        compare=[
            rpc.Compare(key=b"a", target="VALUE", result="EQUAL", value=b"1"),
            rpc.Compare(key=b"b", target="MOD", result="GREATER", mod_revision=3),
            rpc.Compare(key=b"c", target="LEASE", result="LESS", lease=4),
        ],
        success=[
            rpc.RequestOp(request_put=rpc.PutRequest(key=b"a", value=b"2")),
            rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"b")),
            rpc.RequestOp(request_range=rpc.RangeRequest(key=b"c", range_end=b"d")),
        ],
        failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=b"d"))],
    )


def test_zero_operand_is_encoded_explicitly():
    builder = TransactionBuilder().when(Compare.absent("a"), Compare.value("a") == "")
    absent, empty = calls.transaction(builder).request.compare
    assert (absent.WhichOneof("target_union"), empty.WhichOneof("target_union")) == ("version", "value")


@pytest.mark.parametrize(
    ("builder", "is_read"),
    [
        (TransactionBuilder(), True),
        (TransactionBuilder().when(Compare.exists("a")).then(Get("a")).otherwise(Get("b")), True),
        (TransactionBuilder().then(Get("a"), Put("a", "1")), False),
        (TransactionBuilder().otherwise(Put("a", "1")), False),
        (TransactionBuilder().then(Delete("a")), False),
    ],
)
def test_transaction_is_a_read_if_no_branch_writes(builder, is_read):
    assert calls.transaction(builder).is_read is is_read


def test_comparison_has_no_truth_value():
    """Otherwise `and` and chained comparisons would silently drop a condition."""
    comparison = Compare.value("a") == "1"
    with pytest.raises(TypeError, match="pass it to when"):
        bool(comparison)
    with pytest.raises(TypeError, match="pass it to when"):
        1 < Compare.mod("a") < 3  # noqa: B015  # the expression itself raises
    assert hash(comparison) == hash(Compare.value(b"a") == b"1")
    with pytest.raises(TypeError, match="unhashable"):
        hash(Compare.value("a"))
    with pytest.raises(TypeError, match="unhashable"):
        hash(Compare.mod("a"))


@pytest.mark.parametrize(
    "build",
    [
        lambda: calls.transaction(TransactionBuilder().when(Compare.value("a") == 1)),
        lambda: Compare.mod("a") == "1",
        lambda: Compare.mod(1) == 1,
        lambda: TransactionBuilder().when("a == 1"),
        lambda: TransactionBuilder().then(Compare.exists("a")),
        lambda: TransactionBuilder().otherwise(None),
    ],
)
def test_invalid_transaction_part_raises_type_error(build):
    with pytest.raises(TypeError):
        build()


# scans


def page(*kvs: KeyValue, more: bool, revision: int = 7) -> RangeResult:
    return RangeResult(kvs, count=99, more=more, revision=revision)


def test_scan_continues_after_the_last_key_at_the_revision_of_the_first_page():
    scan = Scan(prefix_range("k"), revision=0, keys_only=True)
    first = scan.next_page_call.request
    assert (first.key, first.range_end, first.revision, first.keys_only) == (b"k", b"l", 0, True)
    item = KeyValue(b"k/1", b"", create_revision=2, mod_revision=2, version=1, lease=0)
    assert scan.consume_page(page(item, more=True)) == (item,)
    second = scan.next_page_call.request
    assert (second.key, second.range_end, second.revision, second.keys_only) == (b"k/1\0", b"l", 7, True)
    scan.consume_page(page(item, more=False, revision=9))
    assert scan.next_page_call is None


@pytest.mark.parametrize(
    ("value_bytes", "limit"), [(0, PAGE_KEYS_MAX), (1021, 1024), (1 << 20, 1), (1 << 24, 1)], ids="{} bytes".format
)
def test_scan_page_size_adapts_to_value_size(value_bytes, limit):
    """The target size of a page is 1 MiB, which is 1024 pairs of a 3-byte key and a 1021-byte value."""
    scan = Scan(prefix_range("k"), revision=0, keys_only=False)
    scan.consume_page(
        page(
            *[KeyValue(b"k/1", bytes(value_bytes), create_revision=2, mod_revision=2, version=1, lease=0)] * 2,
            more=True,
        )
    )
    assert scan.next_page_call.request.limit == limit


# calls and results


def test_call_classification():
    reads = [
        calls.get("a", revision=0, serializable=False),
        calls.range_(single_key("a"), serializable=True),
        calls.status("a:1"),
        calls.members(),
    ]
    writes = [calls.put("a", "1"), calls.delete(single_key("a")), swap_call(b"a", None, b"1", keep_ttl=True)]
    assert [call.is_read for call in reads + writes] == [True] * 4 + [False] * 3
    assert [call.needs_leader for call in reads + writes] == [True, False, False, True, True, True, True]


def test_unexpected_operation_response_is_rejected():
    response = rpc.TxnResponse(responses=[rpc.ResponseOp()]).SerializeToString()
    with pytest.raises(ValueError, match="unexpected operation type"):
        calls.transaction(TransactionBuilder()).decode(response)


def test_results_are_immutable_hashable_and_picklable():
    item = KeyValue(b"a", b"1", create_revision=2, mod_revision=3, version=2, lease=0)
    page = RangeResult((item,), count=1, more=False, revision=3)
    assert list(page) == [item]
    assert pickle.loads(pickle.dumps(page)) == page
    assert len({page, RangeResult((item,), count=1, more=False, revision=3)}) == 1
    with pytest.raises(dataclasses.FrozenInstanceError):
        PutResult(1).revision = 2
