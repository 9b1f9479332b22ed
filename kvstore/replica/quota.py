"""The leader's half of the storage quotas.

Replicas collect garbage at their own pace, so their databases differ in size and cannot each check a quota when they
apply a command. Instead, the leader measures its own database and writes the remaining room into each batch.
`kvstore.state.alarms` charges the commands to that room, with the same result on every replica.
"""

from collections.abc import Collection, Iterable, Iterator
from math import inf
from typing import Final

from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmRequest

from kvstore.paxos.types import node_id_of
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.write_queue import ProposedBatch
from kvstore.state.auth import Auth
from kvstore.state.put_batch import split_entry
from kvstore.state.space import added_bytes, drop_values
from kvstore.state.store import Store

# With this much room, batches carry no limit and the database is measured only now and then, which saves time.
_AMPLE_ROOM_BYTES: Final = 256 << 20
_MEASURE_INTERVAL_S: Final = 0.1


class Quota:
    """Limits the size of the database and the memory of the key index."""

    def __init__(self, config: ReplicaConfig, store: Store) -> None:
        self._config = config
        self._store = store
        self._ample_until = -inf
        self._size_bytes = 0  # as last measured

    def limit(self, batch: CommandBatch, *, unapplied: Collection[ProposedBatch], now: float) -> None:
        """Set `batch.quota_room` if a quota is near. The `unapplied` batches, proposed earlier, take room first."""
        config, store = self._config, self._store
        has_alarm = store.alarms.active and any(alarm.alarm == NOSPACE for alarm in store.alarms.all())
        # A follower can apply and acknowledge the end of the alarm before the leader has applied it.
        if has_alarm and not any(map(_may_end_alarm, unapplied)):
            _reject_without_logging_values(batch)
            return
        room_bytes = self.room_bytes(unapplied, now)
        if room_bytes == inf:
            return
        batch.quota_room.member_id = node_id_of(config.acceptor_id) if config.raises_quota_alarm else 0
        batch.quota_room.size_bytes = max(0, int(room_bytes))

    def room_bytes(self, unapplied: Collection[ProposedBatch], now: float) -> float:
        """Return what the next batch may add, which is infinite while no quota is near."""
        config, store = self._config, self._store
        index_quota = inf if config.index_quota_bytes is None else config.index_quota_bytes
        if store.key_index.memory_bytes > index_quota and store.index_size_in_use_bytes() > index_quota:
            return 0
        if config.quota_bytes is None or now < self._ample_until:
            return inf
        self._size_bytes = store.size_in_use_bytes()
        room_bytes = config.quota_bytes - self._size_bytes
        if room_bytes >= _AMPLE_ROOM_BYTES:
            self._ample_until = now + _MEASURE_INTERVAL_S
            return inf
        return room_bytes - self.bytes_of((entry for each in unapplied for entry in each.batch.entries), unapplied)

    def bytes_of(self, entries: Iterable[Entry], unapplied: Collection[ProposedBatch]) -> int:
        """Estimate what entries will add, leaving out those that will be denied (Permission first).

        A node that has yet to learn of a revocation still forwards such entries.
        """
        auth, index = self._store.auth, self._store.key_index
        # A follower can apply a new permission, and accept a write that needs it, before the leader has applied it.
        if auth.is_enabled and not any(map(_may_change_permissions, unapplied)):
            entries = _without_denied(entries, auth)
        return sum(added_bytes(entry, index) for entry in entries)

    def used_shares(self) -> tuple[float, float]:
        """Return the used fractions of the database's quota, as `room_bytes` last measured it, and of the index's."""
        config, index_bytes = self._config, self._store.index_size_in_use_bytes()
        return self._size_bytes / (config.quota_bytes or inf), index_bytes / (config.index_quota_bytes or inf)


def _without_denied(entries: Iterable[Entry], auth: Auth) -> Iterator[Entry]:
    for entry in entries:
        command = entry.WhichOneof("command")
        if command is None or auth.permits(entry.credential, getattr(entry, command)) is not False:
            yield entry
        elif command == "put_batch":
            yield from _without_denied(split_entry(entry), auth)


def _may_change_permissions(proposal: ProposedBatch) -> bool:
    return any(entry.HasField("auth") and not entry.auth.HasField("store_token") for entry in proposal.batch.entries)


def _may_end_alarm(proposal: ProposedBatch) -> bool:
    entries = proposal.batch.entries
    return any(entry.alarm.action == AlarmRequest.DEACTIVATE or entry.HasField("disk_alarm") for entry in entries)


def _reject_without_logging_values(batch: CommandBatch) -> None:
    """Keep clients that retry during NOSPACE from filling the logs, which would leave no room for deletes.

    The writes must still be applied, because a retry may have a cached response. A room of 0 makes sure that the others
    are rejected even if the alarm ends first.
    """
    batch.quota_room.SetInParent()
    for entry in batch.entries:
        drop_values(entry)
