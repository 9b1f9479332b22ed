"""Converts simulator events into the items that the modules `text` and `svg` render.

There are three kinds of item: an `Arrow` is a message, a `Mark` is a state change at one node, and a `FaultSpan` is the
period of a fault. A *line* is a line of the text trace. A mark is shown on the line of the message that caused it. If
no message caused it, the mark gets a separate line.

The cause of a promise is its Prepare, and the cause of an acceptance is its Accept. The cause of a decision is the
message that completed the quorum or announced the result. Promises and acceptances are recorded when they become
durable.
"""

import enum
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvsim import events
from kvsim.event_text import describe, format_slots, label
from kvsim.events import AnyMessage, Event, MachineId
from kvstore.paxos import messages as paxos
from kvstore.paxos.configurations import is_quorum
from kvstore.paxos.durability import AcceptRecord, LearnRecord, PromiseRecord, Record
from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, Accepted, Decided, Heartbeat, Nack, Prepare, PreVoteReply, Promise, Transfer
from kvstore.paxos.types import AcceptorId, Ballot, Configuration, Slot, Value
from kvstore.replica.messages import StateDigest

# A message counts as the cause of a state change only if the change happens at most this long after the message was
# delivered.
CAUSE_WINDOW_S: Final = 0.03
_RECENT_DELIVERIES_MAX: Final = 64

Participant = str  # A node id such as "1", or a client name such as "alice".


class MessageKind(enum.Enum):
    """A group of message types drawn in one color. The value is the legend text."""

    PREPARE = "Prepare"
    PROMISE = "Promise"
    ACCEPT = "Accept"
    ACCEPTED = "Accepted"
    NACK = "Nack"
    PRE_VOTE = "PreVote, PreVoteReply"
    HEARTBEAT = "Heartbeat, HeartbeatReply"
    CATCH_UP = "CatchUp, Decided"
    FORWARD = "Forward, ReadIndex"
    TRANSFER = "Transfer"  # leadership transfer
    CLIENT = "clients"


# Message types that are not listed here get the kind `FORWARD`. Most of the unlisted types pass a client's request on
# to the leader, or carry the leader's answer.
_MESSAGE_KINDS: Final[Mapping[type, MessageKind]] = {
    Prepare: MessageKind.PREPARE,
    Promise: MessageKind.PROMISE,
    Accept: MessageKind.ACCEPT,
    Accepted: MessageKind.ACCEPTED,
    Nack: MessageKind.NACK,
    Transfer: MessageKind.TRANSFER,
    **dict.fromkeys((paxos.PreVote, PreVoteReply), MessageKind.PRE_VOTE),
    **dict.fromkeys((Heartbeat, paxos.HeartbeatReply), MessageKind.HEARTBEAT),
    **dict.fromkeys((paxos.CatchUp, Decided, paxos.SnapshotOffer, StateDigest), MessageKind.CATCH_UP),
}


class MarkKind(enum.Enum):
    """The state change that a mark shows."""

    PROMISED = enum.auto()
    ACCEPTED = enum.auto()
    COMPLETED_QUORUM = enum.auto()  # This acceptance makes the value *chosen*, although no node knows that yet.
    COPIED_FROM_PEER = enum.auto()  # The node stores a decided value that it had missed.
    APPLIED = enum.auto()
    SNAPSHOT_INSTALLED = enum.auto()
    MEMBERSHIP_REQUEST = enum.auto()
    CANDIDATE = enum.auto()
    LEADER = enum.auto()
    FOLLOWER = enum.auto()
    CRASHED = enum.auto()
    STARTED = enum.auto()
    PAUSED = enum.auto()
    RESUMED = enum.auto()
    WRITE_LOST = enum.auto()
    REJECTED = enum.auto()
    NOTE = enum.auto()


@dataclass(slots=True)
class Mark:
    """A state change at one node, or a scenario's explanatory note.

    `ballot` is set only for a change of role, and `slot` only for a vote.
    """

    at: float
    node: Participant
    kind: MarkKind
    text: str
    ballot: Ballot | None = None
    slot: Slot | None = None


@dataclass(slots=True)
class Arrow:
    """A peer message, client request or client response.

    Attributes:
        text: Short label.
        detail: Full contents, for tooltips.
        ended_at: Time at which the message was delivered or dropped; None while it is in flight.
        drop_reason: Empty unless the message was dropped.
        effects: State changes that the message caused at the receiver.
    """

    message_id: int
    sender: Participant
    to: Participant
    kind: MessageKind
    text: str
    detail: str
    sent_at: float
    ended_at: float | None = None
    drop_reason: str = ""
    message: AnyMessage | None = None
    effects: list[Mark] = field(default_factory=list)

    @property
    def is_idle_heartbeat(self) -> bool:
        """Whether this is a heartbeat or heartbeat reply that had no effect."""
        return self.kind is MessageKind.HEARTBEAT and not self.effects


@dataclass(slots=True)
class FaultSpan:
    """The period during which an injected fault was active. `until` is None if it has not ended."""

    fault_id: int
    kind: str
    text: str
    since: float
    until: float | None = None


Item = Arrow | Mark | FaultSpan


class TimelinePoint(NamedTuple):
    """A mark, or the start or end of an arrow or fault."""

    at: float
    item: Item
    is_end: bool


@dataclass(slots=True)
class _Tally:
    """The votes for one slot in one ballot.

    Attributes:
        last_shown_at: The time of the latest line of the text trace that shows one of these votes. Once the votes form
            a quorum, further votes no longer change this time.
    """

    voters: set[AcceptorId] = field(default_factory=set)
    has_quorum: bool = False
    last_shown_at: float = 0.0


class Recording:
    """Collects the items of a diagram. Subscribe `record` to the simulator's trace.

    Attributes:
        timeline: The (time, item) of each line of the text trace, in order. There is a line for each arrow that was
            delivered or dropped, for each fault, and for each mark that is not shown as the effect of a message.
        points: Every mark, and the starts and ends of arrows and faults, in the order in which they are drawn.
        initial_roles: Marks for the nodes that were leader or candidate at `started_at`.
        sent_counts: Number of messages sent, by type.
        drop_counts: Number of messages dropped, by reason.
        chosen_ballots: For each slot, the first ballot in which a quorum accepted a value.
        leader_ballots: The ballots that won an election, in order.
    """

    def __init__(self, nodes: Sequence[MachineId], configuration_at: Callable[[Slot], Configuration]) -> None:
        self.nodes: tuple[Participant, ...] = tuple(map(str, nodes))
        self.clients: list[Participant] = []
        self.arrows: list[Arrow] = []
        self.marks: list[Mark] = []
        self.faults: list[FaultSpan] = []
        self.timeline: list[tuple[float, Item]] = []
        self.points: list[TimelinePoint] = []
        self.now = 0.0
        self.started_at = 0.0
        self.initial_roles: list[Mark] = []
        self.sent_counts: Counter[str] = Counter()
        self.drop_counts: Counter[str] = Counter()
        self.chosen_ballots: dict[Slot, Ballot] = {}
        self.leader_ballots: list[str] = []
        self._configuration_at = configuration_at
        # The acceptor id under which each node votes. A node that rejoins after losing its log gets a new id.
        self._acceptors: dict[MachineId, AcceptorId] = {}
        # The arrows of the messages in flight, by message id.
        self._in_flight: dict[int, Arrow] = {}
        # The latest messages delivered to each node, among which `_find_cause` searches.
        self._deliveries = {node: deque[Arrow](maxlen=_RECENT_DELIVERIES_MAX) for node in self.nodes}
        self._tallies: dict[tuple[Slot, Ballot], _Tally] = {}
        self._chosen_values: dict[Slot, Value] = {}
        # For each node, the time of the last line that shows one of its promises or votes.
        self._last_record_shown_at = dict.fromkeys(nodes, 0.0)

    def record(self, event: Event) -> None:
        """Add a simulator event to the recording."""
        self.now = event.at
        # Each method handles its own types of event, and ignores the rest.
        self._record_network(event)
        self._record_storage(event)
        self._record_faults(event)
        self._record_clients(event)
        self._record_lifecycle(event)

    def add_note(self, text: str) -> None:
        """Insert an explanatory note at the current time."""
        self._add_mark("", MarkKind.NOTE, text)

    def reset_timeline(self) -> None:
        """Discard the items recorded so far, keeping the counters and each node's current role."""
        roles = {mark.node: mark for mark in self.marks if mark.ballot is not None}
        self.initial_roles = [mark for mark in roles.values() if mark.kind in (MarkKind.LEADER, MarkKind.CANDIDATE)]
        self.started_at = self.now
        self.points.clear()
        self.arrows.clear()
        self.marks.clear()
        self.faults.clear()
        self.timeline.clear()
        self._in_flight.clear()

    def _add_point(self, item: Item, *, is_end: bool = False) -> None:
        self.points.append(TimelinePoint(self.now, item, is_end))

    def _record_network(self, event: Event) -> None:
        match event:
            case events.MessageSent():
                self._record_send(event.message_id, event)
                if isinstance(event.message, Nack):
                    self._record_rejection(event, event.message)
            case events.MessageDuplicated():
                self._record_send(event.copy_id, event, suffix=" (duplicate)")
            case events.MessageDelivered():
                self._end_arrow(event.message_id)
            case events.MessageDropped():
                self.drop_counts[event.cause.value] += 1
                self._end_arrow(event.message_id, event.cause.value)

    def _record_storage(self, event: Event) -> None:
        match event:
            case events.LogWritePersisted():
                for record in event.write.records:
                    self._record_durable(event.node, record)
            case events.LogWriteLost():
                self._add_mark(event.node, MarkKind.WRITE_LOST, f"loses unsynced writes: {label(event.write.records)}")
            case events.LogReset():
                self._add_mark(event.node, MarkKind.WRITE_LOST, f"resets its log: {event.reason}")
            case events.SlotsApplied():
                self._record_apply(event.node, event.start, event.end)
            case events.SnapshotInstalled():
                self._add_mark(event.node, MarkKind.SNAPSHOT_INSTALLED, f"installs a snapshot from node {event.source}")

    def _record_faults(self, event: Event) -> None:
        match event:
            case events.FaultBegan():
                span = FaultSpan(event.fault_id, event.kind, event.text, event.at)
                self.faults.append(span)
                self.timeline.append((self.now, span))
                self._add_point(span)
            case events.FaultEnded():
                for span in self.faults:
                    if span.fault_id == event.fault_id and span.until is None:
                        span.until = event.at
                        self._add_point(span, is_end=True)

    def _record_clients(self, event: Event) -> None:
        match event:
            case events.ClientCalled():
                if event.client not in self.clients:
                    self.clients.append(event.client)
                self._add_client_arrow(event.client, str(event.attempt.node), label(event.attempt.action))
            case events.ClientReturned():
                self._add_client_arrow(str(event.node), event.client, label(event.outcome))

    def _record_lifecycle(self, event: Event) -> None:
        match event:
            case events.LeadershipChanged():
                self._record_role_change(event)
            case events.ProcessStarted():
                self._acceptors[event.node] = event.acceptor
                if event.at == 0:  # A node that runs from the beginning needs no start mark.
                    return
                verb = "starts" if event.incarnation == 1 else "restarts"
                text = f"{verb}: promised {event.promised}, applied below {event.decided_end}"
                self._add_mark(event.node, MarkKind.STARTED, text)
            case events.ProcessCrashed():
                self._deliveries[str(event.node)].clear()
                # A "manual" crash is one that a scenario or test asked for.
                reason = "" if event.reason == "manual" else f" ({event.reason})"
                self._add_mark(event.node, MarkKind.CRASHED, f"crashes{reason}")
            case events.ProcessExited():
                # The text after a semicolon is advice for the operator, which the diagram omits.
                self._add_mark(event.node, MarkKind.CRASHED, f"exits: {event.reason.partition(';')[0]}")
            case events.MembershipChangeRequested():
                self._add_mark(event.node, MarkKind.MEMBERSHIP_REQUEST, f"is asked to {label(event.change)}")
            case events.MembershipChangeAnswered():
                self._add_mark(event.node, MarkKind.MEMBERSHIP_REQUEST, f"answers: {label(event.outcome)}")
            case events.ProcessPaused():
                self._add_mark(event.node, MarkKind.PAUSED, "pauses")
            case events.ProcessResumed():
                self._add_mark(event.node, MarkKind.RESUMED, "resumes")

    def _record_send(
        self, message_id: int, event: events.MessageSent | events.MessageDuplicated, suffix: str = ""
    ) -> None:
        message = event.message
        self.sent_counts[type(message).__name__] += 1
        kind = _MESSAGE_KINDS.get(type(message), MessageKind.FORWARD)
        text = label(message) + suffix
        detail = describe(message)
        arrow = Arrow(message_id, str(event.sender), str(event.to), kind, text, detail, event.at, message=message)
        self.arrows.append(arrow)
        self._in_flight[message_id] = arrow
        self._add_point(arrow)

    def _record_rejection(self, event: events.MessageSent, nack: Nack) -> None:
        """Find the message that a node has rejected with `nack`, and show "rejects" as that message's effect.

        A Nack does not say which message it answers. The candidates are the messages that the node has received from
        the Nack's recipient in this iteration of the node loop. This method picks the oldest candidate whose ballot is
        below the node's promise, and that has no effect yet.
        """
        for arrow in self._deliveries[str(event.sender)]:
            message = arrow.message
            is_answered = arrow.message_id in event.causes and arrow.sender == str(event.to)
            is_outdated = isinstance(message, Prepare | Accept | Heartbeat) and message.ballot < nack.promised
            if is_answered and is_outdated and not arrow.effects:
                self._add_mark(event.sender, MarkKind.REJECTED, f"rejects: promised {nack.promised}", arrow)
                return

    def _end_arrow(self, message_id: int, drop_reason: str = "") -> None:
        arrow = self._in_flight.pop(message_id, None)
        if arrow is None:
            return  # The message was sent before `reset_timeline` cleared the recording.
        arrow.ended_at = self.now
        arrow.drop_reason = drop_reason
        self._add_point(arrow, is_end=True)
        if not drop_reason:
            self._deliveries[arrow.to].append(arrow)
        self.timeline.append((self.now, arrow))

    def _add_client_arrow(self, sender: Participant, to: Participant, text: str) -> None:
        # Client messages have no message id, and are drawn as if they arrived at once.
        arrow = Arrow(0, sender, to, MessageKind.CLIENT, text, detail=text, sent_at=self.now, ended_at=self.now)
        self._add_point(arrow, is_end=True)
        self.arrows.append(arrow)
        self.timeline.append((self.now, arrow))

    def _record_durable(self, node: MachineId, record: Record) -> None:
        match record:
            case PromiseRecord(ballot):
                self._record_promise(node, ballot)
            case AcceptRecord(slot, ballot, value):
                self._record_accept(node, slot, ballot, value)
            case LearnRecord(slot):
                cause = self._find_cause(node, lambda message: _carries_decided_value(message, slot))
                self._add_mark(node, MarkKind.COPIED_FROM_PEER, f"learns slot {slot}", cause)

    def _record_promise(self, node: MachineId, ballot: Ballot) -> None:
        cause = self._find_cause(node, lambda message: isinstance(message, Prepare) and message.ballot == ballot)
        # A promise is normally shown on the line of its Prepare. But the Prepare may arrive while an earlier vote is
        # still being written to disk, and that vote may be shown on a later line than the Prepare. The trace would then
        # suggest that the node broke its promise by voting. To avoid that, give the promise a separate line at the
        # current time.
        if self._line_time(cause) < self._last_record_shown_at[node]:
            cause = None
        self._last_record_shown_at[node] = self._line_time(cause)
        self._add_mark(node, MarkKind.PROMISED, f"promises {ballot}", cause)

    def _record_accept(self, node: MachineId, slot: Slot, ballot: Ballot, value: Value) -> None:
        """Add the mark for a durable vote, and flag it if it completes the quorum that chooses the value."""
        tally = self._tallies.setdefault((slot, ballot), _Tally())
        tally.voters.add(self._acceptors[node])
        had_quorum = tally.has_quorum
        tally.has_quorum = is_quorum(self._configuration_at(slot), tally.voters)

        cause = self._find_cause(node, lambda m: isinstance(m, Accept) and (m.slot, m.ballot) == (slot, ballot))
        shown_at = self._line_time(cause)
        # A vote is normally shown on the line of its Accept. But disks differ in speed, so a node that received its
        # Accept early may be the last to finish writing its vote. The trace would then show a quorum as complete before
        # it shows all the votes that form the quorum. To avoid that, give this vote a separate line at the current
        # time.
        if tally.has_quorum and shown_at <= tally.last_shown_at:
            cause = None
            shown_at = self.now
        if not had_quorum:
            tally.last_shown_at = max(tally.last_shown_at, shown_at)
        self._last_record_shown_at[node] = max(self._last_record_shown_at[node], shown_at)

        kind = MarkKind.ACCEPTED
        text = f"accepts slot {slot} at {ballot}"
        # Flag the vote that first completes a quorum for this value. If a bug later causes a different value to be
        # chosen in the same slot, the vote that completes that quorum is flagged too.
        if tally.has_quorum and self._chosen_values.get(slot) != value:
            self._chosen_values[slot] = value
            self.chosen_ballots.setdefault(slot, ballot)
            kind = MarkKind.COMPLETED_QUORUM
            text = f"{text} (chosen)"
        self._add_mark(node, kind, text, cause, slot=slot)

    def _record_apply(self, node: MachineId, start: Slot, end: Slot) -> None:
        """Add the mark for applying the slots [start, end).

        Its cause is the message from which the node learned that the last of these slots was decided.
        """
        last_slot = Slot(end - 1)

        def reveals_decision(message: AnyMessage) -> bool:
            match message:
                case Accepted(_, accepted_start, accepted_end):
                    return accepted_start <= last_slot < accepted_end
                case Accept() | Heartbeat():
                    return message.decided_end >= end
                case _:
                    return _carries_decided_value(message, last_slot)

        cause = self._find_cause(node, reveals_decision)
        self._add_mark(node, MarkKind.APPLIED, f"applies {format_slots(start, end)}", cause)

    def _record_role_change(self, event: events.LeadershipChanged) -> None:
        ballot = event.ballot
        triggers: tuple[type, ...]  # the types of message that can cause this change
        match event.role:
            case Role.LEADER:
                self.leader_ballots.append(str(ballot))
                kind = MarkKind.LEADER
                text = f"becomes leader at {ballot}"
                triggers = (Promise,)
            case Role.CANDIDATE:  # A node campaigns after a pre-vote, or when the leader sends it a Transfer.
                kind = MarkKind.CANDIDATE
                text = f"becomes candidate at {ballot}"
                triggers = (PreVoteReply, Transfer)
            case Role.FOLLOWER if event.leader is None:
                kind = MarkKind.FOLLOWER
                text = "has no leader"
                triggers = (Prepare, Nack)
            case Role.FOLLOWER:
                kind = MarkKind.FOLLOWER
                text = f"follows node {event.leader}"
                triggers = (Heartbeat, Accept)

        cause = self._find_cause(event.node, lambda message: isinstance(message, triggers))
        self._add_mark(event.node, kind, text, cause, ballot=ballot)
        self._move_role_before_messages(event.node)

    def _move_role_before_messages(self, node: MachineId) -> None:
        """Move the role change that was just recorded ahead of the messages that `node` sent at the same time.

        A node reports its new role only after it has sent the first messages in that role. The diagram should show the
        role change first, so this method reorders `points`, which sets the order of drawing.
        """
        for index in reversed(range(len(self.points) - 1)):
            sent, role = self.points[index : index + 2]
            is_own_message = isinstance(sent.item, Arrow) and sent.item.sender == str(node)
            if sent.at != self.now or not is_own_message:
                break
            self.points[index : index + 2] = role, sent

    def _find_cause(self, node: MachineId, predicate: Callable[[AnyMessage], bool]) -> Arrow | None:
        """Return the latest matching message that `node` received in the last `CAUSE_WINDOW_S` seconds."""
        for arrow in reversed(self._deliveries[str(node)]):
            assert arrow.ended_at is not None
            if arrow.ended_at < self.now - CAUSE_WINDOW_S:
                return None
            if arrow.message is not None and predicate(arrow.message):
                return arrow
        return None

    def _line_time(self, cause: Arrow | None) -> float:
        """Return the time at which the trace shows a state change that the message `cause` has triggered.

        This is the time at which that message was delivered, or the current time if `cause` is None or has not been
        delivered.
        """
        if cause is None or cause.ended_at is None:
            return self.now
        return cause.ended_at

    def _add_mark(
        self,
        node: int | str,
        kind: MarkKind,
        text: str,
        cause: Arrow | None = None,
        *,
        ballot: Ballot | None = None,
        slot: Slot | None = None,
    ) -> None:
        """Record a state change. It is shown on the line of its `cause`, or else on a line of its own."""
        mark = Mark(self.now, str(node), kind, text, ballot, slot)
        self._add_point(mark)
        self.marks.append(mark)
        if cause is not None:
            cause.effects.append(mark)
        else:
            self.timeline.append((self.now, mark))


def _carries_decided_value(message: AnyMessage, slot: Slot) -> bool:
    return isinstance(message, Decided) and any(entry.slot == slot for entry in message.entries)
