"""Limits on requests, responses and the response cache."""

from dataclasses import dataclass
from typing import Final

READ_KEYS_MAX: Final = 100_000
"""The most keys that one command may read. A key that is only counted or skipped costs a fraction of a key."""

READ_BYTES_MAX: Final = 64 << 20
"""The most bytes of keys and values that one command may read, whether or not it returns them."""

RESPONSE_BYTES_MAX: Final = 16 << 20
"""The limit on the logical size of one command's response.

The *logical size* is the total length of the keys and values, plus `ITEM_OVERHEAD_BYTES` for each key-value pair and
each operation.
"""

ITEM_OVERHEAD_BYTES: Final = 32

TXN_TOTAL_OPERATIONS_MAX: Final = 40_000
"""The most compares and operations in one transaction, counting all branches and nested transactions."""

SMALL_COMMAND_BYTES: Final = 64 << 10
"""The most bytes that a *small* command may read, and the most that it may return.

Small commands are exempt from the limits that several commands share, such as the limits of a slot.
"""

RESPONSE_CACHE_BYTES_MAX: Final = 256 << 20
"""The limit on the total logical size (see `RESPONSE_BYTES_MAX`) of the cached responses of all sessions.

Beyond this size, the responses of the least recently used sessions are evicted. A session counts towards the limit only
if it caches more than `SMALL_COMMAND_BYTES`.
"""

RANGE_BYTES_MAX: Final = 256 << 20
"""The limit on the logical size of the response to a Range outside a transaction.

Such reads are local and never enter the log.
"""

REQUEST_BYTES_MAX: Final = 3 * 512 * 1024
"""The default of `--max-request-bytes`."""

TXN_OPERATIONS_MAX: Final = 128
"""The default of `--max-txn-ops`."""


@dataclass(frozen=True, slots=True)
class StateLimits:
    """Limits that affect the results of commands, and so must be equal on all replicas. The database records them."""

    txn_operations_max: int = TXN_OPERATIONS_MAX
    """The most operations per branch of a transaction.

    As in etcd, a nested transaction has a lower limit. Its parent has three lists (the compares and the two branches),
    and the length of the longest list is subtracted from the limit. For example, if the limit is 128 and the parent's
    longest list has 100 items, the nested transaction may have 28 operations per branch.
    """

    txn_depth_max: int = 16
    """The deepest nesting of transactions. It is kept far below protobuf's limit of 100 nested messages.

    The log wraps each request in further messages. If the total depth exceeded protobuf's limit, no replica could parse
    the log.
    """

    sessions_max: int = 10_000
    """The most sessions that may be open, not counting transient sessions.

    At the limit, opening another session evicts the least recently used session that is not transient.
    """

    responses_per_session_max: int = 4096
    """The most responses that one session caches, and thus the most requests that a client may have in flight."""

    response_bytes_per_session_max: int = 4 * 1024 * 1024
    """The limit on the logical size (keys, values and a fixed overhead) of one session's cached responses.

    The newest response is cached even if it exceeds this limit.
    """

    @property
    def transient_sessions_max(self) -> int:
        """The most transient sessions that may be open. They do not count towards `sessions_max`."""
        return max(1, self.sessions_max // 10)

    def __post_init__(self) -> None:
        assert min(self.txn_operations_max, self.sessions_max, self.responses_per_session_max) >= 1, self
        assert 1 <= self.txn_depth_max <= 24, self  # each nested transaction takes up to four of protobuf's 100 levels
        assert self.response_bytes_per_session_max >= 0, self
