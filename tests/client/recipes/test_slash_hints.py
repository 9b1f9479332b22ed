"""A lookup that misses only because of a slash logs a hint, once. No other lookup does, and no result changes."""

import asyncio
from contextlib import suppress
from itertools import product

import pytest
from kvclient import AsyncClient, Client, DeadlineExceeded
from kvclient._connection import calls

from tests.client.cli.runner import CliRunner
from tests.waiting import WAIT_S


@pytest.fixture
def hints(caplog):
    """Return a function that returns the hints since its last call."""

    def take() -> list[str]:
        messages = [message for message in caplog.messages if "slash" in message]
        caplog.clear()
        return messages

    return take


def subscript(mirror, name):
    with suppress(KeyError):
        return mirror[name]


@pytest.mark.parametrize(
    "read",
    [
        subscript,
        lambda mirror, name: mirror.get(name),
        lambda mirror, name: mirror.snapshot().get(name.encode()),
        lambda mirror, name: b"v" if name in mirror else None,
    ],
)
async def test_mirror(endpoint, hints, read):
    keys = ["shop/host", "shop/db/port", "shopping", "/top"]
    explained = {("shop", "host"), ("shop", "db/port"), ("shop/", "/host"), ("shop/", "/db/port"), ("shop/db", "port")}
    names = ["host", "/host", "db/port", "/db/port", "port", "ping", "/ping", "top", "absent", ""]
    async with AsyncClient(endpoint) as writer:
        await writer.put_many(dict.fromkeys(keys, "v"))
    for prefix, name in product(["shop", "shop/", "shop/db", "sho", ""], names):
        async with AsyncClient(endpoint) as client:
            for _ in range(2):
                async with client.mirror(prefix) as mirror:
                    assert read(mirror, name) == (b"v" if prefix + name in keys else None)
        assert len(hints()) == ((prefix, name) in explained), (prefix, name)


async def wait_in_vain(observer):
    """Check that the first state is empty, and that no other follows."""
    assert not await anext(observer)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(observer), 0.5)
    await observer.close()


async def miss(client, lookup, name):
    match lookup:
        case "members":
            assert await client.group(name).members() == {}
        case "watch":
            await wait_in_vain(client.group(name).watch())
        case "wait_for":
            with pytest.raises(DeadlineExceeded, match="has 0 of 1 members"):
                await client.group(name).wait_for(1, timeout=0)
        case "leader":
            assert await client.election(name).leader() is None
        case "observe":
            await wait_in_vain(client.election(name).observe())


LOOKUPS = ["members", "watch", "wait_for", "leader", "observe"]


@pytest.mark.parametrize("namespace", ["", "app/"])
@pytest.mark.parametrize("lookup", LOOKUPS)
async def test_group_and_election(endpoint, hints, lookup, namespace):
    async with AsyncClient(endpoint) as root:
        client = root.namespace(namespace) if namespace else root

        async def enter(name):
            is_election = lookup in ("leader", "observe")
            return await (client.election(name).campaign("v") if is_election else client.group(name).join())

        await miss(client, lookup, "web/")  # nobody is there yet
        await client.put("data/key", "v")
        held = [await enter("web"), await enter("outer/inner")]
        for name in ("absent", "absent/", "data/", "outer", "outer/", "/"):
            await miss(client, lookup, name)
        assert not hints()

        for _ in range(2):
            await miss(client, lookup, "web/")
        (hint,) = hints()
        assert "'web/'" in hint
        assert "'web'" in hint
        for holder in held:
            await holder.release()


async def test_members_that_joined_with_the_slash(endpoint, hints):
    async with AsyncClient(endpoint) as client, client.group("web/").join():
        await miss(client, "members", "web")
        assert len(hints()) == 1


async def test_hit_and_ordinary_miss_cost_one_read(endpoint, hints, monkeypatch):
    async with AsyncClient(endpoint) as client, client.group("web").join(), client.group("web/").join():
        reads, original = [], calls._range_request
        monkeypatch.setattr(calls, "_range_request", lambda keys: reads.append(keys) or original(keys))
        assert [len(await client.group(name).members()) for name in ("web", "web/", "absent")] == [1, 1, 0]
        assert len(reads) == 3
        assert not hints()


@pytest.mark.parametrize("lookup", LOOKUPS)
async def test_user_who_may_not_read_the_other_name(endpoint, hints, lookup):
    async with AsyncClient(endpoint) as admin:
        await admin.election("web").campaign("v")
        for user in ("root", "ann"):
            await admin.auth.add_user(user, "password")
            await admin.auth.add_role(user)
            await admin.auth.grant_role(user, user)
        await admin.auth.grant_permission("ann", "read", "web//", prefix=True)
        await admin.auth.enable()
        async with AsyncClient(endpoint, user="ann", password="password") as client:
            await miss(client, lookup, "web/")
    assert not hints()


@pytest.mark.slow
def test_group_list_prints_the_hint_and_succeeds(endpoint, monkeypatch):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)
    with Client(endpoint, timeout=WAIT_S) as client, client.group("web", ttl=600).join():
        result = cli.run_process("group", "list", cli.ok("ls").strip())
    assert (result.code, result.out) == (0, b"")
    assert "slash" in result.err


@pytest.mark.slow
def test_lock_command_warns_only_while_the_name_without_the_slash_is_held(endpoint, monkeypatch):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)
    with Client(endpoint, timeout=WAIT_S) as client, client.lock("door", ttl=600):
        result = cli.run_process("lock", cli.ok("ls").strip(), "--", "true")
    assert (result.code, "slash" in result.err) == (0, True)
    assert cli.run_process("lock", "door/", "--", "true").err == ""
