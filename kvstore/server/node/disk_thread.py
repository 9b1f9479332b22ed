"""A thread that waits for the disk, so that the event loop need not.

`NodeLoop` uses one such thread to sync the log, and another to checkpoint the state. A job should consist of one system
call or a few SQLite statements, because after each call the thread must win the GIL back from a busy event loop.
"""

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import TypeAlias

_Done: TypeAlias = Callable[[Exception | None], None]  # receives the job's exception, or None on success


class DiskThread:
    """Runs one job at a time. Unlike `run_in_executor`, it needs no futures, which would slow down every write."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[tuple[Callable[[], None], _Done] | None] = SimpleQueue()  # None ends the thread
        self._begun: SimpleQueue[None] = SimpleQueue()  # gets an item whenever the thread picks up a job
        self._is_busy = False
        self._thread = threading.Thread(target=self._run_jobs, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], None], on_done: _Done) -> None:
        """Call `job` on the thread, and then `on_done` on the event loop, with the exception if the job raised one."""
        assert not self._is_busy, "the previous job has not ended"
        self._is_busy = True
        self._jobs.put((job, on_done))
        # Block until the thread has picked up the job. Blocking releases the GIL, so the thread can run the job up to
        # the point where the job waits for the disk. If this method returned at once, the job could begin only when the
        # event loop next became idle. That would make a single put 4 % slower on a disk whose sync takes 2 ms.
        self._begun.get()

    def close(self) -> None:
        """Stop the thread. Block until the current job has ended, so that the caller can then close the job's files."""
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
        """Mark the job as ended, and schedule `on_done` on the event loop. This runs on the disk thread."""
        self._is_busy = False
        self._loop.call_soon_threadsafe(on_done, error)
