"""The built site in Chromium, with every host but its own unreachable."""

import inspect
import re
import subprocess
import sys
from dataclasses import is_dataclass

import pytest
from kvclient import types
from kvsim.cli.scenarios import SCENARIOS
from playwright.sync_api import expect

from tests.browser import chromium, page_failing_on_errors, serving
from tests.docs.pages import ROOT
from tests.playground.site import needs_pyodide, wait_until_started

pytestmark = [pytest.mark.slow, pytest.mark.needs("chromium"), needs_pyodide]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    pytest.importorskip("mkdocs", reason="run `make docs` first")
    directory = tmp_path_factory.mktemp("site")
    config = ROOT / "docs/config/mkdocs.yml"
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "--strict", "-f", config, "-d", directory], check=True)
    return directory


@pytest.fixture
def url(site):
    with serving(site) as url:
        yield url


def test_no_page_refers_to_a_remote_resource_or_shows_diagram_source(site):
    remote = r"""(?:\bsrc=|\burl\(|@import |<link [^>]*href=)["']?(?:https?:)?//"""
    for path in [*site.rglob("*.html"), *site.rglob("*.css"), *site.rglob("*.svg")]:
        assert not re.findall(rf'{remote}|class="mermaid"|sequenceDiagram|flowchart [A-Z]', path.read_text("utf-8")), (
            path
        )


def test_site_has_the_license_of_pyodide(site):
    assert "Mozilla Public License Version 2.0" in (site / "playground/pyodide-license.txt").read_text("utf-8")


def test_reference_shows_no_internal_constructor(site):
    html = "".join(path.read_text("utf-8") for path in site.glob("reference/python/*.html"))
    signatures = re.findall(r'<div class="[^"]*doc-signature.*?</div>', html, re.DOTALL)
    shown = {re.sub(r"<[^>]*>", "", signature).partition("(")[0] for signature in signatures}
    assert "Client" in shown
    # The signature of a result lists its fields, which a test of an application may want to fill in.
    assert not shown & {name for name, cls in inspect.getmembers(types, inspect.isclass) if not is_dataclass(cls)}


def test_playground_diagrams_and_search_work_offline(url):
    failed = []
    with chromium() as browser, page_failing_on_errors(browser) as page:
        page.route(
            lambda address: not address.startswith(url), lambda route: (failed.append(route.request.url), route.abort())
        )
        page.on("response", lambda response: response.ok or failed.append(response.url))
        page.goto(f"{url}learn-paxos.html")
        expect(page.locator(".md-tabs a", has_text="Playground")).to_have_attribute("href", "playground/index.html")
        links = page.get_by_role("link", name="Open in the playground")
        expect(links).to_have_count(len(SCENARIOS))
        links.first.click()
        wait_until_started(page)
        page.get_by_role("slider").press("End")
        expect(page.locator("#node-1 .slot.learned")).to_contain_text("blue")

        for name in ("architecture", "protocol"):
            page.goto(f"{url}internals/{name}.html")
            assert min(page.locator("article img").evaluate_all("images => images.map(i => i.naturalWidth)")) > 0
        page.get_by_role("textbox", name="Search").press_sequentially("ballot")
        expect(page.locator(".md-search-result__item").first).to_be_visible()
    assert not failed
