"""Processes that outlive whoever started them.

A node of a local cluster may be started from one terminal and killed from another, so a process is known by its number
*and* the moment of its birth: numbers are used again. Nobody here is a parent in earnest: a process is spawned in a
session of its own (Ctrl-C in a terminal reaches only who runs there), it is reaped by whoever happens to be its parent,
and a zombie counts as dead, because its parent may be somebody else who has not looked yet. Not one that still has
threads, though: they are on their way out, and until the last has gone the process keeps its files, locks and ports.
"""

import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

__all__ = ["Process", "is_alive", "is_paused", "look_at", "reap", "send", "spawn", "wait_until"]

_POLL_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class Process:
    """A process identity that can be saved to a file. ``birth`` distinguishes processes that reuse a pid."""

    pid: int
    birth: str


def spawn(command: Sequence[str], *, log: Path, environment: Mapping[str, str]) -> Process:
    """Start ``command`` in a session of its own, with no input and its output appended to ``log``."""
    # posix_spawn and not subprocess.Popen: no object that insists on waiting for its child, no fork of a process that
    # may run threads. Files that Python opens are not inherited.
    pid = os.posix_spawnp(
        command[0],
        list(command),
        dict(environment),
        file_actions=[
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(log), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ],
        setsid=True,
        setsigmask=[],
        setsigdef=[signal.SIGINT, signal.SIGTERM],
    )
    process = look_at(pid)
    assert process is not None, f"process {pid} is our child and was not reaped: it exists"
    return process


def look_at(pid: int) -> Process | None:
    """Return the identity of the process that currently has this pid, or None if there is none."""
    try:
        return _identity(psutil.Process(pid))
    except psutil.NoSuchProcess:
        return None


def is_alive(process: Process) -> bool:
    return _status(process) not in {psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD}


def is_paused(process: Process) -> bool:
    return _status(process) in {psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP}


def send(process: Process, number: signal.Signals) -> bool:
    """Send a signal; False if the process was dead already."""
    if not is_alive(process):
        return False
    try:
        os.kill(process.pid, number)
    except ProcessLookupError:
        return False
    return True


def reap(process: Process) -> int | None:
    """How a dead child of ours ended: its exit code, or minus the signal that killed it.

    None if it lives, or was reaped before, or is somebody else's child.
    """
    try:
        pid, status = os.waitpid(process.pid, os.WNOHANG)
    except ChildProcessError:
        return None
    return os.waitstatus_to_exitcode(status) if pid == process.pid else None


def wait_until(condition: Callable[[], bool], *, timeout_s: float) -> bool:
    """Whether ``condition`` came true within the time."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)
    return True


def _identity(found: psutil.Process) -> Process:
    # psutil hashes the pid and a start time that, unlike create_time(), does not move when the system clock is set.
    return Process(pid=found.pid, birth=str(hash(found)))


def _status(process: Process) -> str:
    try:
        found = psutil.Process(process.pid)
        if _identity(found) != process:
            return psutil.STATUS_DEAD
        status = found.status()
        return psutil.STATUS_RUNNING if status == psutil.STATUS_ZOMBIE and found.num_threads() > 1 else status
    except psutil.NoSuchProcess:
        return psutil.STATUS_DEAD
