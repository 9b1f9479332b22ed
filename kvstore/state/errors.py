"""What the store refuses, in etcd's words.

etcd's Go client, etcdctl and others compare these texts byte for byte, so they are constants here and nowhere else.
A ``Refused`` request changed nothing.

``UnknownCommand`` and every ``StateUnusable`` are no answers to a client: they tell the owner of the store that it
cannot go on.
"""

import sqlite3

from kvproto.status import Code

__all__ = [
    "Code",
    "Compacted",
    "CorruptCluster",
    "DuplicateKey",
    "FutureRevision",
    "InvalidCompare",
    "InvalidSortOption",
    "KeyNotFound",
    "KeyNotProvided",
    "LeaseExists",
    "LeaseNotFound",
    "LeaseProvided",
    "LeaseTtlTooLarge",
    "LimitExceeded",
    "MemberNotFound",
    "NoSpace",
    "RequestRejected",
    "RequestTooLarge",
    "ResponseDropped",
    "ResponseEvicted",
    "SequenceInvalid",
    "SessionExpired",
    "StateCorrupt",
    "StateFailed",
    "StateFormatError",
    "StateFull",
    "StateReplaced",
    "StateUnusable",
    "TooManyOperations",
    "UnknownCommand",
    "ValueProvided",
    "translate_error",
    "translate_open_error",
]


class RequestRejected(Exception):
    """Base of every refusal. ``code`` and ``text`` are what the client sees."""

    code: Code = Code.INVALID_ARGUMENT
    message: str

    def __init__(self) -> None:
        super().__init__(self.message)


class KeyNotProvided(RequestRejected):
    message = "etcdserver: key is not provided"


class ValueProvided(RequestRejected):
    """A put with ``ignore_value`` that carries a value."""

    message = "etcdserver: value is provided"


class LeaseProvided(RequestRejected):
    """A put with ``ignore_lease`` that carries a lease."""

    message = "etcdserver: lease is provided"


class StateReplaced(RequestRejected):
    """A range that was being read when another replica's state took the place of this one."""

    code = Code.UNAVAILABLE
    message = "etcdserver: this node went on to a snapshot meanwhile"


class KeyNotFound(RequestRejected):
    """``ignore_value`` or ``ignore_lease`` on an absent key; also, as in etcd, an empty operation in a transaction."""

    message = "etcdserver: key not found"


class LeaseNotFound(RequestRejected):
    code = Code.NOT_FOUND
    message = "etcdserver: requested lease not found"


class LeaseExists(RequestRejected):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: lease already exists"


class LeaseTtlTooLarge(RequestRejected):
    code = Code.OUT_OF_RANGE
    message = "etcdserver: too large lease TTL"


class DuplicateKey(RequestRejected):
    message = "etcdserver: duplicate key given in txn request"


class TooManyOperations(RequestRejected):
    message = "etcdserver: too many operations in txn request"


class RequestTooLarge(RequestRejected):
    message = "etcdserver: request is too large"


class InvalidSortOption(RequestRejected):
    message = "etcdserver: invalid sort option"


class InvalidCompare(RequestRejected):
    """A compare with a target or a result that this version does not know. etcd has no text for it: it answers yes."""

    message = "etcdserver: invalid compare option"


class NoSpace(RequestRejected):
    """A member's state has outgrown its quota, and nobody has said yet that there is room again."""

    code = Code.RESOURCE_EXHAUSTED
    message = "etcdserver: mvcc: database space exceeded"


class LimitExceeded(RequestRejected):
    """The request would read or return too much. The prefix tells clients that the server, not gRPC, rejected it."""

    code = Code.RESOURCE_EXHAUSTED

    def __init__(self, reason: str, remedy: str) -> None:
        self.message = f"etcdserver: request is too expensive: {reason}; nothing was changed; {remedy}"
        super().__init__()


class ResponseDropped(RequestRejected):
    """The command was applied, but its response is not available. Clients see an unknown outcome."""

    code = Code.FAILED_PRECONDITION
    message = (
        "kvstore: the request was applied, but its response was too large to keep; read the keys to see the result"
    )


class CorruptCluster(RequestRejected):
    code = Code.DATA_LOSS
    message = "etcdserver: corrupt cluster"


class MemberNotFound(RequestRejected):
    code = Code.NOT_FOUND
    message = "etcdserver: member not found"


class FutureRevision(RequestRejected):
    code = Code.OUT_OF_RANGE
    message = "etcdserver: mvcc: required revision is a future revision"

    def __init__(self, *, required: int, current: int) -> None:
        super().__init__()
        self.required = required
        self.current = current


class Compacted(RequestRejected):
    """``first_revision`` is the oldest one that can still be read."""

    code = Code.OUT_OF_RANGE
    message = "etcdserver: mvcc: required revision has been compacted"

    def __init__(self, *, required: int, first_revision: int) -> None:
        super().__init__()
        self.required = required
        self.first_revision = first_revision


class SessionExpired(RequestRejected):
    """The session is unknown here. What it asked before may have been applied: its fate is unknown (L12)."""

    code = Code.FAILED_PRECONDITION

    def __init__(self, session: int) -> None:
        self.message = f"kvstore: session {session} is unknown or has expired; the fate of its requests is unknown"
        super().__init__()
        self.session = session


class ResponseEvicted(RequestRejected):
    """The answer, if there was one, is below what the session keeps: the fate of the request is unknown (L12)."""

    code = Code.FAILED_PRECONDITION

    def __init__(self, *, session: int, sequence: int, floor: int) -> None:
        self.message = (
            f"kvstore: session {session} keeps no answers up to sequence {floor}; "
            f"the fate of its request {sequence} is unknown"
        )
        super().__init__()
        self.session = session
        self.sequence = sequence
        self.floor = floor


class SequenceInvalid(RequestRejected):
    """A session's requests are numbered from 1, within what SQLite can store."""

    def __init__(self, *, session: int, sequence: int) -> None:
        self.message = f"kvstore: session {session} sent sequence {sequence}; sequences go from 1 to 2^63-1"
        super().__init__()


class UnknownCommand(Exception):
    """An entry of a kind that this version does not know was decided. To skip it would be to diverge (L5): stop."""


class StateUnusable(Exception):
    """Base of what is wrong with the database itself."""


class StateFormatError(StateUnusable):
    """The file is not a state of a format that this version reads, or was made under other limits."""


class StateFull(StateUnusable):
    """No room on the disk: roll back; the same turn may succeed later."""


class StateFailed(StateUnusable):
    """Any other failure of the database: the process must stop."""


class StateCorrupt(StateFailed):
    """The disk gave back something else than was written. The state can be made anew; this one must not be used."""

    def __init__(self, reason: object) -> None:
        super().__init__(f"the state is damaged: {' '.join(str(reason).split())}")


def translate_error(error: sqlite3.Error) -> StateUnusable:
    """The database's error in our words; callers raise it ``from error``."""
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    if code == sqlite3.SQLITE_FULL:
        return StateFull(f"no space to write the state: {error}")
    if code in {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}:
        return StateCorrupt(str(error))
    if isinstance(error, sqlite3.OperationalError) and not code:  # text that is none, says Python's module
        return StateCorrupt(str(error))
    return StateFailed(f"cannot use the state: {error} ({getattr(error, 'sqlite_errorname', 'SQLite')})")


def translate_open_error(error: sqlite3.Error | UnicodeDecodeError) -> StateUnusable:
    """The same while a state is opened: what our own statements find no table or column for was changed.

    Python's module cannot decode some of what SQLite says then.
    """
    if isinstance(error, UnicodeDecodeError) or getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_ERROR:
        return StateCorrupt(error)
    return translate_error(error)
