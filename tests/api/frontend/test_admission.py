"""What the dispatcher refuses before it parses a request, and what it charges for a parsed one."""

import itertools
import time

import pytest
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message
from kvproto.command_pb2 import Entry, PutBatch
from kvproto.etcd.rpc_pb2 import Compare, PutRequest, RequestOp, TxnRequest
from kvproto.session_pb2 import ClientBatch

from kvstore.api import ApiError, Method, Policy
from kvstore.api.frontend.admission import REQUEST_COPIES, Dispatcher
from kvstore.api.metrics import RequestMetrics
from kvstore.callers import UNMETERED, Scheduler


async def test_connection_that_was_cut_off_has_no_more_requests_parsed():
    dispatcher = Dispatcher(metrics=RequestMetrics(), request_bytes_max=1000, on_corruption=lambda _: None)
    method = Method("/test.Test/Call", Empty, Empty, policy=Policy.PUBLIC, handler=print)
    scheduler = Scheduler()
    account = scheduler.open(scheduler.pool("port"), "host")
    for each in (account, UNMETERED):
        assert dispatcher.parse(method, b"", "", each) == (Empty(), 0, 0)
    account.hold(scheduler.memory_max)
    with pytest.raises(ApiError, match="the connection is closed"):
        dispatcher.parse(method, b"", "", account)


def estimate(request: Message) -> int:
    dispatcher = Dispatcher(metrics=RequestMetrics(), request_bytes_max=2 << 20, on_corruption=lambda _: None)
    method = Method("/test.Test/Call", type(request), Empty, policy=Policy.PUBLIC, handler=print)
    return dispatcher.parse(method, request.SerializeToString(), "", UNMETERED)[2]


# The sizes were measured by the growth of a process.
@pytest.mark.parametrize(
    ("request_", "measured_bytes"),
    [
        (TxnRequest(success=[RequestOp(request_txn=TxnRequest(compare=[Compare(key=b"k")] * 64))] * 60), 60 * 64 * 88),
        (TxnRequest(compare=[Compare(key=b"k")] * 30), 30 * 88),
        (ClientBatch(entries=[Entry(put_batch=PutBatch(keys=[b"k"] * 5000, values=[b""] * 5000))]), 10_000 * 16),
        (ClientBatch(gets={"read_ids": [1] * 5000}), 5000 * 8),
    ],
    ids=["nested", "small", "strings", "numbers"],
)
@pytest.mark.parametrize("parse_s", [0, 1], ids=["fast processor", "slow processor"])
async def test_memory_of_a_parsed_request_is_estimated_from_its_items(request_, measured_bytes, parse_s, monkeypatch):
    monkeypatch.setattr(time, "thread_time", itertools.count(step=parse_s).__next__)
    assert measured_bytes <= estimate(request_) <= 6 * measured_bytes


async def test_large_value_is_not_charged_as_many_items():
    assert estimate(TxnRequest(success=[RequestOp(request_put=PutRequest(key=b"k", value=bytes(1 << 20)))])) < 4096


async def test_request_with_many_items_does_not_fill_the_memory():
    """A request that is charged for all the memory would wait forever for the memory of its own response."""
    assert estimate(TxnRequest(compare=[Compare(key=b"k" * 30)] * 40_000)) < 16 << 20


async def test_short_request_that_is_nested_too_deeply_is_left_to_validation():
    request = TxnRequest(compare=[Compare(key=b"k" * 1000)])
    for _ in range(25):
        request = TxnRequest(success=[RequestOp(request_txn=request)])
    assert estimate(request) > 0


# The sizes of an item were measured by the growth of a process that kept the request and its `Footprint`.
@pytest.mark.parametrize(
    ("items", "item_bytes"),
    [
        ({"compare": [{"key": b"some/key"}] * 64}, 272),
        ({"compare": [{"key": b"some/key", "target": "VALUE", "value": b"v"}] * 64}, 336),
        ({"success": [{"request_put": {"key": b"some/key"}}] * 64}, 351),
        ({"success": [{"request_range": {"key": b"some/key"}}] * 64}, 458),
        ({"success": [{"request_delete_range": {"key": b"some/key", "prev_kv": True}}] * 64}, 396),
        ({"success": [{"request_txn": {}}] * 64}, 398),
    ],
    ids=["compares", "compares of values", "puts", "ranges", "deletes", "transactions"],
)
@pytest.mark.parametrize("count", [3, 600])  # the items of a request of at most 512 bytes are not counted
async def test_transaction_is_charged_for_the_objects_that_validation_keeps(items, item_bytes, count):
    request = TxnRequest(success=[RequestOp(request_txn=items)] * count)
    charged_bytes = estimate(request) + REQUEST_COPIES * request.ByteSize()
    assert 0.95 * item_bytes <= charged_bytes / (64 * count) <= 2 * item_bytes
