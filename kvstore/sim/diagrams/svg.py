"""Renders a recording as a space-time diagram, either as an SVG file or as a self-contained HTML page.

Messages are arrows between lifelines, and dropped ones end in a cross. Bars show when a node is leader or candidate,
and symbols show its state changes. The HTML page adds a sticky header, message filters and tooltips that can be pinned.
"""

from html import escape
from typing import Final

from kvstore.sim.diagrams.labels import MessageKind
from kvstore.sim.diagrams.layout import NODE_PX, TOP_PX, UNLABELED, Layout, Placement, StateSpan, find_state_spans
from kvstore.sim.diagrams.recording import Arrow, FaultSpan, Mark, MarkKind, Participant, Recorder

_COLORS: Final = {
    MessageKind.PREPARE: "#2563eb",
    MessageKind.PROMISE: "#0891b2",
    MessageKind.ACCEPT: "#d97706",
    MessageKind.ACCEPTED: "#15803d",
    MessageKind.NACK: "#dc2626",
    MessageKind.PRE_VOTE: "#9333ea",
    MessageKind.HEARTBEAT: "#6b7280",
    MessageKind.CATCH_UP: "#0f766e",
    MessageKind.FORWARD: "#be185d",
    MessageKind.TRANSFER: "#4338ca",
    MessageKind.CLIENT: "#111827",
}
_SYMBOLS: Final = {
    MarkKind.PROMISED: ("square", "#0891b2"),
    MarkKind.ACCEPTED: ("square", "#15803d"),
    MarkKind.CHOSEN: ("star", "#15803d"),
    MarkKind.LEARNED: ("square", "#0f766e"),
    MarkKind.DECIDED: ("circle", "#111827"),
    MarkKind.CRASHED: ("cross", "#dc2626"),
    MarkKind.WRITE_LOST: ("cross", "#dc2626"),
    MarkKind.STARTED: ("triangle", "#15803d"),
    MarkKind.PAUSED: ("square", "#d97706"),
    MarkKind.RESUMED: ("triangle", "#d97706"),
    MarkKind.CANDIDATE: ("triangle", "#2563eb"),
    MarkKind.LEADER: ("triangle", "#d97706"),
}
_LEGEND_SYMBOLS: Final = {
    "promise persisted": _SYMBOLS[MarkKind.PROMISED],
    "acceptance persisted": _SYMBOLS[MarkKind.ACCEPTED],
    "value chosen": _SYMBOLS[MarkKind.CHOSEN],
    "decided and applied": _SYMBOLS[MarkKind.DECIDED],
    "crash": _SYMBOLS[MarkKind.CRASHED],
    "restart": _SYMBOLS[MarkKind.STARTED],
    "leader": ("bar", "#fbbf24"),
    "candidate": ("bar", "#93c5fd"),
}
_LABEL_CHARS: Final = 39
_HEADING_PX: Final = 26
_CROP_PX: Final = TOP_PX - 14  # The HTML page shows the participants' names in its header instead.
_STYLE: Final = """
text { font: 11.5px ui-sans-serif, system-ui, "Segoe UI", "DejaVu Sans", sans-serif; fill: #1f2937; }
.halo { paint-order: stroke; stroke: #fff; stroke-width: 5px; stroke-linejoin: round; }
.lifeline { stroke: #9ca3af; stroke-width: 1.5; }
.head { font-weight: 700; font-size: 14px; text-anchor: middle; }
.time { fill: #6b7280; font-size: 10.5px; text-anchor: end; }
.note { font-weight: 600; font-size: 12.5px; }
.effect { fill: #374151; font-style: italic; }
.fault { fill: #b91c1c; font-weight: 600; }
.leader { fill: #fbbf24; } .candidate { fill: #93c5fd; }
.erase { stroke: #fff; stroke-width: 3; } .down { stroke: #dc2626; stroke-width: 1.5; stroke-dasharray: 2 5; }
.paused { stroke: #f59e0b; stroke-width: 5; stroke-dasharray: 3 3; }
.arrow line { stroke-width: 1.6; } .arrow.idle { opacity: .28; } .arrow.client line { stroke-dasharray: 5 3; }
.arrow .hitbox { stroke-width: 11; stroke: transparent; }
"""
_PAGE_STYLE: Final = """
body { margin: 0; font: 13px ui-sans-serif, system-ui, "Segoe UI", "DejaVu Sans", sans-serif; color: #1f2937; }
header { position: sticky; top: 0; background: #fffffff2; border-bottom: 1px solid #d1d5db; z-index: 2; }
h1 { font-size: 15px; margin: 0; padding: 10px 16px 4px; font-family: ui-monospace, "DejaVu Sans Mono", monospace; }
.legend { padding: 0 16px 6px; display: flex; flex-wrap: wrap; gap: 2px 16px; }
.legend label { cursor: pointer; white-space: nowrap; }
.legend i { display: inline-block; width: 18px; height: 3px; vertical-align: middle; margin-right: 5px; }
.legend span { white-space: nowrap; color: #4b5563; } .legend svg { vertical-align: middle; margin-right: 4px; }
.participants { position: relative; height: 22px; font-weight: 700; }
.participants span { position: absolute; transform: translateX(-50%); }
#tip { position: fixed; display: none; max-width: 460px; background: #111827; color: #f9fafb; padding: 7px 10px;
       border-radius: 6px; white-space: pre-wrap; pointer-events: none; z-index: 3;
       font-size: 12px; line-height: 1.45; }
g.arrow:hover line, g.arrow.pinned line { stroke-width: 3.2; } g.arrow .hitbox { stroke-width: 11 !important; }
g.arrow, g.mark { cursor: pointer; } .hidden { display: none; }
"""
_SCRIPT: Final = """
const tip = document.getElementById("tip");
let pinned = null;
for (const group of document.querySelectorAll("g.arrow, g.mark")) {
  const title = group.querySelector("title");
  const text = title.textContent;
  title.remove();
  const show = event => {
    tip.textContent = text;
    tip.style.display = "block";
    tip.style.left = Math.min(event.clientX + 14, innerWidth - tip.offsetWidth - 8) + "px";
    tip.style.top = Math.min(event.clientY + 14, innerHeight - tip.offsetHeight - 8) + "px";
  };
  group.addEventListener("mousemove", event => { if (!pinned) show(event); });
  group.addEventListener("mouseleave", () => { if (!pinned) tip.style.display = "none"; });
  group.addEventListener("click", event => {
    event.stopPropagation();
    if (pinned) pinned.classList.remove("pinned");
    pinned = pinned === group ? null : group;
    if (pinned) { pinned.classList.add("pinned"); show(event); }
  });
}
document.addEventListener("click", () => {
  if (pinned) pinned.classList.remove("pinned");
  pinned = null;
  tip.style.display = "none";
});
for (const box of document.querySelectorAll(".legend input")) {
  box.addEventListener("change", () => {
    for (const group of document.querySelectorAll("g.arrow." + box.value)) {
      group.classList.toggle("hidden", !box.checked);
    }
  });
}
"""


def render_svg(recorder: Recorder, title: str) -> str:
    """Return an SVG document with a title and a legend."""
    layout = Layout(recorder)
    legend, legend_px = _draw_legend(layout.width)
    top = _HEADING_PX + legend_px
    width, height = layout.width, layout.height + top
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width:.0f} {height:.0f}" '
        f'width="{width:.0f}" height="{height:.0f}">\n'
        f"<style>{_STYLE}</style>\n"
        f'<rect width="100%" height="100%" fill="#fff"/>\n'
        f'<text x="16" y="22" class="note">{escape(title)}</text>\n{legend}\n'
        f'<g transform="translate(0 {top})">\n{_draw_diagram(layout)}\n</g>\n</svg>\n'
    )


def render_html(recorder: Recorder, title: str) -> str:
    """Return an interactive HTML page that loads no external resources."""
    layout = Layout(recorder)
    used_kinds = dict.fromkeys(arrow.kind for arrow in recorder.arrows)
    kinds = "".join(
        f'<label><input type="checkbox" checked value="k-{kind.name}"><i style="background:{color}"></i>'
        f"{escape(kind.value)}</label>"
        for kind, color in _COLORS.items()
        if kind in used_kinds
    )
    symbols = "".join(
        f'<span><svg width="18" height="18">{_draw_symbol(shape, 9, 9, color)}</svg>{escape(text)}</span>'
        for text, (shape, color) in _LEGEND_SYMBOLS.items()
    )
    names = "".join(
        f'<span style="left:{layout.x(name):.0f}px">{_format_name(name)}</span>' for name in layout.participants
    )
    width, height = layout.width, layout.height - _CROP_PX
    return (
        f'<!DOCTYPE html>\n<html lang="en"><head><meta charset="utf-8"><title>{escape(title)}</title>\n'
        f"<style>{_PAGE_STYLE}{_STYLE}</style></head>\n<body>\n"
        f'<header style="min-width:{width:.0f}px"><h1>{escape(title)}</h1>\n'
        f'<div class="legend">{kinds}{symbols}</div>\n'
        f'<div class="participants">{names}</div></header>\n'
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width:.0f}" height="{height:.0f}" '
        f'viewBox="0 {_CROP_PX} {width:.0f} {height:.0f}">\n{_draw_diagram(layout)}\n</svg>\n'
        f'<div id="tip"></div>\n<script>{_SCRIPT}</script>\n</body></html>\n'
    )


def _draw_diagram(layout: Layout) -> str:
    """Return the diagram's elements. Labels come last so that lines do not cover them."""
    recorder = layout.recorder
    parts = [_define_arrowheads()]
    bottom = layout.height - 16
    for participant in layout.participants:
        x = layout.x(participant)
        parts.append(f'<text class="head" x="{x:.1f}" y="{TOP_PX - 24}">{_format_name(participant)}</text>')
        dash = "" if participant in recorder.nodes else ' stroke-dasharray="2 4"'
        parts.append(f'<line class="lifeline" x1="{x:.1f}" x2="{x:.1f}" y1="{TOP_PX - 14}" y2="{bottom:.1f}"{dash}/>')
    parts += [_draw_state_span(layout, span) for span in find_state_spans(recorder)]
    parts += [_draw_fault_bar(layout, span, index) for index, span in enumerate(recorder.faults)]
    parts += [
        f'<text class="time" x="98" y="{y + 4:.1f}">⋮ +{seconds * 1000:.0f} ms ⋮</text>' for y, seconds in layout.breaks
    ]
    parts += [_draw_idle_heartbeat(layout, arrow) for arrow in recorder.arrows if arrow.is_idle]
    arrows = [(placement, placement.item) for placement in layout.placements if isinstance(placement.item, Arrow)]
    parts += [_draw_arrow(layout, arrow, placement) for placement, arrow in arrows]
    parts += [_draw_arrow_label(layout, arrow, placement) for placement, arrow in arrows]
    parts += [_draw_annotation(layout, placement) for placement in layout.placements]
    parts += _draw_timestamps(layout)
    return "\n".join(part for part in parts if part)


def _draw_annotation(layout: Layout, placement: Placement) -> str:
    match placement.item:
        case Mark(kind=MarkKind.NOTE):
            return _draw_banner(layout, placement.y, placement.item.text, "note", "#f3f4f6")
        case Mark():
            return _draw_mark(layout, placement.item, placement.y)
        case FaultSpan() as fault:
            text = f"{fault.kind} ends" if placement.is_fault_end else f"{fault.kind}: {fault.text}"
            return _draw_banner(layout, placement.y, text, "fault", "#fef2f2")
        case _:
            return ""


def _draw_banner(layout: Layout, y: float, text: str, style: str, color: str) -> str:
    left = layout.x(layout.participants[0]) - 60
    return (
        f'<rect x="{left:.1f}" y="{y - 12:.1f}" width="{layout.width - left - 10:.1f}" height="19" rx="4" '
        f'fill="{color}" fill-opacity=".92"/>'
        f'<text class="{style}" x="{left + 8:.1f}" y="{y + 2:.1f}">{escape(text)}</text>'
    )


def _draw_arrow(layout: Layout, arrow: Arrow, placement: Placement) -> str:
    x1, x2 = layout.x(arrow.sender), layout.x(arrow.to)
    direction = 1 if x2 > x1 else -1
    color = _COLORS[arrow.kind]
    if arrow.drop_reason:
        end = x1 + direction * NODE_PX * 0.62
        tail, marker = _draw_symbol("cross", end, placement.y, color), ""
    else:
        end = x2 - 5 * direction
        tail, marker = "", f' marker-end="url(#m-{arrow.kind.name})"'
    line = f'x1="{x1:.1f}" y1="{placement.from_y:.1f}" x2="{end:.1f}" y2="{placement.y:.1f}"'
    return _wrap_arrow(arrow, f'<line class="hitbox" {line}/><line {line} stroke="{color}"{marker}/>{tail}')


def _draw_arrow_label(layout: Layout, arrow: Arrow, placement: Placement) -> str:
    """Draw the label next to the receiver, or next to the sender if the message was dropped."""
    x1, x2 = layout.x(arrow.sender), layout.x(arrow.to)
    direction = 1 if x2 > x1 else -1
    is_dropped = bool(arrow.drop_reason)
    x = x1 + 9 * direction if is_dropped else x2 - 12 * direction
    anchor = "end" if (direction > 0) != is_dropped else "start"
    text = _truncate(f"{arrow.text}, to {arrow.to}" if is_dropped else arrow.text)
    attributes = f'x="{x:.1f}" y="{placement.y - 4:.1f}" text-anchor="{anchor}" style="fill:{_COLORS[arrow.kind]}"'
    return _wrap_arrow(arrow, f'<text class="halo" {attributes}>{escape(text)}</text>')


def _wrap_arrow(arrow: Arrow, content: str) -> str:
    style = " client" if arrow.kind is MessageKind.CLIENT else " idle" if arrow.is_idle else ""
    return f'<g class="arrow k-{arrow.kind.name}{style}"><title>{escape(_format_tooltip(arrow))}</title>{content}</g>'


def _draw_idle_heartbeat(layout: Layout, arrow: Arrow) -> str:
    if arrow.ended_at is None:
        return ""
    x1, x2 = layout.x(arrow.sender), layout.x(arrow.to)
    x2 = x1 + (x2 - x1) * 0.3 if arrow.drop_reason else x2
    y1, y2 = layout.y(arrow.sent_at), layout.y(arrow.ended_at)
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


def _draw_mark(layout: Layout, mark: Mark, y: float) -> str:
    x = layout.x(mark.node)
    symbol = _SYMBOLS.get(mark.kind)
    shape = _draw_symbol(symbol[0], x, y, symbol[1]) if symbol else ""
    tip = f"{mark.at * 1000:.3f} ms: {mark.node} {mark.text}"
    label = ""
    if mark.kind not in UNLABELED:
        label = f'<text class="effect halo" x="{x + 11:.1f}" y="{y + 4:.1f}">{escape(_truncate(mark.text))}</text>'
    return f'<g class="mark"><title>{escape(tip)}</title>{shape}{label}</g>' if shape or label else ""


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
            points = ((0, -8), (2.4, -2.6), (8, -2.4), (3.6, 1.4), (5, 7), (0, 3.8), (-5, 7), (-3.6, 1.4), (-8, -2.4))
            path = " ".join(f"{x + dx:.1f},{y + dy:.1f}" for dx, dy in (*points, (-2.4, -2.6)))
            return f'<polygon points="{path}" fill="{color}" stroke="#fff"/>'
        case "triangle":
            path = f"{x - 5:.1f},{y - 5:.1f} {x + 6:.1f},{y:.1f} {x - 5:.1f},{y + 5:.1f}"
            return f'<polygon points="{path}" fill="{color}" stroke="#fff"/>'
        case _:
            path = f"M{x - 5:.1f} {y - 5:.1f}l10 10m0 -10l-10 10"
            return f'<path d="{path}" stroke="{color}" stroke-width="2.4" fill="none"/>'


def _draw_state_span(layout: Layout, span: StateSpan) -> str:
    x, y1, y2 = layout.x(span.node), layout.y(span.since), layout.y(span.until)
    tip = f"<title>{escape(f'node {span.node} {span.state} {span.ballot}'.strip())}</title>"
    if span.state in {"leader", "candidate"}:
        height = max(2.0, y2 - y1)
        attributes = f'x="{x - 6:.1f}" y="{y1:.1f}" width="12" height="{height:.1f}" rx="3"'
        return f'<rect class="{span.state}" {attributes}>{tip}</rect>'
    line = f'x1="{x:.1f}" x2="{x:.1f}" y1="{y1:.1f}" y2="{y2:.1f}"'
    eraser = f'<line class="erase" {line}/>' if span.state == "down" else ""
    return f'{eraser}<line class="{span.state}" {line}>{tip}</line>'


def _draw_fault_bar(layout: Layout, span: FaultSpan, index: int) -> str:
    x = 104 + 6 * (index % 7)
    y1 = layout.y(span.since)
    y2 = layout.y(span.until if span.until is not None else layout.recorder.now)
    return (
        f'<rect x="{x}" y="{y1:.1f}" width="4" height="{max(3.0, y2 - y1):.1f}" fill="#ef4444" fill-opacity=".7">'
        f"<title>{escape(f'{span.kind}: {span.text}')}</title></rect>"
    )


def _draw_timestamps(layout: Layout) -> list[str]:
    """Draw delivery times in the left margin, skipping those that would overlap."""
    parts: list[str] = []
    last = 0.0
    break_ys = [y for y, _ in layout.breaks]
    for placement in layout.placements:
        at = placement.item.ended_at if isinstance(placement.item, Arrow) else None
        if at is None or placement.y < last + 38 or any(abs(placement.y - y) < 14 for y in break_ys):
            continue
        last = placement.y
        parts.append(f'<text class="time" x="92" y="{placement.y + 4:.1f}">{at * 1000:.1f} ms</text>')
    return parts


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
    x, y = 16.0, 18.0
    entries: list[tuple[str, str, str]] = [(kind.value, "line", color) for kind, color in _COLORS.items()]
    entries += [(text, shape, color) for text, (shape, color) in _LEGEND_SYMBOLS.items()]
    for text, shape, color in entries:
        entry_px = 40 + 6.4 * len(text)
        if x + entry_px > width:
            x, y = 16.0, y + 20
        sample = _draw_symbol(shape, x + 11, y - 4, color)
        parts.append(f'{sample}<text x="{x + 26:.1f}" y="{y}">{escape(text)}</text>')
        x += entry_px
    height = int(y + 14)
    return f'<g transform="translate(0 {_HEADING_PX})">{"".join(parts)}</g>', height


def _truncate(text: str) -> str:
    return text if len(text) <= _LABEL_CHARS else text[: _LABEL_CHARS - 1] + "…"
