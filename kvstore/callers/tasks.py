"""Runs each step of an asyncio task as a slice, which is timed and may have to wait for its turn."""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from typing import Any, Generic, Protocol, TypeVar

from kvstore.callers.tree import Slice
from kvstore.callers.turns import Turns

T = TypeVar("T")


class _Account(Protocol):
    """The attributes and methods of `kvstore.callers.accounts.Account` that a task uses."""

    is_exempt: bool

    @property
    def scheduler(self) -> Turns: ...
    def charge(self, seconds: float) -> None: ...
    def must_wait(self) -> bool: ...
    def queue_slice(self, work: Slice) -> None: ...
    def hold(self, size: int) -> None: ...


def drop_tracebacks(error: BaseException) -> None:
    """Free the stack frames of an expected exception, and of the exceptions that it was raised from.

    The frames' local variables hold memory for which the failed call is no longer charged. Often a frame also refers to
    the exception, for example through the task that raised it. That reference cycle would keep the memory allocated
    until the next garbage collection.
    """
    link: BaseException | None = error
    while link is not None:
        link.__traceback__ = None
        link = link.__context__


class _Gate(asyncio.Future[None]):
    """The future that a task awaits while its next step is queued. `open` runs that step immediately.

    An ordinary future would wake the task only in the next event loop pass, which is too late for two reasons. First,
    the scheduler has to see how long one step takes before it starts another. Second, the next pass may also contain a
    slow disk write, which would delay the step.
    """

    def add_done_callback(self, wake: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        assert context is not None, "only a task awaits this"
        self._wake = wake
        self._context = context

    def cancel(self, msg: object = None) -> bool:  # noqa: ARG002
        """Refuse to be cancelled, so that the task keeps waiting for its turn.

        The task's cancellation is not lost: asyncio raises `CancelledError` in the coroutine when the queued step runs.
        """
        return False

    def open(self) -> None:
        self.set_result(None)
        try:
            self._context.run(self._wake, self)
        finally:
            # Avoid a reference cycle: `_wake` refers to the task, and if the task fails, its exception refers to this
            # frame.
            del self._wake


class SlicedCoroutine(Coroutine[Any, Any, T], Generic[T]):
    """Wraps the coroutine of a task, to time each step and to queue the steps that must wait.

    A step that delivers a cancellation or another exception also waits for its turn, because closing a connection can
    cancel thousands of tasks at once.
    """

    __slots__ = ("_account", "_error", "_held_bytes", "_is_queued", "_work")

    def __init__(self, account: _Account, work: Coroutine[Any, Any, T], held_bytes: int) -> None:
        self._account = account
        self._work = work
        self._held_bytes = held_bytes
        self._error: BaseException | None = None  # to be thrown into the coroutine at its next step
        self._is_queued = False

    def move_to(self, account: _Account) -> bool:
        """Charge `account` from now on. Return False, and change nothing, if a step is already queued."""
        if self._is_queued:
            return False
        self._account.hold(-self._held_bytes)
        account.hold(self._held_bytes)
        self._account = account
        return True

    def send(self, _value: None) -> Any:
        """Run the coroutine's next step as a slice. If the account must wait, suspend the task on a `_Gate` instead."""
        account = self._account
        scheduler = account.scheduler
        if scheduler.is_contended and not self._is_queued and account.must_wait():
            self._is_queued = True
            gate = _Gate()
            account.queue_slice(gate.open)
            return next(gate.__await__())

        self._is_queued = False
        try:
            if self._error is None:
                return scheduler.run_slice(account, self._work.send, None)
            return scheduler.run_slice(account, self._deliver_error)
        except BaseException as end:  # the coroutine has returned or raised
            account.hold(-self._held_bytes)
            if type(end) is asyncio.CancelledError:
                drop_tracebacks(end)
            raise

    def _deliver_error(self) -> Any:
        assert self._error is not None
        try:
            return self._work.throw(self._error)
        finally:
            self._error = None

    def throw(self, error: Any, *_: Any) -> Any:
        """Raise `error` in the coroutine at its next step. asyncio's `Task` passes no further arguments."""
        self._error = error
        # The error's traceback will include this frame. If the frame also referred to the error, that reference cycle
        # would keep the task's buffers alive.
        del error
        return self.send(None)

    def close(self) -> None:
        """Close the coroutine."""
        self._work.close()

    def __await__(self) -> Generator[Any, None, T]:
        raise NotImplementedError("only a task drives this")
