"""The most likely misuse of each call does the right thing, raises or warns. It never silently does something else."""

import asyncio
import gc
import inspect
import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import kvclient
import pytest
from kvclient import (
    BYTES,
    DELETE,
    JSON,
    TEXT,
    AsyncClient,
    Client,
    Codec,
    Compare,
    Delete,
    Get,
    LeaseLost,
    NotAcquired,
    Put,
    types,
)

from kvstore.api import all_methods
from tests.client.servers import api_server
from tests.waiting import WAIT_S

pytestmark = pytest.mark.kv_cluster(nodes=1)

EXPORTS = {name: getattr(module, name) for module in (kvclient, types) for name in module.__all__}
CLASSES = {name: export for name, export in EXPORTS.items() if inspect.isclass(export)}


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr("tests.client.servers.etcd_methods", all_methods)
    with api_server() as server:
        yield server


@pytest.fixture
def client(connect, server):
    return connect(server.endpoint)


@pytest.fixture
def blocking_client(server):
    with Client(server.endpoint, timeout=WAIT_S) as client:
        yield client


# Everything that can be used with `with`


@dataclass
class Block:
    """How to get an object for `with` from either client."""

    create: Callable[[Any], Any]
    waits_for_with: bool = False


BLOCKS = {
    "Lease": Block(lambda client: client.lease(600), waits_for_with=True),
    "Leadership": Block(lambda client: client.election("e", 600).campaign("me", timeout=0)),
    "GroupMember": Block(lambda client: client.group("g", 600).join()),
    "Watch": Block(lambda client: client.watch("k")),
    "Mirror": Block(lambda client: client.mirror("config/")),
    "Live": Block(lambda client: client.live("config/", dict, allow_empty=True)),
    "Lock": Block(lambda client: client.lock("l", 600), waits_for_with=True),
    "Semaphore": Block(lambda client: client.semaphore("s", 1, 600), waits_for_with=True),
}


def assert_not_in_effect(thing) -> None:
    with pytest.raises((TypeError, RuntimeError), match=r"not (been )?started") as raised:
        bool(thing)
    advice = str(raised.value)
    assert ("acquire()" in advice) <= hasattr(thing, "acquire")
    assert ("is_held" in advice) <= hasattr(type(thing), "is_held")
    if "`await`" in advice:
        assert hasattr(CLASSES[f"Async{type(thing).__name__.removeprefix('Async')}"], "__await__")


def test_every_context_manager_is_listed():
    for prefix, method in ("", "__enter__"), ("Async", "__aenter__"):
        found = {name for name, cls in CLASSES.items() if hasattr(cls, method)}
        assert found == {prefix + name for name in (*BLOCKS, "Client", "Namespace")}  # clients have nothing to start


@pytest.mark.parametrize("name", BLOCKS)
def test_blocking_object_is_in_effect_or_has_no_truth_value(blocking_client, name):
    blocking_client.put("config/level", "info")  # an empty mirror is false
    thing = BLOCKS[name].create(blocking_client)
    assert type(thing) is CLASSES[name]
    if BLOCKS[name].waits_for_with:
        assert_not_in_effect(thing)
    else:
        assert thing
        assert getattr(thing, "is_held", True)
    with thing:
        assert thing
        assert len(blocking_client.list_leases()) <= 1, "entering it started it a second time"
    assert not blocking_client.list_leases()
    if not isinstance(thing, Mapping):  # a closed mirror stays readable
        assert_not_in_effect(thing)


@pytest.mark.slow
@pytest.mark.parametrize("name", BLOCKS)
async def test_asyncio_object_is_in_effect_or_has_no_truth_value(virtual_cluster, name):
    client = virtual_cluster.client()
    await client.put("config/level", "info")
    thing = BLOCKS[name].create(client)
    assert type(thing) is CLASSES[f"Async{name}"]
    assert_not_in_effect(thing)
    if BLOCKS[name].waits_for_with:
        with pytest.raises(TypeError, match="await"):
            await thing
    else:
        assert await thing is thing
        assert thing
    async with thing:
        assert thing
        assert len(await client.list_leases()) <= 1, "entering it started it a second time"
    assert not await client.list_leases()
    if not isinstance(thing, Mapping):
        assert_not_in_effect(thing)


@pytest.mark.parametrize(
    "use",
    [
        lambda client, lease: client.put("k", "v", lease=lease),
        lambda client, lease: client.put("k", "v", lease=lease.lease_id),
        lambda client, lease: client.namespace("app/").put("k", "v", lease=lease),
        lambda client, lease: client.txn().then(Put("k", "v", lease=lease)).commit(),
        lambda client, lease: client.txn().otherwise(Put("k", "v", lease)).commit(),
        lambda client, lease: client.renew_lease(lease),
    ],
)
def test_lease_spelled_as_in_python_etcd3_is_refused_instead_of_renewed_for_ever(client, server, use):
    with pytest.raises(RuntimeError, match=r"ttl=2\).*grant_lease\(2\)"):
        use(client, client.lease(2))
    assert server.proposed_writes == 0


async def test_lease_spelled_as_in_aetcd_is_refused_instead_of_renewed_for_ever(virtual_cluster):
    client = virtual_cluster.client()
    with pytest.raises(TypeError, match=r"ttl=2\).*grant_lease\(2\)"):
        await client.put("k", "v", lease=await client.lease(2))
    assert not await client.list_leases()


def test_campaign_without_with_elects_one_leader(connect, server):
    first, second = (connect(server.endpoint).election("e", 600) for _ in range(2))
    assert first.campaign("first", timeout=1)
    gc.collect()
    with pytest.raises(NotAcquired):
        second.campaign("second", timeout=0.01)
    assert second.leader().value == b"first"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Lease", "Leadership"])
async def test_block_does_not_run_on_a_lease_that_was_lost_before_it(virtual_cluster, name):
    client = virtual_cluster.client()
    holder = client.lease(3) if name == "Lease" else client.election("e", 3).campaign("me")
    await holder.acquire()
    await client.revoke_lease(holder)
    await holder.wait_until_lost()
    with pytest.raises(kvclient.NotFound):
        await client.put("k", "", lease=holder)
    with pytest.raises(LeaseLost):
        async with holder:
            pytest.fail("the keys of the lease are gone")
    async with holder:
        assert holder.is_held


def test_watch_without_with_misses_nothing(client):
    watch = client.watch("k")
    client.put("k", "v")
    assert watch.next(timeout=WAIT_S).value == b"v"


async def test_asyncio_watch_is_read_at_once_or_must_be_started(virtual_cluster):
    client = virtual_cluster.client()
    watch = client.watch("k")
    await client.put("k", "missed")
    with pytest.raises(RuntimeError, match="not started"):
        await watch.next(timeout=1)

    async def write_later() -> None:
        await asyncio.sleep(1)
        await client.put("k", "seen")

    writer = asyncio.create_task(write_later())
    async for event in client.watch("k"):
        assert event.value == b"seen"
        break
    await writer


@pytest.mark.parametrize(
    ("forget", "advice"),
    [
        (lambda client: client.election("e").campaign("me"), "never awaited"),
        (lambda client: client.group("g").join(), "never awaited"),
        (lambda client: client.txn().then(Put("k", "v")), r"commit\(\)"),
        (lambda client: client.txn().otherwise(Put("k", "v")), r"commit\(\)"),
    ],
)
def test_call_that_did_nothing_warns(forget, advice):
    with pytest.warns(RuntimeWarning, match=advice):
        forget(AsyncClient("127.0.0.1:1"))


# Values


@pytest.mark.parametrize(("values", "old"), [(JSON, ["a"]), (TEXT, "a"), (BYTES, b"a")])
def test_update_deletes_only_with_the_marker(client, values, old):
    typed = client.namespace("", values=values)
    typed.put("tags", old)
    for key, function in ("tags", lambda tags: [tags].append("b")), ("missing", lambda value: value):
        with pytest.raises(TypeError, match="DELETE"):
            typed.update(key, function)
    assert typed.get("tags").value == old
    assert typed.update("tags", lambda _: DELETE) is None
    assert not typed.get("", prefix=True)


@pytest.mark.slow
@pytest.mark.parametrize("order", [operator.gt, operator.lt])
@pytest.mark.parametrize(
    ("values", "operand"),
    [(JSON, 50), (JSON, 5.5), (JSON, "a"), (JSON, [1]), (BYTES, 50), (TEXT, 50), (Codec(str, int), 50)],
)
def test_values_are_ordered_only_as_bytes_or_text(client, order, values, operand):
    with pytest.raises(TypeError, match=r"update\(\)"):
        client.namespace("", values=values).txn().when(order(Compare.value("balance"), operand))


def test_values_can_be_compared_where_bytes_give_the_right_answer(client):
    client.put("k", "9")
    for values, comparison in (BYTES, Compare.value("k") > b"5"), (TEXT, Compare.value("k") < "a"):
        assert client.namespace("", values=values).txn().when(comparison).commit()
    assert client.namespace("", values=JSON).txn().when(Compare.value("k") == 9).commit()


def test_counter_is_compared_as_text(client):
    client.incr("n", 9)
    assert client.txn().when(Compare.value("n") > "50").commit()


def test_json_is_recommended_for_a_value_but_not_for_a_key(client):
    with pytest.raises(TypeError, match="str or bytes") as raised:
        client.put(1, "a")
    assert "JSON" not in str(raised.value)
    with pytest.raises(TypeError, match=r"values=kvclient\.JSON"):
        client.put("a", 1)
    assert client.namespace("", values=JSON).put("a", 1)


def test_generic_classes_that_applications_create_take_a_type():
    codec = Codec[int](str, int)
    assert (codec.decode(b"7"), Put[int]("k", 7)) == (7, Put("k", 7))
    assert Client[int]("127.0.0.1:1", values=codec).prefix == AsyncClient[int]("127.0.0.1:1", values=codec).prefix
    generic = {name for name in kvclient.__all__ if getattr(CLASSES.get(name), "__parameters__", ())}
    assert generic == {"Codec", "Put", "Client", "AsyncClient"}


def test_key_value_is_not_mistaken_for_its_value(client):
    client.put("flag", "on")
    kv = client.get("flag")
    for value in "on", b"on", 1, ["on"], {}:
        with pytest.raises(TypeError, match=r"\.value"):
            assert kv != value
    assert kv in {client.get("flag"), None}
    assert kv in client.get("", prefix=True)


# Arguments


def methods_with_a_prefix_flag() -> list[str]:
    methods = {name: inspect.signature(method) for name, method in inspect.getmembers(Client, inspect.isfunction)}
    return [name for name, each in methods.items() if getattr(each.parameters.get("prefix"), "default", 0) is False]


@pytest.mark.parametrize("name", methods_with_a_prefix_flag())
def test_prefix_given_in_place_of_the_flag_does_not_select_every_key(client, name):
    client.put("other", "")
    second = {"diff": [1], "rollback": [1], "copy": ["b"], "move": ["b"]}
    with pytest.raises(TypeError, match=r"\('user/', prefix=True\)"):
        getattr(client, name)("", *second.get(name, []), prefix="user/")
    assert client.get("other")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "kind"),
    [
        (lambda client: client.txn().then(Delete("", "user/")).commit(), TypeError),
        (lambda client: client.txn().then(Get("", "user/")).commit(), TypeError),
        (lambda client: client.auth.grant_permission("role", "read", "", prefix="user/"), TypeError),
        (lambda _: Compare.value("k") == None, TypeError),  # noqa: E711
        (lambda client: client.lock("l").acquire(5), TypeError),
        (lambda client: client.semaphore("s", 1).acquire(0.5), TypeError),
        (lambda client: client.get("k", revision=-1), ValueError),
        (lambda client: client.get_many(["k"], revision=-1), ValueError),
        (lambda client: client.watch("k", start_revision=-1), ValueError),
        (lambda client: client.get("", prefix=True, limit=-1), ValueError),
    ],
)
def test_argument_with_another_meaning_than_intended_is_an_error(client, server, call, kind):
    with pytest.raises(kind):
        call(client)
    assert server.proposed_writes == 0
