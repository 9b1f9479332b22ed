"""A hash table in shared memory, in which an embedded node publishes the id of each key's newest row.

The node writes the table with `RowTableWriter`. Its *users*, the processes that have opened the embedded store, read it
with `RowTableReader`. `kvstore.embedded.local_reads` explains how they answer gets with it, and why that is
linearizable.

The table consists of a header and *cells*, all of them 64-bit words. An empty cell is 0. A used cell is:

    | tag: the top 16 bits of the key's hash | row id: 48 bits |

A lookup uses linear probing, and stops at the first cell that is empty or has the key's tag. Cells are never freed, so
a key keeps its cell. Keys with equal tags may share a cell, which then holds the id of the newest of their rows. A
cell's value therefore only grows.

The table is *published* while the node holds a write lock on it. The kernel releases the lock if the node dies.

The memory is a memfd (an anonymous file in memory) that is sealed against shrinking, and users open it through `/proc`.
Unlike a file in the data directory, a memfd cannot be damaged, truncated, left behind or put on a full disk, so
accessing the mapped table never raises SIGBUS. The table exists only on 64-bit Linux.
"""

import ctypes
import fcntl
import mmap
import os
import secrets
import struct
import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

from xxhash import xxh3_64_intdigest

from kvstore.system.platform import monotonic_clock
from kvstore.system.release import RELEASE

# The index of each word of the header, and of the first cell.
_SEED, _CELL_COUNT, _TXN_OPERATIONS_MAX, _CHECKPOINTED_END, _VALID_UNTIL_MS, _FIRST_CELL = range(6)
_WORD_BYTES: Final = 8
ROW_MASK: Final = (1 << 48) - 1
_TAG_MASK: Final = 0xFFFF << 48
_CAPACITY_MIN: Final = 1 << 15
_HAS_ATOMIC_WORDS: Final = struct.calcsize("P") == _WORD_BYTES  # a 32-bit process could read a half-updated cell

# These constants are spelled out because a Python that was built for an old C library lacks them. Such a Python also
# lacks `os.memfd_create`.
_CLOSE_ON_EXEC_AND_ALLOW_SEALING: Final = 3
_F_ADD_SEALS: Final = 1033
_F_SEAL_SHRINK: Final = 2

# Readers test the node's lock with `F_GETLK`. They pass `_ANY_READ_LOCK`, and the result starts with `_WRITE_LOCK_TYPE`
# if the node holds its lock. Linux's `struct flock` starts with the lock's type, and zeros in its other fields mean the
# whole file. `os.lockf` is not used because it reports a held lock by raising an exception, which takes longer than all
# the rest of a read.
_ANY_READ_LOCK: Final = struct.pack("h30x", fcntl.F_RDLCK)
_WRITE_LOCK_TYPE: Final = struct.pack("h", fcntl.F_WRLCK)


def table_name(directory: os.stat_result) -> str:
    """Return the name of a store's table. The name includes the release, as formats may differ between releases."""
    return f"kvstore-rows-{RELEASE}-{directory.st_dev}-{directory.st_ino}"


def _find_cell(words: memoryview, key: bytes) -> tuple[int, int, int]:
    """Return the index of a key's cell, the cell's value and the key's tag."""
    digest = xxh3_64_intdigest(key, words[_SEED])
    index = _FIRST_CELL + digest % words[_CELL_COUNT]
    tag = digest & _TAG_MASK
    cell = words[index]
    while cell and cell & _TAG_MASK != tag:
        index += 1
        cell = words[index]
    return index, cell, tag


class RowTableWriter:
    """The node's side of a table that holds at least `capacity` keys. Raises `OSError` if it cannot be created.

    Attributes:
        is_withdrawn: Whether users can no longer read through this table. A withdrawal is permanent, and all methods do
            nothing afterwards.
    """

    def __init__(self, name: str, *, capacity: int, txn_operations_max: int) -> None:
        self._free_cells = max(capacity, _CAPACITY_MIN)
        cell_count = 2 * self._free_cells
        # A lookup probes forward, and does not wrap around to the first cell. So add overflow cells after the last cell
        # that a hash can select. They cost little, because a page takes no memory until it is accessed.
        size_bytes = (_FIRST_CELL + cell_count + self._free_cells) * _WORD_BYTES
        with ExitStack() as resources:
            self._fd = _create_memfd(name)
            resources.callback(os.close, self._fd)
            os.ftruncate(self._fd, size_bytes)
            fcntl.fcntl(self._fd, _F_ADD_SEALS, _F_SEAL_SHRINK)
            memory = resources.enter_context(mmap.mmap(self._fd, size_bytes))
            self._words = resources.enter_context(memoryview(memory).cast("Q"))
            self._resources = resources.pop_all()

        self._words[_SEED] = secrets.randbits(64)  # so that nobody can choose keys that make searches long
        self._words[_CELL_COUNT] = cell_count
        self._words[_TXN_OPERATIONS_MAX] = min(txn_operations_max, ROW_MASK)
        self.is_withdrawn = False

    def add_row(self, key: bytes, row: int) -> None:
        """Record `row` for `key`, unless the key's cell has a newer row.

        If the table is full, record nothing and withdraw the table, so that clients send their reads to the node.
        """
        if not self._free_cells:
            self.withdraw()
            return
        index, cell, tag = _find_cell(self._words, key)
        if not cell:
            self._free_cells -= 1
        new_cell = tag | row
        if new_cell > cell:
            self._words[index] = new_cell

    def publish(self, *, valid_until: float, checkpointed_end: int) -> None:
        """Let the store's clients read through the table. All keys must have been added to it.

        Args:
            valid_until: The time on `monotonic_clock` at which clients stop using the table, unless it is published
                again before then.
            checkpointed_end: The rows below this id are in the main file of `state.db`.
        """
        if not self.is_withdrawn:
            self._words[_CHECKPOINTED_END] = checkpointed_end
            self._words[_VALID_UNTIL_MS] = int(valid_until * 1000)
            fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def withdraw(self) -> None:
        """End local reads through this table, so that clients send their reads to the node instead."""
        if not self.is_withdrawn:
            self.is_withdrawn = True
            self._free_cells = 0
            self._words[_VALID_UNTIL_MS] = 0
            self._resources.close()  # closing the file descriptor releases the lock


def _create_memfd(name: str) -> int:
    if not _HAS_ATOMIC_WORDS:
        raise OSError("this Python is not a 64-bit program")
    create = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)
    if create is None:
        raise OSError("this system has no memfd_create")
    fd: int = create(name.encode(), _CLOSE_ON_EXEC_AND_ALLOW_SEALING)
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd


class RowTableReader:
    """Reads the table that a node has published, from the process of an application.

    The reader takes ownership of `fd`. The constructor raises `OSError` if the table is not published.

    Attributes:
        words: The table as an array of 64-bit words. To read a key's cell, use the index that `find_cell` returns.
        resources: The file descriptor and the memory mapping, which are closed when this object is garbage-collected.
            If the application has already closed the table's descriptor, nothing is closed, because the descriptor
            numbers may now belong to other files.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.resources = ExitStack()
        self.resources.callback(os.close, fd)
        # The application may close this descriptor, and the kernel may reuse its number, even for another
        # descriptor of the same table. The finalizer must not close that other descriptor. So mark this descriptor by
        # seeking to a random offset, which the finalizer checks. Nothing else uses the offset.
        offset = os.lseek(fd, secrets.randbits(60), os.SEEK_SET)
        weakref.finalize(self, _close_if_own, self.resources, fd, offset).atexit = False
        if not self.is_published():
            raise OSError("the table is not published")
        memory = self.resources.enter_context(mmap.mmap(fd, 0, access=mmap.ACCESS_READ))
        self.words = self.resources.enter_context(memoryview(memory).cast("Q"))
        self.txn_operations_max = self.words[_TXN_OPERATIONS_MAX]

    @property
    def checkpointed_end(self) -> int:
        """The row id below which the node reports all rows as checkpointed into the main file of `state.db`.

        Reading such a row from that file can still fail, so the caller must be ready to ask the node instead.
        """
        return self.words[_CHECKPOINTED_END]

    def find_cell(self, key: bytes) -> tuple[int, int]:
        """Return the index and the value of a key's cell."""
        index, cell, _ = _find_cell(self.words, key)
        return index, cell

    def is_published(self) -> bool:
        """Return whether the node is alive, has published the table and has not withdrawn it. This takes no lock."""
        try:
            return fcntl.fcntl(self._fd, fcntl.F_GETLK, _ANY_READ_LOCK).startswith(_WRITE_LOCK_TYPE)
        except OSError:  # the program has closed the descriptor
            return False

    def is_valid(self) -> bool:
        """Return whether the table is published, and has not expired. A working node keeps extending the expiry."""
        return self.is_published() and monotonic_clock() * 1000 < self.words[_VALID_UNTIL_MS]


# If the application has closed a reader's file descriptor, the reader's resources are put in this list. That keeps
# their destructors from running and closing descriptor numbers that may now belong to other files.
_abandoned: Final[list[ExitStack]] = []


def _close_if_own(resources: ExitStack, fd: int, offset: int) -> None:
    """Close `resources` if `fd` still has the offset with which `RowTableReader` marked it."""
    with suppress(OSError):
        if os.lseek(fd, 0, os.SEEK_CUR) == offset:
            resources.close()
            return
    _abandoned.append(resources)


def open_table(pid: int, name: str, *, confirm: Callable[[], bool] = lambda: True) -> RowTableReader | None:
    """Open the table `name` that process `pid` has published.

    Return None if the process has no such table, if the table belongs to another user, or if `/proc` does not show it.

    Args:
        confirm: Returns whether `pid` is still the node's process. This check is needed because any process can give a
            memfd the name of a table. It is called only after a table has been found, and before the table is opened.
    """
    if not _HAS_ATOMIC_WORDS:
        return None
    descriptors = f"/proc/{pid}/fd"
    with suppress(OSError):
        for number in os.listdir(descriptors):
            with suppress(FileNotFoundError):  # the descriptor was closed after the listing
                link = f"{descriptors}/{number}"
                if _is_table(link, name):
                    return _open_if_table(link, name) if confirm() else None
    return None


def _open_if_table(link: str, name: str) -> RowTableReader | None:
    """Open the `/proc` link if it still leads to the table `name` and this user owns the table, or return None."""
    # The node may have reused the descriptor number, so the link may now lead to another file, such as `state.db`. If
    # this process opened and closed that file in the ordinary way, it would lose all its POSIX locks on the file.
    # Closing an O_PATH descriptor releases no locks, so identify the file with O_PATH first.
    handle = os.open(link, os.O_PATH)
    try:
        own_link = f"/proc/self/fd/{handle}"
        is_own_table = _is_table(own_link, name) and os.fstat(handle).st_uid == os.geteuid()
        return RowTableReader(os.open(own_link, os.O_RDONLY)) if is_own_table else None
    finally:
        os.close(handle)


def _is_table(link: str, name: str) -> bool:
    return os.readlink(link) == f"/memfd:{name} (deleted)"
