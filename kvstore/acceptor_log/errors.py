"""Storage errors. Each message is one line for the operator: what happened, the values involved and what to do.

The acceptor log converts every `sqlite3.Error` and `OSError` into one of these errors. A *reset* replaces a corrupt log
with an empty one, after which the node joins the cluster again.
"""

from pathlib import Path

from kvstore.system.read_errors import DamageReport
from kvstore.system.versions import describe_outdated

_CANNOT_VOTE = "this node must not vote with this log"


class StorageError(Exception):
    """The base class of the acceptor log's errors.

    `is_corruption` is set if the log can no longer be trusted, and must be replaced with an empty log.
    """

    is_corruption = False


# Configuration and environment


class WrongNode(StorageError):
    """The data directory belongs to another node."""

    def __init__(self, directory: Path | str, *, stored: int, given: int) -> None:
        super().__init__(
            f"data directory of another node: {directory} belongs to node {stored}, this is node {given}; "
            f"nothing was touched; start node {stored} here, or give node {given} its own directory"
        )


class MixedFiles(StorageError):
    """The log's SQLite database and its high-water file are intact but come from different data directories."""

    def __init__(self, directory: Path, *, in_database: str, in_mark: str) -> None:
        super().__init__(
            f"{directory} has files of two nodes: acceptor.db belongs to {in_database}, high-water to {in_mark}; "
            "nothing was touched; restore the correct file, or move the wrong one away to recover from the other nodes"
        )


class WrongCluster(StorageError):
    """The cluster that the node has just formed or joined does not match the metadata stored in its log."""

    def __init__(self, field: str, *, stored: str, given: str) -> None:
        super().__init__(f"cluster mismatch: the stored {field} is {stored}, not {given}")


class DirectoryLocked(StorageError):
    """The data directory is already locked. `pid` is None if the process with the lock has not written its pid yet."""

    def __init__(self, directory: Path, *, pid: int | None) -> None:
        holder = "another process" if pid is None else f"process {pid}"
        super().__init__(f"data directory {directory} is in use by {holder}; stop it, or use another directory")
        self.pid = pid


class DirectoryUnusable(StorageError):
    """A file system operation in the data directory failed."""

    def __init__(self, path: Path, *, reason: str) -> None:
        super().__init__(f"cannot use {path}: {reason}")


class UnknownFormat(StorageError):
    """The data was written in an unsupported format version."""

    def __init__(self, subject: str, *, found: int, supported: int) -> None:
        super().__init__(
            f"{subject} has format version {found}, this program supports version {supported}; "
            "run the version of kvstore that wrote it, or a newer one"
        )


class OutdatedData(StorageError):
    """A data directory, a backup or an archive has a cluster version that is too old to be supported."""

    def __init__(self, path: Path | str) -> None:
        super().__init__(describe_outdated(path))


class PragmaRejected(StorageError):
    """SQLite ignored a setting that durability depends on."""

    def __init__(self, setting: str, *, expected: str, found: str) -> None:
        super().__init__(
            f"SQLite ignored PRAGMA {setting} = {expected}: it is {found}, so commits may not be durable; "
            "use a local file system"
        )


# Corruption


class CorruptLog(StorageError):
    """The log cannot be trusted.

    `problem` describes the damage. The exception's message is `problem` plus a warning that the node must not vote.
    """

    is_corruption = True

    def __init__(self, problem: str) -> None:
        super().__init__(f"{problem}; {_CANNOT_VOTE}")
        self.problem = problem


class LogIntegrityError(CorruptLog):
    """The log's database cannot be verified against the high-water file, which records where the log ended."""

    def __init__(self, problem: str, *, in_mark: str, in_database: str) -> None:
        super().__init__(
            f"the acceptor log failed verification: {problem} (high-water file: {in_mark}; database: {in_database})"
        )


class LogRollbackDetected(CorruptLog):
    """The log is self-consistent, but a peer has seen a later version of it."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the acceptor log was rolled back to an old copy: {reason}")


class UnfinishedReset(CorruptLog):
    """A reset of the log was interrupted. A reset replaces a corrupt log with an empty log."""

    def __init__(self) -> None:
        super().__init__("an earlier reset of the acceptor log has not finished")


class CorruptRecord(CorruptLog):
    """A record fails its checksum. `computed` is None if its columns have the wrong types."""

    def __init__(self, sequence: int, *, stored: int, computed: int | None) -> None:
        actual = "content unreadable" if computed is None else f"computed {computed}"
        super().__init__(f"record {sequence} of the acceptor log is corrupt: stored checksum {stored!r}, {actual}")


class BrokenChain(CorruptLog):
    """A record's stored hash differs from the one computed from that record and the previous record's hash."""

    def __init__(self, sequence: int, *, stored: str, computed: str) -> None:
        super().__init__(
            f"record {sequence} of the acceptor log breaks the hash chain: stored {stored}, computed {computed}"
        )


class MissingRecord(CorruptLog):
    """The sequence numbers of the records have a gap."""

    def __init__(self, sequence: int, *, found: int | None) -> None:
        instead = "nothing" if found is None else f"record {found}"
        super().__init__(f"record {sequence} of the acceptor log is missing: {instead} was found in its place")


class CorruptMeta(CorruptLog):
    """A metadata row is missing or fails its checksum."""

    def __init__(self, name: str, *, reason: str) -> None:
        super().__init__(f"the {name} entry of the acceptor log is corrupt: {reason}")


class UnreadableLog(StorageError, DamageReport):
    """SQLite cannot read the database, for example because it is corrupt or locked by another program."""

    def __init__(self, path: Path, *, reason: str, is_corruption: bool) -> None:
        consequence = _CANNOT_VOTE if is_corruption else "nothing in it was changed"
        super().__init__(f"cannot use the acceptor log {path}: {reason}; {consequence}")
        self.is_corruption = is_corruption
        self.may_be_read_error = is_corruption


class UnrecoverableLog(StorageError):
    """The log is corrupt and cannot be reset automatically."""

    def __init__(self, cause: StorageError, *, reason: str, remedy: str) -> None:
        super().__init__(f"{cause}, and {reason}; restore the complete, most recent data directory, or {remedy}")


# Failures at run time


class LogWriteFailed(StorageError):
    """A write failed, and it is unknown what reached the disk.

    The process must exit instead of retrying, because a second fsync can report success although the data was lost.
    """

    def __init__(self, path: Path, *, reason: str) -> None:
        super().__init__(f"cannot write {path}: {reason}; stopping because durability cannot be guaranteed")


class DiskFull(StorageError):
    """The write was rolled back for lack of space. The log remains usable."""

    def __init__(self, path: Path | str, *, reason: str) -> None:
        super().__init__(f"no space to write {path}: {reason}; free disk space to resume writes")
