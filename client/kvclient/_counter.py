"""The rules of `Client.incr`, for servers that cannot apply an increment themselves, and its errors."""

import re
from typing import Final

from kvclient.errors import Code, FailedPrecondition, OutOfRange
from kvclient.keys import to_printable

NOT_AN_INTEGER: Final = "is not a 64-bit decimal integer"  # also the end of the server's message, which lacks the key

_VALUES: Final = range(-(2**63), 2**63)
_DECIMAL: Final = re.compile(rb"-?[0-9]{1,19}")


def check_delta(by: int) -> None:
    """Raise `TypeError` or `ValueError` unless `by` is a 64-bit integer."""
    if not isinstance(by, int) or isinstance(by, bool):
        raise TypeError(f"by must be an integer, not {by!r}")
    if by not in _VALUES:
        raise ValueError(f"by must fit in 64 bits, and {by} does not")


def add(value: bytes | None, *, key: bytes, by: int, endpoint: str) -> bytes:
    """Return the counter `value` plus `by`, or raise the error that kvstore's state machine would."""
    if value is not None and not (_DECIMAL.fullmatch(value) and int(value) in _VALUES):
        raise not_an_integer_error(key, endpoint=endpoint)
    current = int(value or 0)
    if current + by not in _VALUES:
        raise overflow_error(key, current, by, endpoint=endpoint)
    return b"%d" % (current + by)


def not_an_integer_error(key: bytes, *, endpoint: str) -> FailedPrecondition:
    """Return the error for a key that is not a counter."""
    message = f"the value of {to_printable(key)} {NOT_AN_INTEGER}"
    return FailedPrecondition(code=Code.FAILED_PRECONDITION, message=message, endpoint=endpoint)


def overflow_error(key: bytes, value: int, by: int, *, endpoint: str) -> OutOfRange:
    """Return the error for an increment that was skipped."""
    message = f"{to_printable(key)} is {value}, and adding {by} would overflow 64 bits"
    return OutOfRange(code=Code.OUT_OF_RANGE, message=message, endpoint=endpoint)
