"""What all commands share: the options before the command, exit codes, and errors in one line.

A script must be able to tell "no" from "could not ask", and both from "nobody knows": hence the exit codes. Whatever
goes wrong ends here in one line on stderr, never in a traceback.

What arguments mean, where several commands take the same.

Commands that ours start: for each event, or while a lock is held.
"""

import enum
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final, NoReturn

import click

from kvclient._retry import validate_timeout
from kvclient._transport import parse_endpoints
from kvclient.errors import KvError, UnknownOutcome
from kvclient.keys import to_printable
from kvclient.lease import LeaseHolder
from kvclient.sync_client import Client

__all__ = [
    "BYTES",
    "INT64_MAX",
    "ErrorHandlingGroup",
    "ExitCode",
    "Settings",
    "Terminated",
    "check_non_negative",
    "parse_endpoints_option",
    "parse_lease_id",
    "parse_timeout_option",
    "preview",
    "print_error",
    "raise_on_sigterm",
    "run_command",
]


class ExitCode(enum.IntEnum):
    """0 is done. The help of ``kv-client`` lists them."""

    NEGATIVE = 1  # the answer: an absent key, a value that is not the one to swap
    USAGE = 2
    FAILED = 3  # nothing was written
    UNKNOWN_OUTCOME = 4  # whether something was written is unknown
    INTERRUPTED = 130  # as shells have it: 128 + SIGINT
    BROKEN_PIPE = 141  # 128 + SIGPIPE


@dataclass(frozen=True, slots=True)
class Settings:
    """The options before the command. ``output`` is None where the command's own default applies."""

    endpoints: tuple[str, ...]
    timeout_s: float
    output: str | None

    @contextmanager
    def client(self) -> Iterator[Client]:
        """A client for one command."""
        with Client(self.endpoints, timeout=self.timeout_s, pipelined=False) as client:
            yield client


class ErrorHandlingGroup(click.Group):
    """A group whose commands end with one line on stderr and an ``ExitCode`` where something goes wrong."""

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,
        **extra: Any,
    ) -> Any:
        if not standalone_mode:
            return super().main(args, prog_name, complete_var, standalone_mode=False, **extra)
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # gRPC's own lines about connections are nobody's answer
        if sys.stdout is not None and hasattr(sys.stdout, "reconfigure"):
            sys.stdout.reconfigure(errors="backslashreplace")  # a table in a locale without its letters
        try:
            code = super().main(args, prog_name, complete_var, standalone_mode=False, **extra)
        except click.UsageError as error:
            if isinstance(error, click.NoSuchOption) and self._has_option(error.option_name):
                _fail(ExitCode.USAGE, f"{error.option_name} goes before the command (see kv-client --help)")
            command_path = error.ctx.command_path if error.ctx is not None else "kv-client"
            _fail(ExitCode.USAGE, f"{error.format_message()} (see {command_path} --help)")
        except click.ClickException as error:
            _fail(ExitCode.USAGE, error.format_message())
        except click.Abort:  # an interrupt before the command began
            _fail(ExitCode.INTERRUPTED, "interrupted")
        sys.exit(code)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except UnknownOutcome as error:
            _fail(ExitCode.UNKNOWN_OUTCOME, str(error))
        except KvError as error:
            _fail(ExitCode.FAILED, str(error))
        except KeyboardInterrupt:
            if sys.stderr.isatty():
                click.echo(err=True)  # the terminal has written ^C there
            _fail(ExitCode.INTERRUPTED, "interrupted; whether a write that was under way is done is unknown")
        except BrokenPipeError:
            _silence_stdout()
            sys.exit(ExitCode.BROKEN_PIPE)
        except OSError as error:  # input is read with care for these: what is left is the output
            _silence_stdout()
            _fail(ExitCode.FAILED, f"the answer could not be written to standard output: {error.strerror}")

    def _has_option(self, option: str) -> bool:
        return any(option in param.opts for param in self.params)


def print_error(text: str) -> None:
    """One line on stderr."""
    click.echo(f"kv-client: {' '.join(text.split())}", err=True)


def parse_endpoints_option(ctx: click.Context, param: click.Parameter, value: str) -> tuple[str, ...]:
    """``--endpoints``; a wrong one is wrong usage."""
    try:
        return parse_endpoints(value)
    except ValueError as error:
        raise click.BadParameter(str(error), ctx=ctx, param=param) from None


def parse_timeout_option(ctx: click.Context, param: click.Parameter, value: float) -> float:
    """``--timeout``; a wrong one is wrong usage."""
    try:
        return validate_timeout(value)
    except ValueError as error:
        raise click.BadParameter(str(error), ctx=ctx, param=param) from None


def _fail(code: ExitCode, text: str) -> NoReturn:
    print_error(text)
    sys.exit(code)


def _silence_stdout() -> None:
    """What is still in its buffer cannot be written either: lest the interpreter try, and complain, at its end."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, sys.stdout.fileno())
    os.close(devnull)


BYTES = os.fsencode  # arguments as the bytes that the shell passed, UTF-8 or not
INT64_MAX = 2**63 - 1  # what the wire can carry
PREVIEW_BYTES_MAX = 200


def parse_lease_id(value: str) -> int:
    """In hexadecimal, as etcdctl has them and as they stand in the keys of locks."""
    try:
        number = int(value, 16)
    except ValueError:
        number = 0
    if not 0 < number <= INT64_MAX:
        raise click.BadParameter(f"{value!r} is no lease's id, which is a hexadecimal number such as 694d8a1f0c3e")
    return number


def check_non_negative(ctx: click.Context, param: click.Parameter, value: int) -> int:
    """A number from 0 on."""
    if not 0 <= value <= INT64_MAX:
        raise click.BadParameter(f"{value} is not between 0 and {INT64_MAX}", ctx=ctx, param=param)
    return value


def preview(raw: bytes) -> str:
    """For messages: at most ``SHOWN_BYTES_MAX`` of a value that may be a photo."""
    text = to_printable(raw[:PREVIEW_BYTES_MAX])
    return text if len(raw) <= PREVIEW_BYTES_MAX else f"{text}... ({len(raw)} bytes)"


SIGNAL_EXIT_BASE: Final = 128
"""Shells add it to the number of the signal that ended a command."""


class Terminated(KeyboardInterrupt):
    """SIGTERM came: whatever is held has to be given back, as after an interrupt."""


@contextmanager
def raise_on_sigterm() -> Iterator[None]:
    """Within it SIGTERM raises ``Terminated`` instead of ending the process on the spot."""

    def terminate(_number: int, _frame: FrameType | None) -> NoReturn:
        raise Terminated

    previous_handler = signal.signal(signal.SIGTERM, terminate)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def run_command(
    command: Sequence[bytes],
    environment: Mapping[str, bytes],
    *,
    stdin: bytes | None = None,
    lock: LeaseHolder | None = None,
) -> int:
    """Runs it to its end; returns its exit code as a shell would. It is terminated when ``held`` is lost, or we are."""
    variables = {**os.environb, **{os.fsencode(name): value for name, value in environment.items()}}
    try:
        stdin_pipe = None if stdin is None else subprocess.PIPE
        child = subprocess.Popen(command, env=variables, stdin=stdin_pipe)  # noqa: S603  # what the caller asked for
    except OSError as error:
        raise click.UsageError(f"{os.fsdecode(command[0])} cannot be run: {error.strerror}") from None
    if lock is not None:
        threading.Thread(target=_terminate_when_lost, args=(lock, child), daemon=True).start()
    try:
        child.communicate(stdin)
    except Terminated:
        child.terminate()
        child.wait()
        raise
    except KeyboardInterrupt:
        child.wait()  # the terminal interrupted it too
        raise
    return child.returncode if child.returncode >= 0 else SIGNAL_EXIT_BASE - child.returncode


def _terminate_when_lost(lock: LeaseHolder, child: "subprocess.Popen[bytes]") -> None:
    lock.wait_until_lost()
    with suppress(ProcessLookupError):
        child.terminate()
