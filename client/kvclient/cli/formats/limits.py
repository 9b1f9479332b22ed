"""The limits on the files that `kv-client import` and `export` read, which bound the memory that a file can take."""

from typing import Final

from kvclient.cli.formats.tree import FormatError

FILE_BYTES_MAX: Final = 64 << 20  # for JSON Lines, this limit applies to each line instead
_ENV_BYTES_MAX: Final = 4 << 20  # python-dotenv needs about 100 bytes of memory for each character in quotes
VALUES_MAX: Final = 500_000  # scalars, lists and mappings together
DEPTH_MAX: Final = 100


class LimitExceeded(FormatError):
    """A file is too large, or too deeply nested."""


def size_limit(file_format: str) -> int:
    """Return the most bytes that a file of settings may have."""
    return _ENV_BYTES_MAX if file_format == "env" else FILE_BYTES_MAX


def check_size(size_bytes: int, file_format: str) -> None:
    """Raise `LimitExceeded` if a file of this size is too large."""
    limit_bytes = size_limit(file_format)
    if size_bytes > limit_bytes:
        raise LimitExceeded(f"the text is larger than the limit of {limit_bytes >> 20} MiB; use JSON Lines")


def check_count(value_count: int) -> None:
    """Raise `LimitExceeded` if a file has too many values."""
    if value_count > VALUES_MAX:
        raise LimitExceeded(f"there are more values than the limit of {VALUES_MAX:,}; use JSON Lines")


def too_deep(line: int | None = None) -> LimitExceeded:
    """Return the error for nesting beyond `DEPTH_MAX`."""
    place = f"line {line}: " if line else ""
    return LimitExceeded(f"{place}the nesting is too deep; the limit is {DEPTH_MAX} levels")
