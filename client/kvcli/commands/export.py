"""`kv-client export` and `kv-client import`: copy keys to and from files.

`kvcli.formats` converts between files and keys. JSON Lines has one key per line, and the other formats hold a
*tree* of nested settings. Several files are *layers*: later files override earlier files. An export writes only the
last file, and calls the earlier files *bases*.

An import normally builds one plan in memory (`_import_at_once`). With `--in-steps` and without `--prune`, a single
JSON Lines file is instead read and written in *steps* of limited size (`_import_stream`).
"""

import os
import sys
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import IO, Final, NamedTuple, NoReturn

import click
from kvclient.errors import KvError, PartlyApplied
from kvclient.model.arguments import Moment
from kvclient.model.changes import Plan, split_into_steps
from kvclient.model.results import KeyValue
from kvclient.tools import CommandClient
from kvcommon.limits import InputTooLarge, read_limited

from kvcli import denials, files, formats
from kvcli.common import (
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
from kvcli.formats import pitfalls
from kvcli.formats.layers import MergedLayers, folders_of
from kvcli.formats.tree import Table
from kvcli.output import plans, render, undo
from kvcli.processes.runner import interrupt_on_termination


def _single_document(_context: click.Context, _option: click.Parameter, numbers: tuple[int, ...]) -> int | None:
    # Refuse a repeated --document. Click would silently use only the last number, so a user who expected the documents
    # to be merged could lose settings: --prune would delete the keys of the other documents.
    if len(numbers) > 1:
        raise click.UsageError("--document can be given only once; to merge documents, put each in a file of its own")
    return numbers[0] if numbers else None


_DOCUMENT_OPTION: Final = click.option(
    "--document",
    type=click.IntRange(1),
    multiple=True,
    callback=_single_document,
    metavar="N",
    help="Of each YAML file that has several documents, use document N, counting from 1.",
)


@click.command()
@click.argument("arguments", type=click.Path(readable=False), nargs=-1, metavar="[PREFIX] [[BASE]... FILE]")
@FOLDER_AS_OPTION
@click.option(
    "--format",
    "file_format",
    type=click.Choice(formats.WRITABLE),
    help="The file format.  [default: from FILE's extension, otherwise jsonl]",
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

    Reads the keys at a single revision, and writes them to FILE or standard output. PREFIX is a folder: app means app/.

    YAML and JSON can hold only text. PREFIX is removed from each key, and the rest is nested at each "/". JSON Lines
    can hold any amount of any data. Each line has one full key and its value, such as {"key": "user/1", "value":
    "Ada"}. A key or value that is not valid UTF-8 goes in the field "key_base64" or "value_base64".

    FILE is not touched until all keys have been read. A new FILE can be read only by its owner. An existing FILE
    keeps its permissions. If PREFIX has no keys to export, the exit code is 1, and FILE is not written. Standard
    output then gets {} in YAML and JSON.

    In an existing YAML or JSON file, only the settings that differ are changed. Comments, order and types are kept. If
    the file is malformed or cannot be edited in this way, it is left unchanged, and the exit code is 3.

    If you imported the folder from several files, list the same files in the same order. The earlier files (BASE) are
    only read. The last file (FILE) gets the settings that differ from the BASE files. If a setting of a BASE file has
    been deleted from the store, FILE gets a null for it.

    Temporary keys are left out, and reported on standard error, because importing them would make them permanent. These
    are the keys that have a TTL or a lease, including the keys of locks, elections and groups.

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
    # Catch the mistake `export app/ --prefix app.yaml`. A user may write that because in `get`, --prefix is a flag
    # without a value. In `export`, --prefix takes a value, so `app.yaml` would become the folder.
    elif prefix.endswith((b".yaml", b".yml", b".json", b".jsonl")):
        raise click.UsageError(
            f"--prefix must be followed by the folder, but {preview(prefix)} looks like a file name; "
            "if it really is the folder, end it with /"
        )
    *base_paths, file = map(files.expand, paths or ["-"])
    if not all(paths):
        raise click.UsageError("FILE is empty; for standard output, leave it out")
    if file.endswith("/") or os.path.isdir(file):
        raise click.UsageError(f"FILE is {file}, which is a directory; name a file such as app.yaml")
    sources = [_open_source(path, file_format) for path in base_paths]
    file_format = file_format or _choose_output_format(file)
    if file_format not in formats.WRITABLE:
        raise click.UsageError(f"{file_format} can only be imported; export to a .yaml, .json or .jsonl file")
    prefix = to_folder(prefix)
    denials.note_keys([(prefix, True)])

    layers = [_read_layer(source, prefix, document) for source in sources]
    bases = [layer.tree for layer in layers if layer.tree is not None]
    if layers and (file_format == "jsonl" or len(bases) < len(layers)):
        raise click.UsageError("an export with several files needs files of settings, such as YAML or JSON")
    if document and file_format == "yaml":
        with _reading(file):
            layers.append(formats.read_layer(_read_existing(file, file_format), "yaml", prefix, document=document))
    _check_document(document, layers, is_yaml="yaml" in (file_format, *(source.file_format for source in sources)))

    can_handle_signals = threading.current_thread() is threading.main_thread()
    with (
        # Turn SIGTERM and SIGHUP into exceptions, so that the unfinished temporary file is removed.
        interrupt_on_termination() if can_handle_signals else nullcontext(),
        closing(_scan(settings.connect(writes=False), prefix, rev)) as kvs,
    ):
        if file_format == "jsonl":
            _export_lines(kvs, prefix, file)
        else:
            _export_tree(list(kvs), prefix, file, file_format, document, bases=bases)


def _choose_output_format(file: str) -> str:
    """Return the format that the file's name implies, or JSON Lines if the name implies no format.

    If the name implies no format and the file already holds something other than JSON Lines, exit with an error, so
    that the export does not overwrite the file.
    """
    file_format = formats.format_of(file)
    is_default = file_format == "jsonl" and not file.endswith((".jsonl", ".ndjson"))
    if is_default and files.has_contents(file):
        with _reading(file), open(file, "rb") as existing:
            try:
                next(formats.parse_lines(formats.read_lines(existing), b""), None)
            except formats.LimitExceeded:
                raise
            except formats.FormatError:
                fail(ExitCode.FAILED, f"{file} was left as it is: it does not hold JSON Lines; pass --format")
    return file_format


def _check_document(document: int | None, layers: list[formats.Layer], *, is_yaml: bool) -> None:
    """Refuse a `--document` that applies to none of the files."""
    if document and not is_yaml:
        raise click.UsageError("--document is for YAML, but no file is in that format")
    if document and document > 1 and not any(layer.has_several_documents for layer in layers):
        raise click.UsageError(f"there is no document {document}, because no file has more than one")


def _scan(client: CommandClient, prefix: bytes, moment: Moment) -> Generator[KeyValue, None, None]:
    """Yield all keys under `prefix`, and show a progress bar.

    Keys with a lease are yielded too, and the caller must skip them. When the scan ends, this function tells the user
    that those keys were left out of the export.
    """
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
    with files.open_output(file) as output:
        lines = (formats.encode_line(kv.key, kv.value) for kv in kvs if not kv.lease)
        first_line = next(lines, None)
        if first_line is None:
            _report_no_keys(prefix, file)
        else:
            formats.write_lines(chain([first_line], lines), output)


def _export_tree(
    kvs: list[KeyValue], prefix: bytes, file: str, file_format: str, document: int | None, *, bases: list[Table]
) -> None:
    """Create or update a YAML or JSON file with the keys that have no lease."""
    values = {kv.key: kv.value for kv in kvs if not kv.lease}
    temporary_keys = {kv.key for kv in kvs if kv.lease}
    existing = _read_existing(file, file_format)
    if not values:
        if prefix and files.is_standard_output(file):
            click.echo("{}")  # the next program of a pipeline still needs a document
        _report_no_keys(prefix, file)

    try:
        result = formats.write_tree(
            values, file_format, prefix, existing=existing, bases=bases, document=document, ignored_keys=temporary_keys
        )
    except formats.FormatError as error:
        code = ExitCode.USAGE if isinstance(error, formats.LimitExceeded) else ExitCode.FAILED
        fail(code, f"{file} was left as it is: {error}" if existing else str(error))

    if result.data != existing:
        with files.open_output(file) as output:
            output.write(result.data)
            output.flush()
    for key in result.removed_mappings:
        print_error(f"warning: {preview(key)} has no keys left, so the whole mapping was removed from {file}")
    for key in result.respelled_keys:
        print_error(f"warning: {file} spells {preview(key)} differently, so importing it will show a change")


def _read_existing(file: str, file_format: str) -> bytes:
    """Return the contents of the file that an export will edit, or b"" if there is none."""
    if not files.has_contents(file):
        return b""
    try:
        with open(file, "rb") as existing:
            return read_limited(existing, limit_bytes=formats.size_limit(file_format), subject=file)
    except InputTooLarge as error:
        fail(ExitCode.USAGE, f"{error}, so it was left as it is; export to another file")
    except OSError as error:
        fail(ExitCode.FAILED, f"cannot read {file}: {error.strerror}")


def _report_no_keys(prefix: bytes, file: str) -> None:
    """Report that there are no keys to export. Exit if `prefix` may be a typo, or if `file` would lose its contents."""
    problem = f"no key to export begins with {preview(prefix)}" if prefix else "there is no key to export"
    if files.has_contents(file):
        fail(ExitCode.NEGATIVE_RESULT, f"{problem}, so {file} was kept")
    if prefix:
        fail(ExitCode.NEGATIVE_RESULT, problem)
    print_error(problem)


@click.command(name="import")
@click.argument("paths", type=click.Path(), nargs=-1, metavar="[FILE]...")
@click.option("--prefix", type=BYTES, metavar="FOLDER", help="The folder to import the keys into; app means app/.")
@click.option(
    "--format",
    "file_format",
    type=click.Choice(formats.READABLE),
    help="The file format.  [default: from FILE's extension, otherwise jsonl]",
)
@_DOCUMENT_OPTION
@click.option(
    "--prune", is_flag=True, help="Delete the keys under FOLDER that are not in FILE, after asking for confirmation."
)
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

    Reads FILE or standard input, shows the changes, and writes them in one transaction. Keys that already have the
    right value are not written. If a key in FILE has a TTL or a lease, the import fails. --prune never deletes such
    a key, so it leaves locks alone.

    Nested names are joined by "/", so db: {port: 5432} sets the key db/port under FOLDER. A scalar is stored as text,
    and a list as JSON. A null creates no key. If you give several files, later files override earlier files: mappings
    are merged, and an explicit null removes the setting of an earlier file.

    JSON Lines and the JSON of `consul kv export` have full keys, which must begin with FOLDER. If a key appears twice
    in JSON Lines, its last line wins.

    With --in-steps and without --prune, a single JSON Lines file is read a few thousand keys at a time, so it may have
    any size. The changes of such an import are listed only with --dry-run or -o json.

    Exits with 1 if you decline the confirmation, and with 2 if FILE is malformed or has no keys. Exits with 3 if
    someone else made a different change to the keys in the meantime, or if the transaction would be too large. Exits
    with 4 if an import in steps failed after some steps were written.

    \b
    Examples:
      kv-client import app.yaml --prefix app/ --prune --dry-run --exit-code
      kv-client import base.yaml prod.yaml --prefix app/ --prune --yes
      kv-client import .env --prefix app/
      kv-client --endpoints old:2379 export user/ |
        kv-client --endpoints new:2379 import --in-steps
    """
    _check_import_usage(paths, prefix, prune=prune, dry_run=dry_run, exit_code=exit_code)
    if prefix is not None:
        check_prefix(to_folder(prefix), allows_all=allows_all)

    folder = to_folder(prefix or b"")
    denials.note_keys([(folder, True)])
    sources = [_open_source(path, file_format) for path in map(files.expand, paths or ["-"])]

    can_stream = in_steps and not prune and len(sources) == 1 and sources[0].file_format == "jsonl"
    if can_stream:
        _check_document(document, [], is_yaml=False)
        count, pairs = _check_lines(sources[0], folder)
        tally = _import_stream(settings, pairs, count, dry_run=dry_run, show_values=show_values)
    else:
        values, loss_warning = _merge_sources(sources, folder, document, in_steps=in_steps)
        if not values:
            _refuse_no_keys(" with ".join(source.name for source in sources))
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
        raise click.UsageError("--prune needs --prefix, to say in which folder it may delete keys")


class _Source(NamedTuple):
    """An open input file."""

    name: str  # for messages
    file_format: str
    file: IO[bytes]
    start: bytes  # what has been read from `file`: its first line for JSON Lines, and otherwise all of it
    is_piped: bool  # if so, the file cannot be read again
    is_stdin: bool

    def lines(self) -> Iterator[bytes]:
        """Yield the lines of a JSON Lines file. Call this only once."""
        return chain([self.start], formats.read_lines(self.file))


def _open_source(path: str, file_format: str | None) -> _Source:
    """Open a file, and detect its format unless `file_format` is given.

    The file is closed automatically when the command exits.
    """
    name = "standard input" if path == "-" else path
    with _reading(name):
        file = click.get_current_context().with_resource(files.open_input(path))
        is_piped = not file.seekable() or file.tell() != 0
        start = next(formats.read_lines(file), b"")
        file_format = file_format or formats.format_of(path, first_line=start)
        if file_format != "jsonl" and start:
            start += read_limited(file, limit_bytes=formats.size_limit(file_format), subject=name)
    return _Source(name, file_format, file, start, is_piped=is_piped, is_stdin=path == "-")


def _refuse_no_keys(name: str) -> NoReturn:
    fail(ExitCode.USAGE, f"{name} has no keys, so nothing was written; if a command produced it, check that command")


def _merge_sources(
    sources: list[_Source], folder: bytes, document: int | None, *, in_steps: bool
) -> tuple[dict[bytes, bytes], str | None]:
    """Merge the files, with later files overriding earlier files.

    Returns:
        The keys with their values, and a warning or None. The warning lists what the files contain but keys cannot
        represent, such as nulls.
    """
    merged = MergedLayers()
    typed_trees = {}
    layers = [_read_layer(source, folder, document, in_steps=in_steps) for source in sources]
    _check_document(document, layers, is_yaml=any(source.file_format == "yaml" for source in sources))
    for source, layer in zip(sources, layers, strict=True):
        # An empty file of settings simply overrides nothing. But a failed export leaves nothing, or `{}`.
        is_empty_pipe = (source.is_piped or source.is_stdin) and source.start.strip() in (b"", b"{}")
        if not layer.values and (is_empty_pipe or layer.tree is None):
            _refuse_no_keys(source.name)
        with _reading(source.name):
            pitfalls.refuse_blank_overrides(merged, layer)
            pitfalls.refuse_doubtful_defaults(merged, layer, folder, os.environ)
            warnings = pitfalls.check_lists(layer.tree) if layer.tree else []
        for warning in warnings:
            print_error(f"warning: {source.name}: {warning}")
        merged.add(layer)
        if layer.tree is not None and source.file_format != "env":
            typed_trees[source.name] = layer.tree
    return merged.values, pitfalls.warn_of_losses(typed_trees)


def _read_layer(source: _Source, folder: bytes, document: int | None, *, in_steps: bool = False) -> formats.Layer:
    with _reading(source.name):
        if source.file_format == "jsonl":
            pairs = formats.parse_lines(source.lines(), folder)
            return formats.Layer(dict(pairs if in_steps else formats.limit_pairs(pairs)))
        return formats.read_layer(source.start, source.file_format, folder, document=document)


@contextmanager
def _reading(name: str) -> Iterator[None]:
    """Report an unreadable or malformed file as a usage error."""
    try:
        yield
    except OSError as error:
        raise click.UsageError(f"cannot read {name}: {error.strerror}") from None
    except InputTooLarge as error:
        fail(ExitCode.USAGE, f"{error}; use JSON Lines")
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
    client = settings.connect(writes=not dry_run)
    put = partial(client.put_many, values, prune=folder if prune else None, atomic=not in_steps)
    plan = put(dry_run=True)
    if is_tree and _only_deletes_filled_mappings(plan, values):
        plan = replace(plan, differences=())
    # If nothing changes, do not warn. A periodic job that imports the same file again thus stays quiet.
    if loss_warning and plan.differences:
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
    """Return whether the plan does nothing but delete leftover keys with the value `{}`.

    Such a key is left over when an empty mapping gets entries:

    1. Importing `features: {}` creates the key `features` with the value `{}`.
    2. Someone puts `features/dark`. The key `features` stays in the store.
    3. An export writes `features: {dark: ...}`, so the file no longer represents the key `features`.

    Importing the freshly exported file with `--prune` would delete the key `features`, although nobody has changed a
    setting. The caller therefore treats such a plan as empty.
    """
    if not all(item.new is None and item.old and item.old.value == b"{}" for item in plan.differences):
        return False
    return not plan.differences or {item.key for item in plan.differences} <= folders_of(values)


def _check_lines(source: _Source, folder: bytes) -> tuple[int, Iterator[tuple[bytes, bytes]]]:
    """Parse a whole JSON Lines file, so that a malformed line prevents all writes.

    Returns:
        The number of keys, and an iterator that reads the keys and their values again.
    """
    file = source.file
    lines = source.lines()
    if source.is_piped:
        file = click.get_current_context().with_resource(files.open_spool())
        lines = files.copying(lines, file)
    with _reading(source.name):
        count = sum(1 for _ in formats.parse_lines(lines, folder))
        file.seek(0)
    if not count:
        _refuse_no_keys(source.name)
    return count, _reread_lines(source.name, file, folder, count)


def _reread_lines(name: str, file: IO[bytes], folder: bytes, expected_count: int) -> Iterator[tuple[bytes, bytes]]:
    """Read a JSON Lines file a second time, and yield its keys and values.

    The first pass found the file valid, and counted `expected_count` keys.

    Raises:
        FormatError: If the file has changed since then, so that it is malformed or has a different number of keys.
    """
    expected_keys = plans.count_keys(expected_count)
    count = 0
    try:
        for pair in formats.parse_lines(formats.read_lines(file), folder):
            count += 1
            if count > expected_count:
                raise formats.FormatError(f"it had {expected_keys}, and now has more")
            yield pair
        if count < expected_count:
            raise formats.FormatError(f"it had {expected_keys}, and now has {count}")
    except formats.FormatError as error:
        raise formats.FormatError(f"{name} changed during the import: {error}") from None


def _import_stream(
    settings: Settings, pairs: Iterator[tuple[bytes, bytes]], count: int, *, dry_run: bool, show_values: bool
) -> "_Tally":
    """Import the `count` keys and values in `pairs`, a few thousand at a time, so that memory use is bounded."""
    client = settings.connect(writes=not dry_run)
    tally = _Tally()
    with render.progress_bars() as progress:
        task = progress.add_task("import", total=count, note="")
        if dry_run or settings.output == "json":
            # Stop the progress bar before printing results. While a bar is shown, rich redirects standard output to the
            # terminal.
            progress.live.stop()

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
        """Shorten `folder` as far as needed to make it a prefix of `keys` too."""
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
