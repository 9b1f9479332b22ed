"""Work queues against kvstore and etcd."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from kvclient import JSON, AsyncClient, Client, ClientClosed, LeaseLost, QueueEmpty

from tests.waiting import WAIT_S


@pytest.fixture
def client(endpoint):
    with Client(endpoint, timeout=WAIT_S) as client:
        yield client


def test_jobs_are_taken_in_order_and_leave_nothing_behind(client) -> None:
    queue = client.namespace("app/", values=JSON).queue("q")
    ids = [queue.put({"n": number}) for number in range(12)]
    jobs = [queue.get(timeout=0) for _ in ids]
    assert [(job.job_id, job.value, job.attempt) for job in jobs] == [(id_, {"n": n}, 1) for n, id_ in enumerate(ids)]
    with pytest.raises(QueueEmpty):
        queue.get(timeout=0)
    assert queue.size() == 12
    for job in jobs:
        with job:
            pass
    assert [kv.key for kv in client.get("", prefix=True)] == [b"app/q/sequence"]
    assert client.list_leases() == ()


def test_failing_job_returns_to_the_front_and_is_then_set_aside(client) -> None:
    queue = client.queue("q", attempts=2)
    bad, _ = queue.put("bad"), queue.put("good")
    for attempt in (1, 2):
        with suppress(ZeroDivisionError), queue.get() as job:
            assert (job.value, job.attempt) == (b"bad", attempt)
            raise ZeroDivisionError
    assert (queue.failed(), queue.size()) == ({bad: b"bad"}, 1)
    assert (queue.retry(bad), queue.retry(bad), queue.discard(bad)) == (True, False, False)
    with queue.get() as job:
        assert (job.value, job.attempt) == (b"bad", 1)


def test_job_of_a_dead_worker_goes_to_a_waiting_one_until_it_is_set_aside(client) -> None:
    queue = client.queue("q", attempts=2)
    job_id = queue.put("job")
    first = queue.get()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(queue.get, timeout=WAIT_S)
        client.revoke_lease(first.lease_id)
        second = waiting.result()
    with pytest.raises(LeaseLost):
        first.finish()
    assert (second.attempt, queue.size()) == (2, 1)
    client.revoke_lease(second.lease_id)
    with pytest.raises(QueueEmpty):
        queue.get(timeout=0)
    assert queue.failed() == {job_id: b"job"}
    assert queue.discard(job_id)


@pytest.mark.slow
def test_each_job_goes_to_one_of_many_workers(client, endpoint) -> None:
    for number in range(40):
        client.queue("q").put(str(number))

    def work(_: int) -> list[int]:
        done = []
        with Client(endpoint, timeout=WAIT_S) as own, suppress(QueueEmpty):
            while True:
                with own.queue("q").get(timeout=0) as job:
                    done.append(int(job.value))
        return done

    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(work, range(8)))
    assert all(done == sorted(done) for done in results)
    assert sorted(number for done in results for number in done) == list(range(40))


async def test_asyncio_worker(endpoint) -> None:
    async with AsyncClient(endpoint) as client:
        queue, has_started = client.queue("q"), asyncio.Event()

        async def work_for_ever() -> None:
            async with queue.get():
                has_started.set()
                await asyncio.sleep(WAIT_S)

        worker = asyncio.create_task(work_for_ever())
        await queue.put("job")
        await has_started.wait()
        worker.cancel()
        async with queue.get(timeout=WAIT_S) as job:
            assert (job.value, job.attempt) == (b"job", 2)
        await queue.put("next")
        await (await queue.get()).finish()
        assert await queue.size() == 0
        with pytest.raises(QueueEmpty):
            await queue.get(timeout=1)


def test_shell_commands(cli) -> None:
    job_id = cli.ok("queue", "put", "q", "-", stdin=b"job").strip()
    assert cli("queue", "get", "--attempts", "1", "q", "--", "grep", "-q", "other").code == 1
    assert cli.ok("queue", "failed", "q") == job_id + b"\tjob\n"
    cli.ok("queue", "retry", "q", job_id.decode())
    cli.ok("queue", "put", "q", "second")
    cli.ok("queue", "get", "q", "--", "grep", "-q", "job")
    assert cli.ok("queue", "size", "q") == b"1\n"
    assert cli.ok("queue", "get", "q") == b"second\n"
    assert cli("queue", "get", "--wait", "0", "q").code == 1


async def test_workers_that_share_a_queue_get_distinct_jobs_in_order(endpoint) -> None:
    async with AsyncClient(endpoint, timeout=WAIT_S) as client:
        queue = client.queue("q")
        ids = await asyncio.gather(*(queue.put("job") for _ in range(20)))
        jobs = await asyncio.gather(*(queue.get(timeout=0) for _ in range(15)))
        assert sorted(job.job_id for job in jobs) == sorted(ids)[:15]
        waiting = asyncio.ensure_future(client.queue("empty").get())
        await asyncio.sleep(0)
    with pytest.raises(ClientClosed):
        await waiting
