"""Fault kinds, failpoints and the random generation of fault plans.

A *plan* lists the faults of one run, each with its start and end time. `SimulationConfig.from_seed` draws the plan, and
`Nemesis` executes it. A plan is plain data and its faults share no random generator. A failing run can therefore be
repeated with a subset of the plan to find the faults that matter.
"""

import enum
import itertools
from dataclasses import dataclass, replace
from random import Random
from typing import Final

from kvstore.sim.events import MachineId

FAILPOINTS: Final = (
    "log_write.before",
    "log_write.after",
    "log_sync.after",
    "send.before",
    "send.middle",
    "send.after",
    "apply.middle",
    "apply.after",
    "truncate.before",
)
"""Where a node can be made to crash: as it writes its log, sends messages, applies entries or truncates the log."""


# Directed links, as (sender, receiver) pairs.
Links = tuple[tuple[MachineId, MachineId], ...]


class FaultKind(enum.Enum):
    """The faults that the simulator can inject."""

    # Links: all traffic from one node to another
    LOSS = "loss"
    DUPLICATION = "duplication"
    REORDERING = "reordering"
    DELAY = "delay"
    SLOW_LINK = "slow link"  # the links share a limited bandwidth and a long queue
    LINK_STALL = "link stall"
    ONE_WAY_PARTITION = "one-way partition"
    # Partitions
    ISOLATION = "isolation"
    PARTITION = "partition"
    PARTIAL_PARTITION = "partial partition"  # random pairs of nodes are disconnected
    QUORUM_LOSS = "quorum loss"  # a star: only the links of one central node work
    CHAIN_PARTITION = "chain partition"  # the nodes form a line, and each reaches only its neighbors
    FLAPPING = "flapping"  # links are cut and restored in turn
    # Connections, also called streams; two nodes share several
    RESET = "reset"  # all connections between two nodes break
    STREAM_RESET = "stream reset"  # only some of them break
    HALF_CLOSE = "half-close"
    STREAM_STALL = "stream stall"
    BLACK_HOLE = "black hole"  # a connection stays open but never delivers again
    CLIENT_LOSS = "client loss"  # messages between clients and nodes are lost
    # Processes
    CRASH = "crash"
    FAILPOINT = "failpoint"
    RESTART_LOOP = "restart loop"
    PAUSE = "pause"
    POWER_LOSS = "power loss"
    CLUSTER_POWER_LOSS = "cluster power loss"
    LEADERSHIP_TRANSFER = "leadership transfer"
    # Actions of the administrator
    MEMBERSHIP = "membership"  # a node is added, promoted or removed
    REPLACEMENT = "replacement"  # a node with an empty disk takes the place of a member
    # Disks and clocks
    SLOW_DISK = "slow disk"
    DISK_STALL = "disk stall"
    DISK_ERROR = "disk error"
    CLOCK_DRIFT = "clock drift"
    CLOCK_JUMP = "clock jump"
    # Impairments, which make a node step aside
    DISK_FULL = "disk full"  # another program takes all or most of the free space
    ACCEPT_LOSS = "accept loss"  # heartbeats pass on a node's links, but Accepts do not
    # Log corruption
    LOST_DISK = "lost disk"
    LOST_FILE = "lost file"  # either the log or the file that records its length disappears
    BIT_FLIP = "bit flip"
    TRUNCATED_LOG = "truncated log"
    LOST_WRITE = "lost write"  # the drive loses records that it reported as synced
    LOG_ROLLBACK = "log rollback"  # the log file is restored from an old copy
    DIRECTORY_ROLLBACK = "directory rollback"  # the log and the file that records its length both revert to old copies


MEMBERSHIP_FAULTS: Final = (FaultKind.MEMBERSHIP, FaultKind.REPLACEMENT)
"""Faults that change the membership and need spare machines."""

IMPAIRMENT_FAULTS: Final = (FaultKind.DISK_FULL, FaultKind.ACCEPT_LOSS, FaultKind.SLOW_LINK)
"""Faults that must last several election timeouts to make a node step aside, or to fill a queue."""

CORRUPTION_FAULTS: Final = (
    FaultKind.LOST_DISK,
    FaultKind.LOST_FILE,
    FaultKind.BIT_FLIP,
    FaultKind.TRUNCATED_LOG,
    FaultKind.LOST_WRITE,
    FaultKind.LOG_ROLLBACK,
    FaultKind.DIRECTORY_ROLLBACK,
)
"""Faults after which a node's log is gone, is damaged, or is older than what its peers have already seen."""


# The faults that can affect any set of links. The links of a partition, in contrast, have a particular shape.
_LINK_FAULTS: Final = (
    FaultKind.LOSS,
    FaultKind.DUPLICATION,
    FaultKind.REORDERING,
    FaultKind.DELAY,
    FaultKind.SLOW_LINK,
    FaultKind.LINK_STALL,
    FaultKind.ONE_WAY_PARTITION,
    FaultKind.FLAPPING,
)

_WEIGHTS: Final = {
    FaultKind.CLUSTER_POWER_LOSS: 0.3,
    FaultKind.CLIENT_LOSS: 0.5,
    FaultKind.FAILPOINT: 3.0,
    FaultKind.MEMBERSHIP: 6.0,
    FaultKind.HALF_CLOSE: 0.5,
    FaultKind.STREAM_STALL: 0.5,
    FaultKind.BLACK_HOLE: 0.5,
}
"""How often each kind of fault is drawn, relative to the other kinds. A kind that is not listed has weight 1."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """One entry of a fault plan.

    Attributes:
        id: Identifies the fault within its plan.
        at: Start time in simulated seconds; `until` is the end time.
        node: The target, unless `targets_leader` is set and there is a leader.
        links: The affected (sender, receiver) pairs. Empty means all links of the target.
        amount: Depending on `kind`, the probability that a message is affected, a disk's slowdown factor, a clock's
            rate, the MiB left free, bytes per second, seconds, or how often the failpoint must be reached.
        detected_after_s: Time until a broken connection is detected, or None if it is not.
    """

    id: int
    kind: FaultKind
    at: float
    until: float
    node: MachineId
    targets_leader: bool = False
    links: Links = ()
    amount: float = 0.0
    failpoint: str = ""
    detected_after_s: float | None = None

    def __str__(self) -> str:
        target = "the leader" if self.targets_leader else f"node {self.node}"
        parts = [" ".join(f"{a}→{b}" for a, b in self.links) if self.links else target]
        if self.amount:
            parts.append(f"{self.amount:.3g}")
        if self.failpoint:
            parts.append(self.failpoint)
        return f"{', '.join(parts)} until {self.until:.3f}"


def draw_plan(
    rng: Random,
    *,
    nodes: tuple[MachineId, ...],
    kinds: tuple[FaultKind, ...],
    end_s: float,
    election_timeout_s: float,
    clock_drift: float = 0.0,
    mean_fault_count_choices: tuple[int, ...] = (12, 20, 30, 45),
) -> tuple[Fault, ...]:
    """Draw faults for the first `end_s` seconds, with durations scaled to the election timeout.

    Each plan uses a random subset of `kinds`, because some faults mask others (swarm testing). A nonzero `clock_drift`
    bounds the relative difference between two clocks' rates. The mean number of faults is drawn from
    `mean_fault_count_choices`.
    """
    if not kinds:
        return ()
    enabled_kinds = [kind for kind in kinds if rng.random() < rng.choice((0.3, 0.6, 0.9))]
    if not enabled_kinds:
        enabled_kinds = [rng.choice(kinds)]
    weights = [_WEIGHTS.get(kind, 1.0) for kind in enabled_kinds]
    mean_gap_s = end_s / rng.choice(mean_fault_count_choices)
    length_s = election_timeout_s * rng.choice((0.3, 1.0, 2.0))

    plan: list[Fault] = []
    at = election_timeout_s * rng.uniform(0.2, 1.0)
    while at < end_s * 0.95:
        kind = rng.choices(enabled_kinds, weights)[0]
        until = min(at + length_s * rng.uniform(0.2, 2.0), end_s)
        fault_rng = Random(rng.getrandbits(64))  # noqa: S311
        fault = _draw(
            fault_rng, kind, nodes, fault_id=len(plan) + 1, at=at, until=until, election_timeout_s=election_timeout_s
        )
        if kind is FaultKind.CLOCK_DRIFT and clock_drift:
            slowest = 1 - clock_drift / 2
            fastest = 1 + clock_drift / 2
            fault = replace(fault, amount=min(max(fault.amount, slowest), fastest))
        plan.append(fault)
        at += rng.expovariate(1.0 / mean_gap_s)
    return tuple(plan)


def draw_fixed_count(
    rng: Random,
    *,
    nodes: tuple[MachineId, ...],
    kinds: tuple[FaultKind, ...],
    count: int,
    first_id: int,
    end_s: float,
    election_timeout_s: float,
) -> tuple[Fault, ...]:
    """Draw `count` membership changes, impairments or log corruptions to append to a plan, with ids from `first_id`."""
    faults = []
    start_times = sorted(rng.uniform(election_timeout_s, 0.95 * end_s) for _ in range(count))
    for fault_id, at in enumerate(start_times, first_id):
        kind = rng.choices(kinds, [_WEIGHTS.get(kind, 1.0) for kind in kinds])[0]
        # Replacements last longer, because a node can be replaced only after being silent for an election timeout.
        length_in_timeouts = rng.uniform(0.5, 4.0) if kind is FaultKind.REPLACEMENT else rng.uniform(0.01, 0.5)
        length_s = election_timeout_s * length_in_timeouts
        if kind in IMPAIRMENT_FAULTS:
            length_s = election_timeout_s * rng.uniform(1.0, 8.0)
        fault = _draw(
            rng,
            kind,
            nodes,
            fault_id=fault_id,
            at=at,
            until=min(at + length_s, end_s),
            election_timeout_s=election_timeout_s,
        )
        leader_chance = 0.6 if kind in IMPAIRMENT_FAULTS else 0.25
        faults.append(replace(fault, targets_leader=rng.random() < leader_chance))
    return tuple(faults)


def _draw(
    rng: Random,
    kind: FaultKind,
    nodes: tuple[MachineId, ...],
    *,
    fault_id: int,
    at: float,
    until: float,
    election_timeout_s: float,
) -> Fault:
    """Draw the target and the parameters of a fault whose kind and times are given."""
    return Fault(
        id=fault_id,
        kind=kind,
        at=at,
        until=until,
        node=rng.choice(nodes),
        targets_leader=rng.random() < 0.5,
        links=_draw_links(rng, kind, nodes),
        amount=_draw_amount(rng, kind, election_timeout_s),
        failpoint=rng.choice(FAILPOINTS) if kind is FaultKind.FAILPOINT else "",
        detected_after_s=rng.choice((None, rng.uniform(0.0, 0.05), rng.uniform(0.0, 2.0) * election_timeout_s)),
    )


def _draw_amount(rng: Random, kind: FaultKind, election_timeout_s: float) -> float:
    """Draw `Fault.amount`, whose unit depends on `kind`. Return 0 for the kinds that have no amount."""
    match kind:
        case FaultKind.LOSS | FaultKind.CLIENT_LOSS:
            return rng.choice((0.02, 0.1, 0.3))
        case FaultKind.DUPLICATION | FaultKind.REORDERING:
            return rng.choice((0.05, 0.2, 0.5))
        case FaultKind.DELAY:
            return election_timeout_s * rng.choice((0.01, 0.05, 0.3))
        case FaultKind.SLOW_LINK:
            return rng.choice((1_000, 5_000, 25_000)) / election_timeout_s
        case FaultKind.FLAPPING:
            return election_timeout_s * rng.uniform(0.05, 0.5)
        case FaultKind.SLOW_DISK:
            return rng.choice((3.0, 10.0, 50.0))
        case FaultKind.DISK_STALL:
            return election_timeout_s * rng.uniform(0.1, 1.0) * rng.choice((1, 1, 5))
        case FaultKind.CLOCK_DRIFT:
            return rng.choice((0.5, 0.9, 1.1, 2.0))
        case FaultKind.CLOCK_JUMP:
            return election_timeout_s * rng.choice((0.1, 1.0, 10.0))
        case FaultKind.DISK_FULL:
            return rng.choice((0.0, 0.0, 1.0, 3.0))
        case FaultKind.FAILPOINT:
            return float(rng.randint(1, 6))
        case _:
            return 0.0


def _draw_links(rng: Random, kind: FaultKind, nodes: tuple[MachineId, ...]) -> Links:
    """Draw `Fault.links`. An empty result stands for all links of the target node."""
    pairs = [(a, b) for a in nodes for b in nodes if a != b]
    if not pairs:
        return ()
    order = rng.sample(nodes, len(nodes))
    if kind not in _LINK_FAULTS:
        return _draw_cut(rng, kind, pairs, order)
    scope = rng.random()
    if scope < 0.3:
        return ()  # all links of the target node
    if scope < 0.6 and kind is not FaultKind.ONE_WAY_PARTITION:
        return tuple(pairs)
    count = rng.randint(1, max(1, len(pairs) // 3))
    return tuple(sorted(rng.sample(pairs, count)))


def _draw_cut(rng: Random, kind: FaultKind, pairs: list[tuple[MachineId, MachineId]], order: list[MachineId]) -> Links:
    """Choose the links that a partition or a reset cuts, given all links and the nodes in a random order."""
    undirected = [(a, b) for a, b in pairs if a < b]
    match kind:
        case FaultKind.PARTITION:
            left = order[: rng.randint(1, len(order) - 1)]
            return tuple((a, b) for a, b in pairs if (a in left) != (b in left))
        case FaultKind.PARTIAL_PARTITION:
            count = rng.randint(1, len(undirected))
            return _both_ways(rng.sample(undirected, count))
        case FaultKind.QUORUM_LOSS:  # order[0] is the center of the star.
            return _both_ways([link for link in undirected if order[0] not in link])
        case FaultKind.CHAIN_PARTITION:
            neighbours = {frozenset(pair) for pair in itertools.pairwise(order)}
            return _both_ways([link for link in undirected if frozenset(link) not in neighbours])
        case FaultKind.RESET:
            count = rng.randint(1, len(undirected))
            return tuple(sorted(rng.sample(undirected, count)))
        case _:
            return ()


def _both_ways(links: list[tuple[MachineId, MachineId]]) -> Links:
    directed = []
    for a, b in sorted(links):
        directed += [(a, b), (b, a)]
    return tuple(directed)
