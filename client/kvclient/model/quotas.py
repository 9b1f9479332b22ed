"""The quotas of folders, and the checks of their limits."""

import logging
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from kvcommon.sizes import parse_size

logger = logging.getLogger(__name__)

LIMIT_MAX: Final = 2**63 - 1


@dataclass(frozen=True, slots=True)
class Quota:
    """The limits of the keys that begin with `prefix`, and how much of them is used.

    Attributes:
        bytes_max: The limit on `used_bytes`.
        keys_max: The limit on `keys`, or 0 if there is none.
        live_bytes: What the current keys are charged: their names, their values, and an overhead for each key.
        history_bytes: What overwritten and deleted values are charged, until the history's retention has passed.
        keys: The number of current keys.
    """

    prefix: bytes
    bytes_max: int
    keys_max: int
    live_bytes: int
    history_bytes: int
    keys: int

    @property
    def used_bytes(self) -> int:
        """The sum of `live_bytes` and `history_bytes`."""
        return self.live_bytes + self.history_bytes

    @property
    def used_fraction(self) -> float:
        """How full the folder is, by bytes or by keys, whichever is closer to its limit. 1 means full."""
        fraction_of_keys = self.keys / self.keys_max if self.keys_max else 0
        return max(self.used_bytes / self.bytes_max, fraction_of_keys)

    def overlaps(self, prefix: bytes) -> bool:
        """Return whether this quota covers any of the keys that begin with `prefix`."""
        return self.prefix.startswith(prefix) or prefix.startswith(self.prefix)


@dataclass(frozen=True, slots=True)
class QuotaList:
    """The quotas of `folders`, sorted by prefix. You can iterate over the list itself.

    Attributes:
        store_bytes_max: The folders cannot harm each other if their limits add up to less than this. It is the lower of
            the answering node's `--quota-backend-bytes` and `--quota-index-bytes`, or 0 if the node has neither limit.
    """

    folders: tuple[Quota, ...]
    store_bytes_max: int

    def __iter__(self) -> Iterator[Quota]:
        return iter(self.folders)

    def __len__(self) -> int:
        return len(self.folders)


def to_bytes_max(size: int | str) -> int:
    """Return a quota's limit in bytes, or raise ValueError."""
    size_bytes = parse_size(size) if isinstance(size, str) else size
    if not 0 < size_bytes <= LIMIT_MAX:
        raise ValueError(f"a quota must be from 1 to {LIMIT_MAX} bytes, not {size!r}; for no limit, remove the quota")
    return size_bytes


def warn_if_oversubscribed(total_bytes: int, *, store_bytes_max: int) -> None:
    """Log a warning if quotas of `total_bytes` in all do not protect the folders from each other."""
    if 0 < store_bytes_max <= total_bytes:
        logger.warning(
            "the quotas add up to %.1f MiB, but the store is sure to hold only %.1f MiB, so one folder's writes can "
            "cause another's to be refused; lower the quotas, or raise both --quota-backend-bytes and "
            "--quota-index-bytes above their sum",
            total_bytes / 2**20,
            store_bytes_max / 2**20,
        )
