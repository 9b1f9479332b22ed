"""The high-water file: a small witness of what is durable in the acceptor log (L11).

SQLite drops the tail of a WAL behind a flipped bit, and a database without its WAL, without an error. So after every
commit, and before anything that was gated on it leaves the node, the log's end is written here. A database that is
behind this file has lost something; one that is ahead of it is normal, since the file is written after the commit, and
synced later still.

The mark is *written* in ``append`` (SIGKILL loses nothing that the page cache has) and *synced* by a thread of its own
within 10 ms: losing the last marks with the power only makes the witness less strict. It waits for most of that time,
so that the commits of several rounds share a sync: each is one more flush for the disk that the next commit needs, and
a thread that wants the interpreter's lock.

**Slots.** Each mark has a checksum, and the file has three slots in blocks of their own, of which the intact one with
the highest generation counts. Two would alternate safely only if every write were synced before the next; here several
writes fall into one sync, and more come while it runs. So at any time one slot is known durable and left alone, one may
be under way to the disk, and one takes the writes: whatever the power cuts short, the durable one stays.
"""

import errno
import hashlib
import os
import struct
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from kvstore.paxos.types import Ballot, NodeId, Slot
from kvstore.storage.directory import sync_directory, translate_os_errors
from kvstore.storage.errors import LogIntegrityError, LogWriteFailed, UnknownFormat
from kvstore.storage.interface import STORAGE_ID_BYTES
from kvstore.storage.records import CHAIN_BYTES

__all__ = ["BLOCKS", "BLOCK_BYTES", "CLUSTER_ID_BYTES_MAX", "HighWaterFile", "HighWaterMark", "read_mark"]

BLOCKS = 3
BLOCK_BYTES = 4096
CLUSTER_ID_BYTES_MAX = 32

_SYNC_DELAY_S = 0.007  # leaves 3 of the 10 ms for the sync itself and a wait for the interpreter's lock
_MAGIC = b"KVHIGHWM"
_VERSION = 1
_PREFIX = struct.Struct("<8sI")  # magic, version
_BODY = struct.Struct(f"<QQ{STORAGE_ID_BYTES}sQB{CLUSTER_ID_BYTES_MAX}sQ{CHAIN_BYTES}sQQqQ")
_CHECKSUM_BYTES = 16
_MARK_BYTES = _PREFIX.size + _BODY.size + _CHECKSUM_BYTES
_PREFIX_BYTES = _PREFIX.pack(_MAGIC, _VERSION)


@dataclass(frozen=True, slots=True, kw_only=True)
class HighWaterMark:
    """The end of a log, and whose log it is. ``highest_accepted`` is -1 while no slot has a record."""

    node_id: NodeId
    storage_id: bytes
    incarnation: int
    cluster_id: bytes | None
    sequence: int
    chain: bytes
    promised: Ballot
    highest_accepted: int
    first_slot: Slot


class HighWaterFile:
    """Writes marks. One thread writes, another syncs; ``start`` begins it."""

    def __init__(self, path: Path, *, fdatasync: Callable[[int], None] = os.fdatasync) -> None:
        self._path = path
        self._fdatasync = fdatasync
        self._fd = os.open(path, os.O_RDWR)
        newest = max(((g, block) for block, (g, _) in _decode_blocks(path.read_bytes()).items()), default=(0, 0))
        self._generation = newest[0]
        self._active = newest[1]
        """The slot that takes the writes."""
        self._synced = newest[1]
        """The slot whose content is known to be durable. Only ``settle`` ever finds the two equal."""
        self._dirty = False
        self._last: HighWaterMark | None = None
        self.durable_sequence = 0
        """What is cut from the log must lie below: whatever mark the power leaves, the log reaches back to it."""
        self._failure: OSError | None = None
        self._changed = threading.Condition()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._sync_forever, name="high-water-sync", daemon=True)

    @staticmethod
    def create(path: Path, mark: HighWaterMark) -> None:
        """The file appears whole and durable, or not at all. Raises DirectoryUnusable."""
        new = path.with_name(path.name + ".new")
        with translate_os_errors(new):
            fd = os.open(new, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
            try:
                for block in range(BLOCKS):
                    os.pwrite(fd, _encode(mark, generation=block + 1).ljust(BLOCK_BYTES, b"\0"), block * BLOCK_BYTES)
                os.fsync(fd)
            finally:
                os.close(fd)
            new.rename(path)
            sync_directory(path.parent)

    def write_durably(self, mark: HighWaterMark) -> None:
        """Writes ``mark`` to all slots, one after the other, each durable before the next is touched."""
        assert not self._thread.is_alive(), "settle shares the file with nobody"
        try:
            self._fdatasync(self._fd)  # what an earlier process wrote last may not be durable yet
            for _ in range(BLOCKS):
                self._active = (self._synced + 1) % BLOCKS
                self._write_block(mark)
                self._fdatasync(self._fd)
                self._synced = self._active
        except OSError as error:
            raise self._record_failure(error) from error
        self._active = (self._synced + 1) % BLOCKS
        self._dirty = False
        self.durable_sequence = mark.sequence

    def start(self) -> None:
        self._thread.start()

    def write(self, mark: HighWaterMark) -> None:
        """Returns when ``mark`` is in the page cache. Raises LogWriteFailed, also for a sync that failed since."""
        with self._changed:
            if self._failure is not None:
                raise self._record_failure(self._failure)
            try:
                self._write_block(mark)
            except OSError as error:
                raise self._record_failure(error) from error
            if not self._dirty:
                self._dirty = True
                self._changed.notify()

    def sync(self) -> None:
        """Makes durable what was written. Writes that come meanwhile go to a slot of their own."""
        with self._changed:
            if not self._dirty:
                return
            target, last = self._active, self._last
            self._active = _spare_block(target, self._synced)
            self._dirty = False
        self._fdatasync(self._fd)
        assert last is not None, "nothing is dirty before the first write"
        with self._changed:
            self._synced = target
            self.durable_sequence = last.sequence

    def close(self) -> None:
        """Ends the thread; what was written is durable, in all slots, unless a sync has failed before."""
        self._stop_thread()
        try:
            if self._last is not None and self._failure is None:
                self.write_durably(self._last)
        finally:
            os.close(self._fd)

    def abandon(self) -> None:
        """Ends the thread and syncs nothing more: what a crash of the process leaves."""
        self._stop_thread()
        os.close(self._fd)

    def _stop_thread(self) -> None:
        self._closing.set()
        with self._changed:
            self._changed.notify()
        if self._thread.is_alive():
            self._thread.join()

    def _write_block(self, mark: HighWaterMark) -> None:
        self._generation += 1
        encoded = _encode(mark, generation=self._generation)
        written = os.pwrite(self._fd, encoded, self._active * BLOCK_BYTES)
        if written != len(encoded):
            raise OSError(errno.EIO, f"{written} of {len(encoded)} bytes of a mark were written")
        self._last = mark

    def _sync_forever(self) -> None:
        while True:
            with self._changed:
                while not self._dirty and not self._closing.is_set():
                    self._changed.wait()
            if self._closing.wait(_SYNC_DELAY_S):
                return
            try:
                self.sync()
            except OSError as error:
                self._failure = error  # the next append ends the process; a second fsync might claim success
                return

    def _record_failure(self, error: OSError) -> LogWriteFailed:
        self._failure = error
        return LogWriteFailed(self._path, reason=error.strerror or str(error))


def read_mark(path: Path) -> HighWaterMark | None:
    """The newest intact mark, None where there is no file. Raises UnknownFormat, or Amnesia where none is intact."""
    with translate_os_errors(path):
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            return None
    marks = _decode_blocks(content)
    if marks:
        return max(marks.values(), key=lambda found: found[0])[1]
    if len(content) >= _PREFIX.size:
        magic, version = _PREFIX.unpack_from(content)
        if magic == _MAGIC and version != _VERSION:
            raise UnknownFormat(f"the high-water file {path}", found=version, supported=_VERSION)
    raise LogIntegrityError(
        f"no slot of {path} is intact", in_file="nothing readable", in_database="what nobody can vouch for"
    )


def _decode_blocks(content: bytes) -> dict[int, tuple[int, HighWaterMark]]:
    """The intact slots with generation and mark."""
    blocks = ((block, content[block * BLOCK_BYTES :][:_MARK_BYTES]) for block in range(BLOCKS))
    return {block: decoded for block, data in blocks if (decoded := _decode(data)) is not None}


def _spare_block(one: int, other: int) -> int:
    """The slot that is neither."""
    assert one != other, f"slot {one} takes the writes and is the durable one"
    return BLOCKS - one - other


def _encode(mark: HighWaterMark, *, generation: int) -> bytes:
    cluster_id = mark.cluster_id or b""
    assert len(mark.storage_id) == STORAGE_ID_BYTES, f"a birth id of {len(mark.storage_id)} bytes"
    assert len(mark.chain) == CHAIN_BYTES, f"a chain hash of {len(mark.chain)} bytes"
    assert len(cluster_id) <= CLUSTER_ID_BYTES_MAX, f"a cluster id of {len(cluster_id)} bytes"
    content = _PREFIX_BYTES + _BODY.pack(
        generation,
        mark.node_id,
        mark.storage_id,
        mark.incarnation,
        len(cluster_id),
        cluster_id,
        mark.sequence,
        mark.chain,
        mark.promised.round,
        mark.promised.node_id,
        mark.highest_accepted,
        mark.first_slot,
    )
    return content + hashlib.blake2b(content, digest_size=_CHECKSUM_BYTES).digest()


def _decode(data: bytes) -> tuple[int, HighWaterMark] | None:
    """Generation and mark, None where the block is not an intact mark of this version."""
    content, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
    if len(data) != _MARK_BYTES or not content.startswith(_PREFIX_BYTES):
        return None
    if hashlib.blake2b(content, digest_size=_CHECKSUM_BYTES).digest() != checksum:
        return None
    (
        generation,
        node,
        storage_id,
        incarnation,
        length,
        cluster,
        sequence,
        chain,
        ballot_round,
        ballot_node,
        highest,
        first,
    ) = _BODY.unpack_from(content, _PREFIX.size)
    mark = HighWaterMark(
        node_id=NodeId(node),
        storage_id=storage_id,
        incarnation=incarnation,
        cluster_id=cluster[:length] or None,
        sequence=sequence,
        chain=chain,
        promised=Ballot(ballot_round, NodeId(ballot_node)),
        highest_accepted=highest,
        first_slot=Slot(first),
    )
    return generation, mark
