"""Parser for the input of `kv-client txn`, modelled on `etcdctl txn`.

    value("k") = "v"        comparisons
    mod("k") > 3

    put k v                 operations on success

    get k                   operations on failure

A blank line ends a block, and missing blocks are empty. Quoting follows POSIX shell rules and may span lines. Lines
starting with `#` are comments. Bytes that are not valid UTF-8 are preserved.
"""

import operator
import re

from kvclient.cli.common import INT64_MAX, preview
from kvclient.model.keys import to_bytes
from kvclient.model.transaction import Compare, Comparison, Delete, Get, Operation, Put, TransactionBuilder

_RELATIONS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}

# A shell word consists of quoted strings, escapes and plain characters. `_KEY` also excludes unquoted parentheses.
_WORD = r"""(?:"(?:\\.|[^"\\])*"|'[^']*'|\\.|[^\s"'\\])+"""
_KEY = r"""(?:"(?:\\.|[^"\\])*"|'[^']*'|\\.|[^\s"'\\()])+"""
_COMPARISON = re.compile(
    rf"(?P<target>value|version|create|mod|lease)\s*\(\s*(?P<key>{_KEY})\s*\)\s*"
    rf"(?P<relation>!=|[=<>])\s*(?P<operand>{_WORD})",
    re.DOTALL,
)
# One piece of a line: white space, a double-quoted string, a single-quoted string, an escaped character, plain
# characters, or a stray character that fits none of these.
_WORD_PART = re.compile(
    r"""(?P<space>[ \t\r\n]+)|"(?P<double>[^"\\]*(?:\\.[^"\\]*)*)"|'([^']*)'|\\(.)|([^ \t\r\n"'\\]+)|(?P<stray>.)""",
    re.DOTALL,
)

# The hints in error messages.
_COMPARISON_FORM = 'expected TARGET("KEY") OP "OPERAND" (TARGET: value, version, create, mod, lease; OP: = != < >)'
_OPERATION_FORM = "expected put KEY VALUE, get [--prefix] KEY or del [--prefix] KEY"


class TxnSyntaxError(ValueError):
    """The transaction text is invalid. The message includes the line number."""


def parse_transaction(text: bytes) -> TransactionBuilder:
    """Parse a transaction, raising `TxnSyntaxError` if the text is invalid."""
    blocks = [*_split_blocks(text), [], []]  # missing blocks are empty
    comparisons, success, failure, *surplus_blocks = blocks
    for surplus in surplus_blocks:
        for line_number, line in surplus:
            raise TxnSyntaxError(f"line {line_number}: unexpected {_excerpt(line)} after the third block")

    builder = TransactionBuilder()
    builder.when(*(_parse_comparison(line_number, line) for line_number, line in comparisons))
    builder.then(*(_parse_operation(line_number, line) for line_number, line in success))
    builder.otherwise(*(_parse_operation(line_number, line) for line_number, line in failure))
    return builder


def _split_blocks(text: bytes) -> list[list[tuple[int, str]]]:
    """Split the text at blank lines into blocks, each a list of (line number, statement).

    A statement is normally one line. If a quote is still open at the end of a line, the statement continues on the next
    line.
    """
    blocks: list[list[tuple[int, str]]] = [[]]
    pieces: list[str] = []  # the lines of the current statement
    start_line = 0
    quote = ""  # the quote character that is open, if any
    for line_number, line in enumerate(text.decode("utf-8", "surrogateescape").split("\n"), start=1):
        if not pieces:
            start_line = line_number
            stripped = line.strip(" \t\r")
            if not stripped:
                blocks.append([])
            if not stripped or stripped.startswith("#"):
                continue
        pieces.append(line)
        quote = _quote_after(line, quote)
        if not quote:
            statement = "\n".join(pieces).strip(" \t\r")
            blocks[-1].append((start_line, statement))
            pieces = []
    if pieces:
        raise TxnSyntaxError(f"line {start_line}: unterminated {quote} quote")
    return blocks


def _quote_after(line: str, quote: str) -> str:
    """Return the quotation mark of the string that is still open at the end of `line`, or "" if none is open.

    `quote` is the quotation mark of the string that was open at the start of `line`, or "".
    """
    escaped = False
    for character in line:
        if escaped:
            escaped = False
        elif character == "\\" and quote != "'":
            escaped = True
        elif quote:
            quote = "" if character == quote else quote
        elif character in "\"'":
            quote = character
    return quote


def _parse_comparison(line_number: int, line: str) -> Comparison:
    match = _COMPARISON.fullmatch(line)
    if match is None:
        raise TxnSyntaxError(f"line {line_number}: {_excerpt(line)}: {_COMPARISON_FORM}")
    target = match["target"]
    relation = match["relation"]
    (key,) = _split_words(line_number, match["key"])
    (operand,) = _split_words(line_number, match["operand"])
    expected = to_bytes(operand) if target == "value" else _parse_number(line_number, target, operand)
    comparison: Comparison = _RELATIONS[relation](getattr(Compare, target)(key), expected)
    return comparison


def _parse_number(line_number: int, target: str, text: str) -> int:
    """Parse the operand of a comparison. A lease id is hexadecimal, as in etcdctl, and other numbers are decimal."""
    if target == "lease":
        pattern, base, form = r"-?[0-9a-fA-F]{1,16}", 16, "a hexadecimal id, as `lease grant` prints it"
    else:
        pattern, base, form = r"-?[0-9]{1,19}", 10, "a number"
    if not re.fullmatch(pattern, text) or abs(int(text, base)) > INT64_MAX:
        raise TxnSyntaxError(f"line {line_number}: {target} must be compared with {form}, not with {text!r}")
    return int(text, base)


def _parse_operation(line_number: int, line: str) -> Operation:
    match _split_words(line_number, line):
        case ["put", key, value]:
            return Put(key, value)
        case ["get", key]:
            return Get(key)
        case ["get", "--prefix", key]:
            return Get(key, prefix=True)
        case ["del", key]:
            return Delete(key)
        case ["del", "--prefix", key]:
            return Delete(key, prefix=True)
        case _:
            raise TxnSyntaxError(f"line {line_number}: {_excerpt(line)}: {_OPERATION_FORM}")


def _split_words(line_number: int, text: str) -> list[str]:
    """Split like `shlex.split`, but without taking quadratic time in the length of a word."""
    words: list[list[str]] = [[]]
    for part in _WORD_PART.finditer(text):
        match part.lastgroup:
            case "space":
                words.append([])
            case "double":
                words[-1].append(re.sub(r'\\(["\\])', r"\1", part["double"]))
            case "stray":  # a trailing backslash, since `_split_blocks` has checked the quotes
                raise TxnSyntaxError(f"line {line_number}: {_excerpt(text)}: No escaped character")
            case _:
                words[-1].extend(part.groups(""))  # all groups are empty except the one that matched
    return ["".join(parts) for parts in words if parts]


def _excerpt(text: str) -> str:
    return f"'{preview(to_bytes(text))}'"
