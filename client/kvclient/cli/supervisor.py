"""A process between `kv-client` and the command that it runs, which keeps track of all its processes. Linux only.

It is a process of its own so that it still acts when `kv-client` is suspended or killed. As a *subreaper* it inherits
the command's orphans, so that a process cannot escape by starting a new session or by losing its parent. The command
needs no process group of its own then: it stays in that of `kv-client`, and uses the terminal like any other job.

The arguments are the descriptor of a socket, the seconds between SIGTERM and SIGKILL, the signals that the command
starts with blocked, and the command. The supervisor receives a `DEADLINE` first and after each renewal, and signals
from `kvclient.cli.relay`. It sends `REPORT`s, and exits once no process is left.

This file runs as a script, with all signals blocked. It imports little, because the lock is held while it starts.
"""

import os
import select
import signal
import struct
import sys
import time
from contextlib import suppress

DEADLINE = struct.Struct("d")
"""When to stop the command, in seconds on CLOCK_BOOTTIME."""
REPORT = struct.Struct("iii")
"""One of the following events, its value, and the pid of a suspended process."""
NOT_STARTED = 0  # with the errno
SUSPENDED = 1  # with the signal
EXITED = 2  # with the exit code, or minus N for signal N
CUT_SHORT = 3

_PR_SET_CHILD_SUBREAPER = 36
_CLOCK_CHECK_S = 0.1  # the timeout of `poll` stands still while the machine is suspended
_KILL_INTERVAL_S = 0.01


def adopt_orphans(*, is_enabled: bool) -> None:
    """Choose whether this process, instead of init, becomes the parent of its orphaned descendants."""
    import ctypes  # noqa: PLC0415  # most commands of `kv-client` need not wait for it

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
    for pid, _, _ in _descendants():
        for number in signal_numbers:
            _signal(pid, number)


def _signal(pid: int, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):  # a process of another user can only be waited for
        os.kill(pid, number)


def _descendants() -> list[tuple[int, int, int]]:
    """Return the pid, parent and process group of each descendant of this process, parents first."""
    children: dict[int, list[tuple[int, int, int]]] = {}
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        if status := _status(pid):
            parent = int(status[1])
            group = int(status[2])
            children.setdefault(parent, []).append((pid, parent, group))
    descendants = children.pop(os.getpid(), [])
    for pid, _, _ in descendants:
        descendants += children.pop(pid, [])
    return descendants


def is_suspended(pid: int) -> bool:
    """Return whether a process is waiting for SIGCONT."""
    return _status(pid)[:1] == [b"T"]


def _status(pid: int) -> list[bytes]:
    """Return a process's state, parent, group and so on, as in proc_pid_stat(5), or nothing if it has ended."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as stat:
            return stat.read().rpartition(b")")[2].split()  # the name before it may contain anything
    except OSError:
        return []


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


class _Job:
    """The command's processes. Signals go to the first one and, once that has ended, to the orphans."""

    def __init__(self, *, first: int, group: int) -> None:
        self.exit_code: int | None = None
        self.first = first
        self._group = group
        self._recipients: dict[int, set[int]] = {}  # by signal, the processes that have had its latest occurrence
        self._fatal_signals: set[int] = {signal.SIGTERM}

    def forward(self, number: int, *, is_for_job: bool) -> None:
        """Pass on a signal that `kv-client` got, unless it has reached its recipient already."""
        if number == signal.SIGINT and number in self._recipients and self.exit_code is not None:
            # A script's background jobs ignore Ctrl-C, however often it is sent.
            number = signal.SIGTERM
            is_for_job = False
        reached = {pid for pid, _, group in _descendants() if group == self._group} if is_for_job else set()
        self._recipients[number] = reached
        self._deliver(number)

    def is_running(self) -> bool:
        """Reap the processes that have ended, and return whether any is left."""
        exit_codes, has_children = _reap()
        if self.exit_code is None:
            self.exit_code = exit_codes.get(self.first)
        # A shell dies of a signal without passing it on, and the program that it was waiting for would keep the lock.
        self._fatal_signals.update(-code for code in exit_codes.values() if code < 0)
        for number in self._fatal_signals & self._recipients.keys():
            self._deliver(number)
        return has_children

    def _deliver(self, number: int) -> None:
        if self.exit_code is None:
            targets = {self.first}
        else:
            targets = {pid for pid, parent, _ in _descendants() if parent == os.getpid()}
        for pid in targets - self._recipients[number]:
            _signal(pid, number)
        self._recipients[number] |= targets


def _start(channel: int, command: list[str], blocked: list[int]) -> _Job:
    """Start the command in this process's group, and leave that, out of reach of a SIGSTOP or SIGKILL for the job."""
    import ctypes  # noqa: PLC0415

    adopt_orphans(is_enabled=True)
    gate, gate_opener = os.pipe()
    if (child := os.fork()) == 0:
        try:
            os.close(gate_opener)
            os.read(gate, 1)
            _restore_signals()
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            arguments = (ctypes.c_char_p * (len(command) + 1))(*map(os.fsencode, command))
            # Unlike `os.execvp`, this runs a script that lacks a #! line, as a shell does.
            ctypes.CDLL(None, use_errno=True).execvp(arguments[0], arguments)
            _report(channel, NOT_STARTED, ctypes.get_errno())
        finally:
            os._exit(1)
    job = _Job(first=child, group=os.getpgrp())
    os.setsid()
    for number in signal.sigpending():  # sent to the job, perhaps before the child existed
        os.kill(child, number)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    os.close(gate_opener)
    return job


def _restore_signals() -> None:
    """Undo what Python does to signals when it starts."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)


def _restore_locale() -> None:
    """Set LC_CTYPE as `kv-client` got it. Python changes it in the C locale, which cron jobs have (PEP 538)."""
    with suppress(OSError), open(f"/proc/{os.getppid()}/environ", "rb") as original:
        os.unsetenv("LC_CTYPE")
        for variable in original.read().split(b"\0"):
            if variable.startswith(b"LC_CTYPE="):
                os.putenv(*variable.split(b"=", 1))


def _report(channel: int, event: int, value: int = 0, pid: int = 0) -> None:
    with suppress(ConnectionError, BlockingIOError):  # `kv-client` is dead or suspended
        os.write(channel, REPORT.pack(event, value, pid))


def _receive(channel: int) -> bytes:
    """Return the next message, or nothing if `kv-client` is dead."""
    try:
        return os.read(channel, DEADLINE.size)
    except ConnectionResetError:
        return b""


def _follow(job: _Job, channel: int, stop_at: float) -> float | None:
    """Pass on signals until the job has ended, and return None. If it must be stopped first, return since when."""
    wakeups, wakeup_sender = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(wakeup_sender, warn_on_full_buffer=False)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    inputs = select.poll()
    inputs.register(channel, select.POLLIN)
    inputs.register(wakeups, select.POLLIN)
    while job.is_running():
        if (left_s := stop_at - _now()) <= 0:
            return stop_at
        with suppress(ChildProcessError):  # the child has just ended
            scope = (os.P_PID, job.first) if job.exit_code is None else (os.P_ALL, 0)
            if suspension := os.waitid(*scope, os.WSTOPPED | os.WNOHANG):
                _report(channel, SUSPENDED, suspension.si_status, suspension.si_pid)
        for descriptor, _ in inputs.poll(1000 * min(left_s, _CLOCK_CHECK_S)):
            if descriptor == wakeups:
                os.read(wakeups, 4096)
            elif not (message := _receive(channel)):  # the lease will expire
                return min(stop_at, _now())
            elif len(message) == DEADLINE.size:
                (stop_at,) = DEADLINE.unpack(message)
            else:
                job.forward(message[0], is_for_job=bool(message[1]))
    return None


def _main() -> None:
    channel = int(sys.argv[1])
    notice_s = float(sys.argv[2])
    blocked = [int(each) for each in sys.argv[3].split()]
    message = _receive(channel)
    stop_at = DEADLINE.unpack(message)[0] if message else 0.0
    if stop_at <= _now():
        _report(channel, CUT_SHORT)
        return
    os.set_inheritable(channel, False)  # these take no keywords
    os.set_blocking(channel, False)
    _restore_locale()
    job = _start(channel, sys.argv[4:], blocked)
    if (due_at := _follow(job, channel, stop_at)) is None:
        assert job.exit_code is not None, "the first process is one of the children"
        _report(channel, EXITED, job.exit_code)
    else:
        stop_descendants(due_at + notice_s - _now())
        _report(channel, CUT_SHORT)


if __name__ == "__main__":
    _main()
