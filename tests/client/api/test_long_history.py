"""`history` and `rollback` replay no more than they need, and wait for a long replay while the node is healthy."""

import asyncio
import itertools

import pytest
from kvclient import DeadlineExceeded, Unavailable

from kvstore.api.watch.stream import WatchStream

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]

REPLAY_S = 12
TIMEOUT_S = 2


def ignore_progress_requests(monkeypatch):
    """Behave like etcd's gRPC proxy. A replay then cannot end after the last change of its keys."""
    monkeypatch.setattr(WatchStream, "request_progress", lambda _stream: None)


async def slow_history(cluster, monkeypatch):
    """Return a client of a store in which a replay of `app/` is silent for `REPLAY_S`."""
    client = cluster.client(timeout=TIMEOUT_S)
    await client.put("app/a", "kept")
    await client.put("app/b", "deleted")
    await client.delete("app/b")
    last = await client.put("other", "")
    loop = asyncio.get_running_loop()
    ends_at = loop.time() + REPLAY_S
    advance = WatchStream._advance_in_history

    def advance_late(stream, watch):
        if watch.next_revision < last.revision and loop.time() < ends_at:
            loop.call_later(1, stream.schedule, watch)
            return []
        return advance(stream, watch)

    monkeypatch.setattr(WatchStream, "_advance_in_history", advance_late)
    return client


async def test_a_live_key_is_replayed_only_up_to_its_last_put(virtual_cluster, monkeypatch):
    ignore_progress_requests(monkeypatch)
    client = virtual_cluster.client(timeout=TIMEOUT_S)
    for number, earlier in enumerate(itertools.product([None, b"old", b"new"], repeat=3)):
        key = f"key{number}"
        values = [None]
        for value in (*earlier, b"new"):
            await (client.put(key, value) if value else client.delete(key))
            await client.put("other", "")
            if value or values[-1]:
                values.append(value)

        assert [change.value async for change in client.history(key)] == values[1:]
        await client.rollback(key)
        restored = await client.get(key)
        assert (restored and restored.value) == next(value for value in reversed(values) if value != b"new")


async def test_a_replay_outlasts_the_timeout_and_shows_that_it_is_working(virtual_cluster, monkeypatch, caplog):
    client = await slow_history(virtual_cluster, monkeypatch)
    with caplog.at_level("INFO", "kvclient"):
        plan = await client.rollback("app/", prefix=True)
    assert [item.key for item in plan.differences] == [b"app/b"]
    assert 2 <= sum(record.name == "kvclient.api.history" for record in caplog.records) <= REPLAY_S


@pytest.mark.parametrize("fault", ["killed", "ignores progress requests"])
async def test_a_replay_that_cannot_end_fails(virtual_cluster, monkeypatch, fault):
    client = await slow_history(virtual_cluster, monkeypatch)
    rollback = asyncio.create_task(client.rollback("app/", prefix=True))
    await asyncio.sleep(1.5 * TIMEOUT_S)
    if fault == "killed":
        await virtual_cluster.kill(1)
    else:
        ignore_progress_requests(monkeypatch)
    with pytest.raises((DeadlineExceeded, Unavailable)):
        await asyncio.wait_for(rollback, 3 * TIMEOUT_S)
