"""A thread that waits for the disk, so that the event loop need not.

A job should be a system call or a few SQLite statements: after each, the thread must win the GIL from a busy loop.
"""

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import TypeAlias

_Done: TypeAlias = Callable[[Exception | None], None]


class DiskThread:
    """Runs jobs in order. Unlike `run_in_executor`, it needs no futures, whose locks would slow down every write."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[tuple[Callable[[], None], _Done] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run_jobs, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], None], on_done: _Done) -> None:
        """Call `job` on the thread, and then `on_done` on the event loop, with the exception if the job raised one."""
        self._jobs.put((job, on_done))

    def close(self) -> None:
        """Wait until the jobs have ended, so that the caller can close their files."""
        self._jobs.put(None)
        self._thread.join()

    def _run_jobs(self) -> None:
        for job, on_done in iter(self._jobs.get, None):
            try:
                job()
            except Exception as error:
                self._loop.call_soon_threadsafe(on_done, error)
            else:
                self._loop.call_soon_threadsafe(on_done, None)
