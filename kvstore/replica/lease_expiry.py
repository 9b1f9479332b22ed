"""Lease expiry: the leader's clock decides when a lease expires, and an `ExpireLeases` entry in the log removes it.

A lease never expires early. It lasts at least its TTL from the moment its owner sent the grant or the last acknowledged
renewal. If the leader of ballot b acknowledged a renewal, no leader can expire the lease sooner:

- The same leader extended the deadline before replying, and does not renew a lease whose expiry it has proposed.
- A later leader was elected after the renewal arrived, because a quorum confirmed b after that (as for a linearizable
  read). A new leader restarts every lease with its full TTL.
- An earlier leader may have left an `ExpireLeases` on one acceptor. Renewals occupy no slot, so a third leader could
  recover that value at any later time. As a safeguard, each batch (the commands in one slot) records the ballot
  that first proposed it, and a leader renews only after a batch of its own ballot is decided. All values recovered in
  its phase 1 precede that batch, and in later slots the state machine ignores expiries from lower ballots. A leader
  that has nothing else to propose uses an empty `ExpireLeases` as its first batch.

A leader with a backlog of decided but unapplied slots starts renewing as soon as its first batch is in that backlog.
The leader then renews only the leases that no slot in the backlog revokes or expires.

An expiry is proposed as soon as it is computed, and is never queued, retried or forwarded, because it is valid only
under the ballot whose timers produced it. A node that loses and regains leadership within one iteration of its main
loop has a new ballot, so it also restarts every lease.
"""

import heapq
from collections.abc import Iterable
from math import inf

from kvproto.command_pb2 import ExpireLeases

from kvstore.paxos.types import Ballot
from kvstore.state import Lease

_LEASES_PER_EXPIRY_MAX = 256  # leases per `ExpireLeases` entry
_HEAP_ENTRIES_PER_SCAN_MAX = 4096  # heap entries examined per `take_due_expiry`
_SLEW_MAX_S = 1.0  # the largest offset that NTP corrects gradually
_LONG_TERM_DRIFT = 0.001  # clock error as a fraction of the TTL


class LeaseTimers:
    """The deadlines of all leases. Empty unless this node is the leader."""

    def __init__(self, *, clock_drift_max: float) -> None:
        # A client's clock may run slower than the leader's by the fraction `clock_drift_max`. This is the extra time
        # that the leader must then wait per second of TTL.
        self._drift_ratio = clock_drift_max / (1 - clock_drift_max)
        self._ballot: Ballot | None = None
        self._ttls: dict[int, int] = {}
        self._deadlines: dict[int, float] = {}  # as promised to clients, without the drift margin
        # (due time, lease id). A renewed lease keeps its old entry, which is popped and pushed again when due.
        self._heap: list[tuple[float, int]] = []
        self._own_batch_decided = False  # whether any batch of this leader's ballot is decided
        self._own_batch_proposed = False  # whether an empty `ExpireLeases` is in flight as the first such batch
        self._expiring: dict[int, None] = {}  # leases in the expiry that is in flight

    def on_elected(self, ballot: Ballot, leases: Iterable[Lease], now: float) -> None:
        """Restart every lease with its full TTL."""
        self.on_leadership_lost()
        self._ballot = ballot
        self._ttls = dict(leases)
        self._deadlines = {lease_id: now + ttl_s for lease_id, ttl_s in self._ttls.items()}
        self._rebuild_heap()

    def on_leadership_lost(self) -> None:
        """Discard all deadlines."""
        self._ballot = None
        self._ttls, self._deadlines, self._heap, self._expiring = {}, {}, [], {}
        self._own_batch_decided = self._own_batch_proposed = False

    def on_applied(self, changes: Iterable[Lease], *, highest_ballot: Ballot, now: float) -> None:
        """Start the timers of granted leases, and drop those of removed leases, which `changes` lists with a TTL of 0.

        `highest_ballot` is the highest ballot of any decided batch.
        """
        if self._ballot is None:
            return
        if highest_ballot == self._ballot:
            self._own_batch_decided, self._own_batch_proposed = True, False
        for lease_id, ttl_s in changes:
            self._expiring.pop(lease_id, None)
            if ttl_s:
                self._ttls[lease_id] = ttl_s
                self._deadlines[lease_id] = now + ttl_s
                heapq.heappush(self._heap, (self._due_at(lease_id), lease_id))
            else:
                self._ttls.pop(lease_id, None)
                self._deadlines.pop(lease_id, None)
        if len(self._heap) > 2 * len(self._deadlines) + _HEAP_ENTRIES_PER_SCAN_MAX:
            self._rebuild_heap()  # drops the entries of revoked leases

    def take_due_expiry(self, now: float, *, applied_end: int) -> ExpireLeases | None:
        """Return the expiry that the caller must propose immediately, if any. At most one is in flight.

        The expiry carries `applied_end`, the first unapplied slot, so that it spares a new lease that is granted with
        the same id in that slot or later.
        """
        if self._ballot is None or self._own_batch_proposed or self._expiring:
            return None
        if not self._own_batch_decided and self._ttls:
            self._own_batch_proposed = True
            return ExpireLeases(applied_end=applied_end)
        for _ in range(_HEAP_ENTRIES_PER_SCAN_MAX):
            if len(self._expiring) >= _LEASES_PER_EXPIRY_MAX or not self._heap or self._heap[0][0] > now:
                break
            _, lease_id = heapq.heappop(self._heap)
            if lease_id not in self._deadlines:
                continue  # revoked
            due_at = self._due_at(lease_id)
            if due_at > now:
                heapq.heappush(self._heap, (due_at, lease_id))
            else:
                self._expiring[lease_id] = None
        return ExpireLeases(ids=self._expiring, applied_end=applied_end) if self._expiring else None

    @property
    def needs_own_batch(self) -> bool:
        """Whether renewals have to wait for a first batch of this leader's ballot."""
        return not self._own_batch_decided

    def next_deadline(self) -> float:
        """Return when to call `take_due_expiry` next."""
        if self._ballot is None or self._own_batch_proposed or self._expiring:
            return inf
        if not self._own_batch_decided and self._ttls:
            return -inf
        return self._heap[0][0] if self._heap else inf

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._ttls

    def has_no_expiry_in_flight(self, lease_id: int) -> bool:
        """Return whether no command in flight can expire the lease. Required by `renew` and `remaining_s`.

        Until a batch of this leader's ballot is decided, an earlier leader's expiry may be in flight for any lease.
        """
        return lease_id not in self._ttls or (self._own_batch_decided and lease_id not in self._expiring)

    def renew(self, lease_id: int, now: float) -> int | None:
        """Restart the lease and return its TTL in seconds, or None if it does not exist."""
        assert self._ballot is not None
        assert self.has_no_expiry_in_flight(lease_id)
        ttl_s = self._ttls.get(lease_id)
        if ttl_s is not None:
            self._deadlines[lease_id] = now + ttl_s
        return ttl_s

    def remaining_s(self, lease_id: int, now: float) -> float | None:
        """Return the seconds until the lease expires, or None if it does not exist."""
        assert self._ballot is not None
        assert self.has_no_expiry_in_flight(lease_id)
        deadline = self._deadlines.get(lease_id)
        return None if deadline is None else max(0.0, deadline - now)

    def _due_at(self, lease_id: int) -> float:
        return self._deadlines[lease_id] + self._drift_margin_s(self._ttls[lease_id])

    def _drift_margin_s(self, ttl_s: int) -> float:
        """Return how far the client's and the leader's clocks can diverge during one TTL.

        Their rates differ by up to `clock_drift_max` while NTP slews (gradually corrects) one clock, which shifts that
        clock by at most one second. Otherwise the rates differ by at most 0.1 %, twice the frequency error that NTP
        tolerates.
        """
        return min(self._drift_ratio * ttl_s, _SLEW_MAX_S + _LONG_TERM_DRIFT * ttl_s)

    def _rebuild_heap(self) -> None:
        self._heap = [(self._due_at(lease_id), lease_id) for lease_id in self._deadlines]
        heapq.heapify(self._heap)
