"""Enforces the storage quotas. The leader does this by limiting how many bytes each batch may add.

The database's quota counts the bytes of the rows that are kept. It does not count SQLite's pages, because how full the
pages are depends on the order of past writes. Two kinds of rows do not count against the quota, as long as all rows
together take less than twice the quota:

- *Garbage*: rows that are compacted but not yet deleted. Because garbage does not count, garbage collection can give
  way to writes. It can also pause for a *transfer*, which is a backup or a snapshot that is being sent.
- History that *yields* to the quota, which means that it is compacted early if writes need the space. Because such
  history does not count, it need not be compacted in advance. It is compacted only after writes have really used up the
  space.

The space between the quota and twice the quota is the *reserve*. `Pressure` says how much of the reserve is taken, and
so how urgent garbage collection is.

The key index has a quota too. That quota bounds memory, so its reserve lies below the quota instead of above it. The
index's reserve is a quarter of the memory that the current keys leave free. History that yields is compacted once it
reaches into that reserve.

Replicas collect garbage at their own pace and may have different quotas. If each replica checked its own quota when it
applied a command, they could get different results. Instead, the leader writes into each batch how many bytes the batch
may add (`quota_room`). `kvstore.state.alarms` charges the commands against that number, with the same result on every
replica.

Folders can have quotas too (`kvstore.state.limits.folder_quotas`). While the store has space for all that those quotas
still allow, the puts in those folders are exempt from `quota_room`. The number is a cautious estimate, which includes
writes in flight that a full folder will reject, so it could otherwise refuse the writes of another folder.
"""

import weakref
from collections.abc import Collection, Iterable, Iterator
from enum import IntEnum
from math import inf
from typing import Final, NamedTuple

from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmRequest

from kvstore.paxos.types import node_id_of
from kvstore.replica.config import ReplicaConfig
from kvstore.state.auth.access_control import Auth
from kvstore.state.limits.quota import added_bytes, drop_values, possible_rows, row_bytes
from kvstore.state.mvcc.history_size import HistorySize
from kvstore.state.store import StoreMaintainer
from kvstore.state.transactions.put_batch import split_entry

# Near the quota, the leader records in each batch how many bytes the batch may add (`quota_room`). While at least this
# many bytes are free under the quota, the leader saves time by leaving that limit out.
_AMPLE_ROOM_BYTES: Final = 256 << 20
# History may always take this fraction of a quota. Discarding so little history would free almost nothing, and would
# keep users from undoing recent changes.
_HISTORY_SHARE_MIN: Final = 1 / 64
# The rate to which writes are slowed at `Pressure.SAVE_ROOM`. It is about a tenth of the rate at which a small machine
# sends a snapshot.
_SLOWED_BYTES_PER_S: Final = 4 << 20
# The key index has a quota on its memory. Of the memory that the current keys leave free under that quota, this
# fraction is reserved for garbage. History may use the rest.
_INDEX_RESERVE_SHARE: Final = 1 / 4
# If deletes leave less than this fraction of a quota before writes are refused, history is compacted at once. Waiting
# for the next write would get that write refused, because freeing the space takes time.
_WRITABLE_SHARE_MIN: Final = 1 / 16


class Pressure(IntEnum):
    """How urgent garbage collection is. Each value is the number of eighths of the reserve that garbage has filled.

    The *reserve* is the extra space that a quota allows for garbage (see the module's docstring). Writes are refused
    once the reserve is full.

    Under a heavy write load, the garbage levels off at `KEEP_PACE`. A transfer (a backup or a snapshot) pauses garbage
    collection. The writes that arrive during a transfer may therefore fill the reserve further, up to
    `ABORT_TRANSFERS`.
    """

    NONE = 0
    KEEP_PACE = 1
    """Garbage collection must delete more bytes than are written, and writes wait until it has."""
    SAVE_ROOM = 2
    """Writes are slowed so that a running transfer can finish. A new transfer first waits for garbage collection."""
    ABORT_TRANSFERS = 6
    """A leader collects garbage even during a transfer, which makes the transfer fail."""


def _pressure(*, garbage_bytes: int, room_bytes: float, reserve_bytes: float) -> Pressure:
    """Return the pressure on one quota. `room_bytes` is how much more can be written before writes are refused."""
    room_bytes = max(room_bytes, 0)
    if not garbage_bytes or room_bytes >= reserve_bytes:
        return Pressure.NONE
    # Part of the reserve may be taken by rows that are not garbage. Garbage collection cannot free that part, so
    # measure the pressure against the rest of the reserve: the free space plus the garbage.
    reserve_bytes = min(reserve_bytes, room_bytes + garbage_bytes)
    eighths = 8 * (1 - room_bytes / reserve_bytes)
    return max(level for level in Pressure if level <= eighths)


class HistoryLimit(NamedTuple):
    """A limit on the history's size in the database or in the key index."""

    history: HistorySize
    bytes_max: float


class _Demand:
    """Decides whether writes need the space of a history that exceeds its budget.

    A delete can make the history exceed its budget, for example by adding a tombstone for each key. Compacting then
    would discard the deleted values just when their owner may want them back. So puts may first use up the space that
    was free before the delete.
    """

    def __init__(self) -> None:
        self._written_bytes_max: float | None = None  # `written_bytes` may reach this value without a compaction

    def needs_space(self, *, written_bytes: int, free_bytes: float, deletion_bytes: float) -> bool:
        """Return whether the history must be compacted to fit its budget. Call this regularly.

        Args:
            written_bytes: A size that puts increase, and that deletes do not increase.
            free_bytes: The unused part of the budget, which is negative if the history exceeds the budget.
            deletion_bytes: How much the stored deletions have reduced `free_bytes`. A node that has just started has
                not seen how much was free before a delete, and works it out from this number.
        """
        if free_bytes >= 0:
            self._written_bytes_max = written_bytes + free_bytes
        elif self._written_bytes_max is None:
            self._written_bytes_max = written_bytes + max(free_bytes + deletion_bytes, 0)
        return written_bytes > self._written_bytes_max


class Quota:
    """Limits the size of the database and the memory of the key index.

    Attributes:
        history_bytes_min: A history of up to this size is never compacted early to stay within a quota. The value is
            inf if no quota limits the history.
    """

    def __init__(self, config: ReplicaConfig, store: StoreMaintainer) -> None:
        self._config = config
        self._store = store
        self._database_bytes = config.quota_bytes or inf  # the database's quota
        self._index_bytes = config.index_quota_bytes or inf  # the key index's quota
        share = _HISTORY_SHARE_MIN if config.history.yields_to_quota else inf
        # For each quota, how many bytes of history are never compacted early.
        self._database_history_min = share * self._database_bytes
        self._index_history_min = share * self._index_bytes
        self.history_bytes_min = min(self._database_history_min, self._index_history_min)
        self._demand_index = weakref.ref(store.key_index)  # the index whose counters the demands have seen
        self._database_demand = _Demand()
        self._index_demand = _Demand()

    def required_bytes(self) -> int:
        """Return the bytes that count against the database's quota.

        These are the current data and the history that must be kept. History that would be compacted early to free
        space for writes is left out.
        """
        protected_history_bytes = min(self._store.history_bytes(), self._database_history_min)
        return self._store.live_bytes() + int(protected_history_bytes)

    def can_release_kept_history(self) -> bool:
        """Return whether the folders could fill their quotas even if their history were released but not compacted."""
        if self._config.history.yields_to_quota:
            return True
        needed_bytes = sum(folder.free_bytes + folder.history_bytes for folder in self._store.quotas.folders)
        return needed_bytes < min(self._database_bytes - self.required_bytes(), self._index_room_bytes())

    def _index_room_bytes(self) -> float:
        """Return the free bytes under the key index's quota. The result is negative if the quota is exceeded."""
        return self._index_bytes - self._store.index_size_in_use_bytes()

    def _index_history_bytes(self) -> int:
        """Return the memory that uncompacted history takes in the key index."""
        return self._store.key_index.history_in_index.kept_bytes(self._store.compacted_revision)

    def history_budgets(self) -> list[HistoryLimit]:
        """Return the limits on the history's size in the database and in the key index.

        In the database, history may take all the space that the current keys leave free under the quota. In the key
        index, history may take 3/4 of the memory that the current keys leave free. However much the current keys take,
        each limit is at least the fraction `_HISTORY_SHARE_MIN` of its quota. If `HistoryRetention.yields_to_quota` is
        false, both limits are infinite.

        A limit is left out unless writes need the space (see `_Demand`), or would soon be refused for lack of it. Every
        node must call this method regularly, so that a new leader knows what the writes need.

        There are no limits while the NOSPACE alarm is active. Writes are refused anyway, and the operator may need the
        history to undo the writes that caused the alarm.
        """
        if self._demand_index() is not self._store.key_index:  # a snapshot was installed
            self._demand_index = weakref.ref(self._store.key_index)
            self._database_demand = _Demand()
            self._index_demand = _Demand()
        budgets = [budget for budget in (self._database_budget(), self._index_budget()) if budget is not None]
        return [] if self._has_alarm() else budgets

    def _database_budget(self) -> HistoryLimit | None:
        store = self._store
        index = store.key_index
        bytes_max = max(self._database_bytes - store.live_bytes(), self._database_history_min)
        is_needed = self._database_demand.needs_space(
            written_bytes=store.live_bytes() + index.history_in_database.total_bytes - index.tombstone_bytes,
            free_bytes=bytes_max - store.history_bytes(),
            deletion_bytes=index.tombstone_bytes,
        )
        is_nearly_full = self._stored_bytes() > (2 - _WRITABLE_SHARE_MIN) * self._database_bytes
        return HistoryLimit(index.history_in_database, bytes_max) if is_needed or is_nearly_full else None

    def _index_budget(self) -> HistoryLimit | None:
        index = self._store.key_index
        room_bytes = self._index_room_bytes()
        history_bytes = self._index_history_bytes()
        bytes_max = max((room_bytes + history_bytes) * (1 - _INDEX_RESERVE_SHARE), self._index_history_min)
        # Add the memory that garbage collection has freed, so that `written_bytes` does not fall with it.
        collected_bytes = index.history_in_index.total_bytes - index.history_in_index.stored_bytes
        is_needed = self._index_demand.needs_space(
            written_bytes=index.memory_bytes + collected_bytes,
            free_bytes=bytes_max - history_bytes,
            # A deleted key adds all its memory to the history, but only the share outside the reserve to the budget.
            deletion_bytes=history_bytes * _INDEX_RESERVE_SHARE,
        )
        is_nearly_full = room_bytes < _WRITABLE_SHARE_MIN * self._index_bytes
        return HistoryLimit(index.history_in_index, bytes_max) if is_needed or is_nearly_full else None

    def pressure(self) -> Pressure:
        """Return how urgent garbage collection is.

        The `Pressure` is computed separately for the database and for the key index, and the higher value is returned.
        """
        if not self._store.has_garbage:
            return Pressure.NONE
        index = self._store.key_index
        compacted = self._store.compacted_revision
        on_database = _pressure(
            garbage_bytes=index.history_in_database.garbage_bytes(compacted),
            room_bytes=2 * self._database_bytes - self._stored_bytes(),
            reserve_bytes=self._database_bytes,
        )

        index_room_bytes = max(self._index_room_bytes(), 0)
        on_index = _pressure(
            garbage_bytes=index.history_in_index.garbage_bytes(compacted),
            room_bytes=index_room_bytes,
            reserve_bytes=(index_room_bytes + index.history_in_index.stored_bytes) * _INDEX_RESERVE_SHARE,
        )
        return max(on_database, on_index)

    def delay_after_s(self, batch: CommandBatch) -> float:
        """Return how long the next batch must wait after this one, so that a backup or snapshot has time to finish.

        Garbage collection is paused while a backup or a snapshot is being sent, so fast writes would fill the space
        that is reserved for garbage. During such a pause, writes are therefore slowed once the pressure reaches
        `Pressure.SAVE_ROOM`. They are slowed to a fixed rate. If the rate followed the speed of the transfer instead, a
        slow receiver could stop all writes.
        """
        if not self._store.is_garbage_collection_paused or self.pressure() < Pressure.SAVE_ROOM:
            return 0.0
        return min(self._added_bytes([batch]), self._config.batch_bytes_max) / _SLOWED_BYTES_PER_S

    def _stored_bytes(self) -> int:
        """Return the size of all rows, including garbage."""
        return self._store.live_bytes() + self._store.key_index.history_in_database.stored_bytes

    def _has_alarm(self) -> bool:
        return any(alarm.alarm == NOSPACE for alarm in self._store.alarms.all())

    def limit(self, batch: CommandBatch, *, unapplied: Collection[CommandBatch]) -> None:
        """If a quota is nearly reached, set `batch.quota_room`, which limits how many bytes the batch may add.

        `unapplied` are the batches that were proposed earlier and are not applied yet. The bytes that they will add are
        subtracted first.
        """
        config = self._config
        store = self._store
        is_out_of_space = store.alarms.active and self._has_alarm()
        # While the NOSPACE alarm is active, the batch may add nothing. The exception is when a batch in `unapplied` may
        # clear the alarm. A follower can apply that earlier batch before the leader does, and tell its client that the
        # alarm is cleared. The client's next write must then not be rejected.
        if is_out_of_space and not any(map(_may_end_alarm, unapplied)):
            _reject_without_logging_values(batch)
            return

        index = store.key_index
        stored_bytes = self._stored_bytes()
        if index.memory_bytes > self._index_bytes and self._index_room_bytes() < 0:
            batch.quota_room.SetInParent()  # the batch may add 0 bytes
            can_yield = self._index_history_bytes() > self._index_history_min
        elif self._database_bytes - stored_bytes < _AMPLE_ROOM_BYTES:
            room_bytes = self._database_bytes - self.required_bytes()
            usable_bytes = min(room_bytes, 2 * self._database_bytes - stored_bytes)
            if usable_bytes >= _AMPLE_ROOM_BYTES:
                return
            self._set_room(batch, int(usable_bytes), unapplied)
            # Find out whether compacting history early could still free space. Unlike the limit above, this check does
            # not subtract the bytes of the unapplied batches, because those batches may need the extra space only
            # briefly. For example, once a write that overwrites a key is applied, the old value becomes history, which
            # can be compacted.
            can_yield = min(store.history_bytes(), room_bytes) > self._database_history_min
        else:
            return

        # Only an operator can clear the alarm, so do not raise it while compaction or garbage collection may still free
        # space.
        if config.raises_quota_alarm and not (can_yield or store.has_garbage):
            batch.quota_room.member_id = node_id_of(config.acceptor_id)  # a write that does not fit raises the alarm

    def _set_room(self, batch: CommandBatch, usable_bytes: int, unapplied: Collection[CommandBatch]) -> None:
        """Let `batch` add the part of `usable_bytes` that the unapplied batches will leave."""
        store = self._store
        quotas = store.quotas
        pending_bytes = self._added_bytes(unapplied)
        if quotas.folders:
            # History that yields may be left out. What the folders are still charged for has its space within their
            # quotas, and the rest is compacted when writes need the space.
            held_bytes = store.live_bytes() if self._config.history.yields_to_quota else self.required_bytes()
            room_bytes = int(self._database_bytes) - held_bytes
            reserve_bytes = 2 * int(self._database_bytes) - self._stored_bytes()
            if quotas.free_bytes <= room_bytes and pending_bytes < reserve_bytes:
                batch.quota_room.exempts_folders = True
                usable_bytes = min(room_bytes, reserve_bytes)
        batch.quota_room.size_bytes = max(0, usable_bytes - pending_bytes)

    def _added_bytes(self, unapplied: Collection[CommandBatch]) -> int:
        """Estimate how many bytes these batches will add, leaving out the entries that are certain to be denied.

        A write without permission can reach the leader. A follower still forwards it if the follower has not yet
        learned that the permission was revoked.
        """
        auth = self._store.auth
        index = self._store.key_index
        quotas = self._store.quotas
        entries: Iterable[Entry] = (entry for pending in unapplied for entry in pending.entries)
        # If an unapplied batch may change permissions, count every entry. That batch may grant a permission that a
        # later entry needs, so an entry that the current permissions deny could still succeed.
        if auth.is_enabled and not any(map(_may_change_permissions, unapplied)):
            entries = _without_denied(entries, auth)
        entries = list(entries)
        size_bytes = sum(added_bytes(entry, index) for entry in entries)
        if not quotas.folders or size_bytes <= quotas.free_bytes:
            return size_bytes

        # The folders will reject whatever exceeds their quotas.
        rows = (row for entry in entries for row in possible_rows(entry, index))
        outside_bytes = sum(row_bytes(row.key, row.value_bytes) for row in rows if quotas.folder_of(row.key) is None)
        return min(size_bytes, quotas.free_bytes + outside_bytes)


def _without_denied(entries: Iterable[Entry], auth: Auth) -> Iterator[Entry]:
    """Yield the entries, except those that are certain to be denied. Each put of a put batch is judged separately."""
    for entry in entries:
        command = entry.WhichOneof("command")
        if command is None or auth.permits(entry.principal, getattr(entry, command)) is not False:
            yield entry
        elif command == "put_batch":
            yield from _without_denied(split_entry(entry), auth)


def _may_change_permissions(batch: CommandBatch) -> bool:
    return any(entry.HasField("auth") and not entry.auth.HasField("store_token") for entry in batch.entries)


def _may_end_alarm(batch: CommandBatch) -> bool:
    return any(entry.alarm.action == AlarmRequest.DEACTIVATE or entry.HasField("disk_alarm") for entry in batch.entries)


def _reject_without_logging_values(batch: CommandBatch) -> None:
    """Let a batch add 0 bytes, and strip the values from its puts.

    This is used while the NOSPACE alarm is active. Clients may keep retrying their writes, and the values would fill
    the logs and so the disks. Even deletes could then no longer be logged.

    The leader cannot simply drop the writes. One of them may be the retry of a write that was applied earlier, and the
    retry gets its cached response only by going through the log. Every other stripped write is rejected because of the
    limit of 0 bytes, even if the alarm is cleared before the batch is applied. So no put is ever applied without its
    value.
    """
    batch.quota_room.SetInParent()
    for entry in batch.entries:
        drop_values(entry)
