"""The sizes of the files that `kv-client import` and `export` read, which bound the memory that a file can take."""

from collections.abc import Iterable, Iterator
from typing import Final

from kvcommon.errors import LimitExceeded
from kvcommon.limits import VALUES_MAX

FILE_BYTES_MAX: Final = 64 << 20  # with --in-steps, this limit applies to each line of JSON Lines instead
_ENV_BYTES_MAX: Final = 4 << 20  # python-dotenv needs about 100 bytes of memory for each character in quotes


def size_limit(file_format: str) -> int:
    """Return the most bytes that a file of settings may have."""
    return _ENV_BYTES_MAX if file_format == "env" else FILE_BYTES_MAX


def check_size(size_bytes: int, file_format: str) -> None:
    """Raise `LimitExceeded` if a file of this size is too large."""
    limit_bytes = size_limit(file_format)
    if size_bytes > limit_bytes:
        raise LimitExceeded(f"the text is larger than the limit of {limit_bytes >> 20} MiB; use JSON Lines")


def limit_pairs(pairs: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values of JSON Lines. Raise `LimitExceeded` if they pass the limits of a file of settings."""
    size_bytes = 0
    for count, (key, value) in enumerate(pairs, start=1):
        size_bytes += len(key) + len(value)
        if count > VALUES_MAX or size_bytes > FILE_BYTES_MAX:
            raise LimitExceeded(
                f"there are more than {VALUES_MAX:,} keys or {FILE_BYTES_MAX >> 20} MiB, which no transaction can "
                "hold; pass --in-steps"
            )
        yield key, value
