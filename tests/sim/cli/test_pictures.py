"""The pictures are whole: every message is there, lost ones break off, labels do not cover each other."""

import re
from collections.abc import Iterator
from itertools import pairwise
from xml.etree import ElementTree as ET

import pytest

from kvstore.sim import FaultKind
from kvstore.sim.cli.scenarios import SCENARIOS
from kvstore.sim.diagrams.layout import Layout, find_state_spans
from kvstore.sim.diagrams.mermaid import render_mermaid
from kvstore.sim.diagrams.recording import Arrow, FaultSpan, Mark, MarkKind, Recorder
from kvstore.sim.diagrams.svg import render_html, render_svg
from tests.sim.cli.stories import play_rounds, play_scenario

SVG = "{http://www.w3.org/2000/svg}"


def _recorders() -> Iterator[tuple[str, Recorder]]:
    for name in SCENARIOS:
        yield name, play_scenario(name, 1)[1].recorder
    yield "storm", play_rounds(7, nodes=5, rounds=4, proposers=3, kinds=tuple(FaultKind))[1].recorder


RECORDERS = dict(_recorders())


@pytest.mark.parametrize("name", RECORDERS)
def test_an_svg_is_well_formed_and_has_every_message_and_its_content(name: str) -> None:
    recorder = RECORDERS[name]
    root = ET.fromstring(render_svg(recorder, f"kv-sim <{name}>"))
    tips = [title.text or "" for title in root.iter(f"{SVG}title")]
    for arrow in recorder.arrows:
        if arrow.ended_at is not None:
            assert any(arrow.detail in tip and f"{arrow.sender} → {arrow.to}" in tip for tip in tips), arrow


@pytest.mark.parametrize("name", RECORDERS)
def test_a_page_needs_nothing_but_itself(name: str) -> None:
    """No script, style, font or picture comes from elsewhere."""
    page = render_html(RECORDERS[name], f"kv-sim {name}")
    assert not re.search(r"""(?:src|href)=|@import|url\((?!#)""", page)
    assert re.findall(r"https?://[^\"' ]+", page) == [] or set(re.findall(r"https?://[^\"' ]+", page)) == {
        "http://www.w3.org/2000/svg"
    }
    drawing = page[page.index("<svg xmlns") : page.rindex("</svg>") + len("</svg>")]
    ET.fromstring(drawing)


@pytest.mark.parametrize("name", RECORDERS)
def test_no_two_labels_of_a_gap_share_a_line(name: str) -> None:
    layout = Layout(RECORDERS[name])
    by_gap: dict[int, list[float]] = {}
    for placed in layout.placements:
        if isinstance(placed.item, Arrow | Mark) and getattr(placed.item, "kind", None) is not MarkKind.NOTE:
            gap = layout.label_column(placed.item)
            if gap is not None:
                by_gap.setdefault(gap, []).append(placed.y)
    assert by_gap
    for ys in by_gap.values():
        assert all(later - earlier >= 12 for earlier, later in pairwise(sorted(ys)))


@pytest.mark.parametrize("name", RECORDERS)
def test_time_flows_down(name: str) -> None:
    """What happened later is not drawn above what happened before; a message never arrives above where it left."""
    recorder = RECORDERS[name]
    layout = Layout(recorder)
    ys = [layout.y(moment) for moment in sorted(mark.at for mark in recorder.marks)]
    assert ys == sorted(ys)
    assert all(placed.from_y <= placed.y for placed in layout.placements if isinstance(placed.item, Arrow))


def test_lost_messages_break_off_and_crashes_partitions_and_leaderships_are_marked() -> None:
    crash, partition = RECORDERS["leader-crash"], RECORDERS["partition"]
    lost = [arrow for arrow in crash.arrows if arrow.error and not arrow.is_idle and arrow.kind.name != "CLIENT"]
    assert lost
    picture = render_svg(crash, "")
    assert picture.count("crashes") >= 1
    whats = {(span.participant, span.state) for span in find_state_spans(crash)}
    assert ("1", "leads") in whats
    assert ("1", "down") in whats
    assert "cut: 1 | 2 3" in render_svg(partition, "")
    assert "cut is over" in render_svg(partition, "")
    assert [span.until is not None for span in partition.faults] == [True]


def test_a_leadership_that_began_before_the_story_is_drawn_from_its_beginning() -> None:
    recorder = RECORDERS["partition"]
    first = next(span for span in find_state_spans(recorder) if (span.participant, span.state) == ("1", "leads"))
    assert first.since == recorder.started_at
    assert recorder.started_at < first.until < recorder.now


@pytest.mark.parametrize("name", RECORDERS)
def test_mermaid_has_every_message_that_mattered_once(name: str) -> None:
    recorder = RECORDERS[name]
    lines = render_mermaid(recorder).splitlines()
    drawn = 0
    for line in lines:
        assert not set(line) & set(";#"), line
        if re.search(r"-x|->>", line):
            times = re.search(r"\((\d+) times\)$", line)
            drawn += int(times[1]) if times else 1
    wanted = [a for a in recorder.timeline if isinstance(a, Arrow) and not a.is_idle]
    assert drawn == len(wanted)
    assert sum("-x" in line for line in lines) > 0 or not any(a.error for a in wanted)
    assert all(f"{span.kind}: " in "\n".join(lines) for span in recorder.timeline if isinstance(span, FaultSpan))
