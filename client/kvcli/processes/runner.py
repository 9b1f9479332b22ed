"""Runs the programs that the user passes to `kv-client`, which this module calls *commands*.

There are three ways to run a command:

- `replace_process` turns this process into the command, for `kv-client exec`.
- `run_command` runs the command as a child and waits, for `kv-client watch`.
- `run_while_held` runs the command under a *holder*: a lock, a leadership or a group membership, which depends on a
  lease. The command is stopped before the lease can expire, provided that the machine's clock keeps running. If all
  of its clocks stop, as in a paused virtual machine, the command can outlast the lease. Only the fencing token
  protects against that.

On Linux, `run_while_held` starts two helper processes. `kvcli.processes.supervisor` starts the command's *first
process*, and tracks all of its descendants. `kvcli.processes.relay` finds out whether the command has already
received a signal:

    kv-client --signals--> relay --signals--> supervisor --signals--> command
    kv-client ----------deadlines-----------> supervisor
    kv-client <----------reports------------- supervisor
"""

import errno
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

import click
from kvclient.shared.clock import since_boot
from kvclient.shared.inheritance import endpoint_variables
from kvclient.tools import Holding

from kvcli.common import (
    SIGNAL_EXIT_BASE,
    ExitCode,
    Interrupted,
    Settings,
    fail,
    print_warning,
    raise_interrupted,
    signal_of,
)
from kvcli.processes import relay, supervisor
from kvcli.processes.supervisor import Event

# The time between SIGTERM and SIGKILL when processes are stopped while the lease is healthy. Kubernetes has the same
# default.
_GRACE_S: Final = 30.0

# If the lease is running out, the command is stopped on the following schedule. The *notice* is the time that the
# command gets to exit cleanly, and the *margin* is a safety gap.
#
#     SIGTERM --notice--> SIGKILL --margin--> the earliest time at which the lease can expire
_NOTICE_SHARE: Final = 0.1  # the notice, as a fraction of the TTL
_NOTICE_MAX_S: Final = 5.0
_MARGIN_SHARE: Final = 0.05  # the margin, as a fraction of the TTL

_POLL_S: Final = 0.05  # the time between checks of whether the lease has been renewed or lost


class EnvironmentTooLarge(click.UsageError):
    """A command cannot be started because its variables or arguments are too long. Linux allows 128 KiB for each."""


def _signals(*names: str) -> set[int]:
    """Return the numbers of the named signals that exist on this system. Windows lacks most signals."""
    return {number for number in signal.Signals if number.name in names}


_TERMINATIONS: Final = _signals("SIGTERM", "SIGHUP")
_KEYSTROKES: Final = _signals("SIGINT", "SIGQUIT")
# These signals are neither caught nor forwarded, so they suspend or resume `kv-client` itself. While `kv-client` is
# suspended, it does not renew the lease.
_JOB_CONTROL: Final = _signals("SIGSTOP", "SIGTSTP", "SIGTTIN", "SIGTTOU", "SIGCONT")
# The signals that are not forwarded to the command. SIGKILL cannot be caught. SIGCHLD, SIGSEGV, SIGBUS, SIGFPE and
# SIGILL report events in `kv-client` itself, so they are not meant for the command.
_NOT_FORWARDED: Final = _JOB_CONTROL | _signals("SIGKILL", "SIGCHLD", "SIGSEGV", "SIGBUS", "SIGFPE", "SIGILL")


def replace_process(command: Sequence[bytes], variables: Mapping[str, str]) -> NoReturn:
    """Replace this process with a command, and add `variables` to its environment, as env(1) does.

    Raises:
        OSError: If the command cannot be started.
    """
    # An application often has a cluster of its own beside the one that holds its settings.
    inherited = _inherited_environment(keeps_own_endpoints=True)
    if sys.platform == "win32":  # on Windows, `exec` returns to the shell without waiting for the command
        signal.signal(signal.SIGINT, lambda *_: None)
        sys.exit(subprocess.call(command, env={**inherited, **variables}))  # noqa: S603  # the user's own command
    supervisor.restore_signals()
    supervisor.restore_locale(os.getpid())
    for name in os.environ.keys() - inherited.keys():
        del os.environ[name]
    # Set only the variables that differ. `restore_locale` has changed LC_CTYPE in the real environment without updating
    # `os.environ`, so setting every variable again would undo that change.
    os.environ.update(inherited.items() - os.environ.items())
    os.environ.update(variables)
    error_number = supervisor.execute(list(command))
    raise OSError(error_number, os.strerror(error_number))


def run_command(command: Sequence[bytes], environment: Mapping[str, bytes], *, stdin: bytes) -> int:
    """Run a command, and return its exit code as a shell would report it.

    Raises:
        click.UsageError: If the command cannot be started.
        KeyboardInterrupt: If a signal told this process to end. The command has been stopped.
    """
    supervisor.load_psutil()
    child = None
    try:
        with _reporting_failure_to_start(command):
            child = subprocess.Popen(command, env=_child_environment(environment), stdin=subprocess.PIPE)  # noqa: S603  # the user's own
        child.communicate(stdin)
    except KeyboardInterrupt as interrupt:
        try:
            if child is not None and _is_keystroke(signal_of(interrupt)):
                child.wait()  # the command got the keystroke too, so let it clean up
        finally:
            _stop(child)
        raise
    if child.returncode < 0:
        signal_number = -child.returncode
        return SIGNAL_EXIT_BASE + signal_number
    return child.returncode


def _stop(child: subprocess.Popen[bytes] | None) -> None:
    """Stop the command, and on Linux its descendants too. `child` is None if `Popen` itself was interrupted."""
    if sys.platform == "linux":
        supervisor.stop_descendants(_NOTICE_MAX_S)
    elif child is not None:
        child.terminate()
        child.wait()


def _child_environment(environment: Mapping[str, bytes]) -> dict[str, str]:
    # Windows accepts only text in the environment, so the values must be decoded. `os.fsdecode` rejects invalid UTF-8
    # on Windows, so use `surrogateescape` explicitly. On other systems, the child still gets exactly the original
    # bytes.
    encoding = sys.getfilesystemencoding()
    added = {name: value.decode(encoding, "surrogateescape") for name, value in environment.items()}
    return _inherited_environment() | added


def _inherited_environment(*, keeps_own_endpoints: bool = False) -> dict[str, str]:
    """Return this process's environment, changed so that a client in the command uses the same cluster."""
    ctx = click.get_current_context(silent=True)
    if ctx is None:
        return dict(os.environ)
    settings: Settings = ctx.obj
    changes = settings.child_variables()
    environment = {name: value for name, value in (os.environ | changes).items() if value or name not in changes}
    credentials = settings.credentials
    if "endpoints" in credentials.on_command_line:
        environment |= endpoint_variables(
            settings.endpoints,
            has_certificates=bool(credentials.cacert or credentials.cert),
            overrides_login=bool(credentials.on_command_line & {"user", "password_file"}),
            keeps_own=keeps_own_endpoints,
        )
    return environment


@contextmanager
def _reporting_failure_to_start(command: Sequence[bytes]) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        kind = EnvironmentTooLarge if error.errno == errno.E2BIG else click.UsageError
        raise kind(f"cannot run {os.fsdecode(command[0])}: {error.strerror}") from None


@contextmanager
def _signal_handler(signal_numbers: Iterable[int], handler: Callable[..., object] | signal.Handlers) -> Iterator[None]:
    """Install `handler` for these signals within the block."""
    with ExitStack() as stack:
        for number in signal_numbers:
            previous = signal.signal(number, handler)
            stack.callback(signal.signal, number, previous or signal.SIG_DFL)
        yield


def _unless_ignored(signal_numbers: Iterable[int]) -> list[int]:
    """Leave out the signals that this process ignores, such as SIGHUP under `nohup`."""
    return [number for number in signal_numbers if signal.getsignal(number) != signal.SIG_IGN]


@contextmanager
def interrupt_on_termination() -> Iterator[None]:
    """Raise `Interrupted` on SIGTERM and SIGHUP within the block, so that commands are stopped and locks released."""
    with _signal_handler(_unless_ignored(_TERMINATIONS), raise_interrupted):
        yield


@contextmanager
def postpone_termination() -> Iterator[None]:
    """Postpone SIGTERM, SIGHUP and Ctrl-C until the end of the block. Outside the main thread, this does nothing."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    postponed = _unless_ignored(_TERMINATIONS | _KEYSTROKES) if is_main_thread else []
    received: list[int] = []
    with _signal_handler(postponed, lambda number, _frame: received.append(number)):
        yield
    if received:
        signal.raise_signal(received[0])


class _StopSchedule:
    """Decides when a command gets SIGTERM because its lease is running out, or because what it holds has been lost.

    SIGKILL follows `notice_s` later. If the lease is running out, that is still before the lease can expire.
    """

    def __init__(self, holder: Holding) -> None:
        self._holder = holder
        self._stop_at = 0.0
        self.subject = holder.subject or "the membership"
        self.notice_s = min(_NOTICE_MAX_S, _NOTICE_SHARE * self._holder.ttl_s)

    def stop_at(self) -> float:
        """Return when to send SIGTERM, as a time on `since_boot`.

        Each renewal of the lease postpones that time. Once the lock, leadership or membership is lost, the result is
        the current time or earlier.
        """
        if held_until := self._holder.held_until():
            kill_at = held_until - _MARGIN_SHARE * self._holder.ttl_s
            self._stop_at = kill_at - self.notice_s
        else:
            self._stop_at = min(self._stop_at, since_boot())
        return self._stop_at


def _is_keystroke(signal_number: int) -> bool:
    """Return whether the signal seems to come from the keyboard, in which case the command got it too."""
    return signal_number in _KEYSTROKES and _is_in_foreground()


def _is_in_foreground() -> bool:
    """Return whether this process gets the signals of a terminal's keyboard."""
    if sys.platform == "win32":
        return True
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False


def run_while_held(
    command: Sequence[bytes],
    environment: Mapping[str, bytes],
    holder: Holding,
    *,
    on_ending: Callable[[], None] = lambda: None,
) -> int:
    """Run a command, pass signals on to it, and then release `holder`. Stop the command if `holder` may be lost.

    The process that executes the command is its *first process*, and may start further processes.
    `kvcli.processes.supervisor` says which of those processes are waited for, stopped or left running.

    Args:
        holder: The lock, leadership or group membership under which the command runs.
        on_ending: Called before SIGTERM is passed on to the command. Also called if the command's first process exits
            while other processes remain.

    Returns:
        The exit code of the command's first process, or minus N if signal N killed it. The result is also minus N if
        the first process exited with 0 and left other processes running, and signal N later stopped those processes.
        See `exit_like_command`.

    Raises:
        click.UsageError: If the command cannot be started.
        LeaseLost: If the command was stopped because `holder` was lost.
    """
    if sys.platform == "linux":
        run = _run_supervised
        forwarded = signal.valid_signals() - _NOT_FORWARDED
    else:
        run = _run_directly
        forwarded = _TERMINATIONS | _KEYSTROKES | _signals("SIGUSR1", "SIGUSR2")
    with _signal_socket(_unless_ignored(forwarded)) as signals:
        with _reporting_failure_to_start(command):
            code = run(command, _child_environment(environment), _StopSchedule(holder), signals, on_ending)
        if code is not None:
            # Release the holder inside this block, where signals are still caught. Outside the block, a late signal
            # that was meant for the command would interrupt the release.
            holder.release()
    if code is None:
        loss = holder.loss()
        if loss is not None:
            raise loss
        failure = holder.renewal_error()
        reason = f": {failure}" if failure else "; a longer --ttl helps"
        fail(ExitCode.FAILED, f"the command was stopped because its lease was not renewed in time{reason}")
    return code


def exit_like_command(code: int) -> NoReturn:
    """End this process in the way that the command ended. `code` is the result of `run_while_held`.

    If a signal killed the command, this raises `Interrupted`, and `until_interrupted` then exits by the same signal.
    """
    if code < 0 and sys.platform != "win32":
        import resource  # noqa: PLC0415  # Windows lacks it

        # Disable core dumps, because this process's core file would overwrite the command's core file.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        raise Interrupted(-code)
    sys.exit(code)


@contextmanager
def _signal_mask(*, blocked: Iterable[int]) -> Iterator[Iterable[int]]:
    """Replace the set of blocked signals temporarily, and yield the previous set."""
    previous = signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    try:
        yield previous
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


@contextmanager
def _signal_socket(signal_numbers: Iterable[int]) -> Iterator[socket.socket]:
    """Catch these signals within the block, and yield a socket that receives each signal's number as one byte."""
    with ExitStack() as stack:
        receiver, sender = map(stack.enter_context, socket.socketpair())
        sender.setblocking(False)
        previous_fd = signal.set_wakeup_fd(sender.fileno(), warn_on_full_buffer=False)
        stack.callback(signal.set_wakeup_fd, previous_fd)
        with _signal_handler(signal_numbers, lambda *_: None):
            yield receiver


class _SupervisorLink:
    """Exchanges messages with a running supervisor. Messages to a supervisor that has just ended are dropped."""

    def __init__(self, channel: socket.socket, relay_process: subprocess.Popen[bytes]) -> None:
        self.channel = channel
        self._relay = relay_process
        self._sent_deadline: float | None = None

    def set_deadline(self, stop_at: float) -> None:
        """Tell the supervisor when to stop the command, if that time has changed."""
        if stop_at != self._sent_deadline:
            self._sent_deadline = stop_at
            with suppress(ConnectionError):
                self.channel.send(supervisor.DEADLINE.pack(stop_at))

    def forward_signal(self, number: int) -> None:
        """Forward a signal to the supervisor.

        The signal normally goes through the relay process, which adds whether the whole process group got the signal.
        If the relay is dead or suspended, the signal goes directly to the supervisor.
        """
        assert self._relay.stdin is not None, "it is a pipe"
        with suppress(ConnectionError):
            if self._relay.poll() is None and not supervisor.is_suspended(self._relay.pid):
                self._relay.stdin.write(bytes([number]))
            else:
                was_sent_to_group = False  # an assumption, since only the relay can tell
                self.channel.send(supervisor.SIGNAL.pack(number, was_sent_to_group))

    def send_end_of_signals(self) -> None:
        """Tell the supervisor that every signal that `kv-client` has received so far has been forwarded.

        The supervisor asks for this with `Event.FIRST_ENDED`, when the command's first process has exited. The message
        is sent in the same way as a signal, normally through the relay process, so that it cannot overtake the
        forwarded signals.
        """
        self.forward_signal(supervisor.END_OF_SIGNALS)

    def receive_report(self) -> tuple[Event, int, str]:
        """Return the next report's event, value and text. If the supervisor has died, kill the command and fail."""
        try:
            report = self.channel.recv(supervisor.REPORT.size)
        # If the supervisor exited without reading all the messages that were sent to it, the first `recv` afterwards
        # raises this error. The reports that the supervisor sent before it exited are still in the socket, so read
        # again.
        except ConnectionResetError:
            report = self.channel.recv(supervisor.REPORT.size)
        if not report:
            supervisor.kill_descendants()
            fail(ExitCode.FAILED, "the command was killed because its supervisor process ended unexpectedly")
        event, value, text = supervisor.REPORT.unpack(report)
        return Event(event), value, text.rstrip(b"\0").decode(errors="replace")


class _Outcome:
    """Decides a command's exit code, which is normally the exit code of its first process.

    There is one exception. Suppose that the first process exits with 0 without having been told to stop, and leaves
    other processes running in the background. If `kv-client` later gets SIGINT or SIGTERM, that signal interrupts the
    background processes. In that case, the command counts as killed by the signal.
    """

    def __init__(self) -> None:
        self._stop_signal: int | None = None  # the first SIGINT or SIGTERM that `kv-client` got
        self._has_ended_unasked = False  # whether the first process exited before SIGINT or SIGTERM arrived

    def note_signal(self, number: int) -> None:
        if self._stop_signal is None and number in supervisor.STOP_SIGNALS:
            self._stop_signal = number

    def note_first_process_ended(self) -> None:
        if self._stop_signal is None:
            self._has_ended_unasked = True

    def exit_code(self, first_process_code: int) -> int:
        if first_process_code == 0 and self._has_ended_unasked and self._stop_signal is not None:
            return -self._stop_signal
        return first_process_code


def _run_supervised(
    command: Sequence[bytes],
    variables: Mapping[str, str],
    schedule: _StopSchedule,
    signals: socket.socket,
    on_ending: Callable[[], None],
) -> int | None:
    """Run a command under a supervisor, and forward the signals that arrive on the socket `signals`.

    Returns:
        The exit code as `run_while_held` defines it, or None if `schedule` stopped the command.
    """
    # The order matters for signals that this process ignores, such as SIGHUP under `nohup`. The supervisor is started
    # first, while they are still ignored, so that the supervisor and the command ignore them too. Only afterwards does
    # `_signal_handler` catch them. They are caught and forwarded like all other signals, because the command may
    # install its own handlers for them.
    with (
        _start_supervisor(command, variables, schedule.notice_s) as link,
        _signal_handler(signal.valid_signals() - _NOT_FORWARDED, lambda *_: None),
        _signal_mask(blocked=()),
    ):
        inputs = select.poll()
        inputs.register(link.channel, select.POLLIN)
        inputs.register(signals, select.POLLIN)
        outcome = _Outcome()
        while True:
            link.set_deadline(schedule.stop_at())

            ready = dict(inputs.poll(1000 * _POLL_S))
            # Read the signals even if their socket is not in `ready`. A signal's handler, which writes to the socket,
            # may run just after `poll` has returned.
            for number in _read_signal_numbers(signals):
                if number == signal.SIGTERM:
                    on_ending()
                outcome.note_signal(number)
                link.forward_signal(number)

            if link.channel.fileno() not in ready:
                continue
            event, value, text = link.receive_report()
            match event:
                case Event.EXITED:
                    return outcome.exit_code(value)
                case Event.CUT_SHORT:
                    return None
                case Event.NOT_STARTED:
                    raise OSError(value, os.strerror(value))
                case Event.FIRST_ENDED:
                    outcome.note_first_process_ended()
                    on_ending()
                    link.send_end_of_signals()
                case Event.WARNING:
                    print_warning(text)
                case Event.STOPPING:
                    print_warning(f"{schedule.subject} is lost, or its lease may expire; trying to stop the command")


def _read_signal_numbers(signals: socket.socket) -> bytes:
    try:
        return signals.recv(4096, socket.MSG_DONTWAIT)
    except BlockingIOError:
        return b""


class _Helpers(NamedTuple):
    """The Python interpreter and the source code with which the supervisor and the relay are started."""

    python: str
    supervisor_source: bytes
    relay_source: bytes
    psutil_directory: Path


@cache
def load_helpers() -> _Helpers:
    """Read and cache the source code of the two helper processes, the supervisor and the relay.

    Call this before a long wait for a lock. If the package is upgraded during the wait, the source files may have been
    replaced or deleted by the time that the helpers are started.
    """
    # Resolve `sys.executable` now. It may be a symbolic link inside a virtual environment, and an upgrade during the
    # wait for the lock may delete that environment.
    python = os.path.realpath(sys.executable)
    psutil = Path(str(supervisor.load_psutil().__file__)).parent
    return _Helpers(python, Path(supervisor.__file__).read_bytes(), Path(relay.__file__).read_bytes(), psutil)


def _helper_command(name: str, source: bytes, descriptor: int) -> list[str]:
    """Return a command line for a Python process that reads `source` from a file descriptor and runs it."""
    python = load_helpers().python
    if not os.path.exists(python):  # Python itself was upgraded
        python = sys.executable
    program = f"import os; exec(compile(os.read({descriptor}, {len(source)}), 'kvclient {name}', 'exec'))"
    return [python, "-I", "-S", "-c", program]  # ignores the PYTHON* variables and site-packages


@contextmanager
def _start_supervisor(
    command: Sequence[bytes], variables: Mapping[str, str], notice_s: float
) -> Iterator[_SupervisorLink]:
    """Start the supervisor and the relay. Leaving the block stops the command, if it is still running."""
    helpers = load_helpers()
    if not helpers.psutil_directory.exists():
        fail(ExitCode.FAILED, "the command was not run, because kv-client was uninstalled meanwhile; start it again")
    with ExitStack() as stack:
        # If the supervisor is killed, its children become children of this process, which can then kill them.
        supervisor.adopt_orphans(is_enabled=True)
        stack.callback(supervisor.adopt_orphans, is_enabled=False)
        channel, other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        stack.enter_context(channel)
        # Both helpers start with all signals blocked. The supervisor restores the original mask for the command.
        with other_end, _signal_mask(blocked=signal.valid_signals()) as original_mask:
            other_end.set_inheritable(True)
            mask = " ".join(map(str, original_mask))
            channel.send(helpers.supervisor_source)
            python = _helper_command("supervisor", helpers.supervisor_source, other_end.fileno())
            arguments = [
                str(other_end.fileno()),
                str(notice_s),
                str(_GRACE_S),
                mask,
                str(helpers.psutil_directory.parent),
            ]
            process = subprocess.Popen([*python, *arguments, *command], env=variables, close_fds=False)  # noqa: S603
            stack.enter_context(process)
            stack.callback(channel.shutdown, socket.SHUT_RDWR)  # makes the supervisor stop the command and exit

            relay_process = subprocess.Popen(  # noqa: S603
                _helper_command("relay", helpers.relay_source, descriptor=0),
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=channel.fileno(),
                stderr=subprocess.DEVNULL,
            )
            stack.enter_context(relay_process)
            stack.callback(relay_process.kill)
            assert relay_process.stdin is not None, "it is a pipe"
            relay_process.stdin.write(helpers.relay_source)
        yield _SupervisorLink(channel, relay_process)


def _run_directly(
    command: Sequence[bytes],
    variables: Mapping[str, str],
    schedule: _StopSchedule,
    signals: socket.socket,
    on_ending: Callable[[], None],
) -> int | None:
    """Run a command without a supervisor, on systems other than Linux. The result is as for `_run_supervised`.

    Only the command's first process gets signals and is waited for.
    """
    with subprocess.Popen(command, env=variables, close_fds=False) as child:  # noqa: S603  # the user's own command
        signals.settimeout(_POLL_S)
        while child.poll() is None:
            stop_at = schedule.stop_at()
            if stop_at <= since_boot():
                child.terminate()
                with suppress(subprocess.TimeoutExpired):
                    child.wait(stop_at + schedule.notice_s - since_boot())
                child.kill()
                return None
            with suppress(TimeoutError):
                (number,) = signals.recv(1)
                if number == signal.SIGTERM:
                    on_ending()
                if not _is_keystroke(number):
                    child.send_signal(number)
    return child.returncode
