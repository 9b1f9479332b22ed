"""The web console's pages of keys and locks, with awkward keys, many keys and a small screen."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import Client
from playwright.sync_api import expect

from tests.browser import REMOTE_HOST
from tests.e2e.console.helpers import (
    TIMING,
    browse,
    click,
    copy_command,
    nginx,
    nginx_settings_of_guide,
    put_keys,
    run_command,
    visit,
)
from tests.virtual.threaded import InProcessCluster

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def client(browser):
    """One store for all tests in a browser, each of which uses a prefix of its own."""
    with (
        InProcessCluster(nodes=1, host_whitelist=REMOTE_HOST, insecure=True, **TIMING) as cluster,
        Client(cluster.endpoints, timeout=60) as client,
    ):
        yield client


@pytest.fixture
def phone(page):
    size = page.viewport_size
    page.set_viewport_size({"width": 390, "height": 700})
    yield page
    page.set_viewport_size(size)


def test_copied_command_restores_the_key_with_a_no_break_space(page, client):
    client.put("copy/a\xa0b", "good")
    client.put("copy/a\xa0b", "bad")
    client.put("copy/a b", "other")
    visit(page, client, "keys?prefix=copy/")
    page.locator("#keys td a").last.click()
    run_command(copy_command(page))
    assert {kv.key: kv.value for kv in client.range("copy/", "copy0")} == {
        b"copy/a b": b"other",
        "copy/a\xa0b".encode(): b"good",
    }


def test_no_character_is_hidden_on_the_page_or_can_change_in_a_command(page, client):
    # Spaces of other widths, fillers, a blank Braille pattern, and joiners and selectors that have nothing to act on.
    hidden = [f"a{each}b" for each in "\xa0\u2007\u202f\u3000\u3164\u115f\u2800\u034f\ufe0f\u200b\u200c\u200d\xad"]
    hidden += ["a ", " a", "\U0001f3f4\U000e0061"]
    # A family, a rainbow flag, a skin tone, a keycap, the flag of Wales, Persian and Hindi.
    visible = ["👨\u200d👩\u200d👧", "🏳\ufe0f\u200d🌈", "👩🏽\u200d💻", "1\ufe0f\u20e3", "می\u200cخواهم", "क्\u200dष"]
    visible += ["\U0001f3f4\U000e0067\U000e0062\U000e0077\U000e006c\U000e0073\U000e007f", "e\u0301"]
    visit(page, client)
    script = """async texts => {
        const view = await import("./view.js");
        return texts.map(view.unescapeBytes).map(key => [view.escapeBytes(key), view.clientCommand("get", key)]);
    }"""
    results = dict(zip(hidden + visible, page.evaluate(script, hidden + visible), strict=True))
    assert [key for key in visible if results[key][0] != key] == []
    assert [key for key in hidden if "\\x" not in results[key][0]] == []
    assert [key for key, (_, command) in results.items() if not command.isascii()] == []


@pytest.mark.needs("nginx")
def test_command_that_is_copied_behind_nginx_reaches_the_node(page, client, tmp_path):
    client.put("proxied", "good")
    client.put("proxied", "bad")
    with nginx(tmp_path, nginx_settings_of_guide().replace("10.0.0.1:2379", client.endpoints[0])) as port:
        page.goto(f"http://{REMOTE_HOST}:{port}/kv/ui#keys?key=proxied")
        command = copy_command(page)
    assert f"--endpoints http://{client.endpoints[0]} " in command
    run_command(command)
    assert client.get("proxied").value == b"good"


@pytest.mark.parametrize(
    ("key", "leased", "reason"),
    [("why/now", "new", "has a lease"), ("why/then", "old", "had a lease"), (r"why/\x00", None, "zero byte")],
)
def test_missing_rollback_command_is_explained(page, client, key, leased, reason):
    for value in ("old", "new"):
        client.put(key.replace(r"\x00", "\0"), value, lease=client.grant_lease(900).lease_id if value == leased else 0)
    visit(page, client, "keys")
    browse(page, key)
    page.locator("#keys").get_by_role("link", name=key.removeprefix("why/"), exact=True).click()
    expect(page.locator(".version").last).to_contain_text(reason)
    expect(page.get_by_role("button", name="Copy")).to_have_count(0)


def test_undone_deletions_cost_no_requests(page, client):
    put_keys(client, 10_000, "undone/")
    client.delete("undone/0000007")
    client.delete("undone/", prefix=True)
    client.rollback("undone/", prefix=True)
    visit(page, client, "keys?prefix=undone/&deleted=yes")
    expect(page.locator("#keys td a")).to_have_text(["undone/0000007"])
    requests = page.evaluate("performance.getEntriesByType('resource').map(entry => entry.name)")
    assert sum("kv/range" in url for url in requests) < 10


def test_deleted_keys_come_latest_first_in_pages_and_leave_when_restored(page, client):
    put_keys(client, 20_000, "gone/bulk/")
    client.put("gone/flag", "on")
    client.delete("gone/bulk/", prefix=True)
    client.delete("gone/flag")
    visit(page, client, "keys?prefix=gone/&deleted=yes")
    keys = page.locator("#keys td a")
    many = [f"gone/bulk/{number:07}" for number in range(50)]
    expect(keys).to_have_text(["gone/flag", *many[:24]])
    click(page, "Next page")
    expect(keys).to_have_text(many[24:49])
    click(page, "First page")
    expect(keys.first).to_have_text("gone/flag")
    client.rollback("gone/flag")
    expect(keys).to_have_text(many[:25])


FIELDS = json.dumps({f"field{number}": number for number in range(2200)})
LINES = "".join(f"line {number}\n" for number in range(5000))


@pytest.mark.parametrize(
    "template",
    [FIELDS[:-1] + ', "last": "@"}', f"@, {FIELDS}, @", "é" * 20_000 + "@" + "é" * 20_000, f"@\n{LINES}@"],
    ids=["last field", "both ends of a line", "no separators", "both ends of many lines"],
)
def test_comparison_shows_each_change_of_a_long_value(page, client, template):
    client.delete("long")
    for word in ("before", "after"):
        client.put("long", template.replace("@", word))
    visit(page, client, "keys?key=long")
    page.get_by_text("Compare with version 1").click()
    expect(page.locator("del", has_text="before")).to_have_count(template.count("@"))
    expect(page.locator("ins", has_text="after")).to_have_count(template.count("@"))
    shown = page.locator(".diff").inner_text()
    assert "\\x" not in shown
    assert shown.index("after") < 1000


def test_lock_is_on_the_first_page_with_its_queue(page, client):
    put_keys(client, 3000, "before-the-lock/")

    def open_session(lease: int) -> None:
        client.grant_lease(900, lease_id=lease)
        client.put(f"sessions/user{lease}", "", lease=lease)

    with ThreadPoolExecutor(32) as pool:
        list(pool.map(open_session, range(1, 301)))
    for lease, name in ((0xC000, "first"), (0xB000, "second"), (0xD000, "third"), (0xA000, "fourth")):
        client.grant_lease(700, lease_id=lease)
        client.put(f"nightly/{lease:x}", name, lease=lease)
    visit(page, client, "leases")
    places = ("holder.*first", "waiter 1.*second", "waiter 2.*third", "waiter 3.*fourth")
    expect(page.locator("#locks tbody tr")).to_have_text([re.compile(rf"{each}.*\d of 700 s") for each in places])


def test_long_queue_beside_other_locks_links_to_its_own_page(page, client):
    for lease in range(0xE001, 0xE00B):
        client.grant_lease(900, lease_id=lease)
        client.put(f"queues/busy/{lease:x}", "", lease=lease)
        client.put(f"queues/idle-{lease:x}/{lease:x}", "", lease=lease)
    client.grant_lease(900, lease_id=0xE000)
    client.put("queues/busy/e000", "latest", lease=0xE000)
    visit(page, client, "leases?prefix=queues/")
    click(page, "11 contenders in all")
    expect(page.locator("#locks tbody tr").last).to_contain_text(re.compile("waiter 10.*latest"))
    for lease in range(0xE000, 0xE00B):
        client.revoke_lease(lease)


def test_many_locks_have_pages(page, client):
    lease = client.grant_lease(900).lease_id
    names = [f"jobs/{number:02}" for number in range(30)]
    for name in names:
        client.put(f"{name}/{lease:x}", "", lease=lease)
    visit(page, client, "leases?prefix=jobs/")
    expect(page.locator("#locks td a")).to_have_text(names[:25])
    click(page, "More locks")
    expect(page.locator("#locks td a")).to_have_text(names[25:])
    client.revoke_lease(lease)


def test_tapped_key_comes_into_view_on_a_phone(phone, client):
    client.put_many({f"full/setting-{number:02}": f"value {number}" for number in range(30)})
    visit(phone, client, "keys?prefix=full/")
    for number in (0, 24, 24):
        click(phone, f"setting-{number:02}")
        expect(phone.locator("pre", has_text=f"value {number}")).to_be_in_viewport(ratio=1)


def test_columns_are_not_squeezed_on_a_phone(phone, client):
    lease = client.grant_lease(900).lease_id
    # The narrowest cell whose text wraps, in pixels, and how far the page or a part of it scrolls sideways.
    script = """() => [
        Math.min(390, ...[...document.querySelectorAll("td code")].filter(code => code.getClientRects().length > 1)
            .map(code => code.closest("td").getBoundingClientRect().width)),
        Math.max(...[...document.querySelectorAll("html, .scroll")].map(box => box.scrollWidth - box.clientWidth)),
    ]"""
    visit(phone, client, "keys?prefix=narrow/")
    expect(phone.locator("#watch-state")).to_contain_text("Watching")
    client.put("narrow/database-connection-timeout", "postgres://db.example.org:5432/orders")
    client.put(f"narrow/nightly-report/{lease:x}", "worker-7.example.org pid 4711", lease=lease)
    for fragment, view in (("keys", "#changes"), ("leases", "#locks"), ("cluster", "#members")):
        visit(phone, client, f"{fragment}?prefix=narrow/")
        expect(phone.locator(f"{view} code").first).to_be_visible()
        narrowest, overflow = phone.evaluate(script)
        assert narrowest > 200
        assert overflow == 0
    client.revoke_lease(lease)


@pytest.mark.parametrize("prefix", ["日本語/", "café/", "why?/"])
def test_typed_link_opens_its_prefix(page, client, prefix):
    client.put(f"{prefix}key", "typed")
    visit(page, client, f"keys?prefix={prefix}&key={prefix}key")
    expect(page.locator("#keys td a")).to_have_text(["key"])
    expect(page.locator("pre")).to_have_text("typed")


def test_focus_stays_in_the_list_when_a_folder_opens(page, client):
    client.put("focus/folder/key", "")
    visit(page, client, "keys?prefix=focus/")
    page.get_by_role("link", name="folder/").press("Enter")
    expect(page.locator("#keys td a")).to_have_text(["key"])
    expect(page.locator("#keys td a")).to_be_focused()
    page.get_by_role("link", name="Deleted keys").press("Enter")
    expect(page.get_by_role("link", name="Current keys")).to_be_focused()


def test_list_stays_with_deleted_keys_when_the_prefix_changes(page, client):
    client.put_many({"stay/a/old": "", "stay/b/old": ""})
    client.delete("stay/", prefix=True)
    visit(page, client, "keys?prefix=stay/b/&deleted=yes")
    keys = page.locator("#keys td a")
    expect(keys).to_have_text(["stay/b/old"])
    browse(page, "stay/a/")
    assert "deleted=yes" in page.url
    expect(keys).to_have_text(["stay/a/old"])
    click(page, "stay/")
    expect(keys).to_have_text(["stay/a/old", "stay/b/old"])
