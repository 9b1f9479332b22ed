"""Decides when a node commits and checkpoints its state, deletes compacted rows and truncates its log.

A *commit* ends the state's SQLite transaction, and a *checkpoint* makes the committed state durable. *Garbage
collection* (GC) deletes the rows that a compaction has made obsolete.

Each node does this work at its own pace, driven by `Maintainer`. None of it changes a key or involves a peer.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from kvstore.paxos.types import Slot
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.storage.log_truncation import LogRetention
from kvstore.replica.storage.quota import Pressure, Quota
from kvstore.state.store import StoreMaintainer

# Applied slots are committed once one of these three limits is reached: on their age, rows or bytes. The commit waits
# while a slot is partly applied or a checkpoint is running.
_COMMIT_INTERVAL_S: Final = 0.1
_COMMIT_ROWS_MAX: Final = 2048
_COMMIT_BYTES_MAX: Final = 4 << 20
# The commit interval for slots that only keep leases alive. It is long because such slots keep coming as long as a
# lease exists, and each commit rewrites whole pages. An even longer interval would save few disk writes, and a crash
# would lose more uncommitted slots, which the node must then decide again.
_IDLE_COMMIT_INTERVAL_S: Final = 5.0

_GC_INTERVAL_S: Final = 0.01  # the pause between two steps of garbage collection
# The base number of rows that a step of garbage collection searches. For each row written since the previous step, the
# step searches two additional rows. One would not be enough to keep up with the writes, because some steps only delete
# and search nothing.
_GC_ROWS: Final = 256
_GC_EXTRA_ROWS_MAX: Final = 4096  # the most rows that a step collects in addition to `_GC_ROWS`
# Deleting rows changes pages all over the file, which the next checkpoint must write separately (see
# `ScatteredWrites`). Collection limits the number of these disk writes per checkpoint, and adapts the limit to the
# disk. This is the initial and the lowest limit. A slow cloud volume needs a quarter of a second for this many writes.
_GC_WRITES_MIN: Final = 32
_GC_CHECKPOINT_S: Final = 0.07  # the target duration of a checkpoint during collection
_GC_OWED_BYTES_MAX: Final = 4 * _COMMIT_BYTES_MAX  # bounds the wait of the writes that follow a huge delete


class GarbageCollectionScheduler:
    """Deletes compacted rows and then vacuums free pages, in steps small enough not to delay clients.

    No slot is applied during a checkpoint, so checkpoints must stay short. Garbage collection makes them longer, by an
    amount that depends on the disk and on how scattered the deleted rows are. The store estimates in `ScatteredWrites`
    how many separate disk writes the deletions add to the next checkpoint, and this scheduler limits that number. The
    limit starts low, and is then adapted so that a checkpoint takes about `_GC_CHECKPOINT_S`. After each checkpoint,
    collection pauses for twice the checkpoint's duration, to leave the disk to clients.

    Clients can produce garbage faster than it is collected at that pace. Once the garbage reaches the level
    `Pressure.KEEP_PACE`, collection is *urgent*. It no longer pauses, and it must delete two bytes for each byte that
    is written, even if that exceeds the limit on disk writes. The bytes that it has yet to delete are *owed*. Deleting
    one byte per written byte would only stop the garbage from growing. The second byte removes the garbage that piled
    up while collection was paused for a backup or a snapshot.
    """

    def __init__(self, store: StoreMaintainer, quota: Quota) -> None:
        self._store = store
        self._quota = quota
        self._compacted_revision = store.compacted_revision  # the store's compacted revision at the previous step
        self._key_change_count = store.key_change_count  # the count at the previous step, to measure the write rate
        self._written_bytes = self._count_written_bytes()
        self._writes = store.scattered_writes
        self._writes.limit = float(_GC_WRITES_MIN)
        # The limit on disk writes per checkpoint, as adapted to this disk. Each step copies it to `_writes.limit`.
        self._writes_max = float(_GC_WRITES_MIN)
        # When the next step is due, or inf while collection is idle. The first step is due at once, because a restart
        # may have interrupted a collection.
        self.next_deadline = -inf

    @property
    def must_wake(self) -> bool:
        """Whether collection is idle, but has new work.

        There is new work after a compaction. There is also work if a client's request, such as `Defragment`, has
        reached the limit on disk writes while freeing space. That request can continue only after a checkpoint.
        """
        is_compacted = self._store.compacted_revision != self._compacted_revision
        return self.next_deadline == inf and (is_compacted or self._writes.is_at_limit)

    def run_due(self, now: float, *, is_leader: bool = False) -> bool:
        """Run one step of garbage collection if one is due, and return whether a checkpoint must follow.

        A checkpoint must follow when a step has reached the limit on disk writes. It must also follow when collection
        has finished, because only a checkpoint shrinks the database file.

        The more keys have changed since the previous step, the more rows a step handles, up to a limit. That way,
        collection also finishes on a busy replica.
        """
        store = self._store
        if self.must_wake:
            self.next_deadline = now
            self._key_change_count = store.key_change_count
        pressure = self._quota.pressure()
        is_urgent = pressure >= Pressure.KEEP_PACE
        self._charge_for_new_rows(is_urgent=is_urgent)
        if now < self.next_deadline and not is_urgent:
            return False

        extra_rows = min(2 * (store.key_change_count - self._key_change_count), _GC_EXTRA_ROWS_MAX)
        self._key_change_count = store.key_change_count
        self._writes.limit = self._writes_max
        # If there was a compaction since the previous step, do not collect its garbage until the next step. That
        # garbage may include changes that were just applied, and that watchers have yet to read.
        with store.pin(self._compacted_revision):
            has_more = store.collect_garbage(
                rows_max=_GC_ROWS + (_GC_EXTRA_ROWS_MAX if is_urgent else extra_rows),
                ignore_pause=is_leader and pressure >= Pressure.ABORT_TRANSFERS,
                delete_at_once=pressure >= Pressure.SAVE_ROOM,
            )
            if not has_more:
                has_more = store.vacuum()
        if not store.has_garbage or store.is_garbage_collection_blocked:
            # Collection has finished, or is blocked. Client writes wait while `owed_bytes` is positive, so reset it.
            # Otherwise they would wait for the end of the read or snapshot transfer that blocks collection.
            self._writes.owed_bytes = 0
        self._compacted_revision = store.compacted_revision

        if not has_more:
            self.next_deadline = inf
            # Start low again, because the disk may be slower at the next collection.
            self._writes.limit = _GC_WRITES_MIN
            self._writes_max = _GC_WRITES_MIN
            return True
        self.next_deadline = now + _GC_INTERVAL_S
        return self._writes.count >= self._writes.limit

    def _charge_for_new_rows(self, *, is_urgent: bool) -> None:
        """Update `owed_bytes`, the amount of garbage that must be deleted to make up for new writes.

        While collection is urgent, add two bytes for each byte that was written since the previous call. Otherwise
        nothing is owed.
        """
        written_bytes = self._count_written_bytes()
        new_bytes = max(written_bytes - self._written_bytes, 0)  # installing a snapshot can lower the total
        self._written_bytes = written_bytes
        owed_bytes = max(self._writes.owed_bytes, 0) + 2 * new_bytes
        self._writes.owed_bytes = min(owed_bytes, _GC_OWED_BYTES_MAX) if is_urgent else 0

    def _count_written_bytes(self) -> int:
        """Return a running total of the bytes in rows. Its growth between two calls is the amount that was written."""
        index = self._store.key_index
        return index.live_bytes + index.history_in_database.total_bytes

    def on_checkpointed(self, now: float, *, duration_s: float) -> None:
        """Adjust garbage collection after a checkpoint that took `duration_s`.

        The limit on disk writes is adapted, so that a checkpoint takes about `_GC_CHECKPOINT_S`. Collection is also
        paused for twice `duration_s`, although urgent collection ignores that pause. Nothing is adapted or paused if
        collection is idle, or if it added fewer than `_GC_WRITES_MIN` disk writes to the checkpoint.
        """
        if self._writes.count >= _GC_WRITES_MIN and self.next_deadline < inf:
            factor = _GC_CHECKPOINT_S / max(duration_s, _GC_CHECKPOINT_S / 2)  # the factor is at most 2
            self._writes_max = max(self._writes.count * factor, _GC_WRITES_MIN)
            # A limit of 0 stops all deletion until the next step, including deletion that a client has requested.
            self._writes.limit = 0
            self.next_deadline = now + 2 * duration_s
        self._writes.clear()


class DiskScheduler:
    """Schedules this node's commits, checkpoints, garbage collection and log truncation.

    The slots that several iterations of the loop have applied are committed together, in one SQLite transaction.
    Delaying the commit is safe because the log is the durable copy: if a crash loses uncommitted slots, they are
    applied again. A commit in every iteration would only add latency, and would write the rows of frequently changed
    keys more often.

    Args:
        commit: Commits the applied slots. This is `Replica.commit_state`.
        first_slot: The oldest slot in the log at start-up.
        log_bytes: The size of the log at start-up.

    Attributes:
        due_at: When to call `prepare_truncation` and `run_due`.
        needs_checkpoint: Whether to call `begin_checkpoint`.
        checkpointing_since: When the checkpoint in progress began, or inf if there is none.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        store: StoreMaintainer,
        quota: Quota,
        *,
        commit: Callable[[], None],
        first_slot: Slot,
        log_bytes: int,
    ) -> None:
        self._commit = commit
        self.log_retention = LogRetention(
            slots_max=config.log_slots_max,
            bytes_max=config.log_bytes_max,
            first_slot=first_slot,
            applied_end=Slot(store.applied_end),
            log_bytes=log_bytes,
        )
        self._store = store
        self._collector = GarbageCollectionScheduler(store, quota)
        self._commit_at = inf  # when the next commit is due; inf while no applied slot waits for a commit
        self._uncommitted_bytes = 0
        self.due_at = -inf
        self.needs_checkpoint = False
        self.checkpointing_since = inf
        self._truncation_target = first_slot  # the slot that `prepare_truncation` last returned

    @property
    def is_collection_owed(self) -> bool:
        """Whether new writes should wait for garbage collection to catch up.

        While collection is urgent, each byte that is written obliges it to delete two bytes of garbage. This property
        is true while some of those bytes (`owed_bytes`) have yet to be deleted.
        """
        return self._store.scattered_writes.owed_bytes > 0

    def wake_collector(self, now: float, *, has_history_grown: bool) -> None:
        """Make garbage collection due now if it has new work, or if the history has grown.

        Growth of the history matters because it can make collection urgent, and urgent collection does not pause
        between its steps.
        """
        if has_history_grown or self._collector.must_wake:
            self.due_at = now

    def on_applied(self, now: float, *, size_bytes: int, is_idle: bool) -> None:
        """Record that this iteration of the node's loop applied slots with a total size of `size_bytes`.

        `is_idle` says that the slots only renewed leases or advanced the lease clock. Such slots may wait longer for
        their commit.
        """
        self._uncommitted_bytes += size_bytes
        has_many_rows = self._store.changes_since_sqlite_commit >= _COMMIT_ROWS_MAX
        # During garbage collection, do not use the long commit interval, because the deletions would pile up in the
        # open transaction.
        is_collecting = self._collector.next_deadline < inf
        if has_many_rows or self._uncommitted_bytes >= _COMMIT_BYTES_MAX:
            commit_at = now
        elif is_idle and not is_collecting:
            commit_at = now + _IDLE_COMMIT_INTERVAL_S
        else:
            commit_at = now + _COMMIT_INTERVAL_S
        if commit_at < self._commit_at:
            self._commit_at = commit_at
            self.due_at = min(self.due_at, commit_at)

        self.log_retention.on_applied(Slot(self._store.applied_end), size_bytes=size_bytes)
        if self.log_retention.first_slot != self._truncation_target:
            self.due_at = now

    def on_snapshot_installed(self) -> None:
        """Schedule the truncation of the log up to the end of the snapshot that has just been installed."""
        self.log_retention.on_snapshot_installed(Slot(self._store.applied_end))
        self.due_at = -inf

    def prepare_truncation(self) -> Slot | None:
        """Return the slot below which to truncate the log now, or None if no truncation is due.

        Slots may be deleted only once the state that results from them is durable. If a truncation has to wait for
        that, request a checkpoint and return None.
        """
        target = self.log_retention.first_slot
        if target == self._truncation_target:
            return None
        if target > self._store.durable_end:
            self.needs_checkpoint = True
            return None
        self._truncation_target = target
        return target

    def run_due(self, now: float, *, is_leader: bool) -> None:
        """Do each of these tasks if it is due: collect garbage, commit the applied slots, and request a checkpoint.

        Call this only while the store's phase is one of `WRITABLE_PHASES`, and so not during a slot or a checkpoint.
        """
        has_collected = self._collector.run_due(now, is_leader=is_leader)
        if now >= self._commit_at:
            self._commit()
            self._commit_at = inf
            self._uncommitted_bytes = 0
        if has_collected or self._store.is_checkpoint_due():
            self.needs_checkpoint = True

        if self.is_collection_owed:
            self.due_at = now
        else:
            self.due_at = min(self._collector.next_deadline, self._commit_at)

    def begin_checkpoint(self, now: float) -> Callable[[], None]:
        """Commit the applied slots, and return the function that performs the checkpoint.

        Run that function outside the loop, because it waits for the disk. Call `end_checkpoint` once it has returned.
        """
        self.needs_checkpoint = False
        self.checkpointing_since = now
        self._commit_at = inf
        self._uncommitted_bytes = 0
        self._commit()
        return self._store.begin_checkpoint()

    def end_checkpoint(self, now: float) -> None:
        """Record that the checkpoint has ended, and make the tasks that have waited for it due."""
        self._collector.on_checkpointed(now, duration_s=now - self.checkpointing_since)
        self.checkpointing_since = inf
        self._store.end_checkpoint()
        self.due_at = -inf
