"""The archiver's periodic jobs: taking a base, pruning expired files, and the *drill*, which is a trial restore."""

import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import pairwise, takewhile
from math import inf
from typing import Final

from kvclient import Client

from kvstore.admin.archive import CLOCK_TOLERANCE_MS, Archive, Span
from kvstore.admin.archive_files import File, list_files, read_retention_s, write_retention
from kvstore.admin.archiver.encoding import Encoder
from kvstore.admin.archiver.following import Follower
from kvstore.admin.archiver.ownership import Claim, NoClaim
from kvstore.admin.archiver.verification import Report, Survey, Verifier
from kvstore.admin.background import map_ahead
from kvstore.admin.encryption import Identities
from kvstore.admin.errors import AdminError
from kvstore.admin.object_store import Location, StorageRefused, temporary_file
from kvstore.admin.restore import verify_backup

logger = logging.getLogger(__name__)

NAMES: Final = ("base", "prune", "drill")  # in the order in which they run
_NEW_ARCHIVE_KEEP_S: Final = 48 * 3600.0
# If a job (taking a base, pruning or a trial restore) is still due after an attempt, it is repeated with exponential
# backoff. These are the shortest and longest pause.
_RETRY_MIN_S = 5.0
_RETRY_MAX_S = 900.0


class Jobs:
    """Decides which jobs are due, and runs them. `Archiver` describes the settings.

    Attributes:
        keep_s: The retention, or None while it is unknown.
    """

    def __init__(
        self,
        client: Client,
        location: Location,
        *,
        claim: Claim,
        follower: Follower,
        verifier: Verifier,
        encoder: Encoder,
        identities: Identities,
        base_interval_s: float,
        keep_s: float | None,
        drill_interval_s: float,
        clock: Callable[[], float],
        check_running: Callable[..., None],
    ) -> None:
        self._client = client
        self._location = location
        self._claim = claim
        self._follower = follower
        self._verifier = verifier
        self._encoder = encoder
        self._identities = identities
        self._clock = clock
        self._check_running = check_running
        self._base_interval_ms = base_interval_s * 1000
        self._requested_keep_s = keep_s
        self.keep_s = keep_s
        self._drill_interval_ms = drill_interval_s * 1000
        # For each job, the earliest time of its next attempt, and how long to wait after that attempt.
        self._retries: dict[str, tuple[float, float]] = {}

    # The retention

    def adopt_retention(self) -> None:
        """Use the retention that is recorded in the archive, unless this archiver was given `keep_s`."""
        if self._requested_keep_s is not None:
            return
        keep_s = read_retention_s(self._location)
        if keep_s is None and self.keep_s is None and self._follower.tip is None and not list_files(self._location):
            keep_s = _NEW_ARCHIVE_KEEP_S
        if keep_s is not None:
            self.keep_s = keep_s

    def record_retention(self) -> None:
        """Write the retention to the archive, unless it is recorded there already.

        Only the operator shortens a recorded retention. The record may have seemed to be missing at the start.
        """
        recorded_s = read_retention_s(self._location)
        if self._requested_keep_s is None and recorded_s is not None:
            self.keep_s = max(self.keep_s or 0.0, recorded_s)
        if self.keep_s is not None and recorded_s != self.keep_s:
            self._claim.check()
            write_retention(self._location, self.keep_s)
            logger.info("the retention of %s is now %g hours", self._location.url, self.keep_s / 3600)

    def _choose_oldest_kept(self, bases: Sequence[File], now_ms: int) -> File | None:
        """Return the newest base that is at least `keep_s` old, or None if there is none.

        A base's age is `now_ms` minus the base's time. But a forward jump of the cluster's clock would inflate that
        age, and make bases expire early.

        So the base must also be old enough by a second, cautious estimate, which adds up the intervals between
        consecutive bases, from this base to the newest. A clock jump inflates only one of those intervals. To cancel
        the jump's effect, the estimate caps each interval at `base_interval_s`, and leaves out the longest interval.
        """
        if self.keep_s is None:
            return None
        keep_ms = self.keep_s * 1000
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

    # Deciding what is due

    def plan(self, survey: Survey) -> Report:
        """Return the survey's report, completed with the files that have expired and the jobs that are due."""
        report = survey.report
        if not survey.now_ms:  # the manifest is lost, so nothing is known
            return report
        # Record the retention (how far back the archive must be able to restore). A failure is harmless: an archiver
        # that is given no retention, and finds none recorded, deletes no old files.
        with suppress(StorageRefused, NoClaim):
            self.record_retention()  # records it again if someone has emptied the archive

        if report.is_whole and (oldest_kept := self._choose_oldest_kept(survey.bases, survey.now_ms)):
            report = report._replace(oldest_kept=oldest_kept, expired=tuple(_files_before(oldest_kept, survey.files)))
        # A base that was just taken can be ahead of the copied log, and `report` leaves out such bases. Count them
        # anyway when deciding whether another base is due, because the next segment will catch up with them.
        due = self._find_due_jobs(report, survey.new_bases, now_ms=survey.now_ms)
        if report.is_whole:
            for name in set(NAMES) - due:
                self._retries.pop(name, None)
        return report._replace(due=due)

    def _find_due_jobs(self, report: Report, new_bases: Sequence[File], *, now_ms: int) -> frozenset[str]:
        recipients_id = self._encoder.recipients_id
        usable_bases = _bases_for(recipients_id, report.span) if report.span and report.is_whole else []
        bases = [*usable_bases, *(base for base in new_bases if base.recipients_id == recipients_id)]
        # A base whose time is ahead of the cluster's clock by `CLOCK_TOLERANCE_MS` or more does not count as recent.
        has_recent_base = any(-CLOCK_TOLERANCE_MS < now_ms - base.time_ms < self._base_interval_ms for base in bases)
        since_drill_ms = abs(now_ms - self._claim.manifest.drill_ms)
        due = {
            "base": not has_recent_base,
            # If the retention is unknown, report pruning as due although nothing can be pruned. `prune` then fails
            # with an error that asks the operator for --keep-hours.
            "prune": bool(report.expired) or self.keep_s is None,
            "drill": bool(usable_bases) and 0 < self._drill_interval_ms <= since_drill_ms,
        }
        return frozenset(job for job, is_due in due.items() if is_due)

    # Running the jobs

    def is_ready(self, name: str) -> bool:
        """Return whether the pause after the job's last attempt is over."""
        return name not in self._retries or self._clock() >= self._retries[name][0]

    def run(self, name: str, report: Report) -> None:
        """Run a job that `report` lists as due. If it stays due, the next attempt follows a longer pause."""
        _, wait_s = self._retries.get(name, (-inf, _RETRY_MIN_S))
        try:
            if name == "base":
                self._take_base()
            elif name == "prune":
                self.prune(report)
            else:
                self._drill()
        finally:
            self._retries[name] = (self._clock() + wait_s, min(2 * wait_s, _RETRY_MAX_S))

    def _take_base(self) -> None:
        with temporary_file() as path:
            self._client.maintenance.snapshot(path)
            # This call also checks that the endpoints still lead to the archived cluster.
            present = self._follower.read_present()
            state, runs, *_ = verify_backup(path)
            time_ms = max(present.time_ms, state.time_ms)
            base = File(state.applied_end, state.applied_end, state.revision, time_ms, "base")
            with self._encoder.encoded_base(base, path, present.header, runs) as (base, content):
                self._claim.write(base.name, content)
        logger.info("saved a base at %s", base.moment)

    def prune(self, report: Report, *, needs_claim: bool = True) -> None:
        """Delete the files that `report` lists as expired."""
        if self.keep_s is None:
            raise AdminError(
                f"{self._location.url} has no readable record of its retention, so nothing is deleted; "
                "restart the archiver with --keep-hours"
            )
        base = report.oldest_kept
        if base is None:
            return
        # Before deleting anything, verify `base` again. It is the oldest base that will remain. Once the older bases
        # are deleted, the period from `base` to the next base can be restored only from `base`.
        self._verifier.require_intact(base)

        def delete(file: File) -> None:
            self._check_running()
            if needs_claim and not self._claim.is_held:
                raise NoClaim(self._location)
            self._location.delete(file.name)

        if needs_claim:
            self._claim.check()
        logger.info(
            "pruning %d files from before %s, for a retention of %g hours",
            len(report.expired),
            base.moment,
            self.keep_s / 3600,
        )
        for file in report.expired:
            # Delete the bases first, oldest first, so that a crash never leaves a base without its segments.
            if file.kind == "base":
                delete(file)
        segments = (file for file in report.expired if file.kind != "base")
        list(map_ahead(delete, segments))

    def _drill(self) -> None:
        """Restore the archive into a temporary directory, and compare the state hash with the cluster's."""
        tip = self._follower.tip
        if tip is None or tip.file.end != tip.page.applied_end:
            raise AdminError("the archiver has not caught up with the cluster")
        archive = Archive(self._location, logger.warning, end=tip.file.end, identities=self._identities)
        try:
            with temporary_file() as data_dir:
                summary, _ = archive.restore(None, data_dir, progress=self._check_running)
        finally:
            self._verifier.read_again(archive.ignored)
        if summary.state_hash != tip.page.state_hash:
            raise AdminError(f"restoring {tip.file.moment} does not give the cluster's state hash")
        logger.info("a drill restored %s, with the cluster's state hash", tip.file.moment)
        self._claim.renew(drill_ms=tip.page.time_ms)


def _bases_for(recipients_id: str, span: Span) -> list[File]:
    """Return the bases from which the given recipients can restore the end of `span`.

    After a change of the recipients there is no such base, which makes a new base due.
    """
    segments_end = max((file.end for file in span.files if file.recipients_id != recipients_id), default=0)
    newest_first = takewhile(lambda base: base.recipients_id == recipients_id, reversed(span.bases))
    return [base for base in newest_first if base.end >= segments_end]


def _files_before(base: File, files: Collection[File]) -> list[File]:
    """Return the bases and segments that are older than `base`. A restore from `base` does not need them."""
    bases = [file for file in files if file.kind == "base" and file < base]
    segments = [file for file in files if file.kind != "base" and file.end < base.end]
    return bases + segments
