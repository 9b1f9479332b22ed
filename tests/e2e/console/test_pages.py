"""The web console in a browser, against real nodes."""

import os
import random
import re
import socket
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import Client, __version__
from kvclient.model.moments import format_time
from playwright.sync_api import Error, expect

from kvstore.acceptor_log.space import DirectoryVolume, Usage
from kvstore.acceptor_log.types import ClusterInfo
from kvstore.server.startup import founding
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.browser import BROWSERS, REMOTE_HOST, page_failing_on_errors
from tests.e2e.console.helpers import (
    TIMING,
    browse,
    click,
    copy_command,
    nginx,
    nginx_settings_of_guide,
    post,
    put_keys,
    run_command,
    sign_in,
    visit,
)
from tests.http_client import fetch_status_and_body
from tests.virtual.threaded import InProcessCluster
from tests.waiting import block_until

pytestmark = pytest.mark.e2e

MARKUP = "<img src=x onerror=alert(1)><script>alert(2)</script>"
LARGEST_ID = 2**63 - 1  # a JavaScript number would round it


@pytest.fixture
def client():
    with InProcessCluster(nodes=1, **TIMING) as cluster, Client(cluster.endpoints, timeout=60) as client:
        yield client


def test_failure_tolerance_on_a_follower(page):
    with InProcessCluster(**TIMING) as cluster, Client(cluster.endpoints, timeout=60) as client:
        client.put("survivor", "1")
        cluster.add(learner=True)
        client.cluster.add_member("127.0.0.1:1")  # a future voter that never starts
        leader = cluster.leader()
        follower, other = {1, 2, 3} - {leader}
        page.goto(f"http://{cluster.endpoint(follower)}/ui")
        health, rows = page.locator("#health"), page.locator("#members tbody tr")
        expect(health).to_contain_text(re.compile(r"can tolerate 1 more failure.*3 of 3 voters"))
        expect(rows.nth(follower - 1)).to_contain_text("this node")
        expect(rows.nth(3)).to_contain_text(re.compile(r"learner, no vote\s*responding"))
        expect(rows.nth(4)).to_contain_text(re.compile(r"joining, no vote.*not started"))

        cluster.partition(other, {leader, follower})  # silently drops the node's peer messages
        expect(health).to_contain_text(re.compile(f"cannot tolerate another failure.*Missing: node{other}"))
        cluster.kill(other)
        client.put("survivor", "2")
        expect(rows.nth(other - 1)).to_contain_text(re.compile(r"not responding[1-9]\d* entr"))  # lag in entries
        expect(rows.nth(other - 1)).not_to_contain_text(__version__)
        expect(rows.filter(has_text=__version__)).to_have_count(3)

        cluster.kill(leader)
        page.reload()
        expect(health).to_contain_text(re.compile(r"No quorum.*1 of 3 voters.*reconnect 1 voter"))
        click(page, "Keys")
        expect(page.locator("#keys")).to_contain_text("survivor")
        click(page, "Leases and locks")
        expect(page.locator("#leases")).to_contain_text("no leader")

        cluster.restart(leader)
        expect(health).to_contain_text("cannot tolerate another failure")
        cluster.kill(follower)
        expect(health).to_contain_text("This node is not serving")


def test_charts_and_alarms(page, client):
    visit(page, client)
    expect(page.locator("#latest-requests")).to_have_text("0")  # the console's own polling does not count

    def shows_traffic() -> bool:
        client.put("key", "value")
        return all(re.search(r"[1-9]", text) for text in page.locator(".chart b").all_inner_texts())

    block_until(shows_traffic)
    # The pairs are histogram buckets: [upper bound, cumulative count].
    median = "import('./charts.js').then(charts => charts.quantile(0.5, [[1, 2], [3, 6], [Infinity, 10]]))"
    assert page.evaluate(median) == 2.5
    post(page, client, "maintenance/alarm", action="ACTIVATE", alarm="NOSPACE")
    expect(page.locator("#alarms")).to_contain_text("NOSPACE alarm")


def test_node_that_has_stepped_aside_gives_the_reason(page, monkeypatch):
    volumes = []

    def usage(volume):
        volumes.append(volume)
        return Usage(free_bytes=(20 << 20) if volume is volumes[0] else 1 << 40, free_inodes=1000, reserve_bytes=1)

    monkeypatch.setattr(DirectoryVolume, "usage", usage)
    with InProcessCluster(nodes=3) as cluster:
        (endpoint,) = block_until(
            lambda: [
                each for each in cluster.endpoints if "stepped aside" in fetch_status_and_body(f"http://{each}/readyz")
            ]
        )
        page.goto(f"http://{endpoint}/ui/")
        expect(page.locator("#alarms")).to_contain_text("Reason: low disk space: 20.0 MiB free")
        expect(page.locator("#members")).to_contain_text("low disk space")


def test_binary_keys_markup_and_huge_values(page, client):
    huge = bytes(range(256)) * 5000
    for key, value in {b"\0": "", "<b>": MARKUP, "a\\x41?&#": "", "é\u202e": "", b"\xff\xff": huge}.items():
        client.put(key, value)
    visit(page, client, "keys")
    keys = page.locator("#keys td a")
    expect(keys).to_have_text([r"\x00", "<b>", r"a\\x41?&#", r"é\xe2\x80\xae", r"\xff\xff"])
    click(page, "<b>")
    expect(page.locator("pre")).to_have_text(MARKUP)
    expect(page.locator("#keys [aria-current]")).to_be_focused()
    for name in keys.all_inner_texts():
        browse(page, name)
        expect(keys).to_have_text([name])
    keys.click()
    expect(page.locator("#history")).to_contain_text("Only the first 16 KiB")


@pytest.mark.parametrize("browser", BROWSERS[:1], indirect=True)  # Firefox saves the file, but does not tell Playwright
def test_download_has_the_whole_value(browser, client):
    huge = bytes(range(256)) * 5000
    client.put("key", huge)
    with page_failing_on_errors(browser) as page:
        visit(page, client, "keys?key=key")
        with page.expect_download() as download:
            page.get_by_role("button", name="Download").click()
        assert download.value.path().read_bytes() == huge


def test_even_a_bug_could_not_turn_a_value_into_markup(browser, client):
    with browser.new_page() as page:  # Firefox logs the violation, which would fail the shared page
        visit(page, client)
        with pytest.raises(Error, match=r"TrustedHTML|Sink type mismatch"):
            page.evaluate("markup => document.body.innerHTML = markup", MARKUP)


def test_history_and_live_changes(page, client):
    revisions = [client.put("key", str(version)).revision for version in range(1, 8)]
    client.maintenance.compact(revisions[1])
    visit(page, client, "keys?key=key")
    expect(page.locator("#watch-state")).to_contain_text("Watching")
    client.put("key", "8")
    expect(page.locator("pre")).to_have_text(list("87654"))
    *_, latest = client.history("key")
    expect(page.locator(".version").first).to_contain_text(format_time(latest.time))
    client.delete("key")
    expect(page.locator("#changes .badge")).to_have_text(["delete", "put"])
    expect(page.locator(".version").first).to_contain_text("Deleted")
    click(page, "Older versions")
    expect(page.locator("pre")).to_have_text(list("432"))
    expect(page.locator("#history")).to_contain_text("compacted")


def test_list_shows_the_beginning_of_each_value(page, client):
    client.put_many({"a": "1", "b": "x" * 1_000_000, "c": "one:\n  two", "d": MARKUP})
    visit(page, client, "keys")
    values = page.locator("#keys td:nth-child(2)")
    expect(values).to_have_text(["1", re.compile(r"^x{10,99}…$"), "one: two", re.compile(r"^<img")])
    client.put("a", "2")
    expect(values.first).to_have_text("2")


def test_long_value_does_not_squeeze_the_names(page, client):
    client.put("timeout", bytes(100))
    visit(page, client, "keys")
    expect(page.locator("#keys")).to_contain_text("x00")
    assert page.locator("#keys td code").first.evaluate("name => name.getClientRects().length") == 1


def test_restored_keys_are_not_listed_as_deleted(page, client):
    client.put_many({f"app/{number}": "" for number in range(30)})
    client.delete("app/7")
    client.delete("app/", prefix=True)
    visit(page, client, "keys?deleted=yes")
    expect(page.locator("#keys")).to_contain_text("Next page")
    client.rollback("app/", prefix=True)
    page.reload()
    expect(page.locator("#keys td a")).to_have_text(["app/7"])
    expect(page.locator("#keys")).not_to_contain_text("Next page")


def test_version_is_compared_with_the_one_before(page, client):
    before = "".join(f"setting{number}: on\n" for number in range(5000))  # longer than what is shown of a value
    client.put("key", before)
    client.put("key", before.replace("4000: on", "4000: off").replace("setting4500: on\n", ""))
    visit(page, client, "keys?key=key")
    page.get_by_text("Compare with version 1").click()
    expect(page.locator("del")).to_have_text(["-setting4000: on", "-setting4500: on"])
    expect(page.locator("ins")).to_have_text(["+setting4000: off"])
    assert page.locator(".diff > *").count() < 20

    rng = random.Random(1)
    pairs = [["\n".join(rng.choices(["a", "b", ""], k=rng.randint(1, 6))) for _ in range(2)] for _ in range(300)]
    diffs = page.evaluate("pairs => import('./diff.js').then(diff => pairs.map(p => diff.diffLines(...p)))", pairs)
    whole = [(pair, lines) for pair, lines in zip(pairs, diffs, strict=True) if None not in lines]
    assert len(whole) > 200
    for pair, lines in whole:
        assert ["\n".join(line[1:] for line in lines if line[0] != other) for other in "+-"] == pair


@pytest.mark.parametrize(
    ("shell", "key"),
    [
        ("sh", b"app/limit"),
        ("sh", "Zoé's $HOME `false`"),
        ("bash", "-é'; $(false) `false` !! \\x41\n\"".encode() + b"\xffa"),
    ],
)
def test_deleted_key_is_found_and_restored_by_the_copied_command(page, client, shell, key):
    client.put(key, "good")
    client.maintenance.compact(client.put("other", "").revision)
    client.delete(key)
    client.put(key, "bad")
    client.delete(key)
    visit(page, client, "keys?key=never")
    expect(page.locator("#history")).to_contain_text("does not exist")
    click(page, "Deleted keys")
    expect(page.locator("#keys")).to_contain_text("Deleted in revision")
    page.locator("#keys td a").click()
    expect(page.locator(".version")).to_contain_text(["Deleted", "bad"])
    click(page, "Look further back")
    expect(page.locator(".version")).to_contain_text(["Deleted", "good"])

    run_command(copy_command(page), shell)
    assert client.get(key).value == b"good"


@pytest.mark.parametrize("browser", BROWSERS[:1], indirect=True)  # a test can belong to only one release check
@pytest.mark.parametrize("count", [5000, pytest.param(200_000, marks=pytest.mark.release("scale"))])
def test_many_keys_and_a_high_write_rate(page, client, count):
    visit(page, client, "keys")
    expect(page.locator("#watch-state")).to_contain_text("Watching")
    put_keys(client, count)
    client.put("next", "")
    expect(page.locator("#watch-state")).to_contain_text("sample")  # too many events to show them all
    expect(page.locator("#key-count")).to_contain_text(f"{count + 1:,}")
    expect(page.locator("#keys td a")).to_have_text(["many/", "next"])
    assert page.locator("*").count() < 1000  # the page's size does not grow with the number of keys
    page.evaluate("performance.clearResourceTimings()")
    click(page, "many/")
    click(page, "Next page")
    expect(page.locator("#keys td a")).to_have_text([f"{number:07}" for number in range(25, 50)])
    responses = page.evaluate("performance.getEntriesByType('resource').map(entry => entry.toJSON())")
    assert 0 < max(entry["encodedBodySize"] for entry in responses if "kv/range" in entry["name"]) < 10_000


def test_leases_and_lock_holders(page, client):
    for lease in (LARGEST_ID, 1, 2):
        post(page, client, "lease/grant", ID=str(lease), TTL=900)
    post(page, client, "lock/lock", name=b64encode(b"doors").decode(), lease=str(LARGEST_ID))
    client.put("doors/1", "", lease=1)  # a waiter: its key sorts before the holder's, but is newer
    for number in range(100):
        client.put(f"{number:03000}", "", lease=2)  # 3000-byte keys make this lease too large to list
    visit(page, client, "leases")
    # Columns: name, place, description, lease, time left, fencing token (the key's create revision).
    left = re.compile(r"\d of 900 s")
    holder, waiter = ["doors", "holder", "", f"{LARGEST_ID:x}", left, "2"], ["", "waiter 1", "", "1", left, ""]
    expect(page.locator("#locks td")).to_have_text([*holder, *waiter])
    expect(page.locator("#lease-list tbody tr")).to_contain_text(["doors/1", "too many to list", "of 900 s"])
    client.revoke_lease(LARGEST_ID)
    expect(page.locator("#locks td")).to_have_text(["doors", "holder", "", "1", left, "3"])


def test_holders_and_waiters_are_described(page, client):
    client.put("a/setting", "neither holds nor waits")
    contenders = [
        client.lock("a", 900, holder=MARKUP.encode() + b"\x1b\xff\xe2\x80\xae"),
        client.rwlock("a", 900, holder="waiter").read(),
        client.rwlock("b", 900).read(),
        client.rwlock("b", 900, holder="second reader").read(),
        client.rwlock("b", 900, holder="waiter").write(),
        client.rwlock("b", 900, holder="waiter").read(),
        *(client.semaphore("c", 2, 900, holder=name) for name in ("first permit", "second permit", "waiter")),
        *(client.semaphore("d", 2, 900, holder=None) for _ in range(2)),
    ]
    with ThreadPoolExecutor(len(contenders)) as pool, client:  # closing the client ends the waits
        for count, contender in enumerate(contenders, 1):
            pool.submit(contender.acquire)
            block_until(lambda count=count: len(client.list_leases()) == count)
        visit(page, client, "leases")
        texts = [MARKUP + r"\x1b\xff\xe2\x80\xae", "waiter"]
        texts += [f"{socket.gethostname()} pid {os.getpid()}", "second reader", "waiter", "waiter"]
        texts += ["first permit", "second permit", "waiter"]
        described = [re.compile(rf"^{re.escape(text)} requested at \S+Z$") for text in texts]
        expect(page.locator("#locks td:nth-child(3)")).to_have_text([*described, "", ""])
        places = ["holder", "waiter 1"]
        places += ["holder", "holder", "waiter 1", "waiter 2"]
        places += ["holder", "holder", "waiter 1"]
        places += ["holder", "holder or waiter"]
        expect(page.locator("#locks td:nth-child(2)")).to_have_text(places)

        client.put(contenders[0].key, "x" * 100_000)  # without its lease, which still holds the lock
        expect(page.locator("#locks td:nth-child(3)").first).to_have_text(re.compile(r"^x{1,300}…$"))


def test_user_sees_only_permitted_keys(page, client):
    post(page, client, "lease/grant", ID=7, TTL=900)
    for key in ("app/lock/7", "secret", "single", "single-secret"):
        client.put(key, "", lease=7)
    for user in ("root", "alice"):
        client.auth.add_user(user, "password")
        client.auth.add_role(user)
        client.auth.grant_role(user, user)
    client.auth.grant_permission("alice", "read", "app/", prefix=True)
    client.auth.grant_permission("alice", "read", "single")
    client.auth.grant_permission("alice", "write", "secret")
    client.auth.enable()

    visit(page, client, "keys?key=secret")
    sign_in(page, "alice", "wrong")
    expect(page.locator("#login-error")).to_contain_text("authentication failed")
    sign_in(page, "alice", "password")
    expect(page.locator("#keys td a")).to_have_text(["app/", "single"])
    expect(page.locator("#history")).to_contain_text("permission denied")
    expect(page.locator("#watch-state")).to_contain_text("Watching")
    with Client(client.endpoints, user="root", password="password", timeout=60) as root:
        root.put("secret", "new", lease=7)
        root.put("single", "new")
        expect(page.locator("#changes a")).to_have_text(["single"])
        click(page, "Leases and locks")
        expect(page.locator("#leases td a")).to_have_text(["app/lock", "app/lock/7"])
        root.auth.change_password("alice", "another")
    expect(page.locator("#login-error")).to_contain_text("session has ended")
    assert "app/" not in page.content()


@pytest.mark.parametrize("browser", BROWSERS[:1], indirect=True)  # in Firefox, the first request fails in the browser
def test_certificate_signs_in_but_other_sites_cannot_use_it(browser, client):
    with InProcessCluster(nodes=1, secure=True, **TIMING) as cluster:
        origin, files = f"https://{cluster.endpoint(1)}", cluster.certs.client("root")
        certificate = {"origin": origin, "certPath": files.cert, "keyPath": files.key}
        with page_failing_on_errors(browser, client_certificates=[certificate], ignore_https_errors=True) as page:
            put = """([origin, key]) => fetch(`${origin}/v3/kv/put`,
                {method: "POST", mode: "no-cors", credentials: "include", body: JSON.stringify({key: btoa(key)})})"""
            page.goto(f"http://{client.endpoints[0]}/livez")  # any page of another origin
            page.evaluate(put, [origin, "forged"])
            page.goto(f"{origin}/ui/#keys")
            page.evaluate(put, [origin, "own"])
            expect(page.locator("#identity")).to_contain_text("root (certificate)")
            expect(page.locator("#keys td a")).to_have_text(["own"])


@pytest.mark.needs("nginx")
@pytest.mark.parametrize("follows_guide", [False, True])
def test_live_changes_and_deleted_keys_behind_nginx(page, tmp_path, follows_guide):
    with (
        InProcessCluster(nodes=1, host_whitelist=REMOTE_HOST, insecure=follows_guide, **TIMING) as cluster,
        Client(cluster.endpoints, timeout=60) as client,
    ):
        host, location = "127.0.0.1", "location /kv/ { proxy_pass http://10.0.0.1:2379/; }"
        if follows_guide:
            host, location = REMOTE_HOST, nginx_settings_of_guide()
        with nginx(tmp_path, location.replace("10.0.0.1:2379", cluster.endpoint(1))) as port:
            page.goto(f"http://{host}:{port}/kv/ui#keys")
            expect(page.locator("#watch-state")).to_contain_text("Watching")
            client.put("key", "value")
            client.delete("key")
            expect(page.locator("#changes .badge")).to_have_text(["delete", "put"])
            click(page, "Deleted keys")
            expect(page.locator("#keys td a")).to_have_text(["key"])


@pytest.mark.needs("nginx")
def test_page_shows_the_reason_for_any_error_response(page, client, tmp_path):
    node = f"proxy_pass http://{client.endpoints[0]}"
    as_html = "default_type text/html; return"
    as_json = "default_type application/json; return"
    # What nginx does with a call of the API, and what the page must show.
    cases = {
        f"{node}/v3/": "403: .*forward the Host header",
        f"proxy_set_header Host $host; {node}/v3/": "403: .*with its port",
        f"proxy_set_header Host $http_host; {node}/v3/": "--host-whitelist",
        f"{node}/elsewhere/": "404: Not Found",
        "proxy_pass http://127.0.0.1:1": r"502: 502 Bad Gateway nginx[^<]*Retrying",
        f"return 403 '{MARKUP}'": f"403: {re.escape(MARKUP)}",
        f"{as_html} 200 '<style>p {{}}</style><p>Sign in.</p>'": r"200: Sign in\. Anything",
        f"return 500 '{'x' * 3000}'": r"500: x{100,500}…",
        "return 503 ' '": r"503\. Anything",
        f"{as_json} 500 null": "500: null",
        f"""{as_json} 429 '{{"error": "slow down"}}'""": "429: .*slow down",
    }
    locations = (f"location /{n}/ {{ {node}/; }} location /{n}/v3/ {{ {action}; }}" for n, action in enumerate(cases))
    with nginx(tmp_path, "\n".join(locations)) as port:
        for number, reason in enumerate(cases.values()):
            page.goto(f"http://{REMOTE_HOST}:{port}/{number}/ui/")
            expect(page.locator("#health")).to_contain_text(re.compile(reason))


def test_pending_upgrade_is_shown_until_it_is_finalized(page, monkeypatch):
    old = LATEST_CLUSTER_VERSION - 1
    monkeypatch.setattr(founding, "ClusterInfo", lambda **fields: ClusterInfo(**fields | {"version": old}))
    with InProcessCluster(nodes=1, **TIMING) as cluster, Client(cluster.endpoints, timeout=60) as client:
        visit(page, client)
        banner = page.get_by_text(f"from cluster version {old} to {LATEST_CLUSTER_VERSION} is pending")
        expect(banner).to_be_visible()
        client.cluster.finalize_upgrade()
        expect(banner).to_be_hidden()


def test_console_works_if_the_request_for_metrics_is_blocked(page, client):
    client.put("greeting", "hello")
    page.route("**/metrics", lambda route: route.abort())
    visit(page, client, "keys")
    expect(page.locator("#keys")).to_contain_text("hello")
    page.unroute_all()


def test_folders_with_a_quota_show_their_use(page, client):
    client.put("team/key", bytes(100 << 10))
    with page.expect_response("**/quota/list"):
        visit(page, client)
    expect(page.locator("#quotas")).to_be_empty()

    client.quotas.set("team/", bytes_max="1MiB", keys_max=5)
    client.put("team/key", bytes(200 << 10))
    use = ["team/", re.compile(r"^ ?30\d(\.\d)? KiB of 1 MiB"), re.compile(r"^10\d(\.\d)? KiB"), "1 of 5"]
    expect(page.locator("#quotas td")).to_have_text(use)

    client.quotas.set("team/", bytes_max="350KiB", keys_max=1)
    expect(page.locator("#quotas .badge")).to_have_text(["nearly full", "full"])

    page.route("**/quota/list", lambda route: route.fulfill(status=503, body="overloaded"))
    expect(page.locator("#quotas")).to_contain_text("overloaded")  # an empty place would mean that there are no quotas
    page.unroute_all()
