"""Protobuf's varints and field prefixes, for code that joins messages that are already encoded."""

from collections.abc import Sequence
from typing import Final

# Varints are looked up 14 bits at a time, which is several times faster than a loop.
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
    """`varint` as a lookup, which saves the call for numbers that are usually small."""

    def __missing__(self, number: int) -> bytes:
        return varint(number)


VARINTS: Final = _Varints(enumerate(_FINAL_BYTES[: 1 << 12]))


def field_prefix(path: Sequence[int], size: int) -> bytes:
    """Return the tags and lengths that precede a value of `size` bytes in a nested protobuf field.

    `path` has the field numbers, outermost first.
    """
    prefix = b""
    for number in reversed(path):
        prefix = varint(number << 3 | 2) + varint(len(prefix) + size) + prefix
    return prefix
