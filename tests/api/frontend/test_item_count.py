"""Requests with too many items are refused before they are parsed."""

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import Compare, TxnRequest
from kvproto.session_pb2 import ClientBatch, Read

from kvstore.api.frontend.item_count import count_items
from kvstore.state.limits.state_limits import TXN_TOTAL_OPERATIONS_MAX
from tests.api.frontend.helpers import rpc_error, serve
from tests.state.helpers import put, txn

COMPARES = TxnRequest(compare=[Compare()] * 1000)


@pytest.mark.parametrize(
    "request_",
    [
        TxnRequest(compare=[Compare()] * 10_000),
        txn(success=[COMPARES] * 5, failure=[txn(failure=[COMPARES] * 5)]),
        ClientBatch(entries=[Entry(txn=COMPARES)] * 5, reads=[Read(txn=COMPARES)] * 5),
    ],
    ids=["flat", "nested", "session"],
)
def test_items_are_counted_at_every_level(request_):
    data = request_.SerializeToString() + b"\xa2\x06\x80\x80\x01" + bytes(1 << 14)  # an unknown field is no item
    assert count_items(request_.DESCRIPTOR, data, 9_999) is None
    assert count_items(request_.DESCRIPTOR, data, 11_000) is not None


def test_overwritten_fields_are_counted():
    operation = b"\x0a\x00\x12\x00" * 4000  # a range, replaced by a put, replaced by a range, and so on
    assert count_items(TxnRequest.DESCRIPTOR, b"\x12\x80\x7d" + operation, 7000) is None


def test_values_are_not_mistaken_for_items():
    request = txn(success=[put(b"key", b"\x0a\x00" * 500_000)])
    assert count_items(request.DESCRIPTOR, request.SerializeToString(), 1000) is not None


async def test_server_parses_the_largest_valid_transaction_but_not_a_larger_one():
    compares = TxnRequest(compare=[Compare(key=b"k")] * 64)
    valid = txn(success=[txn(success=[compares] * 24)] * 25)
    assert 0.9 * TXN_TOTAL_OPERATIONS_MAX < 64 * 24 * 25 < TXN_TOTAL_OPERATIONS_MAX
    async with serve() as server:
        assert (await server.call("KV/Txn", valid)).succeeded
        # Only the parser would notice the malformed compare at the end.
        _, message = await rpc_error(server.call_raw("/etcdserverpb.KV/Txn", b"\x0a\x00" * 60_000 + b"\x0a\x01\xff"))
        assert message == "etcdserver: too many operations in txn request"
