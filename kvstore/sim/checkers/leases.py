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
from kvstore.sim.checkers.invariants import Ledger
from kvstore.sim.engine.events import LOCK
from kvstore.sim.linearizability.model import KeyValue, Model, prefix_end
from kvstore.state.results import CommandResult, LeasesExpired

__all__ = ["LeaseBooks", "LockBooks"]

_ROUNDING_S = 1e-6

Readings = Mapping[NodeId, float]


@dataclass(slots=True)
class _Lease:
    """``asked``: when its holder asked for what it was told, each time. ``ended``: when and by whom, if by a leader."""

    ttl_s: int
    asked: list[Readings] = field(default_factory=list)
    ended: tuple[NodeId, Readings] | None = None


class LeaseBooks:
    """``read_clocks``: what each node's clock has counted since the world began."""

    def __init__(self, ledger: Ledger, read_clocks: Callable[[], Readings]) -> None:
        self._ledger = ledger
        self._read_clocks = read_clocks
        self._leases: dict[int, _Lease] = {}
        """The newest of each id, whether it has ended or not."""
        self.living: dict[int, None] = {}
        self._questions: dict[int, tuple[int, Readings, _Lease | None]] = {}

    # What the log says

    def enter(self, node_id: NodeId, entry: Entry, answer: CommandResult) -> None:
        """The first replica has applied this. ``node_id``: who proposed it."""
        match answer:
            case LeaseGrantResponse():
                self._leases[answer.ID] = _Lease(answer.TTL)
                self.living[answer.ID] = None
            case LeaseRevokeResponse():
                del self._leases[entry.lease_revoke.ID], self.living[entry.lease_revoke.ID]
            case LeasesExpired(lease_ids):
                now = self._read_clocks()
                for lease_id in lease_ids:
                    del self.living[lease_id]
                    lease = self._leases[lease_id]
                    lease.ended = node_id, now
                    for asked in lease.asked:
                        self._check(lease_id, lease, asked)

    # What holders ask and are told

    def is_asked(self, call: int, lease_id: int) -> None:
        """To grant or to renew it."""
        known = self._leases.get(lease_id) if lease_id in self.living else None
        self._questions[call] = lease_id, self._read_clocks(), known

    def tells_that_it_lives(self, call: int) -> None:
        """The answer leaves a node."""
        lease_id, asked, _ = self._questions.pop(call)
        lease = self._leases.get(lease_id)
        if lease is not None:  # else it was revoked meanwhile
            lease.asked.append(asked)
            self._check(lease_id, lease, asked)

    def tells_that_it_is_gone(self, call: int) -> None:
        lease_id, _, known = self._questions.pop(call)
        self._ledger.checked["leases"] += 1
        if known is not None and lease_id in self.living and self._leases[lease_id] is known:
            self._ledger.broken("leases", f"the holder of lease {lease_id} is told that it is gone; it lives")

    def _check(self, lease_id: int, lease: _Lease, asked: Readings) -> None:
        self._ledger.checked["leases"] += 1
        if lease.ended is None:
            return
        ended_by, ended = lease.ended
        lasted_s = ended[ended_by] - asked[ended_by]
        if lasted_s < lease.ttl_s - _ROUNDING_S:
            self._ledger.broken(
                "leases",
                f"node {ended_by} ended lease {lease_id} {lasted_s:.6f} s after its holder had asked, "
                f"who may count on {lease.ttl_s} s",
            )


class _Taken(NamedTuple):
    holder: str
    key: bytes


class LockBooks:
    """``trusts_clocks``: whether the clocks of the run keep within their bound."""

    def __init__(self, ledger: Ledger, *, trusts_clocks: bool) -> None:
        self._ledger = ledger
        self._trusts_clocks = trusts_clocks
        self._believe_until: dict[str, float] = {}
        self._newest_token = 0
        self._taken: dict[int, list[_Taken]] = {}
        """By the revision at which it was so."""

    def is_taken(self, holder: str, told: LockResponse, *, now: float, until: float) -> None:
        """The holder hears that it has the lock, and may believe it until its lease may have ended."""
        token = told.header.revision
        self._taken.setdefault(token, []).append(_Taken(holder, told.key))
        if not self._trusts_clocks or now >= until:
            return
        self._believe_until[holder] = until
        self._check(now)
        if token <= self._newest_token:
            self._ledger.broken("locks", f"{holder} has the fencing token {token}, after {self._newest_token}")
        self._newest_token = token

    def is_renewed(self, holder: str, *, now: float, until: float) -> None:
        """So is its belief, if it holds the lock."""
        if holder in self._believe_until:
            self._believe_until[holder] = until
            self._check(now)

    def is_let_go(self, holder: str) -> None:
        self._believe_until.pop(holder, None)

    def check(self, model: Model) -> None:
        """``model`` is at a revision of the decided log."""
        for holder, key in self._taken.pop(model.revision, ()):
            self._ledger.checked["locks"] += 1
            oldest = min(_line(model), key=lambda entry: entry.create_revision, default=None)
            if oldest is None or oldest.key != key:
                whose = "nobody's" if oldest is None else f"that of {oldest.key!r}"
                self._ledger.broken(
                    "locks", f"{holder} was given the lock by {key!r} at revision {model.revision}; it was {whose}"
                )

    def check_end(self, model: Model) -> None:
        """All leases have ended: the dead have left the line."""
        self._ledger.checked["locks"] += 1
        if left := _line(model):
            self._ledger.broken("locks", f"the leases of all who wanted the lock have ended; these still wait: {left}")

    def _check(self, now: float) -> None:
        self._ledger.checked["locks"] += 1
        believers = [holder for holder, until in self._believe_until.items() if until > now]
        if len(believers) > 1:
            self._ledger.broken("locks", f"{' and '.join(believers)} hold the lock at the same time")


def _line(model: Model) -> tuple[KeyValue, ...]:
    return model.select(LOCK + b"/", prefix_end(LOCK + b"/"))
