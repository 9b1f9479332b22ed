"""Outputs of the `Paxos` class: the node's status, and work for its *driver*, the caller that does all I/O."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from kvstore.paxos.durability import LogWrite
from kvstore.paxos.messages import Envelope, Message
from kvstore.paxos.types import AcceptorId, Ballot, Impairment, ProposalId, ReadId, Slot, Value


class Role(enum.Enum):
    """A candidate is running phase 1, a leader has completed it, and every other node is a follower."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class DecidedValue:
    """A slot that is ready to apply. `proposal_id` is set if this node proposed the value."""

    slot: Slot
    value: Value
    proposal_id: ProposalId | None


@dataclass(frozen=True, slots=True)
class ReadReady:
    """The read is linearizable once the state machine has applied every slot below `index`."""

    read_id: ReadId
    index: Slot


@dataclass(frozen=True, slots=True)
class LogRead:
    """Instructs the driver to send `requester` the decided slots [start, end) from the log on disk.

    The `Decided` message ends before the slot that would exceed `bytes_max`, but holds at least one.
    """

    requester: AcceptorId
    start: Slot
    end: Slot
    bytes_max: int


@dataclass(frozen=True, slots=True)
class LeadershipChanged:
    """The presumed leader, its ballot or this node's role has changed."""

    leader: AcceptorId | None
    ballot: Ballot
    role: Role


@dataclass(slots=True)
class Effects:
    """Work for the driver, like `Ready` in etcd's raft library.

    Attributes:
        log_write: Records to append to the log and then acknowledge with `Paxos.on_persisted`.
        messages: Safe to send immediately, even before `log_write` is durable.
        decided: Slots to apply, in order and without gaps.
        proposals_lost: Local proposals that will never appear in `decided`. Either another value won their slot, or
            this node skipped the slot by installing a snapshot and does not know the outcome.
        reads_failed: Reads that no quorum confirmed before leadership was lost. Retry them with the new leader.
    """

    log_write: LogWrite | None
    messages: tuple[Envelope[Message], ...]
    decided: tuple[DecidedValue, ...]
    proposals_lost: tuple[ProposalId, ...]
    reads_ready: tuple[ReadReady, ...]
    reads_failed: tuple[ReadId, ...]
    log_reads: tuple[LogRead, ...]
    leadership_change: LeadershipChanged | None


@dataclass(frozen=True, slots=True)
class Status:
    """A node's consensus state.

    Attributes:
        ballot: The leader's ballot or, without a leader, that of the latest leader or candidate.
        promised: The highest ballot whose promise is durable.
        proposal_capacity: How many more values this node can propose now.
    """

    acceptor_id: AcceptorId
    role: Role
    leader: AcceptorId | None
    ballot: Ballot
    promised: Ballot
    decided_end: Slot
    first_slot: Slot
    configuration_epoch: int
    proposal_capacity: int


class MemberReport(NamedTuple):
    """A member's latest `HeartbeatReply`, and how far the member was behind the leader when the reply arrived."""

    sent_at: float  # when the leader sent the heartbeat
    decided_end: Slot
    lag_slots: int
    durable_epoch: int  # epoch of the configuration in effect in the member's state machine, as saved on disk
    version: int  # the member's `PaxosConfig.version`
    impairment: Impairment = Impairment.NONE
    priority: int = 1


@dataclass(frozen=True, slots=True)
class ClusterProgress:
    """The leader's view of the cluster: a report for itself and for each member that has replied to a heartbeat."""

    reports: Mapping[AcceptorId, MemberReport]
    leader_since: float
    election_timeout_s: float

    def replied_since(self, since: float) -> list[AcceptorId]:
        """Return the members that replied to a heartbeat sent after `since`. The leader is always among them."""
        return [member for member, report in self.reports.items() if report.sent_at > since]

    def is_silent(self, member: AcceptorId, now: float) -> bool:
        """Return whether `member` has not replied for an election timeout."""
        report = self.reports.get(member)
        return now - (self.leader_since if report is None else report.sent_at) >= self.election_timeout_s
