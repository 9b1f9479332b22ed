"""Explains why OpenSSL cannot read a PEM file, which OpenSSL itself does not say."""

import codecs
import re
from typing import Final

PEM_BYTES_MAX: Final = 4 << 20  # a bundle of all public CAs takes about 250 KiB


def find_layout_mistake(content: bytes) -> str | None:
    """Return a mistake for which OpenSSL would skip a block of the file, or None."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "it is UTF-16 text; save it as UTF-8"
    if indented := re.search(rb"^(?:[ \t]|\xc2\xa0)++-----(BEGIN|END) ", content, re.MULTILINE):
        line = content.count(b"\n", 0, indented.start()) + 1
        return f"line {line} is indented; remove the white space at the start of each line"
    return None


def find_pem_mistake(content: bytes, label: bytes) -> str | None:
    """Say why OpenSSL cannot find a block in `content` whose label ends with `label`, or return None."""
    if mistake := find_layout_mistake(content):
        return mistake
    text = content.removeprefix(codecs.BOM_UTF8)
    begin = rb"-----BEGIN [A-Z0-9 ]{0,32}" + label + rb"-----"
    if not re.search(begin, text):
        return f"it holds no {label.decode().lower()} in PEM format"
    if not re.search(rb"(?m)^" + begin + rb"[ \t\r]*$", text):
        return "its BEGIN marker is not on a line of its own; remove any quotes, and restore the line breaks"
    return None
