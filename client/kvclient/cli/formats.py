"""The file formats of `kv-client import` and `export`.

JSON Lines holds any keys, one per line. The other formats hold a tree of text: nested names are joined by `/`, a scalar
is stored as it is written, and a list or an empty mapping as JSON. Each parser is imported only when it is needed.
"""

# ruff: noqa: PLC0415

import base64
import io
import json
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final, NamedTuple, TypeAlias

from kvclient.cli.common import preview
from kvclient.cli.render import json_line, text_field

READABLE: Final = ("yaml", "json", "toml", "env", "jsonl")
WRITABLE: Final = ("yaml", "json", "jsonl")
INCOMPLETE_LINE: Final = b'{"error": "the export failed here, so it is incomplete"}\n'

_EXPORT_DEPTH_MAX: Final = 32  # of folders, and of a list in them; what lies deeper is written as text
_READ_DEPTH_MAX: Final = 100
_NAME_BYTES_MAX: Final = 256 << 20  # of all keys, each of which repeats the names of its parents
_ALIAS_BYTES_MAX: Final = 16 << 20
_NODE_BYTES: Final = 100  # roughly the memory of a node, apart from its text
_YAML_NULLS: Final = ("", "~")
_YAML_TAGS: Final = {f"tag:yaml.org,2002:{name}" for name in ("str", "int", "float", "bool", "null", "map", "seq")}


class FormatError(ValueError):
    """A file is malformed, or a format cannot hold some data. The message names the place."""


class _Literal(str):
    """A number, a boolean or null as it is written. Unlike other text, it has no quotes in JSON."""


class _Entry(NamedTuple):
    name: str
    value: "_Node"
    line: int | None = None


@dataclass(frozen=True, slots=True)
class _Table:
    """A mapping as it is written, so a name may be repeated."""

    entries: list[_Entry]


_Node: TypeAlias = "str | list[_Node] | _Table"


def format_of(path: str, *, first_line: bytes = b"") -> str:
    """Return the format that a file's name implies, by default JSON Lines."""
    with suppress(FormatError):
        if first_line.strip() and first_line == encode_line(*next(parse_lines([first_line], b""))):
            return "jsonl"  # whatever its name, as after `export > keys.json`
    parts = os.path.basename(path).lower().split(".")
    for part in reversed(parts[1:]):  # as in .env.local and values.yaml.example
        if (name := {"yml": "yaml", "ndjson": "jsonl"}.get(part, part)) in READABLE:
            return name
    return "jsonl"


# JSON Lines


def encode_line(key: bytes, value: bytes) -> bytes:
    """Encode a key and its value as one line of JSON."""
    return json_line(text_field("key", key) | text_field("value", value))


def parse_lines(lines: Iterable[bytes], prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key and value of each non-blank line. Raise `FormatError` if it is malformed or not under `prefix`."""
    for number, line in enumerate(lines, start=1):
        if not line.strip():
            continue
        try:
            document = json.loads(line.rstrip())
            key = _decode_field(document, "key")
            value = _decode_field(document, "value")
        except (ValueError, TypeError, RecursionError) as error:
            reason = _describe_json_error(error) if isinstance(error, json.JSONDecodeError) else error
            hint = "; if this is not JSON Lines, pass --format" if number == 1 else ""
            raise FormatError(f"line {number}: {reason}{hint}") from None
        if not key:
            raise FormatError(f"line {number}: the key is empty")
        if not key.startswith(prefix):
            raise FormatError(
                f"line {number}: {preview(key)} is not under {preview(prefix)}; JSON Lines has whole keys"
            )
        yield key, value


def _decode_field(document: Any, name: str) -> bytes:
    if not isinstance(document, dict):
        raise TypeError('expected an object such as {"key": "a", "value": "b"}')
    if isinstance(text := document.get(name), str):
        return text.encode()
    if isinstance(text := document.get(f"{name}_base64"), str):
        return base64.b64decode(text, validate=True)
    raise ValueError(document.get("error") or f'missing string field "{name}" or "{name}_base64"')


# Reading a tree


def read_tree(data: bytes, file_format: str, prefix: bytes, *, document: int | None = None) -> dict[bytes, bytes]:
    """Return the keys of a file, each with `prefix` added, and their values. Raise `FormatError` if it is malformed.

    Args:
        document: Which of several YAML documents to read, from 1. Empty ones do not count.
    """
    try:
        text = data.decode().removeprefix("\N{BYTE ORDER MARK}")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise FormatError(f"line {line}: the text is not UTF-8") from None
    parsers = {"json": _parse_json, "toml": _parse_toml, "env": _parse_env}
    try:
        root = _parse_yaml(text, document) if file_format == "yaml" else parsers[file_format](text)
        if not isinstance(root, _Table):
            raise FormatError("the top level must be a mapping of names to values")
        return _flatten(root, prefix)
    except RecursionError:
        raise FormatError("the nesting is too deep") from None


def _flatten(root: _Table, prefix: bytes) -> dict[bytes, bytes]:
    values: dict[bytes, bytes] = {}
    name_bytes = 0
    for path, entry in _leaves(root, ""):
        text = entry.value if isinstance(entry.value, str) else _to_json(entry.value, path)
        try:
            key = prefix + path.encode()
            value = text.encode()
        except UnicodeEncodeError:
            raise _error(entry, path, "has half of a surrogate pair, which UTF-8 cannot hold") from None
        if not key:
            raise _error(entry, path, "is an empty key; pass --prefix")
        if key in values:
            raise _error(entry, path, "collides with an earlier name, because nested names are joined by /")
        name_bytes += len(key)
        if name_bytes > _NAME_BYTES_MAX:
            raise _error(entry, path, f"takes the keys beyond {_NAME_BYTES_MAX >> 20} MiB; use JSON Lines")
        values[key] = value
    return values


def _leaves(table: _Table, folder: str) -> Iterator[tuple[str, _Entry]]:
    for entry in _unique(table, folder):
        if isinstance(entry.value, _Table) and entry.value.entries:
            yield from _leaves(entry.value, f"{folder}{entry.name}/")
        else:
            yield folder + entry.name, entry


def _unique(table: _Table, folder: str) -> list[_Entry]:
    """Return the entries of a table, or raise `FormatError` if it repeats a name."""
    names = set()
    for entry in table.entries:
        if entry.name in names:
            raise _error(entry, folder + entry.name, "is repeated")
        names.add(entry.name)
    return table.entries


def _to_json(node: _Node, path: str) -> str:
    """Do as `json.dumps`, which cannot keep a number as it is written."""
    if isinstance(node, _Literal):
        return "null" if node in _YAML_NULLS else node
    if isinstance(node, str):
        return json.dumps(node, ensure_ascii=False)
    if isinstance(node, list):
        return "[" + ", ".join(_to_json(item, f"{path}/{index}") for index, item in enumerate(node)) + "]"
    members = (
        f"{json.dumps(name, ensure_ascii=False)}: {_to_json(value, f'{path}/{name}')}"
        for name, value, _ in _unique(node, f"{path}/")
    )
    return "{" + ", ".join(members) + "}"


def _error(entry: _Entry, path: str, problem: str) -> FormatError:
    line = f"line {entry.line}: " if entry.line else ""
    return FormatError(f"{line}'{preview(path.encode(errors='backslashreplace'))}' {problem}")


def _is_literal(text: str) -> bool:
    """Return whether JSON and YAML read `text` as the same number, boolean or null, and write that back unchanged."""
    if re.fullmatch(r"-?[0-9]+\.[0-9]+", text):
        return repr(float(text)) == text
    return re.fullmatch(r"true|false|null|0|-?[1-9][0-9]{0,14}", text) is not None  # a double holds 15 digits


def _to_node(value: Any) -> _Node:
    """Convert a result of the JSON or TOML parser."""
    match value:
        case str() | _Table():
            return value
        case dict():
            return _to_table(value.items())
        case list():
            return [_to_node(item) for item in value]
        case int() | None:
            return _Literal(json.dumps(value))
        case _:
            return str(value.isoformat())


def _to_table(pairs: Iterable[tuple[str, Any]]) -> _Table:
    return _Table([_Entry(name, _to_node(value)) for name, value in pairs])


def _describe_json_error(error: json.JSONDecodeError) -> str:
    # Some messages already lead up to a position, such as "Unterminated string starting at".
    return f"{error.msg.removesuffix(' at')} at column {error.colno}"


def _parse_json(text: str) -> _Node:
    try:
        return _to_node(
            json.loads(text, object_pairs_hook=_to_table, parse_int=_Literal, parse_float=_Literal, parse_constant=str)
        )
    except json.JSONDecodeError as error:
        hint = "; for JSON Lines, pass --format jsonl" if text.startswith('{"key') else ""
        raise FormatError(f"line {error.lineno}: {_describe_json_error(error)}{hint}") from None


def _parse_toml(text: str) -> _Node:
    import tomllib

    def parse_float(written: str) -> str:
        return written if written.endswith(("inf", "nan")) else _Literal(written.replace("_", "").removeprefix("+"))

    try:
        return _to_node(tomllib.loads(text, parse_float=parse_float))
    except ValueError as error:
        raise FormatError(str(error)) from None


def _parse_env(text: str) -> _Node:
    from dotenv.parser import parse_stream  # `dotenv_values` would skip malformed lines and hide repeated names

    entries = []
    for binding in parse_stream(io.StringIO(text, newline=None)):
        source = binding.original.string  # begins with the blank lines before the binding
        line = binding.original.line + source.removesuffix(source.lstrip()).count("\n")
        if binding.key is not None and binding.value is not None:
            entries.append(_Entry(binding.key, binding.value, line))
        elif binding.error or binding.key is not None:
            raise FormatError(f"line {line}: expected NAME=VALUE, with any quotes closed")
    return _Table(entries)


def _parse_yaml(text: str, document: int | None) -> _Node:
    import yaml

    if unprintable := yaml.reader.Reader.NON_PRINTABLE.search(text):  # the parser's own error has no line
        line = text.count("\n", 0, unprintable.start()) + 1
        raise FormatError(f"line {line}: YAML does not allow the character {unprintable[0]!r}")
    try:
        return _YamlComposer(yaml.parse(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))).document(document)
    except yaml.MarkedYAMLError as error:
        parts = ((error.context_mark, error.context), (error.problem_mark, error.problem))
        described = [f"line {mark.line + 1}, column {mark.column + 1}: {what}" for mark, what in parts if mark]
        raise FormatError("; ".join(described)) from None


class _YamlComposer:
    """Builds a tree from PyYAML's events. Its loaders would convert scalars, hide repeated names and expand bombs."""

    def __init__(self, events: Iterator[Any]) -> None:
        self._events = events
        self._anchors: dict[str, tuple[_Node, int]] = {}  # each with its expanded size
        self._size_bytes = 0  # of the nodes so far, with aliases expanded
        self._alias_bytes = 0

    def document(self, number: int | None) -> _Node:
        """Return the document with this number, or the only one."""
        import yaml

        roots: list[_Node] = []
        for event in self._events:
            if isinstance(event, yaml.NodeEvent) and (node := self._node(event, depth=0)) != "":
                if roots and number is None:
                    raise self._error(event, "a second document begins; choose one, as with --document 1")
                roots.append(node)
        if number is None:
            return roots[0] if roots else _Table([])
        if number > len(roots):
            raise FormatError(f"there is no document {number}; the file has {len(roots)}")
        return roots[number - 1]

    def _node(self, event: Any, *, depth: int) -> _Node:
        import yaml

        if isinstance(event, yaml.AliasEvent):
            return self._alias(event)
        if depth > _READ_DEPTH_MAX:
            raise self._error(event, f"the nesting is deeper than {_READ_DEPTH_MAX} levels")
        if event.tag is not None and event.tag not in _YAML_TAGS:
            raise self._error(event, f"a value cannot hold the tag {event.tag}; remove it, or quote it with its value")
        size_before = self._size_bytes
        self._size_bytes += _NODE_BYTES
        node: _Node
        if isinstance(event, yaml.ScalarEvent):
            self._size_bytes += len(event.value)
            node = self._scalar(event)
        else:
            starts = takewhile(lambda child: not isinstance(child, yaml.CollectionEndEvent), self._events)
            children = [(start, self._node(start, depth=depth + 1)) for start in starts]
            is_list = isinstance(event, yaml.SequenceStartEvent)
            node = [child for _, child in children] if is_list else self._table(children)
        if event.anchor is not None:
            self._anchors[event.anchor] = node, self._size_bytes - size_before
        return node

    @staticmethod
    def _scalar(event: Any) -> str:
        text: str = event.value
        is_string = event.tag.endswith(":str") if event.tag else bool(event.style)
        return _Literal(text) if not is_string and (text in _YAML_NULLS or _is_literal(text)) else text

    def _alias(self, event: Any) -> _Node:
        if event.anchor not in self._anchors:
            raise self._error(event, f"the alias *{event.anchor} is undefined, or refers to its own parent")
        node, size_bytes = self._anchors[event.anchor]
        self._size_bytes += size_bytes
        self._alias_bytes += size_bytes
        if self._alias_bytes > _ALIAS_BYTES_MAX:
            raise self._error(event, f"the aliases expand to more than {_ALIAS_BYTES_MAX >> 20} MiB")
        return node

    def _table(self, children: list[tuple[Any, _Node]]) -> _Table:
        """Pair names with values, and apply merge keys (https://yaml.org/type/merge.html)."""
        entries = []
        merged: dict[str, _Entry] = {}
        for (event, name), (_, value) in zip(children[::2], children[1::2], strict=True):
            if not isinstance(name, str):
                raise self._error(event, "a name must be text; if this is a template's {{ }}, render or quote it")
            if name != "<<" or getattr(event, "style", None):
                entries.append(_Entry(name, value, event.start_mark.line + 1))
                continue
            for source in value if isinstance(value, list) else [value]:
                if not isinstance(source, _Table):
                    raise self._error(event, "<< takes a mapping or a list of mappings")
                for entry in _unique(source, ""):
                    merged.setdefault(entry.name, entry)
        for entry in entries:
            merged.pop(entry.name, None)
        return _Table([*merged.values(), *entries])

    @staticmethod
    def _error(event: Any, problem: str) -> FormatError:
        return FormatError(f"line {event.start_mark.line + 1}: {problem}")


# Writing a tree


def write_tree(values: Mapping[bytes, bytes], file_format: str, prefix: bytes) -> bytes:
    """Return the YAML or JSON from which `read_tree` gets `values`. Raise `FormatError` if one is not UTF-8."""
    root: dict[str, Any] = {}
    for key in sorted(values):
        try:
            name = key.removeprefix(prefix).decode()
            text = values[key].decode()
        except UnicodeDecodeError:
            problem = f"{file_format.upper()} cannot hold {preview(key)}, whose name or value is not UTF-8"
            raise FormatError(f"{problem}; use JSON Lines") from None
        table = root
        folder = prefix
        for _ in range(_EXPORT_DEPTH_MAX):
            parent, slash, rest = name.partition("/")
            if not slash or folder + parent.encode() in values:  # beside a key `a`, `a/b` keeps its slash
                break
            table = table.setdefault(parent, {})
            folder = folder + parent.encode() + b"/"
            name = rest
        table[name] = _to_typed(text)
    return (
        _dump_yaml(root) if file_format == "yaml" else json.dumps(root, ensure_ascii=False, indent=2) + "\n"
    ).encode()


def _to_typed(text: str) -> Any:
    """Return the number, boolean, null, list or empty mapping that is imported as exactly `text`, or else `text`."""
    if _is_literal(text) or text.startswith("[") or text == "{}":
        with suppress(ValueError, RecursionError):
            value = json.loads(text)
            if json.dumps(value, ensure_ascii=False) == text and _is_portable(value, _EXPORT_DEPTH_MAX):
                return value
    return text


def _is_portable(value: Any, depth_max: int) -> bool:
    if isinstance(value, list | dict):
        items = value.values() if isinstance(value, dict) else value
        return depth_max > 0 and all(_is_portable(item, depth_max - 1) for item in items)
    return isinstance(value, str) or _is_literal(json.dumps(value))


def _dump_yaml(root: dict[str, Any]) -> str:
    import yaml

    class Dumper(yaml.SafeDumper):
        """Keeps the style of strings apart from other users of PyYAML."""

    def represent_text(dumper: Dumper, text: str) -> yaml.ScalarNode:
        style = None
        if not text.replace("\n", "").isprintable():  # only escapes keep Unicode's other line breaks
            style = '"'
        elif "\n" in text:
            style = "|"
        elif re.fullmatch(r"[yYnN]|0o[0-7]+|[-+]?[0-9]*(\.[0-9]*)?([eE][-+]?[0-9]+)?", text):
            style = "'"  # PyYAML reads these as text, but other parsers do not
        return dumper.represent_scalar("tag:yaml.org,2002:str", text, style)

    Dumper.add_representer(str, represent_text)
    return yaml.dump(root, Dumper=Dumper, allow_unicode=True, sort_keys=False, width=sys.maxsize)
