"""Derives the methods of the blocking classes from their asyncio twins, which hold the signatures and docstrings.

The API reference is built from the source text, so `docs/config/derived_methods.py` knows these functions by name.
"""

import inspect
import operator
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, TypeVar, get_args

from kvclient.errors import ClientClosed

P = ParamSpec("P")
A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
F = TypeVar("F", bound=Callable[..., Any])
R = TypeVar("R")
T = TypeVar("T")


class Runner(Protocol):
    """Runs a coroutine on a client's event loop and returns its result, or raises `ClientClosed`."""

    def __call__(self, coroutine: Coroutine[Any, Any, T], /) -> T: ...


class Blocking(Generic[A]):
    """Base class of the blocking classes. Holding `run` keeps the client open."""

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
            self._run(self._inner.close())


class _Twin(Protocol[A_co]):
    """A `Blocking` object. Unlike that class, this type follows a subclass that narrows `_inner`."""

    _run: Runner

    @property
    def _inner(self) -> A_co: ...


def blocking(method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[_Twin[A], P], T]:
    """Derive a method that runs `method` on the client's event loop."""
    return _derive(method, lambda self, call: self._run(call()))


def inline(method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[_Twin[A], P], T]:
    """Derive a method that runs `method` on the caller's thread, with `run_inline`."""
    return _derive(method, lambda _, call: run_inline(call))


def inline_iterator(
    method: Callable[Concatenate[A, P], AsyncIterator[T]],
) -> Callable[Concatenate[_Twin[A], P], Iterator[T]]:
    """Derive a method that iterates over the result of `method` on the caller's thread."""
    return _derive(method, lambda _, call: _iterate_inline(call()), returns=Iterator)


def wrapping(
    method: Callable[Concatenate[A, P], R], twin: Callable[[R, Runner], T]
) -> Callable[Concatenate[_Twin[A], P], T]:
    """Derive a method that returns the blocking `twin` of the object that `method` creates."""
    return _derive(method, lambda self, call: twin(call(), self._run), returns=twin)


def documented_by(member: object) -> Callable[[F], F]:
    """Give a method that needs a body of its own the docstring of its asyncio twin, a method or a property."""

    def decorate(function: F) -> F:
        function.__doc__ = member.__doc__
        return function

    return decorate


def run_inline(function: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a coroutine function without an event loop. Whatever it awaits must block the thread, and not suspend."""
    created: list[Coroutine[Any, Any, T]] = []
    try:
        # Ctrl-C between a call and the assignment of its result would drop the coroutine, which would then warn that
        # it was never awaited. Here no bytecode runs between the two.
        created.extend(map(operator.call, (function,)))
        created[0].send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    except RuntimeError as error:
        # Python replaces a StopIteration that leaves a coroutine. The caller, whose code raised it, sees no coroutine.
        cause = error.__cause__
        traceback = cause.__traceback__ if isinstance(cause, StopIteration) else None
        if cause and traceback and traceback.tb_frame.f_code.co_flags & inspect.CO_COROUTINE:
            raise cause from None
        raise
    finally:
        if created:
            created[0].close()
    raise AssertionError(f"{function!r} was suspended without an event loop")


def _iterate_inline(iterator: AsyncIterator[T]) -> Iterator[T]:
    async def next_item() -> T | None:
        return await anext(iterator, None)

    while (item := run_inline(next_item)) is not None:
        yield item


def _derive(method: Callable[..., Any], finish: Callable[[Any, Any], T], *, returns: Any = None) -> Callable[..., T]:
    """Return a method that lets `finish` make the call of `method`. `returns` replaces the class of its result."""
    name, signature = method.__name__, inspect.signature(method, eval_str=True)
    if returns is not None:
        parameters = get_args(signature.return_annotation)
        signature = signature.replace(return_annotation=returns[parameters] if parameters else returns)

    def derived(self: _Twin[Any], /, *args: Any, **kwargs: Any) -> T:
        try:
            return finish(self, partial(getattr(self._inner, name), *args, **kwargs))  # subclasses override `method`
        except TypeError:
            try:  # Python's own message for wrong arguments would name the asyncio class
                signature.bind(self, *args, **kwargs)
            except TypeError as error:
                raise TypeError(f"{derived.__qualname__}(): {error}") from None
            raise

    # Not `functools.wraps`: `unittest.mock` follows `__wrapped__`, and would take this for a coroutine function.
    derived.__name__, derived.__qualname__ = name, method.__qualname__.removeprefix("Async")
    derived.__module__, derived.__doc__ = method.__module__, method.__doc__
    derived.__annotations__ = {**method.__annotations__, "return": signature.return_annotation}
    derived.__signature__ = signature  # type: ignore[attr-defined]
    return derived
