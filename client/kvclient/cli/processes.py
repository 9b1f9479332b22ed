"""Runs the user's commands. One that runs under a lock, a leadership or a membership ends before that does."""

import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

import click

from kvclient.api.lease import clock
from kvclient.blocking.api import LeaseHolder
from kvclient.cli.common import SIGNAL_EXIT_BASE, ExitCode, Interrupted, fail, raise_interrupted, signal_of

_GRACE_S: Final = 5.0  # the longest time between SIGTERM and SIGKILL
_NOTICE_SHARE: Final = 0.1  # the same, as a share of the TTL, if the lease is lost or running out
_MARGIN_SHARE: Final = 0.05  # the share of the TTL that is left at SIGKILL
_POLL_S: Final = 0.05

_TERMINATIONS: Final = [number for number in signal.Signals if number.name in ("SIGTERM", "SIGHUP")]
_KEYSTROKES: Final = [number for number in signal.Signals if number.name in ("SIGINT", "SIGQUIT")]


def run_command(command: Sequence[bytes], environment: Mapping[str, bytes], *, stdin: bytes) -> int:
    """Run a command, and return its exit code as a shell would report it.

    Raises:
        click.UsageError: If the command cannot be started.
        KeyboardInterrupt: If a signal told this process to end. The command has been stopped.
    """
    child = None
    try:
        with _reporting_failure_to_start(command):
            child = subprocess.Popen(command, env=_variables(environment), stdin=subprocess.PIPE)  # noqa: S603  # the user's own
        child.communicate(stdin)
    except KeyboardInterrupt as interrupt:
        try:
            if child is not None and _is_keystroke(signal_of(interrupt)):
                child.wait()
        finally:
            _stop(child)
        raise
    return _as_in_a_shell(child.returncode)


def _stop(child: subprocess.Popen[bytes] | None) -> None:
    if sys.platform == "linux":
        from kvclient.cli import supervisor  # noqa: PLC0415  # other commands need not wait for ctypes

        supervisor.stop_descendants(_GRACE_S)
    elif child is not None:
        child.terminate()
        child.wait()


def _variables(environment: Mapping[str, bytes]) -> dict[str, str]:
    # Windows takes only text, and its `os.fsdecode` refuses invalid UTF-8. Elsewhere, the child gets the same bytes.
    encoding = sys.getfilesystemencoding()
    return os.environ | {name: value.decode(encoding, "surrogateescape") for name, value in environment.items()}


@contextmanager
def _reporting_failure_to_start(command: Sequence[bytes]) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise click.UsageError(f"cannot run {os.fsdecode(command[0])}: {error.strerror}") from None


def _as_in_a_shell(exit_code: int) -> int:
    return exit_code if exit_code >= 0 else SIGNAL_EXIT_BASE - exit_code


@contextmanager
def _handling(signal_numbers: Iterable[int], handler: Callable[..., object]) -> Iterator[None]:
    with ExitStack() as stack:
        for number in signal_numbers:
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                stack.callback(signal.signal, number, signal.signal(number, handler))
        yield


@contextmanager
def interrupt_on_termination() -> Iterator[None]:
    """Raise `Interrupted` on SIGTERM and SIGHUP within the block, so that commands are stopped and locks released."""
    with _handling(_TERMINATIONS, raise_interrupted):
        yield


class _Schedule:
    """Decides when a command must end."""

    def __init__(self, holder: LeaseHolder) -> None:
        self._holder = holder._inner
        self._lost_at = math.inf
        self._held_until = 0.0
        self.interrupt: Interrupted | None = None

    def on_signal(self, number: int, _frame: object) -> None:
        if not _is_keystroke(number):
            self.interrupt = Interrupted(number)

    def deadlines(self) -> tuple[float, float]:
        """Return the times on `clock` for SIGTERM and, at the latest, for SIGKILL. Renewals postpone them."""
        ttl_s = self._holder._ttl_s
        notice_s = min(_GRACE_S, _NOTICE_SHARE * ttl_s)
        if held_until := self._holder._held_until():
            self._held_until = held_until
        else:
            self._lost_at = min(self._lost_at, clock())
        kill_at = min(self._held_until - _MARGIN_SHARE * ttl_s, self._lost_at + notice_s)
        return 0.0 if self.interrupt or not held_until else kill_at - notice_s, kill_at


def _is_keystroke(signal_number: int) -> bool:
    """Return whether a terminal has sent the signal to the command too, which decides what it means, as editors do."""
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


def run_while_held(command: Sequence[bytes], environment: Mapping[str, bytes], holder: LeaseHolder) -> int:
    """Run a command until all of its processes have ended. Stop them on a signal, or if `holder` may be lost.

    Returns:
        Its exit code, as a shell would report it.

    Raises:
        click.UsageError: If the command cannot be started.
        KeyboardInterrupt: If a signal told this process to end, or Ctrl-C ended the command.
        LeaseLost: If the command was stopped because `holder` was lost.
    """
    schedule = _Schedule(holder)
    run = _run_supervised if sys.platform == "linux" else _run_directly
    with _reporting_failure_to_start(command), _handling(_TERMINATIONS + _KEYSTROKES, schedule.on_signal):
        code, is_cut_short = run(command, _variables(environment), schedule)
    if schedule.interrupt:
        raise schedule.interrupt
    if code == -signal.SIGINT:
        raise KeyboardInterrupt
    if is_cut_short:
        if (loss := holder._inner.loss_error()) is not None:
            raise loss
        fail(ExitCode.FAILED, "the command was stopped because its lease was not renewed in time; a longer --ttl helps")
    return _as_in_a_shell(code)


def _run_supervised(command: Sequence[bytes], variables: Mapping[str, str], schedule: _Schedule) -> tuple[int, bool]:
    """Return the exit code, and whether the command was cut short. See `kvclient.cli.supervisor`."""
    from kvclient.cli import supervisor  # noqa: PLC0415  # other commands need not wait for ctypes

    with ExitStack() as stack:
        channel, other_end = map(stack.enter_context, socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        channel.send(supervisor.DEADLINES.pack(*(sent := schedule.deadlines())))
        supervisor.adopt_orphans(is_enabled=True)  # in case the supervisor is killed
        stack.callback(supervisor.adopt_orphans, is_enabled=False)
        arguments = [sys.executable, "-I", "-S", supervisor.__file__, str(other_end.fileno()), str(_GRACE_S)]
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # for the supervisor to inherit
        try:
            process = subprocess.Popen([*arguments, *command], env=variables, pass_fds=[other_end.fileno()])  # noqa: S603
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        other_end.close()
        answer = select.poll()
        answer.register(channel, select.POLLIN)
        while not answer.poll(1000 * _POLL_S):
            if (deadlines := schedule.deadlines()) != sent:
                with suppress(ConnectionError):  # the supervisor has just ended
                    channel.send(supervisor.DEADLINES.pack(*(sent := deadlines)))
        process.wait()
        try:
            report = channel.recv(supervisor.REPORT.size)
        except ConnectionResetError:  # it left deadlines unread, which is reported once, ahead of what it has sent
            report = channel.recv(supervisor.REPORT.size)
        if not report:
            supervisor.kill_descendants()
            fail(ExitCode.FAILED, f"the command was killed because its supervisor ended with {process.returncode}")
    error_number, code, is_cut_short = supervisor.REPORT.unpack(report)
    if error_number:
        raise OSError(error_number, os.strerror(error_number))
    return code, is_cut_short


def _run_directly(command: Sequence[bytes], variables: Mapping[str, str], schedule: _Schedule) -> tuple[int, bool]:
    """Do the same for the command's first process alone, on a system that cannot keep track of its descendants."""
    terminated_at = math.inf
    with subprocess.Popen(command, env=variables) as child:  # noqa: S603  # the user's own command
        while child.poll() is None:
            terminate_at, kill_at = schedule.deadlines()
            if terminate_at <= (now := clock()) < terminated_at:
                terminated_at = now
                child.terminate()
            elif now >= min(kill_at, terminated_at + _GRACE_S):
                child.kill()
            time.sleep(_POLL_S)
    return child.returncode, terminated_at < math.inf
