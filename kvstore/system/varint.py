"""Protobuf's varints and field prefixes, for code that joins messages that are already encoded.

A varint stores 7 bits of a number in each byte, least significant bits first. The top bit of a byte is set if more
bytes follow. For example, 300 is encoded as the bytes AC 02.
"""

from collections.abc import Sequence
from typing import Final

# Varints are encoded by table lookup, 14 bits at a time, which is several times faster than a loop. `_FINAL_BYTES[n]`
# is the encoding of `n` as the last 14 bits of a varint. `_CONTINUATION_BYTES[n]` is its encoding when more bits
# follow.
_FINAL_BYTES: Final = [b"%c" % n if n < 128 else b"%c%c" % (n & 127 | 128, n >> 7) for n in range(1 << 14)]
_CONTINUATION_BYTES: Final = [b"%c%c" % (n & 127 | 128, n >> 7 | 128) for n in range(1 << 14)]


def varint(number: int) -> bytes:
    """Encode a non-negative integer as a protobuf varint."""
    if number < 1 << 14:
        return _FINAL_BYTES[number]
    if number < 1 << 28:
        return _CONTINUATION_BYTES[number & 0x3FFF] + _FINAL_BYTES[number >> 14]
    return _CONTINUATION_BYTES[number & 0x3FFF] + varint(number >> 14)


class _Varints(dict[int, bytes]):
    """A mapping in which `VARINTS[n]` equals `varint(n)`. Small numbers are precomputed, which saves a call."""

    def __missing__(self, number: int) -> bytes:
        return varint(number)


VARINTS: Final = _Varints(enumerate(_FINAL_BYTES[: 1 << 12]))


def field_prefix(path: Sequence[int], size: int) -> bytes:
    """Return the tags and lengths that precede a value of `size` bytes in a nested protobuf field.

    `path` has the field numbers, outermost first.
    """
    prefix = b""
    for number in reversed(path):
        # A tag is the field number followed by three bits of wire type. Type 2 means length-delimited.
        prefix = varint(number << 3 | 2) + varint(len(prefix) + size) + prefix
    return prefix
