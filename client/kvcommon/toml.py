"""Parses TOML within limits, and names the likely cause of a syntax error."""

import re
import tomllib
from collections.abc import Callable
from typing import Any, Final

from kvcommon.characters import describe_character, is_invisible
from kvcommon.errors import FormatError
from kvcommon.limits import DEPTH_MAX, check_count, too_deep

# This pattern skips strings and comments, and captures the next punctuation that bears on the limits.
_PUNCTUATION: Final = re.compile(
    r"""
    (?: [^"'\#\[,=.\n]++
      | \"{3} (?: [^"\\]++ | \\.? | "(?!"") )*+ "{0,5}
      | '{3} (?: [^']++ | '(?!'') )*+ '{0,5}
      | " (?: [^"\\\n]++ | \\.? )*+ "?
      | ' [^'\n]*+ '?
      | \# [^\n]*+
    )*+ ( [\[,=.] | \n\s*+ | \Z )
    """,
    re.VERBOSE | re.DOTALL,
)
_ERROR_PLACE: Final = re.compile(r"(\d+), column (\d+)\)$")  # tomllib reports it only in the error's text
# Frequent causes of a syntax error, each with a pattern that finds it in a line.
_MISTAKES: Final = (
    (r"[\u2018\u2019\u201c\u201d]", "has curly quotes; use straight quotes"),
    (r'=\s*"[^"]*\\[^"\\]', "has a backslash in double quotes; put the value in single quotes"),
    (r"""^\s*\w+\s*=\s*[^\s"'\[{]""", "has a value without quotes; put the value in quotes"),
    (r"^\s*\w+\s*:", 'has a colon; write `name = "value"`'),
    (r"^\s*```", "is a Markdown fence; delete it"),
    (r"^\s*(//|;)", "is not a TOML comment; begin a comment with #"),
)


def load_toml(text: str, *, parse_float: Callable[[str], Any] = float) -> dict[str, Any]:
    """Parse TOML 1.0, or raise `FormatError`."""
    _check_limits(text)
    try:
        document = tomllib.loads(text, parse_float=parse_float)
    except RecursionError:
        raise too_deep() from None
    except ValueError as error:
        raise FormatError(f"{error}{_explain_error(text, str(error))}") from None
    _check_values(document, depth=0)
    return document


def _check_values(value: object, *, depth: int) -> None:
    if depth > DEPTH_MAX:
        raise too_deep()
    if isinstance(value, int) and value.bit_length() > 4096:  # Python refuses to print an integer of many digits
        raise FormatError("a number has more than 1,000 digits")
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            _check_values(item, depth=depth + 1)


def _check_limits(text: str) -> None:
    """Raise `LimitExceeded` for too many values, or for a name such as `a.b.c` that has too many parts.

    tomllib has no limits of its own, and its time and memory grow with the square of the number of parts in a name.
    """
    value_count = 0
    dot_count = 0
    for match in _PUNCTUATION.finditer(text):
        dot_count = dot_count + 1 if match[1] == "." else 0
        if dot_count > DEPTH_MAX:
            raise too_deep(text.count("\n", 0, match.end()) + 1)
        # The first dot may be a decimal point. Each further dot stands for a mapping.
        value_count += match[1] in ("[", ",", "=") or dot_count > 1
        check_count(value_count)


def _explain_error(text: str, message: str) -> str:
    """Return a cause to append to tomllib's `message`, or "" if no cause is known."""
    place = _ERROR_PLACE.search(message)
    if place is None:
        return ""
    line, column = map(int, place.groups())
    rest = text.split("\n", line - 1)[-1][column - 1 :]
    before = text.removesuffix(rest)

    if re.search(r"\r(?!\n)", text):
        return "; a line ends with a carriage return alone, so save the file with LF or CRLF line ends"
    if rest and is_invisible(rest[0]):
        return f"; remove {describe_character(rest[0])}"
    if rest.startswith(("\n", "\r\n", "#")) and before.count("{") > before.count("}"):
        feature = "a line break between { and }"
    elif rest.startswith("}") and before.rstrip().endswith(","):
        feature = "a comma before }"
    elif before.endswith(("\\e", "\\x")) and not re.search(r'"[A-Za-z]:\\[^"]*\Z', before[-1000:]):  # not in C:\etc
        feature = f"the escape {before[-2:]}"
    elif re.match(r"[Tt ]?\d{0,2}:\d\d(?![:\d])", rest):
        feature = "a time without seconds"
    else:
        whole_line = before.rpartition("\n")[2] + rest.partition("\n")[0]
        causes = [cause for pattern, cause in _MISTAKES if re.search(pattern, whole_line[:1000])]
        return f"; line {line} {causes[0]}" if causes else ""
    return f"; {feature} needs TOML 1.1, but the file must be TOML 1.0"
