"""Runs a node's background tasks, and records the first fatal error and the first sign of corruption.

Each `Server` has one `Supervisor`. `process.py` waits for `Supervisor.failure` to exit or restart, and `quarantine.py`
waits for `Supervisor.corruption`.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, TypeAlias

from kvstore.api import ApiError
from kvstore.state.errors import StateCorrupt

logger = logging.getLogger(__name__)

Work: TypeAlias = Coroutine[Any, Any, None]


class Supervisor:
    """Handles the exceptions of tasks: `StateCorrupt` quarantines the node, and any other exception is fatal.

    Attributes:
        failure: Completes with the first reason why the node must exit or restart.
        corruption: Completes with the first `StateCorrupt` error that is reported.
        corruption_listeners: Called with that error at once, before anything else can use the state.
        is_crashing: Whether the node is being shut down without sending or writing anything more.
    """

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.failure: asyncio.Future[BaseException] = loop.create_future()
        self.corruption: asyncio.Future[StateCorrupt] = loop.create_future()
        self.corruption_listeners: list[Callable[[StateCorrupt], None]] = []
        self.is_crashing = False
        self._critical_tasks: list[asyncio.Task[None]] = []

    def fail(self, error: BaseException) -> None:
        """Record `error` as the reason why the node must exit or restart. Only the first call counts."""
        if not self.failure.done():
            self.failure.set_result(error)

    def report_corruption(self, error: StateCorrupt) -> None:
        """Record that the state is corrupt, so that the node is quarantined. Only the first call counts."""
        if not self.corruption.done():
            self.corruption.set_result(error)
            for listener in self.corruption_listeners:
                listener(error)

    def crash(self) -> None:
        """Cancel the critical tasks, and set `is_crashing` so that the shutdown skips all grace periods."""
        self.is_crashing = True
        for task in self._critical_tasks:
            task.cancel()

    def grace_s(self, usual_s: float) -> float:
        """Return how long connections may take to finish before they are closed: `usual_s`, or 0 in a crash."""
        return 0.0 if self.is_crashing else usual_s

    @property
    def is_state_trusted(self) -> bool:
        """Whether nothing has gone wrong, so that the state in memory may be committed when the node stops."""
        return not (self.is_crashing or self.failure.done() or self.corruption.done())

    def spawn(self, work: Work, *, name: str, is_critical: bool = False) -> asyncio.Task[None]:
        """Start a supervised task. The caller is responsible for stopping it.

        If an ordinary task raises `StateCorrupt`, the node is quarantined. If a *critical* task raises it, the node
        fails at once instead. A critical task is one that a quarantined node cannot do without, such as the node loop.
        """
        task = asyncio.get_running_loop().create_task(work, name=name)
        self.supervise(task)
        if is_critical:
            self._critical_tasks.append(task)
        return task

    def supervise(self, task: asyncio.Task[None]) -> None:
        """Watch an existing task that nobody awaits, and fail the node if the task raises.

        If a task that is not critical raises `StateCorrupt`, the node is quarantined instead.
        """
        task.add_done_callback(self._on_task_done)

    @asynccontextmanager
    async def running(self, work_by_name: Mapping[str, Work]) -> AsyncIterator[None]:
        """Run tasks for the duration of the block, and then cancel them, the last one first."""
        async with AsyncExitStack() as tasks:
            for name, work in work_by_name.items():
                task = self.spawn(work, name=name)
                tasks.push_async_callback(cancel_and_wait, task)
            yield

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is None:
            return
        if task.cancelling() and isinstance(error, ApiError):
            # The task was cancelled, and did not fail. A write that has not been proposed yet reports its cancellation
            # as `ApiError` instead of `CancelledError`.
            return
        if isinstance(error, StateCorrupt) and task not in self._critical_tasks:
            self.report_corruption(error)
        else:
            logger.error("background task failed", extra={"task": task.get_name(), "reason": repr(error)})
            self.fail(error)


async def cancel_and_wait(task: asyncio.Task[None]) -> None:
    """Cancel a task, and wait until it has ended in whatever way."""
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
