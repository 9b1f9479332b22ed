"""Finds out what a suspended asyncio task is doing: whether it handles an exception, and which tasks it waits for.

`cancel_scope` needs this to tell a task that is cleaning up from a task that has swallowed its cancellation. Python has
no public interface for these questions, so all knowledge of the internals of CPython and asyncio is kept here.
"""

# ruff: noqa: SLF001

import asyncio
import dis
import gc
import sys
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import pairwise
from types import AsyncGeneratorType, CodeType, CoroutineType, FrameType, GeneratorType
from typing import Any

Task = asyncio.Task[Any]
Location = dict[CodeType, int]
"""The functions that a task is executing, each with the offset of its current instruction."""


def _call_stack(task: Task) -> Iterator[tuple[object, FrameType]]:
    """Yield the coroutines and generators in which a task is suspended, outermost first, each with its frame."""
    awaited: object = task.get_coro()
    while awaited is not None:
        caller = awaited
        match caller:
            case CoroutineType():
                frame = caller.cr_frame
                awaited = caller.cr_await
            case AsyncGeneratorType():
                frame = caller.ag_frame
                awaited = caller.ag_await
            case GeneratorType():
                frame = caller.gi_frame
                awaited = caller.gi_yieldfrom
            case _:  # a wrapper such as the result of `anext`, which has no attribute for the generator that it runs
                frame = None
                awaited = next(filter(_is_resumable, gc.get_referents(caller)), None)
        if frame is not None:
            yield caller, frame


def _is_resumable(candidate: object) -> bool:
    return hasattr(type(candidate), "throw") or isinstance(candidate, AsyncGeneratorType)


def handled_exceptions(task: Task) -> Iterator[BaseException]:
    """Yield each exception for which the task is running an `except` clause, a `finally` clause or an `__aexit__`."""
    for coroutine, frame in _call_stack(task):
        # A coroutine refers to the exceptions that it is handling, and to the values of its variables. An exception
        # that is only stored in a variable does not count, so remove one reference for each variable.
        errors = [each for each in gc.get_referents(coroutine) if isinstance(each, BaseException)]
        if errors:
            in_closures = frame.f_code.co_cellvars + frame.f_code.co_freevars  # these are referred to through cells
            stored = [id(value) for name, value in frame.f_locals.items() if name not in in_closures]
            references = [id(error) for error in errors]
            yield from (error for error in errors if references.count(id(error)) > stored.count(id(error)))


def locate(task: Task) -> Location:
    """Return where a task is. The task may be the current task."""
    if task is not asyncio.current_task(task.get_loop()):
        return {frame.f_code: frame.f_lasti for _, frame in _call_stack(task)}
    location = {}
    outermost = getattr(task.get_coro(), "cr_frame", None)
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        location[frame.f_code] = frame.f_lasti
        frame = None if frame is outermost else frame.f_back
    return location


def has_entered_cleanup_code(task: Task, *, since: Location) -> bool:
    """Return whether a task is in a `finally` clause or an `__aexit__`, other than those that it was in at `since`.

    This also finds cleanup that runs without an exception. The `__aexit__` of a task group does not count, because
    without an exception it waits for the group's work.
    """
    location = locate(task)
    for code, offset in location.items():
        earlier = _enclosing_finally_clauses(code, since[code]) if code in since else frozenset()
        if _enclosing_finally_clauses(code, offset) - earlier:
            return True
    exits = [code.co_qualname for code in location if code.co_name == "__aexit__" and code not in since]
    return bool(exits) and "TaskGroup.__aexit__" not in exits  # anyio's class has the same name


@lru_cache(maxsize=1024)
def _enclosing_finally_clauses(code: CodeType, offset: int) -> frozenset[int]:
    """Return a number for each `finally` clause that contains the instruction at `offset`.

    Python compiles a `finally` clause several times. One copy is an exception handler, and can be found in the code's
    exception table. The other copies have the same positions in the source as that copy.
    """
    bytecode = dis.Bytecode(code)
    entries = bytecode.exception_entries  # type: ignore[attr-defined]
    handler_at: dict[int, int] = {at: entry.target for entry in entries for at in range(entry.start, entry.end, 2)}

    # The code of each `except` clause, `finally` clause and `with` exit starts with PUSH_EXC_INFO. That code is covered
    # by a handler of its own, which restores the previous exception. The offset of that handler identifies the clause.
    starts = set()
    clauses = set()
    for instruction, following in pairwise(bytecode):
        if instruction.opname == "PUSH_EXC_INFO":
            starts.add(instruction.offset)
            if following.opname not in ("WITH_EXCEPT_START", "POP_TOP"):  # POP_TOP starts a bare `except`
                clauses.add(handler_at.get(instruction.offset))
        elif instruction.opname in ("CHECK_EXC_MATCH", "CHECK_EG_MATCH"):
            clauses.discard(handler_at.get(instruction.offset))

    positions = list(code.co_positions())  # one for every two bytes
    enclosing = set()
    for copy in (2 * index for index, position in enumerate(positions) if position == positions[offset // 2]):
        inner = copy
        while (handler := handler_at.get(inner)) is not None:
            # An instruction in the body of a `try` leads to the start of a clause, but is not inside that clause.
            if handler in clauses and inner not in starts:
                enclosing.add(handler)
            inner = handler
    return frozenset(enclosing)


def call_after_next_step(task: Task, callback: Callable[[], None]) -> None:
    """Call `callback` as soon as the task has run up to its next `await`, or has ended."""
    waiter = _waiter(task)
    if waiter is None:
        task.get_loop().call_soon(callback)
    else:
        waiter.add_done_callback(lambda _: callback())


def awaited_tasks(task: Task) -> list[Task]:
    """Return the tasks for which `task` waits, and to which asyncio would pass on its cancellation.

    These are the tasks in a plain `await`, in `gather`, in `wait_for`, and at the end of a `TaskGroup`.
    """
    futures = [_waiter(task)]
    for _, frame in _call_stack(task):
        if frame.f_code is asyncio.TaskGroup.__aexit__.__code__:
            futures += frame.f_locals["self"]._tasks
        elif _is_old_wait_for(frame):
            futures.append(frame.f_locals["fut"])
    for future in futures:  # the list grows during the loop
        futures += getattr(future, "_children", ())  # the arguments of `gather`
    return [future for future in futures if isinstance(future, asyncio.Task)]


def is_about_to_raise(task: Task) -> bool:
    """Return whether the task's current `await` will raise an exception as soon as the task runs again."""
    if task._must_cancel:  # type: ignore[attr-defined]
        return True
    waiter = _waiter(task)
    return waiter is not None and waiter.done() and (waiter.cancelled() or waiter.exception() is not None)


def cancel_argument_of_wait_for(task: Task) -> bool | None:
    """If a task is suspended in Python 3.11's `wait_for`, make that call raise `CancelledError`.

    That `wait_for` swallows the cancellation of its caller if its argument finishes at about the same time. With an
    argument that finishes at once, such as `get` on a queue that has items, this happens every time. Cancelling the
    argument instead is reliable.

    Returns:
        True if the argument was cancelled, False if it has already finished, and None if the task is elsewhere.
    """
    frames = [frame for _, frame in _call_stack(task)]
    if not frames or not _is_old_wait_for(frames[-1]) or "timeout_handle" not in frames[-1].f_locals:
        return None
    variables = frames[-1].f_locals
    variables["timeout_handle"].cancel()  # the timeout would interrupt the argument's cleanup
    return bool(variables["fut"].cancel())


def _is_old_wait_for(frame: FrameType) -> bool:
    """Return whether this is a call of `wait_for` that runs its argument in a separate task, as in Python 3.11."""
    return sys.version_info < (3, 12) and frame.f_code is asyncio.tasks.wait_for.__code__


def _waiter(task: Task) -> "asyncio.Future[Any] | None":
    return task._fut_waiter  # type: ignore[attr-defined, no-any-return]
