"""Starts the archiver, and runs its three steps in separate threads, so that a slow step does not hold up the others.

- `follow` copies new slots into segments.
- `reconcile` verifies the archive, and reports what it can restore and which jobs are due.
- `maintain` runs those jobs.
"""

import logging
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from math import inf
from threading import Event, Lock
from typing import Final

from kvclient import Client, KvError, PermissionDenied
from kvclient.errors import Unauthenticated
from kvclient.shared.outage import Outage
from kvproto.etcd.rpc_pb2 import ResponseHeader

from kvstore.admin.archive_files import (
    CUT_OFF_SUFFIX,
    RENEWAL_INTERVAL_S,
    Manifest,
    describe_lost_manifest,
    list_files,
    pause_before_second_look,
)
from kvstore.admin.archiver.encoding import Encoder
from kvstore.admin.archiver.following import Follower
from kvstore.admin.archiver.jobs import NAMES, Jobs
from kvstore.admin.archiver.ownership import Addresses, Claim, NoClaim, delete_unfinished_files, refuse_unrelated_files
from kvstore.admin.archiver.verification import Report, Verifier
from kvstore.admin.backup import record_backup
from kvstore.admin.encryption import Identities, Recipients
from kvstore.admin.errors import AdminError
from kvstore.admin.object_store import Location, StorageRefused, StorageUnavailable, temporary_file
from kvstore.system.threads import start_in_own_thread

logger = logging.getLogger(__name__)

_DENIALS: Final = (Unauthenticated, PermissionDenied)  # the errors that are not retried, because retrying cannot help

# The shortest and longest pause between two runs of `reconcile`, which checks the archive's files.
_RECONCILE_MIN_S = 5.0
_RECONCILE_MAX_S = 60.0
_RECORD_INTERVAL_S: Final = 600.0  # how often the nodes are told that the archive is up to date
_RELEASE_WAIT_S: Final = 2.0  # After an error, how long the archiver tries to give up its claim before it exits anyway.


class ArchiveFlawed(AdminError):
    """A single run has archived the latest state, but has found a problem that the operator must see."""


class Archiver:
    """Keeps an archive up to date.

    Args:
        interval_s: Time between two segments (files with new slots of the log).
        base_interval_s: Time between two bases (full backups).
        keep_s: The retention: how far back the archive must be able to restore. It is recorded in the archive. If None,
            a new archive gets 48 hours, and an existing archive keeps its recorded retention. Nothing is deleted from
            an archive whose retention is neither given nor recorded.
        drill_interval_s: Time between two drills (trial restores). 0 disables drills.
        recipients: The public keys to encrypt to, if any.
        identities: The private keys with which a drill decrypts. Nothing else needs them.
        takeover_s: If another archiver owns the archive, how long it may take to answer before it counts as dead.
        renewal_interval_s: The longest time between two writes of the manifest.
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
        recipients: Recipients = (),
        identities: Identities = (),
        takeover_s: float = 15.0,
        renewal_interval_s: float = RENEWAL_INTERVAL_S,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._client = client
        self._location = location
        self._clock = clock
        self._interval_s = interval_s
        self._takeover_s = takeover_s
        self._is_stopping = False
        self._reconcile_at = -inf  # When the next reconciliation is due, measured by `clock`. -inf means immediately.
        self._reconcile_lock = Lock()
        self._record_at = -inf
        self._addresses = Addresses(client, location)
        self.report = Report()

        encoder = Encoder(recipients)
        self.ownership = Claim(
            location,
            self._reconcile_soon,
            is_encrypted=bool(recipients),
            renewal_interval_s=renewal_interval_s,
            clock=clock,
        )
        self._follower = Follower(client, location, self.ownership, encoder, self._reconcile_soon)
        self._verifier = Verifier(
            location, self.ownership, self._follower, clock=clock, check_running=self._check_running
        )
        self.jobs = Jobs(
            client,
            location,
            claim=self.ownership,
            follower=self._follower,
            verifier=self._verifier,
            encoder=encoder,
            identities=identities,
            base_interval_s=base_interval_s,
            keep_s=keep_s,
            drill_interval_s=drill_interval_s,
            clock=clock,
            check_running=self._check_running,
        )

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

        def archive() -> None:
            self.claim(stop)
            if once:
                self._run_once()
            else:
                self._run_until(stop)

        try:
            try:
                archive()
            except (StorageRefused, OSError):
                if not self._free_space():
                    raise
                archive()
        except BaseException:
            wait([start_in_own_thread(self._release)], _RELEASE_WAIT_S)
            raise
        self._release()

    def _free_space(self) -> bool:
        """Delete the expired files without claiming the archive, and return whether there were any.

        A claim is a write, which a full disk refuses. While the disk is full, no other archiver can write either.
        """
        with suppress(AdminError, KvError, OSError):
            self._compare_with_cluster()
            self._adopt_retention()
            unfinished = self._location.unfinished_files()
            delete_unfinished_files(self._location)
            if (report := self.jobs.plan(self._verifier.survey())).expired:
                self.jobs.prune(report, needs_claim=False)
            return bool(unfinished or report.expired)
        return False

    def _release(self) -> None:
        """Give up the claim permanently. The background steps stop when they next call `_check_running`."""
        self._is_stopping = True
        self.ownership.give_up()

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
        if flaws := [*flaws, *filter(None, [self._follower.last_gap]), *self.report.problems]:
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
            except (KvError, StorageUnavailable, OSError, NoClaim) as error:
                outages[step].on_failure(error)
                return True
            outages[step].on_success()
            return result

        def claim_and_follow() -> bool:
            if not self.ownership.is_held:
                # Read from the cluster before calling `claim`. If the cluster is unreachable, the read raises, which
                # saves a useless access to the storage at every retry.
                self._follower.read_present()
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

    def _check_running(self, *_progress: int) -> None:
        """Raise `AdminError` if the archiver is stopping. This also serves as a progress callback."""
        if self._is_stopping:
            raise AdminError("the archiver is stopping")

    def _reconcile_soon(self) -> None:
        self._reconcile_at = -inf

    # Starting

    def _compare_with_cluster(self) -> tuple[Manifest | None, ResponseHeader]:
        """Raise `AdminError` unless the cluster continues the archive. Return the manifest and the cluster's header."""
        stored = Manifest.read(self._location)
        self._follower.resume(stored or Manifest(cluster_id=self.ownership.manifest.cluster_id))
        tip = self._follower.tip
        self.ownership.adopt(
            stored, cluster_id=tip.page.header.cluster_id if tip else 0, end=tip.file.end if tip else 0
        )
        if stored is None and tip is None:
            refuse_unrelated_files(self._location)
        elif stored is None:
            pause_before_second_look(self._location)  # `take` reads the manifest again

        header = self._follower.read_present().header
        self._addresses.check()
        return stored, header

    def claim(self, stop: Event) -> None:
        """Become the archive's owner, and find where the archived log ends. Call this before any other step."""
        stored, header = self._compare_with_cluster()
        tip = self._follower.tip
        is_first_claim = not self.ownership.was_ever_held
        with temporary_file() as directory:
            pending = Location(str(directory))
            if stored is not None and not self._may_replace(stored, term=header.raft_term):
                with self.ownership.requesting_takeover() as request:
                    self._wait_for_takeover(stored, stop, pending, request)
            self._adopt_retention()
            self.ownership.take(stored, cluster_id=header.cluster_id)
            try:
                self.jobs.record_retention()
                self._addresses.record(self.ownership)
                self._upload(pending)
            except Exception:
                # While it waited to take over, this archiver advanced its tip through the files in `pending`, and some
                # of them may not have been uploaded. Give up the claim, so that the next `claim` finds out again where
                # the archive really ends.
                self.ownership.give_up()
                raise
        if stored is None and tip is not None:
            logger.warning("%s", describe_lost_manifest(self._location))
        # Delete partly written files only the first time that this process claims the archive. At a later claim, such a
        # file may be a base that another thread of this process is still writing.
        if is_first_claim:
            delete_unfinished_files(self._location)

    def _may_replace(self, stored: Manifest, *, term: int) -> bool:
        """Return whether this archiver may claim the archive without waiting.

        It may do so in two cases:

        - No other archiver owns the archive.
        - The owner has reported that it is *cut off*, which means that it cannot read the cluster's log. If the cluster
          has one node, its current leadership term, `term`, must also equal the last term that the archive records.
        """
        if not stored.owner or self.ownership.is_owner(stored):
            return True
        if not stored.is_cut_off:
            return False
        # If the cluster has one node, this archiver may be reading from a clone of that node. It must then not take
        # over from the original node's archiver, which was cut off when the operator stopped the node to clone it. A
        # clone looks exactly like the original node after a restart. So with one node, take over only if the node has
        # not restarted, that is, if its term still equals the term that is recorded in the archive.
        tip = self._follower.tip
        has_same_leader = tip is not None and tip.page.header.raft_term == term
        return has_same_leader or len(self._client.members()) > 1

    def _wait_for_takeover(self, stored: Manifest, stop: Event, pending: Location, request: Callable[[], None]) -> None:
        """Wait until the archive's owner gives up its claim, or has not answered `request` for `takeover_s`.

        Meanwhile, copy the log to `pending`.

        Raises:
            AdminError: If the owner is still writing the manifest, or `stop` is set.
        """
        logger.info("taking over in %g s, unless %s still runs", self._takeover_s, stored.owner)
        request()
        deadline = self._clock() + self._takeover_s
        while self._clock() < deadline:
            is_behind = False
            if self._follower.tip is not None:
                try:
                    tip = self._follower.copy(pending.write)
                    is_behind = tip.file.end < tip.page.applied_end
                except _DENIALS:
                    raise
                except (KvError, StorageUnavailable) as error:
                    logger.warning("will retry: %s", error)
            if stop.wait(0 if is_behind else self._interval_s):
                raise self.ownership.in_use(stored)
            if self.ownership.read_unchanged(stored) != stored:
                return
            request()

    def _adopt_retention(self) -> None:
        previous_s = self.jobs.keep_s
        self.jobs.adopt_retention()
        if self.jobs.keep_s != previous_s:
            with self._reconcile_lock:
                # Discard the report, because its list of expired files is based on the previous retention.
                self.report = Report()

    def _upload(self, pending: Location) -> None:
        """Upload the files in `pending` to the archive, in order.

        `pending` is a temporary directory, into which this archiver copied the log while it waited to take over the
        archive from another archiver.
        """
        for file in list_files(pending):
            self.ownership.renew()
            self._location.write(file.name, pending.read(file.name) or b"")

    # The three steps

    def follow(self) -> bool:
        """Write the next segment, if there are new slots. Return whether the archive has caught up with the log."""
        try:
            tip = self._follower.copy(self.ownership.write)
        except KvError:
            # The cluster's log cannot be read. Record that in the manifest, so that another archiver may take over. If
            # another archiver has already taken over, `renew` raises, but this archiver need not exit. The other
            # archiver may be gone by the time that the cluster answers again, and this one can then resume.
            with suppress(AdminError):
                self.ownership.renew(owner=self.ownership.id + CUT_OFF_SUFFIX)
            raise
        except StorageUnavailable:
            self.ownership.renew()  # keep answering other archivers, so that none takes over
            raise
        is_current = tip.file.end >= tip.page.applied_end
        changes = {"time_ms": tip.page.time_ms} if is_current else {}
        self.ownership.renew(owner=self.ownership.id, end=max(tip.file.end, self.ownership.manifest.end), **changes)
        return is_current

    def reconcile(self) -> Report:
        """Find out what the archive can restore and which jobs are due, and log new problems.

        The result is returned, and also stored in `report`.
        """
        with self._reconcile_lock:
            began = self._clock()
            self._reconcile_at = inf  # `follow` may lower this meanwhile, to ask for another reconciliation
            report = Report()  # this empty report is used if the survey raises
            wait_s = _RECONCILE_MIN_S
            try:
                report = self.jobs.plan(survey := self._verifier.survey())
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
            self._record(report, now_ms=survey.now_ms)
            return report

    def _record(self, report: Report, *, now_ms: int) -> None:
        """Tell the archive where the members are now, and tell the nodes if the archive can restore their state."""
        with suppress(KvError, StorageRefused, NoClaim):
            self._addresses.record(self.ownership)
        is_current = report.span is not None and now_ms - report.span.until_ms < 2 * RENEWAL_INTERVAL_S * 1000
        if report.is_whole and is_current and self._clock() >= self._record_at:
            self._record_at = self._clock() + _RECORD_INTERVAL_S
            record_backup(self._client, self.ownership.manifest.cluster_id, logger.warning)

    def maintain(self) -> dict[str, str]:
        """Run the jobs that are due, and return the name and the error of each job that failed.

        After each job, `reconcile` checks the archive again to find out which jobs are still due. A job that stays due
        is repeated in later calls, with exponential backoff, even if it seemed to succeed.
        """
        failed: dict[str, str] = {}
        for name in NAMES:
            report = self.report
            if name in report.due and self.jobs.is_ready(name):
                try:
                    self.jobs.run(name, report)
                except (KvError, AdminError, OSError) as error:
                    logger.warning("the %s failed: %s", name, error)
                    failed[name] = str(error)
                self.reconcile()
        return failed
