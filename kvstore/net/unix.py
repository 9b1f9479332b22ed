"""Helpers with which a `Listener` serves Unix sockets as well as TCP ports.

A Unix socket has a file, which a crashed server leaves behind. `bind` replaces such a stale file, and `close` deletes
the file on an orderly stop.
"""

import socket
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

SCHEME: Final = "unix://"


def bind(path: str) -> socket.socket:
    """Bind a socket to `path`. A stale socket file, on which no process listens, is replaced.

    Raises:
        OSError: If any other file exists at `path`.
    """
    if Path(path).is_socket():
        # A refused connection shows that the file is stale. `BlockingIOError` means a live server with a full backlog.
        with socket.socket(socket.AF_UNIX) as probe, suppress(BlockingIOError):
            probe.setblocking(False)
            try:
                probe.connect(path)
            except ConnectionRefusedError:
                Path(path).unlink()
    with ExitStack() as cleanup:
        sock = cleanup.enter_context(socket.socket(socket.AF_UNIX))
        sock.bind(path)
        cleanup.pop_all()
    return sock


def close(listening: socket.socket) -> None:
    """Close a listening socket of any family, and delete its file if it has one."""
    if listening.family == socket.AF_UNIX:
        with suppress(OSError):
            Path(listening.getsockname()).unlink()
    listening.close()


def host_and_port(address: object) -> tuple[str, int]:
    """Return the host and port of a socket address: ("local", 0) for a Unix socket, and ("unknown", 0) for None."""
    if isinstance(address, tuple):
        return address[0], address[1]
    if isinstance(address, str | bytes):
        return "local", 0
    return "unknown", 0
