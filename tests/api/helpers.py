"""Helpers for calling handlers directly."""

from collections.abc import AsyncIterator, Awaitable

import pytest
from google.protobuf.message import Message
from kvproto.status import Code

from kvstore.api import ApiError


async def api_error(call: Awaitable[object]) -> tuple[Code, str]:
    """Await a handler that must fail, and return its status code and message."""
    with pytest.raises(ApiError) as caught:
        await call
    return caught.value.code, caught.value.message


async def stream_of(request: Message) -> AsyncIterator[Message]:
    yield request
