"""Restores from an archive. `kvstore.admin.archive_files` defines its format, and `kvstore.admin.archiver` writes it.

A base and the unbroken chain of segments after it form a *span*, which can restore every revision from the base's to
the last segment's. `Planner` chooses the files for a restore, and `Archive` reads and replays them. In both classes,
the argument `to` is the point in the history to restore: a revision, a time, or None for the latest state.

Changes to users, roles and authentication (*auth changes*) do not raise the revision. A restore to revision 50 includes
the auth changes that were made before the write of revision 51. The replay ends at the last of them, not at that write.
It thus gives the same result for each node of a new cluster, even if an idle cluster's log is archived in between.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import pairwise, takewhile
from math import inf
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar, cast

from kvclient.model.moments import format_time
from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.log_pb2 import LogReadResponse

from kvstore.acceptor_log.errors import OutdatedData
from kvstore.acceptor_log.records import decode_value
from kvstore.admin.archive_files import (
    MANIFEST,
    RENEWAL_INTERVAL_S,
    File,
    Manifest,
    check_base_name,
    describe_lost_manifest,
    fetched_base,
    list_files,
    pause_before_second_look,
    read_segment,
    runs_of,
)
from kvstore.admin.background import map_ahead
from kvstore.admin.encryption import Identities, IdentityNeeded
from kvstore.admin.errors import AdminError, UnusableBackup
from kvstore.admin.object_store import Location, StorageRefused, Version, Warn, temporary_file
from kvstore.admin.restore import RestoreSummary, restore, verify_backup
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import Payload
from kvstore.recovery.replica import load_configurations
from kvstore.replica.requests.applier import member_set
from kvstore.state.apply import decode_batch
from kvstore.state.errors import UnknownCommand
from kvstore.state.mvcc.clock_jumps import JumpFinder
from kvstore.state.mvcc.stamps import describe_ambiguous_time
from kvstore.state.resumable import finish
from kvstore.state.slots.timeline import TimelineTail
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from kvstore.state.transactions.put_batch import split_entry

T = TypeVar("T")

# The times in file names come from the clocks of several nodes, which never agree exactly. A time is taken as a sign of
# a wrong clock only if it is off by this much or more.
CLOCK_TOLERANCE_MS: Final = 60_000
_GARBAGE_ROWS: Final = 10_000  # compacted rows to delete in one step
# A running archiver writes a segment every second. If a segment's time is further than this from the previous segment's
# time, the names do not show how the clock behaved in between.
_STEADY_STEP_MAX_MS: Final = 10_000


@dataclass(slots=True)
class Span:
    """A base (a full backup) and the log segments that continue it without a gap.

    These files can restore the store to any time from `since_ms` to `until_ms`.
    """

    files: list[File]  # the first base, followed by the segments
    missing: str = ""  # an error message if the span is cut short by a lost segment
    bases: list[File] = field(default_factory=list)  # the first base, and the later bases within the span
    since_ms: int = 0
    until_ms: int = 0

    def files_from(self, base: File) -> list[File]:
        """Return `base`, which must be in `bases`, followed by the segments after it."""
        return [base, *(file for file in self.files[1:] if file.end > base.end)]


class Planner:
    """Works out which revisions and times an archive can restore.

    It reads no segments or bases. It uses only the manifest and the parsed file names in `files`, which must be sorted.
    """

    def __init__(self, url: str, files: Sequence[File], manifest: Manifest) -> None:
        self._url = url
        self.bases = [file for file in files if file.kind == "base"]
        self.spans: list[Span] = []
        for base in self.bases:
            if not self.spans or self.spans[-1].files[-1].end < base.end:
                self.spans.append(self._follow(base, files, manifest.end))
            self.spans[-1].bases.append(base)

        for span in self.spans:
            last = span.files[-1]
            span.since_ms = min(base.time_ms for base in span.bases)
            span.until_ms = max(span.since_ms, last.time_ms)
            # An idle cluster adds no segments, but the archiver keeps advancing `manifest.time_ms`, the last time at
            # which the archive was complete. The span that contains the manifest's end can therefore restore times up
            # to `manifest.time_ms` too. Take the maximum, because the manifest may be older than the last segment.
            if span.files[0].end <= manifest.end <= last.end:
                span.until_ms = max(span.until_ms, manifest.time_ms)

    def _follow(self, base: File, files: Sequence[File], written_end: int) -> Span:
        """Return the span that begins at `base`.

        `written_end` is the first slot that the archiver has not written yet, according to the manifest. The span can
        thus report a missing segment even if no later file reveals the gap.
        """
        span = Span([base])
        end = base.end
        for file in files:
            if file.end <= end or file.kind == "base":
                continue
            if file.first > end:
                # The slots from `end` to `file.first` are not in the archive. Normally that means that a segment is
                # missing, which is reported below. But a file of kind "start" marks where the archiver resumed copying
                # after it had missed slots, so no segment was ever written for those slots. If the archiver has saved a
                # base since it resumed, such a gap ends the span without an error.
                if file.kind == "start" and file.end <= self.bases[-1].end:
                    return span
                break
            span.files.append(file)
            end = file.end
        else:
            if written_end <= end:
                return span
        suffix = ".age" if base.label else ""
        span.missing = f"{self._url}/{end:016}-*.log{suffix}, the segment with slot {end}, is missing or unusable"
        return span

    def describe(self) -> str:
        """Return a text for messages that lists the periods that the archive can restore, one for each `Span`.

        Raises:
            AdminError: If the archive can restore nothing, because it has no usable base.
        """
        if not self.spans:
            raise AdminError(
                f"{self._url} has no usable full backup (*.base file); check that it is an archive, and that "
                "`kv-admin archive` has finished its first full backup"
            )
        return "; ".join(f"from {span.files[0].moment} to {span.files[-1].moment}" for span in self.spans)

    def plan(self, to: int | datetime | None) -> list[File]:
        """Return a base and the segments to replay on it, or raise `AdminError`."""
        error = ""
        for span in reversed(self.spans):
            for base in reversed(span.bases):
                if _is_after(base, to):
                    continue
                files = span.files_from(base)
                if needed := _files_needed(files, span, to):
                    return needed
                if span.missing and not error:
                    error = f"{span.missing}; the latest point that can be restored is {files[-1].moment}"
                if to is None:
                    raise AdminError(error)  # an older span would not give the latest state
        moment = format_time(_unix_ms(to)) if isinstance(to, datetime) else f"revision {to}"
        raise AdminError(error or f"{self._url} does not cover {moment}; it can restore {self.describe()}")


def _is_after(base: File, to: int | datetime | None) -> bool:
    """Return whether `base` is newer than the revision or time `to`, and therefore cannot be used to restore it."""
    if isinstance(to, datetime):
        return base.time_ms > _unix_ms(to)
    return to is not None and base.revision > to


def _files_needed(files: list[File], span: Span, to: int | datetime | None) -> list[File]:
    """Return the files that are needed to restore the revision or time `to`, or [] if `files` do not reach it.

    `files` holds a base followed by its segments. If `to` is None, the latest state is wanted.
    """
    if to is None:
        return [] if span.missing else files
    if isinstance(to, datetime):
        return _files_up_to_time(files, span, _unix_ms(to))
    for index, file in enumerate(files):
        if file.revision > to:  # the auth changes up to the next write are needed too
            return files[: index + 1]
    return files if files[-1].revision == to else []


def _files_up_to_time(files: list[File], span: Span, time_ms: int) -> list[File]:
    # The times in the file names are shown to the user, who may pass one of them back as `time_ms`. So if `time_ms` is
    # exactly the time in a segment's name, stop after that segment. For any other time that the span covers, return all
    # files, and let the replay find out from the batches' timestamps where to stop.
    for index, file in reversed(list(enumerate(files))):
        if file.kind == "log" and file.time_ms == time_ms:
            return files[: index + 1]
    is_covered = time_ms <= max(span.until_ms, files[-1].time_ms)
    is_time_of_a_file = any(file.time_ms == time_ms for file in files)
    return files if is_covered or is_time_of_a_file else []


def _revision_before_clock_was_set_back(files: list[File], time_ms: int, *, now_ms: int) -> int | None:
    """Detect whether the time `time_ms` occurred twice, because the cluster's clock was set back.

    That is the case if a segment with a time after `time_ms` is followed by a segment with a time at or before it. A
    step back of less than `CLOCK_TOLERANCE_MS` does not count. Times after `now_ms` are ignored, because they come from
    a clock that was ahead.

    Returns:
        The revision of the last segment before the clock first passed `time_ms`, or None if the time did not occur
        twice.
    """
    segments = [file for file in files if file.kind != "base"]
    revision = None
    peak_ms = 0
    for previous, file in pairwise([*segments[:1], *segments]):
        if time_ms < file.time_ms <= now_ms:
            revision = revision or previous.revision
            peak_ms = max(peak_ms, file.time_ms)
        elif file.time_ms <= min(time_ms, peak_ms - CLOCK_TOLERANCE_MS):
            return revision
    return None


class AmbiguousTime(AdminError):
    """Because a clock was wrong, the requested time matches several revisions. `latest` is the last of them."""

    def __init__(self, earliest: int, latest: int) -> None:
        super().__init__(describe_ambiguous_time(earliest, latest))
        self.latest = latest


class UnknownAccessControl(AdminError):
    """The log between the requested revision and the next write is lost, and may have changed users or roles."""


class _UnusableFile(AdminError):
    """A restore failed because of `file`, and may succeed without that file."""

    def __init__(self, file: File, cause: Exception) -> None:
        super().__init__(str(cause))
        self.file = file


class _Place(NamedTuple):
    """The position of an entry in the log."""

    slot: int
    entry: int


_NOWHERE: Final = _Place(-1, 0)


class _PassedRevision(Exception):
    """On its way to an auth change, the replay has applied a write after the requested revision, at `place`."""

    def __init__(self, place: _Place) -> None:
        self.place = place


class _EnabledLater(Exception):
    """Authentication was disabled at the requested time, but may have been enabled while `revision` was current."""

    def __init__(self, revision: int) -> None:
        self.revision = revision


class _SetBack(NamedTuple):
    """The cluster's clock was set back to `time_ms`, after the slots below `end`.

    If the clock had been ahead, the times of the slots from `first_in_doubt` on may be too late.
    """

    end: int
    time_ms: int
    first_in_doubt: int | None


class _Locked(IdentityNeeded):
    """None of the given identities decrypts `file`."""

    def __init__(self, file: File, cause: IdentityNeeded) -> None:
        super().__init__(str(cause))
        self.file = file


class _RefusedBase(StorageRefused):
    """The storage refuses to serve a base. The restore may still succeed from an older base."""


class _Unreplayable(AdminError):
    """A segment is intact, but only another release can apply it."""


class Archive:
    """An archive to restore from. Its files are listed by the constructor. Methods raise `AdminError`.

    If the storage is unreachable, methods raise `StorageUnavailable`. An outage of the storage never causes a file to
    be treated as unusable, and neither does a single wrong answer.

    Args:
        warn: Receives a message about each file that turns out to be unusable. That file is then ignored.
        end: If given, treat the archive as if it held only the slots below `end`. One of its files must end exactly
            there.
        identities: The private keys for an encrypted archive. `restore` and `verify` raise `IdentityNeeded` if they
            need a file that none of these keys decrypts.
    """

    def __init__(
        self,
        location: Location,
        warn: Warn = lambda _text: None,
        *,
        end: int | None = None,
        identities: Identities = (),
    ) -> None:
        self._location = location
        self._warn = warn
        self._identities = identities
        self.ignored: list[File] = []
        self._suspected_bases: set[File] = set()
        manifest, self._versions = _list_archive(location)
        if self._seems_incomplete(manifest):
            pause_before_second_look(location)
            manifest, self._versions = _list_archive(location)
        self._files = [file for file in self._versions if end is None or file.end <= end]
        self._has_manifest = manifest is not None
        if manifest is None:
            if self._versions:
                warn(describe_lost_manifest(location))
            segment_ends = [file.end for file in self._files if file.kind != "base"]
            manifest = Manifest(end=max(segment_ends, default=0))
        self._manifest = manifest if end is None else manifest._replace(end=end)
        self._ignore_misleading_files(manifest)

    def _seems_incomplete(self, manifest: Manifest | None) -> bool:
        """Return whether the listing lacks a file, or shows one as empty."""
        if manifest is None:
            return bool(self._versions)
        spans = Planner(self._location.url, list(self._versions), manifest).spans
        has_empty_file = not all(version.size_bytes for version in self._versions.values())
        return has_empty_file or not spans or any(span.missing for span in spans)

    def _ignore_misleading_files(self, manifest: Manifest) -> None:
        """Ignore the files that could mislead the planner.

        These are empty files, files that the manifest lists as not being from the archived cluster's history, and
        segments that have a suspicious name and fail verification.
        """
        location = self._location
        segments = [file for file in self._files if file.kind != "base"]
        # The planner sees only file names, so a segment with a wrong name could mislead it. A segment's checksum covers
        # its name, so verify now each segment whose name is suspicious: its slots overlap those of another segment, or
        # go beyond the manifest's end.
        overlapping = set()
        for earlier, later in pairwise(segments):
            if later.first < earlier.end:
                overlapping |= {earlier, later}

        suspicious = []
        for file in self._files.copy():
            if file.name in manifest.foreign:
                self._ignore(file, f"{location.describe(file.name)} is not from the archived cluster's history")
            elif not self._versions[file].size_bytes:
                self._ignore(file, f"{location.describe(file.name)} is empty")
            elif file.kind != "base" and (file in overlapping or file.end > manifest.end):
                suspicious.append(file)
        for file, problem in zip(suspicious, self._read_ahead(self._find_problem, suspicious), strict=True):
            if problem:
                self._ignore(file, problem)

        # The manifest of an archiver that is running, or was killed, may not count the newest segments yet. If the
        # last of them is unusable, the latest state is lost all the same.
        end = max((file.end for file in self._files if file.kind != "base"), default=0)
        for file in self.ignored:
            is_recent = 0 < file.time_ms - manifest.time_ms <= 2 * RENEWAL_INTERVAL_S * 1000
            if manifest.owner and file.kind == "log" and file.first == end and is_recent:
                self._manifest = self._manifest._replace(end=max(self._manifest.end, file.end))

    def _find_problem(self, file: File) -> str:
        try:
            self._read_twice(file, None)
        except UnusableBackup as error:
            return str(error)
        return ""

    def _ignore(self, file: File, reason: str) -> None:
        self._files.remove(file)
        self.ignored.append(file)
        self._warn(f"{reason}; ignoring it")

    def _blame(self, error: _UnusableFile) -> None:
        """Ignore the file that made a restore fail, unless it is a base that should be fetched a second time."""
        file = error.file
        if file.kind == "base" and file not in self._suspected_bases:
            self._suspected_bases.add(file)
            pause_before_second_look(self._location)
        else:
            self._ignore(file, str(error))

    def planner(self) -> Planner:
        """Return the planner for the files that are not known to be unusable."""
        return Planner(self._location.url, self._files, self._manifest)

    def restore(
        self,
        to: int | datetime | None,
        data_dir: Path,
        *,
        progress: Callable[[int, int], None] = lambda _done, _total: None,
        **options: Any,
    ) -> tuple[RestoreSummary, File]:
        """Create a data directory with the state at the revision or time `to`, or the latest state if `to` is None.

        If `to` is a time, the replay stops before the first batch with a later timestamp. But if authentication was
        enabled between that time and the next write, the replay goes on as for a revision.

        If a file is unusable, the restore begins again without that file, for example from an older base. If the
        remaining files cannot reach `to`, the restore fails. It never falls back to a different revision or time. It
        also fails if `to` is a time that a wrong clock has made ambiguous.

        Args:
            progress: Called with the number of files replayed, and their total.
            options: Passed to `kvstore.admin.restore.restore`.

        Returns:
            The summary, and the last file that was planned for the restore. The replay may have stopped before that
            file.
        """
        refusal: AdminError | None = None
        next_write = None  # where the write after the revision `to` is, once an attempt has run into that write
        while True:
            try:
                files = self.planner().plan(to)
            except AdminError as error:
                # The remaining files cannot reach `to`. If an earlier attempt failed because the storage refused to
                # serve a base (for lack of permission, say), or for lack of an identity, report that. The file may be
                # intact, so the planner's error would be misleading.
                raise refusal or error from None
            if to is None and not self._has_manifest:
                raise AdminError(
                    f"cannot tell whether {self._location.url} has the latest state, because its {MANIFEST} is lost. "
                    f"Its files end at {files[-1].moment}; to accept that, restore with --to {files[-1].revision}"
                )
            try:
                return self._build(files, to, data_dir, progress, options, next_write=next_write), files[-1]
            # Only applying an entry shows whether it is a write, and a store cannot take an entry back. So begin again.
            except _PassedRevision as passed:
                next_write = passed.place
            except _EnabledLater as enabled:
                to = enabled.revision
            except _UnusableFile as error:
                self._blame(error)
            except _RefusedBase as error:
                refusal = refusal or error
                self._ignore(files[0], str(error))
            except _Locked as error:
                refusal = self._leave_out_recipients(error)
            except UnknownAccessControl as error:
                raise (refusal if isinstance(refusal, IdentityNeeded) else error) from None

    def _leave_out_recipients(self, error: _Locked) -> IdentityNeeded:
        """Plan without the files for the recipients of `error.file`. Return the error for the case that this fails.

        If the recipients were changed, the given identities may decrypt the other files.
        """
        end = max((file.end for file in self._files if file.kind != "base"), default=0)
        self._manifest = self._manifest._replace(end=max(self._manifest.end, end))  # an older state is not the latest
        self._files = [file for file in self._files if file.recipients_id != error.file.recipients_id]
        planner = self.planner()
        if not planner.spans:
            return error
        return IdentityNeeded(
            f"{error}. The recipients were changed: the files for other recipients reach {planner.describe()}, "
            "and --to takes any of those times"
        )

    def verify(self, progress: Callable[[int, int], None]) -> None:
        """Restore each base in a temporary directory and replay it up to the next base. Warn of files that fail."""
        replayed = set()
        while True:
            remaining = [plan for plan in self._plans_between_bases() if plan not in replayed]
            if not remaining:
                return
            files = remaining[0]
            replayed.add(files)
            try:
                with temporary_file() as data_dir:
                    self._build(files, None, data_dir, progress, {})
            except _UnusableFile as error:
                self._blame(error)
                replayed.remove(files)  # if no file was ignored, this plan is tried again
            except OutdatedData as error:
                base = files[0]
                if self.planner().bases == [base]:  # no other base is left to verify
                    raise
                self._ignore(base, str(error))
            except _Unreplayable as error:
                self._warn(str(error))

    def _plans_between_bases(self) -> Iterator[tuple[File, ...]]:
        """Yield one restore plan for each base: the base, followed by the segments up to the next base.

        The plan for the last base of a `Span` has all the remaining segments of that span.
        """
        for span in self.planner().spans:
            for base, later in pairwise(span.bases):
                yield tuple(file for file in span.files_from(base) if file.first <= later.end)
            yield tuple(span.files_from(span.bases[-1]))

    def _check_history(self, base: File, store: Store) -> None:
        """Raise `UnusableBackup` if `base` and the archive's segments come from different histories.

        `store` holds the state of `base`. Its timeline is compared with the timeline of the last intact segment that
        ends no later than `base`. If there is no such segment, the first intact segment that ends after `base` is used.
        """
        segments = (file for file in self._files if file.kind != "base")
        for file in sorted(segments, key=lambda file: (file.end > base.end, abs(file.end - base.end))):
            try:
                runs = runs_of(read_segment(self._location, file, self._manifest.cluster_id))
            except UnusableBackup:
                continue
            if store.timeline.find_divergence(TimelineTail(file.end, runs)) is not None:
                raise UnusableBackup(f"{self._location.describe(base.name)} is not from the archived cluster's history")
            return

    def _build(
        self,
        files: Sequence[File],
        to: int | datetime | None,
        data_dir: Path,
        progress: Callable[[int, int], None],
        options: dict[str, Any],
        *,
        next_write: _Place | None = None,
    ) -> RestoreSummary:
        """Restore the base `files[0]` and replay the other files on it. Raise `_UnusableFile` if a file is unusable."""
        base = files[0]
        location = self._location
        last_change = self._find_last_auth_change(files, to, next_write) if isinstance(to, int) else _NOWHERE
        set_backs = self._find_set_backs(_unix_ms(to), files) if isinstance(to, datetime) else []
        replay = _Replay(location, files, to, progress, last_change=last_change, set_backs=set_backs)

        def check_base_and_replay(store: Store) -> None:
            check_base_name(
                location, base, end=store.applied_end, revision=store.revision, time_ms=store.stamps.time_ms
            )
            self._check_history(base, store)
            replay.run(store, self._read_ahead(self._read, files[1:]))
            if isinstance(to, datetime):
                self._refuse_ambiguous_time(_unix_ms(to), store, replay, set_backs)
                if not store.auth.is_enabled and self._may_enable_auth_next(store):
                    raise _EnabledLater(store.revision)
            elif to == files[-1].revision:
                self._refuse_lost_auth_change(store, files[-1])

        try:
            with ExitStack() as cleanup:
                try:
                    backup = cleanup.enter_context(self._fetched(base))
                except StorageRefused as error:
                    raise _RefusedBase(str(error)) from None
                progress(0, len(files) - 1)
                return restore(backup, data_dir, replay=check_base_and_replay, **options)
        except UnusableBackup as error:
            raise _UnusableFile(replay.suspect, error) from error
        except OutdatedData:
            # Report the base's URL, instead of the path of its downloaded copy.
            raise OutdatedData(location.describe(base.name)) from None

    def _read(self, file: File) -> LogReadResponse:
        with _decrypting(file):
            return self._read_twice(file, self._identities)

    def _read_twice(self, file: File, identities: Identities | None) -> LogReadResponse:
        """Call `read_segment`, and call it again if the file seems to be unusable."""
        with suppress(UnusableBackup):
            return read_segment(self._location, file, self._manifest.cluster_id, identities)
        pause_before_second_look(self._location)
        return read_segment(self._location, file, self._manifest.cluster_id, identities)

    @contextmanager
    def _fetched(self, base: File) -> Iterator[Path]:
        if base.label and not self._identities:  # say so before the download
            raise IdentityNeeded(
                f"{self._location.url} is encrypted; give the file with its private key as --identity FILE"
            )
        with _decrypting(base), fetched_base(self._location, base, self._identities) as path:
            yield path

    def _read_if_possible(self, file: File) -> LogReadResponse:
        """Read a segment that the replay may not need. An unusable segment counts as empty."""
        with suppress(UnusableBackup, StorageRefused):
            return self._read(file)
        return LogReadResponse()

    def _read_ahead(self, read: Callable[[File], T], files: Sequence[File]) -> Iterator[T]:
        return map_ahead(read, files, lambda file: self._versions[file].size_bytes)

    # Wrong clocks

    def _find_set_backs(self, time_ms: int, planned: Sequence[File]) -> list[_SetBack]:
        """Find where the cluster's clock was set back after the log first passed the Unix time `time_ms`.

        The names of the segments show most of these places. But one segment can cover a long period, for example with
        `archive --once`. Such a segment is read, and so is the segment in which the log passes `time_ms`.
        """
        segments = [file for file in self._files if file.kind != "base"]
        passed_end = _end_by_time(planned, time_ms)
        to_read = [
            file
            for previous, file in pairwise([*segments[:1], *segments])
            if file.end > passed_end
            and (file.first <= passed_end or not 0 < file.time_ms - previous.time_ms <= _STEADY_STEP_MAX_MS)
        ]
        contents = self._read_ahead(self._read_if_possible, to_read)
        read_files = set(to_read)
        set_backs = []
        finder = JumpFinder()

        def add(slot: int, reading_ms: int, *, is_set_back: bool) -> None:
            nonlocal finder
            if is_set_back:
                set_backs.append(_SetBack(slot, reading_ms, finder.first_in_doubt(reading_ms)))
                finder = JumpFinder()
            finder.add(reading_ms, slot)

        def add_clock_reading(first: int, end: int, reading_ms: int) -> None:
            """Take a time that the clock showed after the slots in [`first`, `end`), whose own times are unknown."""
            is_set_back = reading_ms <= finder.peak_ms - CLOCK_TOLERANCE_MS
            add(end if is_set_back else first, reading_ms, is_set_back=is_set_back)

        for file in segments:
            values = next(contents).values if file in read_files else ()
            for slot, encoded in enumerate(values, file.first):
                origin = _decode_batch(encoded).origin
                add(slot, origin.time_ms, is_set_back=origin.resets_time and origin.time_ms < finder.peak_ms)
            add_clock_reading(file.first + len(values), file.end, file.time_ms)
        # The log records a correction only with its next batch. Until then, only this machine's clock shows it.
        now_ms = _unix_ms(datetime.now(UTC))
        if segments and time_ms < now_ms:
            add_clock_reading(segments[-1].end, segments[-1].end, now_ms)
        return set_backs

    def _refuse_ambiguous_time(self, time_ms: int, store: Store, replay: "_Replay", set_backs: list[_SetBack]) -> None:
        """Raise `AmbiguousTime` if `store` may hold writes made after `time_ms`, or may lack writes made before it.

        `replay` has just restored `store` to the Unix time `time_ms`. If a clock was set back, that time can match
        several revisions.
        """
        now_ms = max(_unix_ms(datetime.now(UTC)), self._manifest.time_ms)
        earliest = finish(store.earliest_revision_in_steps(time_ms, now_ms=max(now_ms, store.stamps.time_ms)))
        # If the clock was set back, several revisions may have been current at `time_ms`, and `earliest` is the first
        # of them. The store finds it exactly from the times of its changes, but a compaction may have discarded those
        # times. In that case, fall back on the times that the replay has seen, or on the archive's file names.
        if earliest is None or earliest < store.compacted_revision:
            passed = next((revision for revision, batch_ms in replay.later_batches if batch_ms <= now_ms), None)
            earliest = passed or _revision_before_clock_was_set_back(self._files, time_ms, now_ms=now_ms) or earliest

        latest = store.revision
        for end, corrected_ms, first_in_doubt in set_backs:
            is_in_doubt = corrected_ms <= time_ms or (
                first_in_doubt is not None and first_in_doubt <= store.applied_end
            )
            if end > store.applied_end and is_in_doubt:
                latest = max(latest, self._revision_after(end))
        if (earliest or store.revision) < latest:
            raise AmbiguousTime(earliest or store.revision, latest)

    def _revision_after(self, end: int) -> int:
        """Return an upper bound for the revision that the slots below `end` lead to, if the file names give one."""
        segments = [file for file in self._files if file.kind != "base"]
        # A segment that did not reach the end of the log repeats the previous segment's revision in its name.
        for previous, file in pairwise(segments):
            if file.end >= end and file.revision > previous.revision:
                return file.revision
        return segments[-1].revision

    # Auth changes

    def _find_last_auth_change(self, files: Sequence[File], revision: int, next_write: _Place | None) -> _Place:
        """Return the last auth change in `files` that may lie between the write of `revision` and the next write."""
        # The revision in a name is only a lower bound, so the write may be in a file with an earlier revision.
        earlier = max((file.revision for file in files if file.revision < revision), default=0)
        segments = [file for file in files[1:] if file.revision >= earlier]
        contents = self._read_ahead(self._read, segments)
        last = _NOWHERE
        for file in segments:
            try:
                changes = _find_auth_changes(file, next(contents))
            except UnusableBackup as error:
                raise _UnusableFile(file, error) from error
            last = max([last, *(place for place in changes if next_write is None or place < next_write)])
        return last

    def _may_enable_auth_next(self, store: Store) -> bool:
        """Return whether the segments between the slots of `store` and its next write may enable authentication."""
        segments: list[File] = []
        end = store.applied_end
        for file in self._files:
            if file.kind == "log" and file.first <= end < file.end:
                segments.append(file)
                end = file.end
                if file.revision > store.revision:
                    break
        for file, segment in zip(segments, self._read_ahead(self._read_if_possible, segments), strict=True):
            if not segment.values:
                break
            changes = _find_auth_changes(file, segment)
            if any(change == "enable" and place.slot >= store.applied_end for place, change in changes.items()):
                return True
        return False

    def _refuse_lost_auth_change(self, store: Store, last: File) -> None:
        """Raise `UnknownAccessControl` if the slots after `last` are lost, and an auth change may be among them.

        `store` holds the revision that `last` ends with. If a later base has the same users and roles, nothing changed.
        """
        if max(self._manifest.end, *(file.end for file in self._files if file.kind != "base"), 0) <= last.end:
            return
        for base in self.planner().bases:
            if base.end > last.end:
                with suppress(UnusableBackup, StorageRefused), self._fetched(base) as path:
                    if verify_backup(path, only_identity=True).auth_version == (
                        store.auth.is_enabled,
                        store.auth.revision,
                    ):
                        return
                    break
        raise UnknownAccessControl(
            f"{self._location.url} lacks the log after {last.moment}, so it cannot tell whether users, roles or "
            f"authentication changed before the next write. To accept the state at that time, restore with "
            f"--to {format_time(last.time_ms)}, and check the access control before clients can reach the new cluster"
        )


@contextmanager
def _decrypting(file: File) -> Iterator[None]:
    """Add `file` to an `IdentityNeeded` that names no file yet."""
    try:
        yield
    except _Locked:
        raise
    except IdentityNeeded as error:
        raise _Locked(file, error) from None


def _list_archive(location: Location) -> tuple[Manifest | None, dict[File, Version]]:
    # Read the manifest before listing the files. Otherwise the manifest could count a segment that was written after
    # the listing, and that segment would seem to be lost.
    return Manifest.read(location), list_files(location)


class _Replay:
    """Applies the segments `files[1:]` to the state of the base `files[0]`, up to the revision or time `to`.

    Attributes:
        suspect: The file to blame if the restore raises `UnusableBackup` now.
        later_batches: For batches that were applied although their time is after `to`: the revision before the batch,
            and the batch's time. A batch is listed only if its time is earlier than all times that are listed already.
    """

    def __init__(
        self,
        location: Location,
        files: Sequence[File],
        to: int | datetime | None,
        progress: Callable[[int, int], None],
        *,
        last_change: _Place,
        set_backs: Sequence[_SetBack],
    ) -> None:
        self._last_change = last_change
        self.later_batches: list[tuple[int, int]] = []
        self._location = location
        self._base, *self._segment_files = files
        self._progress = progress
        self._revision = None if isinstance(to, datetime) else to
        self._time_ms = _unix_ms(to) if isinstance(to, datetime) else inf
        # The slots below `_earlier_end` had been decided by the target time, as a file's name or a correction of the
        # clock shows. They are always replayed, even if a wrong clock gave their batches later timestamps.
        corrections = (set_back.end for set_back in set_backs if set_back.time_ms <= self._time_ms)
        self._earlier_end = max([_end_by_time(files, self._time_ms), *corrections])
        self.suspect = self._base

    def run(self, store: Store, segments: Iterator[LogReadResponse]) -> None:
        """Apply the segments to `store`, which holds the base. `segments` yields their contents, in order."""
        epoch = max((entry.configuration.epoch for entry in load_configurations(store)), default=0)
        is_base_confirmed = False
        for done, file in enumerate(self._segment_files, 1):
            self.suspect = file
            segment = next(segments)
            # If the state hash turns out to be wrong, either the base or a segment may be the cause. Blame the base,
            # unless an earlier segment's state hash has matched, which shows that the base is right.
            if not is_base_confirmed:
                self.suspect = self._base
            epoch = self._apply_segment(store, file, segment, epoch)
            store.commit_to_sqlite(NOTHING_UNLOGGED)

            if store.applied_end == segment.applied_end and not self._has_reached(store):
                self._check_state_hash(store, file, segment)
                is_base_confirmed = True
            self._progress(done, len(self._segment_files))
            if store.applied_end < file.end:
                break

        if self._revision not in (None, store.revision):
            raise AdminError(
                f"revision {self._revision} is inside an indivisible command; use revision {store.revision}"
            )
        store.checkpoint()

    def _has_reached(self, store: Store) -> bool:
        return self._revision is not None and store.revision >= self._revision

    def _apply_segment(self, store: Store, file: File, segment: LogReadResponse, epoch: int) -> int:
        """Apply a segment's slots up to the target revision or time. Return the epoch of the newest configuration."""
        for encoded in segment.values[store.applied_end - file.first :]:
            time_ms = batch_time_ms(encoded) if self._time_ms < inf else 0
            if time_ms > self._time_ms:
                if store.applied_end >= self._earlier_end:
                    break
                if not self.later_batches or time_ms < self.later_batches[-1][1]:
                    self.later_batches.append((store.revision, time_ms))
            if self._has_reached(store) and store.applied_end > self._last_change.slot:
                break
            try:
                epoch = _apply(store, encoded, epoch, self._revision, self._last_change)
            except UnknownCommand as error:
                raise _Unreplayable(
                    f"{self._location.describe(file.name)} is intact, but {error.problem}; restore with "
                    f"--to {store.revision}, from a later base, or with the release that wrote it"
                ) from error
            _collect_garbage(store)
        return epoch

    def _check_state_hash(self, store: Store, file: File, segment: LogReadResponse) -> None:
        if store.state_hash != segment.state_hash:
            names = f"{file.name} on {self._location.describe(self._base.name)}"
            raise UnusableBackup(f"replaying up to {names} does not give the cluster's state hash")


def _collect_garbage(store: Store) -> None:
    """Delete compacted rows as a node does, so that a restore needs no more disk space than a node."""
    while store.collect_garbage(rows_max=_GARBAGE_ROWS):
        pass


def _unix_ms(time: datetime) -> int:
    return round(time.timestamp() * 1_000_000) // 1000


def _end_by_time(files: Sequence[File], time_ms: float) -> int:
    """Return a slot below which all slots had been decided at `time_ms`, according to the names of `files`."""
    return max((file.end for file in files if file.time_ms <= time_ms), default=0)


def _decode_batch(encoded: bytes) -> CommandBatch:
    """Return the batch in an encoded slot value, or an empty batch if the value is not a batch."""
    value = decode_value(encoded)
    return decode_batch(value.data) if isinstance(value, Payload) else CommandBatch()


def batch_time_ms(encoded: bytes) -> int:
    """Return the timestamp of the batch in an encoded slot value, or 0 if the value is not a batch."""
    return _decode_batch(encoded).origin.time_ms


def _find_auth_changes(file: File, segment: LogReadResponse) -> dict[_Place, str]:
    """Return the place and the kind, such as "user_delete", of each auth change in a segment."""
    changes = {}
    for slot, encoded in enumerate(segment.values, file.first):
        for index, entry in enumerate(_decode_batch(encoded).entries):
            change = entry.auth.WhichOneof("change")
            if change not in (None, "store_token"):  # a login changes no permission
                changes[_Place(slot, index)] = str(change)
    return changes


def _apply(store: Store, encoded: bytes, epoch: int, revision: int | None, last_change: _Place) -> int:
    """Apply the next slot, and return the epoch of the newest configuration.

    If the store reaches `revision` in the middle of the slot, `_entries_up_to` decides where the slot is cut.
    """
    value = decode_value(encoded)
    batch = None
    # A configuration takes effect only if its epoch is higher than the current epoch. Otherwise it is applied as a
    # no-op.
    if isinstance(value, ClusterConfiguration) and value.epoch > epoch:
        store.apply(store.applied_end, None, configuration=encoded, members=member_set(value))
        return value.epoch
    if isinstance(value, Payload):
        batch = decode_batch(value.data)
        if revision is not None:
            batch = cast("CommandBatch", _StandIn(batch, entries=_entries_up_to(batch, store, revision, last_change)))
    store.apply(store.applied_end, batch)
    return epoch


def _entries_up_to(batch: CommandBatch, store: Store, revision: int, last_change: _Place = _NOWHERE) -> Iterator[Entry]:
    """Yield the entries of `batch` while the caller applies them, and stop as soon as `store` reaches `revision`.

    The batch cannot be cut in advance, because only applying an entry reveals whether it creates a revision.

    The entries up to the auth change at `last_change` are yielded in any case. If one of them takes the store past
    `revision`, that auth change is too late to be included, and `_PassedRevision` is raised.
    """

    def is_early(_part: object) -> bool:
        return store.revision < revision

    for index, entry in enumerate(batch.entries):
        place = _Place(store.applied_end, index)
        if place <= last_change:
            yield entry
            if store.revision > revision:
                raise _PassedRevision(place)
        elif not is_early(entry):
            return
        elif len(entry.put_batch.keys) > revision - store.revision:
            yield from takewhile(is_early, split_entry(entry))
        elif entry.update_leases.expire:
            # An entry that expires several leases can create several revisions, and the replay may have to stop at one
            # of them. So replace the entry's list of leases by an iterator that stops once the store reaches
            # `revision`.
            #
            # Splitting the entry into one entry per lease would change the state hash, because the store records the
            # author of each entry that it applies.
            command = _StandIn(entry.update_leases, expire=takewhile(is_early, entry.update_leases.expire))
            yield cast("Entry", _StandIn(entry, update_leases=command))
        else:
            yield entry


class _StandIn:
    """A proxy that reads like the protobuf `message`, except for the given `fields`, which it overrides.

    A repeated field may be overridden by an iterator.
    """

    def __init__(self, message: object, **fields: object) -> None:
        self._message = message
        vars(self).update(fields)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._message, name)
