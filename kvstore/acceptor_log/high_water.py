"""The high-water file: an independent record of where the node's Paxos log ends, used to detect lost writes.

The log is stored in SQLite, which silently discards the tail of its WAL after a flipped bit, and silently opens a
database whose WAL is missing. To detect such a loss, the node writes a *mark* to this file, which states where the log
ends. The mark is written after every sync of the log, and before the node sends any message that depends on that sync.
A database that ends before the mark has lost data. A database that ends after the mark is normal.

Each mark goes to the page cache immediately, where it survives SIGKILL. A background thread syncs the file within about
10 ms, so that several marks share one sync. Losing the latest marks in a power failure only makes the check less
strict.

The file has three blocks, each of which holds a checksummed mark. The writes are numbered, and the current mark is in
the intact block with the highest write number. Three blocks are needed because writes continue during a sync: one block
is durable and left alone, one is being synced, and one takes new writes. A torn write can therefore never damage the
durable block.
"""

import errno
import hashlib
import os
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from queue import Empty, SimpleQueue

from kvstore.acceptor_log.directory import sync_directory, translate_os_errors
from kvstore.acceptor_log.errors import LogIntegrityError, LogWriteFailed, UnknownFormat
from kvstore.acceptor_log.records import CHAIN_HASH_BYTES
from kvstore.acceptor_log.types import STORAGE_ID_BYTES
from kvstore.paxos.types import AcceptorId, Ballot, NodeId, Slot
from kvstore.system import platform
from kvstore.system.open_files import is_lost

BLOCKS = 3
BLOCK_BYTES = 4096
CLUSTER_ID_BYTES_MAX = 32

# How long the background thread waits before it syncs, so that later marks can share the sync. A mark should be durable
# within 10 ms, and this delay leaves 3 ms for acquiring the GIL and for the sync itself.
_SYNC_DELAY_S = 0.007

# A block holds a prefix, a body and a checksum of both.
_MAGIC = b"KVHIGHWM"
_VERSION = 1
_PREFIX = struct.Struct("<8sI")  # magic, version
# `_encode` lists the fields in order.
_BODY = struct.Struct(f"<QQ{STORAGE_ID_BYTES}sQB{CLUSTER_ID_BYTES_MAX}sQ{CHAIN_HASH_BYTES}sQQqQ")
_CHECKSUM_BYTES = 16
_MARK_BYTES = _PREFIX.size + _BODY.size + _CHECKSUM_BYTES
_ENCODED_PREFIX = _PREFIX.pack(_MAGIC, _VERSION)


@dataclass(slots=True, kw_only=True)
class HighWaterMark:
    """The identity and end of a log. `highest_slot` is the last recorded slot, or -1 in a new log."""

    node_id: NodeId
    storage_id: bytes  # identifies the log; changes if it is recreated
    incarnation: int  # how often the log has been opened
    cluster_id: bytes | None
    sequence: int  # number of the last record
    chain_hash: bytes  # hash over all records up to `sequence`
    promised: Ballot
    highest_slot: int
    first_slot: Slot


class HighWaterFile:
    """Writes marks to an existing file and syncs them on a background thread.

    Attributes:
        durable_sequence: The number of the log's last record, according to the last mark that was synced. After a power
            failure, the newer marks may be lost, and the next start verifies the log against the synced mark. A
            truncation of the log must therefore not delete any record after `durable_sequence`.
    """

    def __init__(self, path: Path, *, fdatasync: Callable[[int], None] = platform.fdatasync) -> None:
        self._path = path
        self._fdatasync = fdatasync
        self._fd = os.open(path, os.O_RDWR)
        self._identity = os.fstat(self._fd)

        blocks = _decode_blocks(path.read_bytes())
        writes = [(write_number, block) for block, (write_number, _) in blocks.items()]
        self._write_number, newest_block = max(writes, default=(0, 0))
        self._active_block = newest_block  # block that takes writes
        # The block that is known to be durable. Once `write_durably` has run, this is never the active block.
        self._durable_block = newest_block
        self._dirty = False  # whether a mark has been written since the last sync began
        self._last: HighWaterMark | None = None  # the mark that was written last
        self.durable_sequence = 0
        self._failure: OSError | None = None  # once this is set, every `write` fails

        self._lock = threading.Lock()
        self._wakeups: SimpleQueue[bool] = SimpleQueue()  # True asks the thread for a sync, and False stops it
        self._thread = threading.Thread(target=self._sync_forever, name="high-water-sync", daemon=True)

    @staticmethod
    def create(path: Path, mark: HighWaterMark) -> None:
        """Create the file atomically and durably, or raise `DirectoryUnusable`."""
        new = path.with_name(path.name + ".new")
        with translate_os_errors(new):
            fd = os.open(new, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
            try:
                for block in range(BLOCKS):
                    padded = _encode(mark, write_number=block + 1).ljust(BLOCK_BYTES, b"\0")
                    os.pwrite(fd, padded, block * BLOCK_BYTES)
                platform.fsync(fd)
            finally:
                os.close(fd)
            new.rename(path)
            sync_directory(path.parent)

    def write_durably(self, mark: HighWaterMark) -> None:
        """Write `mark` to every block, syncing each one before touching the next."""
        assert not self._thread.is_alive(), "the sync thread must not be running"
        try:
            # At least one block must hold a durable mark at all times. The loop below relies on `_durable_block` for
            # that, and overwrites it last. But the previous process may have written that block without syncing it, so
            # sync first.
            self._fdatasync(self._fd)
            for _ in range(BLOCKS):
                self._active_block = (self._durable_block + 1) % BLOCKS
                self._write_block(mark)
                self._fdatasync(self._fd)
                self._durable_block = self._active_block
        except OSError as error:
            raise self._record_failure(error) from error
        self._active_block = (self._durable_block + 1) % BLOCKS
        self._dirty = False
        self.durable_sequence = mark.sequence

    def start_sync_thread(self) -> None:
        """Start the sync thread. Call `write_durably` first."""
        self._thread.start()

    def write(self, mark: HighWaterMark) -> None:
        """Write `mark` to the page cache. Raise `LogWriteFailed` if this write or an earlier sync failed."""
        with self._lock:
            if self._failure is not None:
                raise self._record_failure(self._failure)
            try:
                self._write_block(mark)
            except OSError as error:
                raise self._record_failure(error) from error
            if not self._dirty:
                self._dirty = True
                self._wakeups.put(True)

    def sync(self) -> None:
        """Make the latest mark durable.

        Of the file's three blocks, one is being synced and one holds the previous durable mark. Marks that are written
        during the sync go to the remaining block.
        """
        with self._lock:
            if not self._dirty:
                return
            syncing_block = self._active_block
            last_mark = self._last
            self._active_block = _spare_block(syncing_block, self._durable_block)
            self._dirty = False
        self._fdatasync(self._fd)
        assert last_mark is not None, "dirty before the first write"
        with self._lock:
            self._durable_block = syncing_block
            self.durable_sequence = last_mark.sequence

    def is_lost(self) -> bool:
        """Return whether another program has deleted, replaced or overwritten the file."""
        if is_lost(self._path, self._identity):
            return True
        with self._lock:
            try:
                blocks = _decode_blocks(os.pread(self._fd, BLOCKS * BLOCK_BYTES, 0))
            except OSError:  # a failed read says nothing about the content
                return False
            newest = max(blocks.values(), key=lambda numbered_mark: numbered_mark[0], default=None)
            return newest != (self._write_number, self._last)

    def recreate(self) -> "HighWaterFile":
        """Durably write the latest mark to a new file at the same path, close this file, and return the new file."""
        assert self._last is not None, "no mark has been written"
        self.create(self._path, self._last)
        new = HighWaterFile(self._path, fdatasync=self._fdatasync)
        new.write_durably(self._last)
        new.start_sync_thread()
        self.abandon()
        return new

    def close(self) -> None:
        """Make the latest mark durable in all blocks, and close the file. After an earlier I/O error, only close it."""
        self._stop_thread()
        try:
            if self._last is not None and self._failure is None:
                self.write_durably(self._last)
        finally:
            os.close(self._fd)

    def abandon(self) -> None:
        """Close the file without syncing, as a process crash would."""
        self._stop_thread()
        os.close(self._fd)

    def _stop_thread(self) -> None:
        self._wakeups.put(False)
        if self._thread.is_alive():
            self._thread.join()

    def _write_block(self, mark: HighWaterMark) -> None:
        self._write_number += 1
        encoded = _encode(mark, write_number=self._write_number)
        written = os.pwrite(self._fd, encoded, self._active_block * BLOCK_BYTES)
        if written != len(encoded):
            raise OSError(errno.EIO, f"{written} of {len(encoded)} bytes of a mark were written")
        self._last = mark

    def _sync_forever(self) -> None:
        """Run the sync thread. Each sync is delayed briefly, so that it also covers the marks that follow."""
        while self._wakeups.get():
            with suppress(Empty):
                if not self._wakeups.get(timeout=_SYNC_DELAY_S):
                    return
            try:
                self.sync()
            except OSError as error:
                # Make the next `write` fail. Do not retry the sync, because a second fsync can report success although
                # the data was lost.
                self._failure = error
                return

    def _record_failure(self, error: OSError) -> LogWriteFailed:
        """Make all later calls of `write` fail, and return the exception for the caller to raise."""
        self._failure = error
        return LogWriteFailed(self._path, reason=error.strerror or str(error))


def read_mark(path: Path) -> HighWaterMark | None:
    """Return the latest intact mark, or None if the file does not exist.

    Raises:
        UnknownFormat: If the file has an unsupported version.
        LogIntegrityError: If no block is intact.
    """
    with translate_os_errors(path):
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            return None
    marks = _decode_blocks(content)
    if marks:
        _, latest = max(marks.values(), key=lambda numbered_mark: numbered_mark[0])  # by write number
        return latest
    if len(content) >= _PREFIX.size:
        magic, version = _PREFIX.unpack_from(content)
        if magic == _MAGIC and version != _VERSION:
            raise UnknownFormat(f"the high-water file {path}", found=version, supported=_VERSION)
    raise LogIntegrityError(f"no block of {path} is intact", in_mark="unreadable", in_database="not checked")


def _decode_blocks(content: bytes) -> dict[int, tuple[int, HighWaterMark]]:
    """Map the number of each intact block to its write number and mark."""
    intact = {}
    for block in range(BLOCKS):
        start = block * BLOCK_BYTES
        decoded = _decode(content[start : start + _MARK_BYTES])
        if decoded is not None:
            intact[block] = decoded
    return intact


def _spare_block(active: int, durable: int) -> int:
    """Return the number of the block that is neither `active` nor `durable`."""
    assert active != durable, f"block {active} is both the active and the durable block"
    return BLOCKS - active - durable  # The block numbers 0, 1 and 2 add up to 3.


def _encode(mark: HighWaterMark, *, write_number: int) -> bytes:
    cluster_id = mark.cluster_id or b""
    assert len(mark.storage_id) == STORAGE_ID_BYTES, f"a storage id of {len(mark.storage_id)} bytes"
    assert len(mark.chain_hash) == CHAIN_HASH_BYTES, f"a chain hash of {len(mark.chain_hash)} bytes"
    assert len(cluster_id) <= CLUSTER_ID_BYTES_MAX, f"a cluster id of {len(cluster_id)} bytes"
    content = _ENCODED_PREFIX + _BODY.pack(
        write_number,
        mark.node_id,
        mark.storage_id,
        mark.incarnation,
        len(cluster_id),
        cluster_id,
        mark.sequence,
        mark.chain_hash,
        mark.promised.round,
        mark.promised.acceptor_id,
        mark.highest_slot,
        mark.first_slot,
    )
    return content + hashlib.blake2b(content, digest_size=_CHECKSUM_BYTES).digest()


def _decode(data: bytes) -> tuple[int, HighWaterMark] | None:
    """Return a block's write number and mark, or None if the block is damaged or has another version."""
    content = data[:-_CHECKSUM_BYTES]
    checksum = data[-_CHECKSUM_BYTES:]
    if len(data) != _MARK_BYTES or not content.startswith(_ENCODED_PREFIX):
        return None
    if hashlib.blake2b(content, digest_size=_CHECKSUM_BYTES).digest() != checksum:
        return None

    write_number, node, storage_id, incarnation, length, cluster, *position = _BODY.unpack_from(content, _PREFIX.size)
    sequence, chain_hash, ballot_round, ballot_acceptor, highest, first = position
    mark = HighWaterMark(
        node_id=NodeId(node),
        storage_id=storage_id,
        incarnation=incarnation,
        cluster_id=cluster[:length] or None,
        sequence=sequence,
        chain_hash=chain_hash,
        promised=Ballot(ballot_round, AcceptorId(ballot_acceptor)),
        highest_slot=highest,
        first_slot=Slot(first),
    )
    return write_number, mark
