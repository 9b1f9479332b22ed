"""Computes the coordinates of a space-time diagram, which the module `svg` then draws.

Each participant (a node or a client) has a vertical line, its *lifeline*. The input is a `Recording`, whose *points*
are the things to place: each state change at a node (a *mark*), and the start and end of each message and fault.

Time runs downward on a non-linear scale: busy periods are stretched until no labels overlap, and idle periods are
compressed. Labels are wrapped to fit the columns between lifelines; their font is monospaced, so their size is known
without a browser. All coordinates are in pixels.
"""

from bisect import bisect_right
from dataclasses import dataclass
from textwrap import wrap
from typing import Final

from kvsim.diagrams.recording import Arrow, FaultSpan, Mark, MarkKind, Participant, Recording, TimelinePoint

NODE_COLUMN_PX: Final = 228
TOP_PX: Final = 64
CHAR_PX: Final = 6.7
LINE_PX: Final = 15

_CLIENT_COLUMN_PX: Final = 134
_LEFT_PX: Final = 126
_BOTTOM_PX: Final = 50
_MARGIN_PX: Final = 13  # between a lifeline and a label
_GAP_PX: Final = 7  # between labels
# The time between two points is drawn at the scale `_PX_PER_S`, but never takes more than `_IDLE_MAX_PX` pixels.
_IDLE_MAX_PX: Final = 44
_PX_PER_S: Final = 3000.0
# For each kind of mark: the state that the node enters ("" for none), and the states that it leaves.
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

    @property
    def bottom(self) -> float:
        """The position of the box's lower edge."""
        return self.top + self.height


@dataclass(slots=True)
class Placement:
    """The position at which a point and its label are drawn.

    An arrow has one placement, and runs from `from_y` to `y`. A fault has two placements, for its start and its end.
    """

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
        placements: The items from top to bottom, except heartbeats that had no effect.
        compressed_idle_periods: The (y, duration in seconds) of each idle period that is compressed to less than a
            third of its length.
    """

    def __init__(self, recording: Recording) -> None:
        self.recording = recording
        self.participants = [*recording.clients, *recording.nodes]
        self.placements: list[Placement] = []
        self.compressed_idle_periods: list[tuple[float, float]] = []
        # The time scale: the simulated time `_times[i]` is drawn at `_ys[i]`.
        self._times: list[float] = []
        self._ys: list[float] = []
        # For each column, the position at which its next label may start. Column i is to the right of lifeline i.
        self._free_ys = [float(TOP_PX)] * len(self.participants)
        self.width = self.x(self.participants[-1]) + NODE_COLUMN_PX

        self._place_items()
        label_bottoms = [placement.label.bottom for placement in self.placements]
        self.height = max([TOP_PX, *self._ys, *label_bottoms]) + _BOTTOM_PX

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

    def _place_items(self) -> None:
        """Place the points from top to bottom. `y` only grows, so later events are never drawn higher."""
        y = float(TOP_PX)
        send_ys: dict[int, float] = {}  # where each arrow starts, by `id(arrow)`
        for point in self.recording.points:
            item = point.item
            if isinstance(item, Arrow) and item.is_idle_heartbeat:
                continue

            y = self._advance_time(point.at, y)
            if isinstance(item, Arrow) and not point.is_end:
                y = self._find_arrow_start(item, y)
                send_ys[id(item)] = y
            else:
                label, y = self._place_label(point, y)
                from_y = send_ys.get(id(item), y)
                self.placements.append(Placement(point, label, y, from_y))
            self._extend_time_scale(point, y)

    def _advance_time(self, at: float, y: float) -> float:
        """Return `y` plus the pixels for the time since the previous point, which are at most `_IDLE_MAX_PX`."""
        elapsed_s = at - self._times[-1] if self._times else 0.0
        elapsed_px = elapsed_s * _PX_PER_S
        if elapsed_px > 3 * _IDLE_MAX_PX:
            self.compressed_idle_periods.append((y + _IDLE_MAX_PX / 2, elapsed_s))
        return y + min(elapsed_px, _IDLE_MAX_PX)

    def _find_arrow_start(self, arrow: Arrow, y: float) -> float:
        """Return the vertical position at which `arrow` starts.

        This is `y`, moved down if necessary so that the arrow passes below the labels in all columns that it crosses.
        """
        sender = self.participants.index(arrow.sender)
        receiver = self.participants.index(arrow.to)
        left, right = sorted((sender, receiver))
        return max([y, *self._free_ys[left:right]])

    def _place_label(self, point: TimelinePoint, y: float) -> tuple[Label, float]:
        """Reserve space for a point's label at `y` or below. Return the label and the point's position."""
        label, columns = self._make_label(point)
        free_y = max(self._free_ys[column] for column in columns)
        y = max(y, free_y + LINE_PX / 2)

        # Put an arrow's label below its tip. Because arrows point downward, the label then never covers the arrow.
        # Center all other labels vertically on their points.
        offset = 5 if isinstance(point.item, Arrow) else -LINE_PX / 2
        label.top = y + offset
        for column in columns:
            self._free_ys[column] = label.bottom + _GAP_PX
        return label, y

    def _extend_time_scale(self, point: TimelinePoint, y: float) -> None:
        """Record that the time of `point` is drawn at `y`."""
        if not self._times or self._times[-1] != point.at:
            self._times.append(point.at)
            self._ys.append(y)
        elif isinstance(point.item, Mark) and point.item.kind in _TRANSITIONS:
            # An earlier point has the same time, but a time can have only one position. Use the position of this mark,
            # because the mark starts or ends a `StateSpan`, such as a leader's bar. Spans are positioned by time, and
            # must line up with their marks.
            self._ys[-1] = y

    def _make_label(self, point: TimelinePoint) -> tuple[Label, range]:
        """Return a point's label and the columns that it occupies."""
        index = self.participants.index
        item = point.item
        is_right_aligned = False
        match item:
            case FaultSpan() | Mark(kind=MarkKind.NOTE):
                columns = range(len(self.participants))
            case Mark():
                column = index(item.node)
                columns = range(column, column + 1)
            case Arrow():  # the label goes next to the receiver, or next to the sender if the message was dropped
                near, far = (item.sender, item.to) if item.drop_reason else (item.to, item.sender)
                is_right_aligned = index(far) < index(near)
                column = index(near) - 1 if is_right_aligned else index(near)
                columns = range(column, column + 1)

        edges = [*map(self.x, self.participants), self.width]
        left = edges[columns.start] + _MARGIN_PX
        right = edges[columns.stop] - _MARGIN_PX
        chars_per_line = int((right - left) / CHAR_PX)
        lines = wrap(_label_text(point), chars_per_line, break_on_hyphens=False)

        label = Label(lines, left)
        if is_right_aligned:
            label.left = right - label.width
        return label, columns


def _label_text(point: TimelinePoint) -> str:
    item = point.item
    match item:
        case FaultSpan() if point.is_end:
            return f"{item.kind} ends"
        case FaultSpan():
            return f"{item.kind}: {item.text}"
        case Arrow() if item.drop_reason:
            return f"{item.text}, to\N{NO-BREAK SPACE}node\N{NO-BREAK SPACE}{item.to}"
        case _:
            return item.text


def find_state_spans(recording: Recording) -> list[StateSpan]:
    """Return the periods during which nodes were leader, candidate, down or paused, clipped to the recording."""
    spans: list[StateSpan] = []
    open_spans: dict[tuple[Participant, str], StateSpan] = {}
    for mark in (*recording.initial_roles, *recording.marks):
        new_state, ended_states = _TRANSITIONS.get(mark.kind, ("", ()))
        for state in ended_states:
            span = open_spans.pop((mark.node, state), None)
            if span is not None:
                span.until = mark.at
        if new_state:
            since = max(mark.at, recording.started_at)
            span = StateSpan(mark.node, new_state, str(mark.ballot or ""), since, recording.now)
            spans.append(span)
            open_spans[mark.node, new_state] = span
    return spans
