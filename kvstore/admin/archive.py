"""The format of an archive, and restoring from one. `kvstore.admin.archiver` writes it.

An archive has *bases*, which are ordinary backups, and *segments*, which hold the decided values of consecutive slots.
Applying is deterministic, so replaying segments on a base rebuilds the whole state. These files never change, and their
names are the only index. `archive.json` names the cluster and the current archiver, and says how far that has come.
"""

import hashlib
import json
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from math import inf
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from kvclient.history import format_time
from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.log_pb2 import LogReadResponse

from kvstore.admin.errors import AdminError, UnusableBackup
from kvstore.admin.restore import RestoreSummary, restore
from kvstore.admin.urls import Location, StorageUnavailable, fetched, temporary_file
from kvstore.paxos.types import Configuration, Payload
from kvstore.recovery.replica import load_configurations
from kvstore.replica.applier import member_set
from kvstore.state import Store
from kvstore.state.apply import decode_batch
from kvstore.state.counters import cut_increment
from kvstore.state.put_batch import split_entry
from kvstore.storage.records import decode_value

MANIFEST: Final = "archive.json"
_NAME: Final = re.compile(r"(\d{16})-(\d{16})-(\d+)-(\d+)\.(base|log|start)")
_DIGEST_BYTES: Final = 32


class Manifest(NamedTuple):
    """The contents of `archive.json`, which the archiver rewrites every few seconds."""

    cluster_id: int
    owner: str  # the archiver; empty after a clean exit
    renewals: int
    end: int  # all slots below this were written, which reveals the loss of the newest segments
    time_ms: int  # when the cluster was last seen to have no later slot

    @classmethod
    def read(cls, location: Location) -> "Manifest | None":
        """Return the manifest, or None if there is none."""
        content = location.read(MANIFEST)
        try:
            return None if content is None else cls(**json.loads(content))
        except (ValueError, TypeError) as error:
            raise AdminError(f"{location.url}/{MANIFEST} is damaged; delete it, the archive stays usable") from error


class File(NamedTuple):
    """A file with the slots in [`first`, `end`), after which the store had at least `revision`.

    A base has `first == end`. So has a *start*, an empty file that marks where the archiver began to follow the log,
    at first or after a gap. `time_ms` is on the cluster's clock, and no stamp in the file is later.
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
        """The file's end, in words."""
        return f"revision {self.revision} ({format_time(self.time_ms)})"

    def digest(self, content: bytes) -> bytes:
        """Return the checksum that ends a segment. It covers the name too."""
        return hashlib.sha256(self.name.encode() + content).digest()


def list_files(location: Location) -> list[File]:
    """List the bases, segments and starts by slot. Other files are ignored."""
    matches = filter(None, map(_NAME.fullmatch, location.names()))
    return [File(int(m[1]), int(m[2]), int(m[3]), int(m[4]), m[5]) for m in matches]


@dataclass(slots=True)
class Span:
    """A base and the files that continue it without a hole. `missing` names lost files that should follow them."""

    files: list[File]
    missing: str = ""


class Archive:
    """A view of an archive, as of the construction. Methods raise `AdminError`."""

    def __init__(self, location: Location) -> None:
        self._location = location
        manifest = Manifest.read(location)  # before the listing, so that it promises no file that the listing lacks
        files = list_files(location)
        self.spans: list[Span] = []
        for base in (file for file in files if file.kind == "base"):
            if not self.spans or self.spans[-1].files[-1].end < base.end:
                self.spans.append(self._follow(base, files, manifest))
        if not self.spans:
            raise AdminError(f"{location.url} has no *.base file; is it an archive, and has the archiver saved one?")
        self.bases = [file for file in files if file.kind == "base"]
        last = self.spans[-1]
        is_current = manifest is not None and manifest.end == last.files[-1].end
        self._latest_ms = max(last.files[-1].time_ms, manifest.time_ms if manifest and is_current else 0)

    def _follow(self, base: File, files: list[File], manifest: Manifest | None) -> Span:
        span, end = Span([base]), base.end
        for file in files:
            if file.end <= end or (file.kind == "base" and file.first > end):
                continue
            if file.first > end:
                if file.kind == "start":
                    return span
                break
            span.files.append(file)
            end = file.end
        else:
            if manifest is None or manifest.end <= end:
                return span
        span.missing = f"{self._location.url}/{end:016}-*.log, the segment with slot {end}, is missing"
        return span

    def describe(self) -> str:
        """Return the spans in words."""
        return "; ".join(f"from {span.files[0].moment} to {span.files[-1].moment}" for span in self.spans)

    def restore(
        self,
        to: int | datetime | None,
        data_dir: Path,
        *,
        progress: Callable[[int, int], None] = lambda _done, _total: None,
        **options: Any,
    ) -> tuple[RestoreSummary, File]:
        """Create a data directory with the state at a revision, at a time, or else the latest.

        For a time, that is the state before the first batch with a later stamp.

        Args:
            progress: Called with the number of files replayed, and their total.
            options: Passed to `kvstore.admin.restore.restore`.

        Returns:
            The summary, and the last file that could be needed.
        """
        files = self._plan(to)
        return self._build(files, to, data_dir, progress, options), files[-1]

    def verify(self, progress: Callable[[int, int], None]) -> list[str]:
        """Restore each base and replay it up to the next, in a temporary directory. Return the problems."""
        problems = [f"{span.missing}; restore up to {span.files[-1].moment}" for span in self.spans if span.missing]
        for base, next_base in zip(self.bases, [*self.bases[1:], None], strict=True):
            files = [file for file in self._files_from(base) if next_base is None or file.first <= next_base.end]
            try:
                with temporary_file() as data_dir:
                    self._build(files, None, data_dir, progress, {})
            except AdminError as error:
                problems.append(str(error))
        return problems

    def _span_of(self, base: File) -> Span:
        return next(span for span in self.spans if base.end <= span.files[-1].end)

    def _files_from(self, base: File) -> list[File]:
        return [base, *(file for file in self._span_of(base).files[1:] if file.end > base.end)]

    def _plan(self, to: int | datetime | None) -> list[File]:
        """Return a base and the segments to replay on it."""
        limit = _unix_ms(to) if isinstance(to, datetime) else to

        def position(file: File) -> int:
            return file.time_ms if isinstance(to, datetime) else file.revision

        bases = [base for base in self.bases if limit is None or position(base) <= limit]
        if bases:
            span, files = self._span_of(bases[-1]), self._files_from(bases[-1])
            is_open = isinstance(to, datetime) and span is self.spans[-1]
            if limit is not None and limit <= max(self._latest_ms if is_open else 0, *map(position, files)):
                if isinstance(to, datetime):
                    # Only replaying finds the end, unless the time is one that `spans` or an error has named.
                    named = [i for i, file in enumerate(files) if file.kind == "log" and file.time_ms == limit]
                    return files[: named[-1] + 1] if named else files
                return files[: 1 + next(i for i, file in enumerate(files) if file.revision >= limit)]
            if span.missing:
                raise AdminError(f"{span.missing}; the last moment that can be restored is {files[-1].moment}")
            if limit is None:
                return files
        moment = format_time(limit or 0) if isinstance(to, datetime) else f"revision {to}"
        raise AdminError(f"{self._location.url} does not cover {moment}; it can restore {self.describe()}")

    def _build(
        self,
        files: list[File],
        to: int | datetime | None,
        data_dir: Path,
        progress: Callable[[int, int], None],
        options: dict[str, Any],
    ) -> RestoreSummary:
        base, url = files[0], self._location.url
        revision, time_ms = (None, _unix_ms(to)) if isinstance(to, datetime) else (to, inf)
        # These slots were decided by that time, even if wrong clocks, which have since been corrected, stamped them.
        earlier_end = max((file.end for file in files if file.time_ms <= time_ms), default=0)
        earlier = [f for span in self.spans for f in span.files if f.end <= base.end and f.time_ms < base.time_ms]
        intact = earlier[-1] if earlier and base != self.bases[0] else None

        def replay(store: Store) -> None:
            nonlocal intact
            if (store.applied_end, store.revision) != (base.end, base.revision):
                raise UnusableBackup(f"{url}/{base.name} holds another backup, of revision {store.revision}")
            epoch = max((entry.configuration.epoch for entry in load_configurations(store)), default=0)
            for done, file in enumerate(files[1:], 1):
                intact = files[done - 1]
                segment = self._read_segment(file)
                store.begin_applying()
                for encoded in segment.values[store.applied_end - file.first :]:
                    is_later = store.applied_end >= earlier_end and batch_time_ms(encoded) > time_ms
                    if is_later or store.revision == revision:
                        break
                    epoch = _apply(store, encoded, epoch, revision)
                store.commit_to_sqlite()
                is_comparable = store.applied_end == segment.applied_end and store.revision != revision
                if is_comparable and store.state_hash != segment.state_hash:
                    raise UnusableBackup(f"replaying {url}/{file.name} does not give the cluster's state hash")
                progress(done, len(files) - 1)
                if store.applied_end < file.end:
                    break
            if revision not in (None, store.revision):
                raise AdminError(f"revision {revision} is inside an indivisible command; use revision {store.revision}")
            store.checkpoint()

        try:
            with fetched(f"{url}/{base.name}") as backup:
                return restore(backup, data_dir, replay=replay, **options)
        except (UnusableBackup, StorageUnavailable) as error:
            if intact is None:
                raise
            raise AdminError(f"{error}; the last moment that can be restored is {intact.moment}") from error

    def _read_segment(self, file: File) -> LogReadResponse:
        content = self._location.read(file.name)
        if content is None or file.digest(content[:-_DIGEST_BYTES]) != content[-_DIGEST_BYTES:]:
            raise UnusableBackup(f"{self._location.url}/{file.name} is missing, truncated or altered")
        return LogReadResponse.FromString(content[:-_DIGEST_BYTES])


def _unix_ms(time: datetime) -> int:
    return round(time.timestamp() * 1_000_000) // 1000


def batch_time_ms(encoded: bytes) -> int:
    """Return the time in a slot's batch, or 0 if it has no batch."""
    value = decode_value(encoded)
    return decode_batch(value.data).origin.time_ms if isinstance(value, Payload) else 0


def _apply(store: Store, encoded: bytes, epoch: int, revision: int | None) -> int:
    """Apply the next slot, but nothing after `revision`. Return the epoch of the newest configuration."""
    value, batch = decode_value(encoded), None
    if isinstance(value, Configuration) and value.epoch > epoch:  # an older one is a no-op
        store.apply(store.applied_end, None, configuration=encoded, members=member_set(value))
        return value.epoch
    if isinstance(value, Payload):
        batch = decode_batch(value.data)
        if revision is not None:
            batch = cast("CommandBatch", _BatchUpTo(batch, store, revision))
    store.apply(store.applied_end, batch)
    return epoch


class _BatchUpTo:
    """A batch that ends once `store` reaches `revision`. Only applying reveals which entries make a revision."""

    def __init__(self, batch: CommandBatch, store: Store, revision: int) -> None:
        self._batch, self._store, self._revision = batch, store, revision

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batch, name)

    @property
    def entries(self) -> Iterator[Entry]:
        for entry in self._batch.entries:
            for part in self._parts(entry, self._revision - self._store.revision):
                if self._store.revision >= self._revision:
                    return
                yield part

    def _parts(self, entry: Entry, revisions: int) -> Iterator[Entry]:
        """Yield `entry` in parts such that one ends after that many revisions."""
        if len(entry.put_batch.keys) > revisions:
            yield from split_entry(entry)
        elif len(entry.update_leases.expire) > revisions:  # it has no session, so the parts are not taken for retries
            yield Entry(credential=entry.credential, update_leases={"renew": entry.update_leases.renew})
            for lease_id in entry.update_leases.expire:
                yield Entry(credential=entry.credential, update_leases={"expire": [lease_id]})
        else:
            if len(entry.increment.deltas) > revisions and entry.increment.key:
                cut_increment(entry.increment, self._store.get(entry.increment.key)[0], revisions)
            yield entry
