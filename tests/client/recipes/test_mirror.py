"""A mirror (a local copy of a key prefix) converges after every fault and never understates its staleness.

A mirror reads the prefix, follows it with a watch, and checks every `check_interval` seconds that it is up to date. Its
`staleness` is the number of seconds since it was last known to be up to date.
"""

import asyncio
import random
import time

import pytest
from kvclient import AsyncClient, Client, Delete, KvError, Put, UndecodableValue
from kvclient._connection import calls
from kvclient.api.watch import _has_reliable_progress
from kvclient.types import AsyncWatch

from tests.seeds import seeds
from tests.waiting import WAIT_S, block_until, until


@pytest.mark.kv_cluster(nodes=1)
def test_confirms_freshness_without_reading_the_prefix(kv_client, monkeypatch):
    # Keep the mirror from giving up on a slow watch and reading the prefix again.
    monkeypatch.setattr("kvclient.recipes.mirror._WATCH_STALL_TIMEOUT_S", WAIT_S)
    with kv_client.mirror("c/", check_interval=0.01) as mirror:
        ranges, original = [], calls._range_request
        monkeypatch.setattr(calls, "_range_request", lambda keys: ranges.append(keys) or original(keys))
        revision, written_at = kv_client.put("elsewhere", "").revision, time.monotonic()
        # Wait until the mirror reports that its contents are newer than the write.
        block_until(lambda: time.monotonic() - written_at > mirror.staleness)
        assert mirror.revision == revision
        assert not any(keys.range_end for keys in ranges), "the mirror read only single keys"


def test_distrusts_progress_responses_of_old_etcd_releases():
    # Older releases can report that a watch has reached a revision before they have sent all events up to it.
    assert all(map(_has_reliable_progress, ["3.4.31", "3.5.13", "3.6.0-rc.1", "3.10.0"]))
    assert not any(map(_has_reliable_progress, ["3.4.23", "3.5.0", "3.5.12", ""]))


def test_applies_each_transaction_atomically(client):
    # Write enough keys that the mirror needs several requests to read them.
    client.txn().then(*(Put(f"c/{number}", "old") for number in range(120))).commit()
    with client.mirror("c/", check_interval=0.01) as mirror:
        before = mirror.snapshot()
        revision = client.txn().then(Delete("c/1", prefix=True), Put(b"c/\xff", "new")).commit().revision
        while (snapshot := mirror.snapshot()).revision < revision:
            assert len(snapshot) == 120
        # The transaction added one key and deleted 31: c/1, c/10 to c/19, and c/100 to c/119.
        assert (len(before), len(snapshot), mirror.get(b"\xff"), mirror.get("1")) == (120, 90, b"new", None)
        assert not mirror.wait_for(revision + 1, timeout=0.03)
        assert mirror.wait_for(client.put("elsewhere", "").revision, timeout=WAIT_S)
    assert mirror.get("2") == b"old"


async def test_reads_the_prefix_again_after_compaction(endpoint, monkeypatch):
    may_watch, start = asyncio.Event(), AsyncWatch._start

    async def start_late(watch):
        await may_watch.wait()
        await start(watch)

    monkeypatch.setattr(AsyncWatch, "_start", start_late)
    async with AsyncClient(endpoint) as client:
        await client.put("old", "")
        async with client.mirror("", check_interval=3600) as mirror:
            await client.delete("old")
            await client.maintenance.compact((await client.put("new", "")).revision)
            may_watch.set()
            await until(lambda: list(mirror) == ["new"])


@pytest.mark.slow
@pytest.mark.parametrize(("change", "expected"), [(Put("k", "2"), {"k": b"2"}), (Delete("k"), {})])
async def test_silent_watch_is_not_mistaken_for_freshness(endpoint, monkeypatch, change, expected):
    # Make the mirror give up quickly on a watch that is behind and delivers nothing.
    monkeypatch.setattr("kvclient.recipes.mirror._WATCH_STALL_TIMEOUT_S", 0.01)
    monkeypatch.setattr("kvclient.api.watch._WatchTask._deliver", lambda *_: asyncio.sleep(0))
    async with AsyncClient(endpoint) as client:
        await client.put("k", "1")
        async with client.mirror("", check_interval=0.01) as mirror:
            await client.txn().then(change).commit()
            changed_at = time.monotonic()
            await until(lambda: time.monotonic() - changed_at > mirror.staleness)
            assert mirror == expected, "the mirror claims to be newer than the change"


@pytest.mark.slow
def test_serves_old_contents_without_a_quorum_and_recovers(kv_cluster, kv_client):
    kv_client.put("k", "1")
    with Client(kv_cluster.endpoints, timeout=WAIT_S) as client:
        mirror = client.mirror("", check_interval=0.05, timeout=8)
        assert mirror["k"] == b"1"
        kv_cluster.partition(1, 2, 3)  # isolates every node
        partitioned_at = time.monotonic()
        opened_during_partition = client.mirror("", timeout=8)
        with pytest.raises(KvError):
            opened_during_partition.get("k")
        block_until(lambda: mirror.error is not None)
        assert time.monotonic() - partitioned_at <= mirror.staleness
        assert mirror["k"] == b"1"
        kv_cluster.heal()
        kv_client.put("k", "2", timeout=WAIT_S)
        block_until(lambda: mirror["k"] == b"2" and mirror.error is None and mirror.staleness < 1)
        assert opened_during_partition["k"] == b"2"
    assert mirror["k"] == b"2"


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("seed", seeds([0], "generated"))
async def test_each_key_keeps_its_last_good_value(virtual_cluster, seed):
    rng, client = random.Random(seed), virtual_cluster.client()
    good, bad = {}, set()
    async with client.namespace("config/", values="json").mirror("", check_interval=0.1) as mirror:
        for number in range(100):
            key, value = rng.choice("abc"), rng.choice([number, number, None, b"1O", b"", b"\xff"])
            bad.discard(key)
            if value is None:
                good.pop(key, None)
                result = await client.delete(f"config/{key}")
            elif isinstance(value, int):
                good[key] = value
                result = await client.put(f"config/{key}", str(value))
            else:
                bad.add(key)
                result = await client.put(f"config/{key}", value)
            assert await mirror.wait_for(result.revision)
            assert dict(mirror) == good
            assert mirror.error.key.decode().removeprefix("config/") in bad if bad else mirror.error is None
            if key in bad - good.keys():
                with pytest.raises(UndecodableValue, match=f"config/{key}"):
                    mirror.get(key, 7)
            else:
                assert mirror.get(key, 7) == good.get(key, 7)


def test_typo_keeps_a_good_value_that_nobody_has_read(client):
    with client.namespace("", values="json").mirror("config/") as mirror:
        client.put("config/limit", "10")
        assert mirror.wait_for(client.put("config/limit", "1O").revision)
        assert (mirror.get("limit", 7), mirror.error.key) == (10, b"config/limit")


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("is_outage", [False, True])
async def test_resumed_mirror_is_current_or_soon_says_that_it_is_not(virtual_cluster, is_outage):
    client = virtual_cluster.client(timeout=600)
    await client.put("k", "old")
    others = asyncio.all_tasks()
    async with client.mirror("") as mirror:
        for task in asyncio.all_tasks() - others:  # as when an event loop ends
            if client._connections.is_running(task):
                task.cancel()
        await client.put("k", "new")
        if is_outage:
            await virtual_cluster.kill(1)
        assert mirror.error is not None
        async with asyncio.timeout(1.1):
            await mirror
        if is_outage:
            assert mirror["k"] == b"old"
            assert mirror.error is not None
            await virtual_cluster.restart(1)
            await until(lambda: mirror.error is None)
        assert mirror["k"] == b"new"
        assert mirror.error is None
