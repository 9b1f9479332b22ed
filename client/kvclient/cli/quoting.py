"""Reads words that are quoted as in a POSIX shell, for the input of `kv-client txn` and `kv-client batch`."""

import codecs
import re
import unicodedata
from collections.abc import Iterator
from typing import Final

from kvclient.cli.common import preview
from kvclient.model.keys import to_bytes

# One piece of a line: white space, a double-quoted string, a single-quoted string, an escaped character, plain
# characters, or a stray character that fits none of these.
WORD_PART: Final = re.compile(
    r"""(?P<space>[ \t\r\n]+)|"(?P<double>(?:[^"\\]++|\\.)*+)"|'(?P<single>[^']*)'|\\(?P<escaped>.)"""
    r"""|(?P<plain>[^ \t\r\n"'\\]+)|(?P<stray>.)""",
    re.DOTALL,
)
# What word processors and chat programs put in place of a quote or a space. Such a character would silently become
# part of a key or value.
_FALSE_QUOTE: Final = re.compile(
    "[`\xab\xb4\xbb\u2018-\u201f\u2032\u2033\u2039\u203a\u300c-\u300f\uff02\uff07"
    "\udc84\udc91-\udc94\udcab\udcbb]"  # the quotes of Windows-1252, whose bytes are not valid UTF-8
)
_FALSE_SPACE: Final = re.compile(r"[\xa0\u2000-\u200b\u2028\u2029\u202f\u205f\u2060\u3000\ufeff]")
_SHELL_SYNTAX: Final = re.compile(r"[$`|&;<>]")
_ESCAPE_IN_DOUBLE_QUOTES: Final = re.compile(r'\\(?:\n|(["\\$`]))')
_EXPANSION_IN_DOUBLE_QUOTES: Final = re.compile(r"`|\$[\w{(@*#?$!-]")


class LineError(ValueError):
    """A mistake in a line of the input. Its text does not quote the line, which may contain a password."""

    def __init__(self, line_number: int, problem: str) -> None:
        super().__init__(f"line {line_number}: {problem}")


def describe_lookalike(unquoted: str) -> str | None:
    """Return a message if unquoted text has an unusual space, or begins or ends with a false quote."""
    # One pattern with three alternatives would try each of them at every character, which is slow for a long word.
    last = len(unquoted) - 1
    found = _FALSE_QUOTE.match(unquoted) or _FALSE_SPACE.search(unquoted) or _FALSE_QUOTE.match(unquoted, last)
    if found is None:
        return None
    name = unicodedata.name(found[0], "a curly quote in Windows-1252").lower()
    return (
        f"has the character {preview(to_bytes(found[0]))} ({name}); "
        'use only straight quotes (") and ordinary spaces, or put the character inside straight quotes'
    )


def split_commands(data: bytes) -> Iterator[tuple[int, list[str]]]:
    """Yield the first line number and the words of each command in a script. Bytes that are not UTF-8 are preserved.

    Raises:
        LineError: If a quote is not closed, or a shell would do more with the text than to remove its quotes.
    """
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or b"\0" in data[:2]:
        raise LineError(1, "the input is in UTF-16; save it as UTF-8")
    text = data.decode("utf-8-sig", "surrogateescape").replace("\r\n", "\n").removesuffix("\r")
    words: list[list[str]] = []  # the pieces of each word of the current command
    is_in_word = False
    line_number = first_line_number = 1
    position = 0
    while part := WORD_PART.match(text, position):
        position = part.end()
        if part["space"]:
            is_in_word = False
            if "\r" in part["space"]:
                raise LineError(line_number, "a carriage return does not end a line; save the input with LF or CRLF")
            if "\n" in part["space"] and words:
                yield first_line_number, list(map("".join, words))
                words = []
        elif part[0].startswith("#") and not is_in_word:
            position = _end_of_comment(text, position)
        elif part["escaped"] != "\n":  # a backslash at the end of a line continues the command
            if not words:
                first_line_number = line_number
            if not is_in_word:
                words.append([])
            is_in_word = True
            words[-1].append(_unquote(line_number, part))
        line_number += part[0].count("\n")
    if words:
        yield first_line_number, list(map("".join, words))


def _end_of_comment(text: str, start: int) -> int:
    end = re.compile(r"[\r\n]|\Z").search(text, start)
    assert end is not None, "the pattern matches at the end of the text"
    return end.start()


def _unquote(line_number: int, part: re.Match[str]) -> str:
    match part.lastgroup:
        case "single" | "escaped" as kind:
            return part[kind]
        case "double":
            _refuse_shell_syntax(line_number, _EXPANSION_IN_DOUBLE_QUOTES, _ESCAPE_IN_DOUBLE_QUOTES.sub("_", part[0]))
            return _ESCAPE_IN_DOUBLE_QUOTES.sub(r"\1", part["double"])
        case "plain":
            _refuse_shell_syntax(line_number, _SHELL_SYNTAX, part[0])
            if problem := describe_lookalike(part[0]):
                raise LineError(line_number, f"a word {problem}")
            return part[0]
        case _:
            is_backslash = part[0] == "\\"
            raise LineError(line_number, "the input ends with a backslash" if is_backslash else "a quote is not closed")


def _refuse_shell_syntax(line_number: int, pattern: re.Pattern[str], text: str) -> None:
    """Refuse text such as `$PASSWORD`, which would otherwise be stored as it stands."""
    if pattern.search(text):
        raise LineError(
            line_number,
            "variables, pipes and redirections are not supported; to use one of $ ` | & ; < > as text, put it inside "
            "single quotes",
        )
