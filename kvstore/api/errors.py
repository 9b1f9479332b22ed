"""What the API refuses, in etcd's words: codes of our own, texts that clients compare byte for byte.

What the state machine refuses keeps its own code and text (``ApiError.of``). The errors named here are those that arise
before or around it. ``TimedOut`` is Unavailable, as in etcd, but its text keeps clients from repeating a write, which
may have been applied.
"""

from kvproto.status import Code

from kvstore.state.errors import RequestRejected


class ApiError(Exception):
    """The one exception that handlers raise. ``code`` and ``text`` are what the client sees."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message

    @classmethod
    def from_rejection(cls, error: RequestRejected) -> "ApiError":
        """The refusal of the state machine, as clients see it."""
        return cls(error.code, error.message)


class TimedOut(ApiError):
    """No answer in time. The fate of a write is unknown."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: request timed out")


class NoLeader(ApiError):
    """No leader was elected in time for a client that requires one (metadata ``hasleader``)."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: no leader")


class NotReady(ApiError):
    """The node is alive but does not serve yet. The request had no effect, so any node may be asked again."""

    def __init__(self, reason: str) -> None:
        super().__init__(Code.UNAVAILABLE, f"etcdserver: not proposed: {reason}; retry, or use another endpoint")


class ClusterIdMismatch(ApiError):
    """The request was meant for another cluster and was not executed. kvclient parses the two hexadecimal ids."""

    def __init__(self, *, expected: int, actual: int) -> None:
        super().__init__(
            Code.FAILED_PRECONDITION,
            f"kvstore: cluster id changed from {expected:x} to {actual:x}: the cluster was restored from a backup or "
            "replaced; read the current state before continuing",
        )


class TooManyRequests(ApiError):
    """As much as may wait waits already: nothing was done."""

    def __init__(self) -> None:
        super().__init__(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")


class NotProposed(ApiError):
    """Nobody proposed the write, and nobody will: it may be sent again."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: not proposed: the leader could not be reached in time")


class LeadershipLost(ApiError):
    """The leader that had the write lost its leadership. The fate of the write is unknown."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: request timed out, possibly due to previous leader failure")


class SnapshotFailed(ApiError):
    """The state could not be copied, for want of space or another trouble of the disk."""

    def __init__(self, reason: str) -> None:
        super().__init__(Code.UNAVAILABLE, f"etcdserver: no snapshot: {reason}")


class LeaderTransferTimedOut(ApiError):
    """The successor did not take over in time, and somebody else leads, perhaps this node again."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: request timed out, leader transfer took too long")


class Quarantined(ApiError):
    """The node found its own data corrupt and stopped serving. A write that was under way may still be applied."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "kvstore: this node's data is corrupt; use another endpoint")
