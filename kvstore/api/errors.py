"""Errors that the API returns to clients. Rejections by the state machine are in `kvstore.state.errors`.

Do not reword the messages that are taken from etcd: clients match them exactly, for example to decide whether a write
that failed with UNAVAILABLE is safe to retry. kvstore's own errors say in their `details` field whether a retry is
safe.
"""

from kvproto.error_details import ErrorDetails
from kvproto.status import Code, Reason

from kvstore.state.auth.access_control import ACCESS_DENIED_MESSAGES, AccessDenied
from kvstore.state.errors import ApiError as ApiError  # noqa: PLC0414 - part of this module's interface
from kvstore.state.results import Rejection

STEPPED_ASIDE = "this node has stepped aside: "
"""In an error message, the prefix of the text that says why a node has stepped aside."""
STEPPED_ASIDE_TAG = "stepped_aside: "
"""In `StatusResponse.errors`, the prefix of the text that says why a node has stepped aside.

Programs match this prefix, so it must not change.
"""


class OtherHostDenied(AccessDenied):
    """The caller is on another host, and neither a certificate nor a login can identify it. See `Caller.needs_auth`."""

    code = Code.PERMISSION_DENIED
    # kvclient takes only the prefix "etcdserver: " as proof that a node has refused the request, and not a proxy.
    message = (
        "etcdserver: permission denied: this node serves only its own host while authentication is disabled, and no "
        "request that a proxy has forwarded. Enable authentication from the node's host, require client certificates "
        "with --trusted-ca-file and --client-cert-auth, or start the node with --insecure if everyone on the network "
        "may read and change all data"
    )


DENIAL_MESSAGES = ACCESS_DENIED_MESSAGES | {OtherHostDenied.message}
"""The errors that the audit log records as denials."""


class TimedOut(ApiError):
    """The request timed out. A write may still be applied."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: request timed out")


class QuorumStalled(ApiError):
    """The cluster cannot commit writes, because the disks of too many voters have stalled."""

    def __init__(self) -> None:
        super().__init__(
            Code.UNAVAILABLE,
            "kvstore: writes cannot be committed, because the disks of too many nodes have stalled; "
            "kv-admin doctor names those nodes",
        )


class NoLeader(ApiError):
    """The call requires a leader, and the node knows no leader.

    Clients assume that a write that fails with this error has had no effect. A call requires a leader if it has
    `hasleader` metadata, or if it is kvclient's session stream.
    """

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: no leader")


class NotReady(ApiError):
    """The node is running but not serving. The request had no effect and is safe to retry on any node.

    Args:
        rpc_can_write: Whether the refused method can write. If so, the message says that nothing was proposed.
        is_starting: Whether the node is still starting, and will become ready without an operator's help.
    """

    details = ErrorDetails(Reason.NOT_PROPOSED)

    def __init__(self, reason: str, *, rpc_can_write: bool, is_starting: bool = False) -> None:
        self.rpc_can_write = rpc_can_write
        self.is_starting = is_starting
        prefix = "etcdserver: not proposed" if rpc_can_write else "kvstore: not ready"
        super().__init__(Code.UNAVAILABLE, f"{prefix}: {reason}; retry, or use another endpoint")


class CannotApply(NotReady):
    """The node has stepped aside and does not apply the log, so it cannot complete the call."""

    def __init__(self, reason: str) -> None:
        super().__init__(STEPPED_ASIDE + reason, rpc_can_write=True)


class ClusterIdMismatch(ApiError):
    """The request was meant for another cluster and was not executed."""

    def __init__(self, *, expected: int, actual: int) -> None:
        super().__init__(
            Code.FAILED_PRECONDITION,
            f"kvstore: cluster id changed from {expected:x} to {actual:x}: the cluster was restored from a backup or "
            "replaced; read the current state before continuing",
        )
        self.details = ErrorDetails(Reason.CLUSTER_CHANGED, cluster_id=actual)


class TooManyRequests(ApiError):
    """A queue or quota is full. The request had no effect."""

    def __init__(self) -> None:
        super().__init__(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")


class NotProposed(ApiError):
    """The write was not proposed and never will be, so it is safe to retry."""

    details = ErrorDetails(Reason.NOT_PROPOSED)

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: not proposed: the leader could not be reached in time")


class LeadershipLost(ApiError):
    """The leader that received the write lost its leadership. The write may still be applied."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: request timed out, possibly due to previous leader failure")


class SnapshotFailed(ApiError):
    """A backup could not be created, for example because the disk is full."""

    def __init__(self, reason: str) -> None:
        super().__init__(Code.UNAVAILABLE, f"etcdserver: no snapshot: {reason}")


class BadLeaderTransferee(ApiError):
    """The target of a leadership transfer is not a voter, or cannot lead."""

    def __init__(self) -> None:
        super().__init__(Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee")


class LeaderTransferTimedOut(ApiError):
    """The target of a leadership transfer did not become leader in time."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: request timed out, leader transfer took too long")


class Quarantined(ApiError):
    """The node found its own data corrupt and stopped serving. A write that was under way may still be applied."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "kvstore: this node's data is corrupt; use another endpoint")


def write_rejection_to_error(rejection: Rejection) -> ApiError:
    """Convert a write's `Rejection` to the error for its client. An unknown outcome becomes `LeadershipLost`."""
    if rejection.outcome_unknown:
        return LeadershipLost()
    error = ApiError(rejection.code, rejection.message)
    error.details = ErrorDetails(rejection.reason)
    return error
