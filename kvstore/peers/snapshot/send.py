"""Streaming a snapshot from a running node, to a peer or as a backup.

Nothing is written to disk or cached. A worker thread reads and verifies the next frame (see `stream`) while the current
frame is being sent.

A transfer keeps the node from deleting data that the receiver still needs:

- It pauses *garbage collection*, the deletion of compacted history rows.
- A transfer to a peer also *pins* the log against truncation, because the peer needs the slots after the snapshot.

The pause and the pin make the node's files grow, so they have limits. Each may use at most half of the disk's spare
space. Both end if the receiver stops reading. A leader also ends the pause before the garbage would force it to refuse
writes (see `Pressure`). Beyond these limits, the node may delete data that the receiver needs, and the transfer then
fails.
"""

import asyncio
import sqlite3
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

from kvproto import paxos_pb2 as pb

from kvstore.paxos.types import Slot
from kvstore.peers.snapshot.stream import FRAME_ROWS_MAX, Frame, FrameKind, SnapshotReader
from kvstore.peers.transport.snapshots import SnapshotTransferError
from kvstore.replica.replica import Replica
from kvstore.replica.storage.quota import Pressure
from kvstore.state.errors import StateCorrupt, StateUnusable
from kvstore.state.store import Phase, StoreMaintainer
from kvstore.system.read_errors import ReadFailed

T = TypeVar("T")

Post: TypeAlias = Callable[[Callable[[float], None]], None]
"""Schedules a function to run before the next iteration of the node loop. The function gets the current time."""

RunBlocking: TypeAlias = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Calls a function without blocking the event loop, like `asyncio.to_thread`."""

_CORRUPT: Final = "this node's data is corrupt"
_CHUNK_BYTES: Final = 256 << 10
_GC_POLL_S: Final = 0.05
# Garbage collection stays paused this long after the last chunk was taken, so that a peer can reconnect and resume.
_GC_PAUSE_S: Final = 10.0
# How long the slots after a snapshot stay protected from truncation once its transfer has stopped. This gives the peer
# time to install the snapshot and then fetch those slots.
_LOG_PIN_S: Final = 30.0


async def between_iterations(post: Post, function: Callable[[float], T]) -> T:
    """Call `function` from the node's loop and return its result. If `function` raises, the node fails."""
    result: asyncio.Future[T] = asyncio.get_running_loop().create_future()

    def call_unless_cancelled(now: float) -> None:
        if not result.done():
            result.set_result(function(now))

    post(call_unless_cancelled)
    return await result


class _Timeout:
    """A timer that calls `on_expiry` after `delay_s`. Each `restart` begins the delay again."""

    def __init__(self, delay_s: float, on_expiry: Callable[[], None]) -> None:
        self._delay_s = delay_s
        self._on_expiry = on_expiry
        self._timer: asyncio.TimerHandle | None = None

    def restart(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(self._delay_s, self._on_expiry)


class _Retention:
    """Keeps the node from deleting data that one snapshot transfer needs.

    It pauses garbage collection. If `pins_log` is set, it also *pins* the log, which keeps the slots from `end` on from
    being truncated. The pause and the pin expire unless `renew` is called again in time.

    Args:
        end: The first slot after the snapshot.
        allowance_bytes: How much the state database may grow because of the pause. The log may grow by the same amount
            because of the pin.
    """

    def __init__(self, replica: Replica, end: Slot, *, allowance_bytes: int, pins_log: bool) -> None:
        self._owner = object()  # distinguishes this transfer's pause and pin from other transfers'

        self._store: StoreMaintainer = replica.store
        self._version_at_start = self._store.history_version
        self._size_bytes_max = self._store.used_pages_bytes() + allowance_bytes
        self._gc_timeout = _Timeout(_GC_PAUSE_S, partial(self._store.resume_garbage_collection, self._owner))

        self._pins_log = pins_log
        self._log_retention = replica.log_retention
        self._end = end
        self._value_bytes_max = allowance_bytes // 2  # values may take twice their size on disk
        self._log_timeout = _Timeout(_LOG_PIN_S, partial(self._log_retention.unpin, self._owner))

    def renew(self) -> None:
        """Start or extend the pause of garbage collection, and the pin that keeps the log from being truncated."""
        # If `history_version` has changed, rows that the transfer needs may already have been deleted. The transfer
        # will fail at its next frame, so pausing garbage collection would be useless.
        if self._store.history_version == self._version_at_start:
            self._store.pause_garbage_collection(self._owner, size_bytes_max=self._size_bytes_max)
        self._gc_timeout.restart()
        if self._pins_log:
            self._log_retention.pin(self._owner, self._end, extra_bytes_max=self._value_bytes_max)
            self._log_timeout.restart()

    def end_pause(self) -> None:
        """End this transfer's pause of garbage collection now.

        The log stays protected from truncation for up to `_LOG_PIN_S`, because the peer has yet to fetch the slots that
        follow the snapshot.
        """
        self._store.resume_garbage_collection(self._owner)


class SnapshotSender:
    """Streams snapshots of a replica's state.

    Args:
        name: Identifies this process. It must differ between nodes, and between starts of the same node.
        connect: Opens a connection to the committed state. The connection must be usable from any thread.
        room_bytes: Returns by how much the node's files can grow before it is low on disk space. May be negative.
        on_corruption: Called if the state turns out to be corrupt.
        frame_rows_max: Limit on the rows in a frame.
        check_state: Raises `StateCorrupt` if the database is corrupt. It is called in a worker thread if SQLite reports
            damage that may be only a failed read. Without it, every report of damage is believed.
    """

    def __init__(
        self,
        replica: Replica,
        *,
        name: str,
        connect: Callable[[], sqlite3.Connection],
        room_bytes: Callable[[], int],
        on_corruption: Callable[[StateCorrupt], None],
        post: Post,
        run_blocking: RunBlocking = asyncio.to_thread,
        frame_rows_max: int = FRAME_ROWS_MAX,
        check_state: Callable[[], None] | None = None,
    ) -> None:
        self._check_state = check_state
        self._replica = replica
        self._store: StoreMaintainer = replica.store
        self._name = name
        self._connect = connect
        self._room_bytes = room_bytes
        self._on_corruption = on_corruption
        self._post = post
        self._run_blocking = run_blocking
        self._frame_rows_max = frame_rows_max

    async def stream(self, request: pb.SnapshotRequest | None = None) -> AsyncGenerator[bytes, None]:
        """Yield the current state in chunks of at most 256 KiB. `request` comes from a peer, or is None for a backup.

        Raises:
            SnapshotTransferError: If the state is corrupt or cannot be read. Also if the receiver was so slow that this
                node has deleted rows or slots that the receiver still needs.
        """
        is_for_peer = request is not None
        await self._wait_until_ready()

        end = Slot(self._store.applied_end)
        retention = _Retention(self._replica, end, allowance_bytes=self._room_bytes() // 2, pins_log=is_for_peer)
        retention.renew()
        may_be_resumed = is_for_peer
        try:
            async with aclosing(self._read_frames(request)) as frames:
                async for frame in frames:
                    if is_for_peer and self._replica.status().first_slot > end:
                        # The peer would need the slots that follow this snapshot, but they have been truncated from the
                        # log. So end the transfer. The peer keeps the rows that it has received, and asks for the
                        # remaining rows of a newer snapshot.
                        raise SnapshotTransferError(f"the log no longer continues this snapshot at index {end}")
                    yield frame.header()
                    for start in range(0, len(frame.payload), _CHUNK_BYTES):
                        retention.renew()
                        yield frame.payload[start : start + _CHUNK_BYTES]
            may_be_resumed = False
        finally:
            if not may_be_resumed:
                retention.end_pause()

    async def _wait_until_ready(self) -> None:
        """Wait until a transfer may start.

        A transfer must wait while a slot is partly applied.

        A transfer pauses garbage collection, so it must also wait while so much garbage has piled up that the pressure
        is `Pressure.SAVE_ROOM` or higher. If collection is paused already, the transfer does not wait for this reason.
        """
        store = self._store
        while True:
            await between_iterations(self._post, lambda _now: None)  # only waits for the next iteration
            if self._replica.is_quarantined:
                raise SnapshotTransferError(_CORRUPT)
            if store.phase is Phase.IN_SLOT:
                continue
            if self._replica.quota.pressure() < Pressure.SAVE_ROOM or store.is_garbage_collection_paused:
                return
            await asyncio.sleep(_GC_POLL_S)

    @property
    def _history_version(self) -> str:
        """The store's history version, prefixed with this process's name.

        The version changes whenever history rows may have been deleted. A transfer cannot continue after that.
        """
        return "{}/{}.{}".format(self._name, *self._store.history_version)

    async def _read_frames(self, request: pb.SnapshotRequest | None) -> AsyncGenerator[Frame, None]:
        """Yield the frames of the snapshot, reading one frame ahead in a worker thread."""
        version = self._history_version
        first_row = 0
        if request is not None and request.history_version == version:
            first_row = request.first_row  # the peer resumes an earlier transfer

        try:
            self._replica.commit_state()
            reader = SnapshotReader(
                self._store,
                self._connect,
                history_version=version,
                first_row=first_row,
                frame_rows_max=self._frame_rows_max,
            )
            frame = reader.read()  # the first frame is the summary, which needs no disk access
            while frame.kind is not FrameKind.END:
                reading = asyncio.ensure_future(self._run_blocking(reader.read))
                try:
                    yield frame
                finally:
                    # The worker thread cannot be cancelled and has the database open, so wait for it.
                    await asyncio.wait([reading])
                    reading.exception()  # marks any exception as retrieved, in case the receiver is gone
                # Check the history version before calling `reading.result()`. If garbage collection has deleted rows
                # during the read, the result may be a false `StateCorrupt` error about the missing rows.
                self._check_still_valid(version)
                frame = reading.result()
            yield frame
        except StateCorrupt as error:
            if not await self._is_corrupt(error):
                raise SnapshotTransferError("this node's disk failed to read state.db; retry") from error
            self._on_corruption(error)
            raise SnapshotTransferError(_CORRUPT) from error
        except (StateUnusable, OSError) as error:
            raise SnapshotTransferError(str(error)) from error

    async def _is_corrupt(self, report: StateCorrupt) -> bool:
        """Return whether the damage in `report` is real, rather than a failed read."""
        if not report.may_be_read_error or self._check_state is None:
            return True
        try:
            await self._run_blocking(self._check_state)
        except (StateUnusable, ReadFailed) as error:
            return isinstance(error, StateCorrupt)
        return False

    def _check_still_valid(self, history_version: str) -> None:
        if self._replica.is_quarantined:
            raise SnapshotTransferError(_CORRUPT)
        if self._history_version != history_version:
            raise SnapshotTransferError(
                "the transfer was too slow, and this node had to delete compacted history; retry"
            )
