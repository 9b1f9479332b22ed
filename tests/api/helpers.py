"""Helpers for calling handlers directly."""

from collections.abc import AsyncIterator, Awaitable

import pytest
from google.protobuf.message import Message
from kvproto.status import Code

from kvstore.api import ApiError, Context, Method
from kvstore.api.request import Request


async def api_error(call: Awaitable[object]) -> tuple[Code, str]:
    """Await a handler that must fail, and return its status code and message."""
    with pytest.raises(ApiError) as caught:
        await call
    return caught.value.code, caught.value.message


async def stream_of(request: Message) -> AsyncIterator[Message]:
    yield request


class RecordedRequest(Request):
    outcome = None

    def __init__(self, message: Message, context: Context) -> None:
        self.message = message
        self.size_bytes = message.ByteSize()
        self._context = context

    def audit(self, denial: str) -> None:
        self._context.audit_denial(denial, self.message)

    def answer(self, outcome) -> None:
        assert self.outcome is None
        self.outcome = outcome
        self.audit(getattr(outcome, "message", ""))


async def call_batch(method: Method, messages: list[Message], context: Context) -> list:
    """Serve requests together, and return the outcome of each: an error, or a response that may be encoded."""
    requests = [RecordedRequest(message, context) for message in messages]
    await method.batch_handler(requests, context)
    return [request.outcome for request in requests]
