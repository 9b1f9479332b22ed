"""A process between `kv-client` and the user's command, which tracks all of the command's processes. Linux only.

`kvcli.processes.runner` starts the supervisor for a command that needs a lease, as in
`kv-client lock NAME -- CMD`. The supervisor is a separate process so that it can stop the command even if `kv-client`
is suspended or killed.

Terms:

- The *first process* is the process that executes the command. The *job* is that process and its descendants.
- An *orphan* is a descendant whose parent has exited. The supervisor is a subreaper (see prctl(2)), so orphans become
  its children. Since it can thus find every process of the job, the job needs no process group of its own. The job
  stays in the process group of `kv-client`, where it can use the terminal.
- A *daemon* is a descendant that has moved to a new session (see setsid(2)), as `gpg-agent` does.
- The *deadline* is the time, shortly before the lease can expire, at which the job gets SIGTERM.

How the first process ends decides what happens to the other processes:

    the first process                        daemons         the rest
    exits with 0                             left running    waited for
    fails, or was told to stop               stopped         stopped

After a failure, daemons are stopped too, because a step of the command can look just like a daemon. For example,
`su -c` runs its program in a new session, and that program survives if `timeout` kills `su`. The exception is a daemon
of another user, which the supervisor can neither stop nor expect to exit.

A warning lists the daemons that are left running.

At the deadline, or if `kv-client` dies, all processes are stopped.

This file runs as a script. `runner` sends the script's source code over a socket, and starts the script with all
signals blocked. The script imports few modules, because the lock is already held while it starts. The script's
arguments are listed in `_main`. Over the same socket, the script then receives `DEADLINE` and `SIGNAL` messages, and
sends `REPORT` messages.
"""

import os
import select
import signal
import struct
import sys
import time
from contextlib import suppress
from enum import Enum, IntEnum, auto
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import psutil

# The messages from `kv-client`, which are told apart by their size.
DEADLINE = struct.Struct("d")
"""The deadline, in seconds on CLOCK_BOOTTIME. It is the first message, and is sent again whenever it changes."""
SIGNAL = struct.Struct("B?")
"""The number of a signal that `kv-client` got, and whether its whole process group got the signal, as with Ctrl-C."""
END_OF_SIGNALS: int = getattr(signal, "SIGCHLD", 0)  # Windows lacks SIGCHLD, and imports this module too
"""A special signal number. A `SIGNAL` message with this number says that all earlier signals have been forwarded.

SIGCHLD can serve this purpose because a real SIGCHLD is never forwarded.
"""

# The message to `kv-client`.
REPORT = struct.Struct("ii256s")
"""An `Event`, an integer value, and a text that is padded with zero bytes."""

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
"""The signals that ask a job to stop. SIGHUP and SIGQUIT are left out, because servers give them other meanings."""

# From <linux/prctl.h>.
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
# The longest timeout for `poll`. While the machine is suspended, the timeout of `poll` does not advance, but the lease
# keeps running out. So the supervisor wakes up at least this often to compare the deadline with the clock.
_CLOCK_CHECK_S = 0.1
_KILL_INTERVAL_S = 0.01  # the time between checks of whether signaled processes have exited
_SETTLE_S = 1.0  # see `_Phase.SETTLING`
_LISTED_PROCESSES_MAX = 5  # how many processes one warning lists by name


class Event(IntEnum):
    """The kinds of `REPORT`."""

    NOT_STARTED = 0  # the command could not be executed; the value is the errno
    FIRST_ENDED = 1  # the first process has ended, and others remain; `kv-client` answers with `END_OF_SIGNALS`
    WARNING = 2  # the text is for the user
    EXITED = 3  # the job has ended; the value is the first process's exit code, or minus N for signal N
    CUT_SHORT = 4  # the command was stopped or not started, because the deadline passed or `kv-client` died
    STOPPING = 5  # the supervisor begins to stop the command; `CUT_SHORT` follows when it has stopped


class _Phase(Enum):
    """The phases of a job, in order.

    Once the first process has exited, the remaining phases are skipped if no process is left to wait for or to stop.
    """

    RUNNING = auto()
    """The first process is running."""
    COLLECTING_SIGNALS = auto()
    """The first process has exited. The supervisor waits for `kv-client` to forward any signals that it got earlier."""
    SETTLING = auto()
    """A short pause before the remaining processes are waited for or stopped.

    The pause gives a newly started daemon time to call setsid(2), and lets a process such as `tee` finish its output.
    This phase is skipped if the first process died of a signal.
    """
    HANDLING_ORPHANS = auto()
    """The remaining processes are waited for or stopped."""


class _Process:
    """The status of a process at one point in time."""

    def __init__(self, process: "psutil.Process") -> None:
        self.pid = process.pid
        with process.oneshot():
            self.name = os.fsencode(process.name()).decode(errors="replace")
            self.is_suspended = process.status() == load_psutil().STATUS_STOPPED
            self.parent = process.ppid()
        self.group = os.getpgid(self.pid)
        self.session = os.getsid(self.pid)

    def ignores(self, signal_number: int) -> bool:
        return self._is_in_mask(b"SigIgn", signal_number)

    def has_deliverable(self, signal_number: int) -> bool:
        """Return whether a signal is pending and not blocked."""
        return self._is_in_mask(b"ShdPnd", signal_number) and not self._is_in_mask(b"SigBlk", signal_number)

    def _is_in_mask(self, mask: bytes, signal_number: int) -> bool:
        """Read the current state of a signal mask from proc_pid_status(5), because psutil does not report signals."""
        with suppress(OSError, KeyError), open(f"/proc/{self.pid}/status", "rb") as status:
            fields = dict(line.split(b":", 1) for line in status)
            return bool(int(fields[mask], 16) & (1 << (signal_number - 1)))
        return False


def load_psutil() -> ModuleType:
    """Import psutil. Call this before starting a command, so that an upgrade cannot leave it without supervision."""
    import psutil  # noqa: PLC0415  # most commands of `kv-client` need not wait for this import

    return psutil


def adopt_orphans(*, is_enabled: bool) -> None:
    """Choose whether this process, instead of init, becomes the parent of its orphaned descendants."""
    _prctl(_PR_SET_CHILD_SUBREAPER, is_enabled)


def _prctl(option: int, value: int) -> None:
    import ctypes  # noqa: PLC0415  # most commands of `kv-client` need not wait for this import

    arguments = map(ctypes.c_ulong, (value, 0, 0, 0))
    if ctypes.CDLL(None, use_errno=True).prctl(option, *arguments):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def stop_descendants(grace_s: float) -> None:
    """Send SIGTERM to all descendants of this process, and wait for them to exit.

    Any that remain get SIGKILL after `grace_s`, or at once if the wait is interrupted.
    """
    adopt_orphans(is_enabled=True)
    kill_at = _now() + grace_s
    try:
        _signal_descendants(signal.SIGTERM, signal.SIGCONT)
        while _reap_and_check_for_children():
            if _now() >= kill_at:
                break
            time.sleep(_KILL_INTERVAL_S)
    finally:
        kill_descendants()


def kill_descendants() -> None:
    """Kill all descendants of this process, and wait until they have ended."""
    while _reap_and_check_for_children():
        _signal_descendants(signal.SIGKILL)  # repeated, because a process may fork just before it is killed
        time.sleep(_KILL_INTERVAL_S)


def _signal_descendants(*signal_numbers: int) -> None:
    """Send the signals to all descendants.

    Parents are signaled before their children. Otherwise a shell script could see its child die, and start its next
    line before its own signal arrives.
    """
    for process in _descendants():
        for number in signal_numbers:
            _signal(process.pid, number)


def _signal(pid: int, number: int) -> None:
    # A process that belongs to another user cannot be signaled. The supervisor can only wait for it to exit.
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def _may_signal(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except PermissionError:
        return False
    except ProcessLookupError:
        pass
    return True


def _descendants() -> list[_Process]:
    """Return the descendants of this process, parents first."""
    psutil = load_psutil()
    try:
        pids = [process.pid for process in psutil.Process().children(recursive=True)]
    except (psutil.AccessDenied, OSError):
        # /proc is mounted with `hidepid=1` or `subset=pid`. Looking up every process takes four times as long.
        pids = psutil.pids()
    children: dict[int, list[_Process]] = {}
    for process in _look_up(pids):
        children.setdefault(process.parent, []).append(process)
    descendants = children.pop(os.getpid(), [])
    for process in descendants:  # breadth first: the list grows during the loop
        descendants += children.pop(process.pid, [])
    return descendants


def _children() -> list[_Process]:
    return [process for process in _descendants() if process.parent == os.getpid()]


def is_suspended(pid: int) -> bool:
    """Return whether a process is waiting for SIGCONT."""
    return any(process.is_suspended for process in _look_up([pid]))


def _look_up(pids: list[int]) -> list[_Process]:
    """Return the status of each process in `pids` that still exists."""
    psutil = load_psutil()
    processes = []
    for pid in pids:
        with suppress(OSError, psutil.Error):
            processes.append(_Process(psutil.Process(pid)))
    return processes


def _list_names(processes: list[_Process]) -> str:
    names = ", ".join(f"{process.name} (pid {process.pid})" for process in processes[:_LISTED_PROCESSES_MAX])
    if len(processes) > _LISTED_PROCESSES_MAX:
        names += f" and {len(processes) - _LISTED_PROCESSES_MAX} more"
    return names


def _reap() -> tuple[dict[int, int], bool]:
    """Reap the children that have exited. Return their exit codes by pid, and a flag that says if a child is left."""
    exit_codes: dict[int, int] = {}
    try:
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return exit_codes, True
            exit_codes[pid] = os.waitstatus_to_exitcode(status)
    except ChildProcessError:
        return exit_codes, False


def _reap_and_check_for_children() -> bool:
    _, has_children = _reap()
    return has_children


def _now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class _Job:
    """The command's processes. The table in the module's docstring shows which of them are stopped, and when.

    While the first process runs, signals are forwarded only to that process, so that a server can stop its workers in
    its own way. After the first process has exited, signals are forwarded to the orphans, such as workers that the
    server has left behind.
    """

    def __init__(self, channel: int, *, first_pid: int, grace_s: float) -> None:
        self._channel = channel
        self._first_pid = first_pid
        self._grace_s = grace_s
        self._group = os.getpgrp()  # the process group that the job shares with `kv-client`

        self._phase = _Phase.RUNNING
        self.exit_code: int | None = None  # the first process's exit code, once known; minus N for signal N
        self._settling_ends_at = 0.0  # used only in SETTLING

        # The Unix sessions (see setsid(2)) that belong to the job. A process in any other session is a daemon.
        # `first_pid` is included because the first process may start a new session, and the id of that session would be
        # `first_pid`.
        self._job_sessions = {os.getsid(0), first_pid}

        # For stopping orphans.
        self._orphans: list[_Process] = []  # excludes the daemons that are left running
        self._was_told_to_stop = False  # whether `kv-client` got one of `STOP_SIGNALS`
        # The processes that have already been told to stop. A second signal would cut their cleanup short.
        self._stopping_pids: set[int] = set()
        self._kill_at: float | None = None  # when orphans get SIGKILL; None until stopping begins
        self._announced_action = ""  # the `action` of the latest call of `_announce`

    def forward(self, number: int, *, was_sent_to_group: bool) -> None:
        """Pass on a signal that `kv-client` got.

        If the signal was sent to the whole process group, the processes in that group have it already, and are skipped.
        """
        if number in STOP_SIGNALS:
            self._was_told_to_stop = True

        if self._phase is _Phase.RUNNING:
            targets = {self._first_pid}
        elif self._phase is _Phase.COLLECTING_SIGNALS and was_sent_to_group:
            # Forward nothing. The signal was meant for the first process, which got it directly as a member of the
            # process group, and may have died of it.
            targets = set()
        else:
            targets = {child.pid for child in _children() if self._belongs_to_job(child)}

        already_signaled: set[int] = set()
        if was_sent_to_group:
            already_signaled = {process.pid for process in _descendants() if process.group == self._group}

        if number in STOP_SIGNALS:
            recipients = _look_up([*targets, *already_signaled])
            # Remember which processes have been told to stop, so that `_stop_orphans` does not signal them a second
            # time. Leave out a process that ignores this signal, because it still needs a SIGTERM. For example, the
            # background processes of a shell script ignore Ctrl-C.
            self._stopping_pids.update(process.pid for process in recipients if not process.ignores(number))
        for pid in targets - already_signaled:
            _signal(pid, number)

        if number in STOP_SIGNALS:
            # A suspended process cannot act on a signal, so resume it if the signal is still pending. The supervisor
            # cannot leave that to the shell: if a process suspends only itself, as the REPL of Node.js does, the shell
            # does not notice, and would never resume it.
            #
            # If the signal is no longer pending, the process handled it and was suspended afterwards, for example by
            # Ctrl-Z right after Ctrl-C. Such a process must stay suspended.
            for process in _look_up([*targets, *already_signaled]):
                if process.is_suspended and process.has_deliverable(number):
                    _signal(process.pid, signal.SIGCONT)

    def on_end_of_signals(self) -> None:
        """Handle the `END_OF_SIGNALS` message, which ends the phase COLLECTING_SIGNALS.

        Every signal that `kv-client` got before the first process exited has now been forwarded. So the supervisor
        knows which orphans have already been told to stop, and can handle them without signaling any of them twice.
        """
        if self._died_of_signal:
            self._phase = _Phase.HANDLING_ORPHANS
        else:
            self._phase = _Phase.SETTLING
            self._settling_ends_at = _now() + _SETTLE_S

    def advance(self) -> bool:
        """Reap the processes that have exited, and return whether the job is still running.

        If the job's first process has exited and left orphans, this also decides whether to stop them or to wait for
        them.
        """
        exit_codes, has_children = _reap()
        if self._phase is _Phase.RUNNING:
            if self._first_pid not in exit_codes:
                return True
            self.exit_code = exit_codes[self._first_pid]

        if not has_children:
            return False
        if self._phase is _Phase.RUNNING:
            self._phase = _Phase.COLLECTING_SIGNALS
            _report(self._channel, Event.FIRST_ENDED)
        # Even daemons may have to be stopped, if the first process got Ctrl-C before `kv-client` could forward it.
        if self._phase is _Phase.COLLECTING_SIGNALS:
            return True

        if self._are_only_daemons_left():
            return False
        if self._phase is _Phase.SETTLING and self._settling_ends_at <= _now():
            self._phase = _Phase.HANDLING_ORPHANS

        if self._phase is _Phase.HANDLING_ORPHANS:
            if self._must_stop_orphans:
                self._stop_orphans()
            else:
                self._announce("waiting for")
        return True

    @property
    def _died_of_signal(self) -> bool:
        return self.exit_code is not None and self.exit_code < 0

    @property
    def _must_stop_orphans(self) -> bool:
        """Whether the orphans are stopped, rather than waited for."""
        return self.exit_code != 0 or self._was_told_to_stop

    def _belongs_to_job(self, process: _Process) -> bool:
        """Return True if `process` must exit before the job can end, and False for a daemon that is left running."""
        assert self.exit_code is not None, "the end of the first process decides"
        if process.session in self._job_sessions:
            return True
        return self._must_stop_orphans and _may_signal(process.pid)

    def _are_only_daemons_left(self) -> bool:
        """Update `_orphans`, and return whether all remaining children may be left running.

        If an orphan forks and exits while /proc is being scanned, the scan may miss the new process. That cannot cause
        a wrong result of True, because the scan still finds the orphan that exited: it stays in /proc as a zombie until
        it is reaped.
        """
        is_waiting = bool(self._announced_action) and not self._must_stop_orphans
        if is_waiting:
            # Waiting for the orphans can take hours, and `_children` reads all of /proc. So skip that scan as long as a
            # known orphan remains.
            known_orphans = _look_up([orphan.pid for orphan in self._orphans])
            if any(self._belongs_to_job(orphan) and orphan.parent == os.getpid() for orphan in known_orphans):
                return False
        children = _children()
        self._orphans = [child for child in children if self._belongs_to_job(child)]
        # This method is called only if a child exists. If `children` is empty anyway, the child belongs to another
        # user, and /proc hides it. There is no way to tell whether that child is a daemon, so return False.
        return bool(children) and not self._orphans

    def _stop_orphans(self) -> None:
        """Send SIGTERM to each orphan that has not been told to stop. After the grace period, kill all orphans."""
        if self._kill_at is None:
            self._kill_at = _now() + self._grace_s
        is_overdue = self._kill_at <= _now()
        if is_overdue:
            self._announce("killing")
        elif not self._was_told_to_stop:
            self._announce("stopping")

        for orphan in self._orphans:
            if is_overdue:
                _signal(orphan.pid, signal.SIGKILL)
            elif orphan.pid not in self._stopping_pids:
                self._stopping_pids.add(orphan.pid)
                _signal(orphan.pid, signal.SIGTERM)
                _signal(orphan.pid, signal.SIGCONT)  # a suspended process cannot handle SIGTERM

    def _announce(self, action: str) -> None:
        """Tell the user what is being done with the orphans, once for each action."""
        if action == self._announced_action:
            return
        self._announced_action = action
        names = _list_names(self._orphans)
        _report(
            self._channel, Event.WARNING, text=f"the command has ended; {action} the processes that it left: {names}"
        )


def _start(channel: int, command: list[str], *, blocked: list[int], grace_s: float) -> _Job:
    """Start the command in the process group of `kv-client`, with `blocked` as its signal mask.

    The supervisor itself leaves that process group, so that a SIGSTOP or SIGKILL that is sent to the group does not
    reach the supervisor.
    """
    adopt_orphans(is_enabled=True)
    gate, gate_opener = os.pipe()
    supervisor_pid = os.getpid()
    child = os.fork()
    if child == 0:
        try:
            # If SIGKILL hits both `kv-client` and the supervisor, only the kernel is left to stop the command.
            _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            os.close(gate_opener)
            os.read(gate, 1)  # Block until the parent has left the process group and closed its end of the pipe.
            if os.getppid() != supervisor_pid:  # the supervisor died before the call of prctl
                os._exit(1)
            restore_signals()
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            error_number = execute([os.fsencode(argument) for argument in command])
            _report(channel, Event.NOT_STARTED, error_number)
        finally:
            os._exit(1)

    job = _Job(channel, first_pid=child, grace_s=grace_s)
    os.setsid()
    # A signal that was sent to the process group before the fork did not reach the child. The supervisor was still in
    # that group and has all signals blocked, so the signal is pending here. Pass it on to the child.
    for number in signal.sigpending():
        os.kill(child, number)
    signal.signal(signal.SIGCHLD, lambda *_: None)  # only a signal with a handler wakes up `_supervise`
    os.close(gate_opener)
    return job


def execute(command: list[bytes]) -> int:
    """Replace this process with a command. If that fails, return the errno.

    This calls the C library's `execvp`, because `os.execvp` cannot run a script that has no #! line.
    """
    import ctypes  # noqa: PLC0415

    arguments = (ctypes.c_char_p * (len(command) + 1))(*command)
    ctypes.CDLL(None, use_errno=True).execvp(arguments[0], arguments)
    return ctypes.get_errno()


def restore_signals() -> None:
    """Undo the changes that Python makes to signal handling at start-up."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)


def restore_locale(pid: int) -> None:
    """Reset LC_CTYPE to the value that it had when process `pid` started.

    Python changes LC_CTYPE if it starts in the C locale (PEP 538), which happens under cron, for example. The command
    should not inherit that change.
    """
    if "LC_CTYPE" not in os.environ:  # Python has changed nothing
        return
    psutil = load_psutil()
    with suppress(OSError, psutil.Error):
        original = psutil.Process(pid).environ().get("LC_CTYPE")
        if original is None:
            os.unsetenv("LC_CTYPE")
        else:
            os.putenv("LC_CTYPE", original)


def _report(channel: int, event: Event, value: int = 0, *, text: str = "") -> None:
    with suppress(ConnectionError, BlockingIOError):  # `kv-client` is dead or suspended
        os.write(channel, REPORT.pack(event, value, text.encode()))


def _receive(channel: int) -> bytes:
    """Return the next message, or empty bytes if `kv-client` is dead."""
    try:
        return os.read(channel, DEADLINE.size)
    except ConnectionResetError:
        return b""


def _supervise(job: _Job, channel: int, stop_at: float) -> float | None:
    """Forward signals to the job until it ends, the deadline `stop_at` passes or `kv-client` dies.

    `kv-client` may send a new deadline meanwhile.

    Returns:
        None if the job has ended. Otherwise the caller must stop the job, and the result is the time at which SIGTERM
        became due. That is the deadline, or the time when `kv-client` was found dead if that is earlier.
    """
    wakeups, wakeup_sender = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(wakeup_sender, warn_on_full_buffer=False)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    inputs = select.poll()
    inputs.register(channel, select.POLLIN)
    inputs.register(wakeups, select.POLLIN)

    while job.advance():
        left_s = stop_at - _now()
        if left_s <= 0:
            return stop_at
        for descriptor, _ in inputs.poll(1000 * min(left_s, _CLOCK_CHECK_S)):
            if descriptor == wakeups:
                os.read(wakeups, 4096)
                continue
            message = _receive(channel)
            if not message:  # `kv-client` has died, so the lease will expire
                return min(stop_at, _now())
            if len(message) == DEADLINE.size:
                (stop_at,) = DEADLINE.unpack(message)
                continue
            number, was_sent_to_group = SIGNAL.unpack(message)
            if number == END_OF_SIGNALS:
                job.on_end_of_signals()
            else:
                job.forward(number, was_sent_to_group=was_sent_to_group)
    return None


def _main() -> None:
    channel = int(sys.argv[1])  # the descriptor of the socket to `kv-client`
    notice_s = float(sys.argv[2])  # seconds between SIGTERM and SIGKILL when the job is stopped at the deadline
    grace_s = float(sys.argv[3])  # Seconds between SIGTERM and SIGKILL when orphans are stopped before the deadline.
    blocked = [int(number) for number in sys.argv[4].split()]  # the signal mask that the command starts with
    sys.path.append(sys.argv[5])  # the directory that contains psutil
    command = sys.argv[6:]
    load_psutil()

    message = _receive(channel)
    # If `kv-client` is already dead, use a deadline in the past, so that the command is not started.
    stop_at = DEADLINE.unpack(message)[0] if message else 0.0
    if stop_at <= _now():
        _report(channel, Event.CUT_SHORT)
        return

    os.set_inheritable(channel, False)
    os.set_blocking(channel, False)
    restore_locale(os.getppid())
    job = _start(channel, command, blocked=blocked, grace_s=grace_s)
    due_at = _supervise(job, channel, stop_at)
    if due_at is None:
        assert job.exit_code is not None, "the first process is one of the children"
        if _reap_and_check_for_children():
            _report(channel, Event.WARNING, text=f"the command has ended; left running: {_list_names(_children())}")
        _report(channel, Event.EXITED, job.exit_code)
    else:
        # Report before stopping the job, because stopping can take hours. If a process of the job belongs to another
        # user, as under sudo, the supervisor cannot signal it, and must wait until it exits by itself.
        _report(channel, Event.STOPPING)
        stop_descendants(due_at + notice_s - _now())
        _report(channel, Event.CUT_SHORT)


if __name__ == "__main__":
    _main()
