"""Base classes and helpers with which a blocking class calls its asyncio *twin*, as `Lock` calls `AsyncLock`.

There are two ways to run a twin's coroutine. A `Runner` sends it to the client's event loop, in a background thread.
`run_inline` runs it on the calling thread. That works for the methods of the `AsyncClient` inside a `Client`, which
block instead of suspending.
"""

import inspect
import operator
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, suppress
from typing import Any, Generic, Protocol, TypeVar

from kvclient.errors import ClientClosed

A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
S = TypeVar("S", bound=AbstractContextManager[Any])
T = TypeVar("T")


class Runner(Protocol):
    """Runs a coroutine on a client's event loop and returns its result. Raises `ClientClosed` if the client is closed.

    Some callers would deadlock if they waited for the loop, such as a finalizer that runs on the loop's own thread.
    Such a caller gets `RuntimeError`. If it passes `is_cleanup=True`, the coroutine is left to run in the background
    instead, so use that option only for a coroutine without a result.
    """

    def __call__(self, coroutine: Coroutine[Any, Any, T], /, *, is_cleanup: bool = False) -> T: ...


class Blocking(Generic[A]):
    """Base class of the blocking classes.

    Args:
        inner: The asyncio twin.
        run: Runs the twin's coroutines. This reference also keeps the client from being closed by garbage collection.
    """

    def __init__(self, inner: A, run: Runner) -> None:
        self._inner = inner
        self._run = run


class _Closable(Protocol[A_co]):
    async def __anext__(self) -> A_co: ...
    async def close(self) -> None: ...


class BlockingIterator(Blocking[_Closable[T]], Iterator[T]):
    """Base class of the blocking twins of async iterators."""

    def __next__(self) -> T:
        try:
            return self._run(self._inner.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """End the iteration, waking any thread that is waiting for the next item."""
        with suppress(ClientClosed):
            self._run(self._inner.close(), is_cleanup=True)


def started(resource: S) -> S:
    """Start a new resource, such as a watch, by calling its `__enter__`, and return it.

    The application may also use the resource in a `with` block, so its `__enter__` must be safe to call twice.
    """
    resource.__enter__()
    return resource


def run_inline(function: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a coroutine function without an event loop. Whatever it awaits must block the thread, and not suspend."""
    created: list[Coroutine[Any, Any, T]] = []  # receives the coroutine; `_call_and_append` says why it is a list
    try:
        _call_and_append(function, created)
        created[0].send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    except RuntimeError as error:
        # Python turns a StopIteration that leaves a coroutine into a RuntimeError. The caller of a blocking method does
        # not know that a coroutine is involved, so give it back the StopIteration that its own code raised.
        cause = error.__cause__
        if isinstance(cause, StopIteration) and _has_left_coroutine(cause):
            raise cause from None
        raise
    finally:
        if created:
            created[0].close()
    raise AssertionError(f"{function!r} was suspended without an event loop")


def _has_left_coroutine(error: BaseException) -> bool:
    """Return whether the outermost frame that `error` has passed through is a coroutine."""
    if error.__traceback__ is None:
        return False
    code = error.__traceback__.tb_frame.f_code
    return bool(code.co_flags & inspect.CO_COROUTINE)


def _call_and_append(function: Callable[[], T], results: list[T]) -> None:
    """Do `results.append(function())` in such a way that Ctrl-C cannot interrupt between the call and the append.

    Python runs signal handlers only between bytecodes. A handler that raised between the call and the append would drop
    the coroutine, which would then warn that it was never awaited. `extend` and `map` do both steps in C.
    """
    results.extend(map(operator.call, [function]))


def iterate_inline(iterator: AsyncIterator[T]) -> Iterator[T]:
    """Turn an async iterator into a blocking iterator, using `run_inline`. The items must never be None."""

    async def next_item() -> T | None:
        return await anext(iterator, None)

    while (item := run_inline(next_item)) is not None:
        yield item
