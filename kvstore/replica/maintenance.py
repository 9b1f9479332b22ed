"""Background maintenance of a replica, run by `MaintenanceScheduler`.

Every replica commits its state machine's SQLite transaction, collects garbage and truncates its log.
The leader also expires unused sessions and compacts MVCC history. It times these two tasks with its own clock and
proposes them as log entries, so that all replicas agree whatever their clocks say. Followers keep the same timers, so
that elections do not put the tasks off. Time without a leader does not count, because clients cannot retry during it.
A starting node takes the age of the history from its stamps, so that restarts do not put off compaction either.

Entries with `INTERNAL_CREDENTIAL` are authorized as coming from the node itself rather than from a user.
"""

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from kvproto.command_pb2 import Entry, ExpireRetrySessions
from kvproto.etcd.rpc_pb2 import CompactionRequest

from kvstore.paxos.types import Slot
from kvstore.replica.config import HistoryRetention, ReplicaConfig
from kvstore.replica.log_truncation import LogRetention
from kvstore.state.auth import INTERNAL_CREDENTIAL
from kvstore.state.stamps import Stamps
from kvstore.state.store import Store

_SAMPLES_PER_AGE: Final = 8  # samples that a `CounterSampler` takes per `age_s`
_REVISIONS_STEP_MIN: Final = 1000  # fewest revisions between two compactions, if retention is by revisions
_QUIET_REVISIONS_MAX: Final = 100_000  # adds about 0.3 s to a start
_QUIET_BYTES_MAX: Final = 256 << 20
_QUIET_QUOTA_SHARE: Final = 0.25
_COMMIT_INTERVAL_S: Final = 0.1
_COMMIT_ROWS_MAX: Final = 2048
_COMMIT_BYTES_MAX: Final = 4 << 20
GC_INTERVAL_S: Final = 0.01
_GC_ROWS: Final = 128  # rows to garbage-collect per step, plus one for each row written since the previous step
_GC_EXTRA_ROWS_MAX: Final = 4096
_VACUUM_PAGES_MAX: Final = 16


class CounterSampler:
    """Samples a counter, such as the revision, to find its value at least `age_s` seconds ago."""

    def __init__(self, *, age_s: float) -> None:
        self._age_s = age_s
        self._samples: deque[tuple[float, int]] = deque()
        self._last_returned: int | None = None
        self.next_deadline = -inf

    def recall(self, now: float, value_before: Callable[[float], int | None]) -> None:
        """Replace the samples by the counter's past. `value_before` takes an age in seconds, and may not know."""
        ages_s = (self._age_s * step / _SAMPLES_PER_AGE for step in range(_SAMPLES_PER_AGE, 0, -1))
        self._samples = deque((now - age_s, value) for age_s in ages_s if (value := value_before(age_s)) is not None)
        self.next_deadline = -inf

    def resume(self, *, paused_s: float) -> None:
        """Leave out a pause from the samples' ages, and have the next `poll` repeat the last result."""
        self._samples = deque((sampled_at + paused_s, value) for sampled_at, value in self._samples)
        if self._last_returned is not None:
            self._samples.appendleft((-inf, self._last_returned))
            self._last_returned = None
        self.next_deadline = -inf

    def poll(self, now: float, *, counter: int) -> int | None:
        """Sample `counter` if due, and return the newest sample that has reached `age_s` since the last call."""
        if now < self.next_deadline:
            return None
        old_value, interval_s = None, self._age_s / _SAMPLES_PER_AGE
        if not self._samples or now >= self._samples[-1][0] + interval_s:
            self._samples.append((now, counter))
        while now >= self._samples[0][0] + self._age_s:
            old_value = self._last_returned = self._samples.popleft()[1]
        self.next_deadline = min(self._samples[-1][0] + interval_s, self._samples[0][0] + self._age_s)
        return old_value


class AutoCompactor:
    """Chooses compaction revisions, like etcd's periodic and revision compactors.

    While `has_room` is true, the latest `_QUIET_REVISIONS_MAX` revisions are kept for `retention.quiet_seconds`.
    """

    def __init__(self, retention: HistoryRetention, has_room: Callable[[], bool] = lambda: True) -> None:
        quiet_s = retention.quiet_seconds
        self._quiet_sampler = None if quiet_s is None else CounterSampler(age_s=quiet_s)
        self._quiet_target = 0
        self._has_room = has_room
        self._sampler = None if retention.seconds is None else CounterSampler(age_s=retention.seconds)
        self._revisions = retention.revisions
        self._proposed_revision = 0

    def recall(self, now: float, stamps: Stamps, *, time_ms: int) -> None:
        """Take the ages of the existing revisions from their stamps. `time_ms` is the Unix time at `now`."""

        def revision_before(age_s: float) -> int | None:
            revision = stamps.revision_at(time_ms - int(age_s * 1000))
            return None if revision == 1 else revision  # the empty store

        for sampler in filter(None, (self._sampler, self._quiet_sampler)):
            sampler.recall(now, revision_before)

    def resume(self, *, paused_s: float) -> None:
        """Continue under a new leader. The previous one may not have proposed the last revision."""
        self._proposed_revision = 0
        for sampler in (self._sampler, self._quiet_sampler):
            if sampler is not None:
                sampler.resume(paused_s=paused_s)

    def poll(self, now: float, *, revision: int, compacted_revision: int) -> int | None:
        """Return the revision to compact now, if any. Each is returned once."""
        step = 1
        if self._sampler is not None:
            target = self._sampler.poll(now, counter=revision)
            if target is not None and self._quiet_sampler is not None:
                self._quiet_target = self._quiet_sampler.poll(now, counter=revision) or self._quiet_target
                if self._has_room():
                    target = min(target, max(self._quiet_target, revision - _QUIET_REVISIONS_MAX))
        elif self._revisions is not None:
            target = revision - self._revisions
            step = max(self._revisions // 10, _REVISIONS_STEP_MIN)  # avoids a compaction per write
        else:
            return None
        if target is None or target < max(compacted_revision, self._proposed_revision) + step:
            return None
        self._proposed_revision = target
        return target


class GarbageCollectionScheduler:
    """Deletes compacted rows and then vacuums free pages, in steps small enough not to delay clients."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._compacted_revision = store.compacted_revision
        self._key_change_count = store.key_change_count  # its growth measures the write rate
        self.next_deadline = -inf  # resumes a collection that a restart interrupted

    def run_due(self, now: float, *, is_urgent: bool = False) -> bool:
        """Run one step if due, and return whether it was the last one.

        Steps grow with the write rate, so that collection also finishes on a busy replica.

        Args:
            is_urgent: Writes are waiting for room, so take the largest step, even if a snapshot is being sent.
        """
        store = self._store
        if store.compacted_revision != self._compacted_revision:
            self._compacted_revision, self._key_change_count = store.compacted_revision, store.key_change_count
            # Delay the first step, which could delete just-applied changes that watchers have yet to read.
            self.next_deadline = now + GC_INTERVAL_S
        if now < self.next_deadline:
            return False
        new_rows = min(store.key_change_count - self._key_change_count, _GC_EXTRA_ROWS_MAX)
        self._key_change_count = store.key_change_count
        rows_max = _GC_ROWS + (_GC_EXTRA_ROWS_MAX if is_urgent else new_rows)
        has_garbage = store.collect_garbage(rows_max=rows_max, ignore_pause=is_urgent)
        more = has_garbage or store.vacuum(pages_max=_VACUUM_PAGES_MAX)
        self.next_deadline = now + GC_INTERVAL_S if more else inf
        return not more


class MaintenanceScheduler:
    """Runs the maintenance tasks. `first_slot` and `log_bytes` describe the log at start-up.

    `time_ms` returns the cluster's Unix time, or None while that is unknown.

    What several iterations of the node's loop have applied is committed in one SQLite transaction. The log is the
    durable copy, and slots lost in a crash are applied again. Committing every iteration would only add latency and
    rewrite the rows of frequently changed keys.

    Attributes:
        due_at: When to call `prepare_truncation` and `run_due`.
        needs_checkpoint: Whether to call `begin_checkpoint`.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        store: Store,
        *,
        first_slot: Slot,
        log_bytes: int,
        time_ms: Callable[[], int | None] = lambda: None,
    ) -> None:
        self._time_ms = time_ms
        self._has_recalled = False
        self.log_retention = LogRetention(
            slots_max=config.log_slots_max,
            bytes_max=config.log_bytes_max,
            first_slot=first_slot,
            applied_end=Slot(store.applied_end),
            log_bytes=log_bytes,
        )
        self._config = config
        self._store = store
        self._slot_sampler = CounterSampler(age_s=config.session_ttl_s)
        self._compactor = AutoCompactor(config.history, self._has_room_for_history)
        self._collector = GarbageCollectionScheduler(store)
        self._commit_at, self._uncommitted_bytes = inf, 0
        self.due_at = -inf
        self.needs_checkpoint = False
        self._truncation_target = first_slot
        self._has_leader = False
        self._leadership_changed_at = 0.0

    def _has_room_for_history(self) -> bool:
        """Return whether the store is small, and so far from its quotas that extra history cannot raise NOSPACE."""
        config, store = self._config, self._store
        bytes_max = min(_QUIET_BYTES_MAX, _QUIET_QUOTA_SHARE * (config.quota_bytes or inf))
        index_bytes_max = _QUIET_QUOTA_SHARE * (config.index_quota_bytes or inf)
        return store.size_in_use_bytes() <= bytes_max and store.index_size_in_use_bytes() <= index_bytes_max

    def take_due_commands(self, now: float) -> list[Entry]:
        """Return session expiries and compactions, which a follower must discard. Losing or repeating one is safe."""
        if not self._has_leader:
            return []
        store, commands = self._store, []
        if not self._has_recalled and (time_ms := self._time_ms()) is not None:
            self._has_recalled = True
            self._compactor.recall(now, store.stamps, time_ms=time_ms)
        slot = self._slot_sampler.poll(now, counter=store.applied_end)
        if slot is not None and store.has_session_unused_since(slot):
            commands.append(Entry(expire_sessions=ExpireRetrySessions(unused_since_slot=slot)))
        revision = self._compactor.poll(now, revision=store.revision, compacted_revision=store.compacted_revision)
        if revision is not None:
            commands.append(Entry(credential=INTERNAL_CREDENTIAL, compaction=CompactionRequest(revision=revision)))
        return commands

    def on_leadership_changed(self, now: float, *, has_leader: bool) -> None:
        """Pause or resume the timers of session expiry and compaction."""
        paused_s = 0.0 if self._has_leader else now - self._leadership_changed_at
        self._has_leader, self._leadership_changed_at = has_leader, now
        self._slot_sampler.resume(paused_s=paused_s)
        self._compactor.resume(paused_s=paused_s)

    def on_applied(self, now: float, *, size_bytes: int) -> None:
        """Record that this iteration of the node's loop applied slots with a total size of `size_bytes`."""
        self._uncommitted_bytes += size_bytes
        if self._store.changes_since_sqlite_commit >= _COMMIT_ROWS_MAX or self._uncommitted_bytes >= _COMMIT_BYTES_MAX:
            self.due_at = self._commit_at = now
        elif self._commit_at == inf:
            self._commit_at = now + _COMMIT_INTERVAL_S
            self.due_at = min(self.due_at, self._commit_at)
        self.log_retention.on_applied(Slot(self._store.applied_end), size_bytes=size_bytes)
        if self.log_retention.first_slot != self._truncation_target:
            self.due_at = now

    def on_snapshot_installed(self) -> None:
        """Have the slots that the snapshot covers truncated."""
        self.log_retention.on_snapshot_installed(Slot(self._store.applied_end))
        self.due_at = -inf

    def prepare_truncation(self) -> Slot | None:
        """Return the log's new first slot, if it has one and the effects of all earlier slots are durable."""
        target = self.log_retention.first_slot
        if target == self._truncation_target:
            return None
        if target > self._store.durable_end:
            self.needs_checkpoint = True
            return None
        self._truncation_target = target
        return target

    def run_due(self, now: float, *, needs_room: bool = False) -> None:
        """Run the due tasks. Never call during a checkpoint, or while a slot is partly applied.

        Args:
            needs_room: Writes are waiting for garbage collection.
        """
        has_collected_all = self._collector.run_due(now, is_urgent=needs_room)
        if now >= self._commit_at:
            self._store.commit_to_sqlite()
            self._commit_at, self._uncommitted_bytes = inf, 0
        if has_collected_all or self._store.is_checkpoint_due():  # the file shrinks only at a checkpoint
            self.needs_checkpoint = True
        self.due_at = min(self._collector.next_deadline, self._commit_at)

    def begin_checkpoint(self) -> Callable[[], None]:
        """Commit, and return the job of `Store.begin_checkpoint`."""
        self.needs_checkpoint = False
        self._commit_at, self._uncommitted_bytes = inf, 0
        return self._store.begin_checkpoint()

    def end_checkpoint(self) -> None:
        """Continue with the tasks that have waited for that job."""
        self._store.end_checkpoint()
        self.due_at = -inf
