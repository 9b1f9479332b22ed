"""What a turn asks its shell to do, in the order in which it asks, and how clients are answered.

The shell performs steps and decides nothing: the same replica runs over real disks and sockets and in the simulator.

What one turn of a replica gathers before it is handed out.
"""

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from kvstore.paxos.durability import Write
from kvstore.paxos.effects import DecidedValue, LeadershipChanged, LogRead
from kvstore.paxos.messages import Envelope, Message
from kvstore.paxos.types import NodeId, ProposalId, Slot
from kvstore.replica.messages import ReplicaMessage
from kvstore.state.errors import StateCorrupt
from kvstore.state.results import Result

__all__ = [
    "ClientResponse",
    "Commit",
    "FetchSnapshot",
    "Iteration",
    "LeadershipStep",
    "LeaseTtlResult",
    "ReadAllowed",
    "ReadLog",
    "Respond",
    "Send",
    "SessionReady",
    "SessionResults",
    "StateQuarantined",
    "Step",
    "TruncateLog",
    "WriteApplied",
    "WriteFailed",
    "WriteOutcome",
]


@dataclass(frozen=True, slots=True)
class Send:
    """Send these messages now. They may be lost: only progress depends on them."""

    messages: Sequence[Envelope[Message | ReplicaMessage]]


@dataclass(frozen=True, slots=True)
class Commit:
    """Make ``write`` durable, then report ``persisted(write.write_id)``. Writes must become durable in this order."""

    write: Write


@dataclass(frozen=True, slots=True)
class ReadLog:
    """Answer the replica that asks with what the log has (``Replica.log_page``)."""

    read: LogRead


@dataclass(frozen=True, slots=True)
class TruncateLog:
    """Let the log begin at ``first_slot``: a durable state contains every slot below (L10)."""

    first_slot: Slot


@dataclass(frozen=True, slots=True)
class FetchSnapshot:
    """This replica lacks slots that are in no log any more: ``source`` has a state that contains them.

    It comes again and again, from whoever was asked for the slots, until ``Replica.installed`` was called.
    """

    source: NodeId


@dataclass(frozen=True, slots=True)
class StateQuarantined:
    """The state must not be used any more: answer no client from it, and end the process, which makes it anew.

    It comes a second time once the others know: the alarm CORRUPT is decided. That may take long without a quorum.
    """

    reason: StateCorrupt
    alarm_decided: bool


class WriteOutcome(enum.Enum):
    """Why a write was not answered with a result."""

    NOT_PROPOSED = "not proposed"
    """Certainly: it may be sent again."""
    UNKNOWN = "unknown"
    """It may have been applied, may still be, or may never be."""


@dataclass(frozen=True, slots=True)
class WriteApplied:
    """The entry was applied on this node, with this reply or this refusal."""

    request_id: int
    result: Result


@dataclass(frozen=True, slots=True)
class WriteFailed:
    """The write got no result, and will not get one here."""

    request_id: int
    outcome: WriteOutcome


@dataclass(frozen=True, slots=True)
class ReadAllowed:
    """From now on the local state is recent enough to answer this read (L7)."""

    request_id: int


@dataclass(frozen=True, slots=True)
class LeaseTtlResult:
    """How many whole seconds each lease has left, by the leader's clock; −1: there is no such lease."""

    request_id: int
    remaining_s: Mapping[int, int]


@dataclass(frozen=True, slots=True)
class SessionReady:
    """The session that was asked for under ``number`` is ``session``."""

    number: int
    session: int


@dataclass(frozen=True, slots=True)
class SessionResults:
    """Requests of an attached session that were applied on this node: (sequence, result)."""

    session: int
    results: Sequence[tuple[int, Result]]


ClientResponse = WriteApplied | WriteFailed | ReadAllowed | LeaseTtlResult | SessionReady | SessionResults


@dataclass(frozen=True, slots=True)
class Respond:
    """Tell the clients of this node, in this order."""

    responses: Sequence[ClientResponse]


@dataclass(frozen=True, slots=True)
class LeadershipStep:
    """The leader that this node knows, its ballot or this node's role has changed. The replica needs nothing done."""

    change: LeadershipChanged


Step = Send | Commit | ReadLog | Respond | LeadershipStep | TruncateLog | FetchSnapshot | StateQuarantined


@dataclass(slots=True)
class Iteration:
    messages: list[Envelope[Message | ReplicaMessage]] = field(default_factory=list)
    log_reads: list[LogRead] = field(default_factory=list)
    decided: list[DecidedValue] = field(default_factory=list)
    lost_proposals: list[ProposalId] = field(default_factory=list)
    leadership: LeadershipChanged | None = None
    responses: list[ClientResponse] = field(default_factory=list)
    snapshot_source: NodeId | None = None
    """Who has a snapshot for this replica, which needs one."""

    def take_decided(self) -> list[DecidedValue]:
        decided, self.decided = self.decided, []
        return decided

    def take_leadership(self) -> LeadershipChanged | None:
        leadership, self.leadership = self.leadership, None
        return leadership
