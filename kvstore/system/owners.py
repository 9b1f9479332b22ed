"""Ties a node's lifetime to the processes that use it.

Each *owner* of a directory holds a shared lock on a file in it. The kernel releases it however the owner ends, and a
forked child shares it. The node waits for the exclusive lock, and keeps that until it has exited, so a new owner either
arrives in time to keep the node, or waits until it can start another. The lock is not on the directory itself, because
any user who may list a directory can lock it.

An owner of an embedded node can also *dismiss* it, to start another in its place. It does so through the node's
configuration file, because a process id means nothing in another container.
"""

import fcntl
import os
import signal
import threading
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from kvstore.system.safe_paths import open_own

OWNERS_LOCK: Final = "owners.lock"
EMBEDDED_CONFIG: Final = "embedded.toml"
DISMISSED: Final = "# dismissed\n"
_POLL_INTERVAL_S: Final = 0.1


def hold_directory(path: Path, *, blocking: bool = True) -> int:
    """Become an owner until the returned descriptor is closed. Raise `BlockingIOError` instead of blocking if asked."""
    fd = open_own(path / OWNERS_LOCK, os.O_RDWR | os.O_CREAT)
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | (0 if blocking else fcntl.LOCK_NB))
    except BaseException:
        os.close(fd)
        raise
    return fd


def has_owners(path: Path) -> bool:
    """Return whether any process owns the directory."""
    with ExitStack() as stack:
        fd = open_own(path / OWNERS_LOCK, os.O_RDWR)
        stack.callback(os.close, fd)
        # There are owners if the exclusive lock is refused, but a shared lock is granted.
        for operation in (fcntl.LOCK_EX, fcntl.LOCK_SH):
            with suppress(BlockingIOError):
                fcntl.flock(fd, operation | fcntl.LOCK_NB)
                return operation == fcntl.LOCK_SH
    return False  # a node holds the exclusive lock, and is stopping


def remove_unused_lock(path: Path) -> None:
    """Delete the owners' lock file from a directory. Raise `OSError` if it is missing or in use."""
    with open(path / OWNERS_LOCK, "r+b", opener=open_own) as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.fstat(file.fileno()).st_nlink:  # otherwise the name may belong to a newer file
            (path / OWNERS_LOCK).unlink()


def terminate_without_owners(path: Path) -> None:
    """Send SIGTERM to this process once the directory has no owner."""
    fd = open_own(path / OWNERS_LOCK, os.O_RDWR | os.O_CREAT)

    def wait() -> None:
        fcntl.flock(fd, fcntl.LOCK_EX)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=wait, name="owners", daemon=True).start()


def terminate_when_dismissed(config: Path) -> None:
    """Send SIGTERM to this process once its configuration file ends with `DISMISSED`, or has been deleted."""

    def wait() -> None:
        with suppress(OSError), config.open("rb") as file:
            while os.fstat(file.fileno()).st_nlink and not config.read_bytes().endswith(DISMISSED.encode()):
                threading.Event().wait(_POLL_INTERVAL_S)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=wait, name="dismissal", daemon=True).start()
