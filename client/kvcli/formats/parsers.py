"""Parses JSON and TOML files into the tree of `kvcli.formats.tree`, for import and export.

Each parser raises `FormatError` if the text is malformed.
"""

import json
import re
from typing import Any, Final

from kvcommon.characters import describe_character, is_invisible
from kvcommon.errors import FormatError
from kvcommon.limits import DEPTH_MAX, VALUES_MAX, check_count, too_deep
from kvcommon.toml import load_toml

from kvcli.formats.tree import (
    NULL,
    Array,
    Document,
    Entry,
    Kind,
    Node,
    Path,
    Place,
    Scalar,
    Table,
    index_by_name,
)


def _number(text: str) -> Scalar:
    return Scalar(text, Kind.NUMBER)


# Numbers stay text, so that no digit is lost.
_JSON_DECODER: Final = json.JSONDecoder(parse_int=_number, parse_float=_number, parse_constant=str)
_JSON_TOKEN: Final = re.compile(r"[^\s,]")  # the first character of a token other than a comma

# This pattern skips strings, and captures the next punctuation that bears on the limits.
_JSON_PUNCTUATION: Final = re.compile(
    r"""
    (?: [^"\[\]{},]++
      | " (?: [^"\\]++ | \\.? )*+ "?
    )*+ ( [\[\]{},] | \Z )
    """,
    re.VERBOSE,
)


def parse_json(text: str) -> Document:
    """Parse JSON, and record where each entry is in the text, so that an export can edit it."""
    if not text.strip():
        raise FormatError("the file is empty, which JSON does not allow; for no settings, write {}")
    check_json_limits(text)
    try:
        _JSON_DECODER.decode(text)  # only validates, since `json` does not report the positions of values
    except json.JSONDecodeError as error:
        hint = "; for JSON Lines, pass --format jsonl" if text.startswith('{"key') else ""
        raise FormatError(f"line {error.lineno}: {describe_json_error(error)}{hint}") from None
    start = _next_token(text, 0)
    root, end = _read_json(text, start, ())
    return Document(root, start, end)


def check_json_limits(text: str) -> None:
    """Raise `LimitExceeded` if JSON text has too many values. `json` would build all of them before it returns."""
    if len(text) <= VALUES_MAX:
        return
    value_count = 0
    depth = 0
    for match in _JSON_PUNCTUATION.finditer(text):
        if match[1] in ("]", "}"):
            depth -= 1
        elif match[1]:
            value_count += 1
            depth += match[1] != ","
        check_count(value_count)
        if depth > DEPTH_MAX:
            raise too_deep(text.count("\n", 0, match.end()) + 1)
        if depth <= 0:
            return  # `json` reads no further either


def describe_json_error(error: json.JSONDecodeError) -> str:
    """Say what is wrong, and in which column."""
    before = error.doc[: error.pos].rstrip()
    rest = error.doc[error.pos :]
    if rest.startswith(("//", "/*", "#")):
        problem = "JSON does not allow comments; remove the comment"
    elif rest.startswith(("]", "}")) and before.endswith(","):
        problem = "JSON does not allow a comma after the last item; remove the comma before the bracket"
    elif rest.startswith(tuple("'\u2018\u2019\u201c\u201d\u201e")):
        problem = 'JSON allows only straight double quotes; write " instead of the quote'
    elif rest and is_invisible(rest[0]):
        problem = f"JSON does not allow {describe_character(rest[0])}"
    else:
        problem = error.msg.removesuffix(" at")  # some messages end with "at", as in "Unterminated string starting at"
    return f"{problem} at column {error.colno}"


def _read_json(text: str, start: int, path: Path) -> tuple[Node, int]:
    """Return the value that begins at offset `start`, and the offset of its end. `text` must be valid JSON."""
    if len(path) > DEPTH_MAX:
        raise too_deep(text.count("\n", 0, start) + 1)
    if text[start] not in "[{":
        scalar, end = _JSON_DECODER.raw_decode(text, start)
        return _to_node(scalar), end

    is_table = text[start] == "{"
    entries: list[Entry] = []
    position = _next_token(text, start + 1)
    while text[position] not in "]}":
        name = ""
        value_start = position
        if is_table:
            name, name_end = _JSON_DECODER.raw_decode(text, position)
            value_start = text.index(":", name_end) + 1
        path_part = name if is_table else str(len(entries))
        value, end = _read_json(text, _next_token(text, value_start), (*path, path_part))
        entries.append(Entry(name, value, place=Place(position, value_start, end)))
        position = _next_token(text, end)

    node = Table(index_by_name(entries, path), entries) if is_table else Array(entries)
    return node, position + 1


def _next_token(text: str, position: int) -> int:
    token = _JSON_TOKEN.search(text, position)
    assert token is not None
    return token.start()


def parse_toml(text: str) -> Document:
    """Parse TOML."""

    def parse_float(written: str) -> Scalar:
        if written.endswith(("inf", "nan")):
            return Scalar(written)
        return _number(written.replace("_", "").removeprefix("+"))

    return Document(_to_node(load_toml(text, parse_float=parse_float)))


def _to_node(value: Any) -> Node:
    """Convert a result of the JSON or TOML parser."""
    match value:
        case str():
            return Scalar(value)
        case Scalar():
            return value
        case None:
            return NULL
        case bool():
            return Scalar("true" if value else "false", Kind.BOOLEAN)
        case int():
            return _number(str(value))
        case dict():
            return Table({name: Entry(name, _to_node(item)) for name, item in value.items()})
        case list():
            return Array([Entry("", _to_node(item)) for item in value])
        case _:  # a TOML date or time
            return Scalar(value.isoformat())
