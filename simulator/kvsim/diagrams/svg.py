"""Renders a recorded simulation as a space-time diagram in SVG.

`kv-sim run --diagram` calls `render_svg`. Each node and client has a vertical line, its *lifeline*, and time runs
downward. Messages are arrows between lifelines, and a dropped message ends in a cross. Bars show when a node is leader
or candidate, and symbols show its state changes.

The module `layout` computes the positions. The `_draw_*` functions here return SVG markup, with sizes in pixels.
"""

from html import escape
from typing import Final

from kvsim.diagrams.layout import (
    CHAR_PX,
    LINE_PX,
    NODE_COLUMN_PX,
    TOP_PX,
    Label,
    Layout,
    Placement,
    StateSpan,
    find_state_spans,
)
from kvsim.diagrams.recording import Arrow, FaultSpan, Mark, MarkKind, MessageKind, Participant, Recording

_COLORS: Final = {
    MessageKind.PREPARE: "#2563eb",
    MessageKind.PROMISE: "#0e7490",
    MessageKind.ACCEPT: "#b45309",
    MessageKind.ACCEPTED: "#15803d",
    MessageKind.NACK: "#dc2626",
    MessageKind.PRE_VOTE: "#9333ea",
    MessageKind.HEARTBEAT: "#6b7280",
    MessageKind.CATCH_UP: "#0f766e",
    MessageKind.FORWARD: "#be185d",
    MessageKind.TRANSFER: "#4338ca",  # leadership transfer
    MessageKind.CLIENT: "#111827",
}
# The (shape, color) of each kind of mark. The kinds that are not listed get only a label.
_SYMBOLS: Final = {
    MarkKind.PROMISED: ("square", "#0891b2"),
    MarkKind.ACCEPTED: ("square", "#15803d"),
    MarkKind.COMPLETED_QUORUM: ("star", "#15803d"),
    MarkKind.COPIED_FROM_PEER: ("square", "#0f766e"),
    MarkKind.APPLIED: ("circle", "#111827"),
    MarkKind.SNAPSHOT_INSTALLED: ("triangle", "#d97706"),
    MarkKind.MEMBERSHIP_REQUEST: ("square", "#0f766e"),
    MarkKind.CRASHED: ("cross", "#dc2626"),
    MarkKind.WRITE_LOST: ("cross", "#dc2626"),  # the node lost unsynced log writes, or its whole log
    MarkKind.STARTED: ("triangle", "#15803d"),
    MarkKind.PAUSED: ("square", "#d97706"),
    MarkKind.RESUMED: ("triangle", "#d97706"),
    MarkKind.CANDIDATE: ("triangle", "#2563eb"),
    MarkKind.LEADER: ("triangle", "#d97706"),
}
_LEGEND_SYMBOLS: Final = {
    "promise persisted": _SYMBOLS[MarkKind.PROMISED],
    "acceptance persisted": _SYMBOLS[MarkKind.ACCEPTED],
    "value chosen": _SYMBOLS[MarkKind.COMPLETED_QUORUM],
    "decided and applied": _SYMBOLS[MarkKind.APPLIED],
    "crash": _SYMBOLS[MarkKind.CRASHED],
    "restart": _SYMBOLS[MarkKind.STARTED],
    "leader": ("bar", "#fbbf24"),
    "candidate": ("bar", "#93c5fd"),
}
# Offsets from the center, in pixels, clockwise from the top.
_STAR_CORNERS: Final = (
    (0, -8),
    (2.4, -2.6),
    (8, -2.4),
    (3.6, 1.4),
    (5, 7),
    (0, 3.8),
    (-5, 7),
    (-3.6, 1.4),
    (-8, -2.4),
    (-2.4, -2.6),
)
_HEADING_PX: Final = 26
_TIMESTAMP_SPACING_PX: Final = 38
_STYLE: Final = """
text { font: 11px ui-monospace, Menlo, Consolas, "DejaVu Sans Mono", monospace; fill: currentColor; }
svg { color: #1f2937; text-rendering: geometricPrecision; }
.backing { fill: #fff; fill-opacity: .82; }
.lifeline { stroke: #9ca3af; stroke-width: 1.5; }
.participant { font-weight: 700; font-size: 14px; text-anchor: middle; }
.time { fill: #6b7280; font-size: 10.5px; text-anchor: end; }
.note text, .fault text, .heading { font-weight: 700; }
.note .backing { fill: #e0e7ff; fill-opacity: 1; }
.fault { color: #b91c1c; } .fault .backing { fill: #fee2e2; fill-opacity: 1; }
.leader { fill: #fbbf24; } .candidate { fill: #93c5fd; }
.erase { stroke: #fff; stroke-width: 3; } .down { stroke: #dc2626; stroke-width: 1.5; stroke-dasharray: 2 5; }
.paused { stroke: #f59e0b; stroke-width: 5; stroke-dasharray: 3 3; }
.arrow line { stroke-width: 1.6; } .arrow.idle { opacity: .2; } .arrow.client line { stroke-dasharray: 5 3; }
.arrow .hitbox { stroke-width: 11; stroke: transparent; }
"""


def render_svg(recording: Recording, title: str) -> str:
    """Return an SVG document with a title and a legend."""
    layout = Layout(recording)
    legend, legend_px = _draw_legend(layout.width)
    top = _HEADING_PX + legend_px
    width = max(layout.width, 32 + CHAR_PX * len(title))
    height = layout.height + top
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width:.0f} {height:.0f}" '
        f'width="{width:.0f}" height="{height:.0f}">\n'
        f"<style>{_STYLE}</style>\n"
        f'<rect width="100%" height="100%" fill="#fff"/>\n'
        f'<text x="16" y="22" class="heading">{escape(title)}</text>\n{legend}\n'
        f'<g transform="translate(0 {top})">\n{_draw_diagram(layout)}\n</g>\n</svg>\n'
    )


def _draw_diagram(layout: Layout) -> str:
    """Return the diagram's elements. Labels come last so that lines do not cover them."""
    recording = layout.recording
    parts = [_define_arrowheads()]
    parts += [_draw_lifeline(layout, participant) for participant in layout.participants]
    parts += [_draw_state_span(layout, span) for span in find_state_spans(recording)]
    parts += [_draw_fault_bar(layout, span, index) for index, span in enumerate(recording.faults)]
    parts += [_draw_time(f"+{seconds * 1000:.0f} ms", y) for y, seconds in layout.compressed_idle_periods]

    parts += [_draw_idle_heartbeat(layout, arrow) for arrow in recording.arrows if arrow.is_idle_heartbeat]
    for placement in layout.placements:
        item = placement.point.item
        if isinstance(item, Arrow):
            parts.append(_draw_arrow(layout, item, placement))

    parts += [_draw_annotation(layout, placement) for placement in layout.placements]
    parts += _draw_timestamps(layout)
    return "\n".join(part for part in parts if part)


def _draw_lifeline(layout: Layout, participant: Participant) -> str:
    """Draw a participant's name and its vertical line, which is dashed for a client."""
    x = layout.x(participant)
    bottom = layout.height - 16
    dash = "" if participant in layout.recording.nodes else ' stroke-dasharray="2 4"'
    return (
        f'<text class="participant" x="{x:.1f}" y="{TOP_PX - 24}">{_format_name(participant)}</text>\n'
        f'<line class="lifeline" x1="{x:.1f}" x2="{x:.1f}" y1="{TOP_PX - 14}" y2="{bottom:.1f}"{dash}/>'
    )


def _draw_annotation(layout: Layout, placement: Placement) -> str:
    """Draw an item's label. For a state change, also draw its symbol on the node's lifeline."""
    label = _draw_label(placement.label)
    item = placement.point.item
    match item:
        case Arrow():
            return _wrap_arrow(item, f'<g color="{_COLORS[item.kind]}">{label}</g>')
        case FaultSpan():
            return f'<g class="fault">{label}</g>'
        case Mark(kind=MarkKind.NOTE):
            return f'<g class="note">{label}</g>'
        case _:
            if item.kind in _SYMBOLS:
                shape, color = _SYMBOLS[item.kind]
                label = _draw_symbol(shape, layout.x(item.node), placement.y, color) + label
            return f"<g><title>{item.at * 1000:.3f} ms</title>{label}</g>"


def _draw_label(label: Label) -> str:
    """Draw the text on a background that fades the lines behind it."""
    box = f'x="{label.left - 3:.1f}" y="{label.top:.1f}" width="{label.width + 6:.1f}" height="{label.height}"'
    parts = [f'<rect class="backing" {box} rx="3"/>']
    for number, line in enumerate(label.lines, start=1):
        baseline = label.top + LINE_PX * number - 4
        parts.append(f'<text x="{label.left:.1f}" y="{baseline:.1f}">{escape(line)}</text>')
    return "".join(parts)


def _draw_arrow(layout: Layout, arrow: Arrow, placement: Placement) -> str:
    x1 = layout.x(arrow.sender)
    x2 = layout.x(arrow.to)
    direction = 1 if x2 > x1 else -1
    color = _COLORS[arrow.kind]
    if arrow.drop_reason:
        # The arrow of a dropped message ends before it reaches the next lifeline.
        end = x1 + direction * NODE_COLUMN_PX * 0.62
        tail = _draw_symbol("cross", end, placement.y, color)
        marker = ""
    else:
        end = x2 - 5 * direction
        tail = ""
        marker = f' marker-end="url(#m-{arrow.kind.name})"'
    line = f'x1="{x1:.1f}" y1="{placement.from_y:.1f}" x2="{end:.1f}" y2="{placement.y:.1f}"'
    return _wrap_arrow(arrow, f'<line class="hitbox" {line}/><line {line} stroke="{color}"{marker}/>{tail}')


def _wrap_arrow(arrow: Arrow, content: str) -> str:
    """Group `content` under the arrow's CSS classes and tooltip."""
    style = ""
    if arrow.kind is MessageKind.CLIENT:
        style = " client"
    elif arrow.is_idle_heartbeat:
        style = " idle"
    return f'<g class="arrow{style}"><title>{escape(_format_tooltip(arrow))}</title>{content}</g>'


def _draw_idle_heartbeat(layout: Layout, arrow: Arrow) -> str:
    """Draw a heartbeat that had no effect as a faint arrow without a label. Draw nothing if it is still in flight."""
    if arrow.ended_at is None:
        return ""
    x1 = layout.x(arrow.sender)
    x2 = layout.x(arrow.to)
    if arrow.drop_reason:
        x2 = x1 + (x2 - x1) * 0.3
    y1 = layout.y(arrow.sent_at)
    y2 = layout.y(arrow.ended_at)
    marker = "" if arrow.drop_reason else f' marker-end="url(#m-{arrow.kind.name})"'
    line = f'x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}"'
    return _wrap_arrow(arrow, f'<line {line} stroke="{_COLORS[arrow.kind]}"{marker}/>')


def _format_tooltip(arrow: Arrow) -> str:
    until = "" if arrow.ended_at is None else f" – {arrow.ended_at * 1000:.3f}"
    lines = [f"{arrow.sender} → {arrow.to}, {arrow.sent_at * 1000:.3f}{until} ms", arrow.detail]
    if arrow.drop_reason:
        lines.append(f"dropped: {arrow.drop_reason}")
    lines += [f"{mark.node} {mark.text}" for mark in arrow.effects]
    return "\n".join(lines)


def _format_name(participant: Participant) -> str:
    return f"node {participant}" if participant.isdigit() else escape(participant)


def _draw_symbol(shape: str, x: float, y: float, color: str) -> str:
    match shape:
        case "line":
            return f'<path d="M{x - 10:.1f} {y:.1f}h20" stroke="{color}" stroke-width="2.5"/>'
        case "bar":
            return f'<rect x="{x - 6:.1f}" y="{y - 7:.1f}" width="12" height="14" rx="3" fill="{color}"/>'
        case "square":
            return f'<rect x="{x - 4:.1f}" y="{y - 4:.1f}" width="8" height="8" fill="{color}" stroke="#fff"/>'
        case "circle":
            return f'<circle cx="{x:.1f}" cy="{y:.1f}" r="4.6" fill="{color}" stroke="#fff"/>'
        case "star":
            path = " ".join(f"{x + dx:.1f},{y + dy:.1f}" for dx, dy in _STAR_CORNERS)
            return f'<polygon points="{path}" fill="{color}" stroke="#fff"/>'
        case "triangle":
            path = f"{x - 5:.1f},{y - 5:.1f} {x + 6:.1f},{y:.1f} {x - 5:.1f},{y + 5:.1f}"
            return f'<polygon points="{path}" fill="{color}" stroke="#fff"/>'
        case _:  # a cross
            path = f"M{x - 5:.1f} {y - 5:.1f}l10 10m0 -10l-10 10"
            return f'<path d="{path}" stroke="{color}" stroke-width="2.4" fill="none"/>'


def _draw_state_span(layout: Layout, span: StateSpan) -> str:
    """Draw a bar on a lifeline while the node leads or campaigns, or a dashed line while it is down or paused."""
    x = layout.x(span.node)
    y1 = layout.y(span.since)
    y2 = layout.y(span.until)
    description = f"node {span.node} {span.state} {span.ballot}".strip()
    tooltip = f"<title>{escape(description)}</title>"

    if span.state in {"leader", "candidate"}:
        height = max(2.0, y2 - y1)
        attributes = f'x="{x - 6:.1f}" y="{y1:.1f}" width="12" height="{height:.1f}" rx="3"'
        return f'<rect class="{span.state}" {attributes}>{tooltip}</rect>'
    line = f'x1="{x:.1f}" x2="{x:.1f}" y1="{y1:.1f}" y2="{y2:.1f}"'
    eraser = f'<line class="erase" {line}/>' if span.state == "down" else ""
    return f'{eraser}<line class="{span.state}" {line}>{tooltip}</line>'


def _draw_fault_bar(layout: Layout, span: FaultSpan, index: int) -> str:
    x = 84 + 5 * (index % 7)  # seven bars fit side by side between the timestamps and the first lifeline
    y1 = layout.y(span.since)
    y2 = layout.y(span.until if span.until is not None else layout.recording.now)
    return (
        f'<rect x="{x}" y="{y1:.1f}" width="4" height="{max(3.0, y2 - y1):.1f}" fill="#ef4444" fill-opacity=".7">'
        f"<title>{escape(f'{span.kind}: {span.text}')}</title></rect>"
    )


def _draw_timestamps(layout: Layout) -> list[str]:
    """Draw times in the left margin, skipping those that would overlap."""
    parts: list[str] = []
    previous_y = 0.0
    idle_period_ys = [y for y, _ in layout.compressed_idle_periods]
    for placement in layout.placements:
        is_near_previous = placement.y < previous_y + _TIMESTAMP_SPACING_PX
        is_near_idle_period = any(abs(placement.y - y) < 14 for y in idle_period_ys)
        if is_near_previous or is_near_idle_period:
            continue
        previous_y = placement.y
        parts.append(_draw_time(f"{placement.point.at * 1000:.1f} ms", placement.y))
    return parts


def _draw_time(text: str, y: float) -> str:
    return f'<text class="time" x="78" y="{y + 4:.1f}">{text}</text>'


def _define_arrowheads() -> str:
    heads = "".join(
        f'<marker id="m-{kind.name}" viewBox="0 0 10 10" refX="9" refY="5" markerWidth="7" markerHeight="7" '
        f'orient="auto-start-reverse"><path d="M0 0L10 5L0 10z" fill="{color}"/></marker>'
        for kind, color in _COLORS.items()
    )
    return f"<defs>{heads}</defs>"


def _draw_legend(width: float) -> tuple[str, int]:
    """Return the legend and its height in pixels."""
    parts: list[str] = []
    x = 16.0
    y = 18.0
    entries: list[tuple[str, str, str]] = [(kind.value, "line", color) for kind, color in _COLORS.items()]
    entries += [(text, shape, color) for text, (shape, color) in _LEGEND_SYMBOLS.items()]
    for text, shape, color in entries:
        entry_px = 40 + CHAR_PX * len(text)
        if x + entry_px > width:
            x = 16.0
            y += 20
        sample = _draw_symbol(shape, x + 11, y - 4, color)
        parts.append(f'{sample}<text x="{x + 26:.1f}" y="{y}">{escape(text)}</text>')
        x += entry_px
    height = int(y + 14)
    return f'<g transform="translate(0 {_HEADING_PX})">{"".join(parts)}</g>', height
