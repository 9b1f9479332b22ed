"""Parses `.env` files, which have no standard: shells, Compose and python-dotenv each read them a little differently.

Text in single quotes is kept as written, as in a shell. All other lines are read by python-dotenv's parser. Its
`dotenv_values` is not used, because that would skip malformed lines, hide repeated names, and read the environment.
"""

import io
import re
from collections.abc import Iterator
from typing import Final

from dotenv.parser import Binding, Reader, parse_binding
from dotenv.variables import Variable, parse_variables
from dotenv.version import __version__ as dotenv_version
from kvcommon.characters import BYTE_ORDER_MARK, describe_character, find_invisible
from kvcommon.errors import FormatError
from kvcommon.limits import check_count

from kvcli.formats.tree import (
    EXPANSION_BYTES_MAX,
    Default,
    Document,
    Entry,
    Scalar,
    Table,
    describe,
    index_by_name,
)

_UP_TO_VALUE: Final = r"\s*+(?:export[^\S\n]++)?+(?P<quote>')?+(?P<name>(?(quote)[^']|[^=#\s])++)'?[^\S\n]*+=[^\S\n]*+"
_SINGLE_QUOTED: Final = re.compile(_UP_TO_VALUE + r"'(?P<value>[^']*+)'[^\S\n]*+(?:#.*+)?(?:\n|\Z)")
_QUOTED: Final = re.compile(_UP_TO_VALUE + r"""(?:'|"(?P<escaped>(?:\\.|[^"\\])*+))""", re.DOTALL)

# The escapes in double quotes are python-dotenv's, and the shell's for a dollar sign and a backquote.
_ESCAPE: Final = re.compile(r"""\\([\\'"abfnrtv$`])""")
_ESCAPED_DOLLAR: Final = "\udc24"  # stands for `\$` until the variables are expanded; decoded UTF-8 has no surrogates
_ESCAPED_CHARACTERS: Final = dict(zip("abfnrtv$", "\a\b\f\n\r\t\v" + _ESCAPED_DOLLAR, strict=True))
# The beginning of a Windows path whose backslashes are not doubled: C:\, .\, ..\, %NAME%\ or \\host\.
_WINDOWS_PATH: Final = re.compile(r"(?:[A-Za-z]:|\.\.?|%\w++%|\\\\[\w.$?-]++)\\(?!\\)")


def parse_env(text: str) -> Document:
    """Parse a `.env` file without looking at the environment. Raise `FormatError` if it is malformed or ambiguous."""
    # Versions of python-dotenv before 1.2.5 parse some lines differently, such as `NAME= # comment` or a quoted value
    # that ends with a backslash, so refuse to use them. The version is checked here rather than in this package's
    # requirements, so that the package can be installed beside an application that pins an older python-dotenv.
    if [int(number) for number in re.findall(r"\d+", dotenv_version)] < [1, 2, 5]:
        raise FormatError(
            f"reading a .env file needs python-dotenv 1.2.5 or later, but {dotenv_version} is installed; "
            "upgrade it, or install kv-client in an environment of its own"
        )
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    check_count(text.count("\n") + text.count("${"))
    entries = []
    variables = _Variables()
    for binding in _read_bindings(text):
        source = binding.original.string  # begins with the blank lines before the binding
        leading_space = source.removesuffix(source.lstrip())
        line = binding.original.line + leading_space.count("\n")
        quoted = _QUOTED.match(source)
        _check_binding(binding, quoted, line)
        if binding.key is not None and binding.value is not None:
            if quoted is None:
                value = variables.expand(binding.key, binding.value, line)
            elif quoted["escaped"] is None:
                value = binding.value
            else:
                value = variables.expand(binding.key, _unescape(quoted["escaped"]), line)
            variables.values[binding.key] = value
            entries.append(Entry(binding.key, Scalar(value), line))
    return Document(Table(index_by_name(entries, ())), defaults=tuple(variables.defaults))


def _read_bindings(text: str) -> Iterator[Binding]:
    """Yield each assignment, comment and malformed line."""
    reader = Reader(io.StringIO(text))
    while reader.has_next():
        # python-dotenv treats a backslash as an escape even in single quotes, and so would misread '\\host\share\'.
        if literal := _SINGLE_QUOTED.match(reader.string, reader.position.chars):
            reader.set_mark()
            reader.read(len(literal[0]))
            yield Binding(literal["name"], literal["value"], reader.get_marked(), error=False)
        else:
            yield parse_binding(reader)


def _check_binding(binding: Binding, quoted: re.Match[str] | None, line: int) -> None:
    """Raise `FormatError` if a line is malformed, or may not mean what it seems to. `quoted` is from `_QUOTED`."""
    source = binding.original.string
    is_malformed = binding.error or (binding.key is not None and binding.value is None)
    invisible = find_invisible(binding.key or "")
    quoted_value = binding.value if quoted and binding.value else ""
    if source.count(BYTE_ORDER_MARK) > quoted_value.count(BYTE_ORDER_MARK):
        invisible = BYTE_ORDER_MARK
    if invisible:
        raise FormatError(f"line {line}: remove {describe_character(invisible)}")

    escaped = quoted["escaped"] if quoted else None
    if is_malformed:
        hint = "; put a value that has backslashes in single quotes" if escaped and "\\" in escaped else ""
        raise FormatError(f"line {line}: expected NAME=VALUE, with any quotes closed{hint}")
    if escaped and _WINDOWS_PATH.match(escaped) and _ESCAPE.search(escaped):
        raise FormatError(
            f"{describe(binding.key or '', line)} looks like a Windows path, but in double quotes a backslash begins "
            "an escape; put the value in single quotes"
        )


def _unescape(escaped: str) -> str:
    return _ESCAPE.sub(lambda escape: _ESCAPED_CHARACTERS.get(escape[1], escape[1]), escaped)


class _Variables:
    """The variables that a `.env` file has set so far, which later lines can use as `${NAME}`."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}
        self.defaults: list[Default] = []
        self._expanded_bytes = 0

    def expand(self, name: str, written: str, line: int) -> str:
        """Return the value of the variable `name`, with each `${NAME}` expanded."""
        parts = []
        for atom in parse_variables(written):  # pieces of literal text, and references to variables
            if isinstance(atom, Variable):
                self._check(atom, describe(name, line))
            parts.append(atom.resolve(self.values))
        return "".join(parts).replace(_ESCAPED_DOLLAR, "$")

    def _check(self, variable: Variable, setting: str) -> None:
        """Check that a reference to `variable` can be expanded, and count its size towards `EXPANSION_BYTES_MAX`.

        `setting` describes the line that has the reference, for errors.
        """
        if variable.name not in self.values:
            if variable.default is None:
                # Quote the name in the message only if it is an identifier. Other text, such as ${NAME-default}, may
                # contain a password.
                is_name = variable.name.isidentifier()
                subject = f"the variable {describe(variable.name)}" if is_name else "a variable in ${...}"
                raise FormatError(
                    f"{setting} uses {subject}, which no earlier line sets; set it, write ${{NAME:-default}}, "
                    "or put the value in single quotes to keep it as written"
                )
            self.defaults.append(Default(setting, variable.name, variable.default.replace(_ESCAPED_DOLLAR, "$")))
        self._expanded_bytes += len(variable.resolve(self.values))
        if self._expanded_bytes > EXPANSION_BYTES_MAX:
            raise FormatError(f"{setting} expands the variables to more than {EXPANSION_BYTES_MAX >> 20} MiB")
