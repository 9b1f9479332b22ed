"""The file formats of `kv-client import` and `export`.

JSON Lines (see `lines`) can hold any keys and values. The other formats hold a tree of *settings* (see `tree`), each of
which becomes a key. Nested names are joined by `/`, so `db: {port: 5432}` becomes the key `db/port`. A scalar is stored
as text, and a list or an empty mapping as JSON. A null is not stored.

An import reads each file as a *layer* that overrides the earlier files (`read_layer`, `merge_layers`).

An export (`write_tree`) keeps the comments and layout of an existing file. It parses the file, works out the tree that
the file should have (see `update` and `layers`), edits the text (see `editor`), and parses the result to check it.
"""

import gc
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from kvcommon.characters import BYTE_ORDER_MARK, decode
from kvcommon.errors import FormatError, LimitExceeded
from kvcommon.limits import check_count, too_deep

from kvcli.common import preview
from kvcli.formats.consul import is_consul_export, read_consul_export
from kvcli.formats.editor import Editor
from kvcli.formats.env import parse_env
from kvcli.formats.layers import Layer, folders_of, merge_layers, merge_trees, update_last_layer
from kvcli.formats.limits import check_size, limit_pairs, size_limit
from kvcli.formats.lines import encode_line, parse_lines, read_lines, refuse_output_of_get, write_lines
from kvcli.formats.parsers import parse_json, parse_toml
from kvcli.formats.tree import Document, Table, describe, flatten, leaves
from kvcli.formats.yaml_syntax import parse_yaml

__all__ = [
    "READABLE",
    "WRITABLE",
    "Export",
    "FormatError",
    "Layer",
    "LimitExceeded",
    "encode_line",
    "format_of",
    "limit_pairs",
    "merge_layers",
    "parse_lines",
    "read_layer",
    "read_lines",
    "size_limit",
    "write_lines",
    "write_tree",
]

READABLE: Final = ("yaml", "json", "toml", "env", "jsonl")
WRITABLE: Final = ("yaml", "json", "jsonl")

_FORMAT_ALIASES: Final = {"yml": "yaml", "ndjson": "jsonl"}


class Export(NamedTuple):
    """The contents of an exported file, and the side effects to tell the user about."""

    data: bytes
    # Keys whose value is spelled differently in the file than in the store, such as `[1, 2]` instead of `[1,2]`.
    respelled_keys: list[bytes]
    removed_mappings: list[bytes]  # mappings that were removed because none of their keys is left


def format_of(path: str, *, first_line: bytes = b"") -> str:
    """Return the format that a file's first line or name implies. The default is JSON Lines."""
    if _is_exported_line(first_line):
        return "jsonl"  # even if the name says otherwise, as after `export > keys.json`
    parts = os.path.basename(path).lower().split(".")
    for part in reversed(parts[1:]):  # try every extension, for names such as .env.local and values.yaml.example
        name = _FORMAT_ALIASES.get(part, part)
        if name in READABLE:
            return name
    return "json" if first_line.strip() == b"[" else "jsonl"  # `consul kv export` begins with such a line


def _is_exported_line(line: bytes) -> bool:
    """Return whether `line` is spelled exactly as an export to JSON Lines would write it."""
    try:
        pair = next(parse_lines([line], b""), None)
    except FormatError:
        return False
    if pair is None or not line.endswith(b"\n"):
        return False
    # An editor or git may have added a byte order mark or CRLF.
    return decode(line).rstrip() == encode_line(*pair).decode().rstrip()


def read_layer(data: bytes, file_format: str, prefix: bytes, *, document: int | None = None) -> Layer:
    """Return the settings of a file as keys under `prefix`. Raise `FormatError` if it is malformed.

    Args:
        document: Which of several YAML documents to read, counting from 1. Empty documents do not count.
    """
    check_size(len(data), file_format)
    with _limited_nesting(), _without_garbage_collection():
        parsed = _parse(decode(data), file_format, document)
        if file_format == "json" and is_consul_export(parsed.root):
            return Layer(read_consul_export(parsed.root, prefix))
        header = parsed.table.entries.get("header")
        if header is not None and isinstance(header.value, Table):
            refuse_output_of_get(parsed.table.entries, header.value.entries)
        return Layer(flatten(parsed.table, prefix), parsed.table, parsed.defaults, parsed.is_one_of_several)


def write_tree(
    values: Mapping[bytes, bytes],
    file_format: str,
    prefix: bytes,
    *,
    existing: bytes = b"",
    bases: Sequence[Table] = (),
    document: int | None = None,
    ignored_keys: Collection[bytes] = (),
) -> Export:
    """Change the settings of a YAML or JSON file to `values`, and keep the rest of its text.

    Args:
        existing: The file's contents; empty for a new file.
        bases: The trees of the files that are imported before this one.
        document: Which of several YAML documents to change, as in `read_layer`.
        ignored_keys: Keys whose values in the file are kept, although they are not in `values`.

    Raises:
        FormatError: If the file is malformed, a value is not UTF-8, or no edit gives exactly these settings.
        LimitExceeded: If the file, before or after the change, is beyond the limits of an import.
    """
    check_count(len(values))
    text = decode(existing)
    may_stay_empty = bool(bases) and file_format == "yaml"
    if not text.strip() and not may_stay_empty:
        text = "{}\n"

    with _limited_nesting(), _without_garbage_collection():
        parsed = _parse(text, file_format, document)
        current_values = merge_trees([*bases, parsed.table], prefix)
        wanted_values = {key: value for key, value in current_values.items() if key in ignored_keys}
        wanted_values.update(values)
        if existing.strip() and wanted_values == current_values:
            return Export(existing, [], [])

        target = update_last_layer(bases, parsed.table, _to_settings(wanted_values, file_format, prefix))
        removed_mappings = list(_removed_mappings(parsed.table, target, prefix))
        text, parsed = _edit(text, parsed, target, file_format, document)

        imported_values = merge_trees([*bases, parsed.table], prefix)
        respelled_keys = _check_round_trip(wanted_values, imported_values)

    if existing.startswith(BYTE_ORDER_MARK.encode()):
        text = BYTE_ORDER_MARK + text
    data = text.encode()
    check_size(len(data), file_format)
    return Export(data, respelled_keys, removed_mappings)


def _check_round_trip(wanted: dict[bytes, bytes], imported: dict[bytes, bytes]) -> list[bytes]:
    """Raise `FormatError` unless importing the edited file would give the wanted values.

    A value may be spelled differently, such as `true` for `True`. Return the keys whose values differ in that way.
    """
    differing_keys = [key for key in wanted | imported if imported.get(key) != wanted.get(key)]
    for key in differing_keys:
        if not _means_the_same(wanted.get(key), imported.get(key)):
            raise FormatError(
                f"{preview(key)} would differ from the store after the export, perhaps because one name is used for "
                "both a value and a folder, as in db and db/host; export to a new file"
            )
    filled_mappings = folders_of(imported) - imported.keys() if differing_keys else set()
    # An empty mapping `a` is stored as the key `a` with the value `{}`. That key stays in the store when someone adds
    # `a/b`, but the file then has no way to represent it. Leave such keys out of the result, because they do not differ
    # in spelling, and importing the unchanged file does not delete them.
    return [key for key in differing_keys if key not in filled_mappings]


def _removed_mappings(old: Table, new: Table, folder: bytes) -> Iterator[bytes]:
    """Yield the keys of the outermost mappings that have entries in `old`, and are missing from `new`.

    The user is told about them, because a program may treat a missing mapping differently from an empty mapping.
    """
    for name, entry in old.entries.items():
        if isinstance(entry.value, Table) and entry.value.entries:
            key = folder + name.encode()
            new_entry = new.entries.get(name)
            if new_entry is None:
                yield key
            elif isinstance(new_entry.value, Table):
                yield from _removed_mappings(entry.value, new_entry.value, key + b"/")


def _means_the_same(stored: bytes | None, imported: bytes | None) -> bool:
    """Return whether two unequal values of a key differ only in spelling. None means that the key is absent."""
    if stored is None or imported is None:
        # A key that exists on only one side is acceptable in one case. The store may still have a key `a` with the
        # value `{}`, although the mapping `a` in the file now has entries. Importing that file creates no key `a`.
        return stored == b"{}"
    if imported in (b"true", b"false"):
        return stored.lower() == imported
    return parse_json(stored.decode()).root == parse_json(imported.decode()).root


def _to_settings(values: Mapping[bytes, bytes], file_format: str, prefix: bytes) -> dict[str, str]:
    """Decode keys and values, and remove `prefix` from the keys. Raise `FormatError` if any is not UTF-8."""
    settings = {}
    for key, value in values.items():
        try:
            settings[key.removeprefix(prefix).decode()] = value.decode()
        except UnicodeDecodeError:
            problem = f"{file_format.upper()} cannot hold {preview(key)}, whose name or value is not UTF-8"
            raise FormatError(f"{problem}; use JSON Lines") from None
    return settings


def _edit(
    text: str, parsed: Document, target: Table, file_format: str, document_number: int | None
) -> tuple[str, Document]:
    """Edit `text` so that it parses as `target`. Return the new text and its document, or raise `FormatError`."""

    def edit_once(text: str, parsed: Document, **options: bool) -> tuple[str, Document]:
        if parsed.table == target:
            return text, parsed
        edited = Editor(text=text, is_json=file_format == "json", **options).edit(parsed, target)
        try:
            return edited, _parse(edited, file_format, document_number)
        except LimitExceeded:
            raise
        except FormatError as error:
            raise FormatError(f"the changes would break the file ({error}); make them by hand") from None

    with suppress(FormatError):
        edited, result = edit_once(text, parsed)
        if result.table == target:
            return edited, result

    # The first attempt failed or gave the wrong result. Start again from the original text, and make one pass for each
    # of the two possible causes.
    #
    # Pass 1 writes new multi-line strings in quotes, because a string after `|` may absorb the comment below it. Pass 2
    # replaces each YAML alias that still has the wrong value by an explicit value. Aliases come last because pass 1 may
    # change an anchor, and thereby correct its aliases.
    text, parsed = edit_once(text, parsed, quote_lines=True)
    text, parsed = edit_once(text, parsed, quote_lines=True, overrides_aliases=True)
    if parsed.table != target:
        actual = dict(leaves(parsed.table))
        expected = dict(leaves(target))
        path = next(path for path in actual | expected if actual.get(path) != expected.get(path))
        raise FormatError(
            f"{describe(path)} would differ from the store after the export, perhaps because it is shared through "
            "an anchor or <<; make that change by hand"
        )
    return text, parsed


def _parse(text: str, file_format: str, document_number: int | None) -> Document:
    if file_format == "yaml":
        return parse_yaml(text, document_number)
    parsers = {"json": parse_json, "toml": parse_toml, "env": parse_env}
    return parsers[file_format](text)


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Pause the garbage collector, which would otherwise visit every node of a large tree many times."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextmanager
def _limited_nesting() -> Iterator[None]:
    try:
        yield
    except RecursionError:
        raise too_deep() from None
