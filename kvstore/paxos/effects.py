"""What one drain of the core gives its shell to do."""

import enum
from dataclasses import dataclass

from kvstore.paxos.durability import Write
from kvstore.paxos.messages import Envelope, Message
from kvstore.paxos.types import Ballot, NodeId, ProposalId, ReadId, Slot, Value

__all__ = [
    "DecidedValue",
    "Effects",
    "LeadershipChanged",
    "LogRead",
    "ReadFailed",
    "ReadReady",
    "Role",
    "Status",
]


class Role(enum.Enum):
    """A candidate is in phase 1 of its ballot, a leader is past it and proposes; everybody else is a follower."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class DecidedValue:
    """``value`` is decided in ``slot``. ``proposal_id``: what ``Paxos.propose`` returned, if it was proposed here."""

    slot: Slot
    value: Value
    proposal_id: ProposalId | None


@dataclass(frozen=True, slots=True)
class ReadReady:
    """A state with ``applied_end`` ≥ ``index`` may answer the read (L7)."""

    read_id: ReadId
    index: Slot


@dataclass(frozen=True, slots=True)
class ReadFailed:
    """Leadership was lost before a quorum confirmed it; confirm afresh with whoever leads."""

    read_id: ReadId


@dataclass(frozen=True, slots=True)
class LogRead:
    """``requester`` lacks the decided slots [start, end). They are only in the log: send it what that has of them."""

    requester: NodeId
    start: Slot
    end: Slot


@dataclass(frozen=True, slots=True)
class LeadershipChanged:
    """``leader`` is whom this node now believes to lead, in ``ballot``."""

    leader: NodeId | None
    ballot: Ballot
    role: Role


@dataclass(frozen=True, slots=True)
class Effects:
    """``messages`` are safe to send now; ``write`` is one atomic batch; ``decided`` is in slot order without gaps.

    ``proposals_lost``: proposals of this node that ``decided`` will never name. Another value is decided in their slot,
    or a snapshot took its place, and nobody here knows which value it was.
    """

    write: Write | None
    messages: tuple[Envelope[Message], ...]
    decided: tuple[DecidedValue, ...]
    proposals_lost: tuple[ProposalId, ...]
    reads_ready: tuple[ReadReady, ...]
    reads_failed: tuple[ReadFailed, ...]
    log_reads: tuple[LogRead, ...]
    leadership_change: LeadershipChanged | None


@dataclass(frozen=True, slots=True)
class Status:
    """A look at one node. ``promised`` is durable; ``window_free`` is how many more slots may be proposed now.

    ``may_vote``: False on a node that has lost its log and is not healed yet (L11).
    """

    node_id: NodeId
    role: Role
    leader: NodeId | None
    ballot: Ballot
    promised: Ballot
    decided_end: Slot
    first_slot: Slot
    configuration_epoch: int
    window_free: int
    may_vote: bool
