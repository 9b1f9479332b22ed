"""System calls that differ between Linux and macOS.

Linux is the tested platform. The macOS branches follow Apple's manual pages and headers, and have been run only on
Linux with the Linux-only calls removed (tests/system/test_platform.py).
"""

import fcntl
import os
import resource
import socket
import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Final

# Two TCP options from macOS's <netinet/tcp.h>, for which Python has no names. Both take seconds.
_MACOS_PERSIST_TIMEOUT: Final = 0x40
_MACOS_TCP_RXT_CONNDROPTIME: Final = 0x80
_MACOS_OPEN_MAX: Final = 10_240
_MACOS_PEERCRED: Final = (0, 1, 76)  # SOL_LOCAL, LOCAL_PEERCRED and the size of `struct xucred`
# The value is given here because the Python from conda-forge lacks `socket.TCP_NOTSENT_LOWAT`.
_TCP_NOTSENT_LOWAT: Final = 0x201 if sys.platform == "darwin" else 25

# The clock that keeps counting while the machine is suspended is CLOCK_BOOTTIME on Linux and CLOCK_MONOTONIC on macOS.
_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def fsync(fd: int) -> None:
    """Make a file or directory survive a power loss.

    On macOS, fsync(2) leaves the data in the drive's volatile cache, and only `F_FULLFSYNC` flushes it.

    Raises:
        OSError: If the flush fails or the file system does not support it. There is no fallback to a weaker flush.
    """
    if hasattr(fcntl, "F_FULLFSYNC"):
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    else:
        os.fsync(fd)


def fdatasync(fd: int) -> None:
    """Flush like `fsync`, but skip timestamps where the system can."""
    if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
        os.fdatasync(fd)
    else:
        fsync(fd)


def enable_full_fsync(connection: sqlite3.Connection) -> None:
    """Make SQLite use `F_FULLFSYNC` for commits and checkpoints. This has no effect on Linux."""
    connection.execute("PRAGMA fullfsync = ON")
    connection.execute("PRAGMA checkpoint_fullfsync = ON")


def allocate(fd: int, size_bytes: int) -> None:
    """Reserve disk space by extending a file with zeros to at least `size_bytes`.

    Existing contents are kept. The file must have no other writer during the call.

    Raises:
        OSError: If the disk is full.
    """
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size_bytes)
        return
    offset = os.fstat(fd).st_size
    while offset < size_bytes:
        zeros = bytes(min(size_bytes - offset, 1 << 20))
        offset += os.pwrite(fd, zeros, offset)


monotonic_clock: Callable[[], float] = partial(time.clock_gettime, _CLOCK)
"""Return monotonic seconds, including any that the machine spent suspended.

`time.monotonic` stops during suspend, so leases and timeouts would outlast their duration.
"""


def suspended_s() -> float:
    """Return how long the machine has been suspended since it booted. On systems other than Linux, this is about 0.

    The result is never too high: `monotonic_clock` is read first, so a pause between the two readings lowers it.
    """
    return monotonic_clock() - time.clock_gettime(time.CLOCK_MONOTONIC)


def boot_id() -> int:
    """Return a 64-bit id of the machine's current boot, or 0 on systems other than Linux.

    Readings of `monotonic_clock` can be compared only if they come from the same boot.
    """
    with suppress(OSError, ValueError):
        uuid = Path("/proc/sys/kernel/random/boot_id").read_text()
        return int(uuid.replace("-", "")[:16], 16)
    return 0


def notify_systemd_ready(address: str) -> None:
    """Tell systemd that start-up has finished. See sd_notify(3).

    `address` is the value of `$NOTIFY_SOCKET`. The call blocks while that socket's buffer is full.

    Raises:
        OSError: If nothing listens there.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        # A leading "@" denotes an abstract socket, whose real name starts with a NUL byte.
        name = "\0" + address[1:] if address.startswith("@") else address
        sock.sendto(b"READY=1", name)


def peer_user_id(sock: socket.socket) -> int:
    """Return the user id of the process at the other end of a connected Unix socket."""
    # Linux returns a 12-byte `struct ucred`: pid, uid and gid.
    option = (socket.SOL_SOCKET, socket.SO_PEERCRED, 12) if hasattr(socket, "SO_PEERCRED") else _MACOS_PEERCRED
    credentials = sock.getsockopt(*option)
    return int.from_bytes(credentials[4:8], sys.byteorder)  # the second field on both systems


def peer_process_id(sock: socket.socket) -> int:
    """Return the id of the process that listens at the other end of a Unix socket, or 0 if it is unavailable."""
    if not hasattr(socket, "SO_PEERCRED"):
        return 0
    credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    return int.from_bytes(credentials[:4], sys.byteorder)


@cache
def identifies_peer_processes() -> bool:
    """Return whether `peer_process_id` can be trusted.

    gVisor answers with the process that asks, whichever process is at the other end. So ask about a socket that has no
    other end, for which Linux answers 0.
    """
    if sys.platform != "linux":
        return False
    with socket.socket(socket.AF_UNIX) as sock, suppress(OSError):
        return peer_process_id(sock) == 0
    return False


def raise_open_file_limit() -> int:
    """Raise the limit on open files as far as the system allows, and return it."""
    reported_soft, reported_hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft_limit = 1 << 20 if reported_soft == resource.RLIM_INFINITY else reported_soft
    hard_limit = 1 << 20 if reported_hard == resource.RLIM_INFINITY else reported_hard
    # macOS reports an unlimited hard limit, but refuses a large soft limit. `_MACOS_OPEN_MAX` is the fallback there.
    for limit in (hard_limit, _MACOS_OPEN_MAX):
        if soft_limit < limit <= hard_limit:
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, reported_hard))
                return limit
    return soft_limit


def limit_unsent_bytes(sock: socket.socket, size_bytes: int) -> None:
    """Limit the unsent data that the kernel queues for a socket. Data that is already in flight does not count."""
    with suppress(OSError):  # a Unix socket, or a connection that has already been reset
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size_bytes)


def set_tcp_timeout(sock: socket.socket, timeout_s: int) -> None:
    """Make the kernel drop a connection whose other end is unreachable, or stops reading, for `timeout_s` seconds."""
    idle_option = getattr(socket, "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE")
    options = {idle_option: max(1, timeout_s // 2), socket.TCP_KEEPINTVL: max(1, timeout_s // 6), socket.TCP_KEEPCNT: 3}
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        options[socket.TCP_USER_TIMEOUT] = timeout_s * 1000
    else:
        options[_MACOS_TCP_RXT_CONNDROPTIME] = timeout_s
        options[_MACOS_PERSIST_TIMEOUT] = timeout_s
    with suppress(OSError):  # macOS rejects options on a connection that has already been reset
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in options.items():
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
