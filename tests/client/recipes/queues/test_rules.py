"""The rules of queues for time, attempts and waiting, and the calls that operate a queue."""

import asyncio
import json
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from kvclient import Client, ClientClosed, JobLost, QueueEmpty
from kvclient._connection import calls
from kvclient.errors import RollbackTooLarge

import kvstore
from kvstore.api.queues import QueueService
from tests.client.recipes.queues.helpers import WallClocks, in_new_process, kill, start_waiting
from tests.waiting import WAIT_S

one_node = pytest.mark.kv_cluster(nodes=1)
HOURS = 3600


@pytest.fixture
def clocks(virtual_cluster, monkeypatch) -> WallClocks:
    return WallClocks(virtual_cluster, monkeypatch)


async def seconds_until_taken(queue, *, since: float) -> float:
    await (await queue.get(timeout=WAIT_S)).finish()
    return time.monotonic() - since


async def assert_empty(queue, *, timeout: float = 0) -> None:
    with pytest.raises(QueueEmpty):
        await queue.get(timeout=timeout)


# Durations do not follow the wall clock


@one_node
@pytest.mark.parametrize("step_s", [30, -30, 2 * HOURS, -2 * HOURS])
async def test_step_of_the_clock_moves_no_claim_delay_backoff_or_period(virtual_cluster, clocks, step_s) -> None:
    worker, other, start = in_new_process(virtual_cluster), virtual_cluster.client(), time.monotonic()
    await worker.queue("claim").put("job")
    job = await worker.queue("claim").get()
    await other.queue("delay").put("job", delay=2)
    await other.queue("backoff", backoff=3).put("job")
    await (await other.queue("backoff").get()).fail()
    await other.queue("period").schedule("s", "job", every=4)
    clocks.set_error(step_s)
    await assert_empty(other.queue("claim"))
    times = [await seconds_until_taken(other.queue(name), since=start) for name in ("delay", "backoff", "period")]
    assert times == pytest.approx([2, 3, 4], abs=0.3)
    await job.finish()


@one_node
async def test_node_that_starts_with_a_slow_clock_keeps_a_long_delay(virtual_cluster, clocks) -> None:
    queue = virtual_cluster.client().queue("q")
    await queue.put("before", delay=HOURS)
    clocks.set_error(-2 * HOURS)
    await virtual_cluster.restart(1)
    await queue.put("meanwhile", delay=HOURS)
    await assert_empty(queue, timeout=1)
    clocks.set_error(0)
    await assert_empty(queue, timeout=2)
    assert [job.due_in_s async for job in queue.jobs()] == pytest.approx([HOURS, HOURS], abs=10)


@pytest.mark.slow
@pytest.mark.parametrize("is_leader_unset", [False, True])
async def test_delay_passes_when_one_of_two_running_nodes_has_no_time(virtual_cluster, clocks, is_leader_unset) -> None:
    leader, (follower, down) = virtual_cluster.leader, virtual_cluster.followers
    await virtual_cluster.kill(down)
    clocks.set_error(-time.time(), leader if is_leader_unset else follower)
    await asyncio.sleep(2)
    for node in (leader, follower):
        queue, start = virtual_cluster.client(node).queue("q"), time.monotonic()
        await queue.put("job", delay=1)
        assert await seconds_until_taken(queue, since=start) == pytest.approx(1, abs=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("_", [pytest.param(n, marks=pytest.mark.kv_cluster(nodes=n), id=f"{n} nodes") for n in (1, 3)])
async def test_delay_passes_while_the_store_is_closed_but_not_by_an_earlier_step(virtual_cluster, clocks, _) -> None:
    queue, nodes = virtual_cluster.client().queue("q"), virtual_cluster.node_ids
    await queue.put("soon", delay=50), await queue.put("later", delay=HOURS)
    clocks.set_error(2 * HOURS)
    await asyncio.sleep(3)
    await virtual_cluster.kill(*nodes)
    asyncio.get_running_loop().block(60)
    await virtual_cluster.restart(*nodes)
    await virtual_cluster.settled()
    assert (await queue.get(timeout=0)).value == b"soon"
    await assert_empty(queue)


@pytest.mark.slow
async def test_delay_spans_a_change_of_leader_and_a_step(virtual_cluster, clocks) -> None:
    queue, start = virtual_cluster.client().queue("q"), time.monotonic()
    await queue.put("job", delay=6)
    await asyncio.sleep(2)
    await virtual_cluster.kill(virtual_cluster.leader)
    clocks.set_error(HOURS)
    assert await seconds_until_taken(queue, since=start) == pytest.approx(6, abs=0.3)


@one_node
async def test_stall_of_the_node_takes_no_job_from_its_worker(virtual_cluster) -> None:
    queue, other = (virtual_cluster.client().queue("q", ttl=2) for _ in range(2))
    await queue.put("job")
    job = await queue.get()
    job._claim.end()  # so that the other worker is first
    asyncio.get_running_loop().block(5)
    await assert_empty(other)
    await job.finish()


# A job pays only for its own failures, and for all of them


@one_node
@pytest.mark.parametrize(("healthy", "attempts"), [(3, 5), pytest.param(15, 5, marks=pytest.mark.slow), (3, 1)])
@pytest.mark.parametrize("position", [0, -1])
async def test_only_the_job_that_kills_its_workers_is_set_aside(virtual_cluster, healthy, attempts, position) -> None:
    queue = virtual_cluster.client().queue("q", attempts=attempts)
    values, deaths, finished = [b"healthy"] * healthy, 0, 0
    values.insert(0 if position == 0 else healthy, b"deadly")
    ids = [await queue.put(value) for value in values]
    while await queue.size():
        worker, jobs = in_new_process(virtual_cluster), []
        with suppress(QueueEmpty):
            while True:  # prefetch all
                jobs.append(await worker.queue("q", ttl=1).get(timeout=0))
        if any(job.value == b"deadly" for job in jobs):
            deaths += 1
            await kill(worker)
            await asyncio.sleep(1.1)
        else:
            finished += len([await job.finish() for job in jobs])
    assert (list(await queue.failed()), finished, deaths) == ([ids[position]], healthy, max(attempts, 2))


@one_node
async def test_job_that_dies_alone_uses_an_attempt_each_time(virtual_cluster) -> None:
    queue = virtual_cluster.client().queue("q", attempts=2)
    job_id = await queue.put("deadly")
    for attempt in (1, 2):
        worker = in_new_process(virtual_cluster)
        assert (await worker.queue("q", ttl=1).get()).attempt == attempt
        await kill(worker)
    await assert_empty(queue, timeout=2)
    assert "died" in (await queue.failed())[job_id].error


@one_node
async def test_busy_worker_drains_for_a_suspect_and_then_runs_it_alone(virtual_cluster) -> None:
    dead, worker = in_new_process(virtual_cluster), virtual_cluster.client()
    queue, other = worker.queue("q"), worker.queue("other")
    for name in ("q", "beside"):
        await dead.queue(name, attempts=1).put(name)
        await dead.queue(name, ttl=1).get()
    await kill(dead)
    await other.put("long"), await other.put("next")
    long = await other.get()
    suspect = await start_waiting(queue)
    await asyncio.sleep(2)
    await assert_empty(other, timeout=2)
    assert not suspect.done()
    await long.finish()
    async with await suspect:
        await assert_empty(other, timeout=1)
    assert (await other.get(timeout=0)).value == b"next"


@one_node
async def test_overrun_counts_even_beside_other_jobs(virtual_cluster) -> None:
    client = virtual_cluster.client()
    queue = client.queue("q")
    await queue.put("long")
    job_id = await client.queue("q", attempts=1, time_limit=1).put("hangs")
    long, _ = await queue.get(), await queue.get()
    await assert_empty(virtual_cluster.client().queue("q"), timeout=1.2)
    assert (list(await queue.failed()), long.is_held) == ([job_id], True)


@one_node
async def test_clients_of_one_event_loop_count_as_one_worker(virtual_cluster) -> None:
    queue, clients = in_new_process(virtual_cluster).queue("q", attempts=1), []
    for _ in range(2):
        await queue.put("job")
        clients.append(virtual_cluster.client())
        await clients[-1].queue("q", ttl=1).get()
    for client in clients:
        await kill(client)
    for _ in clients:
        await (await queue.get(timeout=WAIT_S)).finish()


KILLER = """
import os, sys, threading, time
from kvclient import Client

def work():
    with Client(sys.argv[1], timeout=60) as client:
        while True:
            with client.queue("q", ttl=2).get() as job:
                if job.value == b"deadly":
                    time.sleep(0.3)
                    os._exit(1)
                time.sleep(1)

for _ in range(4):
    threading.Thread(target=work).start()
"""


@pytest.mark.slow
def test_clients_of_one_process_count_as_one_worker(tmp_path) -> None:
    with kvstore.open(tmp_path / "data", timeout=WAIT_S) as store:
        queue = store.queue("q", attempts=1)
        ids = [queue.put(value) for value in ("deadly", "a", "b", "c")]
        while len(queue):
            with subprocess.Popen([sys.executable, "-c", KILLER, store.endpoints[0]]) as process:
                while process.poll() is None and len(queue):
                    time.sleep(0.05)
                process.kill()
        assert list(queue.failed()) == ids[:1]


def test_closing_a_client_releases_its_jobs_in_their_order(server, client) -> None:
    queue = client.queue("q", attempts=1)
    ids = [queue.put("job") for _ in range(3)]
    with Client(server.endpoint, timeout=WAIT_S) as worker:
        jobs = [worker.queue("q").get() for _ in range(2)]
    with pytest.raises(ClientClosed):
        jobs[0].finish()
    taken = [queue.get(timeout=0) for _ in ids]
    assert [(job.job_id, job.attempt, job.is_redelivered) for job in taken] == [(i, 1, i != ids[2]) for i in ids]


class Abort(BaseException):
    pass


@pytest.mark.parametrize(
    ("error", "runs"),
    [
        (Abort(), 2),
        (BaseExceptionGroup("", [KeyboardInterrupt(), ValueError()]), 2),
        (GeneratorExit(), 3),
        (asyncio.CancelledError(), 3),
        (BaseExceptionGroup("", [KeyboardInterrupt()]), 9),
    ],
    ids=repr,
)
def test_only_an_interruption_is_free(client, error, runs) -> None:
    queue, count = client.queue("q", attempts=2, backoff=0), 0
    queue.put("job")
    while len(queue) and count < 9:
        with pytest.raises(type(error)), queue.get(timeout=0):
            raise error
        count += 1
    assert count == runs


@one_node
@pytest.mark.parametrize("is_same_client", [True, False])
async def test_job_that_blocks_the_loop_is_not_taken_again_on_it(virtual_cluster, monkeypatch, is_same_client) -> None:
    monkeypatch.setattr("kvstore.replica.steady_time.SteadyTime.note_running", lambda _: None)  # the node runs on
    client = virtual_cluster.client()
    queue = client.queue("q", ttl=1)
    await queue.put("blocks"), await queue.put("other", delay=2)
    async with queue.get():
        waiting = await start_waiting((client if is_same_client else virtual_cluster.client()).queue("q"))
        queue._claims._renewer.cancel()  # so that the other task is first
        asyncio.get_running_loop().block(3)
        assert (await waiting).value == b"other"


@one_node
async def test_options_stay_with_the_job(virtual_cluster) -> None:
    client = virtual_cluster.client()
    worker = client.queue("q", attempts=9, backoff=100)
    await client.queue("q", attempts=1).put("once")
    await client.queue("q", attempts=2, backoff=0, time_limit=7).schedule("s", "twice", every=1)
    await client.queue("q").put("by the worker's")
    await asyncio.sleep(1.1)
    await worker.unschedule("s")
    seen = []
    for _ in range(4):
        await (job := await worker.get(timeout=0)).fail()
        seen.append((job.value, job.time_limit_s))
    assert seen == [(b"once", None), (b"by the worker's", None), (b"twice", 7), (b"twice", 7)]
    assert [job.state async for job in worker.jobs()] == ["delayed", "failed", "failed"]


# Waiting is free


@one_node
async def test_idle_workers_add_nothing_to_the_log(virtual_cluster) -> None:
    client, store = virtual_cluster.client(), virtual_cluster.node(1).store
    await client.queue("q").put("later", delay=HOURS)
    await client.queue("q").schedule("s", "later", every=HOURS)
    end = store.applied_end

    async def idle() -> None:
        for timeout in (0, 1, 1, 0):
            await assert_empty(client.queue("q"), timeout=timeout)
            with pytest.raises(QueueEmpty):
                await client.get_job([client.queue("q"), client.queue("r")], timeout=timeout)

    await asyncio.gather(*(idle() for _ in range(8)))
    assert store.applied_end == end


@one_node
async def test_worker_takes_from_the_first_of_its_queues_that_has_a_job(virtual_cluster, steps) -> None:
    client, producer = virtual_cluster.client().namespace("app/"), virtual_cluster.client().namespace("app/")
    queues = [client.queue(f"q{n}") for n in range(256)]
    waiting = asyncio.ensure_future(client.get_job(queues))
    await asyncio.sleep(0.1)
    await producer.txn().then(*(producer.queue("q255").enqueue("low") for _ in range(3))).commit()
    names = [(await waiting).queue_name]
    await producer.queue("q7").put("high")
    names += [(await client.get_job(queues, timeout=0)).queue_name for _ in range(3)]
    assert (names, steps["TAKE"]) == (["q255", "q7", "q255", "q255"], 5)
    with pytest.raises(ValueError, match="this client"):
        client.get_job([producer.queue("q")])


def test_stop_wakes_waiting_threads_and_takes_nothing(client) -> None:
    queue, stop = client.queue("q"), threading.Event()
    with ThreadPoolExecutor(3) as pool:
        waits = [pool.submit(client.get_job, [queue], stop=stop) for _ in range(3)]
        stop.set()
        assert all(isinstance(wait.exception(WAIT_S), QueueEmpty) for wait in waits)
    queue.put("job")
    with pytest.raises(QueueEmpty, match="stopped"):
        queue.get(stop=stop)
    assert queue.stats().waiting == 1


@one_node
@pytest.mark.parametrize("is_node_down", [False, True])
async def test_stop_ends_a_wait_at_once(virtual_cluster, is_node_down) -> None:
    stop = asyncio.Event()
    waiting = asyncio.ensure_future(virtual_cluster.client().queue("q").get(stop=stop))
    await asyncio.sleep(1)
    if is_node_down:
        await virtual_cluster.kill(1)
        await asyncio.sleep(1)
    stop.set()
    with pytest.raises(QueueEmpty):
        await asyncio.wait_for(waiting, 0.2)


# Operating a queue


def fill(client, queue, count: int, **options) -> list[int]:
    txns = (client.txn().then(*(queue.enqueue(str(n), **options) for n in range(100))) for _ in range(count // 100))
    return [job_id for txn in txns for job_id in txn.commit().results]


def test_operations_on_many_jobs_go_by_pages(client, steps, monkeypatch) -> None:
    pages, read_page = [], QueueService._read_page
    monkeypatch.setattr(QueueService, "_read_page", lambda *arguments: pages.append(1) or read_page(*arguments))
    queue = client.queue("q")
    ids, delayed = fill(client, queue, 200), fill(client, queue, 200, delay=60)
    for _ in range(130):
        queue.get().fail("broken", retry=False)
    held = queue.get()
    assert ([(job.job_id, job.error) for job in queue.failed().values()], pages) == (
        [(i, "broken") for i in ids[:130]],
        [1],
    )
    listed = list(queue.jobs(page_size=100))
    assert (sorted(job.job_id for job in listed), len(pages)) == (ids + delayed, 1 + 4)
    assert [job.job_id for job in queue.jobs("delayed", page_size=7)] == delayed
    assert [(job.job_id, job.value) for job in queue.jobs("taken")] == [(held.job_id, b"30")]
    assert (queue.retry_all(), queue.purge("failed"), queue.purge()) == (130, 0, 399)
    assert (steps["RETRY_ALL"], steps["PURGE"]) == (2, 4)
    held.finish()
    assert [kv.key for kv in client.get("", prefix=True)] == [b"q/last-id"]


def test_schedules_that_are_not_due_cost_no_request_each(client, monkeypatch) -> None:
    for name in "abc":
        client.queue("q").schedule(name, "job", every=HOURS)
    reads, get = [], calls.get
    monkeypatch.setattr(calls, "get", lambda key, **options: reads.append(key) or get(key, **options))
    client.queue("q").schedule("d", "job", cron="@yearly")
    assert (len(client.queue("q").schedules()), reads) == (4, [b"q/schedules/d"])


def test_cancelled_job_no_longer_counts(client) -> None:
    queue = client.queue("q")
    failed, taken, waiting = (queue.put("job") for _ in range(3))
    delayed = queue.put("job", delay=60, unique="key")
    queue.get().fail(retry=False)
    job = queue.get()
    assert [queue.cancel(each) for each in (failed, taken, waiting, delayed, delayed, 0)] == [0, 0, 1, 1, 0, 0]
    assert len(queue) == 1
    assert queue.put("again", unique="key") != delayed
    job.finish()


@pytest.mark.parametrize("width", [2, 500])
def test_failed_job_keeps_a_bounded_traceback_with_the_members_of_a_group(client, width) -> None:
    def recurse(depth: int, error: Exception) -> Exception:
        if depth:
            return recurse(depth - 1, error)
        try:
            raise error
        except Exception as raised:
            return raised

    queue = client.queue("q", attempts=1)
    job_id = queue.put("job")
    with pytest.raises(ExceptionGroup), queue.get():
        raise ExceptionGroup("both", [recurse(3, KeyError("a" * width * 20)), *[recurse(3, OSError("b"))] * width])
    failed = queue.failed()[job_id]
    assert "KeyError" in failed.error
    assert "OSError: b" in failed.error
    assert "in recurse" in failed.traceback
    assert len(failed.error + failed.traceback) <= 4096


def test_idempotency_key_differs_between_queues_and_not_between_attempts(client) -> None:
    queues = [client.queue("a"), client.queue("b"), client.namespace("x/").queue("a")]
    assert len(set(client.txn().then(*(queue.enqueue("job") for queue in queues)).commit().results)) == 1
    jobs = [queue.get() for queue in queues]
    jobs[0].release()
    assert queues[0].get().idempotency_key == jobs[0].idempotency_key
    assert len({job.idempotency_key for job in jobs}) == 3


@one_node
@pytest.mark.parametrize("change", [{"every": 600}, {"every": 1}, {"cron": "0 3 29 2 *"}, None])
async def test_changing_an_overdue_schedule_keeps_its_due_job(virtual_cluster, change) -> None:
    async with virtual_cluster.client() as first:
        await first.queue("q").schedule("s", "old", every=1)
    await asyncio.sleep(1.5)
    queue = virtual_cluster.client().queue("q")
    await (queue.schedule("s", "new", **change) if change else queue.unschedule("s"))
    assert [job.value async for job in queue.jobs()] == [b"old"]


def test_large_rollback_of_a_queue_is_refused_without_advice_that_loses_jobs(client) -> None:
    queue = client.queue("q")
    revision = client.txn().then(*(queue.enqueue("job") for _ in range(70))).commit().revision
    queue.purge()
    with pytest.raises(RollbackTooLarge, match="whole queue") as raised:
        client.rollback("q/", revision, prefix=True)
    assert "narrower" not in str(raised.value)


def test_worker_whose_job_was_rolled_back_and_purged_has_lost_it(client) -> None:
    queue = client.queue("q")
    revision = client.txn().then(queue.enqueue("job")).commit().revision
    job = queue.get()
    client.rollback("q/", revision, prefix=True)
    assert queue.purge() == 1
    with pytest.raises(JobLost):
        job.finish()


def test_shell_operates_a_queue(cli) -> None:
    first, second = (cli.ok("queue", "put", "q", "job", "--attempts", n).strip().decode() for n in "15")
    later = cli.ok("queue", "put", "q", "later", "--delay", "60").strip().decode()
    assert cli("queue", "get", "q", "--", "sh", "-c", f'test "$KV_JOB_KEY" = q/{first} && exit 7').code == 7
    assert cli("queue", "get", "q", "--no-retry-code", "9", "--", "sh", "-c", "exit 9").code == 9
    listed = json.loads(cli.ok("-o", "json", "queue", "list", "q"))
    assert [(str(job["id"]), job["state"]) for job in listed] == [
        (later, "delayed"),
        (first, "failed"),
        (second, "failed"),
    ]
    assert cli.ok("queue", "list", "q", "--state", "failed", "--limit", "1").count(b"\n") == 1
    assert [cli("queue", "cancel", "q", later).code for _ in range(2)] == [0, 1]
    assert (cli.ok("queue", "retry-all", "q"), cli.ok("queue", "purge", "q")) == (b"2\n", b"2\n")
