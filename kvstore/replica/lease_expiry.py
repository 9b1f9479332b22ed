"""When leases end: decided by the leader's clock alone, carried out by the log (L8, L14).

Only whoever leads keeps time. It knows when each lease was granted or last renewed, and proposes ``ExpireLeases`` for
those whose time is up, a bounded number in one slot, one such slot at a time.

**Never early.** A lease lasts for its TTL at least, counted from when its owner sent the grant or the newest renewal
that was answered. For a renewal that the leader of ballot b answered, look at whoever could end the lease sooner:

- *The same leader*: it moved its own deadline before it answered, and answers for no lease whose end it has proposed.
- *A later leader*: a quorum confirmed b after the renewal had come (L7), so every higher ballot was won after that, and
  who wins one begins every lease anew, with its full TTL.
- *An earlier leader*, whose ``ExpireLeases`` may still lie with one acceptor: a third leader can find it there and
  adopt it (L4), however much later, since a renewal takes no slot that would stand in its way. So a leader answers
  only once a batch of its own ballot is applied. What its phase 1 found lies before that batch, and is applied as well;
  and after it the state ignores expiries from lower ballots (``Origin.round``). Where no client writes anything, an
  ``ExpireLeases`` that names no lease is that batch.

While the leader has an apply backlog, it is enough that this batch is decided: it looks through the backlog for revokes
and expiries, and renews only leases that none of them names.

Owners count by clocks of their own. So a leader lets a lease live for a little longer than it says, by as much as two
clocks may come to differ meanwhile. They run at rates up to ``clock_drift_max`` apart while one of them is being set
right, but not for long: it has a second to make up at most. For the rest a thousandth is enough, since NTP minds no
clock that errs by more than half of that.

None is proposed again or forwarded when leadership is lost: it never waits anywhere, since the timers are asked in the
breath in which the slot is proposed. A node that leads, loses and regains leadership within one turn has another
ballot, and begins anew too.
"""

import heapq
from collections.abc import Iterable
from math import inf

from kvproto.command_pb2 import ExpireLeases

from kvstore.paxos.types import Ballot
from kvstore.state import Lease

__all__ = ["LeaseTimers"]

_EXPIRED_MAX = 256
_SCANNED_MAX = 4096
_SLEW_MAX_S = 1.0
_LONG_TERM_DRIFT = 0.001


class LeaseTimers:
    """Of a node that leads, from ``lead`` to ``lost_leadership``; it knows of no lease otherwise."""

    def __init__(self, *, clock_drift_max: float) -> None:
        self._drift_ratio = clock_drift_max / (1 - clock_drift_max)
        """Of a short TTL: how much longer the lease lives."""
        self._ballot: Ballot | None = None
        self._ttls: dict[int, int] = {}
        self._deadlines: dict[int, float] = {}
        """What the owners may count on."""
        self._heap: list[tuple[float, int]] = []
        """A heap of leases by when they are due. Renewals do not touch it: one that comes up early is queued again."""
        self._own_batch_decided = False
        """Whether a batch of this ballot is decided, so that nobody who led before can end a lease any more."""
        self._own_batch_proposed = False
        self._expiring: dict[int, None] = {}

    # Leading

    def on_elected(self, ballot: Ballot, leases: Iterable[Lease], now: float) -> None:
        """This node leads in a new ballot: every lease begins anew."""
        self.on_leadership_lost()
        self._ballot = ballot
        self._ttls = dict(leases)
        self._deadlines = {lease_id: now + ttl_s for lease_id, ttl_s in self._ttls.items()}
        self._rebuild_heap()

    def on_leadership_lost(self) -> None:
        self._ballot = None
        self._ttls, self._deadlines, self._heap, self._expiring = {}, {}, [], {}
        self._own_batch_decided = self._own_batch_proposed = False

    def on_applied(self, changes: Iterable[Lease], *, newest: Ballot, now: float) -> None:
        """What a turn did to leases, and the highest ballot in which any batch was proposed that is decided here."""
        if self._ballot is None:
            return
        if newest == self._ballot:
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
        if len(self._heap) > 2 * len(self._deadlines) + _SCANNED_MAX:
            self._rebuild_heap()  # leases that were revoked long before their time leave nothing behind

    # Ending

    def take_due(self, now: float, *, applied_end: int) -> ExpireLeases | None:
        """What to propose now, and only now; None: nothing. At most one is on its way at a time."""
        if self._ballot is None or self._own_batch_proposed or self._expiring:
            return None
        if not self._own_batch_decided and self._ttls:
            self._own_batch_proposed = True
            return ExpireLeases(applied_end=applied_end)
        for _ in range(_SCANNED_MAX):
            if len(self._expiring) >= _EXPIRED_MAX or not self._heap or self._heap[0][0] > now:
                break
            _, lease_id = heapq.heappop(self._heap)
            if lease_id not in self._deadlines:
                continue  # it is gone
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
        """From when on ``take_due`` has something to do."""
        if self._ballot is None or self._own_batch_proposed or self._expiring:
            return inf
        if not self._own_batch_decided and self._ttls:
            return -inf
        return self._heap[0][0] if self._heap else inf

    # Renewing

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._ttls

    def is_stable(self, lease_id: int) -> bool:
        """Whether the two questions below can be answered: nothing that is on its way may end the lease."""
        return lease_id not in self._ttls or (self._own_batch_decided and lease_id not in self._expiring)

    def renew(self, lease_id: int, now: float) -> int | None:
        """Begins its TTL anew and returns it; None: there is no such lease."""
        assert self._ballot is not None
        assert self.is_stable(lease_id)
        ttl_s = self._ttls.get(lease_id)
        if ttl_s is not None:
            self._deadlines[lease_id] = now + ttl_s
        return ttl_s

    def remaining_s(self, lease_id: int, now: float) -> float | None:
        """How long it has if nobody renews it; None: there is no such lease."""
        assert self._ballot is not None
        assert self.is_stable(lease_id)
        deadline = self._deadlines.get(lease_id)
        return None if deadline is None else max(0.0, deadline - now)

    def _due_at(self, lease_id: int) -> float:
        return self._deadlines[lease_id] + self._drift_margin_s(self._ttls[lease_id])

    def _drift_margin_s(self, ttl_s: int) -> float:
        return min(self._drift_ratio * ttl_s, _SLEW_MAX_S + _LONG_TERM_DRIFT * ttl_s)

    def _rebuild_heap(self) -> None:
        self._heap = [(self._due_at(lease_id), lease_id) for lease_id in self._deadlines]
        heapq.heapify(self._heap)
