"""Books of leases: what their holders may count on, and whether it holds.

Whoever was told that its lease was granted or renewed may count on it for the TTL, from when it asked. The books count
from when the question reached a node, which is later, and from the first replica that applies the lease's end: nobody
sees it before. They know nothing of how leaders keep time.

Seconds are those of the node that ended the lease: nobody promises more where clocks run as they like. Where they keep
within their bound, the books are given true seconds instead, which are the holder's.

Books of a lock: who believes to hold it, and whose it was by the log.

A holder may believe so from when it is told until it lets go, or until its lease may have ended: its TTL after it asked
for the newest renewal that was answered. No two may believe it at once, and each later one has a higher fencing token.
That leans on clocks, so nobody is held to it where they run wild. What the log says does not: whoever was told that it
holds the lock had the oldest key in the line, at the revision that it was told.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from kvproto.command_pb2 import Entry
from kvproto.etcd.lock_pb2 import LockResponse
from kvproto.etcd.rpc_pb2 import LeaseGrantResponse, LeaseRevokeResponse

from kvstore.paxos.types import NodeId
from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.sim.engine.events import LOCK_NAME
from kvstore.sim.linearizability.model import KeyValue, Model, prefix_end
from kvstore.state.results import CommandResult, LeasesExpired

__all__ = ["LeaseChecker", "LockChecker"]

_ROUNDING_S = 1e-6

ClockReadings = Mapping[NodeId, float]


@dataclass(slots=True)
class _Lease:
    """``asked``: when its holder asked for what it was told, each time. ``ended``: when and by whom, if by a leader."""

    ttl_s: int
    renewals: list[ClockReadings] = field(default_factory=list)
    expiry: tuple[NodeId, ClockReadings] | None = None


class LeaseChecker:
    """``read_clocks``: what each node's clock has counted since the world began."""

    def __init__(self, tracker: InvariantTracker, read_clocks: Callable[[], ClockReadings]) -> None:
        self._tracker = tracker
        self._read_clocks = read_clocks
        self._leases: dict[int, _Lease] = {}
        """The newest of each id, whether it has ended or not."""
        self.active: dict[int, None] = {}
        self._requests: dict[int, tuple[int, ClockReadings, _Lease | None]] = {}

    # What the log says

    def on_apply(self, node_id: NodeId, entry: Entry, result: CommandResult) -> None:
        """The first replica has applied this. ``node_id``: who proposed it."""
        match result:
            case LeaseGrantResponse():
                self._leases[result.ID] = _Lease(result.TTL)
                self.active[result.ID] = None
            case LeaseRevokeResponse():
                del self._leases[entry.lease_revoke.ID], self.active[entry.lease_revoke.ID]
            case LeasesExpired(lease_ids):
                now = self._read_clocks()
                for lease_id in lease_ids:
                    del self.active[lease_id]
                    lease = self._leases[lease_id]
                    lease.expiry = node_id, now
                    for requested_at in lease.renewals:
                        self._check(lease_id, lease, requested_at)

    # What holders ask and are told

    def on_request(self, call: int, lease_id: int) -> None:
        """To grant or to renew it."""
        known = self._leases.get(lease_id) if lease_id in self.active else None
        self._requests[call] = lease_id, self._read_clocks(), known

    def on_success(self, call: int) -> None:
        """The answer leaves a node."""
        lease_id, requested_at, _ = self._requests.pop(call)
        lease = self._leases.get(lease_id)
        if lease is not None:  # else it was revoked meanwhile
            lease.renewals.append(requested_at)
            self._check(lease_id, lease, requested_at)

    def on_not_found(self, call: int) -> None:
        lease_id, _, known = self._requests.pop(call)
        self._tracker.checks["Lease lifetime"] += 1
        if known is not None and lease_id in self.active and self._leases[lease_id] is known:
            self._tracker.fail("Lease lifetime", f"the holder of lease {lease_id} is told that it is gone; it lives")

    def _check(self, lease_id: int, lease: _Lease, requested_at: ClockReadings) -> None:
        self._tracker.checks["Lease lifetime"] += 1
        if lease.expiry is None:
            return
        leader, expired_at = lease.expiry
        lasted_s = expired_at[leader] - requested_at[leader]
        if lasted_s < lease.ttl_s - _ROUNDING_S:
            self._tracker.fail(
                "Lease lifetime",
                f"node {leader} ended lease {lease_id} {lasted_s:.6f} s after its holder had asked, "
                f"who may count on {lease.ttl_s} s",
            )


class _Acquisition(NamedTuple):
    holder: str
    key: bytes


class LockChecker:
    """``trusts_clocks``: whether the clocks of the run keep within their bound."""

    def __init__(self, tracker: InvariantTracker, *, bounded_drift: bool) -> None:
        self._tracker = tracker
        self._bounded_drift = bounded_drift
        self._held_until: dict[str, float] = {}
        self._newest_token = 0
        self._acquisitions: dict[int, list[_Acquisition]] = {}
        """By the revision at which it was so."""

    def on_acquire(self, holder: str, response: LockResponse, *, now: float, until: float) -> None:
        """The holder hears that it has the lock, and may believe it until its lease may have ended."""
        token = response.header.revision
        self._acquisitions.setdefault(token, []).append(_Acquisition(holder, response.key))
        if not self._bounded_drift or now >= until:
            return
        self._held_until[holder] = until
        self._check(now)
        if token <= self._newest_token:
            self._tracker.fail(
                "Mutual exclusion", f"{holder} has the fencing token {token}, after {self._newest_token}"
            )
        self._newest_token = token

    def on_renew(self, holder: str, *, now: float, until: float) -> None:
        """So is its belief, if it holds the lock."""
        if holder in self._held_until:
            self._held_until[holder] = until
            self._check(now)

    def on_release(self, holder: str) -> None:
        self._held_until.pop(holder, None)

    def check(self, model: Model) -> None:
        """``model`` is at a revision of the decided log."""
        for holder, key in self._acquisitions.pop(model.revision, ()):
            self._tracker.checks["Mutual exclusion"] += 1
            oldest = min(_wait_queue(model), key=lambda entry: entry.create_revision, default=None)
            if oldest is None or oldest.key != key:
                whose = "nobody's" if oldest is None else f"that of {oldest.key!r}"
                self._tracker.fail(
                    "Mutual exclusion",
                    f"{holder} was given the lock by {key!r} at revision {model.revision}; it was {whose}",
                )

    def check_end(self, model: Model) -> None:
        """All leases have ended: the dead have left the line."""
        self._tracker.checks["Mutual exclusion"] += 1
        if waiters := _wait_queue(model):
            self._tracker.fail(
                "Mutual exclusion", f"the leases of all who wanted the lock have ended; these still wait: {waiters}"
            )

    def _check(self, now: float) -> None:
        self._tracker.checks["Mutual exclusion"] += 1
        holders = [holder for holder, until in self._held_until.items() if until > now]
        if len(holders) > 1:
            self._tracker.fail("Mutual exclusion", f"{' and '.join(holders)} hold the lock at the same time")


def _wait_queue(model: Model) -> tuple[KeyValue, ...]:
    return model.select(LOCK_NAME + b"/", prefix_end(LOCK_NAME + b"/"))
