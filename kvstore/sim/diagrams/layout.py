"""Computes the coordinates of a space-time diagram, with one vertical lifeline per participant.

Time runs downward on a non-linear scale: busy periods are stretched until no labels overlap, and idle periods are
compressed. Labels are placed in the columns between lifelines. All coordinates are in pixels.
"""

from bisect import bisect_right
from dataclasses import dataclass
from typing import Final

from kvstore.sim.diagrams.recording import Arrow, FaultSpan, Item, Mark, MarkKind, Participant, Recorder

NODE_PX: Final = 244
TOP_PX: Final = 64
UNLABELED: Final = (MarkKind.FOLLOWER, MarkKind.LEADERLESS, MarkKind.LEARNED, MarkKind.REJECTED)

_CLIENT_PX: Final = 170
_LEFT_PX: Final = 190
_LINE_PX: Final = 16
_IDLE_MAX_PX: Final = 44
_PX_PER_S: Final = 3000.0
_NOTE_PX: Final = 34
# For each kind of mark (an event drawn on a lifeline): the node state that it starts, and the states that it ends.
_TRANSITIONS: Final[dict[MarkKind, tuple[str, tuple[str, ...]]]] = {
    MarkKind.LEADER: ("leader", ("candidate", "leader")),
    MarkKind.CANDIDATE: ("candidate", ("candidate", "leader")),
    MarkKind.FOLLOWER: ("", ("candidate", "leader")),
    MarkKind.LEADERLESS: ("", ("candidate", "leader")),
    MarkKind.CRASHED: ("down", ("candidate", "leader", "paused")),
    MarkKind.STARTED: ("", ("down",)),
    MarkKind.PAUSED: ("paused", ()),
    MarkKind.RESUMED: ("", ("paused",)),
}


@dataclass(slots=True)
class Placement:
    """The vertical position of an item. An arrow runs from `from_y` to `y`; a fault is placed at both its ends."""

    item: Item
    y: float
    from_y: float = 0.0
    is_fault_end: bool = False


@dataclass(slots=True)
class StateSpan:
    """A period during which a node was in one `state`: leader, candidate, down or paused."""

    node: Participant
    state: str
    ballot: str
    since: float
    until: float


class Layout:
    """Positions of all items in a recording.

    Attributes:
        placements: The items from top to bottom, excluding idle heartbeats (those without any effect).
        breaks: The (y, duration in seconds) of each compressed idle period.
    """

    def __init__(self, recorder: Recorder) -> None:
        self.recorder = recorder
        self.participants = [*recorder.clients, *recorder.nodes]
        self.placements: list[Placement] = []
        self.breaks: list[tuple[float, float]] = []
        self._times: list[float] = []
        self._ys: list[float] = []
        self._place_items()
        self.width = self.x(self.participants[-1]) + NODE_PX
        self.height = (self._ys[-1] if self._ys else TOP_PX) + 50

    def x(self, participant: Participant) -> float:
        """Return the horizontal position of a lifeline. Clients are spaced more closely than nodes."""
        index = self.participants.index(participant)
        client_columns = min(index, max(0, len(self.recorder.clients) - 1))
        return _LEFT_PX + _CLIENT_PX * client_columns + NODE_PX * (index - client_columns)

    def y(self, time: float) -> float:
        """Return the vertical position of a simulated time, interpolating between placed items."""
        if not self._times:
            return TOP_PX
        after = bisect_right(self._times, time)
        if after == 0:
            return self._ys[0]
        if after == len(self._times):
            return self._ys[-1]
        before = after - 1
        fraction = (time - self._times[before]) / (self._times[after] - self._times[before])
        return self._ys[before] + fraction * (self._ys[after] - self._ys[before])

    def label_column(self, item: Arrow | Mark) -> int | None:
        """Return the column of an item's label, or None if it has none. Column i is to the right of lifeline i."""
        if isinstance(item, Mark):
            return self.participants.index(item.node) if item.kind not in UNLABELED else None
        if item.is_idle:
            return None
        sender, to = self.participants.index(item.sender), self.participants.index(item.to)
        if item.drop_reason:
            return sender if to > sender else sender - 1
        if item.to in self.recorder.clients:
            return 0  # Response labels are wider than the client columns, so those count as one.
        return to - 1 if to > sender else to

    def _list_points(self) -> list[tuple[float, str, Item]]:
        """Return (time, "start" or "end", item) in drawing order."""
        points: list[tuple[float, int, str, Item]] = []  # The integer breaks ties between simultaneous points.
        for arrow in self.recorder.arrows:
            if not arrow.is_idle:
                points.append((arrow.sent_at, 1, "start", arrow))
                if arrow.ended_at is not None:
                    points.append((arrow.ended_at, 2, "end", arrow))
        points += [(mark.at, 0 if mark.kind is MarkKind.NOTE else 3, "start", mark) for mark in self.recorder.marks]
        for span in self.recorder.faults:
            points.append((span.since, 0, "start", span))
            if span.until is not None:
                points.append((span.until, 0, "end", span))
        return [(at, edge, item) for at, _, edge, item in sorted(points, key=lambda point: point[:2])]

    def _place_items(self) -> None:
        y = TOP_PX + 20.0
        last_label_ys = [y - _LINE_PX] * len(self.participants)
        send_ys: dict[int, float] = {}
        for at, edge, item in self._list_points():
            elapsed_s = at - self._times[-1] if self._times else 0.0
            if elapsed_s * _PX_PER_S > 3 * _IDLE_MAX_PX:
                self.breaks.append((y + _IDLE_MAX_PX / 2, elapsed_s))
            y += min(elapsed_s * _PX_PER_S, _IDLE_MAX_PX)
            if isinstance(item, Arrow) and edge == "start":
                send_ys[id(item)] = y
            elif isinstance(item, FaultSpan) or item.kind is MarkKind.NOTE:
                y = max(y, *last_label_ys) + _NOTE_PX / 2
                self.placements.append(Placement(item, y, is_fault_end=edge == "end"))
                y += _NOTE_PX / 2 + 2
                last_label_ys = [y - _LINE_PX + 4] * len(last_label_ys)
            else:
                column = self.label_column(item)
                if column is not None:
                    y = max(y, last_label_ys[column] + _LINE_PX)
                    last_label_ys[column] = y + 8 if isinstance(item, Mark) else y  # Mark labels sit 8 px lower.
                self.placements.append(Placement(item, y, from_y=send_ys.get(id(item), y)))
            if self._times and self._times[-1] == at:
                self._ys[-1] = y
            else:
                self._times.append(at)
                self._ys.append(y)


def find_state_spans(recorder: Recorder) -> list[StateSpan]:
    """Return the periods during which nodes were leader, candidate, down or paused, clipped to the recording."""
    spans: list[StateSpan] = []
    open_spans: dict[tuple[Participant, str], StateSpan] = {}
    for mark in (*recorder.initial_roles, *recorder.marks):
        new_state, ended_states = _TRANSITIONS.get(mark.kind, ("", ()))
        for state in ended_states:
            if span := open_spans.pop((mark.node, state), None):
                span.until = mark.at
        if new_state:
            since = max(mark.at, recorder.started_at)
            spans.append(StateSpan(mark.node, new_state, str(mark.ballot or ""), since, recorder.now))
            open_spans[mark.node, new_state] = spans[-1]
    return spans
