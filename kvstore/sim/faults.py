"""Named points in a turn at which a process can be made to die, like the failpoints of the server.

The faults there are, and the plan of a run: which happen when, to whom, for how long. All drawn from the seed.

A plan is data. A run can be repeated with a part of it, to find out which faults a failure needs: each fault stands
for itself and draws nothing from a shared stream of chance.
"""

import enum
import itertools
from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random
from typing import Final

from kvstore.paxos.types import NodeId

__all__ = ["CORRUPTIONS", "FAILPOINTS", "Failpoint", "Fault", "FaultKind", "Links", "draw_corruptions", "draw_plan"]

FAILPOINTS: Final = (
    "commit.before",
    "commit.after",
    "send.before",
    "send.middle",
    "send.after",
    "apply.middle",
    "apply.after",
    "truncate.before",
)


class Failpoint:
    """Armed for one point at a time."""

    def __init__(self) -> None:
        self._point: str | None = None
        self._hits_left = 0
        self._then: Callable[[], None] = lambda: None

    def arm(self, point: str, hits: int, then: Callable[[], None]) -> None:
        """The ``passages``-th passage of ``point``, from 1, is the last; ``then`` is called after the death."""
        assert point in FAILPOINTS, f"there is no point {point}"
        assert hits >= 1, f"passages count from 1, not {hits}"
        self._point, self._hits_left, self._then = point, hits, then

    def disarm(self) -> None:
        self._point = None

    def hit(self, point: str) -> Callable[[], None] | None:
        """The process passes ``point``: None where it lives on, else what is to be called after its death."""
        if self._point != point:
            return None
        self._hits_left -= 1
        if self._hits_left:
            return None
        self._point = None
        return self._then


Links = tuple[tuple[NodeId, NodeId], ...]


class FaultKind(enum.Enum):
    # Lanes
    LOSS = "loss"
    DUPLICATION = "duplication"
    REORDERING = "reordering"
    DELAY = "delay"
    LINK_STALL = "link stall"
    ONE_WAY_PARTITION = "one-way partition"
    # Partitions
    ISOLATION = "isolation"
    PARTITION = "partition"
    PARTIAL_PARTITION = "partial partition"
    QUORUM_LOSS = "quorum loss"
    CHAIN_PARTITION = "chain partition"
    FLAPPING = "flapping"
    # Connections
    RESET = "reset"
    STREAM_RESET = "stream reset"
    HALF_CLOSE = "half-close"
    STREAM_STALL = "stream stall"
    BLACK_HOLE = "black hole"
    CLIENT_LOSS = "client loss"
    # Processes
    CRASH = "crash"
    FAILPOINT = "failpoint"
    RESTART_LOOP = "restart loop"
    PAUSE = "pause"
    POWER_LOSS = "power loss"
    CLUSTER_POWER_LOSS = "cluster power loss"
    LEADERSHIP_TRANSFER = "leadership transfer"
    MEMBERSHIP = "membership"
    # Disks and clocks
    SLOW_DISK = "slow disk"
    DISK_STALL = "disk stall"
    DISK_ERROR = "disk error"
    CLOCK_DRIFT = "clock drift"
    CLOCK_JUMP = "clock jump"
    # Damaged logs
    LOST_FILE = "lost file"
    BIT_FLIP = "bit flip"
    TRUNCATED_LOG = "truncated log"
    LOST_WRITE = "lost write"
    LOG_ROLLBACK = "log rollback"
    DIRECTORY_ROLLBACK = "directory rollback"


CORRUPTIONS: Final = (
    FaultKind.LOST_FILE,
    FaultKind.BIT_FLIP,
    FaultKind.TRUNCATED_LOG,
    FaultKind.LOST_WRITE,
    FaultKind.LOG_ROLLBACK,
    FaultKind.DIRECTORY_ROLLBACK,
)
"""Whom one of them strikes cannot prove its log whole, or else its peers do not believe it (L11)."""


_LINK_FAULTS: Final = (
    FaultKind.LOSS,
    FaultKind.DUPLICATION,
    FaultKind.REORDERING,
    FaultKind.DELAY,
    FaultKind.LINK_STALL,
    FaultKind.ONE_WAY_PARTITION,
    FaultKind.FLAPPING,
)

_WEIGHTS: Final = {
    FaultKind.CLUSTER_POWER_LOSS: 0.3,
    FaultKind.CLIENT_LOSS: 0.5,
    FaultKind.FAILPOINT: 3.0,
    FaultKind.HALF_CLOSE: 0.5,
    FaultKind.STREAM_STALL: 0.5,
    FaultKind.BLACK_HOLE: 0.5,
}
"""How often a kind comes up against the others, where that is not 1."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """``node`` is whom it strikes, unless it ``strikes_leader``, whoever that is then. ``lanes`` lists what a fault of
    the network affects; where it is empty, the lanes from or to the node. ``amount`` is what the kind makes of it: a
    chance, a factor, seconds. ``hint_s``: how long until a broken connection is noticed; None: it is not."""

    number: int
    kind: FaultKind
    at: float
    until: float
    node: NodeId
    targets_leader: bool = False
    links: Links = ()
    amount: float = 0.0
    point: str = ""
    detection_s: float | None = None

    def __str__(self) -> str:
        target = "the leader" if self.targets_leader else f"node {self.node}"
        parts = [" ".join(f"{a}→{b}" for a, b in self.links) if self.links else target]
        if self.amount:
            parts.append(f"{self.amount:.3g}")
        if self.point:
            parts.append(self.point)
        return f"{', '.join(parts)} until {self.until:.3f}"


def draw_plan(
    rng: Random,
    *,
    nodes: tuple[NodeId, ...],
    kinds: tuple[FaultKind, ...],
    end_s: float,
    timeout_s: float,
    clock_drift: float = 0.0,
) -> tuple[Fault, ...]:
    """A plan for the time from 0 to ``end_s``; ``timeout_s``, the election timeout, sets the scale.

    ``clock_drift``: by what share two clocks' rates may differ at most; 0: by as much as you like.

    Each plan has a mixture of its own: some faults show only where others are absent.
    """
    if not kinds:
        return ()
    mixture = [kind for kind in kinds if rng.random() < rng.choice((0.3, 0.6, 0.9))] or [rng.choice(kinds)]
    weights = [_WEIGHTS.get(kind, 1.0) for kind in mixture]
    gap_s = end_s / rng.choice((12, 20, 30, 45))
    length_s = timeout_s * rng.choice((0.3, 1.0, 2.0))
    plan: list[Fault] = []
    at = timeout_s * rng.uniform(0.2, 1.0)
    while at < end_s * 0.95:
        kind = rng.choices(mixture, weights)[0]
        until = min(at + length_s * rng.uniform(0.2, 2.0), end_s)
        fault_rng = Random(rng.getrandbits(64))  # noqa: S311  a simulation's
        fault = _draw(fault_rng, kind, nodes, number=len(plan) + 1, at=at, until=until, timeout_s=timeout_s)
        if kind is FaultKind.CLOCK_DRIFT and clock_drift:
            slowest, fastest = 1 - clock_drift / 2, 1 + clock_drift / 2
            fault = replace(fault, amount=min(max(fault.amount, slowest), fastest))
        plan.append(fault)
        at += rng.expovariate(1.0 / gap_s)
    return tuple(plan)


def draw_corruptions(
    rng: Random,
    *,
    nodes: tuple[NodeId, ...],
    kinds: tuple[FaultKind, ...],
    first_number: int,
    end_s: float,
    timeout_s: float,
) -> tuple[Fault, ...]:
    """Some that come on top of a plan, whose faults are numbered below ``first_number``.

    Each strikes a log while its node is down, and that starts again soon afterwards. Few nodes are struck, but these
    again and again: as long as one is without a vote, the others are spared.
    """
    targets = rng.sample(nodes, min(2, len(nodes)))
    times = sorted(rng.uniform(timeout_s, 0.95 * end_s) for _ in range(rng.randint(3, 9)))
    return tuple(
        Fault(
            number=number,
            kind=rng.choice(kinds),
            at=at,
            until=min(at + timeout_s * rng.uniform(0.01, 0.5), end_s),
            node=rng.choice(targets),
            targets_leader=rng.random() < 0.2,
        )
        for number, at in enumerate(times, first_number)
    )


def _draw(
    rng: Random,
    kind: FaultKind,
    nodes: tuple[NodeId, ...],
    *,
    number: int,
    at: float,
    until: float,
    timeout_s: float,
) -> Fault:
    return Fault(
        number=number,
        kind=kind,
        at=at,
        until=until,
        node=rng.choice(nodes),
        targets_leader=rng.random() < 0.5,
        links=_draw_links(rng, kind, nodes),
        amount=_draw_amount(rng, kind, timeout_s),
        point=rng.choice(FAILPOINTS) if kind is FaultKind.FAILPOINT else "",
        detection_s=rng.choice((None, rng.uniform(0.0, 0.05), rng.uniform(0.0, 2.0) * timeout_s)),
    )


def _draw_amount(rng: Random, kind: FaultKind, timeout_s: float) -> float:
    match kind:
        case FaultKind.LOSS | FaultKind.CLIENT_LOSS:
            return rng.choice((0.02, 0.1, 0.3))
        case FaultKind.DUPLICATION | FaultKind.REORDERING:
            return rng.choice((0.05, 0.2, 0.5))
        case FaultKind.DELAY:
            return timeout_s * rng.choice((0.01, 0.05, 0.3))
        case FaultKind.FLAPPING:
            return timeout_s * rng.uniform(0.05, 0.5)
        case FaultKind.SLOW_DISK:
            return rng.choice((3.0, 10.0, 50.0))
        case FaultKind.DISK_STALL:
            return timeout_s * rng.uniform(0.1, 1.0)
        case FaultKind.CLOCK_DRIFT:
            return rng.choice((0.5, 0.9, 1.1, 2.0))
        case FaultKind.CLOCK_JUMP:
            return timeout_s * rng.choice((0.1, 1.0, 10.0))
        case FaultKind.FAILPOINT:
            return float(rng.randint(1, 6))
        case _:
            return 0.0


def _draw_links(rng: Random, kind: FaultKind, nodes: tuple[NodeId, ...]) -> Links:
    """Empty: those of the node that the fault strikes."""
    pairs = [(a, b) for a in nodes for b in nodes if a != b]
    links = [(a, b) for a, b in pairs if a < b]
    if not links:
        return ()
    order = rng.sample(nodes, len(nodes))
    if kind in _LINK_FAULTS:
        scope = rng.random()
        if scope < 0.3:
            return ()
        if scope < 0.6 and kind is not FaultKind.ONE_WAY_PARTITION:
            return tuple(pairs)
        return tuple(sorted(rng.sample(pairs, rng.randint(1, max(1, len(pairs) // 3)))))
    match kind:
        case FaultKind.PARTITION:
            left = order[: rng.randint(1, len(order) - 1)]
            return tuple((a, b) for a, b in pairs if (a in left) != (b in left))
        case FaultKind.PARTIAL_PARTITION:
            return _both_ways(rng.sample(links, rng.randint(1, len(links))))
        case FaultKind.QUORUM_LOSS:  # everybody reaches one hub, and nobody else
            return _both_ways([link for link in links if order[0] not in link])
        case FaultKind.CHAIN_PARTITION:
            neighbours = {frozenset(pair) for pair in itertools.pairwise(order)}
            return _both_ways([link for link in links if frozenset(link) not in neighbours])
        case FaultKind.RESET:
            return tuple(sorted(rng.sample(links, rng.randint(1, len(links)))))
        case _:
            return ()


def _both_ways(links: list[tuple[NodeId, NodeId]]) -> Links:
    return tuple(link for a, b in sorted(links) for link in ((a, b), (b, a)))
