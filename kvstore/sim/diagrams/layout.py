"""Computes the coordinates of a space-time diagram, with one vertical lifeline per participant.

Time runs downward on a non-linear scale: busy periods are stretched until no labels overlap, and idle periods are
compressed. Labels are wrapped to fit the columns between lifelines; their font is monospaced, so their size is known
without a browser. All coordinates are in pixels.
"""

from bisect import bisect_right
from dataclasses import dataclass
from textwrap import wrap
from typing import Final

from kvstore.sim.diagrams.recording import Arrow, FaultSpan, Mark, MarkKind, Participant, Recording, TimelinePoint

NODE_COLUMN_PX: Final = 228
TOP_PX: Final = 64
CHAR_PX: Final = 6.7
LINE_PX: Final = 15

_CLIENT_COLUMN_PX: Final = 134
_LEFT_PX: Final = 126
_BOTTOM_PX: Final = 50
_MARGIN_PX: Final = 13  # between a lifeline and a label
_GAP_PX: Final = 7  # between labels
_IDLE_MAX_PX: Final = 44
_PX_PER_S: Final = 3000.0
# For each kind of mark: the node state that it starts, and the states that it ends.
_TRANSITIONS: Final[dict[MarkKind, tuple[str, tuple[str, ...]]]] = {
    MarkKind.LEADER: ("leader", ("candidate", "leader")),
    MarkKind.CANDIDATE: ("candidate", ("candidate", "leader")),
    MarkKind.FOLLOWER: ("", ("candidate", "leader")),
    MarkKind.CRASHED: ("down", ("candidate", "leader", "paused", "down")),
    MarkKind.STARTED: ("", ("down",)),
    MarkKind.PAUSED: ("paused", ()),
    MarkKind.RESUMED: ("", ("paused",)),
}


@dataclass(slots=True)
class Label:
    """Lines of text, and the box that they occupy."""

    lines: list[str]
    left: float
    top: float = 0.0

    @property
    def width(self) -> float:
        """The width of the longest line."""
        return CHAR_PX * max(map(len, self.lines))

    @property
    def height(self) -> float:
        """The height of all lines."""
        return LINE_PX * len(self.lines)


@dataclass(slots=True)
class Placement:
    """The position of a point. An arrow runs from `from_y` to `y`; a fault's start and end are two points."""

    point: TimelinePoint
    label: Label
    y: float
    from_y: float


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
        compressed_idle_periods: The (y, duration in seconds) of each idle period that is compressed to less than a
            third of its length.
    """

    def __init__(self, recording: Recording) -> None:
        self.recording = recording
        self.participants = [*recording.clients, *recording.nodes]
        self.placements: list[Placement] = []
        self.compressed_idle_periods: list[tuple[float, float]] = []
        self._times: list[float] = []
        self._ys: list[float] = []
        self.width = self.x(self.participants[-1]) + NODE_COLUMN_PX
        self._place_items()
        self.height = max([TOP_PX, *self._ys, *(p.label.top + p.label.height for p in self.placements)]) + _BOTTOM_PX

    def x(self, participant: Participant) -> float:
        """Return the horizontal position of a lifeline. Clients are spaced more closely than nodes."""
        index = self.participants.index(participant)
        client_columns = min(index, len(self.recording.clients))
        return _LEFT_PX + _CLIENT_COLUMN_PX * client_columns + NODE_COLUMN_PX * (index - client_columns)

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

    def _make_label(self, point: TimelinePoint) -> tuple[Label, range]:
        """Return a point's label and the columns that it occupies. Column i is to the right of lifeline i."""
        index = self.participants.index
        count = 1
        is_right_aligned = False
        match item := point.item:
            case FaultSpan():
                text = f"{item.kind} ends" if point.is_end else f"{item.kind}: {item.text}"
                first = 0
                count = len(self.participants)
            case Mark(kind=MarkKind.NOTE):
                text = item.text
                first = 0
                count = len(self.participants)
            case Mark():
                text = item.text
                first = index(item.node)
            case Arrow():  # next to the receiver, or to the sender if the message was dropped
                text = (
                    f"{item.text}, to\N{NO-BREAK SPACE}node\N{NO-BREAK SPACE}{item.to}"
                    if item.drop_reason
                    else item.text
                )
                near, far = (item.sender, item.to) if item.drop_reason else (item.to, item.sender)
                is_right_aligned = index(far) < index(near)
                first = index(near) - is_right_aligned
        edges = [*map(self.x, self.participants), self.width]
        left = edges[first] + _MARGIN_PX
        right = edges[first + count] - _MARGIN_PX
        label = Label(wrap(text, int((right - left) / CHAR_PX), break_on_hyphens=False), left)
        if is_right_aligned:
            label.left = right - label.width
        return label, range(first, first + count)

    def _place_items(self) -> None:
        y = float(TOP_PX)
        free_ys = dict.fromkeys(range(len(self.participants)), y)  # by column: where the next label may start
        send_ys: dict[int, float] = {}
        for point in self.recording.points:
            at = point.at
            item = point.item
            if isinstance(item, Arrow) and item.is_idle_heartbeat:
                continue
            elapsed_s = at - self._times[-1] if self._times else 0.0
            if elapsed_s * _PX_PER_S > 3 * _IDLE_MAX_PX:
                self.compressed_idle_periods.append((y + _IDLE_MAX_PX / 2, elapsed_s))
            y += min(elapsed_s * _PX_PER_S, _IDLE_MAX_PX)
            if isinstance(item, Arrow) and not point.is_end:
                crossed = range(*sorted(map(self.participants.index, (item.sender, item.to))))
                y = send_ys[id(item)] = max([y, *(free_ys[column] for column in crossed)])
            else:
                label, columns = self._make_label(point)
                # Arrows descend, so a label below the tip never hides its own arrow. Other labels are centered.
                offset = 5 if isinstance(item, Arrow) else -LINE_PX / 2
                y = max(y, max(free_ys[column] for column in columns) + LINE_PX / 2)
                label.top = y + offset
                free_ys |= dict.fromkeys(columns, label.top + label.height + _GAP_PX)
                self.placements.append(Placement(point, label, y, from_y=send_ys.get(id(item), y)))
            if not self._times or self._times[-1] != at:
                self._times.append(at)
                self._ys.append(y)
            elif isinstance(item, Mark) and item.kind in _TRANSITIONS:
                self._ys[-1] = y  # so that a `StateSpan` is drawn from the mark that starts it


def find_state_spans(recording: Recording) -> list[StateSpan]:
    """Return the periods during which nodes were leader, candidate, down or paused, clipped to the recording."""
    spans: list[StateSpan] = []
    open_spans: dict[tuple[Participant, str], StateSpan] = {}
    for mark in (*recording.initial_roles, *recording.marks):
        new_state, ended_states = _TRANSITIONS.get(mark.kind, ("", ()))
        for state in ended_states:
            if span := open_spans.pop((mark.node, state), None):
                span.until = mark.at
        if new_state:
            since = max(mark.at, recording.started_at)
            spans.append(StateSpan(mark.node, new_state, str(mark.ballot or ""), since, recording.now))
            open_spans[mark.node, new_state] = spans[-1]
    return spans
