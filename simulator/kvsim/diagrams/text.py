"""Renders a recording as a text trace, with one line per message and its effects.

A message's *effects* are the state changes that it caused at its receiver, such as a promise or a vote. `kv-sim run`
prints a whole run with `TextTrace`. `kv-sim check` prints the history of one slot with `trace_slot`.
"""

from dataclasses import replace
from typing import Final

import click

from kvsim.diagrams.recording import (
    CAUSE_WINDOW_S,
    Arrow,
    FaultSpan,
    Item,
    Mark,
    MarkKind,
    MessageKind,
    Recording,
)
from kvsim.event_text import label
from kvstore.paxos.messages import Accept, Promise
from kvstore.paxos.types import Slot

_ROUTE_WIDTH: Final = 11  # characters
_MESSAGE_WIDTH: Final = 45  # characters
TRACE_COLUMN_HEADINGS: Final = (
    f"{'time (ms)':>11}  {'from → to':<{_ROUTE_WIDTH}}  {'message':<{_MESSAGE_WIDTH}}  effect"
)
_COLORS: Final = {
    MessageKind.PREPARE: "blue",
    MessageKind.PROMISE: "cyan",
    MessageKind.ACCEPT: "yellow",
    MessageKind.ACCEPTED: "green",
    MessageKind.NACK: "red",
    MessageKind.PRE_VOTE: "magenta",
    MessageKind.HEARTBEAT: "bright_black",
    MessageKind.CATCH_UP: "bright_cyan",
    MessageKind.FORWARD: "bright_magenta",  # requests that a follower passes on to the leader
    MessageKind.TRANSFER: "bright_blue",  # leadership transfer
    MessageKind.CLIENT: "white",
}


class TextTrace:
    """Formats the items of a `Recording` as they are recorded, and collects the text, without colors, in `lines`.

    Args:
        echo: Whether to also print each line, in color.
        show_idle_heartbeats: Whether to include the heartbeats that have no effect.
    """

    def __init__(self, recording: Recording, *, echo: bool, show_idle_heartbeats: bool) -> None:
        self.lines: list[str] = []
        self.hidden_heartbeats = 0
        self._recording = recording
        self._echo = echo
        self._show_idle_heartbeats = show_idle_heartbeats

    def flush(self, *, final: bool = False) -> None:
        """Format the items that were recorded since the last call.

        A message's effect can be recorded up to `CAUSE_WINDOW_S` after the message. Items from the last
        `CAUSE_WINDOW_S` may therefore be incomplete, and are left for a later call, unless `final` is set.
        """
        timeline = self._recording.timeline
        first_new = len(self.lines) + self.hidden_heartbeats
        for index in range(first_new, len(timeline)):
            at, item = timeline[index]
            may_gain_effects = at > self._recording.now - CAUSE_WINDOW_S
            if may_gain_effects and not final:
                return

            is_idle_heartbeat = isinstance(item, Arrow) and item.is_idle_heartbeat
            if is_idle_heartbeat and not self._show_idle_heartbeats:
                self.hidden_heartbeats += 1
                continue

            line = _format_item(at, item)
            self.lines.append(click.unstyle(line))
            if self._echo:
                click.echo(line)


def trace_slot(recording: Recording, slot: Slot) -> list[str]:
    """Return the trace lines that concern `slot`, without colors.

    These are the slot's proposals and votes, and the promises that report those votes.
    """
    lines = []
    shown_ballots = set()
    for at, item in recording.timeline:
        match item:
            case Mark() if item.slot == slot:
                lines.append(_format_item(at, item))
            case Arrow(message=Accept() as accept) if accept.slot == slot:
                votes = [mark for mark in item.effects if mark.slot == slot]
                if votes or accept.ballot not in shown_ballots:
                    lines.append(_format_item(at, replace(item, effects=votes)))
                shown_ballots.add(accept.ballot)
            case Arrow(message=Promise() as promise) if not item.drop_reason:
                reported = tuple(entry for entry in promise.accepted if entry.slot == slot)
                if reported:
                    text = label(replace(promise, accepted=reported))
                    lines.append(_format_item(at, replace(item, text=text)))
    return [click.unstyle(line) for line in lines]


def _format_item(at: float, item: Item) -> str:
    match item:
        case Arrow() if item.drop_reason:
            return _format_line(at, item, f"{item.sender} ↛ {item.to}", item.text, f"dropped: {item.drop_reason}")
        case Arrow():
            return _format_line(at, item, f"{item.sender} → {item.to}", item.text, _format_effects(item))
        case Mark(kind=MarkKind.NOTE):  # commentary that belongs to no node
            return click.style(f"\n{item.text}\n", bold=True)
        case Mark():
            return _format_line(at, item, item.node, item.text)
        case FaultSpan():
            line = _format_line(at, item, "fault", f"{item.kind}: {item.text}")
            return click.style(line, fg="red", bold=True)


def _format_effects(arrow: Arrow) -> str:
    if not arrow.effects:
        return ""
    distinct_texts = dict.fromkeys(mark.text for mark in arrow.effects)
    return f"{arrow.to} {', '.join(distinct_texts)}"


def _format_line(at: float, item: Item, route: str, text: str, effect: str = "") -> str:
    """Lay out one line under `TRACE_COLUMN_HEADINGS`. `route` fills the column "from → to"."""
    padding = " " * (_MESSAGE_WIDTH - len(text))
    if isinstance(item, Arrow):
        text = click.style(text, fg=_COLORS[item.kind])
    return f"{at * 1000:11.3f}  {route:<{_ROUTE_WIDTH}}  {text}{padding}  {effect}".rstrip()
