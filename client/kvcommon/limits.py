"""Keeps a huge, endless or deeply nested input from exhausting the memory."""

from typing import IO, Final

from kvcommon.errors import LimitExceeded

VALUES_MAX: Final = 500_000  # scalars, lists and mappings together
DEPTH_MAX: Final = 100


class InputTooLarge(ValueError):
    """An input is larger than its limit."""


def read_limited(file: IO[bytes], *, limit_bytes: int, subject: str) -> bytes:
    """Return the rest of `file`.

    Args:
        subject: How an error names the input, as in "the password file /run/secret".

    Raises:
        InputTooLarge: If there are more than `limit_bytes`.
    """
    data = file.read(limit_bytes + 1)
    if len(data) > limit_bytes:
        raise InputTooLarge(f"{subject} is larger than the limit of {limit_bytes:,} bytes")
    return data


def check_count(value_count: int) -> None:
    """Raise `LimitExceeded` if a file has too many values."""
    if value_count > VALUES_MAX:
        raise LimitExceeded(f"there are more values than the limit of {VALUES_MAX:,}; for more keys, use JSON Lines")


def too_deep(line: int | None = None) -> LimitExceeded:
    """Return the error for nesting beyond `DEPTH_MAX`."""
    place = f"line {line}: " if line else ""
    return LimitExceeded(f"{place}the nesting is too deep; the limit is {DEPTH_MAX} levels")
