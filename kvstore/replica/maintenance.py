"""Where a counter stood so long ago, by this node's clock.

A leader decides by it what is old: sessions that were not used since, history that nobody can ask for any more. Its
clock alone says when, the log carries out what (L8, L14). It notes the counter now and then. A new leader knows nothing
of the past and begins to wait anew, so nothing ever goes early.

How much history stays readable: the leader proposes a compaction when there is more than was asked for.

By time, the newest revision that is old enough is compacted at, some times in each such period. By number, the history
is let grow by a tenth before it is cut, so that a busy cluster does not spend a slot on every write.

The quota: a replica whose state has outgrown it raises the NOSPACE alarm, and then every replica refuses what grows.

Nobody counts what a write costs. The size is looked at now and then while something is written, so what comes in
between is still let in.

When the state is committed: several turns share a transaction of it.

The log is the durable copy. What a crash takes back of the state is applied once more from there, so a commit with each
turn would buy nothing; it would cost a client that waits for its one put the time of it, and a busy replica a row for
each change of a key that is changed again soon.

Room for what comes: after a compaction each replica deletes what it let go, and then gives free pages back.

A little at a time, with pauses, so that clients do not notice; but never less than what was written meanwhile, or a
busy replica would not get to the end of it.

What a replica does without being asked.

It saves the state, keeps it small and cuts the log. While it leads, it also lets go of what has become old: sessions
that nobody uses, and history that nobody was promised. That goes through the log, since all replicas must agree on it
(L8).
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from math import inf
from typing import Final

from kvproto.command_pb2 import Entry, ExpireSessions
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmMember, AlarmRequest, CompactionRequest

from kvstore.paxos.types import NodeId, Slot
from kvstore.replica.log_truncation import LogRetention
from kvstore.state.store import Store

__all__ = [
    "RETAIN_ALL",
    "AutoCompactor",
    "BatchCommitter",
    "CounterSampler",
    "GarbageCollector",
    "HistoryRetention",
    "MaintenanceScheduler",
    "QuotaMonitor",
]

_SAMPLES_PER_AGE: Final = 8


class CounterSampler:
    """Remembers where a counter stood. ``age_s``: for how many seconds at least, before ``due`` tells it."""

    def __init__(self, *, age_s: float) -> None:
        self._age_s = age_s
        self._samples: deque[tuple[float, int]] = deque()
        self.next_deadline = inf
        """From when on ``due`` has something to do, on a leader that has asked before."""

    def reset(self) -> None:
        """This node leads no more: what it remembers is dropped."""
        self._samples.clear()
        self.next_deadline = inf

    def poll(self, now: float, *, counter: int) -> int | None:
        """Where the counter stood ``age_s`` ago, or a little earlier. For leaders only.

        None where that was told before, or is not known yet. ``counter`` is where it stands now.
        """
        if self._samples and now < self.next_deadline:
            return None
        old_value = None
        if not self._samples or now >= self._samples[-1][0] + self._age_s / _SAMPLES_PER_AGE:
            self._samples.append((now, counter))
        if now >= self._samples[0][0] + self._age_s:
            _, old_value = self._samples.popleft()
        self.next_deadline = min(
            self._samples[-1][0] + self._age_s / _SAMPLES_PER_AGE, self._samples[0][0] + self._age_s
        )
        return old_value


_REVISIONS_STEP_MIN = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryRetention:
    """At least this much: so many seconds, or the newest so many revisions. Neither: all of it."""

    seconds: float | None = None
    revisions: int | None = None

    def __post_init__(self) -> None:
        assert self.seconds is None or self.revisions is None, "history is kept by time or by number"


RETAIN_ALL = HistoryRetention()


class AutoCompactor:
    """Knows when to compact, and at which revision."""

    def __init__(self, retention: HistoryRetention) -> None:
        self._sampler = None if retention.seconds is None else CounterSampler(age_s=retention.seconds)
        self._revisions = retention.revisions
        self._proposed_revision = 0

    def on_leadership_lost(self) -> None:
        self._proposed_revision = 0
        if self._sampler is not None:
            self._sampler.reset()

    def poll(self, now: float, *, revision: int, compacted_revision: int) -> int | None:
        """The revision to compact at now, each only once. For leaders only."""
        step = 1
        if self._sampler is not None:
            target = self._sampler.poll(now, counter=revision)
        elif self._revisions is not None:
            target = revision - self._revisions
            step = max(self._revisions // 10, _REVISIONS_STEP_MIN)
        else:
            return None
        if target is None or target < max(compacted_revision, self._proposed_revision) + step:
            return None
        self._proposed_revision = target
        return target

    @property
    def next_deadline(self) -> float:
        """When ``due`` may have something to say, if nothing is written before."""
        return inf if self._sampler is None else self._sampler.next_deadline


_QUOTA_CHECK_INTERVAL_S = 0.1
_ALARM_RETRY_S = 2.0
"""How long an alarm may be on its way."""


class QuotaMonitor:
    """``bytes_max``: of the state's pages in use, without the free ones; None: no quota."""

    def __init__(self, store: Store, node_id: NodeId, *, bytes_max: int | None) -> None:
        self._store = store
        self._node_id = node_id
        self._bytes_max = bytes_max
        self._applied_end = 0
        self._next_check_at = float("-inf")

    def check(self, now: float) -> Entry | None:
        """What must be written now, if the state is too large and the cluster does not know it yet."""
        store = self._store
        if self._bytes_max is None or now < self._next_check_at or store.applied_end == self._applied_end:
            return None
        self._applied_end = store.applied_end
        self._next_check_at = now + _QUOTA_CHECK_INTERVAL_S
        if store.size_in_use_bytes() <= self._bytes_max:
            return None
        if AlarmMember(memberID=self._node_id, alarm=NOSPACE) in store.alarms():
            return None
        self._next_check_at = now + _ALARM_RETRY_S
        return Entry(alarm=AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=self._node_id, alarm=NOSPACE))


_COMMIT_INTERVAL_S: Final = 0.1
_COMMIT_ROWS_MAX: Final = 2048
_COMMIT_BYTES_MAX: Final = 4 << 20


class BatchCommitter:
    """Has the store commit after a tenth of a second, or sooner where much has changed (L13)."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.next_deadline = inf
        """When ``work`` has something to do."""
        self._bytes = 0

    def on_applied(self, now: float, *, size_bytes: int) -> None:
        """A turn of the store has ended; its batches had so many bytes."""
        self._bytes += size_bytes
        if self.next_deadline == inf:
            self.next_deadline = now + _COMMIT_INTERVAL_S
        if self._store.uncommitted_rows >= _COMMIT_ROWS_MAX or self._bytes >= _COMMIT_BYTES_MAX:
            self.next_deadline = now

    def run_due(self, now: float) -> None:
        """Commits if it is time. Between the store's turns, when everybody has been answered."""
        if now >= self.next_deadline:
            self._store.commit()
            self.next_deadline, self._bytes = inf, 0


_GC_ROWS = 128
_GC_EXTRA_ROWS_MAX = 4096
_VACUUM_PAGES_MAX = 16
_GC_INTERVAL_S = 0.01


class GarbageCollector:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._compacted_revision = store.compacted_revision
        self._rows_end = store.rows_end
        self.next_deadline = -inf
        """When ``work`` has something to do; what was under way before a restart goes on at once."""

    def run_due(self, now: float) -> None:
        """Does a little if it is time. Between the store's turns."""
        store = self._store
        if store.compacted_revision != self._compacted_revision:
            self._compacted_revision, self._rows_end = store.compacted_revision, store.rows_end
            self.next_deadline = (
                now + _GC_INTERVAL_S
            )  # a later turn: those who watch still read what this one has changed
        if now < self.next_deadline:
            return
        new_rows = min(store.rows_end - self._rows_end, _GC_EXTRA_ROWS_MAX)
        self._rows_end = store.rows_end
        more = store.collect_garbage(rows_max=_GC_ROWS + new_rows) or store.vacuum(pages_max=_VACUUM_PAGES_MAX)
        self.next_deadline = now + _GC_INTERVAL_S if more else inf
        if not more:
            store.checkpoint()  # until then, the file is as large as it was


class MaintenanceScheduler:
    """``retention`` says how much of the log is kept, ``history`` how much of the store's past."""

    def __init__(
        self,
        store: Store,
        retention: LogRetention,
        *,
        node_id: NodeId,
        session_ttl_s: float,
        history: HistoryRetention,
        quota_bytes: int | None,
    ) -> None:
        self.retention = retention
        self._store = store
        self._slot_sampler = CounterSampler(age_s=session_ttl_s)
        self._compactor = AutoCompactor(history)
        self._collector = GarbageCollector(store)
        self._quota = QuotaMonitor(store, node_id, bytes_max=quota_bytes)
        self._committer = BatchCommitter(store)
        self._truncation_target = retention.first_slot

    # Leading

    def take_due(self, now: float) -> Iterator[Entry]:
        """The entries that a leader has to propose now. They may be lost, and they may be applied twice."""
        store = self._store
        slot = self._slot_sampler.poll(now, counter=store.applied_end)
        if slot is not None and store.has_session_unused_since(slot):
            yield Entry(expire_sessions=ExpireSessions(unused_since_slot=slot))
        revision = self._compactor.poll(now, revision=store.revision, compacted_revision=store.compacted_revision)
        if revision is not None:
            yield Entry(compaction=CompactionRequest(revision=revision))

    def on_leadership_lost(self) -> None:
        self._slot_sampler.reset()
        self._compactor.on_leadership_lost()

    # At any time

    def on_applied(self, now: float, *, size_bytes: int) -> None:
        """A turn of the store has ended; its batches had so many bytes."""
        self._committer.on_applied(now, size_bytes=size_bytes)
        self.retention.on_applied(Slot(self._store.applied_end), size_bytes=size_bytes)

    def prepare_truncation(self) -> Slot | None:
        """Where the log should begin from now on, if there is news of it: what lies below is in the durable state."""
        target = self.retention.first_slot
        if target == self._truncation_target:
            return None
        self._truncation_target = target
        if target > self._store.durable_end:
            self._store.checkpoint()
        return min(target, Slot(self._store.durable_end))

    def run_due(self, now: float) -> Entry | None:
        """Does what it is time for, when everybody has been answered. Returns an alarm that must be raised, if any."""
        self._collector.run_due(now)
        alarm = self._quota.check(now)
        self._committer.run_due(now)
        return alarm

    def next_deadline(self) -> float:
        """When there is something to do, if nothing is applied before."""
        return min(
            self._slot_sampler.next_deadline,
            self._compactor.next_deadline,
            self._collector.next_deadline,
            self._committer.next_deadline,
        )
