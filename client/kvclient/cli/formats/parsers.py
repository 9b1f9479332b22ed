"""Parses JSON, TOML and `.env` files into the tree of `kvclient.cli.formats.tree`, for import and export.

Each parser raises `FormatError` if the text is malformed.
"""

import io
import json
import re
import tomllib
from typing import Any, Final

from dotenv.parser import parse_stream
from dotenv.variables import Variable, parse_variables
from dotenv.version import __version__ as dotenv_version

from kvclient.cli.formats.lines import describe_json_error
from kvclient.cli.formats.tree import (
    EXPANSION_BYTES_MAX,
    NULL,
    Array,
    Document,
    Entry,
    FormatError,
    Kind,
    Node,
    Path,
    Place,
    Scalar,
    Table,
    describe,
    index_by_name,
)


def _number(text: str) -> Scalar:
    return Scalar(text, Kind.NUMBER)


# Numbers stay text, so that no digit is lost.
_JSON_DECODER: Final = json.JSONDecoder(parse_int=_number, parse_float=_number, parse_constant=str)
_JSON_TOKEN: Final = re.compile(r"[^\s,]")  # the first character of a token other than a comma


def parse_json(text: str) -> Document:
    """Parse JSON, and record where each entry is in the text, so that an export can edit it."""
    try:
        _JSON_DECODER.decode(text)  # only validates, since `json` does not report the positions of values
    except json.JSONDecodeError as error:
        hint = "; for JSON Lines, pass --format jsonl" if text.startswith('{"key') else ""
        raise FormatError(f"line {error.lineno}: {describe_json_error(error)}{hint}") from None
    start = _next_token(text, 0)
    root, end = _read_json(text, start, ())
    return Document(root, start, end)


def _read_json(text: str, start: int, path: Path) -> tuple[Node, int]:
    """Return the value that begins at offset `start`, and the offset of its end. `text` must be valid JSON."""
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

    try:
        return Document(_to_node(tomllib.loads(text, parse_float=parse_float)))
    except ValueError as error:
        raise FormatError(str(error)) from None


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


def parse_env(text: str) -> Document:
    """Parse a `.env` file as python-dotenv would in an empty environment.

    python-dotenv's own `dotenv_values` would skip malformed lines, hide repeated names, and read the environment.
    """
    # Versions of python-dotenv before 1.2.5 parse some lines differently, such as `NAME= # comment` or a quoted value
    # that ends with a backslash, so refuse to use them. The version is checked here rather than in this package's
    # requirements, so that the package can be installed beside an application that pins an older python-dotenv.
    if [int(number) for number in re.findall(r"\d+", dotenv_version)] < [1, 2, 5]:
        raise FormatError(
            f"reading a .env file needs python-dotenv 1.2.5 or later, but {dotenv_version} is installed; "
            "upgrade it, or install kv-client in an environment of its own"
        )
    entries = []
    variables = _Variables()
    for binding in parse_stream(io.StringIO(text, newline=None)):
        source = binding.original.string  # begins with the blank lines before the binding
        leading_space = source.removesuffix(source.lstrip())
        line = binding.original.line + leading_space.count("\n")
        if binding.key is not None and binding.value is not None:
            value = variables.define(binding.key, binding.value, line)
            entries.append(Entry(binding.key, Scalar(value), line))
        elif binding.error or binding.key is not None:
            raise FormatError(f"line {line}: expected NAME=VALUE, with any quotes closed")
    return Document(Table(index_by_name(entries, ())), warnings=tuple(variables.warnings))


class _Variables:
    """The variables that a `.env` file has set so far, which later lines can use as `${NAME}`."""

    def __init__(self) -> None:
        self.warnings: list[str] = []
        self._values: dict[str, str] = {}
        self._expanded_bytes = 0

    def define(self, name: str, written: str, line: int) -> str:
        """Set a variable, and return its value with each `${NAME}` expanded."""
        atoms = list(parse_variables(written))  # pieces of literal text, and references to variables
        for atom in atoms:
            if isinstance(atom, Variable):
                self._check(atom, describe(name, line))
        self._values[name] = "".join(atom.resolve(self._values) for atom in atoms)
        return self._values[name]

    def _check(self, variable: Variable, setting: str) -> None:
        """Check that a reference to `variable` can be expanded, and count its size towards `EXPANSION_BYTES_MAX`.

        `setting` describes the line that has the reference, for errors and warnings.
        """
        if variable.name not in self._values:
            # Quote the name in the message only if it is an identifier. Other text, such as ${NAME-default}, may
            # contain a password.
            is_name = variable.name.isidentifier()
            subject = f"the variable {describe(variable.name)}" if is_name else "a variable in ${...}"
            problem = f"{setting} uses {subject}, which no earlier line sets"
            if variable.default is None:
                raise FormatError(f"{problem}; set it, or write ${{NAME:-default}}")
            self.warnings.append(f"{problem}, so its default applies")
        self._expanded_bytes += len(variable.resolve(self._values))
        if self._expanded_bytes > EXPANSION_BYTES_MAX:
            raise FormatError(f"{setting} expands the variables to more than {EXPANSION_BYTES_MAX >> 20} MiB")
