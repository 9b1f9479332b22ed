"""The leader's half of the storage quotas.

Replicas collect garbage at their own pace, so their databases differ in size and cannot each check a quota when they
apply a command. Instead, the leader measures its own database and writes the remaining room into each batch.
`kvstore.state.alarms` charges the commands to that room, with the same result on every replica.

Compacted rows do not count, up to the size of the quota again. Garbage collection can therefore yield to writes and
wait for a backup, and a compaction makes room at once.
"""

from collections.abc import Collection, Iterable, Iterator
from math import inf
from typing import Final, NamedTuple

from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmRequest

from kvstore.paxos.types import node_id_of
from kvstore.replica.config import ReplicaConfig
from kvstore.state.auth import Auth
from kvstore.state.mvcc.history_size import HistorySize
from kvstore.state.put_batch import split_entry
from kvstore.state.reader import StoreReader
from kvstore.state.space import added_bytes, drop_values

# With this much room, batches carry no limit and the database is measured only now and then, which saves time.
_AMPLE_ROOM_BYTES: Final = 256 << 20
_MEASURE_INTERVAL_S: Final = 0.1
_HISTORY_SHARE_MIN: Final = 1 / 64  # of a quota; discarding less would prevent an undo, and free next to nothing


class Room(NamedTuple):
    """What each quota has left: infinite without one, and negative beyond it."""

    database_bytes: float
    index_bytes: float


class HistoryLimit(NamedTuple):
    """A limit on the history's size in the database or in the key index."""

    history: HistorySize
    bytes_max: float


class Quota:
    """Limits the size of the database and the memory of the key index.

    Attributes:
        history_bytes_min: The smallest budget that the history can get; infinite if it has none.
    """

    def __init__(self, config: ReplicaConfig, store: StoreReader) -> None:
        self._config = config
        self._store = store
        self._database_bytes, self._index_bytes = config.quota_bytes or inf, config.index_quota_bytes or inf
        self._history_share_min = _HISTORY_SHARE_MIN if config.history.yields_to_quota else inf
        self.history_bytes_min = self._history_share_min * min(self._database_bytes, self._index_bytes)
        self._ample_until = -inf

    def room(self) -> Room:
        """Measure what the applied slots leave of the quotas."""
        store, quota_bytes = self._store, self._database_bytes
        garbage_bytes = store.key_index.history_in_database.garbage_bytes(store.compacted_revision)
        used_bytes = store.size_in_use_bytes() - min(garbage_bytes, quota_bytes)
        return Room(quota_bytes - used_bytes, self._index_bytes - store.index_size_in_use_bytes())

    def history_budgets(self) -> list[HistoryLimit]:
        """Return the budgets that the history might exceed: half of what the current keys leave of each quota.

        There are none during NOSPACE. Writes are refused anyway, and the operator may want to undo what caused it.
        """
        if not any(map(self._is_exceeded, self._smallest_budgets())) or self._has_alarm():
            return []
        compacted = self._store.compacted_revision
        return [
            HistoryLimit(history, max((room_bytes + history.kept_bytes(compacted)) / 2, bytes_min))
            for (history, bytes_min), room_bytes in zip(self._smallest_budgets(), self.room(), strict=True)
        ]

    def is_short_of_collection(self) -> bool:
        """Return whether garbage has used up half of the space that it can take before writes are refused."""
        index, compacted = self._store.key_index, self._store.compacted_revision
        # In the database, garbage is free up to the size of the quota. In the index, it takes from the room at once.
        if index.history_in_database.garbage_bytes(compacted) > self._database_bytes / 2:
            return True
        index_room_bytes = max(self.room().index_bytes, 0)
        return index.history_in_index.garbage_bytes(compacted) > index_room_bytes

    def _smallest_budgets(self) -> tuple[HistoryLimit, HistoryLimit]:
        index, share = self._store.key_index, self._history_share_min
        return (
            HistoryLimit(index.history_in_database, share * self._database_bytes),
            HistoryLimit(index.history_in_index, share * self._index_bytes),
        )

    def _is_exceeded(self, limit: HistoryLimit) -> bool:
        return limit.history.kept_bytes(self._store.compacted_revision) > limit.bytes_max

    def _has_alarm(self) -> bool:
        return any(alarm.alarm == NOSPACE for alarm in self._store.alarms.all())

    def limit(self, batch: CommandBatch, *, unapplied: Collection[CommandBatch], now: float) -> None:
        """Set `batch.quota_room` if a quota is near. The `unapplied` batches, proposed earlier, take room first."""
        config, store = self._config, self._store
        # A follower can apply and acknowledge the end of the alarm before the leader has applied it.
        if store.alarms.active and self._has_alarm() and not any(map(_may_end_alarm, unapplied)):
            _reject_without_logging_values(batch)
            return
        if now < self._ample_until:
            return
        room = self.room()
        if min(room) >= _AMPLE_ROOM_BYTES:
            self._ample_until = now + _MEASURE_INTERVAL_S
        of_database, of_index = self._smallest_budgets()
        if room.index_bytes < 0:
            batch.quota_room.SetInParent()
            can_yield = self._is_exceeded(of_index)
        elif room.database_bytes < _AMPLE_ROOM_BYTES:
            batch.quota_room.size_bytes = max(0, int(room.database_bytes) - self._added_bytes(unapplied))
            can_yield = self._is_exceeded(of_database)
        else:
            return
        # Only an operator ends the alarm, so it is not raised while room may come back without one.
        if config.raises_quota_alarm and not (can_yield or store.has_garbage):
            batch.quota_room.member_id = node_id_of(config.acceptor_id)

    def _added_bytes(self, unapplied: Collection[CommandBatch]) -> int:
        """Estimate what batches will add, leaving out the entries that will be denied (Permission first).

        A node that has yet to learn of a revocation still forwards such entries.
        """
        auth, index = self._store.auth, self._store.key_index
        entries: Iterable[Entry] = (entry for each in unapplied for entry in each.entries)
        # A follower can apply a new permission, and accept a write that needs it, before the leader has applied it.
        if auth.is_enabled and not any(map(_may_change_permissions, unapplied)):
            entries = _without_denied(entries, auth)
        return sum(added_bytes(entry, index) for entry in entries)


def _without_denied(entries: Iterable[Entry], auth: Auth) -> Iterator[Entry]:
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
    """Keep clients that retry during NOSPACE from filling the logs, which would leave no room for deletes.

    The writes must still be applied, because a retry may have a cached response. A room of 0 makes sure that the others
    are rejected even if the alarm ends first.
    """
    batch.quota_room.SetInParent()
    for entry in batch.entries:
        drop_values(entry)
