"""Enforces the storage quotas on the leader, which limits how many bytes each batch may add.

The database's quota counts the bytes of the rows that are kept, not SQLite's pages, whose fill depends on the order of
past writes. Two kinds of rows do not count against the quota, until all rows together take twice the quota:

- *Garbage*: rows that are compacted but not yet deleted. Garbage collection can therefore give way to writes, and pause
  for a *transfer*, which is a backup or a snapshot that is being sent.
- History that *yields* to the quota, which means that it is compacted early if writes need the room. Such history can
  therefore stay until a write has really taken its place.

The room between the quota and twice the quota is the *reserve*. The `Pressure` says how much of the reserve is taken,
and so how urgent garbage collection is.

The key index's quota bounds memory, so its reserve lies below the quota, and history is discarded earlier.

Replicas collect garbage at their own pace and may have different quotas, so they cannot each check a quota when they
apply a command. Instead, the leader writes its remaining room into each batch. `kvstore.state.alarms` charges the
commands to that room, with the same result on every replica.
"""

from collections.abc import Collection, Iterable, Iterator
from enum import IntEnum
from math import inf
from typing import Final, NamedTuple

from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmRequest

from kvstore.paxos.types import node_id_of
from kvstore.replica.config import ReplicaConfig
from kvstore.state.auth.access_control import Auth
from kvstore.state.limits.quota import added_bytes, drop_values
from kvstore.state.mvcc.history_size import HistorySize
from kvstore.state.store import StoreMaintainer
from kvstore.state.transactions.put_batch import split_entry

_AMPLE_ROOM_BYTES: Final = 256 << 20  # with this much room, batches carry no limit, which saves time
# History may always take this share of a quota. Discarding so little would prevent an undo and free almost nothing.
_HISTORY_SHARE_MIN: Final = 1 / 64
_SLOWED_BYTES_PER_S: Final = 4 << 20  # about a tenth of the rate at which a small machine sends a snapshot
# The current keys leave some room under the index's quota. History must keep this share of that room free.
_INDEX_RESERVE_SHARE: Final = 1 / 4


class Pressure(IntEnum):
    """How much of the reserve is taken by garbage, in eighths. Writes are refused once the reserve is full.

    Under heavy writing, garbage settles at `KEEP_PACE`. The room from there to `ABORT_TRANSFERS` is for the writes
    during a backup or a snapshot, which pauses garbage collection.
    """

    NONE = 0
    KEEP_PACE = 1
    """Collection deletes more than is written, and writes wait for that."""
    SAVE_ROOM = 2
    """Writes are slowed so that a running transfer can finish, and a new transfer waits for collection."""
    ABORT_TRANSFERS = 6
    """A leader collects even during a transfer, which then fails."""


def _pressure(*, garbage_bytes: int, room_bytes: float, reserve_bytes: float) -> Pressure:
    """Return the pressure on a quota that refuses writes after another `room_bytes`."""
    room_bytes = max(room_bytes, 0)
    if not garbage_bytes or room_bytes >= reserve_bytes:
        return Pressure.NONE
    reserve_bytes = min(reserve_bytes, room_bytes + garbage_bytes)  # collection cannot free more
    eighths = 8 * (1 - room_bytes / reserve_bytes)
    return max(level for level in Pressure if level <= eighths)


class HistoryLimit(NamedTuple):
    """A limit on the history's size in the database or in the key index."""

    history: HistorySize
    bytes_max: float


class Quota:
    """Limits the size of the database and the memory of the key index.

    Attributes:
        history_bytes_min: The history size that is always allowed, or inf if no quota limits the history.
    """

    def __init__(self, config: ReplicaConfig, store: StoreMaintainer) -> None:
        self._config = config
        self._store = store
        self._database_bytes = config.quota_bytes or inf  # the database's quota
        self._index_bytes = config.index_quota_bytes or inf  # the key index's quota
        share = _HISTORY_SHARE_MIN if config.history.yields_to_quota else inf
        # The bytes of history that never yield to each quota.
        self._database_history_min = share * self._database_bytes
        self._index_history_min = share * self._index_bytes
        self.history_bytes_min = min(self._database_history_min, self._index_history_min)

    def required_bytes(self) -> int:
        """Return the database's size in use, without the history that would yield to writes."""
        protected_history_bytes = min(self._store.history_bytes(), self._database_history_min)
        return self._store.live_bytes() + int(protected_history_bytes)

    def _index_room_bytes(self) -> float:
        """Return the room left under the key index's quota, which is negative if the quota is exceeded."""
        return self._index_bytes - self._store.index_size_in_use_bytes()

    def _index_history_bytes(self) -> int:
        """Return the memory that uncompacted history takes in the key index."""
        return self._store.key_index.history_in_index.kept_bytes(self._store.compacted_revision)

    def history_budgets(self) -> list[HistoryLimit]:
        """Return the limits on the history's size in the database and in the key index.

        History may take all the room that the current keys leave in the database, and 3/4 of that room in the index.

        There is no limit during NOSPACE. Writes are refused anyway, and the operator may want to undo what caused it.
        """
        if self._has_alarm():
            return []
        index = self._store.key_index
        database_bytes = self._database_bytes - self._store.live_bytes()
        index_bytes = (self._index_room_bytes() + self._index_history_bytes()) * (1 - _INDEX_RESERVE_SHARE)
        return [
            HistoryLimit(index.history_in_database, max(database_bytes, self._database_history_min)),
            HistoryLimit(index.history_in_index, max(index_bytes, self._index_history_min)),
        ]

    def pressure(self) -> Pressure:
        """Return the pressure of garbage on the database or on the key index, whichever is higher."""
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
        """Return how long the next batch must wait after this one, so that writes do not outrun a transfer.

        The delay does not depend on the transfer's speed, or a slow receiver could stop all writes.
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
        """Set `batch.quota_room` if a quota is near. The `unapplied` batches, proposed earlier, take room first."""
        config = self._config
        store = self._store
        is_out_of_space = store.alarms.active and self._has_alarm()
        # A follower can apply and acknowledge the end of the alarm before the leader has applied it.
        if is_out_of_space and not any(map(_may_end_alarm, unapplied)):
            _reject_without_logging_values(batch)
            return

        index = store.key_index
        stored_bytes = self._stored_bytes()
        if index.memory_bytes > self._index_bytes and self._index_room_bytes() < 0:
            batch.quota_room.SetInParent()  # a room of 0 bytes
            can_yield = self._index_history_bytes() > self._index_history_min
        elif self._database_bytes - stored_bytes < _AMPLE_ROOM_BYTES:
            room_bytes = self._database_bytes - self.required_bytes()
            usable_bytes = min(room_bytes, 2 * self._database_bytes - stored_bytes)
            if usable_bytes >= _AMPLE_ROOM_BYTES:
                return
            batch.quota_room.size_bytes = max(0, int(usable_bytes) - self._added_bytes(unapplied))
            # Rewrites in flight take room only until they are applied, and the old values have become history.
            can_yield = min(store.history_bytes(), room_bytes) > self._database_history_min
        else:
            return

        # Only an operator can end the alarm, so do not raise it while compaction or collection may still free room.
        if config.raises_quota_alarm and not (can_yield or store.has_garbage):
            batch.quota_room.member_id = node_id_of(config.acceptor_id)  # a write that does not fit raises the alarm

    def _added_bytes(self, unapplied: Collection[CommandBatch]) -> int:
        """Estimate what batches will add, leaving out the entries that will be denied for lack of permission.

        A node that has yet to learn of a revocation still forwards such entries.
        """
        auth = self._store.auth
        index = self._store.key_index
        entries: Iterable[Entry] = (entry for pending in unapplied for entry in pending.entries)
        # A follower can apply a new permission, and accept a write that needs it, before the leader has applied it.
        if auth.is_enabled and not any(map(_may_change_permissions, unapplied)):
            entries = _without_denied(entries, auth)
        return sum(added_bytes(entry, index) for entry in entries)


def _without_denied(entries: Iterable[Entry], auth: Auth) -> Iterator[Entry]:
    """Yield the entries that are not certain to be denied. The puts of a put batch are judged one by one."""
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
    """Give a batch no room and strip its values, so that retries during NOSPACE do not fill the logs.

    Full logs would leave no room for deletes. The writes must still go through the log, because a retry may have a
    cached response. A room of 0 makes sure that all other stripped writes are rejected even if the alarm ends first.
    """
    batch.quota_room.SetInParent()
    for entry in batch.entries:
        drop_values(entry)
