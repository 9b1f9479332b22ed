"""A process between `kv-client` and the command that it runs, which ends all of the command's processes. Linux only.

It is a process of its own so that it still acts when `kv-client` is suspended or killed. As a *subreaper* it inherits
the command's orphans, so that a process cannot escape by starting a new session or by losing its parent. The command
needs no process group of its own then: it stays in that of `kv-client`, and uses the terminal like any other job.

The arguments are the descriptor of a socket, the most seconds between SIGTERM and SIGKILL, and the command. `kv-client`
sends `DEADLINES` first and after each renewal. Once no process is left, the supervisor sends a `REPORT` and exits.

This file runs as a script, with all signals blocked. It imports little, because the lock is held while it starts.
"""

import ctypes
import os
import select
import signal
import struct
import sys
import time

DEADLINES = struct.Struct("dd")
"""When to send SIGTERM, and when SIGKILL at the latest, in seconds on CLOCK_BOOTTIME."""
REPORT = struct.Struct("ii?")
"""The errno of a failed start, the exit code (minus N for signal N), and whether the command was cut short."""

_PR_SET_CHILD_SUBREAPER = 36
_CLOCK_CHECK_S = 0.1  # the timeout of `poll` stands still while the machine is suspended
_KILL_INTERVAL_S = 0.01


def adopt_orphans(*, is_enabled: bool) -> None:
    """Choose whether this process, instead of init, becomes the parent of its orphaned descendants."""
    arguments = map(ctypes.c_ulong, (is_enabled, 0, 0, 0))
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, *arguments):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def stop_descendants(grace_s: float) -> None:
    """Send SIGTERM to all descendants of this process, and kill those that are left after `grace_s` or an interrupt."""
    adopt_orphans(is_enabled=True)
    kill_at = _now() + grace_s
    try:
        _signal_descendants(signal.SIGTERM, signal.SIGCONT)
        while _reap()[1] and _now() < kill_at:
            time.sleep(_KILL_INTERVAL_S)
    finally:
        kill_descendants()


def kill_descendants() -> None:
    """Kill all descendants of this process, and wait until they have ended."""
    while _reap()[1]:
        _signal_descendants(signal.SIGKILL)  # again and again, since a process may fork just before it is hit
        time.sleep(_KILL_INTERVAL_S)


def _signal_descendants(*signal_numbers: int) -> None:
    """Signal parents before their children, so that a script does not move on to its next line."""
    children: dict[int, list[int]] = {}
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        try:
            with open(f"/proc/{pid}/stat", "rb") as stat:
                parent = stat.read().rpartition(b")")[2].split()[1]  # the name before it may contain anything
        except (OSError, IndexError):  # the process has ended
            continue
        children.setdefault(int(parent), []).append(int(pid))
    descendants = children.pop(os.getpid(), [])
    for descendant in descendants:
        descendants += children.pop(descendant, [])
        try:
            for number in signal_numbers:
                os.kill(descendant, number)
        except (ProcessLookupError, PermissionError):  # one of another user can only be waited for
            continue


def _reap() -> tuple[dict[int, int], bool]:
    """Return the exit codes of the children that have ended, by pid, and whether any child is left."""
    exit_codes: dict[int, int] = {}
    try:
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            exit_codes[ended[0]] = os.waitstatus_to_exitcode(ended[1])
    except ChildProcessError:
        return exit_codes, False
    return exit_codes, True


def _now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _warn(message: str) -> None:
    """Print a line, unless that would wait or fail. Nothing may keep the supervisor from its deadlines."""
    try:
        if select.select([], [2], [], 0)[1]:
            os.write(2, f"kv-client: {message}\n".encode())
    except OSError:
        pass


def _supervise(channel: int, grace_s: float, command: list[str]) -> tuple[int, bool]:
    """Run `command` until none of its processes is left. Return its exit code, and whether it was cut short."""
    terminate_at, kill_at = DEADLINES.unpack(os.read(channel, DEADLINES.size))
    if _now() >= terminate_at:
        return -signal.SIGTERM, True
    adopt_orphans(is_enabled=True)
    wakeups, wakeup_sender = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(wakeup_sender, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    ignored_by_python = (signal.SIGPIPE, signal.SIGXFSZ)
    child = os.posix_spawnp(command[0], command, os.environ, setsigmask=(), setsigdef=ignored_by_python)
    os.setsid()  # out of reach of a SIGSTOP or SIGKILL that is meant for the whole job
    for number in signal.sigpending() & {signal.SIGINT, signal.SIGQUIT}:  # typed before the command existed
        os.kill(child, number)

    inputs = select.poll()
    inputs.register(channel, select.POLLIN)
    inputs.register(wakeups, select.POLLIN)
    exit_code: int | None = None
    exited_at = terminated_at = float("inf")
    while True:
        exit_codes, has_children = _reap()
        now = _now()
        if exit_code is None and child in exit_codes:
            exit_code, exited_at = exit_codes[child], now
        if not has_children:
            assert exit_code is not None, "the command is one of the children"
            return exit_code, terminated_at < exited_at
        # What the command leaves behind may be about to finish, such as a filter of its output.
        stop_at = min(terminate_at, exited_at + grace_s)
        if stop_at <= now < terminated_at:
            terminated_at = now
            _signal_descendants(signal.SIGTERM, signal.SIGCONT)
            if exit_code is not None:
                _warn("stopping the processes that the command has left behind; end it with `wait` to let them finish")
        if now >= min(kill_at, terminated_at + grace_s):
            _signal_descendants(signal.SIGKILL)  # in each round, since a process may fork just before it is hit
        due_at = stop_at if now < terminated_at else min(kill_at, terminated_at + grace_s)
        for descriptor, _ in inputs.poll(1000 * min(max(due_at - now, _KILL_INTERVAL_S), _CLOCK_CHECK_S)):
            if descriptor == wakeups:
                os.read(wakeups, 4096)
            elif message := os.read(channel, DEADLINES.size):
                terminate_at, kill_at = DEADLINES.unpack(message)
            else:  # `kv-client` is dead, so the lease will expire
                inputs.unregister(channel)
                terminate_at = 0.0


def _main() -> None:
    channel = int(sys.argv[1])
    os.set_inheritable(channel, False)  # it takes no keywords
    try:
        report = REPORT.pack(0, *_supervise(channel, float(sys.argv[2]), sys.argv[3:]))
    except OSError as error:
        kill_descendants()
        report = REPORT.pack(error.errno, 0, False)
    try:  # noqa: SIM105  # importing contextlib takes time
        os.write(channel, report)
    except BrokenPipeError:
        pass


if __name__ == "__main__":
    _main()
