"""The bounds that the state machine enforces (L13).

They decide what a command does, so every replica must have the same ones: a state remembers those under which it was
made, and refuses to be opened under others (``schema``).
"""

from dataclasses import dataclass
from typing import Final

__all__ = [
    "BUFFER_BYTES_MAX",
    "CACHED_BYTES_MAX",
    "ITEM_BYTES",
    "LIMITS_VERSION",
    "RANGE_BYTES_MAX",
    "READ_BYTES_MAX",
    "READ_KEYS_MAX",
    "RESPONSE_BYTES_MAX",
    "SMALL_BYTES",
    "TXN_TOTAL_MAX",
    "Limits",
]

LIMITS_VERSION: Final = 1
"""Names the limits below and the way `budget` counts. The leader records it in every batch that it proposes."""

READ_KEYS_MAX: Final = 100_000
"""Keys that one command may read. A key that is only counted or skipped costs a fraction."""

READ_BYTES_MAX: Final = 64 << 20
"""Bytes of keys and values that one command may read, whether or not it returns them."""

RESPONSE_BYTES_MAX: Final = 16 << 20
"""Logical size of one command's response: its keys and values, plus `ITEM_BYTES` per pair and per operation."""

ITEM_BYTES: Final = 32

TXN_TOTAL_MAX: Final = 40_000
"""Compares and operations in one transaction, counting all branches and nested transactions."""

SMALL_BYTES: Final = 64 << 10
"""Reads and responses up to this size are exempt from the limits that commands share."""

CACHED_BYTES_MAX: Final = 256 << 20
"""Logical size of the responses cached by all sessions, beyond which a large response evicts the oldest ones."""

BUFFER_BYTES_MAX: Final = 8 << 20
"""Size at which a buffer that grows during a slot is flushed to SQLite."""

RANGE_BYTES_MAX: Final = 256 << 20
"""Logical size of the response to a Range outside a transaction. Such reads are local and never enter the log."""


@dataclass(frozen=True, slots=True)
class Limits:
    """Part of the replicated behaviour: never a per-node setting."""

    txn_operations_max: int = 128
    """Per branch; nested transactions share what their parent leaves over, as in etcd."""

    txn_depth_max: int = 16
    """Protobuf refuses to parse beyond 100 levels. A request that parses at the API, but no longer inside a
    CommandBatch, would stop every replica for ever: so nesting ends far below."""

    sessions_max: int = 10_000
    """At it, opening a session drops the one that was unused for the longest time."""

    answers_per_session_max: int = 4096
    """A client may have this many requests in flight in one session."""

    answer_bytes_per_session_max: int = 4 * 1024 * 1024
    """Keys and values in the kept answers; the answer to the highest sequence is kept whatever its size."""

    def __post_init__(self) -> None:
        assert self.txn_operations_max >= 1, f"at least one operation per branch: {self.txn_operations_max}"
        assert 1 <= self.txn_depth_max <= 24, f"four protobuf levels per transaction, 100 in all: {self.txn_depth_max}"
        assert self.sessions_max >= 1, f"at least one session: {self.sessions_max}"
        assert self.answers_per_session_max >= 1, f"at least one answer: {self.answers_per_session_max}"
        assert self.answer_bytes_per_session_max >= 0, f"not negative: {self.answer_bytes_per_session_max}"
