"""The row checksums of early builds, which escaped every character that their Python could not print."""

import re
from zlib import crc32

from kvstore.before_1_0.printable import unprintable_patterns


def early_checksums(text: str, tail: bytes) -> set[int]:
    """Return what those builds may have stored for a row whose checksum now covers `text` and then `tail`."""
    if text.isascii():
        return set()
    return {crc32(tail, crc32(pattern.sub(_escape, text).encode())) for pattern in unprintable_patterns().values()}


def _escape(match: re.Match[str]) -> str:
    return match[0].encode("ascii", "backslashreplace").decode()
