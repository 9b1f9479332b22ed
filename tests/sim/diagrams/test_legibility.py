"""The diagrams of `kv-sim` in Chromium: labels are legible."""

import pytest
from kvsim.cli.scenarios import SCENARIOS
from kvsim.diagrams.svg import render_svg

from tests.browser import chromium, page_failing_on_errors
from tests.sim.cli.helpers import record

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


@pytest.mark.parametrize("name", [*SCENARIOS, "all-faults"])
def test_no_label_overlaps_or_is_clipped(page, name):
    recording = record(name)  # the events of a simulated run; "all-faults" has random faults of every kind
    page.set_content(render_svg(recording, name))
    assert page.locator("text").evaluate_all(FIND_ILLEGIBLE) == []
