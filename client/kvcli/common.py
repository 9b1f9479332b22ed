"""Code shared by the `kv-client` commands: global settings, option parsing and error reporting."""

import enum
import logging
import os
import re
import select
import shutil
import signal
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, BinaryIO, Final, NoReturn, TextIO, TypeVar

import click
from kvclient import model
from kvclient.errors import (
    Compacted,
    DeadlineExceeded,
    KvError,
    NoLeader,
    NotAcquired,
    PasswordOutdated,
    PermissionDenied,
    TlsError,
    Unauthenticated,
    Unavailable,
    UnknownOutcome,
)
from kvclient.model.arguments import Moment
from kvclient.model.keys import to_printable
from kvclient.model.values import VALUE_BYTES_MAX
from kvclient.shared.contexts import CLUSTER_VARIABLES, DEFAULT_CONTEXT
from kvclient.shared.endpoints import absolute_urls
from kvclient.tools import MESSAGE_TOO_LARGE, PERMISSION_DENIED, CommandClient
from kvcommon.key_text import cut_at_key_text
from kvcommon.limits import InputTooLarge, read_limited
from kvcommon.shell import join, quote

from kvcli import denials, diagnosis
from kvcli.parsing.credentials import CredentialOptions
from kvcli.parsing.dispatch import split_global_options
from kvcli.parsing.sections import SectionedGroup

T = TypeVar("T")

BYTES = os.fsencode  # click type that recovers an argument's raw bytes
INT64_MAX = 2**63 - 1
OUTPUT_FORMATS: Final = click.Choice(["plain", "json", "table"])
PREVIEW_BYTES_MAX = 200
SIGNAL_EXIT_BASE: Final = 128  # shells report termination by signal N as 128 + N

_SEPARATORS: Final = (b"/", b":", b".", b"-", b"_", b"|", b"\\")
_BINARY: Final = re.compile(rb"[\x00-\x08\x0e-\x1f]")  # control characters that text does not have
_CRLF_ADVICE: Final = "if it comes from a script or file with CRLF line ends, convert that file with dos2unix"
_STDERR_FD: Final = 2
_OTHER_NAMES_FOR_ENDPOINTS: Final = ("--server", "--servers", "--host", "--port", "--address", "--url", "--endpoint")
# A key of click's `Context.meta`, which all nested contexts share. `Settings.connect` sets it to True if the command
# may write.
MAY_WRITE: Final = "kvclient.may_write"
# Keys of `Context.meta` in `kv-client batch`: the number of the line that is running, and of the last line for which
# `print_error` was called.
BATCH_LINE: Final = "kvclient.batch_line"
BATCH_LINE_REPORTED: Final = "kvclient.batch_line_reported"


class ExitCode(enum.IntEnum):
    """Non-zero exit codes, which let scripts distinguish a negative result, a failure and an unknown outcome."""

    NEGATIVE_RESULT = 1  # for example, key not found or comparison failed
    USAGE = 2
    FAILED = 3  # nothing was written
    UNKNOWN_OUTCOME = 4  # the write may have been applied
    INTERRUPTED = 130  # 128 + SIGINT
    BROKEN_PIPE = 141  # 128 + SIGPIPE


class Interrupted(KeyboardInterrupt):
    """Raised when a signal tells the process to exit.

    It is a `KeyboardInterrupt`, so it causes the same cleanup as Ctrl-C.
    """

    def __init__(self, signal_number: int) -> None:
        self.signal_number = signal_number


@dataclass(frozen=True)
class Settings:
    """The global options. An `output` of None selects the command's default format."""

    # The endpoints from --endpoints, KV_ENDPOINTS or the default. If a saved context applies, its settings replace both
    # this field and `given_credentials`. Commands must therefore read the properties `endpoints` and `credentials`,
    # which take the context into account.
    given_endpoints: str
    timeout_s: float
    output: str | None
    given_credentials: CredentialOptions
    has_default_endpoints: bool  # neither --endpoints nor KV_ENDPOINTS was given
    has_default_timeout: bool  # neither --timeout nor KV_TIMEOUT was given
    shared_client: CommandClient | None = None  # the client of the batch, if the command is a line of `kv-client batch`

    @cached_property
    def _cluster(self) -> tuple[str, CredentialOptions]:
        """The endpoints and credentials, after applying the context.

        They are computed on first use, so that `--help` and `context use` still work if the selected context is broken.
        """
        return self.given_credentials.apply_context(self.given_endpoints)

    @property
    def endpoints(self) -> str:
        """The endpoints to connect to, separated by commas."""
        return self._cluster[0]

    @property
    def credentials(self) -> CredentialOptions:
        """The credentials for `endpoints`."""
        return self._cluster[1]

    @property
    def in_cluster(self) -> str:
        """A phrase that identifies the cluster in a confirmation prompt, such as " in the context prod"."""
        return self.credentials.in_context or f" at {self.endpoints}"

    def connect(self, *, writes: bool, spreads: bool = False) -> CommandClient:
        """Create a client that is closed when the command ends.

        `writes` says whether the command may change anything in the cluster. If such a command cannot print its output,
        it exits with `ExitCode.UNKNOWN_OUTCOME` instead of `ExitCode.FAILED`.

        With `spreads`, the endpoints are tried in random order. That spreads the load of commands that run on many
        machines, such as `watch`.

        Otherwise the endpoints are tried in the given order, so that consecutive commands reach the same node. A
        command leaves its retry session behind, and only the node that served the command knows that the session is
        finished. That node deletes one finished session whenever it opens a new one. So if consecutive commands use the
        same node, their sessions do not pile up.
        """
        denials.note_command()
        ctx = click.get_current_context()
        if writes:
            ctx.meta[MAY_WRITE] = True
        if self.shared_client is not None:
            return self.shared_client
        timeout_s = None if self.has_default_timeout else self.timeout_s
        client = self.credentials.connect(CommandClient, self.endpoints, timeout=timeout_s, shuffle_endpoints=spreads)
        return ctx.with_resource(client)

    def sharing(self, client: CommandClient, *, output: str | None) -> "Settings":
        """Return the settings for one command of a batch, whose `connect` returns `client`."""
        settings = replace(self, output=output, shared_client=client)
        vars(settings)["_cluster"] = self._cluster  # keeps the batch's context, and the password that was entered
        return settings

    def connection_options(self) -> str:
        """Return the shell-quoted options with which another command can reach this cluster. They include no password.

        The context or the endpoints are always included, because another shell may default to another cluster.
        """
        name = self.credentials.context_name
        cluster = ["--context", name] if name else ["--endpoints", absolute_urls(self.endpoints)]
        return join([*cluster, *self.credentials.public_arguments()])

    def child_variables(self) -> dict[str, str]:
        """Return the environment variables to change, so that a child process follows this command's choice of context.

        If this command uses a saved context, the child gets the context's name in `KV_CONTEXT`. Otherwise the child
        gets `KV_CONTEXT=default`, so that it uses no context either, even if someone selects a context while it runs.

        An empty value in the result means that the caller must unset the variable.
        """
        if name := self.credentials.context_name:
            return dict.fromkeys(CLUSTER_VARIABLES, "") | {"KV_CONTEXT": name}
        return {"KV_CONTEXT": DEFAULT_CONTEXT}

    def explain(self, error: KvError) -> str:
        """Return the error's text, with its cause and a remedy if they can be found. This may contact the server."""
        if isinstance(error, PermissionDenied) and f"{PERMISSION_DENIED}: " not in str(error):  # or the node says why
            return f"{error}; {denials.describe(self.credentials)}"
        if isinstance(error, Unauthenticated) and not self.credentials.user:
            return f"{error}; log in with --user or --cert"
        if MESSAGE_TOO_LARGE in error.message:
            return f"{error}; by default, a node accepts 1.5 MiB in one request (see its --max-request-bytes)"
        if isinstance(error, Compacted):
            return (
                f"{error}; `kv-client history KEY {self.connection_options()}` lists the values that are still retained"
            )
        has_endpoints_option = "endpoints" in self.credentials.on_command_line
        if isinstance(error, TlsError) and has_endpoints_option and (variables := self.credentials.tls_variables()):
            return f"{error}; the certificates come from {', '.join(variables)}, which may be for another cluster"
        if isinstance(error, TlsError | PasswordOutdated):
            return str(error)
        # Look for a cause only if the error suggests an outage. That includes timeouts, because a leader that has just
        # lost its quorum accepts requests and leaves them unanswered.
        if not isinstance(error, Unavailable | DeadlineExceeded | UnknownOutcome):
            return str(error)
        if diagnosis.is_listening(error.endpoint):
            advice = self._describe_missing_quorum(error)
        elif self.credentials.context_name:
            advice = f"this endpoint comes from the context {self.credentials.context_name}"
        elif self.has_default_endpoints:
            advice = diagnosis.advise_on_default_endpoint()
        else:
            advice = None
        return f"{error}; {advice}" if advice else str(error)

    def _describe_missing_quorum(self, error: KvError) -> str | None:
        """Ask the node that returned `error` which voters it cannot reach, and return a message that lists them.

        Return None if the node has a quorum or gives no useful answer.
        """
        endpoint = error.endpoint
        url = f"https://{endpoint}" if "https://" in self.endpoints.lower() else endpoint
        timeout_s = min(self.timeout_s, diagnosis.TIMEOUT_S)
        try:
            with self.credentials.connect(CommandClient, url, timeout=timeout_s, exactly_once=False) as client:
                return diagnosis.describe_missing_quorum(client.members(serializable=True))
        # A node that has not caught up with the cluster refuses to list the members. The text of that refusal may say
        # more than the original "no leader" error, and in that case it is returned as the explanation.
        except Unavailable as refusal:
            says_more = isinstance(error, NoLeader) and not isinstance(refusal, NoLeader)
            return str(refusal).removeprefix(f"{endpoint}: ") if says_more else None
        except (KvError, click.UsageError, KeyboardInterrupt):  # the original error matters more
            return None


class ErrorHandlingGroup(SectionedGroup):
    """A command group that reports each error as one line on stderr and an `ExitCode`, without a traceback."""

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,
        **extra: Any,
    ) -> Any:
        """Run the command line and report usage errors."""
        if not standalone_mode:
            return super().main(args, prog_name, complete_var, standalone_mode=False, **extra)
        if sys.stdout is not None and hasattr(sys.stdout, "reconfigure"):
            sys.stdout.reconfigure(errors="backslashreplace")  # the locale may be unable to encode table contents
        try:
            code = super().main(args, prog_name, complete_var, standalone_mode=False, **extra)
        except click.ClickException as error:
            fail(ExitCode.USAGE, explain_usage_error(error))
        except click.Abort:  # an interrupt before the command began
            fail(ExitCode.INTERRUPTED, "interrupted")
        sys.exit(code)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the global options, which may come before or after the command's name."""
        options, other_words = split_global_options(self, args)
        return super().parse_args(ctx, options + other_words)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand and map its exceptions to exit codes."""
        try:
            return super().invoke(ctx)
        except KvError as error:
            fail_with(ctx.obj, error)
        except KeyboardInterrupt as interrupt:
            if sys.stderr.isatty():
                click.echo(err=True)  # start a new line after the terminal's ^C
            print_error("interrupted; the outcome of any in-flight write is unknown")
            exit_by_signal(interrupt)
        except UnicodeError:
            fail(ExitCode.USAGE, "names and passwords must be valid UTF-8")
        except BrokenPipeError:
            exit_after_broken_pipe()
        except OSError as error:  # commands handle input errors themselves, so this is an output error
            _silence(sys.stdout)
            text = f"cannot write to standard output: {error.strerror}"
            if ctx.meta.get(MAY_WRITE):
                fail(ExitCode.UNKNOWN_OUTCOME, f"{text}; the change may have been applied, so check before you retry")
            fail(ExitCode.FAILED, text)


def explain_usage_error(error: click.ClickException) -> str:
    """Return the error's text, with a pointer to the command's help."""
    if not isinstance(error, click.UsageError):
        return error.format_message()
    command_path = error.ctx.command_path if error.ctx is not None else "kv-client"
    text = _explain_unknown_option(error) if isinstance(error, click.NoSuchOption) else error.format_message()
    return f"{text} (see {command_path} --help)"


def _explain_unknown_option(error: click.NoSuchOption) -> str:
    """Return the error's text, with a hint if the option was probably meant as `--endpoints` or as an argument."""
    text = error.format_message()
    # For options such as --server, suggest --endpoints. Click's own suggestion would mislead, because click compares
    # only spellings, and so suggests --user for --server.
    if error.option_name in _OTHER_NAMES_FOR_ENDPOINTS:
        text = f"No such option {error.option_name!r}. Did you mean '--endpoints'?"
    if error.ctx is not None and any(param.name == "command" for param in error.ctx.command.params):
        return f"{text} Write -- before a COMMAND that has options"
    return f"{text} Write -- before a negative number" if error.option_name[1:].isdigit() else text


def key_argument(key: bytes) -> str:
    """Quote `key` as the last argument of a suggested command."""
    return f"-- {quote(key)}" if key.startswith(b"-") else quote(key)


def prefix_hint(key: bytes) -> str:
    """Return a hint to use `--prefix` if `key` looks like a folder or a pattern, and otherwise ""."""
    if not key.endswith((b"/", b"*")):
        return ""
    stem = key.rstrip(b"*")
    spelling = stem + b"*" if is_bare_name(stem) else stem
    return f"; for all keys that begin with '{preview(stem)}', use --prefix {key_argument(spelling)}"


def advise_on_prefix(name: bytes) -> str:
    """Return the two ways to say which keys a prefix such as `shop` means."""
    return (
        f"for only the folder, use `--prefix {key_argument(name + b'/')}`, "
        f"and for all keys that begin with '{preview(name)}', use `--prefix {key_argument(name + b'*')}`"
    )


def escape_unprintable(text: str) -> str:
    """Escape the characters that a terminal would obey or hide, such as ESC or a carriage return."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def show_outer_spaces(text: str) -> str:
    """Put `text` in quotes if it begins or ends with a space, which could not be seen otherwise."""
    return text if text == text.strip(" ") else f"'{text}'"


def print_error(text: str) -> None:
    """Print `text` as one line on stderr. A failure to print is ignored, so that it cannot change the exit code."""
    one_line = escape_unprintable(" ".join(line.strip() for line in cut_at_key_text(text).rstrip().split("\n")))
    ctx = click.get_current_context(silent=True)
    if ctx is not None and (line_number := ctx.meta.get(BATCH_LINE)):
        one_line = f"line {line_number}: {one_line}"
        ctx.meta[BATCH_LINE_REPORTED] = line_number
    try:
        click.echo(f"kv-client: {one_line}", err=True)
    except OSError:
        _silence(sys.stderr)


def print_warning(text: str) -> None:
    """Print like `print_error`, except that on Linux the line is dropped if stderr is a full or broken pipe.

    Writing to a full pipe would block the threads that keep a distributed lock alive. Writing to a broken pipe would
    cause a SIGPIPE, which `kv-client lock` would forward to the user's command.
    """
    if sys.platform == "linux":
        stderr = select.poll()
        stderr.register(_STDERR_FD, select.POLLOUT)
        if stderr.poll(0) != [(_STDERR_FD, select.POLLOUT)]:
            return
    print_error(text)


class WarningPrinter(logging.Handler):
    """Prints the client's log records with `print_warning`."""

    def emit(self, record: logging.LogRecord) -> None:
        """Print the record's message."""
        print_warning(self.format(record))


def refuse_other_user(ctx: click.Context, _parameter: click.Parameter, command: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Refuse to run a COMMAND if `--user` or `--cert` overrides the credentials of a context (a click callback).

    COMMAND would inherit the context but not these options. It would thus get the rights of the context's own user,
    which the options were meant to replace.
    """
    if not command or ctx.obj is None:  # `ctx.obj` is None if the line is only parsed, as for shell completion
        return command
    credentials: CredentialOptions = ctx.obj.credentials
    if credentials.context_name and credentials.on_command_line & {"user", "cert"}:
        problem = (
            "COMMAND does not inherit --user or --cert, so it would act as the user of the context "
            f"{credentials.context_name}"
        )
        raise click.UsageError(f"{problem}; add a context for the user that you want, and select it with --context")
    return command


def checked_by(check: Callable[[Any], object]) -> Callable[[click.Context, click.Parameter, Any], Any]:
    """Return a click callback that calls `check` on an option's value, and reports a ValueError as a usage error.

    Passing `check` as the option's `type=` would be simpler, but click 8.1 would print the rejected value instead of
    the error's message.
    """

    def callback(_ctx: click.Context, _param: click.Parameter, value: Any) -> Any:
        try:
            check(value)
        except ValueError as error:
            raise click.BadParameter(str(error)) from None
        return value

    return callback


def fail(code: ExitCode, text: str) -> NoReturn:
    """Print an error and exit."""
    print_error(text)
    sys.exit(code)


def fail_with(settings: Settings, error: KvError) -> NoReturn:
    """Explain the error of a request, and exit with its code."""
    if isinstance(error, NotAcquired):
        fail(ExitCode.NEGATIVE_RESULT, error.message)
    fail(ExitCode.UNKNOWN_OUTCOME if isinstance(error, UnknownOutcome) else ExitCode.FAILED, settings.explain(error))


def fail_on_errors(errors: Iterable[KvError | str | None]) -> None:
    """Print each error that is not None, and exit with `ExitCode.FAILED` if there was any."""
    texts = [str(error) for error in errors if error is not None]
    for text in texts:
        print_error(text)
    if texts:
        sys.exit(ExitCode.FAILED)


def run_writes(settings: Settings, writes: Sequence[Callable[[], object]]) -> None:
    """Make several writes in order.

    If a write other than the first fails, exit with `ExitCode.UNKNOWN_OUTCOME`. `ExitCode.FAILED` would wrongly say
    that nothing was written.
    """
    for applied_count, write in enumerate(writes):
        try:
            write()
        except KvError as error:
            if not applied_count:
                raise
            progress = f"{applied_count} of {len(writes)} changes were applied, so run the command again"
            fail(ExitCode.UNKNOWN_OUTCOME, f"{settings.explain(error)}; {progress}")


def raise_interrupted(signal_number: int, _frame: object) -> NoReturn:
    """Handle a signal by raising `Interrupted`."""
    raise Interrupted(signal_number)


def signal_of(interrupt: KeyboardInterrupt) -> int:
    """Return the number of the signal that caused an interrupt."""
    return interrupt.signal_number if isinstance(interrupt, Interrupted) else signal.SIGINT


def exit_by_signal(interrupt: KeyboardInterrupt) -> NoReturn:
    """Terminate this process with the same signal that caused `interrupt`.

    A shell script that runs `kv-client` stops on Ctrl-C only if `kv-client` dies of the signal. After an ordinary exit
    with an error code, the script would continue with its next line.
    """
    number = signal_of(interrupt)
    if sys.platform != "win32":
        if number != signal.SIGKILL:
            signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    sys.exit(SIGNAL_EXIT_BASE + number)  # reached on Windows, and as PID 1 of a container, which survives the signal


def exit_after_broken_pipe() -> NoReturn:
    """Exit without a message, with the code that a shell reports for a program killed by SIGPIPE."""
    _silence(sys.stdout)
    sys.exit(ExitCode.BROKEN_PIPE)


def _silence(stream: TextIO) -> None:
    """Redirect a stream to /dev/null so that flushing it at exit does not fail again."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, stream.fileno())
    os.close(devnull)


def refuse_carriage_return(name: bytes) -> None:
    """Raise a usage error if a key, prefix or name has a carriage return, unless it is binary data.

    A script with CRLF line ends adds one to the last word of each line, and to each variable that it sets. Commands
    that read, delete or restore keys call this function only if they find nothing, so that such keys stay reachable.
    """
    if b"\r" in name and not _BINARY.search(name):
        raise click.UsageError(f"'{preview(name)}' contains a carriage return (\\r); {_CRLF_ADVICE}")


def parse_key(text: str) -> bytes:
    """Return the raw bytes of a key, prefix or name that the command may create (a click type)."""
    key = os.fsencode(text)
    refuse_carriage_return(key)
    return key


def parse_value(text: str) -> bytes:
    """Return the raw bytes of a value (a click type). Refuse a single line that ends with a carriage return."""
    value = os.fsencode(text)
    if value.endswith(b"\r") and b"\n" not in value:  # the value is not shown, because it may be a secret
        raise click.UsageError(f"the value ends with a carriage return (\\r); {_CRLF_ADVICE}")
    return value


def parse_ttl(value: str | int) -> int:
    """Parse a time to live in seconds, or raise `click.BadParameter`."""
    return int(click.IntRange(1, INT64_MAX)(value))


PREFIX_OPTION: Final = click.option(
    "--prefix", is_flag=True, help="Treat KEY as a prefix; '' matches all keys. A final * is not part of the prefix."
)
ALL_OPTION: Final = click.option(
    "--all", "allows_all", is_flag=True, help="Allow an empty prefix, which matches every key."
)
KEEP_ORDER_OPTION: Final = click.option(
    "--keep-endpoint-order",
    is_flag=True,
    help="Try the endpoints in the given order instead of a random order, for example to prefer a nearby node.",
)
COMMAND_ARGUMENT: Final = click.argument(
    "command", type=BYTES, nargs=-1, metavar="[-- COMMAND...]", callback=refuse_other_user
)


def _single_folder(_ctx: click.Context, _param: click.Parameter, folders: tuple[bytes, ...]) -> bytes | None:
    # Refuse a repeated --prefix. A user may expect the folders to be merged, as they are in `kv-client exec`, but click
    # would silently use only the last folder.
    if len(folders) > 1:
        raise click.UsageError("--prefix can be given only once")
    return folders[0] if folders else None


FOLDER_AS_OPTION: Final = click.option(
    "--prefix",
    type=BYTES,
    multiple=True,
    callback=_single_folder,
    metavar="FOLDER",
    help="Another way to give the folder, instead of as the first argument.",
)


def choose_folder(argument: bytes, option: bytes | None, *, allows_carriage_return: bool = False) -> bytes:
    """Return the folder that was given as the argument or with `--prefix`, or b"" if none was given.

    Raise a usage error if it was given in both ways.
    """
    if argument and option is not None:
        raise click.UsageError("name the folder either as an argument or with --prefix, not both")
    folder = argument or option or b""
    if not allows_carriage_return:
        refuse_carriage_return(folder)
    return folder


def check_prefix(prefix: bytes, *, allows_all: bool) -> None:
    """Raise a usage error if `prefix` is empty and `--all` was not given.

    An empty prefix matches every key, and may be an accident, such as an unset shell variable in `--prefix "$DIR"`.
    """
    if not prefix and not allows_all:
        raise click.UsageError("the prefix is empty, so it matches every key; if you mean that, add --all")


def is_bare_name(prefix: bytes) -> bool:
    """Return whether `prefix` is a name such as `app` or `c++`, which ends in neither a separator nor `*`."""
    return bool(prefix) and not prefix.endswith((*_SEPARATORS, b"*"))


def to_folder(prefix: bytes, *, allows_carriage_return: bool = False) -> bytes:
    """Return the prefix of the keys in a folder.

    A name gets a "/" unless it ends in a separator, so that `app` does not cover `app2/`. A final "*" asks for the
    plain prefix instead: `app*` becomes `app`.
    """
    if not allows_carriage_return:
        refuse_carriage_return(prefix)
    return prefix + b"/" if is_bare_name(prefix) else prefix.removesuffix(b"*")


def is_needless_star(prefix: bytes) -> bool:
    """Return whether `prefix` ends in a `*` that does not follow a name, as in `certs/*`."""
    return prefix == b"*" or (prefix.endswith(b"*") and prefix[:-1].endswith(_SEPARATORS))


def to_plain_prefix(prefix: bytes) -> bytes:
    """Return the prefix for a command that adds no "/" to a name. As in `to_folder`, `app*` becomes `app`.

    `certs/*` is refused. It may be meant as the start of a key such as `certs/*.example.com`, as it is in etcdctl, and
    a delete or a grant would then reach the whole folder.
    """
    if is_needless_star(prefix):
        stem = prefix[:-1]
        raise click.UsageError(
            f"the prefix '{preview(prefix)}' is ambiguous; for all keys that begin with '{preview(stem)}', use "
            f"`--prefix {key_argument(stem)}`, and if the * is part of the keys, use "
            f"`--prefix {key_argument(prefix + b'*')}`"
        )
    return prefix.removesuffix(b"*")


def check_key(key: bytes, *, prefix: bool) -> None:
    """Raise a usage error if KEY is empty without `--prefix`."""
    if not key and not prefix:
        raise click.UsageError("KEY is empty; for all keys, use --prefix ''", click.get_current_context())


def check_command(command: Sequence[bytes]) -> None:
    """Raise a usage error if COMMAND's program cannot be found.

    A typo is thus reported at once. Otherwise `watch`, for example, would report it only when the first event arrives.
    """
    if not command:
        return
    program = os.fsdecode(command[0])
    if shutil.which(program) is None:
        raise click.UsageError(f"cannot run {program}: No such file, or not executable", click.get_current_context())


def revision_option(help_text: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that adds the `--rev` option, which is 0 unless given."""

    def parse(text: object) -> Moment:
        return 0 if str(text) == "0" else model.moments.parse_moment(str(text))

    help_text += " You can also give an ISO 8601 time, or a duration such as 15m for 15 minutes ago."
    help_text += " A time without a zone is local time."
    return click.option("--rev", type=parse, default="0", metavar="MOMENT", help=help_text)


def preview(raw: bytes) -> str:
    """Format a key or value for an error message, truncating it if it is long."""
    text = to_printable(raw[:PREVIEW_BYTES_MAX])
    return text if len(raw) <= PREVIEW_BYTES_MAX else f"{text}... ({len(raw)} bytes)"


def describe_missing(key: bytes) -> str:
    """Return the message that `key` does not exist."""
    return f"key not found: {show_outer_spaces(preview(key))}"


def read_input(file: BinaryIO | None) -> bytes:
    """Read all of a file or of standard input, which is None if it is closed. Exit if the input is too large."""
    if file is None:
        raise click.UsageError("standard input is closed")
    try:
        return read_limited(file, limit_bytes=VALUE_BYTES_MAX, subject="the input")
    except InputTooLarge as error:
        fail(ExitCode.USAGE, f"{error}, so nothing was written")
    except OSError as error:
        raise click.UsageError(f"cannot read the input: {error.strerror}") from None


@contextmanager
def until_interrupted() -> Iterator[None]:
    """Exit without a message after an interrupt, for a command that is normally stopped that way."""
    try:
        yield
    except KeyboardInterrupt as interrupt:
        click.get_current_context().close()  # closes the client
        exit_by_signal(interrupt)
