"""Identifiers, log values, errors and settings of the Paxos implementation.

Slot ranges are half-open throughout: `decided_end` is the first slot that is not known to be decided.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple, NewType, TypeVar, dataclass_transform

NodeId = NewType("NodeId", int)
"""A node's number, starting at 1. It stays the same when the node is replaced."""

AcceptorId = NewType("AcceptorId", int)
"""The identity under which a node takes part in Paxos: a node id, plus a generation in the high bits.

The generation increases whenever that node is added again or its log is replaced, so an acceptor id is never reused.
The acceptor id 0 appears only in `ZERO_BALLOT`.
"""

Slot = NewType("Slot", int)
"""A log position, starting at 0. Each slot is one instance of Paxos."""

# Per-process counters, starting at 1, for log writes, proposals and read index requests.
# Log writes must reach the disk in id order.
WriteId = NewType("WriteId", int)
ProposalId = NewType("ProposalId", int)
ReadId = NewType("ReadId", int)

DEFAULT_RECONFIG_DELAY_SLOTS: Final = 64
NODE_ID_MAX: Final = 2**31 - 1
_GENERATION_SHIFT: Final = 32
_T = TypeVar("_T")


@dataclass_transform(frozen_default=True)
def immutable(kind: type[_T]) -> type[_T]:
    """Make a dataclass that is frozen only for the type checker.

    Instances of a dataclass that is frozen at run time take several times as long to create.
    """
    return dataclass(slots=True, unsafe_hash=True)(kind)


def make_acceptor_id(node_id: NodeId, generation: int) -> AcceptorId:
    """Combine a node id and a generation. The initial members of a cluster have generation 0."""
    return AcceptorId(generation << _GENERATION_SHIFT | node_id)


def node_id_of(acceptor_id: AcceptorId) -> NodeId:
    """Return the node id without the generation."""
    return NodeId(acceptor_id & (1 << _GENERATION_SHIFT) - 1)


def generation_of(acceptor_id: AcceptorId) -> int:
    """Return how many earlier acceptors had the same node id."""
    return acceptor_id >> _GENERATION_SHIFT


class Ballot(NamedTuple):
    """A proposal number. Including the proposer's own acceptor id makes it unique ("Paxos Made Simple", §2.5)."""

    round: int
    acceptor_id: AcceptorId

    def __str__(self) -> str:
        return f"{self.round}.{node_id_of(self.acceptor_id)}"


ZERO_BALLOT = Ballot(0, AcceptorId(0))
"""A ballot that is lower than every real ballot. It stands for "no ballot yet"."""


class Asker(NamedTuple):
    """A follower that asks the leader for a read index.

    `promised` is the follower's `Paxos.latest_promise`. The follower must look up that value after its clients' reads
    have arrived, because the leader takes it as proof that the follower had promised no higher ballot by then.
    """

    acceptor_id: AcceptorId
    promised: Ballot


@immutable
class Noop:
    """A value that does nothing ("Paxos Made Simple", §3).

    A new leader proposes it to fill a gap between the slots that it recovered in phase 1. A leader also proposes it to
    reach the slot at which a new configuration takes effect.
    """


@immutable
class Payload:
    """Opaque bytes for the state machine. They identify a proposal, so no two proposals may have the same bytes."""

    data: bytes


@dataclass(frozen=True, slots=True)
class Configuration:
    """The members of the cluster.

    A configuration decided in slot s takes effect at slot s + `reconfig_delay_slots`. A driver that wants to
    record more, such as addresses, can propose instances of a subclass.

    Attributes:
        epoch: One more than the epoch of the configuration that this one was derived from.
        voters: Acceptors that count towards quorums.
        learners: Members that replicate the log without voting.
    """

    epoch: int
    voters: tuple[AcceptorId, ...]
    learners: tuple[AcceptorId, ...] = ()

    def __post_init__(self) -> None:
        assert self.voters, "a configuration needs at least one voter"
        assert self.voters == tuple(sorted(set(self.voters))), f"voters must be sorted and distinct: {self.voters}"
        assert not set(self.voters) & set(self.learners), "a node cannot be both voter and learner"

    @property
    def members(self) -> tuple[AcceptorId, ...]:
        """The voters, followed by the learners."""
        return self.voters + self.learners

    @property
    def quorum_size(self) -> int:
        """A majority of the voters, so that any two quorums intersect."""
        return len(self.voters) // 2 + 1

    def acceptor_id_of(self, node_id: NodeId) -> AcceptorId | None:
        """Return the member with this node id, if any."""
        return next((member for member in self.members if node_id_of(member) == node_id), None)


Value = Noop | Payload | Configuration


class NotLeader(Exception):
    """The call had no effect, because this node is not the leader or is transferring leadership."""


class TooManySlotsInFlight(Exception):
    """Nothing was proposed. Retry after a slot is decided."""


@dataclass(frozen=True, kw_only=True)
class PaxosConfig:
    """One node's consensus settings. Only `reconfig_delay_slots` must be the same on all nodes.

    Attributes:
        heartbeat_s: Heartbeat interval.
        election_timeout_s: A follower starts a pre-vote after one to two times this long without leader contact.
        campaign_delay_s: Extra time that this node waits before it starts a pre-vote, so that other voters campaign
            first.
        announce_delay_s: After deciding a slot, the leader waits this long for an Accept that can carry the news to the
            followers. If there is no Accept, it sends a heartbeat.
        reconfig_delay_slots: Number of slots after which a decided configuration takes effect (α in "Paxos Made
            Simple", §3).
        inflight_slots_max: The leader's limit on proposed but undecided slots.
        page_entries_max: Entry limit of one Promise or Decided message.
        page_bytes_max: Size limit of one Promise or Decided message.
        cached_slots_max: Number of decided slots kept in memory for lagging peers.
        cached_bytes_max: Size limit of that cache.
    """

    acceptor_id: AcceptorId
    heartbeat_s: float = 0.1
    election_timeout_s: float = 1.0
    campaign_delay_s: float = 0.0
    announce_delay_s: float = 0.005
    reconfig_delay_slots: int = DEFAULT_RECONFIG_DELAY_SLOTS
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
        if not 1 <= self.inflight_slots_max <= self.reconfig_delay_slots:
            raise ValueError(
                f"inflight_slots_max ({self.inflight_slots_max}) must be from 1 to "
                f"reconfig_delay_slots ({self.reconfig_delay_slots})"
            )

    @cached_property
    def lookahead_slots(self) -> int:
        """How many slots beyond its `decided_end` an acceptor is willing to vote in.

        This must be at least twice `inflight_slots_max`, because even a follower that keeps up can receive an Accept
        that far ahead. For example, if `inflight_slots_max` is 16, the leader proposes up to 16 slots beyond its own
        `decided_end`. The follower's `decided_end` can be another 16 slots lower than the leader's, because the
        follower learns of decisions only from later Accepts.
        """
        return max(self.cached_slots_max, 2 * self.inflight_slots_max)
