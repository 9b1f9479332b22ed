"""The sizes of the files that `kv-client import` and `export` read, which bound the memory that a file can take."""

from typing import Final

from kvcommon.errors import LimitExceeded

FILE_BYTES_MAX: Final = 64 << 20  # for JSON Lines, this limit applies to each line instead
_ENV_BYTES_MAX: Final = 4 << 20  # python-dotenv needs about 100 bytes of memory for each character in quotes


def size_limit(file_format: str) -> int:
    """Return the most bytes that a file of settings may have."""
    return _ENV_BYTES_MAX if file_format == "env" else FILE_BYTES_MAX


def check_size(size_bytes: int, file_format: str) -> None:
    """Raise `LimitExceeded` if a file of this size is too large."""
    limit_bytes = size_limit(file_format)
    if size_bytes > limit_bytes:
        raise LimitExceeded(f"the text is larger than the limit of {limit_bytes >> 20} MiB; use JSON Lines")
