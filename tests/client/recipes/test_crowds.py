"""Many contenders for one lock: their cost grows with their number, and the lock's rules hold."""

import asyncio
import random
from collections import Counter
from contextlib import AsyncExitStack

import pytest
from kvclient import AsyncClient, LeaseLost, NotAcquired
from kvclient._connection import calls
from kvclient.api import watch

from tests.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

CROWD = 40
TTL_S = 600  # so that no renewal adds to the counts
KINDS = {
    "lock": lambda client, **options: client.lock("q", ttl=TTL_S, **options),
    "permit": lambda client, **options: client.semaphore("q", 2, ttl=TTL_S, **options),
    "reader": lambda client, **options: client.rwlock("q", ttl=TTL_S, **options).read(),
}


@pytest.fixture
def work(monkeypatch) -> Counter[str]:
    """Count the keys that clients receive, in events and in reads, and the keys of the ranges that they read."""
    counts: Counter[str] = Counter()
    parse_event, parse_range = watch._parse_event, calls._parse_range

    def count_event(*args):
        counts["received"] += 1
        return parse_event(*args)

    def count_range(response, **options):
        counts.update(received=len(response.kvs), examined=response.count)
        return parse_range(response, **options)

    monkeypatch.setattr(watch, "_parse_event", count_event)
    monkeypatch.setattr(calls, "_parse_range", count_range)
    return counts


async def wait_for_queue(client: AsyncClient, length: int) -> None:
    async with asyncio.timeout(WAIT_S):
        while len(await client.list_leases()) < length:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def pass_through(holder) -> None:
    async with holder:
        pass


async def queue_up(client: AsyncClient, holders: list) -> list[asyncio.Task]:
    """Start a task for each of `holders`, and wait until all are in the queue."""
    length = len(await client.list_leases()) + len(holders)
    tasks = [asyncio.create_task(pass_through(holder)) for holder in holders]
    await wait_for_queue(client, length)
    return tasks


@pytest.mark.parametrize("kind", KINDS)
async def test_tasks_of_one_client_cost_a_few_keys_each(endpoint, work, kind):
    async with AsyncClient(endpoint, timeout=WAIT_S) as client:
        async with client.lock("q", ttl=TTL_S):
            tasks = await queue_up(client, [KINDS[kind](client) for _ in range(100)])
        await asyncio.gather(*tasks)
        assert max(work.values()) < 10 * len(tasks)
        await until(lambda: not client._connections.has_background_tasks)
        assert not client._connections.queue_caches


async def test_readers_that_arrive_one_by_one_cost_a_few_keys_each(endpoint, work):
    async with AsyncClient(endpoint, timeout=WAIT_S) as client:
        readers = [KINDS["reader"](client) for _ in range(100)]
        for reader in readers:
            assert await reader.acquire(blocking=False)
        assert max(work.values()) < 10 * len(readers)


async def test_waiters_with_a_client_each_receive_few_keys(endpoint, work):
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(AsyncClient(endpoint, timeout=WAIT_S)) for _ in range(100)]
        async with clients[0].lock("q", ttl=TTL_S):
            tasks = await queue_up(clients[0], list(map(KINDS["permit"], clients)))
        await asyncio.gather(*tasks)
        assert work["received"] < 50 * len(tasks)


async def test_observer_of_an_election_receives_a_few_keys_for_each_leader(endpoint, work):
    async with AsyncClient(endpoint, timeout=WAIT_S) as client:
        leases = [(await client.grant_lease(TTL_S)).lease_id for _ in range(100)]
        for lease in leases:
            await client.put(f"q/{lease:x}", "", lease=lease)
        observer = client.election("q").observe()
        for lease in leases:
            assert (await anext(observer)).lease == lease
            await client.revoke_lease(lease)
        assert await anext(observer) is None
        await observer.close()
        assert work["received"] < 10 * len(leases)


async def test_crowd_is_admitted_in_order_and_within_the_limits(endpoint):
    rng = random.Random(1)
    kinds = [kind for _ in range(20) for kind in [rng.choice(list(KINDS))] * rng.randint(1, 5)]
    present: dict[int, str] = {}  # the kinds of the contenders that have not begun to leave, by arrival
    most_at_once: Counter[str] = Counter()
    tokens = {}

    async def contend(number: int, kind: str, client: AsyncClient) -> None:
        async with KINDS[kind](client) as held:
            ahead = [other for earlier, other in present.items() if earlier < number]
            assert set(ahead) <= {kind}
            assert len(ahead) < {"lock": 1, "permit": 2, "reader": len(kinds)}[kind]
            most_at_once[kind] = max(most_at_once[kind], len(ahead) + 1)
            tokens[number] = held.fencing_token
            await asyncio.sleep(rng.uniform(0.02, 0.05))
            del present[number]

    async with AsyncClient(endpoint, timeout=WAIT_S) as crowded, AsyncClient(endpoint, timeout=WAIT_S) as other:
        tasks = []
        async with other.lock("q", ttl=TTL_S):
            for number, kind in enumerate(kinds):
                present[number] = kind
                tasks.append(asyncio.create_task(contend(number, kind, crowded if number % 7 else other)))
                await wait_for_queue(other, number + 2)
        await asyncio.gather(*tasks)
    assert sorted(tokens, key=tokens.get) == list(range(len(kinds)))
    assert most_at_once["permit"] == 2
    assert most_at_once["reader"] > 2


@pytest.mark.parametrize("kind", KINDS)
async def test_contender_in_a_crowd_gives_up_in_time(endpoint, kind):
    async with AsyncClient(endpoint, timeout=WAIT_S) as client:
        async with client.lock("q", ttl=TTL_S):
            tasks = await queue_up(client, [KINDS[kind](client) for _ in range(CROWD)])
            assert not await KINDS[kind](client).acquire(blocking=False)
            with pytest.raises(NotAcquired, match="held by"):
                await pass_through(KINDS[kind](client, timeout=0.5))
            tasks.pop(3).cancel()
        await asyncio.gather(*tasks)
        assert await client.list_leases() == ()


async def test_overwritten_key_blocks_a_crowd_until_its_lease_ends(endpoint):
    async with AsyncClient(endpoint, timeout=WAIT_S) as client:
        lease = await client.grant_lease(TTL_S)
        key = f"q/{lease.lease_id:x}"
        await client.put(key, "", lease=lease)
        tasks = await queue_up(client, [KINDS["reader"](client) for _ in range(CROWD)])
        await client.put(key, "overwritten")
        done, _ = await asyncio.wait(tasks, timeout=2)
        assert not done
        await client.revoke_lease(lease)
        await asyncio.wait_for(asyncio.gather(*tasks), WAIT_S)


async def test_waiter_is_not_admitted_by_a_copy_that_has_missed_its_deletion(endpoint, monkeypatch):
    deliver = watch._WatchTask._deliver

    async def deliver_only_the_release(task, events) -> None:
        await deliver(task, tuple(event for event in events if event.key == holder.key))

    async with AsyncClient(endpoint, timeout=WAIT_S) as client:
        async with client.lock("q", ttl=TTL_S) as holder:
            readers = [KINDS["reader"](client) for _ in range(CROWD)]
            tasks = await queue_up(client, readers)
            assert not await KINDS["reader"](client).acquire(blocking=False)  # so the copy has all the readers
            monkeypatch.setattr(watch._WatchTask, "_deliver", deliver_only_the_release)
            await client.delete(readers[-1].key)
        with pytest.raises(LeaseLost):
            await tasks.pop()
        await asyncio.gather(*tasks)
