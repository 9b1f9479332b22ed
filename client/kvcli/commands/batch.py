"""`kv-client batch`, which runs many commands over one connection."""

import io
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from difflib import get_close_matches
from typing import Any, BinaryIO, Final, NoReturn

import click
from kvclient.errors import KvError
from kvclient.model.keys import to_bytes
from kvcommon.errors import FormatError

from kvcli.common import (
    BATCH_LINE,
    BATCH_LINE_REPORTED,
    MAY_WRITE,
    OUTPUT_FORMATS,
    ExitCode,
    Settings,
    explain_usage_error,
    fail,
    fail_with,
    print_error,
    read_input,
)
from kvcli.parsing.dispatch import split_global_options
from kvcli.quoting import LineError, decode_script, split_commands

_RUNS_ALONE: Final = "cannot be part of a batch; run it as a command of its own"
_NO_INPUT: Final = "would read standard input, which a batch does not pass on"
# The commands that wait, run other programs or ask for input. Each has a test of its parameters, and the reason.
_REFUSALS: Final[Mapping[str, tuple[Callable[[dict[str, Any]], object], str]]] = {
    "group list": (lambda params: params["watch"], f"with --watch {_RUNS_ALONE}"),
    "lease keep-alive": (lambda params: not params["once"], "would never end; add --once"),
    "wait": (lambda params: params["limit_s"] is None, "might never end; add --timeout"),
    "put": (lambda params: params["value"] == b"-", f"{_NO_INPUT}; write the value in the line"),
    "txn": (lambda params: params["file"] is sys.stdin.buffer, f"{_NO_INPUT}; name a file"),
    "import": (lambda params: not params["paths"] or "-" in params["paths"], f"{_NO_INPUT}; name a file"),
    "user add": (
        lambda params: not (params["no_password"] or params["name"].partition(":")[2]),
        "would ask for a password; write NAME:PASSWORD, or add --no-password",
    ),
}
_ALWAYS_REFUSED: Final = (
    "batch",
    "bench",
    "context",
    "edit",
    "elect",
    "exec",
    "group join",
    "lock",
    "user passwd",
    "watch",
)
# These commands check their arguments, and do nothing else, until they first use their client. So the batch can run
# that part of each before it runs any line.
_CHECK_ARGUMENTS_FIRST: Final = (
    "cas",
    "cp",
    "del",
    "get",
    "mv",
    "put",
    "role grant-permission",
    "role revoke-permission",
    "wait",
)
_LINE_OPTIONS: Final = click.Command("kv-client", params=[click.Option(["-o", "--output"], type=OUTPUT_FORMATS)])


@click.command()
@click.argument("file", type=click.File("rb"), default="-")
@click.pass_context
def batch(ctx: click.Context, file: BinaryIO) -> None:
    """Run a command for each line of FILE or standard input.

    The commands share one connection and one login, which is much faster than starting kv-client for each. They are not
    a transaction: the batch stops at the first command that fails, prints its line number, and exits with its exit
    code. The commands before that line stay applied, so if one of them writes, the exit code is 4 instead of 2 or 3.
    If a line has a syntax error, no command runs.

    Write each command as in a shell, with or without a leading "kv-client". Quotes, backslashes, blank lines and #
    comments work as they do there, except that a quote ends on its line. Write a line break or any byte as in
    $'one\\ntwo\\xff'. Variables, pipes and redirections are refused. The input must be UTF-8, of up to 32 MiB.

    Global options such as --user belong to kv-client batch itself. A line may have only -o. Each command prints its
    usual output, so -o json gives a line of JSON for each.

    A batch refuses commands that read standard input, ask for a password, run a program or never end, such as watch.
    Give a password as NAME:PASSWORD. A command that would ask for confirmation needs --yes.

    \b
    Examples:
      kv-client --user root batch users.txt
      kv-client batch <<'END'
      role add shop
      role grant-permission shop readwrite --prefix shop/
      user add 'web:correct horse'  # other users cannot see this password
      user grant-role web shop
      END
    """
    data = read_input(file)
    if not data:
        raise click.UsageError("the input is empty")
    root = ctx.find_root()
    settings: Settings = ctx.obj
    meta = dict(ctx.meta)
    with _empty_stdin():
        try:
            script = decode_script(data)
            for line_number, words in split_commands(script):
                _check(root, line_number, words)
        except FormatError as error:
            fail(ExitCode.USAGE, f"{error}; no command was run")

    ctx.meta[MAY_WRITE] = False  # the check has run nothing
    client = settings.connect(writes=False)  # this may prompt for the password, so it needs the real standard input
    with _empty_stdin():
        for line_number, words in split_commands(script):
            may_have_written = ctx.meta.get(MAY_WRITE, False)
            ctx.meta.clear()  # forget the previous command's notes for error messages
            ctx.meta.update({**meta, BATCH_LINE: line_number, MAY_WRITE: may_have_written})
            with _reporting_failure(ctx, line_number), _parse(root, words) as (command_ctx, output):
                command_ctx.obj = settings.sharing(client, output=output or settings.output)
                command_ctx.command.invoke(command_ctx)


@contextmanager
def _empty_stdin() -> Iterator[None]:
    """Hide standard input from the commands, so that none of them can wait for an answer."""
    original = sys.stdin
    sys.stdin = io.TextIOWrapper(io.BytesIO())
    try:
        yield
    finally:
        sys.stdin = original


@contextmanager
def _reporting_failure(ctx: click.Context, line_number: int) -> Iterator[None]:
    """Print the line number of a failed command, and exit with a code that is true of the whole batch."""
    may_have_written = ctx.meta[MAY_WRITE]
    try:
        try:
            yield
        except click.ClickException as error:
            fail(ExitCode.USAGE, explain_usage_error(error))
        except KvError as error:
            fail_with(ctx.obj, error)
    except SystemExit as exit_:
        if not exit_.code:
            return
        if ctx.meta.get(BATCH_LINE_REPORTED) != line_number:
            print_error(f"the command exited with {exit_.code}")
        # These two codes promise that nothing was written, so a script would run the whole batch again.
        if may_have_written and exit_.code in (ExitCode.USAGE, ExitCode.FAILED):
            sys.exit(ExitCode.UNKNOWN_OUTCOME)
        raise


def _check(root: click.Context, line_number: int, words: list[str]) -> None:
    """Raise `LineError` unless `words` is a command that a batch can run."""
    try:
        with _parse(root, words) as (ctx, _):
            if ctx.command_path.removeprefix(f"{root.command_path} ") in _CHECK_ARGUMENTS_FIRST:
                ctx.obj = root.obj.sharing(_NoClient(), output=None)
                ctx.meta[BATCH_LINE] = line_number
                with suppress(_ClientUsed):
                    ctx.command.invoke(ctx)
                del ctx.meta[BATCH_LINE]
    except click.ClickException as error:
        root.meta.pop(BATCH_LINE, None)
        raise LineError(line_number, explain_usage_error(error)) from None


class _ClientUsed(Exception):
    """A command has accepted its arguments."""


class _NoClient:
    """Stops a command at its first use of the client."""

    def __getattr__(self, _name: str) -> NoReturn:
        raise _ClientUsed


@contextmanager
def _parse(root: click.Context, words: list[str]) -> Iterator[tuple[click.Context, str | None]]:
    """Enter the click context of a line's command. Also yield the line's own output format, if it has one.

    Raises:
        click.ClickException: If the line is invalid. Where click's message would repeat a word that may be part of a
            password, such as an unknown command or a surplus argument, another message is used.
    """
    assert isinstance(root.command, click.Group)
    arguments = [os.fsdecode(to_bytes(word)) for word in words]  # as they would be in `sys.argv`, in any locale
    if arguments[0] == "kv-client":
        del arguments[0]
    options, arguments = split_global_options(root.command, arguments)
    try:
        output = _LINE_OPTIONS.make_context("kv-client", options, parent=root).params["output"] if options else None
    except click.NoSuchOption as error:
        raise click.ClickException(f"{error.option_name} applies to all lines; give it to `kv-client batch`") from None

    parent = root
    command: click.Command = root.command
    path: list[str] = []
    while isinstance(command, click.Group):
        if path:
            parent = click.Context(command, parent, path[-1])
        path.append(arguments.pop(0) if arguments else "")
        command = _find_command(parent, command, path[-1])
        if " ".join(path) in _ALWAYS_REFUSED:
            raise click.ClickException(f"`{' '.join(path)}` {_RUNS_ALONE}")

    name = " ".join(path)
    try:
        ctx = command.make_context(path[-1], arguments, parent, allow_extra_args=True, help_option_names=[])
    except click.NoSuchOption as error:
        if name == "user add":
            raise click.UsageError("unknown option; put a password that has spaces in quotes", error.ctx) from None
        raise
    with ctx:
        if ctx.args:
            raise click.UsageError(f"too many arguments for `{name}`; put text that has spaces in quotes", ctx)
        if name in _REFUSALS:
            is_refused, reason = _REFUSALS[name]
            if is_refused(ctx.params):
                raise click.UsageError(f"`{name}` {reason}", ctx)
        yield ctx, output


def _find_command(ctx: click.Context, group: click.Group, name: str) -> click.Command:
    if name not in group.commands:
        similar = get_close_matches(name, list(group.commands), n=1)
        problem = "unknown command" if name else "missing command"
        raise click.UsageError(f"{problem}; did you mean `{similar[0]}`?" if similar else problem, ctx)
    return group.commands[name]
