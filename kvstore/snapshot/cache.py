"""Where a snapshot for other nodes lies while they fetch it, and a little longer.

Two that need one at once share it, and a transfer that broke goes on. The slots that follow the snapshot stay in the
log meanwhile: whoever has it wants them next.
"""

import asyncio
import hashlib
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from io import BufferedReader
from typing import Final

from kvstore.api.errors import Quarantined
from kvstore.paxos.types import Slot
from kvstore.server.node import Node
from kvstore.transport.snapshots import DIGEST_BYTES, SnapshotHeader

__all__ = ["CachedSnapshot", "SnapshotCache"]

_CACHE_TTL_S: Final = 30.0
_ID_BYTES: Final = 16


class CachedSnapshot:
    """A ``SnapshotSource``. It has at least every slot below ``end``."""

    def __init__(self, file: BufferedReader, header: SnapshotHeader, *, end: Slot) -> None:
        self._file = file
        self.header = header
        self.end = end
        self.readers = 0

    def read(self, offset: int, size_bytes: int) -> bytes:
        return os.pread(self._file.fileno(), size_bytes, offset)

    def close(self) -> None:
        self._file.close()


class SnapshotCache:
    """Keep one snapshot of `node` for its peers to fetch."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._snapshot: CachedSnapshot | None = None
        self._create_task: asyncio.Task[CachedSnapshot] | None = None
        self._expiry_timer: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def acquire(self, snapshot_id: bytes) -> AsyncIterator[CachedSnapshot]:
        """The one with this id, if it is still there; else one that the log goes on from. Raises StorageError."""
        snapshot, first_slot = self._snapshot, self._node.replica.status().first_slot
        if snapshot is None or (snapshot.header.snapshot_id != snapshot_id and snapshot.end < first_slot):
            if self._create_task is None or self._create_task.done():
                self.clear()
                self._create_task = asyncio.create_task(self._create(), name="snapshot")
            # Verifying a large copy can outlast the peer's timeout. The work goes on, for the peer's next attempt.
            snapshot = await asyncio.shield(self._create_task)
        if self._node.corruption is not None:
            raise Quarantined
        snapshot.readers += 1
        try:
            yield snapshot
        finally:
            snapshot.readers -= 1
            self._restart_expiry_timer()

    def _restart_expiry_timer(self) -> None:
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_timer = asyncio.get_running_loop().call_later(_CACHE_TTL_S, self._clear_unused)

    def clear(self) -> None:
        """Nobody gets it any more; whoever is reading it fails and comes again."""
        snapshot, self._snapshot = self._snapshot, None
        if snapshot is not None:
            snapshot.close()
            self._node.replica.pin_log(None)

    async def close(self) -> None:
        """Abort transfers and the copy in progress."""
        if self._create_task is not None and not self._create_task.done():
            self._create_task.cancel()
            await asyncio.gather(self._create_task, return_exceptions=True)
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self.clear()

    async def _create(self) -> CachedSnapshot:
        end = Slot(self._node.store.committed_end)
        self._node.replica.pin_log(end)
        with ExitStack() as on_failure:
            on_failure.callback(self._node.replica.pin_log, None)
            file = on_failure.enter_context(await self._node.copy_state())
            digest = await asyncio.to_thread(_digest, file)
            on_failure.pop_all()
        header = SnapshotHeader(secrets.token_bytes(_ID_BYTES), os.fstat(file.fileno()).st_size, digest)
        self._snapshot = CachedSnapshot(file, header, end=end)
        self._restart_expiry_timer()
        return self._snapshot

    def _clear_unused(self) -> None:
        if self._snapshot is not None and not self._snapshot.readers:
            self.clear()


def _digest(file: BufferedReader) -> bytes:
    return hashlib.file_digest(file, lambda: hashlib.blake2b(digest_size=DIGEST_BYTES)).digest()
