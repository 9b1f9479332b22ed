"""The files of an archive: their names and their contents.

An archive has *bases*, which are ordinary backups, and *segments*, which hold the decided values of consecutive slots.
Applying is deterministic, so replaying segments on a base rebuilds the whole state. These files never change. There is
no index file, because the file names say what each file holds. The *manifest*, `archive.json`, identifies the cluster
and the current archiver, and records how much of the log has been copied. `retention.json` records how far back the
archive must be able to restore.

A file is named FIRST-END-REVISION-TIME.KIND (see `File`). For example, with the numbers shortened:

    100-100-40-T1.base    the state before slot 100, at revision 40
    100-130-55-T2.log     slots 100 to 129, which lead to revision 55
    130-170-90-T3.log     slots 130 to 169, which lead to revision 90
"""

import hashlib
import json
import re
from contextlib import suppress
from typing import Final, NamedTuple

from kvclient.api.history import format_time
from kvproto.log_pb2 import LogReadResponse

from kvstore.admin.errors import UnusableBackup
from kvstore.admin.object_store import Location, StorageRefused, Version
from kvstore.state.slots.timeline import Run

MANIFEST: Final = "archive.json"
RETENTION: Final = "retention.json"
# An archiver that cannot read the cluster's log appends this to its id in the manifest's `owner` field.
CUT_OFF_SUFFIX: Final = "/cut-off"
_NAME: Final = re.compile(r"(\d{16})-(\d{16})-(\d+)-(\d{1,14})\.(base|log|start)")
_DIGEST_BYTES: Final = 32  # the SHA-256 at the end of a segment


class Manifest(NamedTuple):
    """The contents of `archive.json`, which the archiver rewrites every second."""

    cluster_id: int = 0
    owner: str = ""  # the id of the archiver that writes the archive; empty after a clean exit
    # The number of rewrites. It makes the manifest change even while the cluster is idle, which shows other archivers
    # that the owner is alive.
    renewals: int = 0
    # All slots below this one have been archived. If the segments end earlier, the newest segments have been lost.
    end: int = 0
    time_ms: int = 0  # the last time at which the archive was seen to hold the cluster's whole log
    # The names of *foreign* files, separated by spaces. These files are intact, but do not belong to the archived
    # cluster's history. Only the archiver can detect that, by comparing them with the running cluster. It lists them
    # here so that a restore knows to ignore them.
    foreign: str = ""
    drill_ms: int = 0  # The point in time to which the last successful drill (trial restore) restored the archive.

    @classmethod
    def read(cls, location: Location) -> "Manifest | None":
        """Return the manifest, or None if it is missing or damaged."""
        content = location.read(MANIFEST)
        if content is None:
            return None
        with suppress(ValueError, TypeError):
            manifest = cls(**json.loads(content))
            has_right_types = list(map(type, manifest)) == list(map(type, cls()))
            if manifest.cluster_id and has_right_types:
                return manifest
        return None

    @property
    def is_cut_off(self) -> bool:
        """Whether the archiver that owns the archive has reported that it cannot read the cluster's log.

        Another archiver may then take over the archive.
        """
        return self.owner.endswith(CUT_OFF_SUFFIX)

    def write(self, location: Location) -> None:
        """Replace the stored manifest. Raises the errors of `Location.write`."""
        location.write(MANIFEST, json.dumps(self._asdict()).encode())


def read_retention_s(location: Location) -> float | None:
    """Return the archive's retention, or None if `retention.json` is missing, is damaged or access is refused."""
    with suppress(ValueError, TypeError, KeyError, StorageRefused):
        keep_s = json.loads(location.read(RETENTION) or b"")["keep_s"]
        if type(keep_s) in (int, float) and keep_s >= 0:
            return float(keep_s)
    return None


def write_retention(location: Location, keep_s: float) -> None:
    """Record the archive's retention. Raises the errors of `Location.write`."""
    location.write(RETENTION, json.dumps({"keep_s": keep_s}).encode())


def describe_lost_manifest(location: Location) -> str:
    """Return the warning for an archive that has files, but no usable manifest."""
    return f"{location.describe(MANIFEST)} is missing or damaged, so a loss of the newest segments would go unnoticed"


class File(NamedTuple):
    """The parsed name of a file that holds the slots in [`first`, `end`).

    `kind` is "base", "log" for a segment, or "start". A *start file* marks where the archiver began to copy the log,
    either in a new archive or after it had missed slots. Bases and start files have `first == end`.

    `revision` is a lower bound for the store's revision once all slots below `end` are applied. `time_ms` is an upper
    bound for the timestamps in the file, measured on the cluster's clock.
    """

    first: int
    end: int
    revision: int
    time_ms: int
    kind: str

    @property
    def name(self) -> str:
        """The file's name, which sorts by slot."""
        return f"{self.first:016}-{self.end:016}-{self.revision}-{self.time_ms}.{self.kind}"

    @property
    def moment(self) -> str:
        """The revision and time that this file reaches, as text for messages."""
        return f"revision {self.revision} ({format_time(self.time_ms)})"

    def digest(self, content: bytes) -> bytes:
        """Return the checksum that is stored at the end of a segment. It covers both `self.name` and `content`."""
        checksum = hashlib.sha256(self.name.encode())
        checksum.update(content)  # concatenating the name and the content would copy several megabytes
        return checksum.digest()


def list_files(location: Location, first_slot: int = 0) -> dict[File, Version]:
    """List the archive's files that begin at `first_slot` or later, sorted by slot. Ignore unrelated files."""
    files = {}
    after = f"{first_slot:016}" if first_slot else ""
    for name, version in location.versions(after).items():
        if match := _NAME.fullmatch(name):
            file = File(int(match[1]), int(match[2]), int(match[3]), int(match[4]), match[5])
            if file.name == name:  # skips a name whose revision or time has leading zeros
                files[file] = version
    return dict(sorted(files.items()))


def read_segment(location: Location, file: File, cluster_id: int) -> LogReadResponse:
    """Read and verify a segment or a start file.

    Raises:
        UnusableBackup: If the file is missing, damaged, or not from `cluster_id`. An id of 0 accepts any cluster.
        StorageUnavailable: If the storage fails.
    """
    content = location.read(file.name) or b""
    digest = content[-_DIGEST_BYTES:]
    content = content[:-_DIGEST_BYTES]
    if file.digest(content) != digest:
        raise UnusableBackup(f"{location.describe(file.name)} is missing, truncated or altered")
    segment = LogReadResponse.FromString(content)
    if cluster_id not in (0, segment.header.cluster_id):
        raise UnusableBackup(f"{location.describe(file.name)} is from cluster {segment.header.cluster_id:x}")
    return segment


def runs_of(page: LogReadResponse) -> tuple[Run, ...]:
    """Return the timeline that a segment or a node's response holds. `kvstore.state.slots.timeline` explains runs."""
    return tuple(Run(run.first_slot, run.digest) for run in page.runs)


def check_base_name(location: Location, base: File, *, end: int, revision: int, time_ms: int) -> None:
    """Raise `UnusableBackup` unless a base's name agrees with the values that were read from its contents.

    The check is needed because a base's checksum does not cover its name.
    """
    if (base.first, base.end, base.revision) != (end, end, revision) or base.time_ms < time_ms:
        raise UnusableBackup(f"{location.describe(base.name)} holds another backup, of revision {revision}")
