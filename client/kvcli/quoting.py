"""Reads words that are quoted as in a POSIX shell, for the input of `kv-client txn` and `kv-client batch`."""

import re
import unicodedata
from collections.abc import Iterator
from typing import Final

from kvclient.model.keys import to_bytes
from kvcommon.characters import decode
from kvcommon.errors import FormatError

from kvcli.common import preview

# Unlike in a shell, a quote ends on its line. Otherwise the apostrophes of `put a O'Brien` and `put b D'Arcy` would
# join two commands into one. The repetitions are possessive, because otherwise a match needs memory for each.
QUOTED: Final = r"""(?:\$'(?:[^'\\\n]++|\\.)*+'|"(?:[^"\\\n]++|\\.)*+"|'[^'\n]*+')"""
# One piece of a line: white space, a quoted string, an escaped character, plain characters, or a stray character that
# fits none of these.
WORD_PART: Final = re.compile(
    rf"""(?P<space>[ \t\r\n]+)|(?P<quoted>{QUOTED})|\\(?P<escaped>[\s\S])"""
    r"""|(?P<plain>(?:[^ \t\r\n"'\\$]++|\$(?!'))++)|(?P<stray>.)"""
)
# What word processors and chat programs put in place of a quote or a space. Such a character would silently become
# part of a key or value.
_FALSE_QUOTE: Final = re.compile("[`\xab\xb4\xbb\u2018-\u201f\u2032\u2033\u2039\u203a\u300c-\u300f\uff02\uff07]")
_FALSE_SPACE: Final = re.compile(r"[\xa0\u2000-\u200b\u2028\u2029\u202f\u205f\u2060\u3000\ufeff]")
_SHELL_SYNTAX: Final = re.compile(r"[$`|&;<>]")
_ESCAPE_IN_DOUBLE_QUOTES: Final = re.compile(r'\\(["\\$`])')
_ESCAPE_IN_DOLLAR_QUOTES: Final = re.compile(rb"\\(?:x(?P<hex>[0-9A-Fa-f]{2})|(?P<letter>.))")
_ESCAPED_BYTES: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"\\": b"\\", b"'": b"'", b'"': b'"'}
_EXPANSION_IN_DOUBLE_QUOTES: Final = re.compile(r"`|\$[\w{(@*#?$!-]")


class LineError(FormatError):
    """A mistake in a line of the input. Its text does not quote the line, which may contain a password."""

    def __init__(self, line_number: int, problem: str) -> None:
        super().__init__(f"line {line_number}: {problem}")


def _describe_lookalike(unquoted: str) -> str | None:
    """Return a message if unquoted text has an unusual space, or begins or ends with a false quote."""
    # One pattern with three alternatives would try each of them at every character, which is slow for a long word.
    last = len(unquoted) - 1
    found = _FALSE_QUOTE.match(unquoted) or _FALSE_SPACE.search(unquoted) or _FALSE_QUOTE.match(unquoted, last)
    if found is None:
        return None
    name = unicodedata.name(found[0]).lower()
    return (
        f"has the character {preview(to_bytes(found[0]))} ({name}); "
        'use only straight quotes (") and ordinary spaces, or put the character inside straight quotes'
    )


def decode_script(data: bytes) -> str:
    """Return the text of a script with LF line ends. Raise `FormatError` unless it is UTF-8."""
    if b"\0" in data[:2]:  # UTF-16 without a byte order mark can be valid UTF-8
        raise LineError(1, "the text is not UTF-8 but UTF-16; save it as UTF-8")
    return decode(data).replace("\r\n", "\n").removesuffix("\r")


def split_commands(text: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the first line number and the words of each command in a script.

    Raises:
        LineError: If a quote is not closed, or a shell would do more with the text than to remove its quotes.
    """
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
            words[-1].append(unquote(line_number, part))
            _refuse_shell_syntax(line_number, part)
        line_number += part[0].count("\n")
    if words:
        yield first_line_number, list(map("".join, words))


def _end_of_comment(text: str, start: int) -> int:
    end = re.compile(r"[\r\n]|\Z").search(text, start)
    assert end is not None, "the pattern matches at the end of the text"
    return end.start()


def unquote(line_number: int, part: re.Match[str]) -> str:
    """Return the text that a match of `WORD_PART` other than white space stands for, or raise `LineError`."""
    written = part[0]
    match part.lastgroup:
        case "escaped":
            return part["escaped"]
        case "quoted" if written.startswith("'"):
            return written[1:-1]
        case "quoted" if written.startswith('"'):
            return _ESCAPE_IN_DOUBLE_QUOTES.sub(r"\1", written[1:-1])
        case "quoted":
            return _unescape(line_number, written[2:-1])
        case "plain":
            if problem := _describe_lookalike(written):
                raise LineError(line_number, f"a word {problem}")
            return written
        case _ if written == "\\":
            raise LineError(line_number, "the line ends with a backslash")
        case _:
            raise unclosed_quote(line_number)


def unclosed_quote(line_number: int) -> LineError:
    """Return the error for a quote that does not end on its line."""
    advice = """write an apostrophe as in "O'Brien", and a line break as in $'one\\ntwo'"""
    return LineError(line_number, f"a quote is not closed on its line; {advice}")


def _unescape(line_number: int, text: str) -> str:
    """Return what `text` stands for between `$'` and `'`. Bytes that are not UTF-8 become surrogates."""

    def to_byte(escape: re.Match[bytes]) -> bytes:
        if escape["hex"]:
            return bytes.fromhex(escape["hex"].decode())
        if escape["letter"] not in _ESCAPED_BYTES:
            raise LineError(line_number, r"""the only escapes in $'...' are \n, \r, \t, \\, \', \" and \xHH""")
        return _ESCAPED_BYTES[escape["letter"]]

    return _ESCAPE_IN_DOLLAR_QUOTES.sub(to_byte, text.encode()).decode(errors="surrogateescape")


def _refuse_shell_syntax(line_number: int, part: re.Match[str]) -> None:
    """Refuse text such as `$PASSWORD`, which would otherwise be stored as it stands."""
    if part[0].startswith('"'):
        found = _EXPANSION_IN_DOUBLE_QUOTES.search(_ESCAPE_IN_DOUBLE_QUOTES.sub("_", part[0]))
    else:
        found = _SHELL_SYNTAX.search(part["plain"] or "")
    if found:
        raise LineError(
            line_number,
            "variables, pipes and redirections are not supported; to use one of $ ` | & ; < > as text, put it inside "
            "single quotes",
        )
