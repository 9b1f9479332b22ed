"""The nouns of Multi-Paxos, named as the papers name them.

Watermarks are half open: ``decided_end`` is the first slot that is not known to be decided.

What a caller may have to handle. Everything impossible is an assertion instead.

The constants of one node. Durations are seconds; every queue, page and window has a bound (L13).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, NewType

__all__ = [
    "ZERO_BALLOT",
    "Ballot",
    "Configuration",
    "NodeId",
    "Noop",
    "NotLeader",
    "PaxosConfig",
    "PaxosError",
    "Payload",
    "ProposalId",
    "ReadId",
    "Slot",
    "Value",
    "WindowFull",
    "WriteId",
]

NodeId = NewType("NodeId", int)
"""A node's number, from 1. 0 is nobody: it appears only in ``ZERO_BALLOT``."""

Slot = NewType("Slot", int)
"""A position in the log, from 0."""

WriteId = NewType("WriteId", int)
"""Numbers the writes of one process in the order in which they must reach the disk, from 1."""

ProposalId = NewType("ProposalId", int)
"""Numbers what one process has proposed, from 1."""

ReadId = NewType("ReadId", int)
"""Numbers the times that one process was asked whether it leads, from 1."""


class Ballot(NamedTuple):
    """A proposal number, ordered as Lamport orders it: by round, then by node ("Paxos Made Simple", §2.2)."""

    round: int
    node_id: NodeId

    def __str__(self) -> str:
        return f"{self.round}.{self.node_id}"


ZERO_BALLOT = Ballot(0, NodeId(0))
"""Below every ballot that a node can propose in."""


@dataclass(frozen=True, slots=True)
class Noop:
    """Fills a slot in which a new leader found nothing ("Paxos Made Simple", §3)."""


@dataclass(frozen=True, slots=True)
class Payload:
    """Bytes for the state machine. Callers make them unique, so that equal bytes mean the same proposal."""

    data: bytes


@dataclass(frozen=True, slots=True)
class Configuration:
    """Who votes. Decided in slot s, it governs the slots from s + α on.

    ``addresses`` maps each member to ``host:port`` of its peer port. ``lease_ms`` > 0: a leader may answer reads by a
    lease of that length (``kvstore.paxos.read_lease``).
    """

    epoch: int
    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...] = ()
    addresses: Mapping[NodeId, str] = field(default_factory=dict)
    lease_ms: int = 0

    def __post_init__(self) -> None:
        assert self.voters, "a configuration has at least one voter"
        assert self.voters == tuple(sorted(set(self.voters))), f"voters are sorted and distinct: {self.voters}"
        assert not set(self.voters) & set(self.learners), "nobody is voter and learner at once"

    @property
    def members(self) -> tuple[NodeId, ...]:
        """Voters and learners, in a fixed order (L8: never iterate a set)."""
        return self.voters + self.learners

    @property
    def quorum_size(self) -> int:
        """Any two quorums share a voter."""
        return len(self.voters) // 2 + 1


Value = Noop | Payload | Configuration


class PaxosError(Exception):
    """Base of the errors that the core raises to its caller; nothing was changed."""


class NotLeader(PaxosError):
    """Only a leader proposes and confirms. ``hint`` is whom this node believes to lead, if anyone."""

    def __init__(self, hint: NodeId | None) -> None:
        super().__init__(f"not the leader; node {hint} may be" if hint else "not the leader; no leader is known")
        self.hint = hint


class WindowFull(PaxosError):
    """As many slots are in flight as may be: propose again once one is decided."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PaxosConfig:
    """``alpha`` is a constant of the cluster, fixed when it forms; the rest may differ from node to node.

    A node suspects its leader after a random time in [``election_timeout_s``, 2 · ``election_timeout_s``] of silence.
    Where a quorum takes long to answer, elections wait longer than that, up to ``wait_growth_max`` times as long.
    ``announce_delay_s`` is how long a leader waits for an Accept to carry news of a decided slot before it sends a
    Heartbeat for it. ``clock_drift_max`` is by what share of a lease two nodes' clocks may drift apart (L14).

    A leader proposes in at most ``inflight_slots_max`` slots that are not decided yet. ``page_*`` bound what one
    Promise or one Decided carries, ``cached_*`` the decided slots that stay in memory for replicas that are a little
    behind.
    """

    node_id: NodeId
    heartbeat_s: float = 0.1
    election_timeout_s: float = 1.0
    timeout_growth_max: float = 10.0
    announce_delay_s: float = 0.005
    clock_drift_max: float = 0.1
    alpha: int = 64
    inflight_slots_max: int = 16
    page_entries_max: int = 256
    page_bytes_max: int = 1 << 20
    cached_slots_max: int = 4096
    cached_bytes_max: int = 64 << 20

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_s < self.election_timeout_s:
            raise ValueError(
                f"the heartbeat ({self.heartbeat_s * 1000:g} ms) must be shorter than the election timeout "
                f"({self.election_timeout_s * 1000:g} ms)"
            )
        if not self.timeout_growth_max >= 1:
            raise ValueError(f"wait_growth_max ({self.timeout_growth_max:g}) must be at least 1")
        if not 0 <= self.clock_drift_max < 1:
            raise ValueError(f"clock_drift_max ({self.clock_drift_max}) must be from 0 to less than 1")
        if not 1 <= self.inflight_slots_max <= self.alpha:
            raise ValueError(f"inflight_slots_max ({self.inflight_slots_max}) must be from 1 to alpha ({self.alpha})")
