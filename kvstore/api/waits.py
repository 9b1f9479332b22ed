"""How a call waits for the rest of the cluster, and what keeps it from waiting for ever.

`ConsensusWaits` waits for a read index or an election. `Deadlines` times calls out, and `NoLeaderMonitor` detects that
the node has lost its leader.

The *election grace period* is how long a node without a leader assumes that an ordinary election is under way.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Final, TypeAlias, TypeVar

from kvstore.api.backend import Backend, Listeners
from kvstore.api.errors import (
    ClusterIdMismatch,
    NoLeader,
    NotProposed,
    TimedOut,
)
from kvstore.api.method import Context
from kvstore.state.store import Phase

REQUEST_TIMEOUT_S: Final = 7.0  # etcd's default: five seconds plus two election timeouts
DEADLINE_CHECK_S: Final = 0.02  # the shortest interval between two checks for expired calls
NO_LEADER_DELAY_S: Final = 0.5
"""How long a node must be without a leader before it reports `NoLeader` on session streams.

This is also the shortest interval between two progress reports on a session stream.
"""

_CLIENT_TIMEOUT_FRACTION: Final = 0.95  # leaves time for the error to reach the client
_BUSY_GRACE_S: Final = 2.0  # how long timeouts stay extended after a slow write, so that waiting calls can finish

T = TypeVar("T")
_Wait: TypeAlias = tuple[asyncio.Future[Any], float, float]
"""The task or future to cancel, the loop time at which its wait started, and the client's timeout in seconds."""


class ConsensusWaits:
    """Waits for a read index or a leader, within each call's deadline. Each service has its own instance.

    Args:
        request_timeout_s: The server-side timeout. It is extended while the node applies a slow write.
        leader_guard: Returns a context manager that encloses each wait for a read index, and that may interrupt the
            wait. An example is `NoLeaderMonitor.fail_if_leaderless`.
    """

    def __init__(
        self,
        backend: Backend,
        *,
        request_timeout_s: float = REQUEST_TIMEOUT_S,
        leader_guard: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._backend = backend
        self._leader_guard = leader_guard
        self.deadlines = Deadlines(request_timeout_s, lambda: backend.store_maintainer.phase is Phase.IN_SLOT)

    async def wait_for_read_index(self, context: Context) -> None:
        """Wait until a local read is linearizable, and authorize the call again, against the state that it will read.

        The check that was made when the call arrived is not enough. At that time, the local state may have lacked a
        revocation that the cluster had already acknowledged.

        Raises:
            ApiError: At the call's deadline, or if the caller no longer satisfies the method's policy.
        """
        with self._leader_guard(), self.deadlines.limit(context):
            await self._backend.wait_for_read_index()
        context.check_policy(self._backend.store.auth)

    async def catch_up(self, context: Context) -> None:
        """Wait for a read index, on behalf of a request that has had no effect yet.

        If the wait times out, the error tells the client that it can safely retry the request.
        """
        with self._leader_guard():
            await self.check_leader_and_cluster_id(context)
            try:
                await self.deadlines.wait(self._backend.wait_for_read_index(), context)
            except TimedOut:
                raise self.not_proposed_error() from None

    def not_proposed_error(self) -> NoLeader | NotProposed:
        """Return the error for a request that ran out of time before it was proposed, and so is safe to retry."""
        return NoLeader() if self._backend.status().leader is None else NotProposed()

    async def check_leader_and_cluster_id(self, context: Context) -> None:
        """Check that there is a leader and that the cluster id matches, if the call's gRPC metadata asks for that."""
        if context.requires_leader and self._backend.status().leader is None:
            await self._wait_for_election(context)
        expected = context.cluster_id
        if expected:
            self.check_cluster_id(expected)

    def check_cluster_id(self, expected: int) -> None:
        """Raise `ClusterIdMismatch` unless this node belongs to the cluster `expected`."""
        actual = self._backend.header_fields().cluster_id
        if expected != actual:
            raise ClusterIdMismatch(expected=expected, actual=actual)

    async def _wait_for_election(self, context: Context) -> None:
        """Wait for a leader, at most until the election grace period ends.

        The wait is also limited to half of the client's timeout, so that the client has time to try another node.

        Raises:
            NoLeader: If there is still no leader.
        """
        wait_s = min(self._backend.status().election_grace_s, context.timeout_s / 2)
        if context.fails_fast or wait_s <= 0:  # a client can ask not to wait, with "kvstore-fail-fast" metadata
            raise NoLeader

        started_at = time.perf_counter()
        changed = asyncio.Event()
        stop_watching = self._backend.add_leader_listener(changed.set)
        try:
            async with asyncio.timeout(wait_s):
                while self._backend.status().leader is None:
                    changed.clear()
                    await changed.wait()
        except TimeoutError:
            raise NoLeader from None
        finally:
            # The slow-request log reports this time as spent waiting for consensus.
            context.consensus_s += time.perf_counter() - started_at
            stop_watching()


class Deadlines:
    """Timeouts for many concurrent calls, served by one timer.

    The alternative is an `asyncio.timeout` for each call, and a second timer to extend that timeout. A single get would
    then need about 10 % more CPU time. With the shared timer, a call may time out up to `DEADLINE_CHECK_S` late.

    While a call is near its deadline, the timer fires every `DEADLINE_CHECK_S`. At other times, it sleeps until some
    call gets near its deadline. It would be simpler to fire at the short interval while any call is waiting. But on a
    node with many idle clients, some lease renewal is always waiting, so the timer would never sleep for longer.

    Args:
        timeout_s: The server's own timeout. It is suspended while the node is busy, and for `_BUSY_GRACE_S` afterwards.
        is_busy: Returns whether the node is in the middle of applying a slow write, which delays other calls.
    """

    def __init__(self, timeout_s: float, is_busy: Callable[[], bool] = lambda: False) -> None:
        self._timeout_s = timeout_s
        # The age at which the timer begins to check a call against the server's timeout. This is `_BUSY_GRACE_S` before
        # the timeout. The timeout must be extended if the node is busy at any time in those last `_BUSY_GRACE_S`
        # seconds, and the timer notices that the node is busy only when it runs a check.
        self._unchecked_s = timeout_s - _BUSY_GRACE_S
        self._is_busy = is_busy
        self._busy_until = 0.0  # the server's timeout is suspended until this loop time
        self._running: dict[object, _Wait] = {}  # the current waits, keyed by their `_Deadline` or their future
        self._timer: asyncio.TimerHandle | None = None
        self._check_at = math.inf  # when `_timer` fires; inf if there is no timer

    async def wait(self, awaitable: Awaitable[T], context: Context) -> T:
        """Return the result of `awaitable`, or raise `TimedOut` at the call's deadline."""
        with self.limit(context):
            return await awaitable

    def limit(self, context: Context, *, waited_s: float = 0.0) -> AbstractContextManager[None]:
        """Return a context manager that cancels its block at the call's deadline.

        The deadline is the server's timeout, or a point just before the client's timeout, whichever comes first. The
        `with` statement then raises `TimedOut`, unless the block converts its cancellation to another error.

        Args:
            waited_s: The part of the timeout that an earlier wait of the same call has used.
        """
        task = asyncio.current_task()
        assert task is not None, "must be called from a task"
        deadline = _Deadline(self._running, task, context)
        self._start(deadline, task, context, waited_s)
        return deadline

    def limit_future(self, future: asyncio.Future[Any], context: Context) -> None:
        """Cancel `future` if it is still pending at the call's deadline."""
        self._start(future, future, context)
        future.add_done_callback(self._forget)

    def _start(self, key: object, future: asyncio.Future[Any], context: Context, waited_s: float = 0.0) -> None:
        loop = future.get_loop()
        now = loop.time()
        client_timeout_s = context.timeout_s * _CLIENT_TIMEOUT_FRACTION
        started_at = now - waited_s
        self._running[key] = (future, started_at, client_timeout_s)
        self._schedule_check(loop, now, started_at + min(client_timeout_s, self._unchecked_s))

    def _schedule_check(self, loop: asyncio.AbstractEventLoop, now: float, due_at: float) -> None:
        """Make the timer fire by `due_at`, but no sooner than `DEADLINE_CHECK_S` from now."""
        check_at = max(due_at, now + DEADLINE_CHECK_S)
        if check_at >= self._check_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._check_at = check_at
        self._timer = loop.call_at(check_at, self._cancel_expired, loop)

    def _forget(self, key: object) -> None:
        self._running.pop(key, None)

    def _cancel_expired(self, loop: asyncio.AbstractEventLoop) -> None:
        """Cancel the waits whose deadline has passed, and set the timer for the remaining waits."""
        now = loop.time()
        if self._is_busy():
            self._busy_until = now + _BUSY_GRACE_S
        server_timeout_s = math.inf if now < self._busy_until else self._timeout_s

        next_due_at = math.inf
        for key, (future, started_at, client_timeout_s) in self._running.copy().items():
            waited_s = now - started_at
            if waited_s >= server_timeout_s or waited_s >= client_timeout_s:
                del self._running[key]
                future.cancel()
            else:
                next_due_at = min(next_due_at, started_at + client_timeout_s, started_at + self._unchecked_s)

        self._timer = None
        self._check_at = math.inf
        self._schedule_check(loop, now, next_due_at)


class _Deadline:
    """The context manager that `Deadlines.limit` returns. It turns a cancellation at the deadline into `TimedOut`."""

    def __init__(self, running: dict[object, _Wait], task: asyncio.Task[object], context: Context) -> None:
        self._running = running
        self.task = task
        self.context = context

    def __enter__(self) -> None:
        self._cancellations_at_entry = self.task.cancelling()
        self._started_at = time.perf_counter()

    def __exit__(self, error_type: type[BaseException] | None, *_error: object) -> None:
        self.context.consensus_s += time.perf_counter() - self._started_at
        if self in self._running:  # the deadline has not expired
            del self._running[self]
            return
        # As in asyncio.timeout, a simultaneous cancellation from outside takes precedence.
        cancellations = self.task.uncancel()
        is_cancelled_from_outside = cancellations > self._cancellations_at_entry
        if error_type is asyncio.CancelledError and not is_cancelled_from_outside:
            raise TimedOut from None


class NoLeaderMonitor:
    """Detects that the node has had no leader for so long that it is probably partitioned or has lost its quorum.

    Args:
        waits_for_election: If true, `is_leaderless` is set when the node's election grace period ends. Otherwise it is
            set after `NO_LEADER_DELAY_S` without a leader.
    """

    def __init__(self, backend: Backend, *, waits_for_election: bool = False) -> None:
        self.is_leaderless = False
        self._waits_for_election = waits_for_election
        self._backend = backend
        self._timer: asyncio.TimerHandle | None = None
        self.listeners = Listeners()  # notified each time `is_leaderless` becomes True
        backend.add_leader_listener(self._on_leadership_change)
        self._on_leadership_change()

    @contextmanager
    def fail_if_leaderless(self) -> Iterator[None]:
        """Interrupt the enclosed wait with `NoLeader` if the node is or becomes leaderless."""
        if self.is_leaderless and self._backend.status().leader is None:
            raise NoLeader
        task = asyncio.current_task()
        assert task is not None, "must be called from a task"
        is_interrupted = False

        def interrupt() -> None:
            nonlocal is_interrupted
            is_interrupted = task.cancel()

        unsubscribe = self.listeners.add(interrupt)
        try:
            yield
        except asyncio.CancelledError:
            if is_interrupted:
                other_cancellations = task.uncancel()
                if not other_cancellations:  # a simultaneous cancellation from outside takes precedence
                    raise NoLeader from None
            raise
        finally:
            unsubscribe()

    def _on_leadership_change(self) -> None:
        status = self._backend.status()
        if status.leader is not None:
            self.is_leaderless = False
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
        elif self._timer is None and not self.is_leaderless:
            delay_s = status.election_grace_s if self._waits_for_election else NO_LEADER_DELAY_S
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timeout)

    def _on_timeout(self) -> None:
        self._timer = None
        self.is_leaderless = True
        self.listeners.notify()
