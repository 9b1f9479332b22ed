"""`kv-client export` and `kv-client import`: copy keys to and from files.

`kvclient.cli.formats` converts between files and keys. JSON Lines has one key per line, and the other formats hold a
*tree* of nested settings. Several files are *layers*: later files override earlier files. An export writes only the
last file, and calls the earlier files *bases*.

An import normally builds one plan in memory (`_import_at_once`). A single JSON Lines file without `--prune` is instead
read and written in *steps* of limited size (`_import_stream`).
"""

import os
import sys
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import IO, Final, NamedTuple

import click

from kvclient.api.history import Moment
from kvclient.api.plan import Plan, split_into_steps
from kvclient.blocking.client import Client
from kvclient.cli import denials, files, formats
from kvclient.cli.common import (
    ALL_OPTION,
    BYTES,
    FOLDER_AS_OPTION,
    ExitCode,
    Settings,
    check_prefix,
    fail,
    preview,
    print_error,
    revision_option,
    to_folder,
)
from kvclient.cli.formats.layers import folders_of
from kvclient.cli.formats.pitfalls import warn_of_blank_overrides, warn_of_losses
from kvclient.cli.formats.tree import Table
from kvclient.cli.output import plans, render, undo
from kvclient.cli.processes.runner import interrupt_on_termination
from kvclient.errors import KvError, PartlyApplied
from kvclient.model.results import KeyValue


def _single_document(_context: click.Context, _option: click.Parameter, numbers: tuple[int, ...]) -> int | None:
    # Click would use only the last, and --prune would then delete the settings of the other documents.
    if len(numbers) > 1:
        raise click.UsageError("--document can be given only once; to merge documents, put each in a file of its own")
    return numbers[0] if numbers else None


_DOCUMENT_OPTION: Final = click.option(
    "--document",
    type=click.IntRange(1),
    multiple=True,
    callback=_single_document,
    metavar="N",
    help="Which of several YAML documents to use.",
)


@click.command()
@click.argument("arguments", type=click.Path(readable=False), nargs=-1, metavar="[PREFIX] [[BASE]... FILE]")
@FOLDER_AS_OPTION
@click.option(
    "--format", "file_format", type=click.Choice(formats.WRITABLE), help="[default: by FILE's name, or jsonl]"
)
@_DOCUMENT_OPTION
@revision_option("Revision to export; 0 for the latest.")
@click.pass_obj
def export(
    settings: Settings,
    arguments: tuple[str, ...],
    *,
    prefix: bytes | None,
    file_format: str | None,
    document: int | None,
    rev: Moment,
) -> None:
    """Export the keys under PREFIX as YAML, JSON or JSON Lines.

    Reads at a single revision and writes to FILE or standard output. FILE is not touched until all keys have been read.
    Only its owner can read a new one, and no other user gains or loses access to an existing one. If there are no keys,
    an existing FILE stays, and the exit code is 1.

    In an existing YAML or JSON file, only the settings that differ are changed: comments, order and types stay. If that
    is impossible, or FILE is malformed, it is left as it is and the exit code is 3.

    If the folder was imported from several files, name them in the same order. Only the last one is written: it gets
    what differs from the BASE files, and null for what was deleted.

    PREFIX is a folder: app means app/. YAML and JSON hold text, nested at each "/" and without PREFIX. JSON Lines holds
    any amount of any data, with one whole key per line, such as {"key": "user/1", "value": "Ada"}. What is not valid
    UTF-8 is written as "key_base64" or "value_base64".

    Temporary keys, which have a TTL or a lease or belong to a lock, election or group, would become permanent. They
    are left out, and named on standard error.

    \b
    Examples:
      kv-client export app/ app.yaml
      kv-client export base.yaml prod.yaml --prefix app/
      kv-client export app/ --format json --rev 15m
      kv-client export > everything.jsonl
    """
    paths = list(arguments)
    if prefix is None:
        prefix = os.fsencode(paths.pop(0)) if paths else b""
    elif prefix.endswith((b".yaml", b".yml", b".json", b".jsonl")):  # in `get`, --prefix may also follow the name
        raise click.UsageError(f"--prefix must be followed by the folder; if that is {preview(prefix)}, end it with /")
    *base_paths, file = paths or ["-"]
    if not all(paths):
        raise click.UsageError("FILE is empty; for standard output, leave it out")
    if file.endswith("/") or os.path.isdir(file):
        raise click.UsageError(f"FILE is {file}, which names a directory; name a file such as app.yaml")
    sources = [_open_source(path, file_format) for path in base_paths]
    file_format = file_format or _choose_output_format(file)
    if file_format not in formats.WRITABLE:
        raise click.UsageError(f"{file_format} can only be imported; export to a .yaml, .json or .jsonl file")
    prefix = to_folder(prefix)
    denials.note_keys([(prefix, True)])
    _check_document(document, file, file_format)

    layers = [_read_layer(source, prefix, document) for source in sources]
    bases = [layer.tree for layer in layers if layer.tree is not None]
    has_json_lines = file_format == "jsonl" or len(bases) < len(layers)
    if layers and has_json_lines:
        raise click.UsageError("an export with several files cannot use JSON Lines; use YAML or JSON")

    is_written_anew = file_format == "jsonl" or not files.has_contents(file)
    if is_written_anew and files.is_world_readable(file):
        print_error(f"warning: {file} stays readable by all users; if the keys hold secrets, restrict it with chmod")

    can_handle_signals = threading.current_thread() is threading.main_thread()
    with (
        interrupt_on_termination() if can_handle_signals else nullcontext(),  # to remove an unfinished file
        closing(_scan(settings.connect(), prefix, rev)) as kvs,
    ):
        if file_format == "jsonl":
            _export_lines(kvs, prefix, file)
        else:
            _export_tree(list(kvs), prefix, file, file_format, document, bases=bases)


def _choose_output_format(file: str) -> str:
    """Return the format that the file's name implies. Exit if the default, JSON Lines, would overwrite other data."""
    file_format = formats.format_of(file)
    is_default = file_format == "jsonl" and not file.endswith((".jsonl", ".ndjson"))
    if is_default and files.has_contents(file):
        with _reading(file), open(file, "rb") as existing:
            try:
                next(formats.parse_lines(existing, b""), None)
            except formats.FormatError:
                fail(ExitCode.FAILED, f"{file} was left as it is: it does not hold JSON Lines; pass --format")
    return file_format


def _check_document(document: int | None, name: str, file_format: str) -> None:
    if document and file_format != "yaml":
        raise click.UsageError(f"--document is for YAML, but the format of {name} is {file_format}")


def _scan(client: Client, prefix: bytes, moment: Moment) -> Generator[KeyValue, None, None]:
    """Yield all keys, with a progress bar. Then report the keys with a lease, which the caller must leave out."""
    revision = moment if isinstance(moment, int) else client.revision_at(moment)
    summary = client.get(prefix, prefix=True, revision=revision, count_only=True)
    with plans.TemporaryKeys() as left_out, _export_progress(summary.count) as advance:
        for kv in client.scan(prefix, revision=revision or summary.revision):
            if kv.lease:
                left_out.add(kv.key)
            yield kv
            advance()


@contextmanager
def _export_progress(total: int) -> Iterator[Callable[[], None]]:
    """Yield a function that advances the progress bar by one key.

    Without a terminal no bar is created, because even a disabled bar slows down the export.
    """
    if sys.stderr is None or not sys.stderr.isatty():
        yield lambda: None
        return
    with render.progress_bars() as progress:
        task = progress.add_task("export", total=total, note="")  # no text after the bar
        yield partial(progress.advance, task)


def _export_lines(kvs: Iterator[KeyValue], prefix: bytes, file: str) -> None:
    """Write the keys without a lease as JSON Lines, as they arrive."""
    is_empty = True
    with files.open_output(file) as output:
        try:
            for kv in kvs:
                if not kv.lease:
                    output.write(formats.encode_line(kv.key, kv.value))
                    is_empty = False
        except (KvError, KeyboardInterrupt):
            if not is_empty:  # lines that went into a pipe cannot be taken back, so add one that `import` rejects
                output.write(formats.INCOMPLETE_LINE)
            raise
        finally:
            output.flush()
        if is_empty:
            _report_no_keys(prefix, file)


def _export_tree(
    kvs: list[KeyValue], prefix: bytes, file: str, file_format: str, document: int | None, *, bases: list[Table]
) -> None:
    """Create or update a YAML or JSON file with the keys that have no lease."""
    values = {kv.key: kv.value for kv in kvs if not kv.lease}
    temporary_keys = {kv.key for kv in kvs if kv.lease}
    try:
        existing = Path(file).read_bytes() if files.has_contents(file) else b""
    except OSError as error:
        fail(ExitCode.FAILED, f"cannot read {file}: {error.strerror}")
    if not values:
        _report_no_keys(prefix, file)

    try:
        result = formats.write_tree(
            values, file_format, prefix, existing=existing, bases=bases, document=document, ignored_keys=temporary_keys
        )
    except formats.FormatError as error:
        fail(ExitCode.FAILED, f"{file} was left as it is: {error}" if existing else str(error))

    if result.data != existing:
        with files.open_output(file) as output:
            output.write(result.data)
            output.flush()
    for key in result.removed_mappings:
        print_error(f"warning: {preview(key)} has no keys left, so the whole mapping was removed from {file}")
    for key in result.respelled_keys:
        print_error(f"warning: {file} spells {preview(key)} differently, so importing it will show a change")


def _report_no_keys(prefix: bytes, file: str) -> None:
    """Handle an export without keys: exit rather than empty an existing file, and otherwise warn."""
    if files.has_contents(file):
        fail(ExitCode.NEGATIVE_RESULT, f"no key to export begins with '{preview(prefix)}', so {file} was kept")
    print_error(f"no key to export begins with {preview(prefix)}" if prefix else "there is no key to export")


@click.command(name="import")
@click.argument("paths", type=click.Path(), nargs=-1, metavar="[FILE]...")
@click.option("--prefix", type=BYTES, metavar="FOLDER", help="The folder of the keys; app means app/.")
@click.option(
    "--format", "file_format", type=click.Choice(formats.READABLE), help="[default: by FILE's name, or jsonl]"
)
@_DOCUMENT_OPTION
@click.option("--prune", is_flag=True, help="Delete the keys under FOLDER that FILE lacks. Asks first.")
@plans.YES_OPTION
@plans.DRY_RUN_OPTION
@click.option("--exit-code", is_flag=True, help="With --dry-run, exit with 1 if anything would change.")
@plans.SHOW_VALUES_OPTION
@plans.IN_STEPS_OPTION
@ALL_OPTION
@click.pass_obj
def import_(
    settings: Settings,
    paths: tuple[str, ...],
    *,
    prefix: bytes | None,
    file_format: str | None,
    document: int | None,
    prune: bool,
    yes: bool,
    dry_run: bool,
    exit_code: bool,
    show_values: bool,
    in_steps: bool,
    allows_all: bool,
) -> None:
    """Import keys from YAML, JSON, TOML, .env or JSON Lines.

    Reads FILE or standard input, shows the changes, and writes them in one transaction. Keys that have the right value,
    a TTL or a lease are left alone. Nested names are joined by "/". A scalar is stored as text, a list as JSON, and
    null not at all. Of several files, the later wins: mappings are merged, and null removes a setting.

    Exits with 1 if you decline, with 2 if FILE is malformed, with 3 if the keys changed meanwhile or the transaction
    would be too large, and with 4 if only some steps were written.

    JSON Lines has whole keys, which must be under FOLDER, and a key's last line counts. One such file without --prune
    may have any size: it is written in steps of a few thousand keys, and shown only with --dry-run.

    \b
    Examples:
      kv-client import app.yaml --prefix app/ --prune --dry-run --exit-code
      kv-client import base.yaml prod.yaml --prefix app/ --prune --yes
      kv-client import .env --prefix app/
      kv-client --endpoints old:2379 export user/ |
        kv-client --endpoints new:2379 import
    """
    _check_import_usage(paths, prefix, prune=prune, dry_run=dry_run, exit_code=exit_code)
    if prefix is not None:
        check_prefix(to_folder(prefix), allows_all=allows_all)

    folder = to_folder(prefix or b"")
    denials.note_keys([(folder, True)])
    sources = [_open_source(path, file_format) for path in paths or ["-"]]
    for source in sources:
        _check_document(document, source.name, source.file_format)
    name = " with ".join(source.name for source in sources)

    values: dict[bytes, bytes] = {}
    loss_warning = None
    streamed_line_count = 0
    can_stream = len(sources) == 1 and sources[0].file_format == "jsonl" and not prune
    if can_stream:
        with _reading(name):  # parse the whole file first, so that a malformed line prevents all writes
            streamed_line_count = sum(1 for _ in formats.parse_lines(sources[0].file, folder))
    else:
        values, loss_warning = _merge_sources(sources, folder, document)

    if streamed_line_count:
        pairs = _reread_lines(sources[0], folder, streamed_line_count)
        tally = _import_stream(settings, pairs, streamed_line_count, dry_run=dry_run, show_values=show_values)
    elif values:
        tally = _import_at_once(
            settings,
            values,
            folder,
            loss_warning=loss_warning,
            is_tree=any(source.file_format != "jsonl" for source in sources),
            prune=prune,
            yes=yes,
            dry_run=dry_run,
            show_values=show_values,
            in_steps=in_steps,
        )
    elif prune:
        fail(ExitCode.USAGE, f"{name} has no keys; to delete all under '{preview(folder)}', use del --prefix")
    else:
        print_error(f"{name} has no keys, so nothing was written")
        return

    tally.report(settings)
    if exit_code and tally.count:
        sys.exit(ExitCode.NEGATIVE_RESULT)


def _check_import_usage(
    paths: tuple[str, ...], prefix: bytes | None, *, prune: bool, dry_run: bool, exit_code: bool
) -> None:
    if not all(paths):
        raise click.UsageError("FILE is empty; for standard input, leave it out")
    if exit_code and not dry_run:
        raise click.UsageError("--exit-code needs --dry-run")
    if prune and prefix is None:
        raise click.UsageError("--prune needs --prefix, the folder whose other keys to delete")


class _Source(NamedTuple):
    """An open input file."""

    name: str  # for messages
    file: IO[bytes]
    file_format: str


def _open_source(path: str, file_format: str | None) -> _Source:
    """Open a file until the command ends, and detect its format unless `file_format` is given."""
    name = "standard input" if path == "-" else path
    with _reading(name):
        file = click.get_current_context().with_resource(files.open_input(path))
        file_format = file_format or formats.format_of(path, first_line=file.readline())
        file.seek(0)
    return _Source(name, file, file_format)


def _merge_sources(
    sources: list[_Source], folder: bytes, document: int | None
) -> tuple[dict[bytes, bytes], str | None]:
    """Read the files as layers. Return their keys and values, and any warning about what those cannot hold."""
    layers: list[formats.Layer] = []
    typed_trees = {}
    for source in sources:
        layer = _read_layer(source, folder, document)
        for warning in warn_of_blank_overrides(layers, layer):
            print_error(f"warning: {source.name}: {warning}")
        layers.append(layer)
        if layer.tree is not None and source.file_format != "env":
            typed_trees[source.name] = layer.tree
    return formats.merge_layers(layers), warn_of_losses(typed_trees)


def _read_layer(source: _Source, folder: bytes, document: int | None) -> formats.Layer:
    with _reading(source.name):
        if source.file_format == "jsonl":
            return formats.Layer(dict(formats.parse_lines(source.file, folder)))
        layer = formats.read_layer(source.file.read(), source.file_format, folder, document=document)
    for warning in layer.warnings:
        print_error(f"warning: {source.name}: {warning}")
    return layer


@contextmanager
def _reading(name: str) -> Iterator[None]:
    """Report an unreadable or malformed file as a usage error."""
    try:
        yield
    except OSError as error:
        raise click.UsageError(f"cannot read {name}: {error.strerror}") from None
    except formats.FormatError as error:
        fail(ExitCode.USAGE, f"{name}: {error}")


def _import_at_once(
    settings: Settings,
    values: dict[bytes, bytes],
    folder: bytes,
    *,
    loss_warning: str | None,
    is_tree: bool,
    prune: bool,
    yes: bool,
    dry_run: bool,
    show_values: bool,
    in_steps: bool,
) -> "_Tally":
    """Plan the whole import, show the plan, ask before deleting any key, and commit."""
    if not folder and not prune:
        denials.note_keys((key, False) for key in values)
    put = partial(settings.connect().put_many, values, prune=folder if prune else None, atomic=not in_steps)
    plan = put(dry_run=True)
    if is_tree and _only_deletes_filled_mappings(plan, values):
        plan = replace(plan, differences=())
    if loss_warning and plan.differences:  # a job that only confirms the keys stays quiet
        print_error(f"warning: {loss_warning}")

    deleted_count = sum(item.new is None for item in plan.differences)
    deletion = f"delete {plans.count_keys(deleted_count)}{settings.in_cluster}"
    question = f"Import, and {deletion}?" if deleted_count and not yes else None
    folder = folder or undo.common_folder([item.key for item in plan.differences])
    with undo.reporting_partial_change(settings, folder, prefix=True):
        plan = plans.show_and_commit(
            plan, put, question=question, dry_run=dry_run, output=settings.output, show_values=show_values
        )
    tally = _Tally(folder)
    tally.add(plan)
    return tally


def _only_deletes_filled_mappings(plan: Plan, values: dict[bytes, bytes]) -> bool:
    """Return whether the plan only deletes keys that hold `{}` for a mapping that now has entries.

    A put below an empty mapping leaves such a key. It adds nothing to the tree, so no export can bring it to the file.
    """
    if not all(item.new is None and item.old and item.old.value == b"{}" for item in plan.differences):
        return False
    return not plan.differences or {item.key for item in plan.differences} <= folders_of(values)


def _reread_lines(source: _Source, folder: bytes, expected_count: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values of a JSON Lines file that has passed its check, and had `expected_count` keys then.

    Raises:
        FormatError: If the file no longer passes that check, or now has another number of keys.
    """
    expected_keys = plans.count_keys(expected_count)
    count = 0
    source.file.seek(0)
    try:
        for pair in formats.parse_lines(source.file, folder):
            count += 1
            if count > expected_count:
                raise formats.FormatError(f"it had {expected_keys}, and now has more")
            yield pair
        if count < expected_count:
            raise formats.FormatError(f"it had {expected_keys}, and now has {count}")
    except formats.FormatError as error:
        raise formats.FormatError(f"{source.name} changed during the import: {error}") from None


def _import_stream(
    settings: Settings, pairs: Iterator[tuple[bytes, bytes]], count: int, *, dry_run: bool, show_values: bool
) -> "_Tally":
    """Import `count` keys and values, with a separate plan for each step, so that memory use is bounded."""
    client = settings.connect()
    tally = _Tally()
    with plans.TemporaryKeys() as left_out, render.progress_bars() as progress:
        task = progress.add_task("import", total=count, note="")
        if dry_run or settings.output == "json":
            progress.live.stop()  # a live progress bar would divert standard output to the terminal

        try:
            for step in split_into_steps(pairs, lambda pair: pair):
                denials.note_keys((key, False) for key, _ in step)
                tally.cover([key for key, _ in step])
                plan = client.put_many(dict(step), dry_run=dry_run, atomic=False)
                if settings.output == "json":
                    render.print_json(plans.plan_json(plan, show_values=show_values))
                elif dry_run:
                    plans.print_plan(plan, show_values=show_values)
                tally.add(plan)
                left_out.add(*plan.leased_keys)
                progress.advance(task, len(step))
        except (KvError, formats.FormatError) as error:
            if isinstance(error, PartlyApplied):
                tally.revisions += error.revisions
            if tally.revisions:
                text = f"{error}; stopped after changing at least {plans.count_keys(tally.count)}, so import again"
                fail(ExitCode.UNKNOWN_OUTCOME, f"{text}, or to undo: {tally.undo_command(settings)}")
            if isinstance(error, formats.FormatError):
                fail(ExitCode.USAGE, f"{error}; nothing was written, so import again")
            raise
    return tally


@dataclass(slots=True)
class _Tally:
    """The changes that an import has made so far, over all its plans."""

    folder: bytes | None = None  # a prefix of all changed keys, for the undo command; None before the first key
    count: int = 0  # keys that were changed, or would be in a dry run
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
        """Print a summary with the undo command, unless the output is JSON."""
        if settings.output == "json":
            return
        if self.revisions:
            preposition = "in" if len(self.revisions) == 1 else "by"
            when = f"{preposition} revision {self.revisions[-1]}"
            click.echo(f"changed {plans.count_keys(self.count)} {when}; to undo: {self.undo_command(settings)}")
        elif not self.count:
            click.echo("nothing to change")
