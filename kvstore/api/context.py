"""What a front knows about one call besides its message."""

import asyncio
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from kvstore.api.errors import ApiError
from kvstore.mvcc.errors import Code

__all__ = ["Context"]

_LEADER_KEY = "hasleader"
_LEADER_VALUE = "true"
_CLUSTER_ID_KEY = "kvstore-cluster-id"
_FAIL_FAST = ("kvstore-fail-fast", "true")


@dataclass(slots=True)
class Context:
    """``timeout_s``: how long the client will still wait. ``metadata``: its pairs, keys in lower case.

    ``stopping`` is done once this server stops. Streams that would go on after their requests have ended look at it.
    ``has_room`` is asked before an answer is made that may be large: False while the client leaves too much unread.
    """

    timeout_s: float = math.inf
    metadata: Iterable[tuple[str, str | bytes]] = ()
    stopping: "asyncio.Future[None] | None" = None
    has_room: Callable[[], bool] = lambda: True

    @property
    def cluster_id(self) -> int:
        """The cluster that the client restricts this call to, or 0 for any.

        Raises:
            ApiError: If the metadata value is not hexadecimal.
        """
        for key, value in self.metadata:
            if key == _CLUSTER_ID_KEY:
                try:
                    return int(value, 16)
                except ValueError:
                    text = f"kvstore: metadata {key} must be hexadecimal, got {value[:32]!r}"
                    raise ApiError(Code.INVALID_ARGUMENT, text) from None
        return 0

    @property
    def requires_leader(self) -> bool:
        """Whether the client wants an error if no leader gets elected. As in etcd, the first value counts."""
        for key, value in self.metadata:
            if key == _LEADER_KEY:
                return value == _LEADER_VALUE
        return False

    @property
    def fails_fast(self) -> bool:
        """Whether a client that requires a leader would rather try another node than wait for an election."""
        return _FAIL_FAST in self.metadata
