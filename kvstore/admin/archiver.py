"""The archiver: copies a cluster's log and periodic backups into an archive (see `kvstore.admin.archive`).

An archive holds *bases* (backups), *segments* (pieces of the log) and a *manifest* (its owner and progress). A *page*
is one response to a read of the cluster's log. Besides slots, a page has the node's current position in the log, its
time and its timeline. The variable name `present` is used for a page that is read only to get these three values. The
*tip* is the end of the archived log (see `_Tip`).

The archiver has three steps, which run in separate threads so that a slow step does not hold up the others:

- `follow` copies new slots into segments. It polls the log like any client, so the cluster retains no slots for the
  archiver. If every node has truncated the next slot to copy, the archive has a *gap*, and copying resumes at the
  current end of the log.
- `reconcile` lists the archive, reads back the files that are new or changed, compares them with the cluster's history,
  and asks `Planner` what they can restore. The metrics and all decisions come from the resulting `Report`. A file thus
  counts as archived only once it has been read back, even if this archiver wrote it.
- `maintain` runs the jobs that the report lists as due: a new base, pruning, or a *drill*, which is a trial restore.

An archiver must *claim* an archive before it writes to it, by recording itself as the owner in the manifest. It then
keeps rewriting the manifest to show that it is alive, and exits if it finds another owner there. Another archiver can
take over in two cases:

- The manifest has stopped changing. While the new archiver waits to be sure of that, it copies the log into a temporary
  directory, so that it misses no slots that the cluster truncates meanwhile.
- The owner has recorded in the manifest that it is *cut off*, which means that it cannot read the log. An archiver that
  can read the log then takes over at once, unless it may be reading from a clone of the node (see `_may_replace`).
"""

import json
import logging
import secrets
import socket
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from itertools import pairwise
from math import inf
from pathlib import Path
from threading import Event, Lock
from typing import Any, Final, NamedTuple

from kvclient import Client, KvError, PermissionDenied
from kvclient.errors import Unauthenticated
from kvclient.shared.outage import Outage
from kvproto.log_pb2 import LogReadResponse
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from kvstore.admin.archive import (
    CLOCK_TOLERANCE_MS,
    CUT_OFF_SUFFIX,
    MANIFEST,
    RETENTION,
    Archive,
    File,
    Manifest,
    Planner,
    Span,
    batch_time_ms,
    check_base_name,
    describe_lost_manifest,
    list_files,
    read_retention_s,
    read_segment,
    runs_of,
    write_retention,
)
from kvstore.admin.background import map_ahead
from kvstore.admin.errors import AdminError, UnusableBackup
from kvstore.admin.object_store import Location, StorageRefused, StorageUnavailable, Version, temporary_file
from kvstore.admin.restore import verify_backup
from kvstore.state.slots.timeline import Run, last_run_below
from kvstore.system.threads import start_in_own_thread

logger = logging.getLogger(__name__)

_SEGMENT_BYTES: Final = 8 << 20  # pages are added to a segment until it has at least this size
# A slot number beyond the end of any log. A read from this slot returns no slots. It returns only the node's current
# position in the log, its time and its timeline.
_PRESENT: Final = 2**63
_NEW_ARCHIVE_KEEP_S: Final = 48 * 3600.0
_DENIALS: Final = (Unauthenticated, PermissionDenied)  # the errors that are not retried, because retrying cannot help

# The shortest and longest pause between two runs of `reconcile`, which checks the archive's files.
_RECONCILE_MIN_S = 5.0
_RECONCILE_MAX_S = 60.0
# If a job (taking a base, pruning or a trial restore) is still due after an attempt, it is repeated with exponential
# backoff. These are the shortest and longest pause.
_RETRY_MIN_S = 5.0
_RETRY_MAX_S = 900.0

_RELEASE_WAIT_S: Final = 2.0  # After an error, how long the archiver tries to give up its claim before it exits anyway.
# `_find_tip` lists the files of the last 1,000 slots, then of the last 30,000 slots, and only then all files.
_RECENT_SLOTS: Final = (1_000, 30_000)


class _NoClaim(AdminError):
    """This archiver is no longer the archive's owner. No other archiver owns it either, so a new claim may succeed."""

    def __init__(self, location: Location) -> None:
        super().__init__(f"this archiver no longer has the claim on {location.url}")


class ArchiveFlawed(AdminError):
    """A single run has archived the latest state, but has found a problem that the operator must see."""


class Report(NamedTuple):
    """The result of `Archiver.reconcile`: what the archive can restore, and which jobs are due.

    If `reconcile` fails, it stores a `Report()` with the default values, which says that nothing can be restored.
    """

    span: Span | None = None  # the newest unbroken chain of files that have been read back
    is_whole: bool = False  # whether `span` reaches the last slot that was copied
    gap_count: int = 0
    problems: tuple[str, ...] = ()
    due: frozenset[str] = frozenset()  # the jobs to run: any of "base", "prune" and "drill"
    oldest_kept: File | None = None  # the oldest base to keep; the `expired` files precede it
    expired: tuple[File, ...] = ()


class _Verdict(NamedTuple):
    """The result of verifying one `version` (size and tag) of a file.

    `version` is None if the file could not be read, so that the next reconciliation tries again.
    """

    version: Version | None
    problem: str = ""
    is_foreign: bool = False  # whether the file is intact, but from another history


class _Tip(NamedTuple):
    """The end of the archived log.

    Attributes:
        file: The newest segment. If no slot has been copied since the archiver began or resumed copying, this is the
            *start file* that marks that point (see `File`).
        page: The latest response from which the log was copied. It has the cluster's position and timeline at that
            time.
    """

    file: File
    page: LogReadResponse

    def contradicts(self, present: LogReadResponse) -> bool:
        """Return whether the cluster's history, as the page `present` reports it, differs from the archived log."""
        if not _is_in_history(self.file.end, runs_of(self.page), present):
            return True
        return self.page.applied_end == present.applied_end and self.page.state_hash != present.state_hash


class Archiver(Collector):
    """Keeps an archive up to date, and provides its metrics.

    Args:
        interval_s: Time between two segments (files with new slots of the log).
        base_interval_s: Time between two bases (full backups).
        keep_s: The retention: how far back the archive must be able to restore. It is recorded in the archive. If None,
            a new archive gets 48 hours, and an existing archive keeps its recorded retention. Nothing is deleted from
            an archive whose retention is neither given nor recorded.
        drill_interval_s: Time between two drills (trial restores). 0 disables drills.
        takeover_s: If another archiver owns the archive, how long the manifest must stay unchanged before that archiver
            counts as dead.
        clock: Returns monotonic seconds, for waits and retries. Bases, pruning and drills are scheduled by the
            cluster's clock instead.
    """

    def __init__(
        self,
        client: Client,
        location: Location,
        *,
        interval_s: float = 1.0,
        base_interval_s: float = 6 * 3600,
        keep_s: float | None = None,
        drill_interval_s: float = 0.0,
        takeover_s: float = 15.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._client = client
        self._location = location
        self._clock = clock
        self._interval_s = interval_s
        self._takeover_s = takeover_s
        self._base_interval_ms = base_interval_s * 1000
        self._requested_keep_s = keep_s
        self._keep_s = keep_s  # None while the retention is unknown
        self._drill_interval_ms = drill_interval_s * 1000
        self._jobs = {"base": self._take_base, "prune": self._prune, "drill": self._drill}

        # Ownership of the archive.
        self._id = f"{socket.gethostname()}/{secrets.token_hex(4)}"
        self._has_claim = False
        self._manifest = Manifest()  # the manifest that this archiver last read, wrote or tried to write
        self._claimed_at_renewal = 0  # the manifest's `renewals` when this archiver became the owner
        self._manifest_lock = Lock()
        self._is_stopping = False

        # The state of the three steps.
        self._tip: _Tip | None = None  # where the archived log ends, or None if no intact file shows that
        self._last_gap = ""  # describes the last gap that this archiver has left in the archive
        self._verdicts: dict[File, _Verdict] = {}
        self._reconcile_at = -inf  # When the next reconciliation is due, measured by `clock`. -inf means immediately.
        self._reconcile_lock = Lock()
        # For each job, the earliest time of its next attempt, and how long to wait after that attempt.
        self._retries: dict[str, tuple[float, float]] = {}
        self.report = Report()

    def run(self, stop: Event, *, once: bool = False) -> None:
        """Archive until `stop` is set. With `once`, return as soon as the archive is up to date and no job is due.

        Raises:
            AdminError: If the archive belongs to another cluster, history or archiver. With `once`, also if a job other
                than pruning fails.
            ArchiveFlawed: With `once`, if pruning fails, a gap arises, or a file is found to be missing or damaged.
            KvError: If the cluster denies access. Any other failure of the cluster is raised only at the start or with
                `once`, and is otherwise retried.
            StorageUnavailable: If the archive's storage fails at the start, or at any time with `once`.
        """
        try:
            self.claim(stop)
            if once:
                self._run_once()
            else:
                self._run_until(stop)
        except BaseException:
            wait([start_in_own_thread(self._release)], _RELEASE_WAIT_S)
            raise
        self._release()

    def _release(self) -> None:
        """Give up the claim permanently. The background steps stop when they next call `_check_running`."""
        self._is_stopping = True
        self._give_up_claim()

    def _run_once(self) -> None:
        # A new base may be ahead of the copied log. So if the first round takes a base, a second round copies the log
        # up to that base.
        flaws = []
        for _ in range(2):
            while not self.follow():
                pass
            was_due = self.reconcile().due
            failed = self.maintain()
            if "prune" in failed:
                flaws = [f"pruning failed: {failed.pop('prune')}"]
            if failed:
                raise AdminError(f"the {min(failed)} failed: {failed[min(failed)]}")
            if "base" not in was_due:
                break
        if not self.report.is_whole:
            raise AdminError(f"{self._location.url} cannot restore the latest state")
        if flaws := [*flaws, *filter(None, [self._last_gap]), *self.report.problems]:
            raise ArchiveFlawed("\n".join([f"{self._location.url} has the latest state, but:", *flaws]))

    def _run_until(self, stop: Event) -> None:
        def attempt(step: Callable[[], object]) -> object:
            """Run `step` and return its result, or return True after a temporary failure.

            The loop below waits before its next iteration if the result for `claim_and_follow` is true.
            """
            try:
                result = step()
            except _DENIALS:
                raise
            except (KvError, StorageUnavailable, OSError, _NoClaim) as error:
                outages[step].on_failure(error)
                return True
            outages[step].on_success()
            return result

        def claim_and_follow() -> bool:
            if not self._has_claim:
                # Read from the cluster before calling `claim`. If the cluster is unreachable, the read raises, which
                # saves a useless access to the storage at every retry.
                self._read_log(_PRESENT)
                self.claim(stop)
            return self.follow()

        actions: dict[object, str] = {
            claim_and_follow: "archive the log",
            self.reconcile: "check the archive",
            self.maintain: "maintain the archive",
        }
        outages = {step: Outage(action, quiet_s=0, report=logger.warning) for step, action in actions.items()}
        running: dict[object, Future[object]] = {}

        def run_in_background(step: Callable[[], object], *, is_due: bool) -> None:
            """Start `step` in a thread if it is due, unless it is still running."""
            if step in running and running[step].done():
                running.pop(step).result()  # re-raises any error that `attempt` did not catch
            if is_due and step not in running:
                running[step] = start_in_own_thread(attempt, step)

        while not stop.is_set():
            began = self._clock()
            should_wait = attempt(claim_and_follow)
            has_due_jobs = bool(self.report.due)
            run_in_background(self.reconcile, is_due=began >= self._reconcile_at)
            run_in_background(self.maintain, is_due=has_due_jobs)
            if should_wait:
                stop.wait(began + self._interval_s - self._clock())

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the metrics."""
        report = self.report
        span = self.report.span or Span([])
        keep_s = inf if self._keep_s is None else self._keep_s
        for name, description, value in (
            ("restorable_timestamp_seconds", "The latest time that can be restored.", span.until_ms / 1000),
            ("oldest_timestamp_seconds", "Every time since this one can be restored.", span.since_ms / 1000),
            ("keep_seconds", "How far back a restore should be possible.", keep_s),
            ("gaps", "Periods that cannot be restored.", report.gap_count),
            ("problems", "Files that are missing, damaged or foreign.", len(report.problems)),
            ("drill_timestamp_seconds", "The time of the last successful drill.", self._manifest.drill_ms / 1000),
        ):
            yield GaugeMetricFamily(f"kvstore_archive_{name}", description, value)
        due = GaugeMetricFamily("kvstore_archive_due", "1 while this task is due and not done.", labels=["task"])
        for job in self._jobs:
            due.add_metric([job], job in report.due)
        yield due

    # Owning the archive

    def claim(self, stop: Event) -> None:
        """Become the archive's owner, and find where the archived log ends. Call this before any other step."""
        stored = Manifest.read(self._location)
        renewals = self._manifest.renewals
        self._manifest = stored or Manifest(cluster_id=self._manifest.cluster_id)
        self._tip = self._find_tip(self._manifest)
        if self._tip is not None:
            if stored is None:
                logger.warning("%s", describe_lost_manifest(self._location))
            self._manifest = self._manifest._replace(cluster_id=self._tip.page.header.cluster_id)
        elif stored is None:
            self._refuse_unrelated_files()

        header = self._read_log(_PRESENT).header
        is_first_claim = not self._claimed_at_renewal
        with temporary_file() as directory:
            pending = Location(str(directory))
            if stored is not None and not self._may_replace(stored, term=header.raft_term):
                self._wait_for_takeover(stored, stop, pending)
            self._adopt_retention()
            self._write_claim(stored, cluster_id=header.cluster_id, renewals=renewals)
            try:
                self._record_retention()
                self._upload(pending)
            except Exception:
                # While it waited to take over, this archiver advanced `_tip` through the files in `pending`, and some
                # of them may not have been uploaded. Give up the claim, so that the next `claim` finds out again where
                # the archive really ends.
                self._give_up_claim()
                raise
        # Delete partly written files only the first time that this process claims the archive. At a later claim, such a
        # file may be a base that another thread of this process is still writing.
        if is_first_claim:
            self._delete_unfinished_files()

    def _refuse_unrelated_files(self) -> None:
        """Raise `AdminError` if a new archive would overwrite another program's files."""
        names = [MANIFEST, RETENTION] if read_retention_s(self._location) is None else [MANIFEST]
        for name in names:
            with suppress(ValueError, StorageRefused):  # a file of an archive may be missing or truncated
                json.loads(self._location.read(name) or b"")
                # Read the manifest again, since another archiver may have just begun an archive here.
                if not list_files(self._location) and Manifest.read(self._location) is None:
                    raise AdminError(
                        f"{self._location.describe(name)} is not from an archiver, which would overwrite it; "
                        "give the archive a directory of its own"
                    )

    def _may_replace(self, stored: Manifest, *, term: int) -> bool:
        """Return whether this archiver may claim the archive without waiting.

        It may do so in two cases:

        - No other archiver owns the archive.
        - The owner has reported that it is *cut off*, which means that it cannot read the cluster's log. If the cluster
          has one node, its current leadership term, `term`, must also equal the last term that the archive records.
        """
        if not stored.owner or self._is_owner(stored):
            return True
        if not stored.is_cut_off:
            return False
        # If the cluster has one node, this archiver may be reading from a clone of that node. It must then not take
        # over from the original node's archiver, which was cut off when the operator stopped the node to clone it. A
        # clone looks exactly like the original node after a restart. So with one node, take over only if the node has
        # not restarted, that is, if its term still equals the term that is recorded in the archive.
        has_same_leader = self._tip is not None and self._tip.page.header.raft_term == term
        return has_same_leader or len(self._client.members()) > 1

    def _is_owner(self, stored: Manifest) -> bool:
        return stored.owner.removesuffix(CUT_OFF_SUFFIX) == self._id

    def _write_claim(self, stored: Manifest | None, *, cluster_id: int, renewals: int) -> None:
        """Record this archiver as the owner. Raise `AdminError` if another archiver wrote since `stored` was read."""
        with self._manifest_lock:
            # The archiver that is being replaced may still be running, and have only lost access to the cluster's log
            # (`is_cut_off`). It keeps rewriting the manifest until it sees this archiver's claim, and so may overwrite
            # the claim. When replacing such an archiver, advance the manifest's counter `renewals` by 1000. Any
            # manifest that the old archiver still writes then has a lower count, which tells `_check_claim` to ignore
            # it.
            may_renew = stored is not None and stored.is_cut_off
            current = self._read_unchanged_manifest(stored, may_renew=may_renew)
            self._claimed_at_renewal = max(renewals, current.renewals if current else 0) + (1000 if may_renew else 1)
            self._manifest = self._manifest._replace(
                cluster_id=cluster_id, owner=self._id, renewals=self._claimed_at_renewal
            )
            self._manifest.write(self._location)
            self._has_claim = True

    def _give_up_claim(self) -> None:
        """Clear the manifest's owner, so that the next archiver need not wait to take over."""
        with suppress(AdminError):
            self._renew(owner="")
        self._has_claim = False

    def _adopt_retention(self) -> None:
        """Use the retention that is recorded in the archive, unless this archiver was given `keep_s`."""
        if self._requested_keep_s is not None:
            return
        keep_s = read_retention_s(self._location)
        if keep_s is None and self._keep_s is None and self._tip is None and not list_files(self._location):
            keep_s = _NEW_ARCHIVE_KEEP_S
        if keep_s not in (None, self._keep_s):
            with self._reconcile_lock:
                self._keep_s = keep_s
                # Discard the report, because its list of expired files is based on the previous retention.
                self.report = Report()

    def _record_retention(self) -> None:
        if self._keep_s is not None and read_retention_s(self._location) != self._keep_s:
            self._check_claim()
            write_retention(self._location, self._keep_s)
            logger.info("the retention of %s is now %g hours", self._location.url, self._keep_s / 3600)

    def _upload(self, pending: Location) -> None:
        """Upload the files in `pending` to the archive, in order.

        `pending` is a temporary directory, into which this archiver copied the log while it waited to take over the
        archive from another archiver.
        """
        for file in list_files(pending):
            self._renew()
            self._location.write(file.name, pending.read(file.name) or b"")

    def _delete_unfinished_files(self) -> None:
        with suppress(StorageUnavailable):
            for name in self._location.unfinished_files():
                is_archive_file = name.startswith((MANIFEST, RETENTION)) or name[:16].isdigit()
                if is_archive_file:
                    self._location.delete(name)

    def _find_tip(self, manifest: Manifest) -> _Tip | None:
        """Return where the archived log ends, or None if no intact file shows that. Bases are not considered.

        Listing a large archive is slow, and meanwhile the cluster could truncate the slots that must be copied next. So
        this method first lists only the recent files, and lists the whole archive only if they give no answer.
        """
        recent_slots = {max(manifest.end - count, 0) for count in _RECENT_SLOTS}
        for first_slot in sorted(recent_slots | {0}, reverse=True):
            files = list_files(self._location, first_slot)
            for file in sorted(files, key=lambda file: -file.end):
                if first_slot and file.end < manifest.end:
                    break
                if file.kind != "base" and file.name not in manifest.foreign:
                    with suppress(UnusableBackup):
                        return _Tip(file, read_segment(self._location, file, manifest.cluster_id))
        return None

    def _wait_for_takeover(self, stored: Manifest, stop: Event, pending: Location) -> None:
        """Wait until the archive's owner gives up its claim, or has not written the manifest for `takeover_s`.

        Meanwhile, copy the log to `pending`.

        Raises:
            AdminError: If the owner is still writing the manifest, or `stop` is set.
        """
        logger.info("taking over in %g s, unless %s still runs", self._takeover_s, stored.owner)
        deadline = self._clock() + self._takeover_s
        while self._clock() < deadline:
            is_behind = False
            if self._tip is not None:
                try:
                    self._tip = self._copy_log(pending.write)
                    is_behind = self._tip.file.end < self._tip.page.applied_end
                except _DENIALS:
                    raise
                except (KvError, StorageUnavailable) as error:
                    logger.warning("will retry: %s", error)
            if stop.wait(0 if is_behind else self._interval_s):
                raise self._in_use(stored)
            if self._read_unchanged_manifest(stored) != stored:
                return

    def _read_unchanged_manifest(self, stored: Manifest | None, *, may_renew: bool = False) -> Manifest | None:
        """Read the manifest again and return it.

        Raises:
            AdminError: If the manifest differs from `stored`, the copy that was read earlier. It is not an error if the
                owner has only given up its claim. With `may_renew`, it is also not an error if only the `renewals`
                counter has changed.
        """
        current = Manifest.read(self._location)
        if current == stored:
            return current
        if stored is not None and current is not None:
            renewed = stored._replace(renewals=current.renewals)
            if current == renewed._replace(owner="") or (may_renew and current == renewed):
                return current
        raise self._in_use(current or stored or Manifest())

    def _renew(self, **changes: Any) -> None:
        """Write the manifest with `changes`.

        If the stored manifest is not the one that this archiver last wrote, the storage may have lost a write, and may
        have lost other files too. In that case, schedule an immediate check of the archive (`reconcile`).

        Raises:
            AdminError: If another archiver has claimed the archive, or the archive belongs to another cluster.
        """
        with self._manifest_lock:
            if not self._has_claim:
                raise _NoClaim(self._location)
            last = self._manifest
            self._manifest = last._replace(renewals=last.renewals + 1, **changes)
            if self._check_claim() != last:
                self._reconcile_at = -inf
            self._manifest.write(self._location)

    def _check_claim(self) -> Manifest | None:
        """Return the stored manifest, or raise `AdminError` unless this archiver may write to the archive."""
        stored = Manifest.read(self._location)
        if not self._has_claim:
            raise _NoClaim(self._location)
        if stored is not None:
            self._check_cluster(stored.cluster_id, self._manifest.cluster_id)
            # A previous archiver's write of the manifest can time out and still take effect later, after this
            # archiver's claim. Such a late write does not mean that the claim is lost. It is recognized by `renewals`,
            # the manifest's count of rewrites, which is lower than the count at the time of the claim.
            is_late_write = stored.renewals < self._claimed_at_renewal
            if not self._is_owner(stored) and not is_late_write:
                self._has_claim = False
                raise self._in_use(stored) if stored.owner else _NoClaim(self._location)
        return stored

    def _write_as_owner(self, name: str, content: bytes | Path) -> None:
        self._check_claim()  # another archiver may have taken over while this process was paused
        self._location.write(name, content)

    def _in_use(self, manifest: Manifest) -> AdminError:
        archiver = f"the archiver {manifest.owner}" if manifest.owner else "another archiver"
        return AdminError(f"{archiver} writes to {self._location.url}; stop it or use another URL")

    def _check_cluster(self, archived: int, actual: int) -> None:
        if archived not in (0, actual):
            raise AdminError(f"{self._location.url} archives cluster {archived:x}, not {actual:x}; use another URL")

    def _check_running(self, *_progress: int) -> None:
        """Raise `AdminError` if the archiver is stopping. This also serves as a progress callback."""
        if self._is_stopping:
            raise AdminError("the archiver is stopping")

    def _read_log(self, first_slot: int) -> LogReadResponse:
        """Read a page of the cluster's log. Raise `AdminError` if the archive has slots that the cluster has lost."""
        # The checks below compare the cluster's response with `_tip` and `_manifest`, which say how far the log has
        # been archived. Read both fields before calling the cluster. The call is linearizable, so the response is at
        # least as new as everything that was archived before the call. If the fields were read afterwards, another
        # thread could have archived more meanwhile, and the archive would wrongly seem to be ahead of the cluster.
        tip = self._tip
        manifest = self._manifest
        page = self._client.maintenance.read_log(first_slot)
        self._check_cluster(manifest.cluster_id, page.header.cluster_id)
        has_diverged = tip is not None and tip.contradicts(page)
        if has_diverged or manifest.end > page.applied_end:
            extent = f" up to {tip.file.moment}" if tip else ""
            raise AdminError(
                f"{self._location.url} has writes{extent} that the cluster, now at "
                f"revision {page.header.revision}, has lost: was its disk reverted to a copy? Restore the archive to "
                "get them back, or use another URL to archive the cluster as it is"
            )
        return page

    # Following the log

    def follow(self) -> bool:
        """Write the next segment, if there are new slots. Return whether the archive has caught up with the log."""
        try:
            tip = self._tip = self._copy_log(self._write_as_owner)
        except KvError:
            # The cluster's log cannot be read. Record that in the manifest, so that another archiver may take over. If
            # another archiver has already taken over, `_renew` raises, but this archiver need not exit. The other
            # archiver may be gone by the time that the cluster answers again, and this one can then resume.
            with suppress(AdminError):
                self._renew(owner=self._id + CUT_OFF_SUFFIX)
            raise
        except StorageUnavailable:
            self._renew()  # keep the manifest changing, so that no other archiver takes over
            raise
        is_current = tip.file.end >= tip.page.applied_end
        changes = {"time_ms": tip.page.time_ms} if is_current else {}
        self._renew(owner=self._id, end=max(tip.file.end, self._manifest.end), **changes)
        return is_current

    def _copy_log(self, write: Callable[[str, bytes], None]) -> _Tip:
        """Copy the next slots of the cluster's log into one new segment, and return the new end of the archived log.

        Write nothing if there are no new slots. If copying has not begun yet, or the next slots have been truncated on
        all nodes, write a start file instead. It records that copying begins at the log's current end.
        """
        if self._tip is None:
            return _write_start(self._read_log(_PRESENT), write)

        last = self._tip.file
        first = last.end
        segment = LogReadResponse()
        size_bytes = 0
        while True:
            page = self._read_log(first + len(segment.values))
            if page.is_truncated and not segment.values:
                logger.error("gap after %s: all nodes have truncated their logs; taking a new base", last.moment)
                self._last_gap = (
                    f"the nodes had already deleted the log after {last.moment}, so the archive has a gap; archive "
                    "more often, or raise the nodes' --log-retention-slots and --log-retention-mib"
                )
                self._reconcile_at = -inf
                return _write_start(page, write)
            segment.ClearField("runs")
            segment.MergeFrom(page)
            size_bytes += page.ByteSize()
            end = first + len(segment.values)
            if end >= page.applied_end or size_bytes >= _SEGMENT_BYTES or not page.values:
                break

        if not segment.values:
            return _Tip(last, page)
        if end >= page.applied_end:
            file = File(first, end, page.header.revision, page.time_ms, "log")
        else:
            # This segment stops short of the end of the cluster's log. The revision and time in `page` describe that
            # end, so they cannot go into the segment's name. Instead, use the previous file's revision, as a lower
            # bound, and the newest timestamp that has been copied.
            time_ms = max(last.time_ms, *map(batch_time_ms, segment.values))
            file = File(first, end, last.revision, time_ms, "log")
        write(file.name, _encode(file, segment))
        # Keep only the last page in the tip. Keeping `segment` would hold it in memory while the next segment is built.
        return _Tip(file, page)

    # Reconciling

    def reconcile(self) -> Report:
        """Find out what the archive can restore and which jobs are due, and log new problems.

        The result is returned, and also stored in `report`.
        """
        with self._reconcile_lock:
            began = self._clock()
            self._reconcile_at = inf  # `follow` may lower this meanwhile, to ask for another reconciliation
            report = Report()  # this empty report is used if `_survey` raises
            wait_s = _RECONCILE_MIN_S
            try:
                report = self._survey()
                took_s = self._clock() - began
                # Listing a large archive is costly, so wait longer after a slow survey.
                wait_s = min(max(10 * took_s, _RECONCILE_MIN_S), _RECONCILE_MAX_S)
            finally:
                previous = self.report
                self.report = report
                self._reconcile_at = min(self._reconcile_at, self._clock() + wait_s)

            new_problems = set(report.problems) - set(previous.problems)
            for problem in sorted(new_problems):
                logger.warning("%s", problem)
            if previous.is_whole and not report.is_whole:
                logger.error("%s can no longer restore the latest state, and needs a new base", self._location.url)
            if report.is_whole:
                for job in self._jobs.keys() - report.due:
                    self._retries.pop(job, None)
            return report

    def _survey(self) -> Report:
        """List and verify the archive's files, and build a report from them."""
        # The order of these three reads matters. The files are listed after the manifest is read, so that the listing
        # includes every segment that the manifest counts. The cluster's position (`present`) is read after the listing,
        # so that no listed file can be ahead of that position.
        written_end = self._manifest.end
        manifest = Manifest.read(self._location)
        versions = list_files(self._location)
        present = self._read_log(_PRESENT)
        if manifest is None or manifest.cluster_id != present.header.cluster_id:
            return Report(problems=(f"{self._location.url} has lost its {MANIFEST}; was it emptied or unmounted?",))
        if manifest.end < written_end:
            # The stored manifest is out of date: either a write of it failed, or a delayed write put an older version
            # back. The files beyond its end are still usable, so use the end that this archiver has reached. Clear the
            # time, so that the report relies only on the times in the file names, as a restore would have to.
            manifest = manifest._replace(end=written_end, time_ms=0)

        verdicts = self._read_back(versions, present, manifest)
        foreign = " ".join(file.name for file in versions if file in verdicts and verdicts[file].is_foreign)
        if foreign != manifest.foreign:
            self._renew(foreign=foreign)
        # Record the retention (how far back the archive must be able to restore). A failure is harmless: an archiver
        # that is given no retention, and finds none recorded, deletes no old files.
        with suppress(StorageRefused, _NoClaim):
            self._record_retention()  # records it again if someone has emptied the archive

        report = self._report_coverage(list(versions), verdicts, manifest, now_ms=present.time_ms)
        if report.oldest_kept is not None:
            expired = [file for file in _files_before(report.oldest_kept, versions) if file.name not in foreign]
            report = report._replace(expired=tuple(expired))
        # A base that was just taken can be ahead of the copied log, and `report` leaves out such bases. Count them
        # anyway when deciding whether another base is due, because the next segment will catch up with them.
        new_bases = [file for file in _intact_bases(verdicts) if file.end > manifest.end]
        return report._replace(due=self._find_due_jobs(report, new_bases, now_ms=present.time_ms))

    def _report_coverage(
        self, listed: list[File], verdicts: dict[File, _Verdict], manifest: Manifest, *, now_ms: int
    ) -> Report:
        """Report which period the listed files can restore, and which files are damaged or missing."""
        problems = {file: f"{verdict.problem}; ignoring it" for file, verdict in verdicts.items() if verdict.problem}
        # Leave out the files beyond `manifest.end`. They are segments that were written during the listing, or bases
        # that the copied log has not reached yet.
        usable = [file for file in listed if file not in problems and file.end <= manifest.end]
        planner = Planner(self._location.url, usable, manifest)
        verified = Planner(self._location.url, [file for file in usable if file in verdicts], manifest)
        span = verified.spans[-1] if verified.spans else None
        is_whole = span is not None and not span.missing
        missing_segments = [span.missing for span in planner.spans if span.missing]
        return Report(
            span=span,
            is_whole=is_whole,
            gap_count=max(len(planner.spans) - 1, 0),
            problems=(*problems.values(), *missing_segments),
            oldest_kept=self._choose_oldest_kept(planner.bases, now_ms) if is_whole else None,
        )

    def _find_due_jobs(self, report: Report, new_bases: list[File], *, now_ms: int) -> frozenset[str]:
        bases = list(new_bases)
        if report.span and report.is_whole:
            bases += report.span.bases
        # A base whose time is ahead of the cluster's clock by `CLOCK_TOLERANCE_MS` or more does not count as recent.
        has_recent_base = any(-CLOCK_TOLERANCE_MS < now_ms - base.time_ms < self._base_interval_ms for base in bases)
        since_drill_ms = abs(now_ms - self._manifest.drill_ms)
        due = {
            "base": not has_recent_base,
            # If the retention is unknown, report pruning as due although nothing can be pruned. `_prune` then fails
            # with an error that asks the operator for --keep-hours.
            "prune": bool(report.expired) or self._keep_s is None,
            "drill": report.is_whole and 0 < self._drill_interval_ms <= since_drill_ms,
        }
        return frozenset(job for job, is_due in due.items() if is_due)

    def _read_back(
        self, versions: dict[File, Version], present: LogReadResponse, manifest: Manifest
    ) -> dict[File, _Verdict]:
        """Verify the files that are new or changed, newest first. Return the verdicts on all files read so far.

        One call reads only a part of the archive, so that an archiver that has just started can report soon. The first
        call verifies the newest intact base and the segments after it. Each later call also verifies the next older
        intact base and its segments, until the whole archive is covered.
        """
        verdicts = {
            file: verdict
            for file, verdict in self._verdicts.items()
            if file in versions and verdict.version == versions[file]
        }
        # Store the dictionary now, so that the verdicts are kept even if the storage fails halfway through.
        self._verdicts = verdicts
        oldest_read_end = min((base.end for base in _intact_bases(verdicts)), default=inf)

        def judge(file: File) -> _Verdict:
            return self._judge(present, file, versions[file])

        def read(files: Iterable[File]) -> None:
            unread = [file for file in files if file not in verdicts]
            results = map_ahead(judge, unread, size_bytes=lambda file: versions[file].size_bytes)
            verdicts.update(zip(unread, results, strict=True))

        read(file for file, version in versions.items() if not version.size_bytes or file.name in manifest.foreign)
        for base in reversed(versions):
            if base.kind != "base":
                continue
            read(_base_and_later_segments(base, versions))
            is_usable = not verdicts[base].problem and base.end <= manifest.end
            if is_usable and base.end < oldest_read_end:
                break
        else:
            read(versions)
        return verdicts

    def _judge(self, present: LogReadResponse, file: File, version: Version | None) -> _Verdict:
        """Read a file back, and check that it is intact and belongs to the cluster's history."""
        self._check_running()
        try:
            if file.kind == "base":
                with self._location.fetched(file.name) as path:
                    state, runs, *_ = verify_backup(path)
                check_base_name(
                    self._location, file, end=state.applied_end, revision=state.revision, time_ms=state.time_ms
                )
            else:
                segment = read_segment(self._location, file, present.header.cluster_id)
                runs = runs_of(segment)
        except UnusableBackup as error:
            return _Verdict(version, str(error))
        except (StorageRefused, OSError) as error:  # any other `StorageUnavailable` fails the whole reconciliation
            return _Verdict(None, str(error), is_foreign=file.name in self._manifest.foreign)
        if _is_in_history(file.end, runs, present):
            return _Verdict(version)
        problem = f"{self._location.describe(file.name)} is not from this cluster's history"
        return _Verdict(version, problem, is_foreign=True)

    def _choose_oldest_kept(self, bases: Sequence[File], now_ms: int) -> File | None:
        """Return the newest base that is at least `keep_s` old, or None if there is none.

        A base's age is `now_ms` minus the base's time. But a forward jump of the cluster's clock would inflate that
        age, and make bases expire early.

        So the base must also be old enough by a second, cautious estimate, which adds up the intervals between
        consecutive bases, from this base to the newest. A clock jump inflates only one of those intervals. To cancel
        the jump's effect, the estimate caps each interval at `base_interval_s`, and leaves out the longest interval.
        """
        if self._keep_s is None:
            return None
        keep_ms = self._keep_s * 1000
        limit_ms = self._base_interval_ms
        age_ms = 0.0
        longest_ms = 0.0
        for later, base in pairwise([*bases[-1:], *reversed(bases)]):
            interval_ms = min(max(later.time_ms - base.time_ms, -limit_ms), limit_ms)
            age_ms += interval_ms
            longest_ms = max(longest_ms, interval_ms)
            if min(age_ms - longest_ms, now_ms - base.time_ms) >= keep_ms:
                return base
        return None

    # Running the jobs

    def maintain(self) -> dict[str, str]:
        """Run the jobs that are due, and return the name and the error of each job that failed.

        After each job, `reconcile` checks the archive again to find out which jobs are still due. A job that stays due
        is repeated in later calls, with exponential backoff, even if it seemed to succeed.
        """
        failed = {}
        for name, job in self._jobs.items():
            ready_at, wait_s = self._retries.get(name, (-inf, _RETRY_MIN_S))
            if name in self.report.due and self._clock() >= ready_at:
                try:
                    job()
                except (KvError, AdminError, OSError) as error:
                    logger.warning("the %s failed: %s", name, error)
                    failed[name] = str(error)
                self._retries[name] = (self._clock() + wait_s, min(2 * wait_s, _RETRY_MAX_S))
                self.reconcile()
        return failed

    def _take_base(self) -> None:
        with temporary_file() as path:
            self._client.maintenance.snapshot(path)
            # This call also checks that the endpoints still lead to the archived cluster.
            present = self._read_log(_PRESENT)
            state = verify_backup(path).progress
            time_ms = max(present.time_ms, state.time_ms)
            base = File(state.applied_end, state.applied_end, state.revision, time_ms, "base")
            self._write_as_owner(base.name, path)
        logger.info("saved a base at %s", base.moment)

    def _prune(self) -> None:
        if self._keep_s is None:
            raise AdminError(
                f"{self._location.url} has no readable record of its retention, so nothing is deleted; "
                "restart the archiver with --keep-hours"
            )
        report = self.report
        base = report.oldest_kept
        if base is None:
            return
        # Before deleting anything, verify `base` again. It is the oldest base that will remain. Once the older bases
        # are deleted, the period from `base` to the next base can be restored only from `base`.
        verdict = self._judge(self._read_log(_PRESENT), base, None)
        if verdict.problem:
            self._read_again([base])
            raise UnusableBackup(verdict.problem)

        self._check_claim()
        logger.info(
            "pruning %d files from before %s, for a retention of %g hours",
            len(report.expired),
            base.moment,
            self._keep_s / 3600,
        )
        for file in report.expired:
            # Delete the bases first, oldest first, so that a crash never leaves a base without its segments.
            if file.kind == "base":
                self._delete(file)
        segments = (file for file in report.expired if file.kind != "base")
        list(map_ahead(self._delete, segments))

    def _delete(self, file: File) -> None:
        self._check_running()
        if not self._has_claim:
            raise _NoClaim(self._location)
        self._location.delete(file.name)

    def _drill(self) -> None:
        """Restore the archive into a temporary directory, and compare the state hash with the cluster's."""
        tip = self._tip
        if tip is None or tip.file.end != tip.page.applied_end:
            raise AdminError("the archiver has not caught up with the cluster")
        archive = Archive(self._location, logger.warning, end=tip.file.end)
        try:
            with temporary_file() as data_dir:
                summary, _ = archive.restore(None, data_dir, progress=self._check_running)
        finally:
            self._read_again(archive.ignored)
        if summary.state_hash != tip.page.state_hash:
            raise AdminError(f"restoring {tip.file.moment} does not give the cluster's state hash")
        logger.info("a drill restored %s, with the cluster's state hash", tip.file.moment)
        self._renew(drill_ms=tip.page.time_ms)

    def _read_again(self, files: Iterable[File]) -> None:
        """Make the next reconciliation verify `files` again, even if the listing shows no change to them."""
        with self._reconcile_lock:
            for file in files:
                self._verdicts.pop(file, None)


def _write_start(present: LogReadResponse, write: Callable[[str, bytes], None]) -> _Tip:
    """Write a *start file*, which records that copying begins at the log's current end. Return the new `_Tip`."""
    end = present.applied_end
    start = File(end, end, present.header.revision, present.time_ms, "start")
    write(start.name, _encode(start, present))
    return _Tip(start, present)


def _encode(file: File, segment: LogReadResponse) -> bytes:
    """Return the bytes to store as `file`: the serialized `segment`, followed by its checksum.

    As a side effect, shorten the timeline in `segment` to a single entry (a *run*).
    """
    # The timeline consists of *runs*, which are series of consecutive slots with the same proposer. Each run's digest
    # also covers all earlier runs, so the last run is enough to identify the history.
    run = last_run_below(runs_of(segment), file.end)
    segment.ClearField("runs")
    if run is not None:
        segment.runs.add(first_slot=run.first_slot, digest=run.digest)
    content = segment.SerializeToString()
    return content + file.digest(content)


def _intact_bases(verdicts: dict[File, _Verdict]) -> list[File]:
    return [file for file, verdict in verdicts.items() if file.kind == "base" and not verdict.problem]


def _base_and_later_segments(base: File, files: Iterable[File]) -> list[File]:
    return [file for file in files if file == base or (file.kind != "base" and file.end >= base.end)]


def _files_before(base: File, files: Collection[File]) -> list[File]:
    """Return the bases and segments that are older than `base`. A restore from `base` does not need them."""
    bases = [file for file in files if file.kind == "base" and file < base]
    segments = [file for file in files if file.kind != "base" and file.end < base.end]
    return bases + segments


def _is_in_history(end: int, runs: Sequence[Run], present: LogReadResponse) -> bool:
    """Return whether the archived slots below `end` belong to the cluster's history.

    `runs` is the timeline of the archived slots, and `present` is a node's response with the cluster's timeline. The
    cluster must have applied slot `end - 1`, and the two timelines must have the same entry for that slot. If either
    timeline has no entry for that slot, only the first condition is checked.
    """
    archived_run = last_run_below(runs, end)
    cluster_run = last_run_below(runs_of(present), end)
    return end <= present.applied_end and (archived_run is None or cluster_run is None or archived_run == cluster_run)
