"""Tells a corrupt SQLite database from a disk that fails to read it.

If a read fails with EIO, SQLite reports `database disk image is malformed`, just as it does for a corrupt page. The
difference matters, because a corrupt database is set aside. A storage network that stalls for a moment would make every
node set aside an intact database at the same time.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, TypeVar

T = TypeVar("T")

# A disk that fails only now and then can fail a check, and then let the whole file be read. It is unlikely to do that
# several times in a row.
_ATTEMPTS: Final = 3
_READ_BYTES: Final = 16 << 10  # one page, so that a disk that fails some of SQLite's reads fails some of these too


class DamageReport(Exception):
    """The base class of the errors that can report a corrupt database.

    Attributes:
        may_be_read_error: Whether only SQLite has reported the damage, and a failed read has not been ruled out.
    """

    may_be_read_error = False


class ReadFailed(OSError):
    """The operating system could not read a file, which may be intact."""

    def __init__(self, path: Path, error: OSError) -> None:
        super().__init__(f"cannot read {path}: {error.strerror or error}")


def rule_out_read_errors(check: Callable[[], T], database: Path) -> T:
    """Return the result of `check`, which reads `database`. Repeat `check` if it reports damage that may not be real.

    Raises:
        ReadFailed: If `check` fails, and the database or its WAL cannot be read.
        DamageReport: If `check` keeps failing although the files can be read. `may_be_read_error` is then false.
    """
    attempts_left = _ATTEMPTS
    while True:
        try:
            return check()
        except DamageReport as error:
            if not error.may_be_read_error:
                raise
            check_readable(database)
            attempts_left -= 1
            if not attempts_left:
                error.may_be_read_error = False
                raise


def check_readable(database: Path) -> None:
    """Read the whole database and its WAL, as far as they exist, or raise `ReadFailed`."""
    for path in (database, Path(f"{database}-wal")):
        try:
            with suppress(FileNotFoundError), _descriptor_of(path) as fd:
                for offset in range(0, os.fstat(fd).st_size, _READ_BYTES):
                    os.pread(fd, _READ_BYTES, offset)
        except OSError as error:
            raise ReadFailed(path, error) from error


@contextmanager
def _descriptor_of(path: Path) -> Iterator[int]:
    """Yield a descriptor of a file. If this process has the file open already, borrow that descriptor.

    Closing any descriptor of a file releases all of the process's POSIX locks on it, including the locks of SQLite.
    """
    status = path.stat()
    for fd in sorted(map(int, os.listdir("/dev/fd"))):
        try:
            is_same_file = os.path.samestat(os.fstat(fd), status)
        except OSError:  # the descriptor has been closed since it was listed
            continue
        if is_same_file:
            yield fd
            return
    with path.open("rb") as file:
        yield file.fileno()
