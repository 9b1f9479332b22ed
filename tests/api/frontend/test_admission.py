"""What the dispatcher refuses before it parses a request."""

import pytest
from google.protobuf.empty_pb2 import Empty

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
