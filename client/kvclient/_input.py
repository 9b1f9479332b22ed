"""Reads a file or pipe that a user has named, without letting a huge or endless one exhaust the memory."""

from typing import IO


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
