"""Notices that another program has deleted, moved or replaced a file that this process has open.

Writes to such a file still succeed, but they are lost when the process exits.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path


class OpenFiles:
    """Remembers which file each of `paths` leads to now. A path that does not exist is ignored."""

    def __init__(self, paths: Iterable[Path]) -> None:
        self._identities: dict[Path, os.stat_result] = {}
        for path in paths:
            with suppress(FileNotFoundError):
                self._identities[path] = path.stat()

    def find_lost(self) -> list[Path]:
        """Return the paths that lead to another file, or to no file."""
        return [path for path, identity in self._identities.items() if is_lost(path, identity)]


def is_lost(path: Path, identity: os.stat_result) -> bool:
    """Return whether `path` has stopped leading to the file that `identity` describes."""
    try:
        return not os.path.samestat(os.stat(path), identity)
    except (FileNotFoundError, NotADirectoryError):
        return True
    except OSError:  # such as a failing disk, which says nothing about the file, and makes the writes fail anyway
        return False


def database_files(database: Path) -> tuple[Path, ...]:
    """Return the paths of an SQLite database, its WAL and the WAL's index."""
    return database, Path(f"{database}-wal"), Path(f"{database}-shm")


def keep_replacement(path: Path) -> None:
    """Rename the file that another program has put at `path`, if any, to `NAME.replacement-N`.

    The file may be somebody's only copy of other data, such as a backup, so it must not be overwritten.
    """
    names = (Path(f"{path}.replacement-{number}") for number in count(1))
    with suppress(FileNotFoundError):
        path.rename(next(name for name in names if not os.path.lexists(name)))
