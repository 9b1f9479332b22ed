"""Parser for the input of `kv-client txn`, modelled on `etcdctl txn`.

    value("k") = "v"        comparisons
    mod("k") > 3

    put k v                 operations on success

    get k                   operations on failure

A blank line ends a block, and missing blocks are empty. Lines starting with `#` are comments. `kvcli.quoting`
has the rules for quotes. An error never repeats a line, because the line may contain a password.
"""

import io
import operator
import re
from collections.abc import Iterator
from itertools import islice

from kvclient.model.keys import to_bytes
from kvclient.model.transaction import Compare, Comparison, Delete, Get, Operation, Put, TransactionBuilder

from kvcli.common import INT64_MAX, preview
from kvcli.lease_ids import to_lease_id
from kvcli.quoting import QUOTED, WORD_PART, LineError, decode_script, unclosed_quote, unquote

STATEMENTS_MAX = 100_000  # above what any node accepts

_RELATIONS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}

# A shell word consists of quoted strings, escapes and plain characters. `_KEY` also excludes unquoted parentheses.
_WORD = rf"""(?:{QUOTED}|\\.|[^\s"'\\$]++|\$)++"""
_KEY = rf"""(?:{QUOTED}|\\.|[^\s"'\\$()]++|\$)++"""
# A statement ends with its line, or else before a quote that is not closed.
_STATEMENT = re.compile(rf"""(?:{QUOTED}|\\.?|[^\n"'\\$]++|\$)*+""")
_BLANK_LINES = re.compile(r"[ \t\r\n]*+")
_COMMENTS = re.compile(r"(?:[ \t\r]*+#[^\n]*+\n?)*+")
_COMPARISON = re.compile(
    rf"(?P<target>value|version|create|mod|lease)\s*\(\s*(?P<key>{_KEY})\s*\)\s*"
    rf"(?P<relation>!=|[=<>])\s*(?P<operand>{_WORD})"
)
# A number that its writer expects to be ordered numerically. Zero and zero-padded integers do sort correctly as bytes.
_UNPADDED_NUMBER = re.compile(r"(?!0[0-9]*+\Z)[-+]?[0-9][0-9_]*+(?:\.[0-9]++)?(?:[eE][-+]?[0-9]++)?")
# The hints in error messages.
_COMPARISON_FORM = (
    'expected TARGET("KEY") OP "OPERAND", with straight quotes '
    "(TARGET: value, version, create, mod, lease; OP: = != < >)"
)
_OPERATION_FORM = "expected put KEY VALUE, get [--prefix] KEY or del [--prefix] KEY; quote text that has spaces"


def parse_transaction(text: bytes) -> TransactionBuilder:
    """Parse a transaction. If the text is invalid, raise a `FormatError` that gives the line number."""
    comparisons, success, failure = _split_blocks(decode_script(text))

    builder = TransactionBuilder()
    builder.when(*(_parse_comparison(line_number, line) for line_number, line in comparisons))
    builder.then(*(_parse_operation(line_number, line) for line_number, line in success))
    builder.otherwise(*(_parse_operation(line_number, line) for line_number, line in failure))
    return builder


def _split_blocks(text: str) -> list[list[tuple[int, str]]]:
    """Split the text at blank lines into three blocks, each a list of (line number, statement)."""
    blocks: list[list[tuple[int, str]]] = [[], [], []]
    block_index = 0
    line_number = 1
    position = 0
    while position < len(text):
        start = _end_of(_COMMENTS, text, position)
        blank_end = _end_of(_BLANK_LINES, text, start)
        block_index += text.count("\n", start, blank_end)
        line_number += text.count("\n", position, blank_end)
        position = blank_end
        if position == len(text) or text[position] == "#":
            continue

        end = _end_of(_STATEMENT, text, position)
        if text.startswith(('"', "'"), end):
            raise unclosed_quote(line_number)
        if block_index >= len(blocks):
            raise LineError(line_number, "a fourth block begins; remove the blank lines within a block")
        if sum(map(len, blocks)) == STATEMENTS_MAX:
            raise LineError(line_number, f"the input exceeds the limit of {STATEMENTS_MAX:,} statements")
        blocks[block_index].append((line_number, text[position:end].rstrip(" \t\r")))
        line_number += 1
        position = end + 1
    return blocks


def _end_of(pattern: re.Pattern[str], text: str, start: int) -> int:
    match = pattern.match(text, start)
    assert match is not None, "the pattern matches the empty string"
    return match.end()


def _parse_comparison(line_number: int, line: str) -> Comparison:
    match = _COMPARISON.fullmatch(line)
    if match is None:
        raise LineError(line_number, _COMPARISON_FORM)
    target = match["target"]
    relation = match["relation"]
    (key,) = _split_words(line_number, match["key"])
    (operand,) = _split_words(line_number, match["operand"])
    if target == "value" and relation in ("<", ">") and _UNPADDED_NUMBER.fullmatch(match["operand"]):
        raise LineError(
            line_number,
            "values are ordered as bytes, in which 9 comes after 50; to compare "
            'numbers, get the key, test its value in your script, and require value("KEY") = "THAT VALUE" or use '
            "`kv-client cas`; to compare bytes, put the operand in quotes",
        )
    expected = to_bytes(operand) if target == "value" else _parse_number(line_number, target, operand)
    comparison: Comparison = _RELATIONS[relation](getattr(Compare, target)(key), expected)
    return comparison


def _parse_number(line_number: int, target: str, text: str) -> int:
    """Parse the operand of a comparison. A lease id is hexadecimal, as in etcdctl, and other numbers are decimal."""
    if target == "lease":
        try:
            return to_lease_id(preview(to_bytes(text)))
        except ValueError as error:
            raise LineError(line_number, str(error)) from None
    if not re.fullmatch(r"-?[0-9]{1,19}", text) or abs(int(text)) > INT64_MAX:
        raise LineError(line_number, f"{target} must be compared with a number, not with '{preview(to_bytes(text))}'")
    return int(text)


def _parse_operation(line_number: int, line: str) -> Operation:
    match list(islice(_split_words(line_number, line), 4)):  # no operation has four words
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
            raise LineError(line_number, _OPERATION_FORM)


def _split_words(line_number: int, text: str) -> Iterator[str]:
    """Split like `shlex.split`, but without taking quadratic time. `text` has no white space at either end."""
    word = io.StringIO(newline="")
    for part in WORD_PART.finditer(text):
        if part["space"]:
            yield word.getvalue()
            word = io.StringIO(newline="")
        else:
            word.write(unquote(line_number, part))
    yield word.getvalue()
