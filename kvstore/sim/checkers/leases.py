"""Checks of client leases and of the lock built on them.

The `read_leases` module checks the unrelated lease under which a leader serves reads locally.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from kvproto.command_pb2 import Entry
from kvproto.etcd.lock_pb2 import LockResponse
from kvproto.etcd.rpc_pb2 import LeaseGrantResponse, LeaseRevokeResponse

from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.sim.engine.events import LOCK_NAME, MachineId
from kvstore.sim.linearizability.model import KeyValue, Model, prefix_end
from kvstore.state.results import CommandResult, LeasesExpired

_ROUNDING_S = 1e-6

ClockReadings = Mapping[MachineId, float]
"""One instant, in seconds on each node's clock."""


@dataclass(slots=True)
class _Lease:
    """One lease from grant to expiry.

    Attributes:
        renewals: The arrival time of each successful grant or renewal.
        expiry: The leader that expired the lease, and when.
    """

    ttl_s: int
    renewals: list[ClockReadings] = field(default_factory=list)
    expiry: tuple[MachineId, ClockReadings] | None = None


class LeaseChecker:
    """Checks that a lease lasts for its TTL after each successful grant or renewal.

    Time is measured from the request's arrival at a node until the first replica applies the expiry, on the clock of
    the leader that proposed the expiry.

    Args:
        tracker: Counts the checks.
        read_clocks: Returns the time on each node's clock. If the simulation bounds clock drift, TTLs must hold in
            the simulator's true time, so the function returns the true time for every node.
    """

    def __init__(self, tracker: InvariantTracker, read_clocks: Callable[[], ClockReadings]) -> None:
        self._tracker = tracker
        self._read_clocks = read_clocks
        self._leases: dict[int, _Lease] = {}
        """The latest lease with each id, including expired ones."""
        self.active: dict[int, None] = {}
        """The ids of the leases that have neither expired nor been revoked, as an ordered set."""
        self._requests: dict[int, tuple[int, ClockReadings, _Lease | None]] = {}
        """By call id: the lease id, the arrival time, and the lease if it was active then."""

    def on_apply(self, machine_id: MachineId, entry: Entry, result: CommandResult) -> None:
        """Record the first application of an entry proposed by `machine_id`."""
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
                    lease.expiry = machine_id, now
                    for requested_at in lease.renewals:
                        self._check(lease_id, lease, requested_at)

    def on_request(self, call_id: int, lease_id: int) -> None:
        """Record the arrival of a grant or renewal."""
        lease_at_arrival = self._leases.get(lease_id) if lease_id in self.active else None
        self._requests[call_id] = lease_id, self._read_clocks(), lease_at_arrival

    def on_granted_or_renewed(self, call_id: int) -> None:
        """Check a successful response, which a node may send when the lease has already expired."""
        lease_id, requested_at, _ = self._requests.pop(call_id)
        lease = self._leases.get(lease_id)
        if lease is not None:  # else it was revoked meanwhile
            lease.renewals.append(requested_at)
            self._check(lease_id, lease, requested_at)

    def on_not_found(self, call_id: int) -> None:
        """Check that a lease reported as missing was inactive at some point during the call."""
        lease_id, _, lease_at_arrival = self._requests.pop(call_id)
        self._tracker.checks["Lease lifetime"] += 1
        if lease_at_arrival is not None and lease_id in self.active and self._leases[lease_id] is lease_at_arrival:
            self._tracker.fail("Lease lifetime", f"active lease {lease_id} was reported as not found")

    def _check(self, lease_id: int, lease: _Lease, requested_at: ClockReadings) -> None:
        self._tracker.checks["Lease lifetime"] += 1
        if lease.expiry is None:
            return
        leader, expired_at = lease.expiry
        lasted_s = expired_at[leader] - requested_at[leader]
        if lasted_s < lease.ttl_s - _ROUNDING_S:
            self._tracker.fail(
                "Lease lifetime",
                f"node {leader} expired lease {lease_id} {lasted_s:.6f} s after a renewal; TTL is {lease.ttl_s} s",
            )


class _Acquisition(NamedTuple):
    holder: str
    key: bytes


class LockChecker:
    """Checks that the lock has one holder at a time and that fencing tokens increase.

    A client holds the lock from the response until it unlocks or its lease may have expired. Expiry depends on clocks,
    so both properties are checked only if clock drift is bounded. A third check always applies: the holder's key must
    be the oldest in the wait queue at the revision of the response. That revision is also the fencing token.
    """

    def __init__(self, tracker: InvariantTracker, *, bounded_drift: bool) -> None:
        self._tracker = tracker
        self._bounded_drift = bounded_drift
        self._held_until: dict[str, float] = {}
        self._newest_token = 0
        self._acquisitions: dict[int, list[_Acquisition]] = {}
        """Keyed by the revision of the response."""

    def on_acquire(self, holder: str, response: LockResponse, *, now: float, until: float) -> None:
        """Check an acquisition. `until` is the earliest time at which the holder's lease can expire."""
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
        """If the client holds the lock, extend its ownership to `until`."""
        if holder in self._held_until:
            self._held_until[holder] = until
            self._check(now)

    def on_release(self, holder: str) -> None:
        """Record that the client no longer relies on the lock."""
        self._held_until.pop(holder, None)

    def check(self, model: Model) -> None:
        """Check the acquisitions made at the current revision of `model`, a reference copy of the key space."""
        for holder, key in self._acquisitions.pop(model.revision, ()):
            self._tracker.checks["Mutual exclusion"] += 1
            oldest = min(_wait_queue(model), key=lambda entry: entry.create_revision, default=None)
            if oldest is None or oldest.key != key:
                owner = oldest and oldest.key
                self._tracker.fail(
                    "Mutual exclusion", f"{holder} locked {key!r} at revision {model.revision}; owner: {owner!r}"
                )

    def check_no_waiters(self, model: Model) -> None:
        """Check that the wait queue is empty once all leases have expired."""
        self._tracker.checks["Mutual exclusion"] += 1
        if waiters := _wait_queue(model):
            self._tracker.fail("Mutual exclusion", f"lock keys outlived their leases: {waiters}")

    def _check(self, now: float) -> None:
        self._tracker.checks["Mutual exclusion"] += 1
        holders = [holder for holder, until in self._held_until.items() if until > now]
        if len(holders) > 1:
            self._tracker.fail("Mutual exclusion", f"{' and '.join(holders)} hold the lock at the same time")


def _wait_queue(model: Model) -> tuple[KeyValue, ...]:
    return model.select(LOCK_NAME + b"/", prefix_end(LOCK_NAME + b"/"))
