"""Fault kinds, failpoints and the random generation of fault plans.

A *plan* lists the faults of one run, each with its start and end time. `SimulationConfig.from_seed` draws the plan, and
`Nemesis` executes it. A plan is plain data, and each fault has its own random generator, so removing a fault does not
change the random choices of the other faults. A failing run can therefore be repeated with a subset of the plan, to
find the faults that cause the failure.
"""

import enum
import itertools
from dataclasses import dataclass, replace
from random import Random
from typing import Final

from kvsim.events import MachineId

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
"""The places at which a node can be made to crash.

They are in the code that writes the log, sends messages, applies entries and truncates the log.
"""


# Directed links, as (sender, receiver) pairs.
Links = tuple[tuple[MachineId, MachineId], ...]


class FaultKind(enum.Enum):
    """The faults that the simulator can inject."""

    # Faults of links. A link carries all traffic from one node to another.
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
    QUORUM_LOSS = "quorum loss"  # only the links to and from one central node work (a star)
    CHAIN_PARTITION = "chain partition"  # the nodes form a line, and each reaches only its neighbors
    FLAPPING = "flapping"  # links are cut and restored in turn
    # Faults of connections, which are also called streams. There are four connections between two nodes.
    RESET = "reset"  # all connections between two nodes break
    STREAM_RESET = "stream reset"  # only some of the connections between two nodes break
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
    # Impairments: conditions that make a node give up the leadership
    DISK_FULL = "disk full"  # another program takes all or most of the free space
    ACCEPT_LOSS = "accept loss"  # heartbeats pass on a node's links, but Accepts do not
    # Log corruption
    LOST_DISK = "lost disk"
    LOST_FILE = "lost file"  # the log or its high-water mark file is deleted
    BIT_FLIP = "bit flip"
    TRUNCATED_LOG = "truncated log"
    LOST_WRITE = "lost write"  # the drive loses records that it reported as synced
    LOG_ROLLBACK = "log rollback"  # the log file is restored from an old copy
    DIRECTORY_ROLLBACK = "directory rollback"  # the log and its high-water mark file both revert to old copies


MEMBERSHIP_FAULTS: Final = (FaultKind.MEMBERSHIP, FaultKind.REPLACEMENT)
"""Faults that change the membership and need spare machines."""

IMPAIRMENT_FAULTS: Final = (FaultKind.DISK_FULL, FaultKind.ACCEPT_LOSS, FaultKind.SLOW_LINK)
"""Faults that get long durations, because they need several election timeouts to have an effect.

With a full disk or lost Accepts, the effect is that a node gives up the leadership. With a slow link, the effect is
that the link's queue fills up.
"""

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


# The faults that can affect an arbitrary set of links. A partition, in contrast, cuts links in a particular pattern.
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
        at: The start time in simulated seconds.
        until: The end time in simulated seconds.
        node: Selects the target machine, among the machines that should be running a node when the fault begins. For
            example, 2 selects the second of those machines. If `targets_leader` is set and there is a leader, the
            leader is the target instead.
        links: The affected (sender, receiver) pairs. Empty means all links of the target.
        amount: The strength of the fault, in a unit that depends on `kind`. For loss, duplication and reordering, it is
            the probability that a message is affected. For a slow disk, it is the slowdown factor. For clock drift, it
            is the clock's rate. For a full disk, it is the MiB left free. For a slow link, it is the bandwidth in bytes
            per second. For a failpoint, it is how often the failpoint must be reached before the crash. For delays,
            flapping, disk stalls and clock jumps, it is a time in seconds.
        detected_after_s: The time until the nodes detect a broken connection, or None if they do not detect it.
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

    Each plan uses only a random subset of `kinds`, because some faults hide the effects of other faults. This technique
    is known as swarm testing.

    Args:
        clock_drift: The largest relative difference that the faults may cause between the rates of two clocks, or 0 for
            no limit.
        mean_fault_count_choices: One of these values is picked at random as the plan's expected number of faults.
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
    """Draw exactly `count` faults to append to a plan, with ids that start at `first_id`.

    This is used for the faults that only some runs have, such as membership changes, impairments and log corruptions.
    """
    faults = []
    start_times = sorted(rng.uniform(election_timeout_s, 0.95 * end_s) for _ in range(count))
    for fault_id, at in enumerate(start_times, first_id):
        kind = rng.choices(kinds, [_WEIGHTS.get(kind, 1.0) for kind in kinds])[0]
        # A replacement fault silences a node so that the node can be replaced. The leader replaces a node only after an
        # election timeout of silence, so this fault needs a longer duration than the usual fraction of a timeout.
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
    """Choose the links that a partition or a reset cuts.

    `pairs` lists all links, and `order` lists the nodes in a random order.
    """
    undirected = [(a, b) for a, b in pairs if a < b]
    match kind:
        case FaultKind.PARTITION:
            left = order[: rng.randint(1, len(order) - 1)]
            return tuple((a, b) for a, b in pairs if (a in left) != (b in left))
        case FaultKind.PARTIAL_PARTITION:
            count = rng.randint(1, len(undirected))
            return _both_ways(rng.sample(undirected, count))
        # For `QUORUM_LOSS`, cut all links except those to and from `order[0]`, which becomes the center of a star.
        case FaultKind.QUORUM_LOSS:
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
