"""Groups against kvstore and etcd."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import permutations

import pytest
from kvclient import JSON, AsyncClient, Client, DeadlineExceeded, NotFound

from tests.virtual.cluster import VirtualCluster
from tests.waiting import WAIT_S, block_until, until


def test_members_are_listed_and_watched(endpoint) -> None:
    with Client(endpoint, timeout=WAIT_S) as client:
        group = client.namespace("app/", values=JSON).group("web")
        changes = group.watch()
        assert next(changes) == group.members() == {}
        with group.join({"port": 1}, member_id="z"):
            other = group.join([2])
            assert list(group.members().items()) == [("z", {"port": 1}), (other.member_id, [2])]
            other.release()
        assert [len(next(changes)) for _ in range(4)] == [1, 2, 1, 0]
        changes.close()
        assert list(changes) == []


def test_nested_group_is_separate(endpoint) -> None:
    with Client(endpoint, timeout=WAIT_S) as client:
        outer, inner = client.group("svc"), client.group("svc/web")
        changes = outer.watch()
        assert next(changes) == {}
        with inner.join(member_id="a"), outer.join(member_id="web"):
            assert next(changes) == outer.members() == {"web": b""}
            assert inner.members() == {"a": b""}
        changes.close()
        with pytest.raises(ValueError, match="'web/a' contains '/'"):
            outer.join(member_id="web/a")


def test_restarted_member_replaces_its_old_self(endpoint) -> None:
    with Client(endpoint, timeout=WAIT_S) as client:
        group = client.group("web")
        old = group.join("old", member_id="a")
        with group.join("new", member_id="a"):
            old.release()
            assert group.members() == {"a": b"new"}


def test_barrier_opens_for_a_member_that_looks_late(endpoint) -> None:
    with Client(endpoint, timeout=WAIT_S) as client, ThreadPoolExecutor(2) as pool:
        group = client.group("start")

        def pass_barrier() -> int:
            with group.join():
                return len(group.wait_for(3, timeout=WAIT_S))

        with group.join():
            assert list(pool.map(lambda _: pass_barrier(), range(2))) == [3, 3]
            assert len(group.wait_for(3, timeout=WAIT_S)) == 3


@pytest.mark.usefixtures("patient_short_waits")
async def test_asyncio_group(endpoint) -> None:
    async with AsyncClient(endpoint) as client:
        group = client.group("web")
        waiting = asyncio.create_task(group.wait_for(2))
        first = await group.join("a", member_id="a")
        await client.maintenance.compact((await client.put("other", "")).revision)
        async with group.join("b", member_id="b"):
            assert await waiting == await group.wait_for(2) == {"a": b"a", "b": b"b"}
        with pytest.raises(DeadlineExceeded, match="1 of 3 members"):
            await group.wait_for(3, timeout=1)
        await first.release()
        assert await group.members() == {}


@pytest.mark.slow
def test_member_rejoins_after_losing_its_lease(endpoint) -> None:
    with Client(endpoint, timeout=WAIT_S) as client:
        group = client.group("web", ttl=2)
        with group.join("data", member_id="a") as member:
            with suppress(NotFound):  # a stall may have ended it already
                client.revoke_lease(member.lease_id)
            block_until(lambda: group.members() == {"a": b"data"})
            assert not member.wait_until_lost(timeout=0)


@pytest.mark.long
async def test_member_rejoins_after_an_outage_unless_replaced(virtual_cluster: VirtualCluster, caplog) -> None:
    client = virtual_cluster.client()
    group = client.group("web", ttl=3)
    async with group.join("data", member_id="a") as member:
        old = await group.join("old", member_id="b")
        await client.group("web", ttl=600).join("new", member_id="b")
        await virtual_cluster.kill(1, 2)
        await asyncio.sleep(10)
        assert not member.is_held
        await virtual_cluster.restart(1, 2)
        await until(lambda: member.is_held)
        await asyncio.sleep(10)  # the old leases end
        assert await group.members() == {"a": b"data", "b": b"new"}
        assert not old.is_held
    assert await group.members() == {"b": b"new"}
    assert [record.args[0] for record in caplog.records if record.name == "kvclient.recipes.group"].count("web/a") >= 2


def test_shell_commands(cli) -> None:
    script = "import os; raise SystemExit(7 if os.environ['KV_MEMBER_ID'] == 'a' else 0)"
    assert cli("group", "join", "--id", "a", "web", "x", "--", sys.executable, "-c", script).code == 7
    assert cli("group", "join", "--id", "a/b", "web", "x").code == 2
    with (
        Client(cli.environment["KV_ENDPOINTS"], timeout=WAIT_S) as client,
        client.group("web").join("data", member_id="b"),
    ):
        assert cli.ok("group", "list", "web") == b"b\tdata\n"


@pytest.mark.parametrize(("value", "ttl"), [("1", None), ("1O", None), ("1O", 600), (b"\xff", 600)])
async def test_bad_entry_is_reported_and_the_others_are_listed(endpoint, caplog, value, ttl) -> None:
    async with AsyncClient(endpoint) as client:
        group = client.namespace("", values=JSON).group("web", ttl=600)
        async with group.join(1, member_id="a"), group.join(2, member_id="b"):
            assert await anext(changes := group.watch()) == await group.wait_for(2) == await group.wait_for(2)
            await client.put("web/b", value, ttl=ttl)
            assert await group.members() == await group.members() == {"a": 1}
            assert caplog.text.count("web/b") == 1
            assert await anext(changes) == await group.wait_for(1) == {"a": 1}


@pytest.mark.kv_cluster(nodes=1)
async def test_member_repairs_its_edited_key(virtual_cluster) -> None:
    client = virtual_cluster.client()
    async with client.group("web", ttl=3).join("mine", member_id="a") as member:
        await client.put("web/a", "edited")
        assert not await member.wait_until_lost(timeout=2)
        assert await client.group("web").members() == {"a": b"mine"}


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=1)
async def test_id_is_listed_for_as_long_as_any_of_its_copies_lives(virtual_cluster) -> None:
    client = virtual_cluster.client()
    group = client.group("web", ttl=3)
    for order_of_leaving in permutations([b"old", b"new", b"newest"]):
        copies = {data: await group.join(data, member_id="a") for data in (b"old", b"new", b"newest")}
        for leaver in order_of_leaving:
            await asyncio.sleep(2)
            listed = await client.get("web/a")
            assert [data for data, member in copies.items() if member.is_held] == [listed.value]
            await asyncio.sleep(2)
            assert await client.get("web/a") == listed, "the copies take the id from each other"
            await copies.pop(leaver).release()
        assert await client.list_leases() == ()
