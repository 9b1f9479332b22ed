"""The volume of a data directory: real files, whose syncs take virtual time and whose free space is a number."""

import asyncio
import errno
import os
import shutil
import struct
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import Context
from math import inf
from pathlib import Path
from random import Random
from typing import Final

from kvstore.acceptor_log.space import Usage
from tests.virtual.hosts import Host, holding

LOG: Final = "acceptor.db"
STATE: Final = "state.db"

_SYNC_S = (0.0005, 0.003)
_SYNCS_PER_CHECKPOINT = 3
# From https://sqlite.org/walformat.html: the page size, frames, salt and checkpointed frames in the -shm file.
_WAL_INDEX = struct.Struct("=14xHI12x8s56xI")
_WAL_HEADER_BYTES, _FRAME_HEADER_BYTES = 32, 24


class Disk:
    """Implements `kvstore.acceptor_log.space.Volume`. The methods that return a context manager are faults.

    Attributes:
        available_bytes: The free space and the reserve file together. It does not depend on what the node writes.
    """

    def __init__(self, host: Host, directory: Path, rng: Random) -> None:
        self.available_bytes = 16 << 30
        self._host, self._directory, self._rng = host, directory, rng
        self._reserve_bytes = 0
        self._delays: list[tuple[tuple[str, ...], float]] = []
        self._limits: list[int] = []
        self._errors: list[int] = []
        self._stalled: list[tuple[tuple[str, ...], Callable[[], None]]] = []
        self._durable: dict[str, tuple[bytes, int]] = {}  # the salt and the synced frames of each database's WAL
        self._is_in_job = False

    def slow(self, sync_s: float, *files: str) -> AbstractContextManager[None]:
        """Make each sync of `LOG`, `STATE` or, by default, any file take that much longer."""
        return holding(self._delays, (files or (LOG, STATE), sync_s), self.retry_stalled_syncs)

    def stalled(self, *files: str) -> AbstractContextManager[None]:
        """Make those syncs wait for the end of the block."""
        return self.slow(inf, *files)

    def filled(self, available_bytes: int = 0) -> AbstractContextManager[None]:
        """Have another program take all other space, even the released reserve. With none, appends to the log fail."""
        return holding(self._limits, available_bytes)

    def failing(self) -> AbstractContextManager[None]:
        """Make syncs fail with EIO."""
        return holding(self._errors, errno.EIO)

    @property
    def is_full(self) -> bool:
        return not self.usage().free_bytes

    @property
    def is_receiving_snapshot(self) -> bool:
        return (self._directory / f"{STATE}.incoming").exists()

    def usage(self) -> Usage:
        available_bytes = min([self.available_bytes, *self._limits])
        reserve_bytes = min(self._reserve_bytes, available_bytes)
        return Usage(available_bytes - reserve_bytes, inf, reserve_bytes)

    def set_reserve(self, size_bytes: int) -> None:
        self._reserve_bytes = size_bytes

    # Syncs

    def after_sync(self, files: tuple[str, ...], on_done: Callable[[], None]) -> None:
        """Call `on_done` after as long as a sync takes. Only what delays all of `files` counts."""
        delays = self._delays if self._host.is_alive else []  # a dead server must be able to release its files
        if (delay_s := sum(delay_s for slowed, delay_s in delays if set(files) <= set(slowed))) == inf:
            self._stalled.append((files, on_done))
            return
        delay_s = (delay_s + self._rng.uniform(*_SYNC_S)) * (_SYNCS_PER_CHECKPOINT if files == (STATE,) else 1)
        asyncio.get_running_loop().call_later(delay_s, on_done, context=Context())

    def retry_stalled_syncs(self) -> None:
        stalled, self._stalled = self._stalled, []
        for files, on_done in stalled:
            self.after_sync(files, on_done)

    def on_sync(self) -> None:
        """Stand in for fsync. On the node's event loop, it stops the whole process while the whole disk is slow."""
        if self._errors:
            raise OSError(self._errors[0], os.strerror(self._errors[0]))
        if not self._is_in_job and self._host.is_alive:
            self._note_synced(LOG)
            self._note_synced(STATE)
            if self._delays:
                self.after_sync((LOG, STATE), self._host.pause())

    @contextmanager
    def syncing(self, file: str) -> Iterator[None]:
        """Surround the job of a thread, which has already waited for `after_sync`."""
        self._is_in_job = True
        try:
            yield
            self._note_synced(file)
        finally:
            self._is_in_job = False

    def _note_synced(self, file: str) -> None:
        with suppress(FileNotFoundError, struct.error):
            _, frames, salt, _ = self._read_wal_index(file)
            self._durable[file] = salt, frames

    def _read_wal_index(self, file: str) -> tuple[int, int, bytes, int]:
        with open(f"{self._directory}/{file}-shm", "rb", buffering=0) as index:
            return _WAL_INDEX.unpack(index.read(_WAL_INDEX.size))

    # Crashes

    def freeze(self, *, loses_unsynced: bool) -> Callable[[], None]:
        """Copy the files, and return the function that puts them back once the dead server has closed them.

        Closing a database checkpoints it, which a killed process does not. After a power loss, each WAL ends where it
        was last synced. Other files lose nothing.
        """
        directory, copy = self._directory, self._directory.with_suffix(".frozen")
        if not directory.exists():
            return lambda: None
        shutil.copytree(directory, copy, ignore=shutil.ignore_patterns("*-shm"))
        for file in (LOG, STATE) if loses_unsynced else ():
            with suppress(FileNotFoundError, struct.error):
                page_bytes, _, salt, checkpointed_frames = self._read_wal_index(file)
                synced_salt, synced_frames = self._durable.get(file, (b"", 0))
                frames = max(checkpointed_frames, synced_frames if salt == synced_salt else 0)
                os.truncate(copy / f"{file}-wal", _WAL_HEADER_BYTES + frames * (_FRAME_HEADER_BYTES + page_bytes))

        def put_back() -> None:
            shutil.rmtree(directory)
            copy.rename(directory)

        return put_back


class DiskThread:
    """Stands in for `kvstore.server.node.disk_thread.DiskThread`: a job waits for `disk`, and then runs on the loop."""

    def __init__(self, name: str, host: Host, disk: Disk) -> None:
        self._file = {"log-sync": LOG, "checkpoint": STATE}[name]
        self._host, self._disk = host, disk
        self._job: tuple[Callable[[], None], Callable[[Exception | None], None]] | None = None

    def submit(self, job: Callable[[], None], on_done: Callable[[Exception | None], None]) -> None:
        assert self._job is None, "the previous job has not ended"
        self._job, loop = (job, on_done), asyncio.get_running_loop()
        if self._file == LOG:  # the log must refuse other users for as long as if the job were running
            job.__self__._is_syncing = True  # type: ignore[attr-defined]
        self._disk.after_sync((self._file,), lambda: loop.call_soon(self._run, context=self._host.context))

    def close(self) -> None:
        if self._job is not None and self._host.is_alive:
            self._disk.after_sync((self._file,), self._host.pause())
        self._run()

    def _run(self) -> None:
        submitted, self._job = self._job, None
        if submitted is None or not self._host.is_alive:
            return
        (job, on_done), failure = submitted, None
        try:
            with self._disk.syncing(self._file):
                job()
        except Exception as error:
            failure = error
        on_done(failure)
