"""Leases: which there are, and the keys that go with each.

A key belongs to the lease of its newest put. Most keys have none, so the store only tells of keys that change their
lease: a put without one costs nothing here. A lease keeps one small row and no memory, its number is bounded by the
quota (L13).

Nothing here knows the time. When a lease ends is for the leader to say in the log (L8, L14); for its timers the store
keeps what the last turn granted and ended.
"""

import sqlite3
from typing import NamedTuple

from kvstore.state.checksums import LEASE_KEYS, LEASES
from kvstore.state.errors import LeaseExists, LeaseNotFound, LeaseTtlTooLarge
from kvstore.state.state_hash import StateHash

__all__ = ["TTL_MAX_S", "TTL_MIN_S", "Lease", "LeaseTable"]

TTL_MIN_S = 2
"""A shorter one would not outlive a change of leader. It is what a default etcd grants at least."""
TTL_MAX_S = 9_000_000_000

_DELETE = "DELETE FROM leases WHERE id = ?"
_DETACH = "DELETE FROM lease_keys WHERE lease = ? AND key = ?"


class Lease(NamedTuple):
    """``ttl_s``: how long it lives without a word of its owner. 0: it is gone."""

    id: int
    ttl_s: int


class LeaseTable:
    def __init__(
        self, connection: sqlite3.Connection, state_hash: StateHash, *, highest_ballot: tuple[int, int]
    ) -> None:
        self._connection = connection
        self._hash = state_hash
        self._attachments: dict[
            tuple[int, bytes], bool
        ] = {}  # (lease, key): whether they belong together, if that changed
        self._changed: dict[int, Lease] = {}
        self.highest_ballot = highest_ballot
        """The highest (round, node) in which any batch was proposed that is applied."""
        self._batch_is_stale = False

    def all(self) -> list[Lease]:
        """By id."""
        return [Lease(id_, ttl_s) for id_, ttl_s, _ in LEASES.read(self._connection, "ORDER BY id")]

    def get(self, lease_id: int) -> Lease | None:
        found = self._find(lease_id)
        return None if found is None else Lease(*found[:2])

    def begin_batch(self, ballot: tuple[int, int]) -> None:
        """The next commands were proposed in ``leadership``."""
        self._batch_is_stale = ballot < self.highest_ballot
        if ballot > self.highest_ballot:
            self.highest_ballot = ballot
            self._hash.add_event("leadership", *ballot)

    def may_expire(self, lease_id: int, *, applied_end: int) -> bool:
        """Whether the leader that said so knew this lease, and no later leader may have renewed it.

        ``applied_end``: what that leader had applied; 0: it does not say.
        """
        if self._batch_is_stale:
            return False
        found = self._find(lease_id)
        return found is not None and (not applied_end or found[2] < applied_end)

    def grant(self, slot: int, lease_id: int, ttl_s: int) -> Lease:
        """Raises LeaseExists, LeaseTtlTooLarge; LeaseNotFound, as etcd does, for the id 0, which means no lease."""
        if not lease_id:
            raise LeaseNotFound
        if ttl_s > TTL_MAX_S:
            raise LeaseTtlTooLarge
        if self.get(lease_id) is not None:
            raise LeaseExists
        lease = Lease(lease_id, max(ttl_s, TTL_MIN_S))
        LEASES.write(self._connection, [(*lease, slot)])
        self._changed[lease_id] = lease
        self._hash.add_event("lease granted", *lease, slot)
        return lease

    def remove(self, lease_id: int) -> None:
        """The lease exists, and its keys were deleted."""
        self._connection.execute(_DELETE, (lease_id,))
        self._changed[lease_id] = Lease(lease_id, 0)
        self._hash.add_event("lease ended", lease_id)

    def move_key(self, key: bytes, *, old: int, new: int) -> None:
        """The key belongs to another lease than before; 0: none. Not hashed: the key's row is."""
        if old:
            self._attachments[old, key] = False
        if new:
            self._attachments[new, key] = True

    def flush(self) -> None:
        """Moves what waits into SQLite."""
        if not self._attachments:
            return
        moves = sorted(self._attachments.items())
        self._connection.executemany(_DETACH, [pair for pair, is_attached in moves if not is_attached])
        LEASE_KEYS.write(self._connection, [pair for pair, is_attached in moves if is_attached])
        self._attachments.clear()

    def _find(self, lease_id: int) -> tuple[int, int, int] | None:
        """Its id, TTL in seconds, and the slot in which it was granted."""
        return next(LEASES.read(self._connection, "WHERE id = ?", lease_id), None)

    def take_changes(self) -> list[Lease]:
        """What the turn granted and ended."""
        changed, self._changed = self._changed, {}
        return list(changed.values())
