"""Live settings keep their last valid value, and a new process refuses to start on invalid settings."""

import asyncio
import shutil
import threading
import traceback

import pytest
from kvclient import AsyncClient, Client, ClientClosed, Codec, KvError, UndecodableValue
from kvclient.errors import EmptyFolder

from kvstore.admin.restore import restore
from tests.waiting import WAIT_S, block_until, until

pytestmark = pytest.mark.kv_cluster(nodes=1)


def rate(keys):
    return int(keys["rate"])


async def set_rates(client, *rates) -> int:
    for value in rates:
        result = await (client.delete("app/rate") if value is None else client.put("app/rate", value))
    return result.revision


@pytest.fixture
def client(endpoint):
    """Use the blocking client for etcd too. These tests block in callbacks, which asyncio would run on its loop."""
    with Client(endpoint, timeout=WAIT_S) as client:
        yield client


async def test_state_that_was_rolled_back_is_never_used(virtual_cluster):
    client = virtual_cluster.client()
    await client.put("app/host", "right")
    await client.put_many({"app/host": "wrong", "app/rate": "5"})
    await client.rollback("app/", prefix=True)
    with pytest.raises(KeyError):
        await client.live("app/", rate)


@pytest.mark.parametrize("earlier", [[], ["5"]])
async def test_opening_raises_the_error_of_the_parser_until_the_keys_are_corrected(virtual_cluster, earlier):
    client = virtual_cluster.client()
    await set_rates(client, *earlier, "543two")
    opening = client.live("app/", lambda keys: int(keys.get("rate", 1)), allow_empty=True)
    with pytest.raises(ValueError, match="543two"):
        await opening
    await set_rates(client, "6")
    assert (await opening).value == 6


async def test_running_settings_keep_their_last_valid_value(virtual_cluster):
    client = virtual_cluster.client()
    await set_rates(client, "5")
    settings = await client.live("app/", rate)
    for written, value, is_valid in ("5O", 5, False), ("5", 5, True), ("", 5, False), ("7", 7, True):
        assert await settings.wait_for(await set_rates(client, written), timeout=WAIT_S)
        assert (settings.value, settings.error is None) == (value, is_valid)


async def test_empty_folder_is_invalid_unless_it_is_allowed(virtual_cluster):
    def with_default(keys):
        return int(keys.get("rate", 1))

    client = virtual_cluster.client()
    await client.put_many({"app/rate": "5", "marked/": ""})
    for mistyped in "apps/", "marked/":
        with pytest.raises(EmptyFolder, match=mistyped):
            await client.live(mistyped, with_default)
    strict = await client.live("app/", with_default)
    lenient = await client.live("app/", with_default, allow_empty=True)
    revision = await set_rates(client, None)
    await asyncio.gather(strict.wait_for(revision), lenient.wait_for(revision))
    assert (strict.value, type(strict.error)) == (5, EmptyFolder)
    assert (lenient.value, lenient.error) == (1, None)


COPIES = {
    "live": (lambda client: client.live("app/", rate), lambda settings: settings.value),
    "mirror": (lambda client: client.mirror("app/"), rate),
}


@pytest.mark.parametrize(("create", "read"), COPIES.values(), ids=COPIES)
def test_copy_follows_the_store_in_each_block(client, create, read):
    client.put("app/rate", "0")
    copy = create(client)
    for value in 1, 3:
        client.put("app/rate", str(value))
        with copy:
            with copy:  # its end must not stop the updates of the outer block
                block_until(lambda: read(copy) == value)  # noqa: B023
            assert copy.wait_for(client.put("app/rate", str(value + 1)).revision, timeout=WAIT_S)
            assert (read(copy), copy.error) == (value + 1, None)
    client.close()
    with pytest.raises(ClientClosed), copy:
        pass


@pytest.mark.parametrize(("create", "read"), COPIES.values(), ids=COPIES)
def test_copy_follows_the_store_on_each_event_loop(client, create, read):
    """That is how each `TestClient` of FastAPI runs an application's lifespan."""

    async def lifespan(value):
        client.put("app/rate", str(value))
        async with copy:
            assert await copy.wait_for(client.put("app/rate", str(value + 1)).revision, timeout=WAIT_S)
            assert (read(copy), copy.error) == (value + 1, None)
        if value == 3:
            await shared.close()
            with pytest.raises(ClientClosed):
                await copy

    shared = AsyncClient(client.endpoints, timeout=WAIT_S)
    copy = create(shared)
    for value in 1, 3:
        asyncio.run(lifespan(value))


async def test_block_that_begins_while_another_ends_follows_the_store(virtual_cluster):
    client = virtual_cluster.client()
    await set_rates(client, "1")
    settings = await client.live("app/", rate).__aenter__()
    await asyncio.gather(settings.__aexit__(), settings.__aenter__())
    await set_rates(client, "2")
    await asyncio.sleep(5)
    assert settings.value == 2


async def test_undecodable_password_is_in_no_log_and_no_traceback(virtual_cluster, caplog):
    password = "hunter" + "2"  # so that the source lines of a traceback do not have it
    await virtual_cluster.client().put("app/password", password)
    for values in "json", Codec(str, int):
        client = virtual_cluster.client(values=values)
        mirror = await client.mirror("app/")
        for read in client.get("app/password"), client.live("app/", dict):
            with pytest.raises(UndecodableValue, match="app/password") as caught:
                await read
            assert password not in "".join(traceback.format_exception(caught.value)) + repr(mirror.error)
    assert ("app/password" in caplog.text, password in caplog.text) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize(("backed_up", "expected"), [("5", 5), ("5O", 100)])
async def test_restored_settings_are_used_if_they_are_valid(virtual_cluster, tmp_path, backed_up, expected):
    client = virtual_cluster.client()
    await set_rates(client, "7", backed_up)
    await client.maintenance.snapshot(tmp_path / "backup")
    await set_rates(client, "100")
    settings = await client.live("app/", rate)
    await virtual_cluster.kill(1)
    shutil.rmtree(virtual_cluster.node_dir(1))
    restore(tmp_path / "backup", virtual_cluster.node_dir(1))  # which compacts the history
    await virtual_cluster.restart(1)
    assert await settings.wait_for((await virtual_cluster.client().put("other", "")).revision, timeout=WAIT_S)
    assert (settings.value, settings.error is None) == (expected, backed_up == "5")


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=3)
async def test_serializable_settings_open_without_a_quorum(virtual_cluster):
    client = virtual_cluster.client(1)
    await set_rates(client, "5")
    await client.put("other", "")
    await client.get("other")  # node 1 has applied the writes
    await virtual_cluster.kill(2, 3)
    await asyncio.sleep(10)
    settings = await virtual_cluster.client(1).live("app/", rate, serializable=True)
    assert settings.value == 5
    assert isinstance(settings.error, KvError)
    await virtual_cluster.restart(2, 3)
    await until(lambda: settings.error is None)
    assert settings.value == 5


async def test_concurrent_openings_agree(virtual_cluster):
    client = virtual_cluster.client()
    await set_rates(client, "5")
    settings = client.live("app/", rate)
    await asyncio.gather(settings, settings.wait_for(1), settings.wait_for(1))
    assert settings.value == 5


async def test_slow_callback_delays_nothing_and_ends_with_the_newest_value(virtual_cluster):
    client, may_return, seen = virtual_cluster.client(), asyncio.Event(), []

    async def on_change(value):
        seen.append(value)
        await may_return.wait()
        raise RuntimeError

    await set_rates(client, "1")
    settings = await client.live("app/", rate, on_change=on_change)
    for value in "2", "3", "4":
        await settings.wait_for(await set_rates(client, value))
    assert (settings.value, seen) == (4, [2])
    may_return.set()
    await settings.wait_for(await set_rates(client, "4", "4O", "4"))
    await asyncio.sleep(60)
    assert seen == [2, 4]


@pytest.mark.parametrize("error", [StopIteration, SystemExit, TimeoutError, KeyError, RecursionError])
def test_parser_and_callback_may_raise_anything(client, error, caplog):
    def parse(keys):
        if keys.get("rate", b"x") == b"x":
            raise error
        return rate(keys)

    def on_change(value):
        client.put("seen", str(value))
        raise error

    client.put("app/rate", "x")
    with pytest.raises(error):
        client.live("app/", parse)
    client.put("app/rate", "1")
    with client.live("app/", parse, on_change=on_change) as settings:
        settings.wait_for(client.put("app/rate", "x").revision)
        assert (settings.value, type(settings.error)) == (1, error)
        for value in b"2", b"3":
            client.put("app/rate", value)
            block_until(lambda: getattr(client.get("seen"), "value", None) == value)  # noqa: B023
        block_until(lambda: sum(bool(record.exc_info) for record in caplog.records) == 2)
    assert (settings.value, settings.error) == (3, None)


def test_blocked_callback_does_not_block_the_client(client):
    was_called, may_return = threading.Event(), threading.Event()
    with client.live(
        "app/", dict, allow_empty=True, on_change=lambda _: was_called.set() or may_return.wait(WAIT_S)
    ) as settings:
        assert settings.value == {}
        client.put("app/a", "1")
        assert was_called.wait(WAIT_S)
        settings.wait_for(client.put(b"app/\xff", b"\0\xff").revision)
        assert settings.value == {"a": b"1", "\udcff": b"\0\xff"}
    may_return.set()


def test_undecodable_value_rejects_the_whole_state_and_is_not_logged(client, caplog):
    def parse(keys):
        return keys["hosts"].pop(), keys["port"]

    app = client.namespace("app/", values="json")
    app.put_many({"hosts": ["a", "b"], "port": 1})
    with app.live("", parse) as settings:
        settings.wait_for(app.put("port", 2).revision)
        settings.wait_for(client.put_many({"app/hosts": '["c"]', "app/port": "hunter2"}).revision)
        assert settings.value == ("b", 2)
        assert isinstance(settings.error, UndecodableValue)
        block_until(lambda: "'port'" in caplog.text)
        assert "hunter2" not in caplog.text


def test_missing_slash_is_refused_because_a_parser_with_defaults_would_hide_it(client):
    client.put_many({"app/rate": "5", "APP_rate": "5", "rate": "5"})
    for prefix in "app/", "APP_", "":
        with client.live(prefix, rate) as settings:
            assert settings.value == 5
    for prefix in "app", "app/rate", "absent", "c++":
        with pytest.raises(ValueError, match="slash"):
            client.live(prefix, lambda keys: keys.get("rate"))


def test_functions_that_would_never_run_are_refused(client):
    async def function(_value):
        pass

    for parse, on_change in (function, None), ({}, None), (dict, function), (dict, "reload"):
        with pytest.raises(TypeError):
            client.live("app/", parse, on_change=on_change)
