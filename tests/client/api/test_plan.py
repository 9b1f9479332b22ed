"""The plans of `put_many` and `rollback`, against kvstore and etcd."""

from functools import partial
from itertools import product

import pytest
from kvclient import JSON, AsyncClient, Put
from kvclient.api.plan import Planner
from kvclient.errors import KeyHasLease, PartlyApplied, PlanConflict, PlanTooLarge

from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow


def contents(client):
    return {kv.key.decode(): kv.value.decode() for kv in client.scan("")}


@pytest.fixture
def races(monkeypatch, endpoint):
    """Return a list of functions. Just before each transaction of a plan, the next one runs with another client."""
    pending, send = [], Planner._send

    async def race_and_send(*arguments, **options):
        if pending and (race := pending.pop(0)):
            async with AsyncClient(endpoint, timeout=WAIT_S) as other:
                await race(other)
        return await send(*arguments, **options)

    monkeypatch.setattr(Planner, "_send", race_and_send)
    return pending


@pytest.mark.parametrize("count", [206, 2000, pytest.param(12_000, marks=pytest.mark.release("parity"))])
def test_many_keys_are_written_and_restored_in_one_revision(client, count):
    values = {f"app/service-{number}/setting": f"value {number}" for number in range(count)}
    assert client.put_many(values, prune="app/").revision == 2
    client.delete("app/", prefix=True)
    assert client.rollback("app/", prefix=True).revision == 4
    assert contents(client) == values


def test_a_change_of_any_key_at_the_last_moment_stops_the_whole_plan(client, races):
    old = {f"a/{number:02}": "old" for number in range(70)} | {"a/pruned": "old", "a/same": "same"}
    new = {f"a/{number:02}": "new" for number in range(70)} | {"a/added": "new", "a/same": "same"}
    keys = ["a/00", "a/32", "a/69", "a/pruned", "a/same", "a/added", "a/unknown"]
    for key, deletes in product(keys, [False, True]):
        if deletes and key not in old:
            continue
        client.put_many(old, prune="a/")
        races.append(lambda other, key=key, deletes=deletes: other.delete(key) if deletes else other.put(key, "theirs"))
        with pytest.raises(PlanConflict):
            client.put_many(new, prune="a/")
        assert "new" not in contents(client).values()


def test_concurrent_calls_leave_the_pair_of_one_of_them(client, races):
    client.put_many({"host": "a", "port": "1"})
    races.append(lambda other: other.put_many({"host": "a", "port": "2"}))
    client.put_many({"host": "b", "port": "1"})
    assert contents(client) == {"host": "b", "port": "1"}


def test_a_key_with_a_ttl_does_not_hide_a_new_key_from_prune(client, races):
    client.put("a/session", "1", ttl=600)
    races.append(lambda other: other.put("a/theirs", "1"))
    with pytest.raises(PlanConflict):
        client.put_many({"a/k": "1"}, prune="a/")


def test_the_last_of_thousands_of_unchanged_keys_is_guarded_too(client, races):
    values = {f"a/{number:04}": "same" for number in range(4200)}
    client.put_many(values)
    races.append(lambda other: other.delete("a/4199"))
    with pytest.raises(PlanConflict):
        client.put_many(values | {"a/0000": "new"}, prune="a/")


def test_a_lock_that_is_taken_at_the_last_moment_stops_nothing(client, races):
    races.append(lambda other: other.put("a/lock", "held", ttl=600))
    client.put_many({"a/k": "1"}, prune="a/")
    assert contents(client) == {"a/k": "1", "a/lock": "held"}


def test_locks_that_keep_coming_and_going_stop_a_plan_at_most_once_each(client, races):
    async def swap_locks(other):
        was_held = (await other.delete("a/1/lock")).deleted
        await other.delete("a/2/lock")
        await other.put("a/2/lock" if was_held else "a/1/lock", "held", ttl=600)

    client.put_many({"a/1": "old", "a/2": "old"})
    races += [swap_locks] * 4
    assert client.put_many({"a/1": "new", "a/2": "new"}, prune="a/").revision
    assert races


@pytest.mark.parametrize("call", ["rollback", "put_many"])
def test_temporary_keys_in_ever_new_places_stop_only_an_atomic_plan(client, races, monkeypatch, call):
    good = {f"hosts/{number}/config": "good" for number in range(20)}
    client.put_many(good)
    client.put_many(dict.fromkeys(good, "bad"))
    numbers = iter(range(20))
    races += [lambda other: other.put(f"hosts/{next(numbers)}/alive", "1", ttl=600)] * 20
    monkeypatch.setattr("kvclient.api.plan.monotonic", lambda: -len(races) * WAIT_S / 3)  # each attempt takes time
    calls = {
        "rollback": partial(client.rollback, "hosts/", prefix=True, timeout=WAIT_S),
        "put_many": partial(client.put_many, good, prune="hosts/", timeout=WAIT_S),
    }

    with pytest.raises(PlanConflict, match="--in-steps"):
        calls[call]()
    assert "good" not in contents(client).values()
    assert len(calls[call](atomic=False).revisions) == 1
    assert good.items() < contents(client).items()
    assert races


@pytest.mark.parametrize("call", ["rollback", "prune", "put_many"])
def test_one_race_does_not_stop_a_plan_that_takes_long_to_read(client, races, monkeypatch, call):
    client.put("a/k", "good")
    client.put("a/k", "bad")
    readings, plan_again = [], Planner._plan_again

    async def plan_again_slowly(*arguments, **options):
        readings.append(2 * WAIT_S)
        return await plan_again(*arguments, **options)

    monkeypatch.setattr(Planner, "_plan_again", plan_again_slowly)
    monkeypatch.setattr("kvclient.api.plan.monotonic", lambda: sum(readings))
    if call == "put_many":
        client.put("a/same", "1")
        races.append(lambda other: other.put("a/same", "2"))
        client.put_many({"a/k": "good", "a/same": "1"}, timeout=WAIT_S)
    else:
        races.append(lambda other: other.put("a/alive", "1", ttl=600))
        if call == "prune":
            client.put_many({"a/k": "good"}, prune="a/", timeout=WAIT_S)
        else:
            client.rollback("a/", prefix=True, timeout=WAIT_S)
    assert readings
    assert contents(client)["a/k"] == "good"


def test_new_permanent_key_stops_a_small_plan_even_if_steps_are_allowed(client, races):
    races.append(lambda other: other.put("a/theirs", "1"))
    with pytest.raises(PlanConflict, match="a/theirs"):
        client.put_many({"a/k": "1"}, prune="a/", atomic=False)


def test_without_a_preview_a_busy_key_is_overwritten_but_keeps_a_lease(client, races):
    races += [lambda other: other.put("k", "theirs")] * 2
    client.put_many({"k": "1"})
    assert contents(client) == {"k": "1"}
    races.append(lambda other: other.put("k", "theirs", ttl=600))
    with pytest.raises(KeyHasLease):
        client.put_many({"k": "2"})
    assert client.get("k").lease


def test_large_plan_goes_in_guarded_steps_on_request(client, races):
    values = dict.fromkeys(["a/1", "a/2"], "x" * 1_100_000)
    good = client.put_many(values, atomic=False).revision
    base = client.delete("a/", prefix=True).revision
    for dry_run in (True, False):
        with pytest.raises(PlanTooLarge, match="2 keys"):
            client.rollback("a/", good, prefix=True, dry_run=dry_run)
    with pytest.raises(PlanTooLarge, match="a/3"):
        client.put_many(values | {"a/3": "x" * 1_600_000}, atomic=False)
    assert not contents(client)

    async def write_after_the_first_step(other):
        if await other.get("a/1"):
            await other.put("a/2", "theirs")
        else:
            races.append(write_after_the_first_step)

    races.append(write_after_the_first_step)
    with pytest.raises(PartlyApplied, match=rf"1 of 2 keys.* revision {base}"):
        client.rollback("a/", good, prefix=True, atomic=False)
    assert client.get("a/2").value == b"theirs"
    client.rollback("a/", good, prefix=True, atomic=False)
    assert contents(client) == values


@pytest.mark.kv_cluster(nodes=1, max_txn_ops=8)
async def test_steps_adapt_to_a_server_with_lower_limits(virtual_cluster):
    client, values = virtual_cluster.client(), {f"a/{number}": "1" for number in range(50)}
    await client.put_many(values, atomic=False)
    assert len((await client.put_many(values | {"a/7": "2"}, prune="a/", atomic=False)).differences) == 1


def test_put_many_keeps_to_its_namespace_and_prefix(client):
    client.put_many({"app/stale": "1", "other": "1"})
    app = client.namespace("app/", values=JSON)
    assert [item.key for item in app.put_many({"k": [1]}, prune="").differences] == [b"k", b"stale"]
    for values, prune in (({}, ""), ({"k": 1}, "folder/"), ({"k": 1}, True)):
        with pytest.raises((ValueError, TypeError)):
            app.put_many(values, prune=prune)
    assert contents(client) == {"app/k": "[1]", "other": "1"}


@pytest.mark.kv_cluster(nodes=1)
async def test_put_many_neither_changes_nor_needs_the_keys_between_its_own(virtual_cluster):
    root, keys = virtual_cluster.client(), [f"{folder}/{number}" for folder in "ac" for number in range(70)]
    await root.put("b", "secret")
    for expected in (len(keys), 0):
        assert len((await root.put_many(dict.fromkeys(keys, "1"))).differences) == expected
    for name in ("root", "writer"):
        await root.auth.add_user(name, "password")
        await root.auth.add_role(name)
        await root.auth.grant_role(name, name)
    for folder in ("a/", "c/"):
        await root.auth.grant_permission("writer", "readwrite", folder, prefix=True)
    await root.auth.enable()
    async with AsyncClient(virtual_cluster.endpoints, user="writer", password="password", timeout=WAIT_S) as writer:
        written = await writer.put_many(dict.fromkeys(keys, "2"))
        assert len(written.differences) == len(keys)
        assert len((await writer.rollback("a/", written.base_revision, prefix=True)).differences) == 70


@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("call", ["rollback", "prune", "put_many"])
def test_the_same_change_by_another_client_is_no_conflict(client, races, monkeypatch, call, atomic):
    """The other client makes the change before each request in turn. In steps, it may have made only a part so far."""
    good = {f"a/{number}": "good" for number in range(6)}
    target = client.put_many(good).revision
    if not atomic:
        monkeypatch.setattr("kvclient.api.plan.PARTS_MAX", 4)
        monkeypatch.setattr("kvclient.model.changes._STEP_KEYS", 2)
    change = {
        "rollback": partial(client.rollback, "a/", target, prefix=True),
        "prune": partial(client.put_many, good, prune="a/"),
        "put_many": partial(client.put_many, good),
    }[call]

    for requests_before, count in product(range(-1, 1 if atomic else 6), [6] if atomic else [1, 3, 6]):
        theirs = [Put(key, "good") for key in list(good)[:count]]
        base = client.txn().then(*(Put(key, "bad") for key in good)).commit().revision
        if requests_before < 0:  # between the preview and the call
            client.txn().then(*theirs).commit()
        else:
            races += [None] * requests_before + [lambda other, theirs=theirs: other.txn().then(*theirs).commit()]
        plan = change(unchanged_since=base, atomic=atomic)
        assert not races
        assert contents(client) == good
        written = [event.key for event in client.history("a/", prefix=True) if event.revision in plan.revisions]
        assert [item.key for item in plan.differences] == sorted(written)
