"""What the dispatcher refuses before it parses a request, and what it charges for a parsed one."""

import itertools
import time

import pytest
from google.protobuf.empty_pb2 import Empty
from kvproto.etcd.rpc_pb2 import Compare, RequestOp, TxnRequest

from kvstore.api import ApiError, Method, Policy
from kvstore.api.frontend.admission import Dispatcher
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


async def test_memory_of_a_parsed_request_is_not_underestimated():
    """The estimate is based on the parser's time, which is shortest if the parser can reuse memory that was freed."""
    dispatcher = Dispatcher(metrics=RequestMetrics(), request_bytes_max=1 << 20, on_corruption=lambda _: None)
    method = Method("/test.Test/Call", TxnRequest, Empty, policy=Policy.PUBLIC, handler=print)
    inner = RequestOp(request_txn=TxnRequest(compare=[Compare(key=b"key")] * 64))
    data = TxnRequest(success=[inner] * 60).SerializeToString()
    estimates = [dispatcher.parse(method, data, "", UNMETERED)[2] for _ in range(100)]
    assert min(estimates) >= 60 * 64 * 88  # a parsed compare takes 88 bytes, as measured by the growth of a process


async def test_slow_processor_does_not_make_a_request_fill_the_memory(monkeypatch):
    """A request that is charged for all the memory would wait forever for the memory of its own response."""
    monkeypatch.setattr(time, "thread_time", itertools.count().__next__)
    dispatcher = Dispatcher(metrics=RequestMetrics(), request_bytes_max=2 << 20, on_corruption=lambda _: None)
    method = Method("/test.Test/Call", TxnRequest, Empty, policy=Policy.PUBLIC, handler=print)
    data = TxnRequest(compare=[Compare(key=b"k" * 30)] * 40_000).SerializeToString()
    assert dispatcher.parse(method, data, "", UNMETERED)[2] < 16 << 20
