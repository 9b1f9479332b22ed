"""Lets the same blocking test code drive both the sync and the asyncio client."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from kvclient import AsyncClient, Client
from kvclient.types import AsyncLease

from tests.client.servers import EventLoop, shared_loop
from tests.waiting import WAIT_S


async def _await(awaitable):
    return await awaitable


class BlockingProxy:
    """Makes the methods of an asyncio object block by running them on `loop`. Async objects it returns are wrapped."""

    def __init__(self, loop: EventLoop, client) -> None:
        self._loop = loop
        self._client = client

    def __getattr__(self, name: str):
        if name == "fencing_token":  # a semaphore's depends on the current task
            return self._loop.call(lambda: self._client.fencing_token)
        attribute = getattr(self._client, name)
        if not callable(attribute):
            return self._wrap(attribute)

        def call(*arguments, **options):
            result = attribute(*arguments, **options)
            is_awaited = inspect.isawaitable(result) and not isinstance(result, AsyncLease)  # which refuses that
            return self._wrap(self._loop.run(_await(result)) if is_awaited else result)

        return call

    def _wrap(self, value):
        is_async = any(cls.__name__.startswith("Async") for cls in type(value).__mro__) or hasattr(value, "__anext__")
        return type(self)(self._loop, value) if is_async else value

    def __enter__(self):
        self._loop.run(self._client.__aenter__())
        return self

    def __exit__(self, *error) -> None:
        self._loop.run(self._client.__aexit__(*error))

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return self._loop.run(self._client.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None


@contextmanager
def client_factory(kind: str) -> Iterator[Callable]:
    """Yield a function that creates "sync" or "async" clients, which are closed on exit."""

    def connect(endpoints, **options):
        options.setdefault("timeout", WAIT_S)
        if kind == "sync":
            return stack.enter_context(Client(endpoints, **options))
        return stack.enter_context(BlockingProxy(shared_loop(), AsyncClient(endpoints, **options)))

    with ExitStack() as stack:
        yield connect
