"""Classifies failed attempts, so that `failover` can decide on a retry, and maps gRPC statuses to errors.

Two classes of failure matter most. A *rejection* means that a working server refused the request and changed nothing. A
failure leaves a write *in doubt* if the client cannot tell whether the write was applied.

The transport and proxies generate some statuses themselves (UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED, INTERNAL,
UNKNOWN and RESOURCE_EXHAUSTED), so these codes alone do not tell what the server did. etcd's errors are recognized by
their texts, and kvstore's own errors by their `Reason`.
"""

import enum
from dataclasses import dataclass

from kvproto.status import Reason

from kvclient import errors
from kvclient.errors import Code, KvError

CLOSED_DURING_CALL = "the client was closed during the call"

# etcd's error messages. Its API has no other way to tell these errors apart, so the wording is part of that API.
AUTH_DISABLED = "etcdserver: authentication is not enabled"
AUTH_FAILED = "etcdserver: authentication failed"
PERMISSION_DENIED = "etcdserver: permission denied"
INVALID_TOKEN = "etcdserver: invalid auth token"  # noqa: S105  # an error message
STALE_TOKEN_MESSAGES = (INVALID_TOKEN, "etcdserver: user name is empty", "etcdserver: revision of auth store is old")
COMPACTED = "etcdserver: mvcc: required revision has been compacted"
# etcd returns this message if a transaction has an operation that etcd does not know. etcd also uses the message for a
# put with `ignore_value` or `ignore_lease` if the key is absent. This client sends `ignore_lease` only after a
# comparison has shown that the key exists.
UNKNOWN_OPERATION = "etcdserver: key not found"
NO_LEADER = "etcdserver: no leader"
NO_SPACE = "etcdserver: mvcc: database space exceeded"
NO_QUORUM_AFTER_CHANGE = "etcdserver: unhealthy cluster"  # rejects a membership change that would lose the quorum
MESSAGE_TOO_LARGE = "larger than max"  # a part of gRPC's error
_LOST_DATA = (
    "the cluster has lost data or is the wrong cluster; bring back its data directories or restore a backup, "
    "or restart this program to accept the loss"
)
SIZE_MESSAGE_PARTS = ("etcdserver: too many operations", "etcdserver: request is too large", MESSAGE_TOO_LARGE)

# The tables below give the exception for a failure. A match by reason or message takes precedence over a match by code.
_REJECTIONS_BY_REASON: dict[str, type[KvError]] = {
    Reason.CLUSTER_CHANGED: errors.ClusterChanged,
    Reason.TOO_EXPENSIVE: errors.TooExpensive,
    Reason.QUOTA_EXCEEDED: errors.QuotaExceeded,
}

_ERRORS_BY_MESSAGE: dict[str, type[KvError]] = {
    COMPACTED: errors.Compacted,
    "etcdserver: mvcc: required revision is a future revision": errors.FutureRevision,
    **dict.fromkeys(STALE_TOKEN_MESSAGES, errors.Unauthenticated),
}

# Codes with which a server rejects a request. Proxies also use RESOURCE_EXHAUSTED and PERMISSION_DENIED, so
# `is_rejection` checks the message for those two.
_REJECTIONS_BY_CODE: dict[Code, type[KvError]] = {
    Code.INVALID_ARGUMENT: errors.InvalidArgument,
    Code.NOT_FOUND: errors.NotFound,
    Code.ALREADY_EXISTS: errors.AlreadyExists,
    Code.FAILED_PRECONDITION: errors.FailedPrecondition,
    Code.OUT_OF_RANGE: errors.OutOfRange,
    Code.RESOURCE_EXHAUSTED: errors.ResourceExhausted,
    Code.PERMISSION_DENIED: errors.PermissionDenied,
    Code.UNAUTHENTICATED: errors.Unauthenticated,
    Code.UNIMPLEMENTED: errors.Unsupported,
}

CONNECTION_FAILURES: dict[Code, type[KvError]] = {
    Code.UNAVAILABLE: errors.Unavailable,
    Code.DEADLINE_EXCEEDED: errors.DeadlineExceeded,
}


class Cause(enum.Enum):
    """What the client itself knows about a failure, beyond its status."""

    OTHER = enum.auto()
    CLIENT_CLOSED = enum.auto()
    CONNECT_TIMEOUT = enum.auto()  # while connecting, logging in or opening a stream
    TLS_HANDSHAKE = enum.auto()
    PASSWORD_OUTDATED = enum.auto()
    CLUSTER_BEHIND = enum.auto()


_CAUSES_FROM_SERVER = (Cause.TLS_HANDSHAKE, Cause.PASSWORD_OUTDATED, Cause.CLUSTER_BEHIND)


@dataclass(frozen=True, slots=True)
class Failure:
    """The gRPC status of a failed attempt, and whether the server may have acted on the request."""

    code: Code
    message: str
    endpoint: str
    maybe_processed: bool = True
    cause: Cause = Cause.OTHER
    reason: str = ""  # the server's `Reason`, if it gave one
    new_cluster_id: int = 0  # with `Reason.CLUSTER_CHANGED`, the id of the server's cluster

    def as_error(self, error_type: type[KvError]) -> KvError:
        return error_type(code=self.code, message=self.message, endpoint=self.endpoint)


def to_error_code(number: int) -> Code:
    """Convert a numeric gRPC status to a `Code`, mapping OK and unrecognized values to UNKNOWN."""
    return Code(number) if Code.OK < number <= max(Code) else Code.UNKNOWN


def to_error(failure: Failure) -> KvError:
    """Map a failure to an exception, without considering whether a write may have been applied."""
    if failure.message == UNKNOWN_OPERATION:
        message = "Increment needs kvstore, and this server is etcd or an older release"
        return errors.Unsupported(code=Code.UNIMPLEMENTED, message=message, endpoint=failure.endpoint)
    return failure.as_error(_specific_error_type(failure) or _error_type_by_code(failure))


def _specific_error_type(failure: Failure) -> type[KvError] | None:
    """Return the exception type that the failure's message, reason or cause identifies, or None if they do not."""
    if failure.message in _ERRORS_BY_MESSAGE:
        return _ERRORS_BY_MESSAGE[failure.message]
    if failure.reason in _REJECTIONS_BY_REASON:
        return _REJECTIONS_BY_REASON[failure.reason]
    if failure.cause is Cause.PASSWORD_OUTDATED:
        return errors.PasswordOutdated
    if failure.cause is Cause.CLUSTER_BEHIND:
        return errors.ClusterBehind
    if failure.message.startswith(AUTH_FAILED):
        return errors.AuthenticationFailed
    if failure.cause is Cause.TLS_HANDSHAKE:
        return errors.TlsError
    if failure.code is Code.UNAVAILABLE and failure.message.startswith(NO_LEADER):
        return errors.NoLeader
    if failure.cause is Cause.CLIENT_CLOSED:
        return errors.ClientClosed
    return None


def _error_type_by_code(failure: Failure) -> type[KvError]:
    if failure.code in CONNECTION_FAILURES:
        return CONNECTION_FAILURES[failure.code]
    if is_rejection(failure):
        return _REJECTIONS_BY_CODE[failure.code]
    return errors.ServerFailed


def cluster_change_failure(*, old: int, new: int, endpoint: str) -> Failure:
    """Build the failure that reports that the cluster id has changed from `old` to `new`.

    The client uses this when it notices the change itself. A server reports the same failure when it gets a request for
    the old cluster id.
    """
    message = (
        f"kvstore: cluster id changed from {old:x} to {new:x}: the cluster was restored from a backup or replaced; "
        "read the current state before continuing"
    )
    return Failure(Code.FAILED_PRECONDITION, message, endpoint, reason=Reason.CLUSTER_CHANGED, new_cluster_id=new)


def cluster_behind_failure(cluster_id: int, revision: int, *, seen_revision: int, endpoint: str) -> Failure:
    """Build the failure with which the client refuses a cluster that was found at `revision`."""
    message = (
        f"cluster {cluster_id:x} was found at revision {revision}, but this client has seen revision {seen_revision}, "
        f"so {_LOST_DATA}"
    )
    return Failure(Code.UNAVAILABLE, message, endpoint, maybe_processed=False, cause=Cause.CLUSTER_BEHIND)


def new_cluster_failure(*, old: int, new: int, endpoint: str) -> Failure:
    """Build the failure with which the client refuses another cluster that was not restored from a backup."""
    message = f"cluster {new:x} is not this client's cluster {old:x}, and was not restored, so {_LOST_DATA}"
    return Failure(Code.UNAVAILABLE, message, endpoint, maybe_processed=False, cause=Cause.CLUSTER_BEHIND)


def is_stale_token(failure: Failure) -> bool:
    """Return whether the server rejected a request because its token is missing or no longer valid."""
    return failure.message in STALE_TOKEN_MESSAGES


def is_access_denied(failure: Failure) -> bool:
    """Return whether the server rejected the client's credentials, as every other server would."""
    return is_rejection(failure) and isinstance(to_error(failure), errors.Unauthenticated | errors.PermissionDenied)


def more_informative_failure(earlier: Failure | None, later: Failure) -> Failure:
    """Return the more informative failure, or the later one in a tie.

    From most to least informative, the failures are:

    1. An error from a server or from TLS.
    2. A failure to connect.
    3. A timeout in a preparatory step, such as connecting or logging in.
    4. A timeout while waiting for the response.

    There is one exception. If a server returned an error and later refuses connections, its error is out of date, so
    the later failure wins.
    """

    def rank(failure: Failure) -> int:
        if failure.code is Code.DEADLINE_EXCEEDED:
            return 0
        if failure.cause is Cause.CONNECT_TIMEOUT:
            return 1
        if not failure.maybe_processed and failure.cause not in _CAUSES_FROM_SERVER:
            return 2
        return 3

    if earlier is None or rank(earlier) <= rank(later):
        return later
    is_refused = not later.maybe_processed and later.cause is Cause.OTHER
    is_outdated = earlier.maybe_processed and is_refused and earlier.endpoint == later.endpoint
    return later if is_outdated else earlier


def leaves_write_in_doubt(failure: Failure) -> bool:
    """Return whether a write may have been applied: it was sent, and the server has not reported refusing it."""
    # The code UNAVAILABLE alone does not prove that the write was refused. "request timed out" and "leader changed"
    # have that code too, and such a write may have been applied.
    says_unproposed = failure.reason == Reason.NOT_PROPOSED or failure.message.startswith(NO_LEADER)
    is_unproposed = failure.code is Code.UNAVAILABLE and says_unproposed
    return failure.maybe_processed and not is_unproposed and not is_rejection(failure)


def is_rejection(failure: Failure) -> bool:
    """Return whether a working server refused the request, and changed nothing."""
    if failure.reason in _REJECTIONS_BY_REASON:
        return True
    if failure.code in (Code.RESOURCE_EXHAUSTED, Code.PERMISSION_DENIED):  # proxies use these codes too
        # "Received message larger than max" means that the server discarded an oversized request. It cannot refer to
        # the response to an applied write, because the client has no receive limit. The first letter of "received" is
        # left out because some gRPC libraries capitalize it.
        return failure.message.startswith("etcdserver: ") or "eceived message larger than max" in failure.message
    if failure.code is Code.UNAVAILABLE:
        return failure.message.startswith(NO_QUORUM_AFTER_CHANGE)
    return failure.code in _REJECTIONS_BY_CODE
