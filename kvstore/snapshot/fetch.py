"""How a node that is too far behind gets another node's state, and goes on from it.

It is fetched and proved beside the running node, which goes on voting and answering. Only the exchange itself takes
place between two turns, and is short, however large the state (``kvstore.snapshot.install``).
"""

import asyncio
import itertools
import logging
import sqlite3
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

from kvstore.failpoints import failpoint
from kvstore.paxos.types import NodeId, Slot
from kvstore.snapshot.install import IncomingSnapshot, replace_database
from kvstore.state import Store, open_state
from kvstore.state.errors import StateUnusable
from kvstore.state.schema import mark_installed
from kvstore.storage.directory import state_swap_lock
from kvstore.storage.errors import StorageError
from kvstore.transport.snapshots import SnapshotDestination, SnapshotHeader, SnapshotTransferError

__all__ = ["Fetch", "SnapshotFetcher"]

logger = logging.getLogger(__name__)

_SYNC_EVERY_BYTES: Final = 16 << 20
_BUSY_PAUSE_S: Final = 0.2
_RETRY_S: Final = 1.0

Fetch: TypeAlias = Callable[[NodeId, SnapshotDestination], Awaitable[None]]
"""Brings the whole snapshot of a node. Raises SnapshotBroken."""


class _Destination:
    """A ``SnapshotDestination``. It syncs little by little: one large sync would hold up those of the log."""

    def __init__(self, incoming: IncomingSnapshot) -> None:
        self._incoming = incoming
        self._unsynced = 0

    @property
    def snapshot_id(self) -> bytes:
        return self._incoming.snapshot_id

    @property
    def offset(self) -> int:
        return self._incoming.offset

    def begin(self, header: SnapshotHeader) -> None:
        self._incoming.begin(snapshot_id=header.snapshot_id, size_bytes=header.size_bytes, digest=header.digest)

    async def write(self, data: bytes) -> None:
        self._unsynced += len(data)
        sync = self._unsynced >= _SYNC_EVERY_BYTES
        if sync:
            self._unsynced = 0
        await asyncio.to_thread(self._incoming.append, data, sync=sync)


class SnapshotFetcher:
    """``between_turns`` runs a function while no turn does, tells the replica, and returns what it returned."""

    def __init__(
        self,
        state: Path,
        store: Store,
        *,
        fetch: Fetch,
        run_exclusive: Callable[[Callable[[], bool]], Awaitable[bool]],
    ) -> None:
        self._state = state
        self._store = store
        self._fetch = fetch
        self._run_exclusive = run_exclusive
        self._incoming = IncomingSnapshot(state)

    async def run(self, next_offer: Callable[[], Awaitable[NodeId]]) -> None:
        """Fetch and install the snapshot of each peer that `next_offer` returns, until cancelled."""
        try:
            while True:
                await self._catch_up(await next_offer())
        finally:
            self._incoming.discard()

    async def rebuild(self, sources: Sequence[NodeId], *, min_applied_end: Slot) -> None:
        """Asks one after the other until the state has every slot below ``needed``. Nobody uses the state meanwhile."""
        for source in itertools.cycle(sources):
            await self._catch_up(source)
            if self._store.applied_end >= min_applied_end:
                return
            await asyncio.sleep(_RETRY_S)

    async def _catch_up(self, source: NodeId) -> None:
        logger.info("too far behind for the others' logs: fetches the state of node %s", source)
        try:
            await self._fetch(source, _Destination(self._incoming))
            failpoint("snapshot.fetched")
            applied_end = await asyncio.to_thread(self._prepare)
        except SnapshotTransferError as error:
            logger.warning("the snapshot of node %s broke off at byte %d: %s", source, self._incoming.offset, error)
            return  # the next offer goes on with it
        except (StorageError, StateUnusable, OSError, sqlite3.Error) as error:
            logger.warning("%s", error)
            self._incoming.discard()
            return
        while not await self._run_exclusive(partial(self._install, applied_end)):
            logger.info("somebody reads the state: the snapshot waits")
            await asyncio.sleep(_BUSY_PAUSE_S)
        self._incoming.discard()
        logger.info("goes on from slot %d, with the state of node %s", self._store.applied_end, source)

    def _prepare(self) -> int:
        """The applied end of the state that came. It is opened once, so that all that can be wrong with it shows."""
        self._incoming.verify()
        connection = open_state(self._incoming.path)
        try:
            store = Store(connection, self._store.limits)
            mark_installed(connection)
            is_detached = store.detach()
            assert is_detached, "somebody else reads a state that has just come"
            return store.applied_end
        finally:
            connection.close()

    def _install(self, applied_end: int) -> bool:
        """False, nothing done, while somebody else reads the old state."""
        if applied_end <= self._store.applied_end:
            return True  # it has caught up in the meantime
        with state_swap_lock():
            if not self._store.detach():
                return False
            failpoint("install.before")
            replace_database(self._incoming.path, self._state)
            failpoint("install.after")
            self._store.attach(open_state(self._state))
        return True
