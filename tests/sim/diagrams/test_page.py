"""The diagrams of `kv-sim` in Chromium: labels are legible, and stepping shows the acceptors' state."""

import re

import pytest
from playwright.sync_api import expect

from kvstore.sim.cli.scenarios import SCENARIOS
from kvstore.sim.diagrams.svg import render_html, render_svg
from tests.browser import chromium, page_failing_on_errors
from tests.sim.cli.helpers import record, run_scenario

pytestmark = pytest.mark.needs("chromium")

FIND_ILLEGIBLE = """texts => {
    const frame = texts[0].ownerSVGElement.getBoundingClientRect();
    const boxes = texts.map(text => ({...text.getBoundingClientRect().toJSON(), text: text.textContent}));
    const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    const isClipped = a => a.left < frame.left || a.right > frame.right || a.top < frame.top || a.bottom > frame.bottom;
    return boxes.filter(a => isClipped(a) || boxes.some(b => a !== b && overlap(a, b))).map(a => a.text);
}"""


@pytest.fixture(scope="module")
def page():
    with chromium() as browser, page_failing_on_errors(browser) as page:
        yield page


def load(page, document: str) -> None:
    page.goto("about:blank")
    page.set_content(document)


@pytest.mark.parametrize("name", [*SCENARIOS, "all-faults"])
def test_no_label_overlaps_or_is_clipped(page, name):
    recording = record(name)  # the events of a simulated run; "all-faults" has random faults of every kind
    # The HTML page crops the participants' names from the drawing and shows them in a fixed header.
    for render, texts in ((render_svg, "text"), (render_html, "text:not(.participant)")):
        load(page, render(recording, name))
        assert page.locator(texts).evaluate_all(FIND_ILLEGIBLE) == []


def test_stepping_shows_promises_and_logs(page):
    """Nodes 1 and 2 accept different values for one slot, all nodes crash, and a third election picks one value."""
    result, _, recording = run_scenario("adoption")
    recording.add_note("</script> is only text")
    load(page, render_html(recording, "adoption"))
    first_ballot, second_ballot, third_ballot = result.leader_ballots
    promises, logs = page.locator("section b"), page.locator(".log")
    expect(promises).to_have_text([first_ballot] * 3)

    page.locator("text", has_text="Nodes 1 and 2 restart").click()
    expect(page.locator("section.down")).to_have_count(3)
    expect(promises).to_have_text([first_ballot, second_ballot, second_ballot])
    expect(logs).to_contain_text([f"{first_ballot}put x=alice", f"{second_ballot}put x=bob"])
    expect(logs.last).not_to_contain_text("put")

    page.locator("text", has_text=f"promises {third_ballot}").first.click()
    expect(page.locator(".changed")).to_have_text(f"Promised {third_ballot}")
    page.keyboard.press("ArrowLeft")
    # Node 1 first campaigned in ballot 2.1 (round 2 of node 1), which was too low.
    expect(promises).to_have_text(["2.1", second_ballot, second_ballot])
    page.get_by_role("button", name="Next").click()
    expect(page.locator("#event")).to_contain_text(f"promises {third_ballot}")

    page.keyboard.press("End")
    expect(page.locator(".current")).to_be_in_viewport()
    decided = re.compile(".*".join(f"{row.slot} ✓.*{re.escape(row.value)}" for row in result.log))
    expect(logs).to_have_text([decided] * 3)
