"""`kv-client export` and `kv-client import`: copy keys to and from files."""

import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO, Final

import click

from kvclient.api.history import Moment
from kvclient.api.plan import Plan, split_into_steps
from kvclient.blocking.client import Client
from kvclient.cli import denials, formats, plans, render, undo
from kvclient.cli.common import (
    ALL_OPTION,
    BYTES,
    ExitCode,
    Settings,
    check_prefix,
    fail,
    preview,
    print_error,
    revision_option,
    to_folder,
)
from kvclient.cli.processes import interrupt_on_termination
from kvclient.errors import KvError, PartlyApplied

_SPOOL_MEMORY_BYTES: Final = 16 << 20


@click.command()
@click.argument("prefix", type=BYTES, default="")
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True), default="-")
@click.option(
    "--format", "file_format", type=click.Choice(formats.WRITABLE), help="[default: by FILE's name, or jsonl]"
)
@revision_option("Revision to export; 0 for the latest.")
@click.pass_obj
def export(settings: Settings, prefix: bytes, file: str, *, file_format: str | None, rev: Moment) -> None:
    """Export the keys under PREFIX as YAML, JSON or JSON Lines.

    Reads at a single revision and writes to FILE or standard output. FILE is replaced only by a complete export, and
    only its owner can read it. If there are no keys, an existing FILE stays, and the exit code is 1.

    YAML and JSON hold text, nested at each "/" and without PREFIX, which is a folder: app means app/. JSON Lines holds
    any amount of any data, with one whole key per line, such as {"key": "user/1", "value": "Ada"}. What is not valid
    UTF-8 is written as "key_base64" or "value_base64".

    Temporary keys, which have a TTL or a lease or belong to a lock, election or group, would become permanent. They
    are left out, and named on standard error.

    \b
    Examples:
      kv-client export app/ app.yaml
      kv-client export app/ --format json --rev 15m
      kv-client export > everything.jsonl
    """
    if not file:
        raise click.UsageError("FILE is empty; for standard output, leave it out")
    file_format = file_format or formats.format_of(file)
    if file_format not in formats.WRITABLE:
        raise click.UsageError(f"{file_format} can only be imported; export to a .yaml, .json or .jsonl file")
    prefix = to_folder(prefix)
    can_handle_signals = threading.current_thread() is threading.main_thread()
    with (
        interrupt_on_termination() if can_handle_signals else nullcontext(),  # to remove an unfinished file
        _open_output(file) as output,
        closing(_read_permanent_keys(settings.connect(), prefix, rev)) as pairs,
    ):
        if file_format == "jsonl":
            count = _write_lines(pairs, output)
        else:
            values = dict(pairs)
            count = len(values)
            try:
                output.write(formats.write_tree(values, file_format, prefix))
            except formats.FormatError as error:
                fail(ExitCode.FAILED, str(error))
        output.flush()
        if not count and file != "-" and os.path.isfile(file) and os.path.getsize(file) > output.tell():
            fail(ExitCode.NEGATIVE_RESULT, f"no key to export begins with '{preview(prefix)}', so {file} was kept")
    if prefix and not count:  # the user may have passed a file name as PREFIX
        print_error(f"no key to export begins with {preview(prefix)}")


def _read_permanent_keys(client: Client, prefix: bytes, moment: Moment) -> Generator[tuple[bytes, bytes], None, None]:
    revision = moment if isinstance(moment, int) else client.revision_at(moment)
    summary = client.get(prefix, prefix=True, revision=revision, count_only=True)
    with plans.TemporaryKeys() as left_out, render.progress_bars() as progress:
        task = progress.add_task("export", total=summary.count, note="")  # no text after the bar
        for kv in client.scan(prefix, revision=revision or summary.revision):
            if kv.lease:
                left_out.add(kv.key)
            else:
                yield kv.key, kv.value
            progress.advance(task)


def _write_lines(pairs: Iterator[tuple[bytes, bytes]], output: IO[bytes]) -> int:
    """Write JSON Lines and return their number."""
    count = 0
    try:
        for key, value in pairs:
            output.write(formats.encode_line(key, value))
            count += 1
    except (KvError, KeyboardInterrupt):
        if count:  # what went into a pipe cannot be taken back, so make it unfit for `import`
            output.write(formats.INCOMPLETE_LINE)
            output.flush()
        raise
    return count


@click.command(name="import")
@click.argument("file", type=click.Path(), default="-")
@click.option("--prefix", type=BYTES, metavar="FOLDER", help="The folder of the keys; app means app/.")
@click.option(
    "--format", "file_format", type=click.Choice(formats.READABLE), help="[default: by FILE's name, or jsonl]"
)
@click.option("--document", type=click.IntRange(1), metavar="N", help="Which of several YAML documents to read.")
@click.option("--prune", is_flag=True, help="Delete the keys under FOLDER that FILE lacks. Asks first.")
@plans.YES_OPTION
@plans.DRY_RUN_OPTION
@plans.IN_STEPS_OPTION
@ALL_OPTION
@click.pass_obj
def import_(
    settings: Settings,
    file: str,
    *,
    prefix: bytes | None,
    file_format: str | None,
    document: int | None,
    prune: bool,
    yes: bool,
    dry_run: bool,
    in_steps: bool,
    allows_all: bool,
) -> None:
    """Import keys from YAML, JSON, TOML, .env or JSON Lines.

    Reads FILE or standard input, shows the changes, and writes them in one transaction. Keys that have the right value,
    a TTL or a lease are left alone. Nested names are joined by "/"; a scalar is stored as it is written, and a list as
    JSON. Exits with 1 if you decline, with 2 if FILE is malformed, with 3 if the keys changed meanwhile or the
    transaction would be too large, and with 4 if only some steps were written.

    JSON Lines has whole keys, which must be under FOLDER, and a key's last line counts. Without --prune it may have any
    size: it is written in steps of a few thousand keys, and shown only with --dry-run.

    \b
    Examples:
      kv-client import app.yaml --prefix app/ --prune --dry-run
      kv-client import app.yaml --prefix app/ --prune --yes
      kv-client import .env --prefix app/
      kv-client --endpoints old:2379 export user/ |
        kv-client --endpoints new:2379 import
    """
    if not file:
        raise click.UsageError("FILE is empty; for standard input, leave it out")
    if prune and prefix is None:
        raise click.UsageError("--prune needs --prefix, the folder whose other keys to delete")
    if prefix is not None:
        check_prefix(to_folder(prefix), allows_all=allows_all)
    folder = to_folder(prefix or b"")
    name = "standard input" if file == "-" else file
    values: dict[bytes, bytes] = {}
    streamed_lines = 0
    try:
        source = click.get_current_context().with_resource(_open_input(file))
        file_format = file_format or formats.format_of(file, first_line=source.readline())
        source.seek(0)
        if document and file_format != "yaml":
            raise click.UsageError(f"--document is for YAML, but {name} is read as {file_format}")
        if file_format != "jsonl":
            values = formats.read_tree(source.read(), file_format, folder, document=document)
        elif prune:
            values = dict(formats.parse_lines(source, folder))
        else:
            streamed_lines = sum(1 for _ in formats.parse_lines(source, folder))  # finds any error before a write
    except OSError as error:
        raise click.UsageError(f"cannot read {name}: {error.strerror}") from None
    except formats.FormatError as error:
        fail(ExitCode.USAGE, f"{name}: {error}")
    if streamed_lines:
        _import_stream(settings, source, streamed_lines, dry_run=dry_run)
    elif values:
        _import_at_once(settings, values, folder, prune=prune, yes=yes, dry_run=dry_run, in_steps=in_steps)
    elif prune:
        fail(ExitCode.USAGE, f"{name} has no keys; to delete all under '{preview(folder)}', use del --prefix")
    else:
        print_error(f"{name} has no keys, so nothing was written")


def _import_at_once(
    settings: Settings,
    values: dict[bytes, bytes],
    folder: bytes,
    *,
    prune: bool,
    yes: bool,
    dry_run: bool,
    in_steps: bool,
) -> None:
    if not folder and not prune:
        denials.note_keys((key, False) for key in values)
    put = partial(settings.connect().put_many, values, prune=folder if prune else None, atomic=not in_steps)
    plan = put(dry_run=True)
    deleted = sum(item.new is None for item in plan.differences)
    question = f"Import, and delete {plans.count_keys(deleted)}?" if deleted and not yes else None
    folder = folder or undo.common_folder([item.key for item in plan.differences])
    with undo.reporting_partial_change(settings, folder, prefix=True):
        plan = plans.show_and_commit(plan, put, question=question, dry_run=dry_run, output=settings.output)
    tally = _Tally(folder)
    tally.add(plan)
    tally.report(settings)


def _import_stream(settings: Settings, source: IO[bytes], count: int, *, dry_run: bool) -> None:
    """Import `count` JSON Lines with one plan for each step, so that the memory does not grow with their number."""
    client = settings.connect()
    tally = _Tally()
    source.seek(0)
    with plans.TemporaryKeys() as left_out, render.progress_bars() as progress:
        task = progress.add_task("import", total=count, note="")
        if dry_run or settings.output == "json":
            progress.live.stop()  # it would divert standard output to the terminal
        try:
            for step in split_into_steps(formats.parse_lines(source, b""), lambda pair: pair):
                denials.note_keys((key, False) for key, _ in step)
                tally.cover([key for key, _ in step])
                plan = client.put_many(dict(step), dry_run=dry_run, atomic=False)
                if settings.output == "json":
                    render.print_json(plans.plan_json(plan))
                elif dry_run:
                    plans.print_differences(plan.differences)
                tally.add(plan)
                left_out.add(*plan.leased_keys)
                progress.advance(task, len(step))
        except (KvError, formats.FormatError) as error:  # the file may have changed since its check
            if isinstance(error, PartlyApplied):
                tally.revisions += error.revisions
            if not tally.revisions:
                raise
            text = f"{error}; stopped after changing at least {plans.count_keys(tally.count)}, so import again"
            fail(ExitCode.UNKNOWN_OUTCOME, f"{text}, or to undo: {tally.undo_command(settings)}")
    tally.report(settings)


@dataclass(slots=True)
class _Tally:
    """What the plans of an import have changed so far."""

    folder: bytes | None = None  # holds all changed keys
    count: int = 0
    revisions: list[int] = field(default_factory=list)

    def cover(self, keys: list[bytes]) -> None:
        """Widen the folder so that it holds `keys`."""
        self.folder = undo.common_folder(keys if self.folder is None else [self.folder, *keys])

    def add(self, plan: Plan) -> None:
        self.count += len(plan.differences)
        self.revisions += plan.revisions

    def undo_command(self, settings: Settings) -> str:
        return undo.undo_command(settings, self.folder or b"", self.revisions, prefix=True)

    def report(self, settings: Settings) -> None:
        if settings.output == "json":
            return
        if self.revisions:
            when = f"{'in' if len(self.revisions) == 1 else 'by'} revision {self.revisions[-1]}"
            click.echo(f"changed {plans.count_keys(self.count)} {when}; to undo: {self.undo_command(settings)}")
        elif not self.count:
            click.echo("nothing to change")


@contextmanager
def _open_input(path: str) -> Iterator[IO[bytes]]:
    """Open a file so that it can be read twice. A pipe is copied, if need be to a temporary file."""
    if path == "-" and sys.stdin is None:
        raise click.UsageError("standard input is closed")
    with click.open_file(path, "rb") as source:
        if source.seekable() and source.tell() == 0:
            yield source
            return
        with tempfile.SpooledTemporaryFile(_SPOOL_MEMORY_BYTES) as copy:
            shutil.copyfileobj(source, copy)
            copy.seek(0)
            yield copy


@contextmanager
def _open_output(path: str) -> Iterator[IO[bytes]]:
    """Open standard output, a device or a pipe, or else a file that takes the place of `path` if the block succeeds."""
    if path in ("-", "/dev/stdout"):
        yield click.open_file("-", "wb")
        return
    is_stream = path.startswith("/dev/fd/") or (os.path.exists(path) and not os.path.isfile(path))
    try:
        with open(path, "wb") if is_stream else _replacing(Path(os.path.realpath(path))) as output:
            yield output
    except OSError as error:
        fail(ExitCode.FAILED, f"cannot write {path}: {error.strerror}")


@contextmanager
def _replacing(path: Path) -> Iterator[IO[bytes]]:
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=".kv-export-")  # only its owner can read it
    try:
        with open(descriptor, "wb") as output:
            if sys.platform != "win32":
                with suppress(OSError):  # root may be replacing the file of a service
                    earlier = path.stat()
                    os.fchown(descriptor, earlier.st_uid, earlier.st_gid)
            yield output
            output.flush()
            os.fsync(descriptor)
        os.replace(temporary, path)
    finally:
        Path(temporary).unlink(missing_ok=True)
