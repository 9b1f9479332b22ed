"""What can go wrong, as callers need to tell it apart.

    KvError
        Unavailable             nobody could take the request; a write was certainly not done
            NoLeader            the cluster has no leader at the moment
        DeadlineExceeded        a read was not answered in time
        UnknownOutcome          a write was sent and nobody can say whether it was done
            SessionExpired      the session that would have told is not known any more
        Refused                 the server said no and changed nothing
            InvalidArgument, NotFound, AlreadyExists, FailedPrecondition, ResourceExhausted,
            PermissionDenied, Unauthenticated, Unsupported
            OutOfRange
                Compacted       the revision is no longer kept
                FutureRevision  the revision does not exist yet
        ServerFailed            a read failed in a way that has no name above, at every endpoint
        LeaseLost               a lease, or a lock that hung on it, ended while it was needed
        ClusterChanged          the cluster was restored from a backup or replaced
            ClusterChangedLeaseLost         also a LeaseLost
            ClusterChangedUnknownOutcome    also an UnknownOutcome
        NotAcquired             somebody else held the lock for longer than one wanted to wait
        ClientClosed            the client was closed before the call, or during a read

So for a write: ``UnknownOutcome`` leaves a doubt, everything else means that it was not done. No exception of grpc or
protobuf leaves this package. Arguments of a wrong type or shape raise Python's own TypeError and ValueError.
"""

from functools import partial

from kvproto.status import Code

__all__ = [
    "AlreadyExists",
    "ClientClosed",
    "ClusterChanged",
    "ClusterChangedLeaseLost",
    "ClusterChangedUnknownOutcome",
    "Code",
    "Compacted",
    "DeadlineExceeded",
    "FailedPrecondition",
    "FutureRevision",
    "InvalidArgument",
    "KvError",
    "LeaseLost",
    "NoLeader",
    "NotAcquired",
    "NotFound",
    "OutOfRange",
    "PermissionDenied",
    "RequestRejected",
    "ResourceExhausted",
    "ServerFailed",
    "SessionExpired",
    "Unauthenticated",
    "Unavailable",
    "UnknownOutcome",
    "Unsupported",
]


class KvError(Exception):
    """Base of all. ``text`` is exactly what the server, or the local library, said; ``endpoint`` is who was asked."""

    def __init__(self, *, code: Code, message: str, endpoint: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.endpoint = endpoint

    def __str__(self) -> str:
        return f"{self.endpoint}: {self.message or self.code.phrase}"

    def __reduce__(self) -> "tuple[partial[KvError], tuple[()]]":
        """Keyword-only constructors need this to cross process boundaries (pickle, multiprocessing)."""
        return partial(type(self), code=self.code, message=self.message, endpoint=self.endpoint), ()


class Unavailable(KvError):
    """Until the deadline nobody could take the request. A write was certainly not done: it may be sent again."""


class NoLeader(Unavailable):
    """The server knows no leader; an election is going on, or most of the cluster is out of reach."""


class DeadlineExceeded(KvError):
    """A read was not answered in time. (A write that was not answered in time is an ``UnknownOutcome``.)"""


class UnknownOutcome(KvError):
    """The write was sent, and no answer tells whether it was, or will be, done.

    Read the key before you decide what to do, or write so that it may be done twice: put the same value again, or use
    ``compare_and_swap``. In a session the client has sent the write as often as there was time for, and the servers do
    it once at most; without one it has sent it once.
    """

    def __str__(self) -> str:
        return f"{self.endpoint}: whether the write was done is unknown: {self.message or self.code.phrase}"


class SessionExpired(UnknownOutcome):
    """The write was sent more than once, and the servers have forgotten the session that told its copies apart."""


class RequestRejected(KvError):
    """The server said no, and nothing was changed. The same request will be refused again."""


class InvalidArgument(RequestRejected):
    """The request is malformed: an empty key, a key put twice in one transaction, too large a value."""


class NotFound(RequestRejected):
    """A lease or a member that the request names does not exist. (An absent key is no error.)"""


class AlreadyExists(RequestRejected):
    """What the request would create is there already."""


class FailedPrecondition(RequestRejected):
    """The server is not in the state that the request needs."""


class OutOfRange(RequestRejected):
    """A revision outside of what the store keeps."""


class Compacted(OutOfRange):
    """The revision asked for has been compacted away.

    ``compact_revision`` is the oldest one that is kept, where a watch learned it, else 0. What happened before is lost:
    read the keys anew, and watch from the revision after that read's.
    """

    def __init__(self, *, code: Code, message: str, endpoint: str, compact_revision: int = 0) -> None:
        super().__init__(code=code, message=message, endpoint=endpoint)
        self.compact_revision = compact_revision

    def __str__(self) -> str:
        suffix = f"; kept are those from {self.compact_revision} on" if self.compact_revision else ""
        return super().__str__() + suffix

    def __reduce__(self) -> "tuple[partial[KvError], tuple[()]]":
        restore, args = super().__reduce__()
        return partial(restore, compact_revision=self.compact_revision), args


class FutureRevision(OutOfRange):
    """The revision asked for does not exist yet."""


class ResourceExhausted(RequestRejected):
    """The server is at one of its limits: too many requests, no space, or a request that reads or returns too much."""


class PermissionDenied(RequestRejected):
    """This user may not do that."""


class Unauthenticated(RequestRejected):
    """The server does not know who asks."""


class Unsupported(RequestRejected):
    """The server does not offer this call."""


class ServerFailed(KvError):
    """A read failed inside the server, or its answer could not be understood."""


class LeaseLost(KvError):
    """The lease ended while somebody counted on it: whatever it guarded may since have been somebody else's."""


class ClusterChanged(KvError):
    """The cluster id changed: the cluster was restored from a backup or replaced.

    Acknowledged writes may be gone. Discard cached keys and revisions, then read again. The client stays usable: new
    calls go to the new cluster. A write that raises this error was not applied, unless it is also an `UnknownOutcome`.
    """


class ClusterChangedLeaseLost(ClusterChanged, LeaseLost):
    """A lease, lock or leadership ended because it belonged to the previous cluster."""


class ClusterChangedUnknownOutcome(ClusterChanged, UnknownOutcome):
    """A write was sent to the previous cluster without a response, so the backup may or may not contain it."""


class NotAcquired(KvError):
    """The lock, or the leadership, was somebody else's for as long as this call was willing to wait."""


class ClientClosed(KvError):
    """The client was closed before the call, or during a read. (A write under way then is an ``UnknownOutcome``.)"""

    def __init__(
        self, *, code: Code = Code.CANCELLED, message: str = "the client is closed", endpoint: str = "kvclient"
    ) -> None:
        super().__init__(code=code, message=message, endpoint=endpoint)
