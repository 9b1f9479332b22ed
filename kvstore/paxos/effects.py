"""Outputs of the `Paxos` class: the node's status, and work for its *driver*, the caller that does all I/O."""

import enum
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from kvstore.paxos.durability import DurabilityBarrier, LogWrite
from kvstore.paxos.messages import Envelope, Message
from kvstore.paxos.types import AcceptorId, Ballot, ProposalId, ReadId, Slot, Value, immutable


class Role(enum.Enum):
    """A candidate is running phase 1, a leader has completed it, and every other node is a follower."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


@immutable
class DecidedValue:
    """A slot that is ready to apply. `proposal_id` is set if this node proposed the value."""

    slot: Slot
    value: Value
    proposal_id: ProposalId | None


@immutable
class ReadReady:
    """A confirmed read. It is linearizable once the state machine has applied every slot below `index`.

    All those slots have already been handed to the driver, in `Effects.decided` of the same or an earlier `Effects`.
    """

    read_id: ReadId
    index: Slot


@immutable
class LogRead:
    """Instructs the driver to read the decided slots [start, end) from the log on disk and send them to `requester`.

    The driver sends one `Decided` message, with as many of these slots as fit in `bytes_max`. It must include the first
    slot even if that slot alone is larger.
    """

    requester: AcceptorId
    start: Slot
    end: Slot
    bytes_max: int


@immutable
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

    log_write: LogWrite | None = None
    messages: list[Envelope[Message]] = field(default_factory=list)
    decided: list[DecidedValue] = field(default_factory=list)
    proposals_lost: list[ProposalId] = field(default_factory=list)
    reads_ready: list[ReadReady] = field(default_factory=list)
    reads_failed: list[ReadId] = field(default_factory=list)
    log_reads: list[LogRead] = field(default_factory=list)
    leadership_change: LeadershipChanged | None = None


class Outbox:
    """Collects outgoing messages and other work in `effects`, until `Paxos.take_effects` hands them to the driver.

    A message that this node addresses to itself is queued in `to_self` instead, and `Paxos` handles it as input.
    """

    def __init__(self, acceptor_id: AcceptorId, barrier: DurabilityBarrier) -> None:
        self._acceptor_id = acceptor_id
        self._barrier = barrier
        self.effects = Effects()
        self.to_self: deque[Message] = deque()

    def send(self, to: AcceptorId, message: Message) -> None:
        """Send `message` without waiting for the disk."""
        if to == self._acceptor_id:
            self.to_self.append(message)
        else:
            self.effects.messages.append(Envelope(to, message))

    def send_when_durable(self, to: AcceptorId, message: Message) -> None:
        """Send `message` once all records so far are durable."""
        is_held = self._barrier.hold(to, message)
        if not is_held:
            self.send(to, message)


@dataclass(frozen=True, slots=True)
class Status:
    """A node's consensus state.

    Attributes:
        ballot: The leader's ballot. If no leader is known, this is the ballot of the latest leader or candidate.
        promised: The highest ballot whose promise is durable.
        proposal_capacity: How many more values this node can propose now.
        is_catching_up: Whether a peer is known to have decided slots that this node must still fetch.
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
    is_catching_up: bool


class MemberReport(NamedTuple):
    """A member's latest `HeartbeatReply`, and how far the member was behind the leader when the reply arrived."""

    sent_at: float  # when the leader sent the heartbeat
    decided_end: Slot
    lag_slots: int
    context: bytes  # the member's `Paxos.context`
    is_syncing: bool = False  # the member has unsynced log records, so its votes may be waiting for its disk
    round_trip_s: float = 0.0  # how long the reply took


@dataclass(frozen=True, slots=True)
class ClusterProgress:
    """The leader's view of the cluster.

    Attributes:
        reports: A report for the leader itself, and for each member that has replied to a heartbeat.
        alive: The leader, and the members that it has heard from within the election timeout.
        waiting_since: The time since which the leader has had slots in flight without deciding any. None if no slots
            are in flight.
        election_timeout_s: The configured election timeout, raised on a slow network to cover two round trips.
    """

    leader: AcceptorId
    reports: Mapping[AcceptorId, MemberReport]
    alive: Collection[AcceptorId]
    leader_since: float
    waiting_since: float | None
    is_transferring: bool
    election_timeout_s: float

    def replied_since(self, since: float) -> list[AcceptorId]:
        """Return the members that replied to a heartbeat sent after `since`. The leader is always among them."""
        return [member for member, report in self.reports.items() if report.sent_at > since]

    def is_silent(self, member: AcceptorId, now: float) -> bool:
        """Return whether the leader has not heard from `member` for an election timeout.

        A member that has not yet replied to a newly elected leader counts as silent only once that leader has been in
        office for an election timeout.
        """
        return member not in self.alive and (
            member in self.reports or now - self.leader_since >= self.election_timeout_s
        )
