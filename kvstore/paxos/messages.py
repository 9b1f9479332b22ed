"""What nodes say to each other: one type per message, every field required.

Which law a message serves, and when it may leave a node, is told in ``docs/protocol.md``; the durability gate itself is
in ``kvstore.paxos.durability``.
"""

from dataclasses import dataclass
from typing import Generic, TypeVar

from kvstore.paxos.types import Ballot, NodeId, Slot, Value

__all__ = [
    "Accept",
    "Accepted",
    "AcceptedEntry",
    "CatchUp",
    "Decided",
    "DecidedEntry",
    "Envelope",
    "Heartbeat",
    "HeartbeatReply",
    "Message",
    "Nack",
    "PreVote",
    "PreVoteReply",
    "Prepare",
    "Promise",
    "SnapshotOffer",
    "Transfer",
]


@dataclass(frozen=True, slots=True)
class PreVote:
    """The sender hears no leader, and asks whether the receiver does. It grants nothing, and needs no disk.

    ``suspicion`` numbers the question; the answer has the same number.
    """

    pre_vote_id: int


@dataclass(frozen=True, slots=True)
class PreVoteReply:
    """The answer. ``promised`` lets the asker choose a round that can win; ``decided_end`` lets it catch up."""

    pre_vote_id: int
    has_live_leader: bool
    promised: Ballot
    decided_end: Slot


@dataclass(frozen=True, slots=True)
class Prepare:
    """Phase 1a for all slots ≥ ``from_slot``. Asks for the page of accepted values that begins there.

    ``released``: the ballot whose leader asked for this candidacy, and reads by its lease no longer.
    """

    ballot: Ballot
    from_slot: Slot
    transferred_from: Ballot | None = None


@dataclass(frozen=True, slots=True)
class AcceptedEntry:
    """What an acceptor has in one slot: ``value``, which was accepted there at ``ballot``."""

    slot: Slot
    ballot: Ballot
    value: Value


@dataclass(frozen=True, slots=True)
class Promise:
    """Phase 1b, one page. It counts only once its last page (``next_slot`` is None) has come."""

    ballot: Ballot
    from_slot: Slot
    accepted: tuple[AcceptedEntry, ...]
    next_slot: Slot | None
    decided_end: Slot
    first_slot: Slot


@dataclass(frozen=True, slots=True)
class Accept:
    """Phase 2a. ``decided_end`` tells the acceptor what the leader knows to be decided."""

    ballot: Ballot
    slot: Slot
    value: Value
    decided_end: Slot


@dataclass(frozen=True, slots=True)
class Accepted:
    """Phase 2b for every slot in [start, end): durable here at exactly this ballot. A run never spans a hole."""

    ballot: Ballot
    start: Slot
    end: Slot


@dataclass(frozen=True, slots=True)
class Nack:
    """Refuses a Prepare, an Accept or a Heartbeat of a ballot below ``promised``. It needs no disk."""

    promised: Ballot


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The leader of ``ballot`` tells that it is there, and asks for confirmation that it still leads.

    ``read_round`` numbers the rounds of heartbeats. ``sent_at``, by the leader's clock, comes back with the answer.
    ``answer_s``: within which time a quorum answers the leader, as it has measured; 0: not yet.
    """

    ballot: Ballot
    decided_end: Slot
    read_round: int
    sent_at: float
    quorum_rto_s: float = 0.0


@dataclass(frozen=True, slots=True)
class HeartbeatReply:
    """The sender has promised no higher ballot than the leader's when it answers.

    ``lease_s``: for how long, from its own receipt of the heartbeat, it hears no other candidate (``lease``).
    """

    ballot: Ballot
    read_round: int
    sent_at: float
    decided_end: Slot
    lease_s: float = 0.0


@dataclass(frozen=True, slots=True)
class CatchUp:
    """Asks for decided slots from ``from_slot`` on."""

    from_slot: Slot


@dataclass(frozen=True, slots=True)
class DecidedEntry:
    """``value`` is chosen in ``slot``. ``ballot`` is one at which it was accepted somewhere, and binds nobody."""

    slot: Slot
    ballot: Ballot
    value: Value


@dataclass(frozen=True, slots=True)
class Decided:
    """Chosen values in slot order without gaps; ``decided_end`` is the sender's, so that the receiver may ask on."""

    entries: tuple[DecidedEntry, ...]
    decided_end: Slot


@dataclass(frozen=True, slots=True)
class SnapshotOffer:
    """The sender's log begins at ``first_slot``: what lies below exists only in its state."""

    first_slot: Slot
    decided_end: Slot


@dataclass(frozen=True, slots=True)
class Transfer:
    """The leader of ``ballot`` asks the receiver to lead. It proposes nothing after this."""

    ballot: Ballot


Message = (
    PreVote
    | PreVoteReply
    | Prepare
    | Promise
    | Accept
    | Accepted
    | Nack
    | Heartbeat
    | HeartbeatReply
    | CatchUp
    | Decided
    | SnapshotOffer
    | Transfer
)


Content_co = TypeVar("Content_co", covariant=True)


@dataclass(frozen=True, slots=True)
class Envelope(Generic[Content_co]):
    """A message and whom it is for: a ``Message``, or one that replicas have for each other above consensus."""

    to: NodeId
    message: Content_co
