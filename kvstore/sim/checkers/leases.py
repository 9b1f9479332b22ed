"""Checks of client leases and of the lock built on them.

`LeaseChecker` is told about lease requests by the simulated nodes, and about applied entries by `StateChecker`. Because
the nodes' clocks may drift, it gives the cluster the benefit of the doubt: a lease ends too early only if it does so on
the fastest clock, and too late only if it does so on the slowest clock (see `ClockReadings`).

`LockChecker` is told by the lock workload when a client acquires, renews and releases the lock.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvproto.command_pb2 import Entry, Origin
from kvproto.etcd.lock_pb2 import LockResponse
from kvproto.etcd.rpc_pb2 import LeaseGrantResponse, LeaseRevokeResponse, TxnResponse

from kvstore.paxos.types import Payload, Value
from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.sim.events import LOCK_NAME, grant_in
from kvstore.sim.linearizability.model import KeyValue, Model, prefix_end
from kvstore.state.results import CommandResult, LeasesExpired

_ROUNDING_S: Final = 1e-6
# How long a lease may outlive its TTL, and how much each election adds to that allowance.
_LATE_MAX_S: Final = 2.0
_LATE_PER_ELECTION_MAX_S: Final = 1.0
_BATCH_GAP_MAX_S: Final = 0.5  # a longer gap between two batches includes time without a quorum


class ClockReadings(NamedTuple):
    """One instant, in seconds on two imaginary clocks that bound the rates of all nodes' clocks."""

    slowest: float
    fastest: float


@dataclass(slots=True)
class _Lease:
    """One lease from grant to expiry.

    Attributes:
        started_at: `LeaseChecker._served_s` when the grant or the latest renewal was applied.
        renewals: The arrival time of each successful grant or renewal, on the fastest clock.
        expired_at: When the expiry was first applied, on the fastest clock, or None while the lease is active.
    """

    ttl_s: int
    started_at: float
    renewals: list[float] = field(default_factory=list)
    expired_at: float | None = None


class LeaseChecker:
    """Checks that a lease ends neither early nor late.

    A lease must last for its TTL from the arrival of each successful grant or renewal until any replica applies the
    expiry. A lease that is not renewed must end at most 2 s after its TTL. Each election adds 1 s to that allowance,
    and time without a quorum does not count.

    This checker cannot tell a leader that proposes nothing from the lack of a quorum. The liveness phase of the
    simulation detects such a leader.
    """

    def __init__(self, tracker: InvariantTracker, read_clocks: Callable[[], ClockReadings]) -> None:
        self._tracker = tracker
        self._read_clocks = read_clocks
        self._leases: dict[int, _Lease] = {}
        """The latest lease with each id, including expired ones."""
        self.active: dict[int, None] = {}
        """The ids of the leases that have neither expired nor been revoked, as an ordered set."""
        self._requests: dict[object, tuple[int, float, _Lease | None]] = {}
        """By call id: the lease id, the arrival time, and the lease if it was active then."""
        self._served_s = 0.0
        """The seconds on the slowest clock for which the cluster has had a quorum, less the allowance for elections."""
        self._last_batch_at = 0.0
        self._last_ballot = (0, 0)
        self._proposed_at: dict[Value | None, float] = {}

    def on_proposed(self, value: Value) -> None:
        """Record when a leader proposes a batch."""
        if isinstance(value, Payload):
            self._proposed_at[value] = self._read_clocks().slowest

    def on_batch(self, origin: Origin, value: Value | None = None) -> None:
        """Check that no lease is overdue when a batch, which was proposed as `value`, is first applied."""
        now = self._read_clocks().slowest
        ballot = (origin.round, origin.acceptor_id)
        gap_s = now - self._last_batch_at
        proposed_at = self._proposed_at.pop(value, now)
        if gap_s > _BATCH_GAP_MAX_S:  # count the time until the leader proposed, but not the wait for a quorum
            gap_s = min(max(0.0, proposed_at - self._last_batch_at), _BATCH_GAP_MAX_S)
        self._served_s += gap_s
        if ballot != self._last_ballot:
            self._served_s -= _LATE_PER_ELECTION_MAX_S
        self._last_batch_at = now
        self._last_ballot = ballot

        for lease_id in self.active:
            self._tracker.checks["Lease lifetime"] += 1
            lease = self._leases[lease_id]
            late_s = self._served_s - lease.started_at - lease.ttl_s
            if late_s > _LATE_MAX_S:
                self._tracker.fail("Lease lifetime", f"lease {lease_id} has outlived its TTL by {late_s:.3f} s")

    def on_apply(self, entry: Entry, result: CommandResult) -> None:
        """Record the first application of an entry."""
        match result:
            case TxnResponse() if grant_in(entry).ID:
                self.on_apply(entry, result.responses[0].response_lease_grant)
            case LeaseGrantResponse():
                self._leases[result.ID] = _Lease(result.TTL, self._served_s)
                self.active[result.ID] = None
            case LeaseRevokeResponse():
                del self._leases[entry.lease_revoke.ID]
                del self.active[entry.lease_revoke.ID]
            case LeasesExpired(lease_ids):
                for lease_id in entry.update_leases.renew:
                    if lease_id in self.active:
                        self._leases[lease_id].started_at = self._served_s
                for lease_id in lease_ids:
                    del self.active[lease_id]
                    lease = self._leases[lease_id]
                    lease.expired_at = self._read_clocks().fastest
                    for requested_at in lease.renewals:
                        self._check(lease_id, lease, requested_at)

    def on_request(self, call: object, lease_id: int) -> None:
        """Record the arrival of a grant or renewal."""
        lease_at_arrival = self._leases.get(lease_id) if lease_id in self.active else None
        self._requests[call] = lease_id, self._read_clocks().fastest, lease_at_arrival

    def on_granted_or_renewed(self, call: object) -> None:
        """Check a successful response, which a node may send when the lease has already expired."""
        lease_id, requested_at, _ = self._requests.pop(call)
        lease = self._leases.get(lease_id)
        if lease is not None:  # else it was revoked meanwhile
            lease.renewals.append(requested_at)
            self._check(lease_id, lease, requested_at)

    def on_not_found(self, call: object) -> None:
        """Check that a lease reported as missing was inactive at some point during the call."""
        lease_id, _, lease_at_arrival = self._requests.pop(call)
        self._tracker.checks["Lease lifetime"] += 1
        if lease_at_arrival is None:
            return
        was_active_throughout = lease_id in self.active and self._leases[lease_id] is lease_at_arrival
        if was_active_throughout:
            self._tracker.fail("Lease lifetime", f"active lease {lease_id} was reported as not found")

    def _check(self, lease_id: int, lease: _Lease, requested_at: float) -> None:
        """Check that a lease, if it has expired, lasted for its TTL after a request that arrived at `requested_at`."""
        self._tracker.checks["Lease lifetime"] += 1
        if lease.expired_at is None:
            return
        lasted_s = lease.expired_at - requested_at
        if lasted_s < lease.ttl_s - _ROUNDING_S:
            self._tracker.fail(
                "Lease lifetime", f"lease {lease_id} expired {lasted_s:.6f} s after a renewal; TTL is {lease.ttl_s} s"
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
        # For each client that believes it holds the lock: the earliest time at which its lease can expire.
        self._held_until: dict[str, float] = {}
        self._newest_token = 0
        self._acquisitions: dict[int, list[_Acquisition]] = {}
        """The acquisitions that `check` has yet to verify, keyed by the revision of the response."""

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
                owner = None if oldest is None else oldest.key
                self._tracker.fail(
                    "Mutual exclusion", f"{holder} locked {key!r} at revision {model.revision}; owner: {owner!r}"
                )

    def check_no_waiters(self, model: Model) -> None:
        """Check that the wait queue is empty once all leases have expired."""
        self._tracker.checks["Mutual exclusion"] += 1
        if waiters := _wait_queue(model):
            self._tracker.fail("Mutual exclusion", f"lock keys outlived their leases: {waiters}")

    def _check(self, now: float) -> None:
        """Check that at most one client believes that it holds the lock at `now`."""
        self._tracker.checks["Mutual exclusion"] += 1
        holders = [holder for holder, until in self._held_until.items() if until > now]
        if len(holders) > 1:
            self._tracker.fail("Mutual exclusion", f"{' and '.join(holders)} hold the lock at the same time")


def _wait_queue(model: Model) -> tuple[KeyValue, ...]:
    return model.select(LOCK_NAME + b"/", prefix_end(LOCK_NAME + b"/"))
