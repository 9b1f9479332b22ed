"""Writes a file under a temporary name, NAME.RANDOM.part, so that it appears whole or not at all.

Each writer uses a different temporary name, so concurrent writers of one target never publish each other's bytes. A
writer holds a lock on its partial file. A partial file without a lock was therefore left behind by a killed process,
and can be deleted.
"""

import os
import re
import secrets
import sys
from contextlib import suppress
from pathlib import Path
from typing import Self


class PartialFile:
    """A temporary file, open for writing as `file`, that only its owner can read.

    Leaving the `with` block deletes the file, unless `publish` has renamed it to the target.
    """

    def __init__(self, target: Path) -> None:
        self._target = target
        while True:
            self._path = target.with_name(f"{target.name}.{secrets.token_hex(4)}.part")
            self.file = open(self._path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600))  # noqa: SIM115
            # Until the file is locked, another process can mistake it for an abandoned file and delete it. In that
            # case, start again with a new name.
            if _try_lock(self.file.fileno()) and self._path.exists():
                break
            self.file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        try:
            self.file.close()
        finally:
            with suppress(OSError):
                self._path.unlink()

    def publish(self) -> None:
        """Replace the target with the file, which the caller has flushed and synced."""
        # Windows cannot rename an open file, so close the file there. On other systems, keep it open: closing it would
        # release its lock, and another process could then delete it as abandoned before it is renamed.
        if sys.platform == "win32":
            self.file.close()
        self._path.replace(self._target)


def remove_abandoned(directory: Path, name_pattern: str) -> None:
    """Delete the partial files that nobody is writing, for the targets that match the regex `name_pattern`."""
    pattern = re.compile(rf"(?:{name_pattern})\.[0-9a-f]{{8}}\.part")
    with suppress(OSError):  # a directory can be writable without being readable
        for name in filter(pattern.fullmatch, os.listdir(directory)):
            with suppress(OSError):
                _remove_unless_in_use(directory / name)


def _try_lock(descriptor: int) -> bool:
    """Try to lock a file, and return False if another process holds the lock.

    Return True in all other cases, even if the file could not be locked because locking is unsupported.
    """
    if sys.platform != "win32":
        import fcntl  # noqa: PLC0415  # Windows lacks it

        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
    return True


def _remove_unless_in_use(path: Path) -> None:
    """Delete a partial file. Raise `OSError` instead if the file is in use, or if its lock cannot be tested."""
    if sys.platform == "win32":
        path.unlink()  # fails while the file is open
    else:
        import fcntl  # noqa: PLC0415  # Windows lacks it

        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK)) as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            path.unlink()
