"""The replicated part of leases: their ids and TTLs.

Which keys are attached to a lease is tracked elsewhere. Leases are stored on disk behind a small cache, so the database
size quota bounds their number. This module reads no clock, because all replicas must reach the same state: the leader
runs the timers and proposes expiry through the log. Every change is also added to a `StateHash`, a running hash that
replicas compare to detect divergence.
"""

import sqlite3
from typing import NamedTuple

from kvstore.state.database.tables import LEASES
from kvstore.state.errors import LeaseExists, LeaseNotFound, LeaseTtlTooLarge
from kvstore.state.state_hash import StateHash

TTL_MIN_S = 2
"""etcd's default minimum. A shorter lease would not survive a leader election."""
TTL_MAX_S = 9_000_000_000

_DELETE = "DELETE FROM leases WHERE id = ?"
_CACHED_MAX = 16_384
_PENDING_MAX = 1024


class Lease(NamedTuple):
    """A lease and its granted TTL. In a list of changes, a TTL of 0 means revoked or expired."""

    id: int
    ttl_s: int


class _LeaseRow(NamedTuple):
    id: int
    ttl_s: int
    granted_in_slot: int


class LeaseTable:
    """Access to the `leases` table.

    Attributes:
        highest_ballot: The highest ballot, as (round, proposer's id), in which an applied batch was proposed. A batch
            holds the commands of one slot.
    """

    def __init__(
        self, connection: sqlite3.Connection, state_hash: StateHash, *, highest_ballot: tuple[int, int]
    ) -> None:
        self._connection = connection
        self._hash = state_hash
        self._cache: dict[int, _LeaseRow] = {}
        self._pending: dict[int, _LeaseRow] = {}  # granted, but not yet written
        self._changed: dict[int, Lease] = {}
        self.highest_ballot = highest_ballot
        self._batch_is_stale = False  # whether a later leader's batch was applied before the current one

    def all(self) -> list[Lease]:
        """Return the leases, sorted by id."""
        self.flush()
        return [Lease(id_, ttl_s) for id_, ttl_s, _ in LEASES.read(self._connection, "ORDER BY id")]

    def count(self) -> int:
        """Return the number of leases."""
        self.flush()
        return int(self._connection.execute("SELECT count(*) FROM leases").fetchone()[0])

    def get(self, lease_id: int) -> Lease | None:
        """Return the lease, or None if it does not exist."""
        found = self._find(lease_id)
        return None if found is None else Lease(found.id, found.ttl_s)

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._cache or self._find(lease_id) is not None

    def begin_batch(self, ballot: tuple[int, int]) -> None:
        """Record the ballot in which the batch about to be applied was first proposed."""
        self._batch_is_stale = ballot < self.highest_ballot
        if ballot > self.highest_ballot:
            self.highest_ballot = ballot
            self._hash.add_event("leadership", *ballot)

    def may_expire(self, lease_id: int, *, applied_end: int) -> bool:
        """Return whether an expiry in the current batch is still valid.

        The expiry is invalid if a later leader may have renewed the lease, or if the id was granted again after the
        expiry was proposed.

        Args:
            lease_id: The lease to expire.
            applied_end: The leader's first unapplied slot when it proposed the expiry, or 0 if unknown.
        """
        if self._batch_is_stale:
            return False
        found = self._find(lease_id)
        return found is not None and (not applied_end or found.granted_in_slot < applied_end)

    def grant(self, slot: int, lease_id: int, ttl_s: int) -> Lease:
        """Create a lease with a TTL of at least `TTL_MIN_S`.

        Returns:
            The lease, with the TTL that was granted.

        Raises:
            LeaseExists: If the id is in use.
            LeaseTtlTooLarge: If the TTL exceeds `TTL_MAX_S`.
            LeaseNotFound: If the id is 0, as in etcd.
        """
        if not lease_id:
            raise LeaseNotFound
        if ttl_s > TTL_MAX_S:
            raise LeaseTtlTooLarge
        if lease_id in self:
            raise LeaseExists
        lease = Lease(lease_id, max(ttl_s, TTL_MIN_S))
        self._pending[lease_id] = _LeaseRow(*lease, slot)
        if len(self._pending) >= _PENDING_MAX:
            self.flush()
        self._changed[lease_id] = lease
        self._hash.add_event("lease granted", *lease, slot)
        return lease

    def remove(self, lease_id: int) -> None:
        """Delete an existing lease whose keys have already been deleted."""
        self._cache.pop(lease_id, None)
        if self._pending.pop(lease_id, None) is None:
            self._connection.execute(_DELETE, (lease_id,))
        self._changed[lease_id] = Lease(lease_id, ttl_s=0)
        self._hash.add_event("lease ended", lease_id)

    def flush(self) -> None:
        """Write the buffered grants to SQLite."""
        if self._pending:
            LEASES.write(self._connection, self._pending.values())
            self._pending.clear()

    def _find(self, lease_id: int) -> _LeaseRow | None:
        found = self._cache.get(lease_id) or self._pending.get(lease_id)
        if found is None and (row := next(LEASES.read(self._connection, "WHERE id = ?", lease_id), None)):
            if len(self._cache) >= _CACHED_MAX:
                self._cache.clear()
            found = self._cache[lease_id] = _LeaseRow(*row)
        return found

    def take_changes(self) -> list[Lease]:
        """Return the leases granted or removed since the last call."""
        changed, self._changed = self._changed, {}
        return list(changed.values())
