"""Skips a test if the kernel lacks a feature, as those of some sandboxes do.

The probes use none of the product's code, so that a bug in it cannot turn a failure into a skip.
"""

import ctypes
import os
import socket
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

__tracebackhide__ = True  # so that a skip is reported at the test

_PR_GET_SECUREBITS = 27
_SEGMENTS_IN_OFFSET = 140  # of `tcpi_segs_in` in Linux's `struct tcp_info`
_PRINT_PEER_PID = """
import socket, struct
print(struct.unpack("iII", socket.socket(fileno=0).getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0])
"""


def require_segment_counts() -> None:
    """Skip the test unless `TCP_INFO` counts the segments of a connection."""
    if sys.platform != "linux" or not _counts_segments():
        pytest.skip("this kernel's TCP_INFO does not count segments")


def require_peer_credentials() -> None:
    """Skip the test unless `SO_PEERCRED` names the process at the other end of a Unix socket."""
    if sys.platform != "linux" or not _names_peer():
        pytest.skip("this kernel's SO_PEERCRED does not name the peer")


def require_secure_bits() -> None:
    """Skip the test unless a process can keep its capabilities when it changes its user. See capabilities(7)."""
    if sys.platform != "linux" or ctypes.CDLL(None).prctl(_PR_GET_SECUREBITS, 0, 0, 0, 0) < 0:
        pytest.skip("this kernel has no securebits")


def require_peak_memory_reset() -> None:
    """Skip the test unless a process can reset its peak of resident memory."""
    if not Path("/proc/self/clear_refs").exists():
        pytest.skip("this kernel has no /proc/self/clear_refs")


def require_read_counts() -> None:
    """Skip the test unless the kernel counts the bytes that a process reads, also from the page cache."""
    counts = Path("/proc/self/io")
    if not counts.exists() or "rchar:" not in counts.read_text():
        pytest.skip("this kernel has no rchar in /proc/self/io")


def _counts_segments() -> bool:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sock:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _SEGMENTS_IN_OFFSET + 4)
    return any(info[_SEGMENTS_IN_OFFSET:])  # the handshake counts


@cache
def _names_peer() -> bool:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        return int(subprocess.check_output([sys.executable, "-Sc", _PRINT_PEER_PID], stdin=theirs)) == os.getpid()
