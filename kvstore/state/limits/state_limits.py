"""Limits on requests, responses and the response cache."""

from dataclasses import dataclass
from typing import Final

READ_KEYS_MAX: Final = 100_000
"""Keys that one command may read. A key that is only counted or skipped is charged as a fraction of a key."""

READ_BYTES_MAX: Final = 64 << 20
"""Bytes of keys and values that one command may read, whether or not it returns them."""

RESPONSE_BYTES_MAX: Final = 16 << 20
"""Logical size of one command's response.

The logical size is that of the keys and values, plus `ITEM_OVERHEAD_BYTES` for each key-value pair and each operation.
"""

ITEM_OVERHEAD_BYTES: Final = 32

TXN_TOTAL_OPERATIONS_MAX: Final = 40_000
"""Compares and operations in one transaction, counting all branches and nested transactions."""

SMALL_COMMAND_BYTES: Final = 64 << 10
"""Reads and responses up to this size are exempt from the limits that commands share, such as a batch's limits."""

RESPONSE_CACHE_BYTES_MAX: Final = 256 << 20
"""Logical size of the responses cached by all sessions.

Beyond this size, the responses of the least recently used sessions are evicted.
"""

RANGE_BYTES_MAX: Final = 256 << 20
"""Logical size of the response to a Range outside a transaction. Such reads are local and never enter the log."""

REQUEST_BYTES_MAX: Final = 3 * 512 * 1024
"""The default of `--max-request-bytes`."""

TXN_OPERATIONS_MAX: Final = 128
"""The default of `--max-txn-ops`."""


@dataclass(frozen=True, slots=True)
class StateLimits:
    """Limits that affect the results of commands, and so must be equal on all replicas. The database records them."""

    txn_operations_max: int = TXN_OPERATIONS_MAX
    """Operations per branch. As in etcd, a nested transaction gets the part of this limit that its parent leaves."""

    txn_depth_max: int = 16
    """Nesting depth, kept far below protobuf's limit of 100 levels.

    The log wraps each request in further levels. If these exceeded protobuf's limit, no replica could parse the log.
    """

    sessions_max: int = 10_000
    """Open sessions. Opening another evicts the least recently used one."""

    responses_per_session_max: int = 4096
    """Cached responses per session, and thus the number of requests that a client may have in flight."""

    response_bytes_per_session_max: int = 4 * 1024 * 1024
    """Logical size of a session's cached responses. The newest response is cached regardless of its size."""

    @property
    def transient_sessions_max(self) -> int:
        """Open transient sessions, which do not count towards `sessions_max`."""
        return max(1, self.sessions_max // 10)

    def __post_init__(self) -> None:
        assert min(self.txn_operations_max, self.sessions_max, self.responses_per_session_max) >= 1, self
        assert 1 <= self.txn_depth_max <= 24, self  # each nesting takes up to four of protobuf's 100 levels
        assert self.response_bytes_per_session_max >= 0, self
