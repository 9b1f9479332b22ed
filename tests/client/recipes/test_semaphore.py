"""Semaphores and read-write locks against kvstore and etcd."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import AsyncClient, Client, LeaseLost

from tests.waiting import WAIT_S, block_until


def contenders(client, name: str) -> int:
    return len({kv.lease for kv in client.scan(f"{name}/")})


@pytest.mark.slow
def test_semaphore_admits_its_limit_in_arrival_order(endpoint) -> None:
    with Client(endpoint, timeout=WAIT_S) as client, ThreadPoolExecutor(5) as pool:
        semaphore, entered, leave = client.semaphore("s", 2), [], [threading.Event() for _ in range(5)]

        def hold(number: int) -> int:
            with semaphore as permit:
                assert semaphore.fencing_token == permit.fencing_token
                entered.append(number)
                assert leave[number].wait(WAIT_S)
                return permit.fencing_token

        holders = []
        for number in range(5):
            holders.append(pool.submit(hold, number))
            block_until(lambda: contenders(client, "s") == len(holders) and len(entered) >= min(len(holders), 2))
        assert not semaphore.acquire(blocking=False)
        for admitted, number in enumerate((1, 0, 3), start=2):  # not always the oldest holder
            assert entered == list(range(admitted))
            leave[number].set()
            block_until(lambda admitted=admitted: len(entered) > admitted)
        for event in leave:
            event.set()
        tokens = [holder.result() for holder in holders]
        assert tokens == sorted(set(tokens))
        assert client.list_leases() == ()


def test_permits_can_be_taken_and_returned_one_by_one(client) -> None:
    semaphore = client.semaphore("s", 2, timeout=0.1)
    assert [semaphore.acquire(blocking=False) for _ in range(3)] == [True, True, False]
    assert not semaphore.acquire()
    semaphore.release()
    semaphore.release()
    assert contenders(client, "s") == 0
    with pytest.raises(RuntimeError):
        semaphore.release()
    with pytest.raises(ValueError, match="limit"):
        client.semaphore("s", 0)
    client.put("s/data", "")
    assert semaphore.acquire()


async def test_lost_permit_cancels_its_block_and_admits_the_next(endpoint) -> None:
    async with AsyncClient(endpoint) as client:
        semaphore, waiters = client.semaphore("s", 2, ttl=2), []

        async def hold_until_lost() -> None:
            async with semaphore as permit:
                assert await semaphore.acquire()  # leaving the block must not return this one
                waiters.append(asyncio.create_task(semaphore.acquire(timeout=WAIT_S)))
                await client.revoke_lease(permit.lease_id)
                await asyncio.sleep(WAIT_S)

        with pytest.raises(LeaseLost):
            await hold_until_lost()
        assert await waiters[0]
        assert len({kv.lease for kv in await client.get("s/", prefix=True)}) == 2


def test_readers_share_but_do_not_pass_a_waiting_writer(endpoint) -> None:
    with Client(endpoint, timeout=WAIT_S) as client, ThreadPoolExecutor(2) as pool:
        lock = client.rwlock("rw")
        writer, late_reader = lock.write(), lock.read()
        with lock.read() as first, lock.read():
            writing = pool.submit(writer.acquire)
            block_until(lambda: contenders(client, "rw") == 3)
            assert not lock.read().acquire(blocking=False)
            reading = pool.submit(late_reader.acquire)
            block_until(lambda: contenders(client, "rw") == 4)
            assert not writing.done()
        assert writing.result()
        assert not lock.read().acquire(blocking=False)
        assert not reading.done()
        writer.release()
        assert reading.result()
        assert first.fencing_token < writer.fencing_token < late_reader.fencing_token
        assert not client.lock("rw").acquire(blocking=False)


def test_semaphore_and_lock_of_one_name_exclude_each_other(client) -> None:
    semaphore, lock = client.semaphore("s", 3), client.lock("s")
    with lock:
        assert not semaphore.acquire(blocking=False)
    with semaphore:
        assert not lock.acquire(blocking=False)
