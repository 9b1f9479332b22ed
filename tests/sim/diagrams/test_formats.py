"""The text and SVG renderings of a `kv-sim` run are complete and legible.

A `Recording` holds the run as arrows (messages) and marks (state changes). An idle heartbeat is one without effect.
In `run_write_rounds`, each round is one client write.
"""

import re
from xml.etree import ElementTree as ET

import pytest
from kvsim.cli.cluster import ScriptedCluster, config_for_readable_traces
from kvsim.cli.scenarios import SCENARIOS
from kvsim.diagrams.layout import Layout, find_state_spans
from kvsim.diagrams.recording import Arrow, Mark, Recording
from kvsim.diagrams.svg import render_svg

from tests.sim.cli.helpers import record, run_write_rounds

SVG_NAMESPACE = "http://www.w3.org/2000/svg"


# Besides the tutorial's scenarios, record "all-faults", a run with random faults of every kind.
@pytest.fixture(scope="module", params=[*SCENARIOS, "all-faults"])
def recording(request: pytest.FixtureRequest) -> Recording:
    return record(request.param, seed=1)


@pytest.mark.slow
def test_svg_has_tooltip_for_every_message(recording: Recording) -> None:
    root = ET.fromstring(render_svg(recording, "<needs escaping>"))
    tooltips = [title.text or "" for title in root.iter(f"{{{SVG_NAMESPACE}}}title")]
    for arrow in recording.arrows:
        if arrow.ended_at is not None:
            assert any(arrow.detail in text and f"{arrow.sender} → {arrow.to}" in text for text in tooltips), arrow


@pytest.mark.slow
def test_labels_are_complete(recording: Recording) -> None:
    # A placement gives one point of the timeline its position and a label, which is wrapped into lines.
    for placement in Layout(recording).placements:
        if isinstance(item := placement.point.item, Arrow | Mark):
            assert item.text.replace(" ", "") in "".join(placement.label.lines).replace(" ", "")


def test_time_runs_downward(recording: Recording) -> None:
    layout = Layout(recording)
    ys = [layout.y(time) for time in sorted(mark.at for mark in recording.marks)]
    assert ys == sorted(ys)
    assert all(placement.from_y <= placement.y for placement in layout.placements), "an arrow points upward"


def test_crash_and_initial_leader_are_drawn() -> None:
    recording = record("leader-crash")
    leader, down = (span for span in find_state_spans(recording) if span.node == "1")
    assert (leader.state, down.state) == ("leader", "down")
    assert recording.started_at == leader.since < leader.until == down.since < down.until < recording.now
    assert "crashes" in render_svg(recording, "")


def test_partition_is_drawn() -> None:
    svg = render_svg(record("partition"), "")
    for text in ("partition: node 1 is isolated", "dropped: ", "partition ends"):
        assert text in svg


def test_trace_prints_or_counts_every_message() -> None:
    result, _, recording = run_write_rounds(rounds=2, seed=3)
    lines = [line for line in result.trace if re.search(r"\d → \d", line)]
    in_flight = sum(arrow.ended_at is None for arrow in recording.arrows)
    # The trace omits idle heartbeats and only counts them. `result.messages` counts all sent messages by type.
    assert len(lines) + result.hidden_heartbeats + in_flight == sum(result.messages.values())


def test_trace_attributes_effects_to_messages() -> None:
    """Two followers each promise once and accept two slots.

    The first slot sets up the deduplication of retried writes, and the second holds the write itself. The
    trace marks the acceptance that completes a quorum as "chosen".
    """
    trace = "\n".join(run_write_rounds(rounds=1, seed=1).result.trace)
    assert len(re.findall(r"Prepare (\S+) .*promises \1", trace)) == 2
    assert len(re.findall(r"Accept \S+ slot (\d).*accepts slot \1", trace)) == 4
    assert trace.count("(chosen)") == 2


@pytest.mark.slow
@pytest.mark.parametrize("crashes_while_joining", [False, True])
def test_node_that_rejoins_with_an_empty_disk_is_drawn_as_running(crashes_while_joining: bool) -> None:
    cluster = ScriptedCluster(seed=1, config=config_for_readable_traces(nodes=3))
    cluster.start_with_leader(1)
    cluster.world.join(3, replace=True)
    if crashes_while_joining:
        cluster.world.crash(3)
        cluster.world.restart(3)
    cluster.wait_until_stable("node 3 to rejoin", lambda: cluster.role(3) is not None)  # None unless it is running
    down_until = max(span.until for span in find_state_spans(cluster.recording) if span.state == "down")
    assert down_until < cluster.recording.now
