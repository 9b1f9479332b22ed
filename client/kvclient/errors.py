"""Exceptions raised by the clients. Those of failed requests derive from `KvError`.

A write that raises `UnknownOutcome` may or may not have been applied. A write that raises any other error was not
applied. Network and protobuf exceptions are always converted to a `KvError`. Invalid arguments raise the built-in
TypeError and ValueError.
"""

from functools import partial

from kvproto.status import Code as Code  # noqa: PLC0414 - exported with the errors that carry it


class KvError(Exception):
    """Base class of all client errors.

    Attributes:
        code: The gRPC status code.
        message: The error text from the server or from the client itself.
        endpoint: The server that the failed request was addressed to.
    """

    def __init__(self, *, code: Code, message: str, endpoint: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.endpoint = endpoint

    def __str__(self) -> str:
        return f"{self.endpoint}: {self.message or self.code.phrase}"

    def __reduce__(self) -> "tuple[partial[KvError], tuple[()], dict[str, object]]":
        """Support pickling despite the keyword-only constructor."""
        constructor = partial(type(self), code=self.code, message=self.message, endpoint=self.endpoint)
        return constructor, (), vars(self)


class Unavailable(KvError):
    """No server accepted the request before the deadline. A write was not applied and is safe to retry."""


class NoLeader(Unavailable):
    """The server has no leader: an election is in progress or a quorum is unreachable."""


class TlsError(Unavailable):
    """No server could be reached, and a TLS handshake failed. The message gives the cause."""


class PasswordOutdated(Unavailable):
    """The password from a password file is no longer accepted: it was changed, or the user was deleted.

    The client keeps trying to log in, and recovers once the file contains a valid password. If the password is still
    refused after a minute, calls and watches raise `AuthenticationFailed` instead.
    """


class DeadlineExceeded(KvError):
    """A read timed out. A write that times out after being sent raises `UnknownOutcome` instead."""


class UnknownOutcome(KvError):
    """A write was sent, but the client cannot determine whether it was or will be applied.

    The write is applied at most once. To find out whether it has been applied, read the key. Alternatively, retry the
    write in a form that is safe to repeat, such as `compare_and_swap`.
    """

    def __str__(self) -> str:
        return f"{self.endpoint}: write outcome is unknown: {self.message or self.code.phrase}"


class RetrySessionExpired(UnknownOutcome):
    """The client's session expired while a write was unanswered.

    The servers use the session to recognize a repeated write, so without it the client cannot retry the write safely.
    """


class PartlyApplied(UnknownOutcome):
    """A `rollback` or `put_many` with `atomic=False` failed after at least one of its transactions was written.

    Attributes:
        revisions: The revisions that are known to be written. `rollback(changes=revisions)` undoes them.
    """

    def __init__(self, *, code: Code, message: str, endpoint: str, revisions: tuple[int, ...] = ()) -> None:
        super().__init__(code=code, message=message, endpoint=endpoint)
        self.revisions = revisions

    def __str__(self) -> str:
        return KvError.__str__(self)


class RequestRejected(KvError):
    """The server rejected the request and changed nothing. The client does not retry it."""


class InvalidArgument(RequestRejected):
    """The request is invalid, for example an empty key, a duplicate key in a transaction or an oversized value.

    As with etcd, a request so large that it exceeds gRPC's message limit raises `ResourceExhausted` instead.
    """


class NotFound(RequestRejected):
    """The lease or member does not exist. A missing key is not an error."""


class AlreadyExists(RequestRejected):
    """The object that the request would create already exists."""


class FailedPrecondition(RequestRejected):
    """The server's state does not allow the request, for example because the lease id is in use."""


class OutOfRange(RequestRejected):
    """A revision, a TTL or a counter is outside the valid range."""


class Compacted(OutOfRange):
    """The requested revision has been compacted.

    To recover a watch, read the keys again and watch from that read's revision plus one.

    Attributes:
        compact_revision: The oldest available revision, or 0 if unknown. It is 0 if the server refused a read, because
            the server's error for a read does not include this revision.
    """

    def __init__(self, *, code: Code, message: str, endpoint: str, compact_revision: int = 0) -> None:
        super().__init__(code=code, message=message, endpoint=endpoint)
        self.compact_revision = compact_revision


class FutureRevision(OutOfRange):
    """The requested revision is newer than the current revision."""


class ResourceExhausted(RequestRejected):
    """A limit was exceeded: too many requests, the storage quota, or the size or cost of one request."""


class TooExpensive(ResourceExhausted):
    """One request would read or return too much. Retrying does not help; split the request."""


class QuotaExceeded(ResourceExhausted):
    """The write would exceed a folder's quota. The message names the folder, its use and its limit.

    Retrying at once does not help. `Client.quotas.list` shows how much of the use is history, which expires by itself.
    """


class PlanConflict(RequestRejected):
    """A `rollback` or `put_many` wrote nothing, because keys changed after it had planned its writes.

    `rollback(changes=...)` also raises this error if a key was changed again after a revision that is to be undone.
    """


class WiderChange(RequestRejected):
    """A `rollback` wrote nothing, because it would have undone only a part of the last change.

    Attributes:
        revision: The revision of that change.
        other_keys: The keys that the change also wrote, in order. A namespace's prefix is not removed from them.
    """

    def __init__(
        self, *, code: Code, message: str, endpoint: str, revision: int = 0, other_keys: tuple[bytes, ...] = ()
    ) -> None:
        super().__init__(code=code, message=message, endpoint=endpoint)
        self.revision = revision
        self.other_keys = other_keys


class PlanTooLarge(RequestRejected):
    """A `rollback` or `put_many` wrote nothing, because its writes do not fit in one transaction."""


class NothingToCopy(NotFound):
    """A `copy` or `move` wrote nothing, because its source or one of its excluded names matches no permanent key."""


class KeyHasLease(FailedPrecondition):
    """A `put_many`, `copy` or `move` wrote nothing, because a key that it would set has a TTL or a lease."""


class PermissionDenied(RequestRejected):
    """The user lacks permission for the request."""


class Unauthenticated(RequestRejected):
    """The request has no valid credentials."""


class AuthenticationFailed(Unauthenticated):
    """The user does not exist or the password is wrong."""


class Unsupported(RequestRejected):
    """The server does not implement this RPC."""


class ServerFailed(KvError):
    """A read failed with an internal server error or a malformed response."""


class LeaseLost(KvError):
    """A lease expired or was revoked while in use. Another client may now hold the lock that depended on it."""


class ClusterChanged(KvError):
    """The cluster id changed: the cluster was restored from a backup or replaced.

    Acknowledged writes may be gone. Discard cached keys and revisions, then read again. The client stays usable: new
    calls go to the new cluster.

    A write that fails with a plain `ClusterChanged` was not applied. A write that may have been applied fails with the
    subclass `ClusterChangedUnknownOutcome` instead. If the new cluster was not restored, or has a lower revision
    than the client has seen, the client does not follow it, and raises the subclass `ClusterBehind`.
    """


class ClusterBehind(ClusterChanged, Unavailable):
    """The cluster has lost data: it is a new cluster that was not restored, or its revision has gone back.

    The client refuses to use this cluster, and a write was not applied. The client works again once the original
    cluster is back, or a backup has been restored. To accept the loss, create a new client.
    """


class ClusterChangedLeaseLost(ClusterChanged, LeaseLost):
    """A lease, lock or leadership was lost because the cluster that granted it has been restored or replaced."""


class ClusterChangedUnknownOutcome(ClusterChanged, UnknownOutcome):
    """The cluster was restored or replaced while a write was unanswered. The restored data may include the write."""


class NotAcquired(KvError):
    """A `with` block did not get its lock, semaphore permit or leadership within `timeout`.

    `acquire` does not raise this error, but returns False. The error's message lists the current holders, unless the
    cluster does not answer in time.
    """


class EmptyFolder(ValueError):
    """The folder of live settings has no keys, and `allow_empty` was not given."""


class ClientClosed(KvError):
    """The client was closed before the call finished. An in-flight write raises `UnknownOutcome` instead."""

    def __init__(
        self, *, code: Code = Code.CANCELLED, message: str = "the client is closed", endpoint: str = "kvclient"
    ) -> None:
        super().__init__(code=code, message=message, endpoint=endpoint)
