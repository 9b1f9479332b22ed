"""Calls the access-controlled handlers of a state machine without sockets or consensus, for long random tests."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing

from google.protobuf.message import Message

from kvstore.api import ApiError, Context, all_methods
from tests.api.auth.random_requests import Request
from tests.api.fake_replica import FakeReplica
from tests.api.helpers import call_batch

FORGED_TOKENS = {"forger": f"{'0' * 32}.1"}  # by user name; the token is well-formed, but was never issued


class DirectClient:
    """Sends requests to a new, empty store, each with the token of its user's last login."""

    def __init__(self) -> None:
        self.replica = FakeReplica()
        self.methods = {method.name: method for method in all_methods(self.replica).values()}
        self.tokens = dict(FORGED_TOKENS)

    def context(self, user: str) -> Context:
        return Context(metadata=[("token", self.tokens.get(user, ""))])

    async def call(self, request: Request) -> Message:
        """Return the first response, or raise `ApiError`."""
        async with aclosing(self.responses(request)) as responses:
            response = await anext(responses)
        if request.method == "Authenticate":
            self.tokens[request.fields["name"]] = response.token
        return response

    async def responses(self, request: Request) -> AsyncIterator[Message]:
        """Yield all responses, from the handler that the gRPC server would choose."""
        method, context = self.methods[request.method], self.context(request.user)
        message = method.request_class(**request.fields)

        async def request_stream() -> AsyncIterator[Message]:
            yield message
            await asyncio.Event().wait()  # keep the stream open

        def decode(result) -> Message:
            if isinstance(result, ApiError):
                raise result
            if isinstance(result, Message):
                return result
            # The result is an encoded response, or a list of the parts of one.
            return method.response_class.FromString(b"".join(result) if isinstance(result, list) else result)

        if method.batch_handler:
            yield decode(*await call_batch(method, [message], context))
        elif method.handler:
            yield decode(await method.handler(message, context))
        else:
            async with aclosing(method.stream_handler(request_stream(), context)) as stream:
                async for results in stream:
                    # A handler yields several responses at once as a tuple.
                    for result in results if isinstance(results, tuple) else [results]:
                        yield decode(result)
