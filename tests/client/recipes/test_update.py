"""`update`: an optimistic read-modify-write of one key."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import DELETE, AsyncClient, Client, DeadlineExceeded

from tests.api.frontend.helpers import serve
from tests.waiting import WAIT_S


def increment(value: bytes | None) -> str:
    return str(int(value or 0) + 1)


def test_concurrent_updates_are_each_applied_once(connect, server) -> None:
    client = connect(server.endpoint, timeout=60)
    with ThreadPoolExecutor(6) as pool:
        results = pool.map(lambda _: client.update("n", increment), range(30))
    assert sorted(map(int, results)) == list(range(1, 31))


def test_lease_is_kept_and_the_marker_deletes(client) -> None:
    lease_id = client.grant_lease(600).lease_id
    client.put("n", "1", lease=lease_id)
    assert client.update("n", increment) == b"2"
    assert client.get("n").lease == lease_id
    assert client.update("n", lambda _: "") == client.get("n").value == b""
    with pytest.raises(ZeroDivisionError):
        client.update("n", lambda _: 1 / 0)
    assert client.update("n", lambda _: DELETE) is None
    assert client.get("n") is None


async def test_coroutine_is_called_again_after_each_conflict() -> None:
    seen = []

    async def interfere(value: bytes | None) -> str:
        seen.append(value)
        if len(seen) < 4:
            await (client.delete("k") if value else client.put("k", "other"))
        return "mine"

    async with serve() as server, AsyncClient(server.endpoint) as client:
        assert await client.update("k", interfere) == b"mine"
    assert seen == [None, b"other", None, b"other"]


@pytest.mark.slow
def test_nothing_is_written_after_the_timeout(server) -> None:
    with Client(server.endpoint, timeout=WAIT_S) as client:
        assert client.get("k") is None
        with pytest.raises(DeadlineExceeded):
            client.update("k", lambda _: time.sleep(0.3) or "late", timeout=0.3)
        assert client.get("k") is None


@pytest.mark.slow
def test_contending_updates_take_turns(connect, server) -> None:
    client, calls = connect(server.endpoint, timeout=60), []
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(lambda _: client.update("n", lambda value: calls.append(1) or increment(value)), range(128)))
    assert client.get("n").value == b"128"
    assert len(calls) < 3 * 128  # without turns, each update would conflict with most of the others


def test_function_may_update_its_own_key(server) -> None:
    seen = []

    def interfere(value: bytes | None) -> str:
        seen.append(value)
        if len(seen) < 5:
            client.update("n", increment)
        return "done"

    with Client(server.endpoint, timeout=WAIT_S) as client:
        assert client.update("n", interfere) == b"done"
