"""The wait of a write for its place in the write window."""

import asyncio

import pytest

from kvstore.api import ApiError, Context
from kvstore.api.errors import NotProposed, TimedOut
from kvstore.api.pipeline.write_path import WritePath
from kvstore.callers import WINDOW_UNITS
from tests.callers.helpers import Node
from tests.state.helpers import put

TIMEOUT_S = 4


@pytest.mark.parametrize(("full_for_s", "error"), [(3, TimedOut), (60, NotProposed)])
async def test_waiting_for_the_window_and_for_the_result_share_one_timeout(full_for_s, error, replica, monkeypatch):
    monkeypatch.setattr(replica, "write_all", lambda _entries: asyncio.Event().wait())
    account = Node().connect("user")
    window = account.scheduler.writes
    ticket = window.try_enter(account, WINDOW_UNITS)
    loop = asyncio.get_running_loop()
    timer = loop.call_later(full_for_s, lambda: window.leave(ticket, is_applied=False))
    started_at = loop.time()  # on the virtual clock

    with pytest.raises(ApiError) as raised:
        await WritePath(replica).write_one(put(b"k", bytes(1 << 17)), Context(TIMEOUT_S, account=account))
    timer.cancel()
    assert raised.type is error
    assert loop.time() - started_at == pytest.approx(TIMEOUT_S, abs=0.5)
