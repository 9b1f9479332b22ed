"""Background maintenance of a replica, run by `MaintenanceScheduler`.

Every replica commits its state machine's SQLite transaction, collects garbage, checks its quota and truncates its log.
The leader also expires unused sessions and compacts MVCC history. It times these two tasks with its own clock and
proposes them as log entries, so that all replicas agree whatever their clocks say.

A *session* numbers a client's writes so that retries are applied once; it is unrelated to leases. The store's
`applied_end` is the first slot not yet applied, and `durable_end` is the first whose effects are not yet synced to
disk. Entries with `INTERNAL_CREDENTIAL` are authorized as coming from the node itself rather than from a user.
"""

from collections import deque
from collections.abc import Iterator
from math import inf
from typing import Final

from kvproto.command_pb2 import Entry, ExpireSessions
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmMember, AlarmRequest, CompactionRequest

from kvstore.paxos.types import Slot, node_id_of
from kvstore.replica.config import HistoryRetention, ReplicaConfig
from kvstore.replica.log_truncation import LogRetention
from kvstore.state.auth import INTERNAL_CREDENTIAL
from kvstore.state.store import Store

_SAMPLES_PER_AGE: Final = 8  # samples that a `CounterSampler` takes per `age_s`
_REVISIONS_STEP_MIN: Final = 1000  # fewest revisions between two compactions, if retention is by revisions
_QUOTA_CHECK_INTERVAL_S: Final = 0.1
_ALARM_RETRY_S: Final = 2.0
_COMMIT_INTERVAL_S: Final = 0.1
_COMMIT_ROWS_MAX: Final = 2048
_COMMIT_BYTES_MAX: Final = 4 << 20
_GC_INTERVAL_S: Final = 0.01
_GC_ROWS: Final = 128  # rows to garbage-collect per step, plus one for each row written since the previous step
_GC_EXTRA_ROWS_MAX: Final = 4096
_VACUUM_PAGES_MAX: Final = 16


class CounterSampler:
    """Samples a counter, such as the revision, to find its value at least `age_s` seconds ago."""

    def __init__(self, *, age_s: float) -> None:
        self._age_s = age_s
        self._samples: deque[tuple[float, int]] = deque()
        self.next_deadline = inf

    def reset(self) -> None:
        """Discard all samples. A new leader starts without any, so nothing expires early."""
        self._samples.clear()
        self.next_deadline = inf

    def poll(self, now: float, *, counter: int) -> int | None:
        """Sample `counter` if due, and return a sample that has reached `age_s`, if any. Each is returned once."""
        if self._samples and now < self.next_deadline:
            return None
        old_value, interval_s = None, self._age_s / _SAMPLES_PER_AGE
        if not self._samples or now >= self._samples[-1][0] + interval_s:
            self._samples.append((now, counter))
        if now >= self._samples[0][0] + self._age_s:
            _, old_value = self._samples.popleft()
        self.next_deadline = min(self._samples[-1][0] + interval_s, self._samples[0][0] + self._age_s)
        return old_value


class AutoCompactor:
    """Chooses compaction revisions on the leader, like etcd's periodic and revision compactors."""

    def __init__(self, retention: HistoryRetention) -> None:
        self._sampler = None if retention.seconds is None else CounterSampler(age_s=retention.seconds)
        self._revisions = retention.revisions
        self._proposed_revision = 0

    def on_leadership_changed(self) -> None:
        """Start the retention period again."""
        self._proposed_revision = 0
        if self._sampler is not None:
            self._sampler.reset()

    def poll(self, now: float, *, revision: int, compacted_revision: int) -> int | None:
        """Return the revision to compact now, if any. Each is returned once."""
        step = 1
        if self._sampler is not None:
            target = self._sampler.poll(now, counter=revision)
        elif self._revisions is not None:
            target = revision - self._revisions
            step = max(self._revisions // 10, _REVISIONS_STEP_MIN)  # avoids a compaction per write
        else:
            return None
        if target is None or target < max(compacted_revision, self._proposed_revision) + step:
            return None
        self._proposed_revision = target
        return target

    @property
    def next_deadline(self) -> float:
        """When to call `poll` next if nothing is written."""
        return inf if self._sampler is None else self._sampler.next_deadline


class QuotaMonitor:
    """Checks the database's size and the key index's memory. Writes between two checks can overshoot the quotas."""

    def __init__(self, config: ReplicaConfig, store: Store) -> None:
        self._config = config
        self._store = store
        self._node_id = node_id_of(config.acceptor_id)
        self._applied_end = 0
        self._next_check_at = -inf

    def check(self, now: float) -> Entry | None:
        """If a quota is exceeded and this node's NOSPACE alarm is off, return the entry that activates the alarm."""
        store = self._store
        if now < self._next_check_at or store.applied_end == self._applied_end:
            return None
        self._applied_end = store.applied_end
        self._next_check_at = now + _QUOTA_CHECK_INTERVAL_S
        if store.is_within_quotas(database_bytes=self._config.quota_bytes, index_bytes=self._config.index_quota_bytes):
            return None
        if AlarmMember(memberID=self._node_id, alarm=NOSPACE) in store.alarms():
            return None
        self._next_check_at = now + _ALARM_RETRY_S
        return Entry(
            credential=INTERNAL_CREDENTIAL,
            alarm=AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=self._node_id, alarm=NOSPACE),
        )


class BatchCommitter:
    """Commits what several iterations of the node's loop have applied in one SQLite transaction.

    The log is the durable copy, and slots lost in a crash are applied again. Committing every iteration would only add
    latency and rewrite the rows of frequently changed keys.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self.next_deadline = inf
        self._bytes = 0

    def on_applied(self, now: float, *, size_bytes: int) -> None:
        """Schedule a commit: after the usual interval, or immediately if the transaction has grown large."""
        self._bytes += size_bytes
        if self.next_deadline == inf:
            self.next_deadline = now + _COMMIT_INTERVAL_S
        if self._store.changes_since_sqlite_commit >= _COMMIT_ROWS_MAX or self._bytes >= _COMMIT_BYTES_MAX:
            self.next_deadline = now

    def run_due(self, now: float) -> None:
        """Commit if the deadline has passed."""
        if now >= self.next_deadline:
            self._store.commit_to_sqlite()
            self.next_deadline, self._bytes = inf, 0


class GarbageCollectionScheduler:
    """Deletes compacted rows and then vacuums free pages, in steps small enough not to delay clients."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._compacted_revision = store.compacted_revision
        self._key_change_count = store.key_change_count  # its growth measures the write rate
        self.next_deadline = -inf  # resumes a collection that a restart interrupted

    def run_due(self, now: float) -> None:
        """Run one step if due. Steps grow with the write rate, so that collection also finishes on a busy replica."""
        store = self._store
        if store.compacted_revision != self._compacted_revision:
            self._compacted_revision, self._key_change_count = store.compacted_revision, store.key_change_count
            # Delay the first step, which could delete just-applied changes that watchers have yet to read.
            self.next_deadline = now + _GC_INTERVAL_S
        if now < self.next_deadline:
            return
        new_rows = min(store.key_change_count - self._key_change_count, _GC_EXTRA_ROWS_MAX)
        self._key_change_count = store.key_change_count
        more = store.collect_garbage(rows_max=_GC_ROWS + new_rows) or store.vacuum(pages_max=_VACUUM_PAGES_MAX)
        self.next_deadline = now + _GC_INTERVAL_S if more else inf
        if not more:
            store.checkpoint()  # the file shrinks only at a checkpoint of SQLite's WAL


class MaintenanceScheduler:
    """Runs the maintenance tasks. `first_slot` and `log_bytes` describe the log at start-up."""

    def __init__(self, config: ReplicaConfig, store: Store, *, first_slot: Slot, log_bytes: int) -> None:
        self.log_retention = LogRetention(
            slots_max=config.log_slots_max,
            bytes_max=config.log_bytes_max,
            first_slot=first_slot,
            applied_end=Slot(store.applied_end),
            log_bytes=log_bytes,
        )
        self._store = store
        self._slot_sampler = CounterSampler(age_s=config.session_ttl_s)
        self._compactor = AutoCompactor(config.history)
        self._collector = GarbageCollectionScheduler(store)
        self._quota = QuotaMonitor(config, store)
        self._committer = BatchCommitter(store)
        self._truncation_target = first_slot

    def take_due_commands(self, now: float) -> Iterator[Entry]:
        """Yield the session expiries and compactions for the leader to propose. Losing or repeating one is safe."""
        store = self._store
        slot = self._slot_sampler.poll(now, counter=store.applied_end)
        if slot is not None and store.has_session_unused_since(slot):
            yield Entry(expire_sessions=ExpireSessions(unused_since_slot=slot))
        revision = self._compactor.poll(now, revision=store.revision, compacted_revision=store.compacted_revision)
        if revision is not None:
            yield Entry(credential=INTERNAL_CREDENTIAL, compaction=CompactionRequest(revision=revision))

    def on_leadership_changed(self) -> None:
        """Reset the timers that run only on the leader."""
        self._slot_sampler.reset()
        self._compactor.on_leadership_changed()

    def on_applied(self, now: float, *, size_bytes: int) -> None:
        """Record that this iteration of the node's loop applied slots with a total size of `size_bytes`."""
        self._committer.on_applied(now, size_bytes=size_bytes)
        self.log_retention.on_applied(Slot(self._store.applied_end), size_bytes=size_bytes)

    def prepare_truncation(self) -> Slot | None:
        """Return the log's new first slot, if any, after making the effects of all earlier slots durable."""
        target = self.log_retention.first_slot  # the oldest slot to keep
        if target == self._truncation_target:
            return None
        self._truncation_target = target
        if target > self._store.durable_end:
            self._store.checkpoint()
        return min(target, Slot(self._store.durable_end))

    def run_due(self, now: float) -> Entry | None:
        """Run the due tasks, and return an alarm to propose, if any. Never call while a slot is partly applied."""
        self._collector.run_due(now)
        alarm = self._quota.check(now)
        self._committer.run_due(now)
        return alarm

    def next_deadline(self) -> float:
        """Return the time at which the next task is due, assuming that no more slots are applied."""
        return min(
            self._slot_sampler.next_deadline,
            self._compactor.next_deadline,
            self._collector.next_deadline,
            self._committer.next_deadline,
        )
