"""Snapshot installation: how a node that has no state, or lags behind its peers' logs, catches up.

A peer *offers* a snapshot when its log no longer has the slots that this node needs. The snapshot arrives as a series
of frames (see `stream`). A worker thread stores each frame in a temporary database and adds its keys to a new index,
while the node keeps voting and serving.

Then a single rename, between two iterations of the node's loop, makes that file the state database. The node's pause
therefore does not depend on the snapshot's size, and a crash leaves either the old database or the new one. The rename
is the only step in which the loop waits for the disk. It is unlikely to hang, because the worker thread has just
completed a sync on the same disk.

Installing a snapshot discards the node's log, so the node prefers to catch up from a peer's log. It abandons a download
as soon as it applies a slot by other means.

If there is not enough disk space for both databases, the node reports that and waits. It never deletes its state to
free disk space: it could then not vote until the download ends, and one more failure would stop the cluster.
"""

import asyncio
import logging
import sqlite3
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from typing import Final, Protocol, TypeAlias

from kvproto import paxos_pb2 as pb

from kvstore.paxos.types import AcceptorId, node_id_of
from kvstore.peers.snapshot.send import Post, RunBlocking, between_iterations
from kvstore.peers.snapshot.stream import Frame, FrameDecoder, FrameKind, InvalidSnapshot, SnapshotWriter, Summary
from kvstore.peers.transport.snapshots import ChunkHandler, SnapshotTransferError
from kvstore.recovery.replica import load_configurations
from kvstore.replica.replica import Replica
from kvstore.state.database.schema import mark_as_installed_snapshot
from kvstore.state.errors import StateFull, StateUnusable, translate_error
from kvstore.state.mvcc.key_index import KeyIndex
from kvstore.state.store import Store
from kvstore.system.failpoints import failpoint

logger = logging.getLogger(__name__)

Fetch: TypeAlias = Callable[[AcceptorId, pb.SnapshotRequest, ChunkHandler], Awaitable[None]]
"""Passes a peer's snapshot to a handler, chunk by chunk. Raises `SnapshotTransferError`."""

MARGIN_BYTES: Final = 32 << 20
"""Disk space that a download leaves free for the acceptor log, SQLite's write-ahead log and the reserve file.

The reserve file holds preallocated space, which the node frees if the disk fills up.
"""

# The pause between two download attempts of a node that needs a snapshot in order to start.
_RETRY_S: Final = 0.2
# How long to wait after a peer has offered a snapshot, before downloading it. Meanwhile the replica asks the other
# peers for the missing slots. If one of their logs still has the slots, no snapshot is needed.
_OTHER_LOGS_WAIT_S: Final = 0.1
# The pause after a snapshot turned out to be invalid or could not be stored.
_DISCARDED_RETRY_S: Final = 2.0
# How often the progress of a download is logged.
_PROGRESS_INTERVAL_S: Final = 2.0
# An interrupted download is deleted if no peer offers a snapshot again within this time.
_PARTIAL_DOWNLOAD_KEPT_S: Final = 10.0
# How often a node that lacks the disk space for a snapshot checks its free space.
_ROOM_POLL_S: Final = 0.5
# How often a node that lacks the disk space requests the snapshot again, in case the snapshot has become smaller.
_SIZE_RECHECK_S: Final = 60.0


class SnapshotFiles(Protocol):
    """Where a node downloads a snapshot to."""

    def available_bytes(self) -> int:
        """Return the free disk space."""

    def create(self) -> sqlite3.Connection:
        """Create an empty database to download into, which any thread may use."""

    def discard(self) -> None:
        """Delete the download, if there is one."""

    def install(self, store: Store, index: KeyIndex) -> None:
        """Switch `store` to the download, atomically and durably."""


class _NotNeeded(Exception):
    """The snapshot would not help."""


class SnapshotFetcher:
    """Downloads snapshots from peers and installs them in `store`.

    Args:
        report: Called with a message when the node lacks the disk space for a snapshot, and with None when the problem
            is gone.
        on_installed: Called with the sender as soon as the store has switched to a snapshot.
    """

    def __init__(
        self,
        store: Store,
        files: SnapshotFiles,
        *,
        fetch: Fetch,
        report: Callable[[str | None], None],
        on_installed: Callable[[AcceptorId], None] = lambda _source: None,
        run_blocking: RunBlocking = asyncio.to_thread,
    ) -> None:
        self._store = store
        self._files = files
        self._fetch = fetch
        self._report = report
        self._on_installed = on_installed
        self._run_blocking = run_blocking
        # Completed with the next peer that offers a snapshot.
        self._offer: asyncio.Future[AcceptorId] | None = None
        self._is_serving = False  # False while the node is starting
        self._lacks_room = False
        # `_applied_end` is the store's `applied_end` at the start of the current attempt to fetch a snapshot.
        # `_min_applied_end` is the lowest `applied_end` that the snapshot must have to be of use to this node.
        self._applied_end = 0
        self._min_applied_end = 0
        # The current download. `_writing` is the operation that the worker thread is running, if any.
        self._writer: SnapshotWriter | None = None
        self._writing: asyncio.Future[None] | None = None
        self._summary: Summary | None = None
        self._received_bytes = 0
        self._next_progress_at = 0.0

    async def install_first(
        self,
        *,
        min_applied_end: int,
        peers: Callable[[], list[AcceptorId]],
        refresh_peers: Callable[[], Awaitable[None]],
    ) -> None:
        """Download and install a snapshot for a node that cannot start without one. Retry until that succeeds.

        Args:
            min_applied_end: The snapshot must cover at least the slots below this slot.
            peers: Returns the peers to download from.
            refresh_peers: Called after each failed attempt to find out whether the members have changed. The node
                cannot learn that from the log, because it receives no log entries yet.
        """
        try:
            for attempt in count():
                if sources := peers():
                    source = sources[attempt % len(sources)]
                    if (index := await self._download(source, min_applied_end)) is not None:
                        self._install(source, index)
                        return
                await refresh_peers()
                await asyncio.sleep(_RETRY_S)
        finally:
            self._discard()

    def offer(self, source: AcceptorId) -> None:
        """Tell `run` that `source` offers a snapshot, because its log lacks slots that this node needs.

        The offer is ignored if a download is already running.
        """
        if self._offer is not None and not self._offer.done():
            self._offer.set_result(source)

    async def run(self, replica: Replica, post: Post) -> None:
        """Install the snapshots that peers offer to a running replica, until cancelled."""
        self._is_serving = True
        try:
            while True:
                source = await self._next_offer()
                self._applied_end = self._store.applied_end
                await asyncio.sleep(_OTHER_LOGS_WAIT_S)
                if not (replica.has_unapplied_slots or self._has_log_resumed):
                    await self._catch_up(replica, post, source)
        finally:
            self._discard()

    async def _next_offer(self) -> AcceptorId:
        """Wait until a peer offers a snapshot, and return that peer. Delete any partial download if offers stop."""
        offer: asyncio.Future[AcceptorId] = asyncio.get_running_loop().create_future()
        self._offer = offer
        if self._writer is not None or self._lacks_room:
            await asyncio.wait([offer], timeout=_PARTIAL_DOWNLOAD_KEPT_S)
            if not offer.done():  # peers repeat their offers for as long as this node needs a snapshot
                self._discard()
                self._on_enough_room()
        return await offer

    async def _catch_up(self, replica: Replica, post: Post, source: AcceptorId) -> None:
        """Download a snapshot from `source`, and install it if the running replica still needs it."""
        index = await self._download(source, self._store.applied_end + 1)
        if index is None:
            return
        old_index = self._store.key_index

        def finish(now: float) -> None:
            if replica.is_quarantined or replica.has_unapplied_slots or self._has_log_resumed:
                logger.info("abandoning snapshot", extra={"reason": "this node is catching up from a log"})
            else:
                self._install(source, index)
                replica.on_snapshot_installed(load_configurations(self._store), now)

        await between_iterations(post, finish)
        self._discard()
        unused_index = old_index if self._store.key_index is index else index
        await self._run_blocking(unused_index.release)  # frees its memory without stalling the event loop

    def _install(self, source: AcceptorId, index: KeyIndex) -> None:
        self._files.install(self._store, index)
        self._on_installed(source)
        logger.info("installed snapshot", extra={"peer": node_id_of(source), "applied_index": self._store.applied_end})

    @property
    def _has_log_resumed(self) -> bool:
        """Whether the node has applied slots from the log since this attempt to fetch a snapshot began."""
        return self._store.applied_end != self._applied_end

    # Downloading

    async def _download(self, source: AcceptorId, min_applied_end: int) -> KeyIndex | None:
        """Download a snapshot and return its key index. On failure, log the reason and return None."""
        self._applied_end = self._store.applied_end
        self._min_applied_end = min_applied_end
        peer = node_id_of(source)
        logger.log(logging.DEBUG if self._lacks_room else logging.INFO, "fetching snapshot", extra={"peer": peer})
        try:
            return await self._transfer_and_resume(source)
        except SnapshotTransferError as error:
            logger.warning("snapshot transfer interrupted", extra={"peer": peer, "reason": error})
        except _NotNeeded as reason:
            logger.info("abandoning snapshot", extra={"peer": peer, "reason": reason})
            self._discard()
            self._on_enough_room()
        except (InvalidSnapshot, StateUnusable, OSError, sqlite3.Error) as error:
            self._discard()
            if isinstance(translate_error(error) if isinstance(error, sqlite3.Error) else error, StateFull):
                await self._wait_for_room()
            else:
                logger.warning("discarding snapshot", extra={"peer": peer, "reason": error})
                await asyncio.sleep(_DISCARDED_RETRY_S)
        return None

    async def _transfer_and_resume(self, source: AcceptorId) -> KeyIndex:
        """Transfer a snapshot. If an attempt is interrupted after it has stored new rows, resume the transfer.

        Only the peer that began a transfer can resume it, so this retries with the same `source`.
        """
        while True:
            first_row = self._next_row
            try:
                return await self._transfer(source)
            except SnapshotTransferError as error:
                if self._next_row <= first_row:
                    raise
                logger.info("resuming snapshot transfer", extra={"peer": node_id_of(source), "reason": error})

    @property
    def _next_row(self) -> int:
        return 0 if self._writer is None else self._writer.next_row

    async def _transfer(self, source: AcceptorId) -> KeyIndex:
        """Make one attempt to fetch and store the rest of the snapshot, and return its key index."""
        decoder = FrameDecoder()

        async def on_chunk(chunk: bytes) -> None:
            if self._has_log_resumed:
                raise _NotNeeded("this node is catching up from a log")
            for frame in decoder.feed(chunk):
                await self._finish_writing()
                self._start_writing(frame)

        version = "" if self._summary is None else self._summary.history_version
        try:
            await self._fetch(source, pb.SnapshotRequest(history_version=version, first_row=self._next_row), on_chunk)
        except SnapshotTransferError:
            if not decoder.has_ended:
                raise
        finally:
            await self._finish_writing()
        if self._writer is None or self._writer.index is None:
            raise SnapshotTransferError("the stream ended early")
        # Mark the database as a received snapshot. For the slots that the snapshot covers, this node's acceptor log may
        # hold values that were never chosen, so those slots must be truncated from the log. If the node crashes before
        # the truncation, the mark tells it at its next start to finish the truncation.
        await self._run_blocking(partial(mark_as_installed_snapshot, self._writer.connection))
        failpoint("snapshot.fetched")
        return self._writer.index

    def _start_writing(self, frame: Frame) -> None:
        """Hand a frame to the worker thread, without waiting for it to be stored."""
        if frame.kind is FrameKind.SUMMARY:
            self._begin(Summary.decode(frame.payload))
            return
        assert self._writer is not None, "a stream starts with its summary"
        if len(frame.payload) > self._room_bytes:
            raise StateFull("the disk has filled up during the download")
        self._received_bytes += len(frame.payload) if frame.kind is FrameKind.HISTORY else 0
        self._log_progress(is_complete=frame.kind is FrameKind.END)
        self._writing = asyncio.ensure_future(self._run_blocking(partial(self._writer.write, frame)))

    async def _finish_writing(self) -> None:
        """Wait for the worker thread to finish its operation, even if this task is cancelled."""
        if (writing := self._writing) is None:
            return
        try:
            await asyncio.shield(writing)
        except asyncio.CancelledError:
            await asyncio.wait([writing])  # the thread still uses the database
            raise
        finally:
            self._writing = None

    def _begin(self, summary: Summary) -> None:
        """Check that the announced snapshot is useful and fits on the disk, and start or resume its download."""
        if summary.applied_end < self._min_applied_end:
            raise _NotNeeded(f"it ends at index {summary.applied_end}, and this node needs {self._min_applied_end}")
        if not summary.first_row:
            self._discard()
        elif summary.first_row != self._next_row:
            raise InvalidSnapshot(f"it resumes at row {summary.first_row} instead of {self._next_row}")
        self._summary = summary
        if summary.size_bytes - self._received_bytes > self._room_bytes:
            raise StateFull("the snapshot does not fit")
        self._on_enough_room()
        if self._writer is None:
            self._writing = asyncio.ensure_future(self._run_blocking(self._create_writer))

    def _create_writer(self) -> None:
        self._writer = SnapshotWriter(self._files.create(), self._store.limits, in_background=self._is_serving)

    def _discard(self) -> None:
        self._writer = None
        self._received_bytes = 0
        self._files.discard()

    def _log_progress(self, *, is_complete: bool) -> None:
        assert self._summary is not None
        now = asyncio.get_running_loop().time()
        size_bytes = self._summary.size_bytes
        if is_complete or now >= self._next_progress_at:
            self._next_progress_at = now + _PROGRESS_INTERVAL_S
            percent = 100 if is_complete else min(100 * self._received_bytes // size_bytes, 99)
            logger.info("receiving snapshot", extra={"percent": percent, "size_bytes": size_bytes})

    # Lack of disk space

    @property
    def _room_bytes(self) -> int:
        return self._files.available_bytes() - MARGIN_BYTES

    async def _wait_for_room(self) -> None:
        """Report the lack of disk space, and wait for more space instead of repeating a download that would fail."""
        assert self._summary is not None
        room_bytes = self._room_bytes
        # Normally, wait until the free space is at least the snapshot's size. But a download can fail for lack of space
        # even though that much is free now. An immediate retry could fail in the same way, so in that case wait until
        # the free space has grown by the snapshot's size.
        needed_bytes = self._summary.size_bytes
        if room_bytes >= needed_bytes:
            needed_bytes += room_bytes
        reason = (
            f"no room for a snapshot of {self._summary.size_bytes} bytes: "
            f"free another {needed_bytes - room_bytes} bytes on the data volume, or enlarge it"
        )
        if not self._is_serving:
            reason += "; any *.damaged* files in this node's directory can be moved to another volume"
        elif needed_bytes <= room_bytes + self._store.size_bytes():
            reason += (
                "; or, if all other nodes are ready, stop this one, run kv-admin rebuild, "
                "and delete the file that it names, with any -wal file of that name"
            )
        if not self._lacks_room:
            logger.error("cannot fetch a snapshot", extra={"reason": reason})
        self._lacks_room = True
        self._report(reason)
        for _ in range(round(_SIZE_RECHECK_S / _ROOM_POLL_S)):
            await asyncio.sleep(_ROOM_POLL_S)
            if self._has_log_resumed:
                self._on_enough_room()
            if not self._lacks_room or self._room_bytes >= needed_bytes:
                return

    def _on_enough_room(self) -> None:
        """Withdraw the report that the node lacks disk space, if there was such a report."""
        if self._lacks_room:
            self._lacks_room = False
            self._report(None)
