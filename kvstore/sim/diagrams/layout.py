"""Where things are in a space–time diagram: a lane per client and node, time flows down.

Time has no constant scale: where much happens it is stretched until every label has a line of its own, where nothing
does it is cut short. Labels stand in the gaps between lanes, and no two in one gap share a line.
"""

from bisect import bisect_right
from dataclasses import dataclass, field
from typing import Final

from kvstore.sim.diagrams.recording import Arrow, FaultSpan, Mark, MarkKind, Participant, Recorder

__all__ = ["BREAK_PX", "NODE_PX", "TOP_PX", "Layout", "Placement", "StateSpan", "find_state_spans"]

NODE_PX: Final = 244
CLIENT_PX: Final = 170
LEFT_PX: Final = 150
TOP_PX: Final = 64
LINE_PX: Final = 16
BREAK_PX: Final = 44
"""How long a time may look in which nothing is told."""
_PX_PER_S: Final = 3000.0
_NOTE_PX: Final = 34

UNLABELED: Final = (MarkKind.FOLLOWER, MarkKind.LEADERLESS, MarkKind.LEARNED, MarkKind.REJECTED)
"""What has a dot at most, and no label."""


@dataclass(slots=True)
class Placement:
    """An arrow, a mark or a fault's beginning or end, and where. ``from_y`` is where an arrow leaves."""

    item: Arrow | Mark | FaultSpan
    y: float
    from_y: float = 0.0
    is_fault_end: bool = False


@dataclass(frozen=True, slots=True)
class StateSpan:
    """A part of a lane: ``what`` is leads, stands, down or paused."""

    participant: Participant
    state: str
    ballot: str
    since: float
    until: float


@dataclass(slots=True)
class Layout:
    recorder: Recorder
    participants: list[Participant] = field(init=False)
    placements: list[Placement] = field(default_factory=list)
    breaks: list[tuple[float, float]] = field(default_factory=list)
    """(y, seconds) of stretches that are cut short."""
    _times: list[float] = field(default_factory=list)
    _ys: list[float] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.participants = [*self.recorder.clients, *self.recorder.nodes]
        self._place()

    def x(self, participant: Participant) -> float:
        return self._x_of(self.participants.index(participant))

    @property
    def width(self) -> float:
        return self._x_of(len(self.participants))

    def _x_of(self, index: int) -> float:
        """Clients stand closer to each other: little happens between them."""
        client_columns = min(index, max(0, len(self.recorder.clients) - 1))
        return LEFT_PX + 40 + CLIENT_PX * client_columns + NODE_PX * (index - client_columns)

    @property
    def height(self) -> float:
        return (self._ys[-1] if self._ys else TOP_PX) + 50

    def y(self, time: float) -> float:
        """Of any moment: between those that have a place, in proportion."""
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
        """The gap between lanes in which the label stands: gap i is to the right of lane i."""
        if isinstance(item, Mark):
            return self.participants.index(item.node) if item.kind not in UNLABELED else None
        if item.is_idle:
            return None
        sender, to = self.participants.index(item.sender), self.participants.index(item.to)
        if is_broken(item, self.recorder):
            return sender if to > sender else sender - 1
        return to - 1 if to > sender else to

    def _place(self) -> None:
        moments: list[tuple[float, int, int, Arrow | Mark | FaultSpan, str]] = []
        for order, arrow in enumerate(self.recorder.arrows):
            if not arrow.is_idle:
                moments.append((arrow.sent_at, 1, order, arrow, "leaves"))
                if arrow.ended_at is not None:
                    moments.append((arrow.ended_at, 2, order, arrow, "lands"))
        for order, mark in enumerate(self.recorder.marks):
            moments.append((mark.at, 0 if mark.kind is MarkKind.NOTE else 3, order, mark, "mark"))
        for order, span in enumerate(self.recorder.faults):
            moments.append((span.since, 0, order, span, "begins"))
            if span.until is not None:
                moments.append((span.until, 0, order, span, "ends"))
        moments.sort(key=lambda m: m[:3])
        self._place_moments(moments)

    def _place_moments(self, moments: list[tuple[float, int, int, Arrow | Mark | FaultSpan, str]]) -> None:
        last_label_ys = [TOP_PX - LINE_PX + 20.0] * len(self.participants)
        send_ys: dict[int, float] = {}
        y, time = TOP_PX + 20.0, moments[0][0] if moments else 0.0
        for at, _, _, item, step in moments:
            elapsed_px = (at - time) * _PX_PER_S
            if elapsed_px > 3 * BREAK_PX:
                self.breaks.append((y + BREAK_PX / 2, at - time))
            y += min(elapsed_px, BREAK_PX)
            time = at
            if step == "leaves":
                send_ys[id(item)] = y
            elif isinstance(item, FaultSpan) or item.kind is MarkKind.NOTE:
                y = max(y, *last_label_ys) + _NOTE_PX / 2
                self.placements.append(Placement(item, y, is_fault_end=step == "ends"))
                y += _NOTE_PX / 2 + 2
                last_label_ys = [y - LINE_PX + 4] * len(last_label_ys)
            else:
                column = self.label_column(item)
                if column is not None:
                    y = max(y, last_label_ys[column] + LINE_PX)
                    last_label_ys[column] = y
                self.placements.append(Placement(item, y, from_y=send_ys.get(id(item), y)))
            if self._times and self._times[-1] == at:
                self._ys[-1] = y
            else:
                self._times.append(at)
                self._ys.append(y)


def is_broken(arrow: Arrow, recorder: Recorder) -> bool:
    """Lost on the way between nodes; a client's answer that says no has arrived all the same."""
    return bool(arrow.error) and arrow.sender in recorder.nodes and arrow.to in recorder.nodes


def find_state_spans(recorder: Recorder) -> list[StateSpan]:
    """How long nodes led, stood, were down or paused; up to the end where that had no end."""
    spans: list[StateSpan] = []
    open_spans: dict[tuple[Participant, str], tuple[float, str]] = {
        (m.node, "leads" if m.kind is MarkKind.LEADER else "stands"): (recorder.started_at, str(m.ballot))
        for m in recorder.initial_roles
    }

    def end(participant: Participant, what: str, at: float) -> None:
        if (participant, what) in open_spans:
            since, text = open_spans.pop((participant, what))
            spans.append(StateSpan(participant, what, text, since, at))

    for mark in recorder.marks:
        starts, stops = _TRANSITIONS.get(mark.kind, ("", ()))
        for what in stops:
            end(mark.node, what, mark.at)
        if starts:
            open_spans[mark.node, starts] = (mark.at, str(mark.ballot) if mark.ballot else "")
    for participant, what in list(open_spans):
        end(participant, what, recorder.now)
    return spans


_TRANSITIONS: Final[dict[MarkKind, tuple[str, tuple[str, ...]]]] = {
    MarkKind.LEADER: ("leads", ("stands", "leads")),
    MarkKind.CANDIDATE: ("stands", ("stands", "leads")),
    MarkKind.FOLLOWER: ("", ("stands", "leads")),
    MarkKind.LEADERLESS: ("", ("stands", "leads")),
    MarkKind.CRASHED: ("down", ("stands", "leads", "paused")),
    MarkKind.STARTED: ("", ("down",)),
    MarkKind.PAUSED: ("paused", ()),
    MarkKind.RESUMED: ("", ("paused",)),
}
