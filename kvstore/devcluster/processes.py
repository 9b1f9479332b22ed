"""Starts, signals and polls operating system processes, which need not be children of this one."""

import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import psutil

_POLL_INTERVAL_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class Process:
    """A process identity that can be saved to a file, and is not confused by pid reuse."""

    pid: int
    birth: str  # hash of the pid and the start time; the field name is part of the cluster.json format


def spawn(command: Sequence[str], *, log: Path, environment: Mapping[str, str]) -> Process:
    """Start `command` in a new session, out of reach of the terminal's Ctrl-C, and append its output to `log`."""
    # Unlike subprocess.Popen, posix_spawn leaves no object that must be waited for, and is safe with threads.
    start = partial(
        os.posix_spawnp,
        command[0],
        list(command),
        dict(environment),
        file_actions=[
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(log), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ],
        setsigmask=[],
        setsigdef=[signal.SIGINT, signal.SIGTERM],
    )
    try:
        pid = start(setsid=True)
    except NotImplementedError:  # conda's Python lacks `setsid` here; a new process group also escapes Ctrl-C
        pid = start(setpgroup=0)
    process = find_process(pid)
    assert process is not None, f"child process {pid} disappeared before it was reaped"
    return process


def find_process(pid: int) -> Process | None:
    """Return the identity of the process that currently has this pid, or None if there is none."""
    try:
        return _identity(psutil.Process(pid))
    except psutil.NoSuchProcess:
        return None


def is_alive(process: Process) -> bool:
    """Return whether the process is running or paused. A zombie counts as dead, since reaping it may take long."""
    return _status(process) not in {psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD}


def is_paused(process: Process) -> bool:
    """Return whether the process is stopped by a signal or a debugger."""
    return _status(process) in {psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP}


def send_signal(process: Process, signal_number: signal.Signals) -> bool:
    """Send a signal, and return False if the process had already exited."""
    if not is_alive(process):
        return False
    try:
        os.kill(process.pid, signal_number)
    except ProcessLookupError:
        return False
    return True


def reap(process: Process) -> int | None:
    """Reap a child and return its exit code or negated signal number. Return None if it cannot be reaped."""
    try:
        pid, status = os.waitpid(process.pid, os.WNOHANG)
    except ChildProcessError:
        return None
    return os.waitstatus_to_exitcode(status) if pid == process.pid else None


def describe_exit(exit_code: int | None) -> str:
    """Put a result of `reap` into words, such as "was killed by SIGKILL"."""
    if exit_code is None:
        return "died"
    if exit_code >= 0:
        return f"exited with code {exit_code}"
    names = {member.value: member.name for member in signal.Signals}  # real-time signals have no name
    return f"was killed by {names.get(-exit_code, f'signal {-exit_code}')}"


def wait_until(condition: Callable[[], bool], *, timeout_s: float) -> bool:
    """Poll `condition`, and return whether it became true within `timeout_s` seconds."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_INTERVAL_S)
    return True


def _identity(handle: psutil.Process) -> Process:
    # psutil hashes the pid and a start time that, unlike create_time(), does not move when the system clock is set.
    return Process(pid=handle.pid, birth=str(hash(handle)))


def _status(process: Process) -> str:
    try:
        handle = psutil.Process(process.pid)
        if _identity(handle) != process:
            return psutil.STATUS_DEAD
        status = handle.status()
        # A zombie keeps its files, locks and ports until its last thread has exited.
        return psutil.STATUS_RUNNING if status == psutil.STATUS_ZOMBIE and handle.num_threads() > 1 else status
    except psutil.NoSuchProcess:
        return psutil.STATUS_DEAD
