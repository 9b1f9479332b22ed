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

In an *encrypted* archive, each of these files is an ordinary age file, named FIRST-END-REVISION-TIME-LABEL.KIND.age.
The archiver cannot decrypt the files, so the `Label` tells it what it needs to verify them and to continue the archive.
"""

import hashlib
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import BufferedIOBase, BytesIO
from pathlib import Path
from time import sleep
from typing import Final, NamedTuple

from kvclient.model.moments import format_time
from kvproto.log_pb2 import LogReadResponse

from kvstore.admin.encryption import Identities, Recipients, decrypt_bytes, decrypted, encrypt_bytes
from kvstore.admin.errors import UnusableBackup
from kvstore.admin.object_store import Location, StorageRefused, Version
from kvstore.state.slots.timeline import Run

MANIFEST: Final = "archive.json"
RETENTION: Final = "retention.json"
# An archiver that cannot read the cluster's log appends this to its id in the manifest's `owner` field.
CUT_OFF_SUFFIX: Final = "/cut-off"
TAKEOVER_REQUEST: Final = "kv-archive-takeover"  # see `kvstore.admin.archiver.ownership`
MEMBERS: Final = "kv-archive-members"  # the addresses of the archived cluster; see `Addresses`
# The longest time between two writes of the manifest by a running archiver. See `Claim.renew`.
RENEWAL_INTERVAL_S: Final = 60.0
SECOND_LOOK_AFTER_S = 5.0
_NUMBERS: Final = r"(\d{16})-(\d{16})-(\d+)-(\d{1,14})"
_LABEL: Final = r"[0-9a-f]{1,16}-\d{1,19}-\d{1,19}-(?:[0-9a-f]{16})?-[0-9a-f]{8}-[0-9a-f]{32}"
_NAME: Final = re.compile(rf"{_NUMBERS}(?:-({_LABEL}))?\.(base|log|start)(?:\.age)?")
_DIGEST_BYTES: Final = 32  # the SHA-256 at the end of a plain segment


class Manifest(NamedTuple):
    """The contents of `archive.json`, which the archiver rewrites as it goes, and when it stops."""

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
    # Stored as a negative `cluster_id`. An archiver of a release without encryption then refuses the archive as another
    # cluster's. With a new field, it would take the manifest for damaged, replace it, and go on in plain text.
    is_encrypted: bool = False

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
                return manifest._replace(cluster_id=abs(manifest.cluster_id), is_encrypted=manifest.cluster_id < 0)
        return None

    @property
    def is_cut_off(self) -> bool:
        """Whether the archiver that owns the archive has reported that it cannot read the cluster's log.

        Another archiver may then take over the archive.
        """
        return self.owner.endswith(CUT_OFF_SUFFIX)

    def write(self, location: Location) -> None:
        """Replace the stored manifest. Raises the errors of `Location.write`."""
        fields = self._asdict()
        if fields.pop("is_encrypted"):
            fields["cluster_id"] = -self.cluster_id
        location.write(MANIFEST, json.dumps(fields).encode())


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


def pause_before_second_look(location: Location) -> None:
    """Wait before asking again about a file that seems to be missing or damaged.

    No file is blamed for one answer, because remote storage, or a gateway in front of it, can briefly answer wrongly.
    """
    if location.local_path is None:
        sleep(SECOND_LOOK_AFTER_S)


def describe_lost_manifest(location: Location) -> str:
    """Return the warning for an archive that has files, but no usable manifest."""
    return f"{location.describe(MANIFEST)} is missing or damaged, so a loss of the newest segments would go unnoticed"


class Label(NamedTuple):
    """The facts that the name of an encrypted file shows to everyone.

    The state hash is not among them, because it would let a reader of the storage confirm a guess of a key or value.
    """

    cluster_id: int
    term: int  # the leadership term in which the file was written
    run: Run | None  # the run of the cluster's timeline that contains the file's last slot
    recipients_id: str  # see `identify_recipients`
    checksum: str = ""  # see `_checksum`

    def __str__(self) -> str:
        slot, digest = self.run or (0, b"")
        return f"{self.cluster_id:x}-{self.term}-{slot}-{digest.hex()}-{self.recipients_id}-{self.checksum}"

    @classmethod
    def parse(cls, text: str) -> "Label":
        """Return the label whose text is `text`."""
        cluster_id, term, slot, digest, recipients_id, checksum = text.split("-")
        run = Run(int(slot), bytes.fromhex(digest)) if digest else None
        return cls(int(cluster_id, 16), int(term), run, recipients_id, checksum)


def identify_recipients(recipients: Recipients) -> str:
    """Return a short hash that tells one set of recipients from another, or "" if there are none."""
    keys = set()
    for recipient in recipients:
        # pyrage cannot print an SSH key, but the header of an age file has a hash of the key.
        ssh_key = re.search(rb"\n-> ssh-\S+ \S+", encrypt_bytes(b"", [recipient]))
        keys.add(ssh_key[0] if ssh_key else str(recipient).encode())
    return hashlib.sha256(b" ".join(sorted(keys))).hexdigest()[:8] if keys else ""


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
    label: str = ""  # the text of a `Label`, if the file is encrypted

    @property
    def name(self) -> str:
        """The file's name, which sorts by slot."""
        numbers = f"{self.first:016}-{self.end:016}-{self.revision}-{self.time_ms}"
        return f"{numbers}-{self.label}.{self.kind}.age" if self.label else f"{numbers}.{self.kind}"

    @property
    def recipients_id(self) -> str:
        """Identifies the recipients to which the file is encrypted. It is empty for a plain file."""
        return Label.parse(self.label).recipients_id if self.label else ""

    @property
    def moment(self) -> str:
        """The revision and time that this file reaches, as text for messages."""
        return f"revision {self.revision} ({format_time(self.time_ms)})"

    def digest(self, content: bytes) -> bytes:
        """Return the checksum that is stored at the end of a plain segment. It covers `self.name` and `content`."""
        checksum = hashlib.sha256(self.name.encode())
        checksum.update(content)  # concatenating the name and the content would copy several megabytes
        return checksum.digest()


# A plain start file of no cluster, which every encrypted archive has. If the manifest is lost, this file still makes an
# archiver of a release without encryption refuse the archive as another cluster's.
_GUARD: Final = File(0, 0, 0, 0, "start")
_GUARD_CLUSTER_ID: Final = 0xA6E


def write_guard(location: Location) -> None:
    """Protect an encrypted archive from releases without encryption. Raises the errors of `Location.write`."""
    content = LogReadResponse(header={"cluster_id": _GUARD_CLUSTER_ID}).SerializeToString()
    location.write(_GUARD.name, content + _GUARD.digest(content))


def list_files(location: Location, first_slot: int = 0) -> dict[File, Version]:
    """List the archive's files that begin at `first_slot` or later, sorted by slot. Ignore unrelated files."""
    files = {}
    after = f"{first_slot:016}" if first_slot else ""
    for name, version in location.versions(after).items():
        if match := _NAME.fullmatch(name):
            file = File(int(match[1]), int(match[2]), int(match[3]), int(match[4]), match[6], match[5] or "")
            if file.name == name and file != _GUARD:  # skips a name whose revision or time has leading zeros
                files[file] = version
    return dict(sorted(files.items()))


def add_label(file: File, label: Label, encrypted: BufferedIOBase) -> File:
    """Return `file` with the name under which to store the age file `encrypted`. This adds the checksum to `label`."""
    return file._replace(label=str(label._replace(checksum=_checksum(file, label, encrypted))))


def _checksum(file: File, label: Label, encrypted: BufferedIOBase) -> str:
    """Return a hash of an encrypted file's contents, and of all parts of its name but the checksum."""
    name = file._replace(label=str(label._replace(checksum=""))).name
    return hashlib.file_digest(encrypted, lambda: hashlib.sha256(name.encode())).hexdigest()[:32]


def verify_encrypted(location: Location, file: File, encrypted: BufferedIOBase, cluster_id: int) -> LogReadResponse:
    """Verify the contents of an encrypted file without decrypting them. Return the label's facts, as a page of the log.

    Raises:
        UnusableBackup: If the file is damaged, or not from `cluster_id`. An id of 0 accepts any cluster.
    """
    label = Label.parse(file.label)
    if _checksum(file, label, encrypted) != label.checksum:
        raise _damaged(location, file)
    page = LogReadResponse(header={"cluster_id": label.cluster_id, "raft_term": label.term})
    if label.run is not None:
        page.runs.add(first_slot=label.run.first_slot, digest=label.run.digest)
    _check_cluster(location, file, page, cluster_id)
    return page


def read_segment(
    location: Location, file: File, cluster_id: int, identities: Identities | None = None
) -> LogReadResponse:
    """Read and verify a segment or a start file.

    If the file is encrypted and `identities` is None, the result has only the facts of the file's `Label`.

    Raises:
        UnusableBackup: If the file is missing, damaged, or not from `cluster_id`. An id of 0 accepts any cluster.
        IdentityNeeded: If the file is intact, but none of `identities` decrypts it.
        StorageUnavailable: If the storage fails.
    """
    content = location.read(file.name) or b""
    if file.label:
        page = verify_encrypted(location, file, BytesIO(content), cluster_id)
        if identities is None:
            return page
        return LogReadResponse.FromString(decrypt_bytes(content, identities, name=location.describe(file.name)))
    digest = content[-_DIGEST_BYTES:]
    content = content[:-_DIGEST_BYTES]
    if file.digest(content) != digest:
        raise _damaged(location, file)
    segment = LogReadResponse.FromString(content)
    _check_cluster(location, file, segment, cluster_id)
    return segment


def _damaged(location: Location, file: File) -> UnusableBackup:
    return UnusableBackup(f"{location.describe(file.name)} is missing, truncated or altered")


def _check_cluster(location: Location, file: File, page: LogReadResponse, cluster_id: int) -> None:
    if cluster_id not in (0, page.header.cluster_id):
        raise UnusableBackup(f"{location.describe(file.name)} is from cluster {page.header.cluster_id:x}")


@contextmanager
def fetched_base(location: Location, base: File, identities: Identities) -> Iterator[Path]:
    """Yield the path of a local, unencrypted copy of `base`. The errors are those of `read_segment`."""
    with location.fetched(base.name) as path:
        if not base.label:
            yield path
            return
        # Without this check, a damaged header would look like a wrong identity.
        with path.open("rb") as encrypted:
            verify_encrypted(location, base, encrypted, 0)
        with decrypted(path, identities, name=location.describe(base.name)) as plain:
            yield plain


def runs_of(page: LogReadResponse) -> tuple[Run, ...]:
    """Return the timeline that a segment or a node's response holds. `kvstore.state.slots.timeline` explains runs."""
    return tuple(Run(run.first_slot, run.digest) for run in page.runs)


def check_base_name(location: Location, base: File, *, end: int, revision: int, time_ms: int) -> None:
    """Raise `UnusableBackup` unless a base's name agrees with the values that were read from its contents.

    The check is needed because a base's checksum does not cover its name.
    """
    if (base.first, base.end, base.revision) != (end, end, revision) or base.time_ms < time_ms:
        raise UnusableBackup(f"{location.describe(base.name)} holds another backup, of revision {revision}")
