"""Helpers for threads, tasks and sockets that keep a client working after `fork` and gevent's monkey patching.

A forked child inherits the parent's sockets and the state of its clients, but not its threads. The child gives up the
sockets without sending anything on them, and each client starts afresh.

gevent turns threads into greenlets. The client's background work nevertheless stays on operating system threads, for
two reasons. First, if the work ran in a greenlet, another busy greenlet could delay a lease renewal. Second, the
application's asyncio code would mistake the client's event loop for its own running loop.
"""

import asyncio
import importlib
import os
import signal
import socket
import sys
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, Generic, Protocol, TypeVar

T = TypeVar("T")

_PAUSE_TIMEOUT_S: Final = 1.0  # after this time, a fork goes ahead even if a background thread is stuck


def unpatched_by_gevent(module: str, name: str) -> Any:
    """Return an attribute of a standard module as it was before gevent replaced it."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None:
        return getattr(importlib.import_module(module), name)
    return monkey.get_original(module, name)


def uses_gevent() -> bool:
    """Return whether gevent has patched this process, so that a blocked caller must yield to other greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None:
        return False
    return bool(monkey.is_module_patched("socket") or monkey.is_module_patched("threading"))


_get_thread_id = unpatched_by_gevent("_thread", "get_ident")
_background_threads: set[int] = set()


def is_background_thread() -> bool:
    """Return whether `start_thread` started the current thread."""
    return _get_thread_id() in _background_threads


def allow_waiting_for_clients() -> None:
    """Let the current thread from `start_thread` make blocking calls. No client's work may depend on this thread."""
    _background_threads.discard(_get_thread_id())


def start_thread(function: Callable[[], None]) -> None:
    """Run `function` on an operating system thread that does not delay the interpreter's exit."""

    def run() -> None:
        _background_threads.add(_get_thread_id())
        try:
            function()
        finally:
            _background_threads.discard(_get_thread_id())

    # gevent imports the value of this setting when it creates its first hub, and deadlocks if two threads do that at
    # once. So import the value before there is a second thread.
    if "gevent.monkey" in sys.modules:
        sys.modules["gevent"].config.settings["format_context"].get()
    start_new_thread = unpatched_by_gevent("_thread", "start_new_thread")
    with signals_blocked():
        start_new_thread(run, ())


@contextmanager
def signals_blocked() -> Iterator[None]:
    """Block signals during the `with` block. A thread that is started there keeps them blocked for its whole life.

    A background thread must not receive the application's signals. Python runs signal handlers only on the main thread,
    and a waiting main thread would not wake up to run the handler. The handler would also run while the application has
    blocked the signal, as Celery does with SIGTERM while it holds a lock of its pool.
    """
    if not hasattr(signal, "pthread_sigmask"):
        yield
        return
    faults = {signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGABRT}
    # Save the current mask in a separate call. The call that blocks the signals would return it too, but a signal
    # handler may raise an exception during that call, and the mask would then be lost.
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() - faults)
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def check_uwsgi_options() -> None:
    """Raise `RuntimeError` if uWSGI would fork a background thread of this process without Python's fork hooks.

    If a thread holds the GIL or waits for it during such a fork, the new worker hangs forever. The master forks again
    whenever it replaces a worker, so no time is safe for a thread.
    """
    if is_before_unsafe_fork():
        raise RuntimeError(
            "a kvstore client or store needs a background thread, which can make the workers hang when uWSGI forks "
            "them from this process. Start uWSGI with '--enable-threads --py-call-uwsgi-fork-hooks', or use kvstore "
            "only in the workers, as an application does with '--enable-threads --lazy-apps'"
        )


def is_before_unsafe_fork() -> bool:
    """Return whether this process is a uWSGI master that will fork its workers without Python's fork hooks."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id") or uwsgi.worker_id() != 0:
        return False
    will_fork = uwsgi.masterpid() == os.getpid() if uwsgi.masterpid() else uwsgi.numproc > 1
    hooks = uwsgi.opt.get("py-call-uwsgi-fork-hooks", False)
    if isinstance(hooks, bytes):  # the value comes from a file or the environment
        hooks = hooks.lower() not in (b"false", b"off", b"no", b"0")
    return bool(will_fork and not (hooks and uwsgi.has_threads))


async def run_in_thread(function: Callable[..., T], *arguments: Any) -> T:
    """Await a blocking function. Unlike `asyncio.to_thread`, this works under gevent and never delays an exit."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def resolve(setter: Callable[[Any], object], outcome: object) -> None:
        if not future.done():  # the caller may have been cancelled
            setter(outcome)

    def report(setter: Callable[[Any], object], outcome: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(resolve, setter, outcome)

    def run() -> None:
        try:
            report(future.set_result, function(*arguments))
        except Exception as error:
            report(future.set_exception, error)

    start_thread(run)
    return await future


class Refresher(Generic[T]):
    """Runs a blocking function that may hang, such as a name lookup, on a separate thread.

    At most one call runs at a time, so hanging calls do not pile up. An instance must be used on only one event loop.
    """

    def __init__(self, function: Callable[[], T]) -> None:
        self._function = function
        self._call: asyncio.Task[T] | None = None

    async def result(self, timeout_s: float | None) -> T | None:
        """Call the function and return its result, or None after `timeout_s`.

        A call that times out keeps running. The next caller gets the result of that call instead of starting another.
        """
        if self._call is None:
            self._call = start_task(run_in_thread(self._function))
            self._call.add_done_callback(_mark_exception_retrieved)
        call = self._call
        await asyncio.wait([call], timeout=timeout_s)
        if not call.done():
            return None
        self._call = None
        return call.result()

    def cancel(self) -> "list[asyncio.Task[T]]":
        """Abandon the call under way, and return the tasks that will finish shortly."""
        if self._call is None or self._call.done():
            return []
        self._call.cancel()
        return [self._call]


def _mark_exception_retrieved(task: "asyncio.Task[Any]") -> None:
    """Keep asyncio from logging the exception of a task whose result nobody may ask for."""
    if not task.cancelled():
        task.exception()


def start_task(coroutine: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
    """Start a background task that asyncio does not complain about if the process exits while it is pending."""
    task = asyncio.create_task(coroutine)
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001  # there is no public switch
    return task


class ResetAfterFork(Protocol):
    """An object with state that a forked child must not use."""

    def reset_after_fork(self) -> object:
        """Replace the state that was inherited from the parent with a fresh state, without any I/O.

        Return the old state. The caller keeps a reference to it, so that its finalizers do not run in the child.
        """


objects_to_reset_after_fork: "weakref.WeakSet[ResetAfterFork]" = weakref.WeakSet()

fork_locks: set[Any] = set()
"""Reentrant locks that background threads hold while they work.

A fork waits for these locks. Otherwise the child could inherit a half-updated watch, or a lock inside OpenSSL that
stays locked forever.
"""

_pid = os.getpid()  # differs from the current pid in a forked child that has not reset its clients yet
_sockets: dict[socket.socket, tuple[int, os.stat_result]] = {}  # each socket's descriptor and its `fstat` result
_forking_greenlets: list[object] = []  # the greenlets that are between `_pause_threads` and `_resume_threads`
_inherited: list[object] = []  # keeps the results of `reset_after_fork` alive


@contextmanager
def closed_in_forked_children(sock: socket.socket) -> Iterator[None]:
    """Make any child process that is forked during the `with` block give up its copy of `sock`.

    The child can then neither use the socket nor hold its connection open.
    """
    if hasattr(os, "fork"):
        _sockets[sock] = (sock.fileno(), os.fstat(sock.fileno()))
    try:
        yield
    finally:
        _sockets.pop(sock, None)


def reset_clients_if_forked() -> None:
    """Reset all clients if the process has forked.

    This runs as a fork hook. Clients also call it directly, because application servers written in C, such as uWSGI,
    fork without running Python's hooks.
    """
    global _pid  # noqa: PLW0603
    if _pid == os.getpid():
        return
    _pid = os.getpid()
    fork_locks.clear()
    _forking_greenlets.clear()
    _background_threads.clear()

    for descriptor, identity in list(_sockets.values()):
        # Point the descriptor at /dev/null instead of closing it. Otherwise its number could be reused, and the
        # inherited socket object could later close an unrelated file.
        with suppress(OSError), open(os.devnull, "rb", buffering=0) as null:
            if os.path.samestat(identity, os.fstat(descriptor)):
                os.dup2(null.fileno(), descriptor, inheritable=False)
    _sockets.clear()

    old_states = [owner.reset_after_fork() for owner in list(objects_to_reset_after_fork)]
    _inherited.extend(old_states)


def is_another_greenlet_forking() -> bool:
    """Return whether a fork is under way in a greenlet other than the caller's.

    During a fork, the forking thread holds `fork_locks`, which stops the clients' event loops. If the forking greenlet
    waited for a client call, it would therefore deadlock.

    Other greenlets of the same thread can run during the fork if a later fork hook yields, as the hook of the loguru
    library does. The locks belong to the thread, so these greenlets also appear to hold them. But these greenlets can
    safely wait for a client call, because the forking greenlet will continue and release the locks.
    """
    return bool(_forking_greenlets) and _current_greenlet() not in _forking_greenlets


def _current_greenlet() -> object:
    return sys.modules["gevent"].getcurrent()


def _pause_threads() -> None:
    """Before a fork, wait until each background thread is idle, and keep it idle."""
    if uses_gevent():
        _forking_greenlets.append(_current_greenlet())
    for lock in list(fork_locks):
        lock.acquire(timeout=_PAUSE_TIMEOUT_S)


def _resume_threads() -> None:
    for lock in list(fork_locks):
        with suppress(RuntimeError):  # `_pause_threads` did not get this lock
            lock.release()
    if _forking_greenlets:
        # The current greenlet may no longer be in the list. If another greenlet has also forked since `_pause_threads`,
        # this code may be running in the child of that second fork, where the list has been cleared.
        with suppress(ValueError):
            _forking_greenlets.remove(_current_greenlet())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_pause_threads, after_in_parent=_resume_threads, after_in_child=reset_clients_if_forked)
