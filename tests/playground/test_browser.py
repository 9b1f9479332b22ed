"""The playground in Chromium. The tests share one page, because starting Python in it takes seconds."""

import pytest
from playwright.sync_api import expect

from playground.lessons import solution
from playground.rules import Rule
from tests.browser import chromium, page_failing_on_errors
from tests.playground.site import needs_pyodide, serving_playground, wait_until_started

pytestmark = [pytest.mark.needs("chromium"), needs_pyodide]


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def url():
    with serving_playground() as url:
        yield url


@pytest.fixture(scope="module")
def shared_page(browser, url):
    with page_failing_on_errors(browser, permissions=["clipboard-read", "clipboard-write"]) as page:
        page.goto(url)
        wait_until_started(page)
        page.clock.install(time=0)
        page.clock.pause_at(24 * 3600)
        yield page


@pytest.fixture
def page(shared_page):
    shared_page.set_viewport_size({"width": 1280, "height": 1000})
    shared_page.emulate_media(reduced_motion="reduce")  # a click waits for animations
    follow(shared_page, "lesson=free")
    return shared_page


def follow(page, fragment: str) -> None:
    page.evaluate("hash => new Promise(done => { onhashchange = () => done(); location.hash = hash; })", fragment)


def press(scope, name: str) -> None:
    scope.get_by_role("button", name=name).first.click()


def node(page, number: int):
    return page.get_by_role("region", name=f"Node {number}")


def exchange(page, leader: int, request: str, reply: str) -> None:
    """Deliver a request to node 3, and its reply."""
    press(node(page, 3).get_by_role("group", name=f"{request} from {leader}"), "Deliver")
    press(node(page, leader).get_by_role("group", name=f"{reply} from 3"), "Deliver")


def finish_playing(page) -> None:
    page.clock.run_for("10:00")
    expect(page.locator("#play")).to_have_text("Play")


def test_challenge_is_solved_by_clicks_which_are_harmless_with_every_rule_on(page):
    page.get_by_role("link", name="Stubborn leader").click()
    expect(page.get_by_role("switch", name="Adopt")).not_to_be_checked()
    for leader in (1, 2):
        expect(page.locator("#verdict")).to_contain_text("Agreement holds")
        press(node(page, leader), "Campaign")
        exchange(page, leader, "Prepare", "Promise")
        press(node(page, leader), "Propose")
        exchange(page, leader, "Accept", "Accepted")
    expect(page.locator("#verdict")).to_contain_text("Solved")
    expect(page.locator(".slot.decided b")).to_have_text(["red", "blue"])
    expect(page.locator("#principle")).to_contain_text("§2.2")
    press(page, "Copy link")
    expect(page.locator("#sentence")).to_contain_text("Copied")
    link = page.evaluate("navigator.clipboard.readText()")

    press(page, "every rule on")
    finish_playing(page)
    expect(page.locator("#verdict")).to_contain_text("Agreement holds")
    expect(page.locator(".slot.decided b")).to_have_text(["red", "red"])

    page.goto(link)
    expect(page.locator(".slot.decided b")).to_have_text(["red", "blue"])
    page.get_by_role("switch", name="Adopt").check()
    expect(page.locator(".slot.decided b")).to_have_text(["red", "red"])


def test_show_me_plays_the_stored_solution(page):
    follow(page, "lesson=sync&nodes=5&moves=crash.1")
    page.emulate_media(reduced_motion="no-preference")
    press(page, "Show me")
    finish_playing(page)
    expect(page.locator("#verdict")).to_contain_text("Solved")
    assert page.url.endswith(",".join(solution(Rule.SYNC)))
    press(page, "Undo")
    expect(page.locator("#verdict")).to_contain_text("Agreement holds")


def test_diagram_follows_a_long_scenario_and_leads_back(page):
    page.get_by_label("Scenario").select_option("reconfiguration")
    expect(node(page, 4)).to_contain_text("not a member")
    page.get_by_role("slider").press("End")
    expect(page.locator("[data-at]").last).to_be_in_viewport()
    page.locator("[data-at]").first.click()
    expect(node(page, 1).locator(".role")).to_have_text("candidate")


def test_keyboard_alone_gets_a_value_decided(page):
    for key in ("1", "Enter", "2", "Enter", "ArrowRight", "ArrowRight", "ArrowLeft"):
        page.keyboard.press(key)
    expect(node(page, 1).locator(".role")).to_have_text("candidate")
    for key in ("1", "Enter", "Tab", "Tab", "Enter", "p"):  # deliver a promise, move on to Propose, and play
        page.keyboard.press(key)
    finish_playing(page)
    expect(page.locator(".slot.decided b")).to_have_text(["red"] * 3)


def test_five_nodes_fit_a_narrow_screen(page):
    page.set_viewport_size({"width": 360, "height": 740})
    page.get_by_label("Cluster size").select_option("5")
    press(node(page, 5), "Campaign")
    press(node(page, 4), "Deliver")
    expect(page.locator("#sentence")).to_be_in_viewport()
    overflowing = "all => all.filter(each => each.scrollWidth > each.clientWidth).map(each => each.className)"
    assert page.locator("html, .panel, .message").evaluate_all(overflowing) == []


def test_invalid_link_is_reported_and_the_page_still_works(page):
    follow(page, "moves=explode.1")
    expect(page.get_by_role("alert")).to_contain_text("explode.1")
    press(page, "Reset")
    expect(page.get_by_role("alert")).to_be_hidden()


def test_back_button_recovers_a_run_after_reset(page):
    role = node(page, 1).locator(".role")
    press(node(page, 1), "Campaign")
    press(page, "Reset")
    expect(role).to_have_text("follower")
    page.go_back()
    expect(role).to_have_text("candidate")


def test_loading_shows_progress_and_then_a_failure(browser, url):
    with page_failing_on_errors(browser) as page:
        # A Pyodide that keeps starting until the test makes it fail.
        stub = "export const loadPyodide = () => new Promise((_, reject) => { window.fail = reject; });"
        page.route("**/pyodide.mjs", lambda route: route.fulfill(body=stub, content_type="text/javascript"))
        page.goto(url)
        page.wait_for_function("() => 'fail' in window")
        expect(page.get_by_role("progressbar", name="Starting Python")).to_be_visible()
        page.evaluate("fail(new Error('out of memory'))")
        expect(page.get_by_role("alert")).to_contain_text("out of memory")
