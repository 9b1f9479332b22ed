"""Early compaction: under the default retention, history gives way before a quota is reached.

Nothing tells how much of the database is history, so the leader finds out by compacting. Two rules decide when:

- Above three quarters of a quota, it compacts the older half of the history whenever half of the remaining room has
  been used. History then takes between a third and two thirds of what live data leaves, or more in a small store. If
  live data fills the store, compacting frees nothing, and is not repeated until the store has grown again.
- A burst can outrun garbage collection. A batch that does not fit therefore waits, while history is halved again and
  again. It is rejected only when none is left, or when a running read still needs the compacted rows.

The decision is the leader's alone, and enters the log as an ordinary compaction.
"""

from collections.abc import Callable, Collection, Iterable
from math import inf
from typing import Final

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import NOSPACE, CompactionRequest

from kvstore.replica.quota import Quota
from kvstore.replica.write_queue import ProposedBatch
from kvstore.state.auth import INTERNAL_CREDENTIAL
from kvstore.state.store import Store

_SHARE_MIN: Final = 0.75  # of a quota; the alerts begin at 0.8
_GROWTH_MIN: Final = 1 / 64  # of a quota, between two compactions that no write waits for


class EarlyCompactor:
    """Decides, before the leader proposes a batch, whether to compact and whether the batch must wait for room.

    Attributes:
        count: The compactions that this node has proposed.
        revision: The revision of the last.
        is_waiting: Whether the next batch must wait, as of the last `poll`.
    """

    def __init__(self, quota: Quota, store: Store) -> None:
        self._quota = quota
        self._store = store
        self._lowest_shares = (inf, inf)  # of the two quotas, since the last compaction
        self._last_to_give_up: int | None = None  # the newest revision that may be compacted for the waiting batch
        self.count = 0
        self.revision = 0
        self.is_waiting = False

    def poll(
        self, next_entries: Callable[[], Iterable[Entry]], *, unapplied: Collection[ProposedBatch], now: float
    ) -> Entry | None:
        """Return a compaction to propose first, if any, and set `is_waiting`."""
        store = self._store
        room_bytes = self._quota.room_bytes(unapplied, now)
        shares = self._quota.used_shares()
        self._lowest_shares = min(self._lowest_shares[0], shares[0]), min(self._lowest_shares[1], shares[1])
        self.is_waiting = False
        if room_bytes == inf and max(shares) < _SHARE_MIN:
            return None
        if store.is_blocked_by_corruption:
            return None
        if self._fits(next_entries(), room_bytes, unapplied):
            self._last_to_give_up = None
            # A compaction could make a running backup or join fail, so it is put off for as long as there is room.
            is_due = any(map(_is_due, shares, self._lowest_shares)) and not store.is_being_copied
        elif self._quota.bytes_of((entry for each in unapplied for entry in each.batch.entries), unapplied):
            self.is_waiting = True  # the room is an estimate until these are applied, and they may add to the history
            return None
        else:
            is_due = self._wait_for_history()
        if not is_due or store.has_garbage or store.compacted_revision == store.revision:
            return None
        if any(entry.HasField("compaction") for each in unapplied for entry in each.batch.entries):
            return None
        self._lowest_shares = shares
        self.count += 1
        self.revision = (max(store.compacted_revision, 1) + store.revision + 1) // 2
        return Entry(credential=INTERNAL_CREDENTIAL, compaction=CompactionRequest(revision=self.revision))

    def _fits(self, entries: Iterable[Entry], room_bytes: float, unapplied: Collection[ProposedBatch]) -> bool:
        """Return whether more room would change nothing for these entries."""
        if room_bytes == inf or any(alarm.alarm == NOSPACE for alarm in self._store.alarms.all()):
            return True
        return self._quota.bytes_of(entries, unapplied) <= max(room_bytes, 0)

    def _wait_for_history(self) -> bool:
        """Have the next batch wait if history can still make room for it. Return whether any is left to compact."""
        store = self._store
        if self._last_to_give_up is None:
            self._last_to_give_up = store.revision  # expiring leases could add revisions for ever
        has_history = max(store.compacted_revision, 1) < self._last_to_give_up
        self.is_waiting = not store.is_garbage_pinned if store.has_garbage else has_history
        if not self.is_waiting:
            self._last_to_give_up = None
        return has_history


def _is_due(share: float, lowest_share: float) -> bool:
    return share >= max(_SHARE_MIN, (lowest_share + 1) / 2, lowest_share + _GROWTH_MIN)
