"""Drops a process's packets, in a network namespace that only the benchmark uses. Needs Linux, root and `tc`."""

import ctypes
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import psutil

from benchmarks import BenchmarkError

_CLONE_NEWNET: Final = 0x40000000


@contextmanager
def private_loopback() -> Iterator[None]:
    """Give this thread, and the processes that it starts, a loopback interface of their own."""
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/proc/thread-self/ns/net").open() as original:
        if libc.unshare(_CLONE_NEWNET):
            raise BenchmarkError(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}; run as root")
        try:
            # Packets are dropped by redirecting them to `sink`, which is down.
            _run_batch("ip", ["link set lo up", "link add name sink type veth"])
            yield
        finally:
            libc.setns(original.fileno(), _CLONE_NEWNET)


@contextmanager
def packets_dropped(pid: int) -> Iterator[None]:
    """Within `private_loopback`, drop all packets to and from the TCP ports that a process has open now.

    They are dropped on arrival, so the sender's kernel gets no error, as with a distant host.
    """
    ports = {connection.laddr.port for connection in psutil.Process(pid).net_connections("tcp4") if connection.laddr}
    rule = "filter add dev lo ingress protocol ip u32 match ip {} {} 0xffff action mirred egress redirect dev sink"
    _run_batch("tc", ["qdisc add dev lo ingress", *(rule.format(end, p) for p in ports for end in ("sport", "dport"))])
    try:
        yield
    finally:
        _run_batch("tc", ["qdisc del dev lo ingress"])


def _run_batch(program: str, commands: list[str]) -> None:
    subprocess.run([program, "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)
