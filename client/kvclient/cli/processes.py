"""Runs the user's commands. A command under a lock or a leadership is stopped before its lease can expire."""

import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final, NoReturn

import click

from kvclient.api.keep_alive import clock
from kvclient.blocking.api import LeaseHolder
from kvclient.cli import relay, supervisor
from kvclient.cli.common import SIGNAL_EXIT_BASE, ExitCode, Interrupted, fail, print_error, raise_interrupted, signal_of

_GRACE_S: Final = 30.0  # between SIGTERM and SIGKILL while the lease is healthy; Kubernetes has the same default
_NOTICE_SHARE: Final = 0.1  # the share of the TTL between SIGTERM and SIGKILL if the lease is lost or running out
_NOTICE_MAX_S: Final = 5.0
_MARGIN_SHARE: Final = 0.05  # the share of the TTL that is left at SIGKILL
_POLL_S: Final = 0.05


def _signals(*names: str) -> set[int]:
    return {number for number in signal.Signals if number.name in names}  # Windows lacks most


_TERMINATIONS: Final = _signals("SIGTERM", "SIGHUP")
_KEYSTROKES: Final = _signals("SIGINT", "SIGQUIT")
# These signals act on `kv-client` itself, so a suspended job stops renewing its lease.
_JOB_CONTROL: Final = _signals("SIGSTOP", "SIGTSTP", "SIGTTIN", "SIGTTOU", "SIGCONT")
# The rest cannot be caught, or are about this process itself.
_NOT_FORWARDED: Final = _JOB_CONTROL | _signals("SIGKILL", "SIGCHLD", "SIGSEGV", "SIGBUS", "SIGFPE", "SIGILL")


def replace_process(command: Sequence[bytes], variables: Mapping[str, str]) -> NoReturn:
    """Replace this process with a command, which starts as it does under `env` with these additional variables.

    Raises:
        OSError: If the command cannot be started.
    """
    if sys.platform == "win32":  # its `exec` returns to the shell without waiting for the command
        signal.signal(signal.SIGINT, lambda *_: None)
        sys.exit(subprocess.call(command, env={**os.environ, **variables}))  # noqa: S603  # the user's own command
    supervisor.restore_signals()
    supervisor.restore_locale(os.getpid())
    os.environ.update(variables)
    error_number = supervisor.execute(list(command))
    raise OSError(error_number, os.strerror(error_number))


def run_command(command: Sequence[bytes], environment: Mapping[str, bytes], *, stdin: bytes) -> int:
    """Run a command, and return its exit code as a shell would report it.

    Raises:
        click.UsageError: If the command cannot be started.
        KeyboardInterrupt: If a signal told this process to end. The command has been stopped.
    """
    child = None
    try:
        with _reporting_failure_to_start(command):
            child = subprocess.Popen(command, env=_child_environment(environment), stdin=subprocess.PIPE)  # noqa: S603  # the user's own
        child.communicate(stdin)
    except KeyboardInterrupt as interrupt:
        try:
            if child is not None and _is_keystroke(signal_of(interrupt)):
                child.wait()
        finally:
            _stop(child)
        raise
    return child.returncode if child.returncode >= 0 else SIGNAL_EXIT_BASE - child.returncode


def _stop(child: subprocess.Popen[bytes] | None) -> None:
    if sys.platform == "linux":
        supervisor.stop_descendants(_NOTICE_MAX_S)
    elif child is not None:
        child.terminate()
        child.wait()


def _child_environment(environment: Mapping[str, bytes]) -> dict[str, str]:
    # Windows takes only text, and its `os.fsdecode` refuses invalid UTF-8. Elsewhere, the child gets the same bytes.
    encoding = sys.getfilesystemencoding()
    return os.environ | {name: value.decode(encoding, "surrogateescape") for name, value in environment.items()}


@contextmanager
def _reporting_failure_to_start(command: Sequence[bytes]) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise click.UsageError(f"cannot run {os.fsdecode(command[0])}: {error.strerror}") from None


@contextmanager
def _handling(signal_numbers: Iterable[int], handler: Callable[..., object] | signal.Handlers) -> Iterator[None]:
    with ExitStack() as stack:
        for number in signal_numbers:
            previous = signal.signal(number, handler)
            stack.callback(signal.signal, number, previous or signal.SIG_DFL)
        yield


def _unless_ignored(signal_numbers: Iterable[int]) -> list[int]:
    return [number for number in signal_numbers if signal.getsignal(number) != signal.SIG_IGN]  # as under nohup


@contextmanager
def interrupt_on_termination() -> Iterator[None]:
    """Raise `Interrupted` on SIGTERM and SIGHUP within the block, so that commands are stopped and locks released."""
    with _handling(_unless_ignored(_TERMINATIONS), raise_interrupted):
        yield


class _StopSchedule:
    """Decides when a command gets SIGTERM. SIGKILL follows `notice_s` later, before the lease can expire."""

    def __init__(self, holder: LeaseHolder) -> None:
        self._holder = holder._inner
        self._stop_at = 0.0
        self.notice_s = min(_NOTICE_MAX_S, _NOTICE_SHARE * self._holder._ttl_s)

    def stop_at(self) -> float:
        """Return the time on `clock` for SIGTERM. Renewals postpone it, and a loss brings it forward."""
        if held_until := self._holder._held_until():
            self._stop_at = held_until - _MARGIN_SHARE * self._holder._ttl_s - self.notice_s
        else:
            self._stop_at = min(self._stop_at, clock())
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
    holder: LeaseHolder,
    *,
    on_ending: Callable[[], None] = lambda: None,
) -> int:
    """Run a command as it would run alone, and then release `holder`. Stop the command if `holder` may be lost.

    `kvclient.cli.supervisor` says which of the command's processes are waited for, stopped or left running.

    Args:
        on_ending: Called before SIGTERM is passed on, and when the first process ends before the others.

    Returns:
        The exit code of the command's first process, or minus N if signal N killed it. The result is also minus N if
        the first process exited with 0, and signal N then stopped the remaining processes. See `exit_like_command`.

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
    with _catching(_unless_ignored(forwarded)) as signals:
        with _reporting_failure_to_start(command):
            code = run(command, _child_environment(environment), _StopSchedule(holder), signals, on_ending)
        if code is not None:
            holder.release()  # here, where a signal that was meant for the command cannot interrupt it
    if code is None:
        loss = holder._inner.loss_error()
        if loss is not None:
            raise loss
        fail(ExitCode.FAILED, "the command was stopped because its lease was not renewed in time; a longer --ttl helps")
    return code


def exit_like_command(code: int) -> NoReturn:
    """End this process in the way that the command ended. `code` is the result of `run_while_held`.

    If a signal killed the command, this raises `Interrupted`, and `until_interrupted` then exits by the same signal.
    """
    if code < 0 and sys.platform != "win32":
        import resource  # noqa: PLC0415  # Windows lacks it

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # this process's core file would replace the command's
        raise Interrupted(-code)
    sys.exit(code)


@contextmanager
def _blocking_only(signal_numbers: Iterable[int]) -> Iterator[Iterable[int]]:
    """Block exactly these signals within the block, and yield those that were blocked before."""
    previous = signal.pthread_sigmask(signal.SIG_SETMASK, signal_numbers)
    try:
        yield previous
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


@contextmanager
def _catching(signal_numbers: Iterable[int]) -> Iterator[socket.socket]:
    """Yield a socket that receives a byte for each signal, which has no other effect."""
    with ExitStack() as stack:
        receiver, sender = map(stack.enter_context, socket.socketpair())
        sender.setblocking(False)
        previous_fd = signal.set_wakeup_fd(sender.fileno(), warn_on_full_buffer=False)
        stack.callback(signal.set_wakeup_fd, previous_fd)
        with _handling(signal_numbers, lambda *_: None):
            yield receiver


def _run_supervised(
    command: Sequence[bytes],
    variables: Mapping[str, str],
    schedule: _StopSchedule,
    signals: socket.socket,
    on_ending: Callable[[], None],
) -> int | None:
    """Return the exit code, or None if the command was cut short. See `kvclient.cli.supervisor`."""
    # The supervisor starts before `_handling`, so that it inherits which signals are ignored. Ignored signals are then
    # forwarded too, because the command may install handlers for them.
    with (
        _supervisor(command, variables, schedule.notice_s) as (channel, forward),
        _handling(signal.valid_signals() - _NOT_FORWARDED, lambda *_: None),
        _blocking_only(()),  # unblocks all signals
    ):
        inputs = select.poll()
        inputs.register(channel, select.POLLIN)
        inputs.register(signals, select.POLLIN)
        sent_stop_at = None
        has_first_ended = False
        stop_code = None  # what replaces an exit code of 0, as decided by the first request to stop
        while True:
            stop_at = schedule.stop_at()
            if stop_at != sent_stop_at:
                sent_stop_at = stop_at
                with suppress(ConnectionError):  # the supervisor has just ended
                    channel.send(supervisor.DEADLINE.pack(stop_at))

            ready = dict(inputs.poll(1000 * _POLL_S))
            # Read the signals even if their socket is not in `ready`: a signal's handler runs after `poll` has ended.
            for number in _read_signal_numbers(signals):
                if number == signal.SIGTERM:
                    on_ending()
                if stop_code is None and number in supervisor.STOP_SIGNALS:
                    stop_code = -number if has_first_ended else 0
                forward(number)

            if channel.fileno() not in ready:
                continue
            match _receive_report(channel):
                case supervisor.EXITED, code, _:
                    if code == 0 and stop_code is not None:
                        return stop_code
                    return code
                case supervisor.CUT_SHORT, _, _:
                    return None
                case supervisor.NOT_STARTED, error_number, _:
                    raise OSError(error_number, os.strerror(error_number))
                case supervisor.FIRST_ENDED, _, _:
                    has_first_ended = True
                    on_ending()
                    forward(signal.SIGCHLD)  # tells the supervisor that all earlier signals have been forwarded
                case supervisor.WARNING, _, text:
                    _warn_without_waiting(text.rstrip(b"\0").decode(errors="replace"))


def _read_signal_numbers(signals: socket.socket) -> bytes:
    try:
        return signals.recv(4096, socket.MSG_DONTWAIT)
    except BlockingIOError:
        return b""


def _warn_without_waiting(text: str) -> None:
    """Print a warning, unless stderr is full or broken.

    A write to a full stderr would block the loop that sends new deadlines to the supervisor. A write to a broken
    stderr would cause a SIGPIPE, which would be forwarded to the command.
    """
    stderr = select.poll()
    stderr.register(2, select.POLLOUT)
    if stderr.poll(0) == [(2, select.POLLOUT)]:
        with suppress(OSError):
            print_error(text)


@contextmanager
def _supervisor(
    command: Sequence[bytes], variables: Mapping[str, str], notice_s: float
) -> Iterator[tuple[socket.socket, Callable[[int], None]]]:
    """Yield a socket to a new supervisor, and a function that passes on a signal. The command ends with the block."""

    def forward(number: int) -> None:
        assert relayer.stdin is not None, "it is a pipe"
        with suppress(ConnectionError):  # the supervisor has just ended
            if relayer.poll() is None and not supervisor.is_suspended(relayer.pid):
                relayer.stdin.write(bytes([number]))
            else:
                channel.send(bytes([number, False]))  # without the relay, assume that only this process got it

    python = [sys.executable, "-I", "-S"]
    with ExitStack() as stack:
        supervisor.adopt_orphans(is_enabled=True)  # in case the supervisor is killed
        stack.callback(supervisor.adopt_orphans, is_enabled=False)
        channel, other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        stack.enter_context(channel)
        with other_end, _blocking_only(signal.valid_signals()) as blocked:  # for both processes to inherit
            other_end.set_inheritable(True)
            mask = " ".join(map(str, blocked))
            arguments = [supervisor.__file__, str(other_end.fileno()), str(notice_s), str(_GRACE_S), mask]
            process = subprocess.Popen([*python, *arguments, *command], env=variables, close_fds=False)  # noqa: S603
            stack.enter_context(process)
            stack.callback(channel.shutdown, socket.SHUT_RDWR)

            relayer = subprocess.Popen(  # noqa: S603
                [*python, relay.__file__],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=channel.fileno(),
                stderr=subprocess.DEVNULL,
            )
            stack.enter_context(relayer)
            stack.callback(relayer.kill)
        yield channel, forward


def _receive_report(channel: socket.socket) -> tuple[int, int, bytes]:
    try:
        report = channel.recv(supervisor.REPORT.size)
    except ConnectionResetError:  # raised once if the supervisor exited with messages unread; its reports follow
        report = channel.recv(supervisor.REPORT.size)
    if not report:
        supervisor.kill_descendants()
        fail(ExitCode.FAILED, "the command was killed because its supervisor process ended unexpectedly")
    return supervisor.REPORT.unpack(report)


def _run_directly(
    command: Sequence[bytes],
    variables: Mapping[str, str],
    schedule: _StopSchedule,
    signals: socket.socket,
    on_ending: Callable[[], None],
) -> int | None:
    """Like `_run_supervised`, but only for the first process, on a system that cannot keep track of descendants."""
    with subprocess.Popen(command, env=variables, close_fds=False) as child:  # noqa: S603  # the user's own command
        signals.settimeout(_POLL_S)
        while child.poll() is None:
            stop_at = schedule.stop_at()
            if stop_at <= clock():
                child.terminate()
                with suppress(subprocess.TimeoutExpired):
                    child.wait(stop_at + schedule.notice_s - clock())
                child.kill()
                return None
            with suppress(TimeoutError):
                (number,) = signals.recv(1)
                if number == signal.SIGTERM:
                    on_ending()
                if not _is_keystroke(number):
                    child.send_signal(number)
    return child.returncode
