"""Decodes a file, and finds the characters in it that an editor does not show, such as a no-break space."""

import codecs
import unicodedata
from typing import Final

from kvcommon.errors import FormatError

BYTE_ORDER_MARK: Final = "\N{BYTE ORDER MARK}"

_INVISIBLE_CATEGORIES: Final = ("Cc", "Cf", "Zs", "Zl", "Zp")  # control and format characters, and separators
_NAMES: Final = {
    "\0": "a zero byte, as in UTF-16 rather than UTF-8",
    "\t": "a tab",
    BYTE_ORDER_MARK: "a byte order mark, as where two files were joined",
}


def decode(data: bytes, *, first_line: int = 1) -> str:
    """Decode UTF-8, and drop its byte order mark. `first_line` is the number of the line with which `data` begins."""
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = first_line + error.object.count(b"\n", 0, error.start)
        is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or b"\0" in data[:2]
        actual = " but UTF-16" if is_utf16 else ""
        raise FormatError(f"line {line}: the text is not UTF-8{actual}; save it as UTF-8") from None


def is_invisible(character: str) -> bool:
    """Return whether a character cannot be seen, or looks like an ordinary space without being one."""
    return character not in " \r\n" and unicodedata.category(character) in _INVISIBLE_CATEGORIES


def find_invisible(text: str) -> str | None:
    """Return the first invisible character in `text`.

    A character between two visible non-ASCII characters does not count, because Persian, Hindi and emoji are spelled
    with zero-width joiners.
    """
    if text.isprintable():
        return None
    for before, character, after in zip(f" {text}", text, f"{text[1:]} ", strict=False):
        is_spelling = all(not neighbor.isascii() and not is_invisible(neighbor) for neighbor in (before, after))
        if is_invisible(character) and not is_spelling:
            return character
    return None


def describe_character(character: str) -> str:
    """Describe a character for a message, as in "the invisible character U+00A0 (no-break space)"."""
    name = _NAMES.get(character) or unicodedata.name(character, "a control character").lower()
    return f"the invisible character U+{ord(character):04X} ({name})"
