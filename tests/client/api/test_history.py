"""`history`, `diff` and `rollback`, against kvstore and etcd."""

import json
import random
import re
import time
from datetime import UTC, datetime, timedelta

import pytest
from kvclient import JSON, AsyncClient, Client, Compacted, Delete, PermissionDenied, Put
from kvclient._connection import calls
from kvclient.api.plan import Planner
from kvclient.errors import FutureRevision, OutOfRange, PlanConflict, WiderChange
from kvclient.model.moments import format_time, parse_moment

from tests.client.cli.runner import CliRunner
from tests.seeds import seeds
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until


def changes(events):
    return [(event.revision, event.key, event.value) for event in events]


def contents(client):
    return {kv.key: kv.value for kv in client.get("", prefix=True)}


@pytest.mark.slow
def test_history_lists_puts_and_deletes_in_pages_that_never_split_a_revision(client, monkeypatch):
    monkeypatch.setattr(calls, "PAGE_KEYS_MAX", 1)
    client.txn().then(Put("a/1", "x"), Put("a/2", b"\xff")).commit()
    client.delete("a/1")
    client.put("a/1", "")
    client.put("b", "a later change of another key")
    expected = [(2, b"a/1", b"x"), (2, b"a/2", b"\xff"), (3, b"a/1", None), (4, b"a/1", b"")]
    assert changes(client.history("a/", prefix=True)) == expected
    assert changes(client.history("a/1", since=2)) == expected[2:]
    assert changes(client.history("a/")) == []


def test_history_starts_with_what_compaction_kept_and_errors_name_the_span(client):
    for key, value in ("k1", "k2", "j3", "j4", "k5"):
        client.put(key, value)
    client.maintenance.compact(5)
    assert changes(client.history("", prefix=True)) == [(3, b"k", b"2"), (5, b"j", b"4"), (6, b"k", b"5")]
    with pytest.raises(Compacted, match="revision 4 has been compacted; revisions 5 to 6 are available"):
        client.rollback("j", 4)
    with pytest.raises(FutureRevision, match="revision 7 is in the future; revisions 5 to 6 are available"):
        client.diff("k", 7)
    with pytest.raises(ValueError, match="start at 1"):
        client.diff("k", 0)


def test_rollback_is_one_write_that_spares_leased_keys_and_can_be_undone(client):
    lease = client.grant_lease(600).lease_id
    app = client.namespace("app/", values=JSON)
    app.put("was-leased", 1, lease=lease)
    good = app.txn().then(Put("changed", 1), Put("deleted", 1), Put("same", 1)).commit().revision
    app.txn().then(Put("changed", 2), Put("created", 2), Put("same", 1), Put("leased", 2, lease=lease)).commit()
    app.delete("deleted")
    app.delete("was-leased")
    assert [
        (item.key, item.old and item.old.value, item.new and item.new.value)
        for item in app.diff("c", good, prefix=True)
    ] == [
        (b"changed", 1, 2),
        (b"created", None, 2),
    ]
    client.put("app/changed", "not JSON")
    bad, before = client.put("other", "x").revision, contents(client)

    assert app.rollback("", good, prefix=True, dry_run=True).revision is None
    result = app.rollback("", good, prefix=True)
    assert (result.revision, result.leased_keys) == (bad + 1, (b"leased", b"was-leased"))
    assert contents(app) == {b"changed": 1, b"deleted": 1, b"same": 1, b"leased": 2}
    assert app.rollback("", good, prefix=True).revision is None
    app.rollback("", result.base_revision, prefix=True)
    assert contents(client) == before


@pytest.mark.slow
def test_rollback_writes_nothing_if_the_prefix_changed_after_the_preview(client):
    def assert_conflict(method, *arguments, **options):
        client.put("a/same", "1")
        good = client.put("a/changed", "1").revision
        base = client.put("a/changed", "2").revision
        getattr(client, method)(*arguments, **options)
        before = contents(client)
        with pytest.raises(PlanConflict, match=f"changed after revision {base}"):
            client.rollback("a/", good, prefix=True, unchanged_since=base)
        assert contents(client) == before

    assert_conflict("put", "a/same", "2")
    assert_conflict("put", "a/new", "2")
    assert_conflict("delete", "a/same")
    assert_conflict("delete", "a/changed")
    assert_conflict("put", "a/changed", "3", lease=client.grant_lease(600))


def test_diff_and_rollback_take_an_exact_key_unless_told_otherwise(client):
    good = client.put("limit", "1").revision
    base = client.txn().then(Put("limit", "2"), Put("limit_burst", "2")).commit().revision
    client.put("limit_burst", "3")
    assert [item.key for item in client.diff("limit", good)] == [b"limit"]
    client.rollback("limit", good, unchanged_since=base)
    assert contents(client) == {b"limit": b"1", b"limit_burst": b"3"}


def test_leased_keys_may_change_at_any_moment_of_a_rollback(client, endpoint, monkeypatch):
    lease, commit = client.grant_lease(600), Planner._send
    for key in ("a/beats", "a/ends", "a/was-leased"):
        client.put(key, "1", lease=lease)
    good = client.put("a/k", "good").revision
    client.put("a/was-leased", "2")
    base = client.put("a/k", "bad").revision
    client.put("a/was-leased", "3")
    client.put("a/new", "1", lease=lease)
    client.delete("a/ends")

    async def beat_and_commit(*arguments):
        async with AsyncClient(endpoint, timeout=WAIT_S) as other:
            await other.put("a/beats", "2", lease=lease)
        return await commit(*arguments)

    monkeypatch.setattr(Planner, "_send", beat_and_commit)
    client.rollback("a/", good, prefix=True, unchanged_since=base)
    assert contents(client) == {b"a/beats": b"2", b"a/k": b"good", b"a/new": b"1", b"a/was-leased": b"3"}


def write_at_random(client, rng, count):
    """Put, rewrite and delete keys, among temporary and unrelated ones. Yield the permanent keys by revision."""
    lease, state = client.grant_lease(600), {}
    states = {1: {}}
    for _ in range(count):
        txn = client.txn()
        for key in rng.sample([b"a/1", b"a/2", b"a/3", b"a/4", b"a/temporary", b"b"], rng.randint(1, 2)):
            value = rng.choice([None, b"", b"x", b"y"])
            txn.then(Delete(key) if value is None else Put(key, value, lease if key == b"a/temporary" else None))
            if key[-1:].isdigit():
                state[key] = value
        states[txn.commit().revision] = {key: value for key, value in state.items() if value is not None}
        yield states


def after(plan, state):
    changed = state | {item.key: item.new and item.new.value for item in plan.differences}
    return {key: value for key, value in changed.items() if value is not None}


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds([1, 2], "parity"))
def test_rollback_without_a_moment_undoes_the_last_change(client, seed):
    for states in write_at_random(client, random.Random(seed), 25):
        now = states[max(states)]
        previous = next((state for state in reversed(states.values()) if state != now), now)
        try:
            plan = client.rollback("a/", prefix=True, dry_run=True)
        except WiderChange as error:
            assert error.other_keys == (b"b",)  # noqa: PT017
            plan = client.rollback("a/", error.revision - 1, prefix=True, dry_run=True)
        assert after(plan, now) == previous


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds([1, 2, 3], "parity"))
def test_a_value_that_compaction_kept_can_be_restored_but_a_compacted_prefix_cannot(client, seed):
    *_, states = write_at_random(client, random.Random(seed), 14)
    now = states[max(states)]
    for compacted in list(states)[1::3]:
        client.maintenance.compact(compacted)
        listed = list(client.history("a/", prefix=True))
        for change in (change for change in listed if change.key != b"a/temporary"):
            assert (
                after(client.rollback(change.key, change.revision, dry_run=True), now).get(change.key) == change.value
            )
            assert bool(client.diff(change.key, change.revision)) == (now.get(change.key) != change.value)
        for revision in range(1, compacted):
            later = [change for change in listed if change.revision > revision]
            assert list(client.history("a/", prefix=True, since=revision)) == later
            with pytest.raises(Compacted):
                client.rollback("a/", revision, prefix=True, dry_run=True)


def test_rollback_to_a_compacted_time_does_not_take_a_lost_value_for_an_absent_key(address):
    with Client(address, timeout=WAIT_S) as client:
        client.put("host", "a")
        good, bad = put_apart(client, "5432", "543two")
        client.maintenance.compact(bad.revision)
        for key, prefix in (("", True), ("k", False)):
            with pytest.raises(Compacted):
                client.rollback(key, good.time, prefix=prefix)
        assert client.get("k") == bad.kv


@pytest.mark.slow
def test_good_value_from_before_a_compaction_is_found_and_restored(address, monkeypatch):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=address)
    with Client(address, timeout=WAIT_S) as client:
        (good,) = put_apart(client, "good")
        client.maintenance.compact(client.put("other", "1").revision)
    assert cli("rollback", "k", "--yes").code == 3, "its creation is too old to be undone"
    for to in (["--to", "2"], ["--to", format_time(good.time)], []):
        cli.ok("put", "k", "bad")
        assert cli.ok("diff", "k", "--since", "2").endswith(b"-good\n+bad\n")
        cli.ok("rollback", "k", "--yes", *to)
        assert cli.ok("get", "k") == b"good\n"
    assert cli("history", "k", "--since", "1d").out == cli("history", "k").out
    assert b"2" not in [
        line.split()[0] for line in cli("history", "k", "--since", format_time(good.time)).out.splitlines()
    ]


@pytest.mark.parametrize("keys", [["k"], ["--prefix", "k*"]])
def test_diff_and_rollback_do_not_guess_the_values_of_a_compacted_time(address, monkeypatch, keys):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=address)
    for command in ("put k good", "put other 1", "compaction 3", "put k bad"):
        cli.ok(*command.split())
    diffs = ("diff --since 1d", "diff --since 1", "diff --since 2d --until 1d")
    for command in (*diffs, "rollback --to 1d --yes", "get --rev 2"):
        result = cli(*command.split(), *keys)
        assert (result.code, result.out) == (3, b"")
        assert "kv-client history" in result.err


@pytest.fixture
def address():
    with InProcessCluster(nodes=1) as cluster:
        yield cluster.endpoints[0]


@pytest.mark.slow
def test_ordinary_permissions_apply(address):
    with Client(address, timeout=WAIT_S) as root:
        root.put("secret", "x")
        root.put("a/k", "x")
        for name in ("root", "reader"):
            root.auth.add_user(name, "password")
            root.auth.add_role(name)
            root.auth.grant_role(name, name)
        root.auth.grant_permission("reader", "read", "a/", prefix=True)
        root.auth.enable()
    with Client(address, user="reader", password="password", timeout=WAIT_S) as reader:
        assert changes(reader.history("a/", prefix=True)) == [(3, b"a/k", b"x")]
        assert len(reader.diff("a/", 1, prefix=True)) == 1
        for call in (
            lambda: list(reader.history("secret")),
            lambda: list(reader.history("", prefix=True)),
            lambda: reader.diff("", 1, prefix=True),
            lambda: reader.rollback("a/", 1, prefix=True),
        ):
            with pytest.raises(PermissionDenied):
                call()


def put_apart(client, *values):
    """Write the key k once per value, in different milliseconds, and return the changes."""
    for value in values:
        client.put("k", value)
        *_, last = client.history("k")
        block_until(lambda last=last: datetime.now(UTC) > last.time + timedelta(milliseconds=2))
    return list(client.history("k"))


def test_moments_are_times_or_durations_and_errors_name_the_span(address):
    with Client(address, timeout=WAIT_S) as root:
        client, before = root.namespace("app/"), datetime.now(UTC) - timedelta(milliseconds=1)
        first, second, third = put_apart(client, "1", "2", "3")
        assert before < first.time < second.time < third.time < datetime.now(UTC)
        naive = second.time.astimezone().replace(tzinfo=None)
        moments = (second.time - timedelta(microseconds=1), naive, format_time(second.time), "1d", timedelta(0), "3")
        assert [client.revision_at(moment) for moment in moments] == [2, 3, 3, 1, 4, 3]
        assert list(client.history("k", since=second.time)) == [third]
        assert [(item.old.value, item.new.value) for item in client.diff("", first.time, second.time, prefix=True)] == [
            (b"1", b"2")
        ]
        assert client.rollback("", first.time, prefix=True).to == 2
        client.maintenance.compact(3)
        span = f"; revisions 3 to 5 are available, from {format_time(second.time)} until 2"
        for moment in (first.time, "1d", 2, timedelta.max):
            with pytest.raises(Compacted, match=f"has been compacted{span}"):
                client.rollback("", moment, prefix=True)
        for moment in ("2999-01-01", timedelta(days=-1), 6):
            with pytest.raises(FutureRevision, match=f"is in the future{span}"):
                client.diff("", moment, prefix=True)
        assert next(client.history("k")) == second


@pytest.mark.slow
@pytest.mark.usefixtures("patient_short_waits")
def test_a_time_is_accepted_wherever_a_revision_is(connect, address):
    client = connect(address)
    first, second, third = put_apart(client, "1", "2", "3")
    for moment in (second.time, format_time(second.time), str(second.revision)):
        for read in (
            [client.get("k", revision=moment)],
            client.get("k", prefix=True, revision=moment),
            client.get_many(["k"], revision=moment),
            client.range("k", None, revision=moment),
            client.scan("k", revision=moment),
        ):
            assert [kv.value for kv in read] == [b"2"]
        assert client.maintenance.hash_kv(moment)[0].revision == second.revision
    assert [client.get("k", revision=ago) for ago in ("15m", timedelta(0))] == [None, third.kv]
    with client.watch("k", start_revision=first.time) as watch, client.mirror("") as mirror:
        assert (watch.revision, next(watch).kv) == (first.revision, second.kv)
        assert mirror.wait_for("0s", timeout=0)
    assert next(client.watch("k", start_revision=str(second.revision))).kv == second.kv
    client.maintenance.compact(second.time)
    with pytest.raises(Compacted):
        next(client.watch("k", start_revision=first.time))


def test_rollback_to_a_time_before_the_first_write_is_refused(address):
    with Client(address, timeout=WAIT_S) as client:
        client.put("k", "1")
        for moment, name in (("36h90s", "the time 1d12h1m30s ago"), ("2001-02-03T00:00Z", "2001-02-03T00:00:00.000Z")):
            with pytest.raises(OutOfRange, match=f"{name} is before the cluster's first write"):
                client.rollback("", moment, prefix=True)
        assert contents(client) == {b"k": b"1"}
        client.rollback("", "1", prefix=True)
        assert contents(client) == {}


def test_errors_name_the_moment_as_a_user_would_write_it(address):
    with Client(address, timeout=WAIT_S) as client:
        with pytest.raises(FutureRevision, match="the time 2h500ms from now is in the future"):
            client.revision_at(-timedelta(hours=2, milliseconds=500))
        for moment in (True, False, 1.5):
            with pytest.raises(TypeError, match=f"a moment is a revision, .* not {moment}"):
                client.revision_at(moment)


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
async def test_async_client_shows_the_author_of_more_changes_than_one_request_holds(virtual_cluster):
    async with AsyncClient(virtual_cluster.endpoints, timeout=WAIT_S) as client:
        await client.auth.add_user("root", "password")
        await client.auth.grant_role("root", "root")
        await client.auth.enable()
    async with AsyncClient(virtual_cluster.endpoints, user="root", password="password", timeout=WAIT_S) as client:
        for group in range(9):
            await client.txn().then(*(Put(f"{group}/{number}", "") for number in range(128))).commit()
        await client.delete("", prefix=True)
        assert [change.author async for change in client.history("", prefix=True, since="1d")] == ["root"] * 2304
        assert await client.revision_at("0s") == 11


def test_parse_moment():
    assert [parse_moment(text) for text in ("17", "1h30m", "1.5s", "250ms", "2w", "2026-12-24T10:00+01:00")] == [
        17,
        *(timedelta(seconds=seconds) for seconds in (5400, 1.5, 0.25, 14 * 86_400)),
        datetime(2026, 12, 24, 9, tzinfo=UTC),
    ]
    for text in (
        "",
        "0",
        "-1",
        "-5m",
        "5 m",
        "5mx",
        "1y",
        "yesterday",
        str(2**63),
        "9" * 400 + "d",
        "0001-01-01T00:00+09",
    ):
        with pytest.raises(ValueError, match="is not a revision"):
            parse_moment(text)


@pytest.fixture
def _central_european_time():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("_central_european_time")
@pytest.mark.parametrize("endpoint", ["kvstore"], indirect=True)  # etcd does not record times
@pytest.mark.parametrize("day", ["2026-03-29", "2026-10-25"], ids=["skipped", "repeated"])
def test_local_time_in_the_hour_of_a_daylight_saving_change_is_refused(client, day):
    for text in (f"{day}T02:00", f"{day}T02:59:59.999"):
        with pytest.raises(ValueError, match=r"\+01:00") as raised:
            parse_moment(text)
        first, second = map(parse_moment, re.findall(rf"{day}\S+\+0[12]:00", str(raised.value)))
        assert abs(second - first) == timedelta(hours=1)
        if day == "2026-03-29":
            with pytest.raises(ValueError, match=r"\+02:00"):
                client.revision_at(datetime.fromisoformat(text))
    assert client.revision_at(datetime.fromisoformat(f"{day}T02:30").replace(fold=1))
    assert parse_moment(f"{day}T03:00") - parse_moment(f"{day}T01:59") in (timedelta(minutes=1), timedelta(minutes=121))


@pytest.mark.parametrize("endpoint", ["kvstore"], indirect=True)
@pytest.mark.parametrize("fold", [0, 1])
def test_now_is_exact_in_both_passes_through_the_repeated_hour(client, fold):
    # Make up a zone in which it is about noon, and summer time ends in half an hour or ended half an hour ago.
    utc = datetime.now(UTC)
    offset_h = 12 - utc.hour
    end = utc + timedelta(hours=offset_h, minutes=-30 if fold else 30)
    day = end.timetuple().tm_yday - 1
    revision = put_apart(client, "1")[-1].revision
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", f"STD{1 - offset_h}DST,{(day - 100) % 365},{day}/{end:%H:%M}")
            time.tzset()
            now = datetime.now()  # noqa: DTZ005
            assert now.fold == fold
            assert now.replace(fold=1).timestamp() - now.replace(fold=0).timestamp() == 3600
            assert client.revision_at(now) == revision
            if fold:  # the subtraction loses the fold, and would go back an hour too far
                with pytest.raises(ValueError, match="add the offset"):
                    client.revision_at(now - timedelta(minutes=1))
    finally:
        time.tzset()


@pytest.mark.slow
def test_command_line_takes_moments(address, monkeypatch):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=address, KV_TIMEOUT=str(WAIT_S))
    with Client(address, timeout=WAIT_S) as client:
        put_apart(client, "good", "bad")
    time = json.loads(cli.ok("-o", "json", "history", "k").splitlines()[0])["time"]
    assert cli.ok("get", "k", "--rev", time) == b"good\n"
    assert json.loads(cli.ok("export", "--rev", time))["value"] == "good"
    assert cli.ok("hashkv", "--rev", time) == cli.ok("hashkv", "--rev", "2") != cli.ok("hashkv", "--rev", "0")
    assert cli.run_process("watch", "k", "--rev", time, "--", "sh", "-c", "cat; kill $PPID").out == b"bad"
    assert "revisions 1 to 3 are available" in cli("get", "k", "--rev", "2999-01-01").err
    assert cli.ok("diff", "k", "--since", "1d").endswith(b"+bad\n")
    assert f"to revision 2 at {address}?" in cli("rollback", "k", "--to", time, stdin=b"y\n").err
    assert cli.ok("get", "k") == b"good\n"
    cli.ok("compaction", "0s")
    assert "compacted" in cli("get", "k", "--rev", "3").err


@pytest.mark.slow
def test_commands_take_an_exact_key_unless_told_otherwise(address, monkeypatch):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=address)
    for key in ("limit", "limit_burst"):
        cli.ok("put", key, "1")
    for command in (("diff", "--since", "1"), ("rollback", "--to", "1", "--dry-run")):
        assert b"limit_burst" not in cli.ok(*command, "limit")
        assert b"limit_burst" in cli.ok(*command, "limit*", "--prefix")
        assert cli(*command, "").code == 2
    cli.ok("rollback", "limit", "--to", "1", "--yes")
    assert cli.ok("get", "--prefix", "", "--keys-only") == b"limit_burst\n"


@pytest.mark.slow
def test_command_line_escapes_values_and_asks_before_a_rollback(address, monkeypatch):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=address, KV_TIMEOUT=str(WAIT_S))
    cli.ok("put", "k", "-", stdin=b"a\nb")
    cli.ok("put", "k", "-", stdin=b"a\n\x1b\xff")
    lines = re.sub(rb"\t\d{4}-\S+Z\t", b"\tTIME\t", cli.ok("history", "k"))
    assert lines == b"2\tTIME\t-\tPUT\tk\ta\\nb\n3\tTIME\t-\tPUT\tk\ta\\n\\x1b\\xff\n"
    assert cli("history", "missing").code == 1
    assert "is not a revision" in cli("rollback", "k", "--to", "0").err
    assert cli.ok("diff", "k", "--since", "2").endswith(b"@@ -1,2 +1,2 @@\n a\n-b\n+\\x1b\\xff\n")
    assert json.loads(cli.ok("-o", "json", "diff", "k", "--since", "1"))["differences"][0]["old"] is None
    assert json.loads(cli.ok("-o", "json", "rollback", "k", "--to", "2", "--dry-run"))["revision"] is None
    for answer in (b"", b"n\n"):
        assert cli("rollback", "k", "--to", "2", stdin=answer).code == 1
    assert b"rolled back in revision 4" in cli("rollback", "k", "--to", "2", stdin=b"y\n").out
    assert cli.ok("get", "k") == b"a\nb\n"
