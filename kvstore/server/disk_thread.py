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
    """Runs one job at a time. Unlike `run_in_executor`, it needs no futures, which would slow down every write."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[tuple[Callable[[], None], _Done] | None] = SimpleQueue()
        self._begun: SimpleQueue[None] = SimpleQueue()
        self._is_busy = False
        self._thread = threading.Thread(target=self._run_jobs, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], None], on_done: _Done) -> None:
        """Call `job` on the thread, and then `on_done` on the event loop, with the exception if the job raised one."""
        assert not self._is_busy, "the previous job has not ended"
        self._is_busy = True
        self._jobs.put((job, on_done))
        # Hand over the GIL until the job waits for the disk. Otherwise the job would begin only when the loop next
        # waits, which costs a lone put 4 % on a disk that takes 2 ms.
        self._begun.get()

    def close(self) -> None:
        """Wait until the job has ended, so that the caller can close its files."""
        self._jobs.put(None)
        self._thread.join()

    def _run_jobs(self) -> None:
        for job, on_done in iter(self._jobs.get, None):
            self._begun.put(None)
            try:
                job()
            except Exception as error:
                self._report(on_done, error)
            else:
                self._report(on_done, None)

    def _report(self, on_done: _Done, error: Exception | None) -> None:
        self._is_busy = False
        self._loop.call_soon_threadsafe(on_done, error)
