"""Checks of client leases and of the lock built on them.

The simulated nodes report lease requests to `LeaseChecker`, and `StateChecker` reports the applied entries to it.
Because the nodes' clocks may drift, `LeaseChecker` measures time on two imaginary clocks, one fast and one slow (see
`ClockReadings`). It reports that a lease ended too early only if the lease was too short even on the fast clock. It
reports that a lease ended too late only if the lease was too long even on the slow clock.

The lock workload tells `LockChecker` when a client acquires, renews and releases the lock.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvproto.command_pb2 import Entry, Origin
from kvproto.etcd.lock_pb2 import LockResponse
from kvproto.etcd.rpc_pb2 import LeaseGrantResponse, LeaseRevokeResponse, TxnResponse

from kvsim.checkers.invariants import InvariantTracker
from kvsim.events import LOCK_NAME, AnyMessage, grant_in
from kvsim.linearizability.model import KeyValue, Model, prefix_end
from kvstore.paxos.types import AcceptorId, Payload, Value
from kvstore.replica.messages import RenewLeases, RenewLeasesReply
from kvstore.state.results import CommandResult, LeasesExpired

_ROUNDING_S: Final = 1e-6
# A lease may outlive its TTL by `_LATE_MAX_S`. Each election adds `_LATE_PER_ELECTION_MAX_S` to that allowance.
_LATE_MAX_S: Final = 2.0
_LATE_PER_ELECTION_MAX_S: Final = 1.0
# If the gap between two applied batches is longer than this, the checker assumes that the cluster had no quorum for
# part of the gap.
_BATCH_GAP_MAX_S: Final = 0.5


class ClockReadings(NamedTuple):
    """One point in time, as shown in seconds by two imaginary clocks.

    `slowest` is the reading of a clock that runs as slowly as the checks allow, and `fastest` is the reading of a clock
    that runs as fast as they allow. `World._read_clocks` computes both readings.
    """

    slowest: float
    fastest: float


@dataclass(slots=True)
class _Lease:
    """One lease from its grant to its expiry or revocation.

    Attributes:
        started_at: When the grant or the latest renewal took effect. This time is a value of `LeaseChecker._served_s`,
            which counts only the seconds during which the cluster had a quorum.
        renewed_at: The same point in time, read on the fastest clock.
        elections_s: The extra lifetime that the lease is allowed because of the elections since `started_at`. This
            field can grow without limit, but the check allows at most one TTL of extra lifetime.
        renewals: The arrival time of each successful grant or renewal, on the fastest clock.
        expired_at: When the expiry was first applied, on the fastest clock, or None if the lease has not expired.
    """

    ttl_s: int
    started_at: float
    renewed_at: float
    elections_s: float = 0.0
    renewals: list[float] = field(default_factory=list)
    expired_at: float | None = None


class _Request(NamedTuple):
    """A request to grant or renew a lease.

    A lease id can be reused. `ended_count` is the number of earlier leases with the same id that had ended when the
    request arrived.
    """

    lease_id: int
    requested_at: float
    ended_count: int
    was_active: bool


class LeaseChecker:
    """Checks that a lease ends neither early nor late, and is not renewed once it has ended.

    Not early: after each successful grant or renewal, the lease must last for the TTL in the response. The time is
    measured from the arrival of the request until the first replica applies the expiry.

    Not renewed after its end: a grant or renewal may succeed only if the lease was active at some point during the
    call.

    Not late: a lease must end at most 2 s after its TTL has run out. The TTL is counted from the last renewal that was
    applied or answered. A delayed or duplicated renewal can therefore restart the TTL long after the lease's holder has
    died. Time during which the cluster has no quorum does not count.

    Elections extend the 2 s limit in two ways. First, each election adds 1 s. Second, a new leader may *inherit* a
    lease that its predecessor renewed in memory. The new leader does not know when the last renewal happened, so the
    limit grows by the time since that renewal. Together, these extensions add at most one TTL.

    If a bug keeps the leader from proposing anything, no lease expires. This checker misses such a bug, because it
    assumes that a cluster without batches has no quorum. The liveness phase of `Simulation` detects the bug instead.
    """

    def __init__(self, tracker: InvariantTracker, read_clocks: Callable[[], ClockReadings]) -> None:
        self._tracker = tracker
        self._read_clocks = read_clocks
        self._leases: defaultdict[int, list[_Lease]] = defaultdict(list)
        """For each lease id, all leases that have had that id, oldest first."""
        self.active: dict[int, _Lease] = {}
        """The leases that have neither expired nor been revoked, by id."""
        self._requests: dict[object, _Request] = {}
        """The grants and renewals that have not been answered yet, by call id."""
        self._received_at: dict[tuple[AcceptorId, AcceptorId, int], float] = {}
        """The time at which each `RenewLeases` message last arrived, measured by `ClockReadings.fastest`.

        The key is (sender, receiver, message id).
        """
        self._served_s = 0.0
        """The total time during which the cluster had a quorum, measured by `ClockReadings.slowest`."""
        self._last_batch_at = 0.0
        self._last_ballot = (0, 0)
        self._proposed_at: dict[Value | None, float] = {}

    def on_proposed(self, value: Value) -> None:
        """Record the time at which a leader proposes a batch."""
        if isinstance(value, Payload):
            self._proposed_at[value] = self._read_clocks().slowest

    def on_batch(self, origin: Origin, value: Value | None = None) -> None:
        """Check that no lease is overdue. Call this when the first replica applies a batch.

        `value` is the Paxos value that holds the batch. It is used to look up the time at which the batch was proposed.
        """
        now = self._read_clocks().slowest
        ballot = (origin.round, origin.acceptor_id)
        gap_s = now - self._last_batch_at
        proposed_at = self._proposed_at.pop(value, now)
        is_new_ballot = ballot != self._last_ballot
        # `_served_s` is the total time during which the cluster had a quorum. Add the gap since the previous batch, as
        # far as the cluster had a quorum during that gap:
        #
        # - A gap of up to `_BATCH_GAP_MAX_S` counts in full.
        # - A longer gap does not count at all if this batch has a new ballot, because the cluster was waiting for a
        #   leader.
        # - Of any other long gap, only the time before this batch was proposed counts, up to `_BATCH_GAP_MAX_S`. The
        #   time after the proposal was spent waiting for a quorum.
        if gap_s > _BATCH_GAP_MAX_S:
            gap_s = 0.0 if is_new_ballot else min(max(0.0, proposed_at - self._last_batch_at), _BATCH_GAP_MAX_S)
        self._served_s += gap_s
        if is_new_ballot:
            for lease in self.active.values():
                lease.elections_s += _LATE_PER_ELECTION_MAX_S
        self._last_batch_at = now
        self._last_ballot = ballot

        for lease_id, lease in self.active.items():
            self._tracker.checks["Lease lifetime"] += 1
            late_s = self._served_s - lease.started_at - lease.ttl_s - min(lease.elections_s, lease.ttl_s)
            if late_s > _LATE_MAX_S:
                self._tracker.fail("Lease lifetime", f"lease {lease_id} has outlived its TTL by {late_s:.3f} s")

    def on_apply(self, entry: Entry, result: CommandResult) -> None:
        """Record the effect of an entry on the leases. Call this only the first time that the entry is applied."""
        match result:
            case TxnResponse() if grant_in(entry).ID:
                self.on_apply(entry, result.responses[0].response_lease_grant)
            case LeaseGrantResponse():
                lease = self.active[result.ID] = _Lease(result.TTL, self._served_s, self._read_clocks().fastest)
                self._leases[result.ID].append(lease)
            case LeaseRevokeResponse():
                del self.active[entry.lease_revoke.ID]
            case LeasesExpired(lease_ids):
                for lease_id in entry.update_leases.inherit:
                    if lease_id in self.active:
                        self.active[lease_id].elections_s += self._served_s - self.active[lease_id].started_at
                for lease_id in entry.update_leases.renew:
                    if lease_id in self.active:
                        self._restart(self.active[lease_id])
                for lease_id in lease_ids:
                    lease = self.active.pop(lease_id)
                    lease.expired_at = self._read_clocks().fastest
                    for requested_at in lease.renewals:
                        self._check(lease_id, lease, requested_at)

    def on_request(self, call: object, lease_id: int) -> None:
        """Record the arrival of a grant or renewal."""
        is_active = lease_id in self.active
        ended_count = len(self._leases[lease_id]) - is_active
        self._requests[call] = _Request(lease_id, self._read_clocks().fastest, ended_count, is_active)

    def on_granted_or_renewed(self, call: object, ttl_s: int | None = None) -> None:
        """Check a successful response to a grant or renewal. The lease may have ended before the node responds.

        `ttl_s` is the TTL in the response to a renewal. If several leases have had the same id, the TTL helps to
        identify which of them was renewed.
        """
        lease_id, requested_at, ended_count, _ = self._requests.pop(call)
        leases = [lease for lease in self._leases[lease_id][ended_count:] if ttl_s in (None, lease.ttl_s)]
        if not leases:
            self._tracker.fail("Lease lifetime", f"lease {lease_id} was renewed although it had ended before the call")
        leases[-1].renewals.append(requested_at)
        self._check(lease_id, leases[-1], requested_at)
        self._on_answered(leases[-1], requested_at)

    def on_not_found(self, call: object) -> None:
        """Handle a call that was answered with "lease not found". Fail if the lease was active throughout the call."""
        lease_id, _, ended_count, was_active = self._requests.pop(call)
        self._tracker.checks["Lease lifetime"] += 1
        if was_active and self.active.get(lease_id) is self._leases[lease_id][ended_count]:
            self._tracker.fail("Lease lifetime", f"active lease {lease_id} was reported as not found")

    def on_receive(self, receiver: AcceptorId, sender: AcceptorId, message: AnyMessage) -> None:
        """Record the arrival of renewals from a peer."""
        if isinstance(message, RenewLeases):
            self._received_at[sender, receiver, message.message_id] = self._read_clocks().fastest

    def on_send(self, sender: AcceptorId, receiver: AcceptorId, message: AnyMessage) -> None:
        """Record the renewals that the leader confirms in its reply to a peer.

        These renewals take effect even if the reply never reaches a client.
        """
        if isinstance(message, RenewLeasesReply):
            for lease_id, ttl_s in message.ttls_s.items():
                if ttl_s > 0 and lease_id in self.active:
                    self._on_answered(self.active[lease_id], self._received_at[receiver, sender, message.message_id])

    def _on_answered(self, lease: _Lease, requested_at: float) -> None:
        """Restart a lease's TTL, because a renewal that arrived at `requested_at` has been answered.

        Do nothing if the TTL has been restarted since the renewal arrived. If the TTL were restarted again, a slow
        answer would make the checker tolerate a later expiry.
        """
        if lease.renewed_at < requested_at:
            self._restart(lease)

    def _restart(self, lease: _Lease) -> None:
        lease.started_at = self._served_s
        lease.renewed_at = self._read_clocks().fastest
        lease.elections_s = 0.0

    def _check(self, lease_id: int, lease: _Lease, requested_at: float) -> None:
        """If the lease has expired, check that it lasted for at least its TTL after `requested_at`.

        `requested_at` is the time at which a grant or renewal arrived.
        """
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

    A client counts as the holder from the time at which its lock request is answered. It stops being the holder when it
    unlocks, or at the earliest time at which its lease can expire. That expiry time is reliable only if the drift of
    the nodes' clocks stays within what leases tolerate. The checks for a single holder and for increasing tokens
    therefore apply only to runs with `bounded_drift`.

    A third check applies to every run. The response to a lock request contains a revision, which is the fencing token.
    At that revision, the holder's key must be the oldest key in the lock's wait queue.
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
