"""A run as a story has it: messages on their way, what each caused, and what happened to nodes.

The recorder listens to a run and relates effects to the message that brought them about: a promise to its Prepare, an
acceptance to its Accept, a decision to the Accepted that completed the quorum or to the message that told of it. What
no message brought about stands for itself. Facts about disks are told once they are durable, not before (L2).
"""

import enum
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvstore.paxos.configurations import is_quorum
from kvstore.paxos.durability import AcceptRecord, LearnRecord, PromiseRecord, Record, RecoveryDoneRecord
from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, Accepted, Decided, Heartbeat, Nack, Prepare, PreVoteReply, Promise, Transfer
from kvstore.paxos.types import Ballot, Configuration, NodeId, Slot
from kvstore.sim.diagrams.labels import (
    MessageKind,
    classify_message,
    format_action,
    format_message,
    format_outcome,
    format_slots,
    format_value,
)
from kvstore.sim.engine import events
from kvstore.sim.engine.event_text import describe_message
from kvstore.sim.engine.events import AnyMessage, Event
from kvstore.sim.linearizability.history import Failed, Unknown

__all__ = ["CAUSE_WINDOW_S", "Arrow", "FaultSpan", "Mark", "MarkKind", "Participant", "Recorder"]

CAUSE_WINDOW_S: Final = 0.03
"""An effect that comes later than this after a message's arrival is told by itself."""
_RECENT_MAX: Final = 64

Participant = str
"""``1`` is a node, ``alice`` a client."""


class MarkKind(enum.Enum):
    PROMISED = "promised"
    ACCEPTED = "accepted"
    CHOSEN = "accepted, and thereby chosen"
    LEARNED = "learned"
    DECIDED = "decided and applied"
    CANDIDATE = "stands"
    LEADER = "leads"
    FOLLOWER = "follows"
    LEADERLESS = "knows no leader"
    CRASHED = "crashes"
    STARTED = "starts"
    PAUSED = "is paused"
    RESUMED = "goes on"
    WRITE_LOST = "loses a write"
    REJECTED = "refuses"
    NOTE = "note"


@dataclass(slots=True)
class Arrow:
    """``landed_at`` is when it arrived or was lost (``lost`` says why); None while it is on its way."""

    number: int
    sender: Participant
    to: Participant
    kind: MessageKind
    text: str
    detail: str
    sent_at: float
    ended_at: float | None = None
    error: str = ""
    copy_of: int | None = None
    message: AnyMessage | None = None
    effects: list["Mark"] = field(default_factory=list)

    @property
    def is_idle(self) -> bool:
        """A heartbeat that changed nothing."""
        return self.kind is MessageKind.HEARTBEAT and not self.effects


@dataclass(slots=True)
class Mark:
    """Something that became a fact at a node. ``arrow`` brought it about, if a message did."""

    at: float
    node: Participant
    kind: MarkKind
    text: str
    slots: tuple[Slot, Slot] | None = None
    ballot: Ballot | None = None
    arrow: Arrow | None = None


@dataclass(slots=True)
class FaultSpan:
    number: int
    kind: str
    text: str
    since: float
    until: float | None = None


class Recorder:
    """``hear`` every event. ``order`` is what there is to tell, in the order of the telling."""

    def __init__(self, nodes: Sequence[NodeId], configuration_at: Callable[[Slot], Configuration]) -> None:
        self.nodes: tuple[Participant, ...] = tuple(map(str, nodes))
        self.clients: list[Participant] = []
        self.arrows: list[Arrow] = []
        self.marks: list[Mark] = []
        self.faults: list[FaultSpan] = []
        self.timeline: list[Arrow | Mark | FaultSpan] = []
        self.now = 0.0
        self.started_at = 0.0
        """When the story begins, and ``at_first`` what nodes were then that they are not from birth."""
        self.initial_roles: list[Mark] = []
        self.sent_counts: dict[str, int] = {}
        """Messages by the name of their type."""
        self.drop_counts: dict[str, int] = {}
        """Messages by why they were lost."""
        self.chosen_ballots: dict[Slot, Ballot] = {}
        """The ballot at which a quorum first had a slot's value."""
        self.leader_ballots: list[str] = []
        """The ballots that came to lead, in order."""
        self._configuration_at = configuration_at
        self._in_flight: dict[int, Arrow] = {}
        self._deliveries: dict[Participant, deque[Arrow]] = {node: deque(maxlen=_RECENT_MAX) for node in self.nodes}
        self._voters: dict[tuple[Slot, Ballot], dict[NodeId, None]] = {}

    def record(self, event: Event) -> None:
        self.now = event.at
        match event:
            case events.MessageSent():
                self._record_send(event.number, event.sender, event.to, event.message, event.at)
                if isinstance(event.message, Nack):
                    self._record_rejection(event, event.message)
            case events.MessageDuplicated():
                arrow = self._record_send(event.copy, event.sender, event.to, event.message, event.at)
                arrow.copy_of = event.number
            case events.MessageDelivered():
                self._end_arrow(event.number, event.at, "")
            case events.MessageDropped():
                name = event.cause.value
                self.drop_counts[name] = self.drop_counts.get(name, 0) + 1
                self._end_arrow(event.number, event.at, name)
            case events.CommitPersisted():
                for record in event.write.records:
                    self._record_durable(event.at, event.node, record)
            case events.CommitLost() | events.LogReset():
                self._add_mark(event.at, event.node, MarkKind.WRITE_LOST, _format_loss(event))
            case events.SlotsApplied():
                self._record_apply(event.at, event.node, event.start, event.end)
            case events.SnapshotInstalled():
                self._add_mark(event.at, event.node, MarkKind.RESUMED, f"has the state of node {event.source}")
            case events.LeadershipChanged():
                self._record_role_change(event)
            case events.ProcessStarted():
                if event.incarnation > 1:
                    self._add_mark(
                        event.at,
                        event.node,
                        MarkKind.STARTED,
                        f"starts again: promised {event.promised}, applied below {event.decided_end}",
                    )
            case events.ProcessCrashed():
                self._deliveries[str(event.node)].clear()
                why = "" if event.reason == "manual" else f" ({event.reason})"
                self._add_mark(event.at, event.node, MarkKind.CRASHED, f"crashes{why}")
            case events.ProcessPaused():
                self._add_mark(event.at, event.node, MarkKind.PAUSED, "is paused")
            case events.ProcessResumed():
                self._add_mark(event.at, event.node, MarkKind.RESUMED, "goes on")
            case events.FaultBegan():
                span = FaultSpan(event.number, event.kind, event.text, event.at)
                self.faults.append(span)
                self.timeline.append(span)
            case events.FaultEnded():
                for span in self.faults:
                    if span.number == event.number and span.until is None:
                        span.until = event.at
            case events.ClientCalled():
                self._add_client_arrow(
                    event.at, event.client, str(event.node), format_action(event.action), client=event.client
                )
            case events.ClientReturned():
                self._record_client_response(event)
            case _:
                pass

    def _record_client_response(self, event: events.ClientReturned) -> None:
        failed = isinstance(event.outcome, Failed | Unknown)
        text = format_outcome(event.outcome)
        self._add_client_arrow(
            event.at, str(event.node), event.client, text, client=event.client, error=text if failed else ""
        )

    def note(self, text: str) -> None:
        """A sentence of the storyteller's."""
        mark = Mark(self.now, "", MarkKind.NOTE, text)
        self.marks.append(mark)
        self.timeline.append(mark)

    def reset_timeline(self) -> None:
        """The story begins now: what was told until here is not part of it, what was counted is."""
        promotions = {mark.node: mark for mark in self.marks if mark.kind in (MarkKind.LEADER, MarkKind.CANDIDATE)}
        demotions = {mark.node: mark for mark in self.marks if mark.kind in (MarkKind.FOLLOWER, MarkKind.LEADERLESS)}
        self.initial_roles = [m for n, m in promotions.items() if n not in demotions or demotions[n].at < m.at]
        self.started_at = self.now
        self.arrows.clear()
        self.marks.clear()
        self.faults.clear()
        self.timeline.clear()
        self._in_flight.clear()

    # Messages

    def _record_send(self, number: int, sender: NodeId, to: NodeId, message: AnyMessage, at: float) -> Arrow:
        name = type(message).__name__
        self.sent_counts[name] = self.sent_counts.get(name, 0) + 1
        arrow = Arrow(
            number,
            str(sender),
            str(to),
            classify_message(message),
            format_message(message),
            describe_message(message),
            at,
            message=message,
        )
        self.arrows.append(arrow)
        self._in_flight[number] = arrow
        return arrow

    def _record_rejection(self, event: events.MessageSent, nack: Nack) -> None:
        """Relates a Nack to the oldest message of its turn that it may answer and that has no answer yet."""
        for arrow in self._deliveries[str(event.sender)]:
            if (
                arrow.number in event.causes
                and arrow.sender == str(event.to)
                and isinstance(arrow.message, Prepare | Accept | Heartbeat)
                and arrow.message.ballot < nack.promised
                and not arrow.effects
            ):
                text = f"refuses: it promised {nack.promised}"
                self._add_mark(event.at, event.sender, MarkKind.REJECTED, text, arrow=arrow)
                return

    def _end_arrow(self, number: int, at: float, error: str) -> None:
        arrow = self._in_flight.pop(number, None)
        if arrow is None:
            return  # sent before the story began
        arrow.ended_at = at
        arrow.error = error
        if not error:
            self._deliveries[arrow.to].append(arrow)
        self.timeline.append(arrow)

    def _add_client_arrow(
        self, at: float, sender: Participant, to: Participant, text: str, *, client: str, error: str = ""
    ) -> None:
        if client not in self.clients:
            self.clients.append(client)
        arrow = Arrow(0, sender, to, MessageKind.CLIENT, text, text, at, at, error)
        self.arrows.append(arrow)
        self.timeline.append(arrow)

    # Facts

    def _record_durable(self, at: float, node: NodeId, record: Record) -> None:
        match record:
            case PromiseRecord(ballot):
                suffix = " itself" if ballot.node_id == node else ""
                arrow = self._find_cause(node, lambda m: isinstance(m, Prepare) and m.ballot == ballot)
                self._add_mark(at, node, MarkKind.PROMISED, f"promises {ballot}{suffix}", ballot=ballot, arrow=arrow)
            case AcceptRecord(slot, ballot):
                self._record_accept(at, node, slot, ballot)
            case LearnRecord(slot):
                arrow = self._find_cause(
                    node, lambda m: isinstance(m, Decided) and any(e.slot == slot for e in m.entries)
                )
                text = f"learns slot {slot}"
                self._add_mark(at, node, MarkKind.LEARNED, text, slots=(slot, Slot(slot + 1)), arrow=arrow)

    def _record_accept(self, at: float, node: NodeId, slot: Slot, ballot: Ballot) -> None:
        voters = self._voters.setdefault((slot, ballot), {})
        voters[node] = None
        kind, suffix = MarkKind.ACCEPTED, " itself" if ballot.node_id == node else ""
        text = f"accepts slot {slot} at {ballot}{suffix}"
        if slot not in self.chosen_ballots and is_quorum(self._configuration_at(slot), voters):
            self.chosen_ballots[slot] = ballot
            kind, text = MarkKind.CHOSEN, f"{text}; a quorum has it: chosen"
        arrow = self._find_cause(node, lambda m: isinstance(m, Accept) and (m.slot, m.ballot) == (slot, ballot))
        self._add_mark(at, node, kind, text, slots=(slot, Slot(slot + 1)), ballot=ballot, arrow=arrow)

    def _record_apply(self, at: float, node: NodeId, start: Slot, end: Slot) -> None:
        last = Slot(end - 1)

        def reveals_decision(message: AnyMessage) -> bool:
            match message:
                case Accepted(_, first, after):
                    return first <= last < after
                case Accept() | Heartbeat():
                    return message.decided_end >= end
                case Decided(entries):
                    return any(entry.slot == last for entry in entries)
                case _:
                    return False

        arrow = self._find_cause(node, reveals_decision)
        text = f"decides and applies {format_slots(start, end)}"
        self._add_mark(at, node, MarkKind.DECIDED, text, slots=(start, end), arrow=arrow)

    def _record_role_change(self, event: events.LeadershipChanged) -> None:
        ballot, causes = event.ballot, _ROLE_CHANGE_CAUSES[event.role]
        arrow = self._find_cause(event.node, lambda m: isinstance(m, causes))
        match event.role:
            case Role.LEADER:
                self.leader_ballots.append(str(ballot))
                kind, text = MarkKind.LEADER, f"has a quorum of promises and leads in ballot {ballot}"
            case Role.CANDIDATE:
                kind, text = MarkKind.CANDIDATE, f"stands: raises ballot {ballot}"
            case Role.FOLLOWER if event.leader is None:
                kind, text = MarkKind.LEADERLESS, "knows no leader"
                arrow = self._find_cause(event.node, lambda m: isinstance(m, Prepare | Nack))
            case Role.FOLLOWER:
                kind, text = MarkKind.FOLLOWER, f"follows {event.leader}"
        self._add_mark(event.at, event.node, kind, text, ballot=ballot, arrow=arrow)

    def _find_cause(self, node: NodeId, predicate: Callable[[AnyMessage], bool]) -> Arrow | None:
        """The newest message that fits, among those that lately came to the node."""
        for arrow in reversed(self._deliveries[str(node)]):
            assert arrow.ended_at is not None
            if arrow.ended_at < self.now - CAUSE_WINDOW_S:
                return None
            if arrow.message is not None and predicate(arrow.message):
                return arrow
        return None

    def _add_mark(
        self,
        at: float,
        node: NodeId,
        kind: MarkKind,
        text: str,
        *,
        slots: tuple[Slot, Slot] | None = None,
        ballot: Ballot | None = None,
        arrow: Arrow | None = None,
    ) -> None:
        mark = Mark(at, str(node), kind, text, slots, ballot, arrow)
        self.marks.append(mark)
        if arrow is not None:
            arrow.effects.append(mark)
        else:
            self.timeline.append(mark)


_ROLE_CHANGE_CAUSES: Final[dict[Role, tuple[type, ...]]] = {
    Role.LEADER: (Promise,),
    Role.CANDIDATE: (PreVoteReply, Transfer),
    Role.FOLLOWER: (Heartbeat, Accept),
}


def _format_loss(event: events.CommitLost | events.LogReset) -> str:
    if isinstance(event, events.LogReset):
        return f"begins another log: {event.reason}"
    return f"loses what was not on disk yet: {', '.join(map(_format_record, event.write.records))}"


def _format_record(record: Record) -> str:
    match record:
        case PromiseRecord(ballot):
            return f"a promise of {ballot}"
        case AcceptRecord(slot, ballot, value):
            return f"slot {slot} at {ballot} {format_value(value)}"
        case LearnRecord(slot):
            return f"slot {slot}, learned"
        case RecoveryDoneRecord(ballot):
            return f"that every other voter has promised {ballot}"
