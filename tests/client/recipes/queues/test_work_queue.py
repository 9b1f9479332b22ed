"""Job queues and schedules."""

import asyncio
import json
import os
import select
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest
from kvclient import (
    Client,
    ClientClosed,
    Compare,
    FailedPrecondition,
    Increment,
    InvalidArgument,
    JobLost,
    KvError,
    PermissionDenied,
    Put,
    QueueEmpty,
    ResourceExhausted,
    Unavailable,
    UnknownOutcome,
)
from kvclient._connection.session.engine import SessionEngine
from kvclient.errors import Code, Unsupported
from kvclient.recipes.schedules import next_due_ms
from kvclient.recipes.work_queue import AsyncJob, AsyncQueue, _Claim
from kvclient.types import Job, QueueStats

from kvstore.replica.cluster_clock import ClusterClock
from kvstore.state.limits import REQUEST_BYTES_MAX
from tests.client.recipes.queues.helpers import in_new_process, start_waiting
from tests.waiting import WAIT_S

QUOTA_BYTES = 1 << 19
one_node = pytest.mark.kv_cluster(nodes=1)
every_call_on_a_job = pytest.mark.parametrize(
    "call", [name for name, member in vars(Job).items() if callable(member) and not name.startswith("_")]
)


def test_jobs_are_taken_in_order_with_three_commands_and_leave_nothing_behind(client, steps) -> None:
    queue = client.namespace("app/").queue("q", ttl=3600, values="json")
    ids = [queue.put({"n": number}) for number in range(12)]
    jobs = [queue.get(timeout=0) for _ in ids]
    assert [(job.job_id, job.value, job.attempt) for job in jobs] == [(id_, {"n": n}, 1) for n, id_ in enumerate(ids)]
    assert len(queue) == 12
    for job in jobs:
        with job:
            assert job.is_held
    assert steps == {"ENQUEUE": 12, "TAKE": 12, "FINISH": 12, "RENEW": 1}  # when the first job got company
    assert not client.get("", prefix=True)


def test_transactions_add_and_finish_jobs_together_with_their_writes(client) -> None:
    app = client.namespace("app/")
    queue = app.queue("q", backoff=0)
    order = app.txn().when(Compare.absent("order")).then(Put("order", "x"), queue.enqueue("a"))
    first, second = order.commit(), order.commit()
    assert (first.succeeded, second.succeeded, len(queue)) == (True, False, 1)
    with queue.get() as job, pytest.raises(FailedPrecondition):
        job.finish(Put("sent", "no"), Increment("order"))
    assert app.get("sent") is None
    with queue.get(timeout=0) as job:
        assert (job.job_id, job.attempt) == (first.results[1], 2)
        assert job.finish(Increment("n", 3), Put("sent", "yes", ttl=60), queue.enqueue("b")).results[0] == 3
        with pytest.raises(RuntimeError):
            job.finish(Increment("n"))
    assert (app.get("n").value, app.get("sent").value, queue.get(timeout=0).value) == (b"3", b"yes", b"b")


@every_call_on_a_job
@pytest.mark.parametrize("error_type", [Unavailable, UnknownOutcome, KeyboardInterrupt, TypeError])
def test_job_runs_again_after_a_call_whose_error_the_block_caught(server, connect, monkeypatch, call, error_type):
    def refuse(*_) -> None:
        raise error_type(code=Code.UNAVAILABLE, message="", endpoint="") if issubclass(error_type, KvError) else Stop

    class Stop(BaseException):
        """Stands for Ctrl-C, which would also stop the event loop of the tests."""

    queue = connect(server.endpoint).queue("q", backoff=0)
    job_id = queue.put("job")
    with queue.get() as job, monkeypatch.context() as patch:
        patch.setattr(AsyncQueue, "_run", refuse)
        with pytest.raises(Stop if error_type is KeyboardInterrupt else error_type):
            getattr(job, call)(**{"no_such_argument": 1} if error_type is TypeError else {})
    job = queue.get(timeout=0)
    assert (job.job_id, job.attempt) == (job_id, 1 if call == "release" else 2)


@one_node
@every_call_on_a_job
async def test_job_runs_again_after_a_call_that_found_the_node_down(virtual_cluster, call) -> None:
    queue = virtual_cluster.client(timeout=1).queue("q", backoff=0, ttl=600)
    job_id = await queue.put("job")
    async with queue.get() as job:
        await virtual_cluster.kill(1)
        with pytest.raises(KvError):
            await getattr(job, call)()
        await virtual_cluster.restart(1)
        await virtual_cluster.settled()
    assert (await queue.get(timeout=0)).job_id == job_id


@one_node
@every_call_on_a_job
async def test_job_is_not_lost_whenever_a_call_is_cancelled(virtual_cluster, call) -> None:
    client = virtual_cluster.client()
    for passes in range(12):
        queue, result = client.queue(f"q{passes}", backoff=0), f"done{passes}"
        await queue.put("job")
        async with queue.get() as job:
            task = asyncio.create_task(getattr(job, call)(*[Put(result, "")] if call == "finish" else []))
            for _ in range(passes):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
        assert (await queue.stats()).waiting == (0 if await client.get(result) else 1)


def test_unique_key_is_free_again_once_its_job_is_taken(client) -> None:
    queue = client.queue("q")
    first = queue.put("a", unique="k")
    assert queue.put("b", unique="k") == first
    queue.get().release()
    assert queue.put("b", unique="k") == first
    with queue.get(timeout=0):
        second = queue.put("c", unique="k")
    assert (queue.put("d", unique="k"), queue.get(timeout=0).value, len(queue)) == (second, b"c", 1)


def test_ctrl_c_during_the_last_attempt_uses_no_attempt(client) -> None:
    queue = client.queue("q", attempts=1)
    queue.put("first"), queue.put("second")
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt), queue.get(timeout=0) as job:
            raise KeyboardInterrupt
        assert (job.value, job.attempt, queue.failed()) == (b"first", 1, {})


@pytest.mark.parametrize(("code", "failures"), [(None, 0), (0, 0), (1, 1), ("message", 1)])
def test_exit_fails_a_job_unless_it_reports_success(client, code, failures) -> None:
    queue = client.queue("q", attempts=1)
    queue.put("job")
    with pytest.raises(SystemExit), queue.get():
        raise SystemExit(code)
    assert (len(queue.failed()), len(queue)) == (failures, 1 - failures)


@one_node
async def test_job_that_always_times_out_lets_others_pass_and_is_set_aside(virtual_cluster) -> None:
    client, seen = virtual_cluster.client(), []
    slow, quick = [await client.queue("q").put(seconds) for seconds in "90"]
    for _ in range(4):
        with suppress(TimeoutError):
            async with asyncio.timeout(1), client.queue("q", attempts=2, backoff=0).get() as job:
                seen.append((job.job_id, job.attempt))
                await asyncio.sleep(int(job.value))
    assert seen == [(slow, 1), (quick, 1), (slow, 1), (slow, 2)]
    assert "CancelledError" in (await client.queue("q").failed())[slow].error


def test_largest_job_can_be_taken_failed_and_finished(client) -> None:
    queue, value = client.queue("q", attempts=1), bytes(REQUEST_BYTES_MAX - 18)
    with pytest.raises(InvalidArgument):
        queue.put(value + b"x")
    job_id = queue.put(value)
    queue.get().fail("\udc80é" * 10**6)
    assert queue.failed()[job_id].value == value
    assert (queue.retry(job_id), queue.retry(job_id), queue.discard(job_id)) == (True, False, False)
    with queue.get(timeout=0) as job:
        assert (job.value, job.attempt) == (value, 1)


def test_undecodable_job_is_set_aside_and_listed(client) -> None:
    job_id, queue = client.queue("q").put("{"), client.queue("q", values="json", attempts=1)
    with suppress(ValueError), queue.get() as job:
        print(job.value)
    assert "cannot decode" in queue.failed()[job_id].error
    assert queue.discard(job_id)
    assert not client.get("", prefix=True)


def test_bad_input_is_an_error_at_once(client) -> None:
    queue, errors = client.queue("q"), (ValueError, TypeError, InvalidArgument)
    for options in (
        *({"delay": d} for d in (-1, 1e30, float("nan"), "1")),
        *({"unique": u} for u in ("", 1, "k" * 1025)),
    ):
        with pytest.raises(errors):
            queue.put("a", **options)
    for delay in (None, datetime.now(UTC)):
        with pytest.raises(errors, match=r"must be .* seconds"):
            queue.put("a", delay=delay)
    crons = [{"cron": "x"}, {"cron": "0 0 30 2 *"}, {"cron": "* * * * *", "timezone": "Mars/Base"}]
    for options in ({}, {"every": 0}, {"every": 9, "timezone": "no"}, {"every": 1, "cron": "* * * * *"}, *crons):
        with pytest.raises(errors):
            queue.schedule("s", "a", **options)
    assert not client.get("", prefix=True)


def test_schedule_takes_a_nickname_and_a_zone_object(client) -> None:
    queue, zone = client.queue("q"), ZoneInfo("Asia/Kolkata")
    queue.schedule("s", "a", cron="@daily", timezone=zone)
    assert f"{queue.schedules()['s'].next_due.astimezone(zone):%H:%M}" == "00:00"


def test_jobs_from_before_cluster_version_8_are_kept(client) -> None:
    for key in ("sequence", f"jobs/{2:019}", f"attempts/{2:019}", f"failed/{3:019}"):
        client.put(f"q/{key}", key[:4])
    queue = client.queue("q")
    queue.put("new")
    assert (len(queue), queue.failed()[3].value, queue.retry(3)) == (2, b"fail", True)
    values = []
    for _ in range(3):
        with queue.get(timeout=0) as job:
            values.append(job.value)
    assert (values[0], set(values[1:])) == (b"jobs", {b"new", b"fail"})
    assert [kv.key for kv in client.get("", prefix=True)] == [b"q/sequence"]


def test_rollback_brings_a_job_back(client) -> None:
    queue = client.queue("q")
    revision = client.txn().then(queue.enqueue("a")).commit().revision
    job = queue.get()
    client.rollback("q/", revision, prefix=True)
    with pytest.raises(JobLost):
        job.finish()
    assert queue.get(timeout=0).value == b"a"


def test_each_job_goes_to_one_of_many_threads(client) -> None:
    queue = client.queue("q", ttl=3600)
    client.txn().then(*(queue.enqueue(str(number)) for number in range(40))).commit()

    def work(_: int) -> int:
        with queue.get(timeout=0) as job:
            return int(job.value)

    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(work, range(40))) == list(range(40))


@pytest.mark.needs("etcd")
def test_etcd_is_named_as_the_problem(real_etcd) -> None:
    with Client(real_etcd.endpoint, timeout=WAIT_S) as client:
        queue = client.queue("q")
        reads = queue.stats, queue.failed, queue.schedules
        for call in (lambda: queue.put("a"), queue.get, *reads, client.txn().then(Increment("n")).commit):
            with pytest.raises(Unsupported, match="need kvstore"):
                call()


@one_node
async def test_jobs_outlast_a_short_outage_of_what_they_depend_on(virtual_cluster) -> None:
    queue, up_at, done = virtual_cluster.client().queue("q"), time.monotonic() + 3, []
    ids = [await queue.put("job") for _ in range(20)]
    while len(done) < 20:
        with suppress(ConnectionError):
            async with queue.get(timeout=WAIT_S) as job:
                if time.monotonic() < up_at:
                    raise ConnectionError
                done.append((job.job_id, job.attempt))
    assert done == [(id_, 2) for id_ in ids]


@one_node
async def test_delays_grow_until_a_job_is_set_aside(virtual_cluster) -> None:
    queue, times = virtual_cluster.client().queue("q", attempts=3, backoff=1), []
    job_id, start = await queue.put("bad", delay=2), time.monotonic()
    for _ in range(3):
        with suppress(KeyError):
            async with queue.get():
                times.append(time.monotonic() - start)
                raise KeyError(len(times))
    assert times == pytest.approx([2, 3, 5], abs=0.2)
    failed = (await queue.failed())[job_id]
    assert (failed.value, failed.attempts, failed.error) == (b"bad", 3, "KeyError: 3")
    for delay in (60, 60, 0, 0, 0, 0):
        await queue.put("job", delay=delay)
    await queue.get()
    await asyncio.sleep(1)
    assert await queue.stats() == QueueStats(3, 2, 1, 1, pytest.approx(1, abs=0.2))


@one_node
async def test_stalled_worker_finishes_unless_another_has_the_job(virtual_cluster, monkeypatch) -> None:
    monkeypatch.setattr(_Claim, "renew", lambda _: asyncio.sleep(0))  # as when the job holds the GIL
    client = virtual_cluster.client()
    queue = client.queue("q", ttl=1)
    await queue.put("a")
    async with queue.get():
        await asyncio.sleep(2)
    assert await queue.stats() == QueueStats(0, 0, 0, 0, 0)
    await queue.put("b")
    stalled, other = await queue.get(), await queue.get()
    with pytest.raises(JobLost):
        await stalled.finish(Increment("n"))
    assert (await other.finish(Increment("n"))).results == (1,)


@one_node
async def test_finish_succeeds_if_its_reply_is_lost_for_longer_than_the_ttl(virtual_cluster, monkeypatch) -> None:
    client = virtual_cluster.client(timeout=2)
    await client.queue("q").put("a")
    job = await client.queue("q", ttl=1).get()
    with monkeypatch.context() as patch:
        patch.setattr(SessionEngine, "on_batch", lambda *_: None)
        finishing = asyncio.create_task(job.finish(Increment("n")))
        await asyncio.sleep(3)
        assert (virtual_cluster.node(1).store.get(b"n")[0], finishing.done()) == (b"1", False)
        await virtual_cluster.kill(1)
    await virtual_cluster.restart(1)
    assert ((await finishing).results, (await client.get("n")).value) == ((1,), b"1")


@pytest.mark.kv_cluster(nodes=1, quota_backend_bytes=1 << 20)
async def test_backlog_that_reached_the_quota_drains(virtual_cluster) -> None:
    producer, client, ids = virtual_cluster.client().queue("q"), virtual_cluster.client(), []
    with suppress(ResourceExhausted):
        while len(ids) < 30:
            ids.append(await producer.put(bytes(100_000)))
    assert ids
    assert await client.maintenance.alarms()
    queue = client.queue("q", backoff=0)
    await (await queue.get()).fail("once")
    for _ in ids:
        await (await queue.get(timeout=0)).finish(Put("last", "value", ttl=60), Increment("n"))
    assert [kv.value for kv in await client.get("", prefix=True)] == [b"value", b"%d" % len(ids)]


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1, quota_backend_bytes=1 << 20, auto_compaction_retention="1h")
@pytest.mark.parametrize("has_alarm", [False, True])
async def test_job_that_goes_round_in_circles_stops_at_twice_the_quota(virtual_cluster, has_alarm) -> None:
    queue = virtual_cluster.client().queue("q" * 1000)
    await queue.put("a"), await queue.put("b")
    with suppress(ResourceExhausted):
        await queue.put(bytes(1 << 20) if has_alarm else "c")
    with suppress(ResourceExhausted):
        for _ in range(300):
            await (await queue.get(timeout=0)).release()
    assert 2 < virtual_cluster.node(1).store.size_in_use_bytes() / (1 << 20) < 2.2
    await (await queue.get(timeout=0)).finish()


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1, quota_backend_bytes=QUOTA_BYTES, auto_compaction_retention="1h")
@pytest.mark.parametrize("name", ["q", "q" * 300], ids=["short name", "long name"])
async def test_backlog_drains_within_five_times_the_quota(virtual_cluster, name) -> None:
    queue, jobs = virtual_cluster.client().queue(name), 0
    with suppress(ResourceExhausted):
        while True:
            await queue.put("")
            jobs += 1
    for number in range(jobs):
        job = await queue.get(timeout=0)
        try:
            await job.finish(*(Put(f"{number}/{index}", "v" * 60) for index in range(16)))
        except ResourceExhausted:
            await job.finish()
    assert not await virtual_cluster.client().get(f"{name}/values/", prefix=True)
    assert virtual_cluster.node(1).store.size_in_use_bytes() < 5 * QUOTA_BYTES


@pytest.mark.slow
async def test_worker_keeps_its_job_through_an_outage_longer_than_the_ttl(virtual_cluster) -> None:
    queue, other = (virtual_cluster.client().queue("q", ttl=2) for _ in range(2))
    nodes = virtual_cluster.followers
    for _ in range(2):
        await queue.put("job")
    alive, dead = await queue.get(), await other.get()
    dead._claim.end()
    await virtual_cluster.kill(*nodes)
    alive._claim.end()  # so that the other worker reaches the new leader first
    await asyncio.sleep(3)
    await virtual_cluster.restart(*nodes)
    await virtual_cluster.settled()
    with pytest.raises(QueueEmpty):
        await other.get(timeout=0)
    queue._claims.admit(alive._claim)
    await queue._claims.restart_renewer()
    assert (await other.get(timeout=3)).job_id == dead.job_id
    await alive.finish()


@one_node
async def test_worker_that_hangs_keeps_its_job_until_the_time_limit(virtual_cluster) -> None:
    queue = virtual_cluster.client().queue("q", ttl=1, time_limit=3, attempts=2)
    job_id = await queue.put("a")
    hung, start = await queue.get(), time.monotonic()
    assert ((await queue.get()).attempt, time.monotonic() - start) == (2, pytest.approx(3, abs=0.2))
    with pytest.raises(QueueEmpty):
        await queue.get(timeout=4)
    assert not hung.is_held
    assert "time limit" in (await queue.failed())[job_id].error


@one_node
async def test_job_wakes_one_worker_in_order_of_arrival(virtual_cluster, steps) -> None:
    queue, last = in_new_process(virtual_cluster).queue("q"), in_new_process(virtual_cluster)
    workers = [await start_waiting(in_new_process(virtual_cluster).queue("q", ttl=60)) for _ in range(4)]
    left_over = await start_waiting(last.queue("q"))
    workers.pop(0).cancel()
    await asyncio.sleep(0.05)
    steps.clear()
    for worker, delay in zip(workers, (0, 1, 0), strict=True):
        assert await queue.put("job", delay=delay) == (await asyncio.wait_for(worker, delay + 0.2)).job_id
    await asyncio.sleep(1)
    assert steps == {"ENQUEUE": 3, "TAKE": 3}
    await last.close()
    with pytest.raises(ClientClosed):
        await left_over


@one_node
async def test_workers_that_are_woken_and_take_nothing_delay_a_job_only_briefly(virtual_cluster) -> None:
    queue = virtual_cluster.client().queue("q")
    queue._is_connected = True
    dead = asyncio.gather(*(queue._wait([b"q"], 60) for _ in range(30)))
    await asyncio.sleep(0.05)
    alive = await start_waiting(queue)
    await queue.put("job")
    await asyncio.wait_for(asyncio.gather(dead, alive), 1)


@one_node
async def test_cancelled_worker_returns_its_job_whenever_it_is_cancelled(virtual_cluster, steps) -> None:
    queue = virtual_cluster.client().queue("q")

    async def work() -> None:
        async with queue.get(timeout=0):
            await asyncio.Event().wait()

    await queue.put("job")
    for passes in range(25):
        worker = asyncio.create_task(work())
        for _ in range(passes):
            await asyncio.sleep(0)
        worker.cancel()
        with pytest.raises(asyncio.CancelledError):
            await worker
        queue._claims.interrupted.clear()  # as in a new process
    assert steps["TAKE"] > 0
    assert (await queue.get(timeout=0)).attempt == 1


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "partition"])
async def test_working_and_waiting_workers_outlast_a_failover(virtual_cluster, fault) -> None:
    leader, followers = virtual_cluster.leader, virtual_cluster.followers
    queue = virtual_cluster.client(leader, *followers).queue("q")
    await queue.put("a")
    async with queue.get():
        waiting = await start_waiting(queue)
        if fault == "kill":
            await virtual_cluster.kill(leader)
        else:
            virtual_cluster.partition(leader, set(followers))
        await virtual_cluster.client(*followers).queue("q").put("b")
        assert (await asyncio.wait_for(waiting, 10)).value == b"b"


@one_node
async def test_schedule_gives_one_job_per_period_and_one_for_all_missed_periods(virtual_cluster) -> None:
    copies = [virtual_cluster.client() for _ in range(3)]
    queue = virtual_cluster.client().queue("q")
    for copy in copies:
        await copy.queue("q").schedule("s", "tick", every=1)
        await asyncio.sleep(0.5)
    for periods, copy in enumerate(copies, start=2):
        await asyncio.sleep(1)
        assert await queue.size() == periods
        await copy.close()
    before = (await queue.schedules())["s"].next_due
    await virtual_cluster.client().delete("q/due/", prefix=True)
    await asyncio.sleep(3)
    assert ((await queue.get(timeout=0)).value, await queue.size()) == (b"tick", 1)
    assert ((await queue.schedules())["s"].next_due - before).total_seconds() == pytest.approx(3, abs=0.01)


@one_node
async def test_schedules_can_be_changed_and_removed_and_reach_a_waiting_worker(virtual_cluster) -> None:
    queue, admin = virtual_cluster.client().queue("q"), virtual_cluster.client()
    waiting = await start_waiting(queue)
    await admin.queue("q").schedule("a/b", "old", cron="0 3 29 2 *")
    for value in ("newer", "newest"):
        await admin.queue("q").schedule("a/b", value, every=1)
    await admin.close()
    assert (await asyncio.wait_for(waiting, 1.2)).value == b"newest"
    assert [(name, each.every_s, each.cron) for name, each in (await queue.schedules()).items()] == [("a/b", 1, None)]
    assert [await queue.unschedule("a/b") for _ in range(2)] == [True, False]
    with pytest.raises(QueueEmpty):
        await queue.get(timeout=2)


@one_node
async def test_schedules_go_on_after_the_clock_is_set_back(virtual_cluster, monkeypatch) -> None:
    client, local_ms = virtual_cluster.client(), ClusterClock.local_ms
    queue, year_ms = client.queue("q"), 365 * 86_400_000
    monkeypatch.setattr(ClusterClock, "local_ms", lambda self: local_ms(self) + 70 * year_ms)
    await queue.schedule("a", "tick", every=1)
    await queue.schedule("b", "tick", cron="* * * * * *")
    monkeypatch.setattr(ClusterClock, "local_ms", lambda self: local_ms(self) + 60 * year_ms)
    await client.put("any", "write")
    await asyncio.sleep(2)
    before = await queue.size()
    await asyncio.sleep(3)
    assert await queue.size() - before == pytest.approx(6, abs=1)


@one_node
async def test_damaged_schedule_does_not_stop_the_others(virtual_cluster) -> None:
    client = virtual_cluster.client()
    queue = client.queue("q")
    for name in "abc":
        await queue.schedule(name, name, every=1)
    await client.put("q/schedules/a", "[")
    await client.delete("q/schedules/b")
    assert [(await queue.get(timeout=2)).value for _ in range(2)] == [b"c", b"c"]


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        ("2027-03-28T01:00+01:00", "2027-03-28T03:00+02:00"),  # 02:30 is skipped
        ("2027-10-31T02:30+02:00", "2027-11-01T02:30+01:00"),  # and here it repeats
        ("2027-10-31T02:10+01:00", "2027-11-01T02:30+01:00"),
    ],
)
def test_cron_fires_once_on_the_days_that_clocks_change(now, expected) -> None:
    now_ms, expected_ms = (int(datetime.fromisoformat(text).timestamp()) * 1000 for text in (now, expected))
    assert next_due_ms(0, now_ms, every_s=None, cron="30 2 * * *", timezone="Europe/Berlin") == expected_ms


def test_shell_commands(cli) -> None:
    job_id = cli.ok("queue", "put", "q", "-", stdin=b"job\x1b[2J\n").strip()
    assert cli("queue", "get", "--attempts", "1", "q", "--", "grep", "-q", "other").code == 1
    assert cli.ok("queue", "failed", "q") == job_id + b"\t1\texit code 1\tjob\\x1b[2J\\n\n"
    cli.ok("queue", "retry", "q", job_id.decode())
    cli.ok("queue", "put", "q", "second")
    cli.ok("queue", "get", "q", "--", "grep", "-q", "job")
    assert cli.ok("queue", "size", "q") == b"1\n"
    assert cli.ok("queue", "get", "q") == b"second\n"
    assert len({cli.ok("queue", "put", "q", "later", "--delay", "3e9", "--unique", "k") for _ in range(2)}) == 1
    assert cli("queue", "get", "--wait", "0", "q").code == 1
    assert json.loads(cli.ok("-o", "json", "queue", "stats", "q"))["delayed"] == 1
    cli.ok("queue", "put", "q", "hangs")
    assert cli("queue", "get", "--time-limit", "0.01", "q", "--", "sleep", "600").code == 143


@pytest.mark.parametrize("on_sigterm", ["", "exit 0"])
def test_time_limit_kills_all_that_a_command_started(cli, client, monkeypatch, tmp_path, on_sigterm) -> None:
    pipe, ready, job_id = tmp_path / "pipe", tmp_path / "ready", client.queue("q").put("job")
    monkeypatch.setattr("kvclient.cli.common._KILL_AFTER_S", 0.1)
    monkeypatch.setattr(AsyncJob, "is_held", property(lambda _: not ready.exists()))
    os.mkfifo(pipe)
    script = f"trap '{on_sigterm}' TERM; (trap '' TERM; touch {ready}; sleep 600) > {pipe} & wait"
    with os.fdopen(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)) as reader:
        result = cli("queue", "get", "--time-limit", "60", "--attempts", "1", "q", "--", "sh", "-c", script)
        assert select.select([reader], [], [], WAIT_S)[0], "a descendant still has the pipe open"
    assert result.code in (3, 137)
    assert client.queue("q").failed()[job_id].error == "exceeded the time limit of 60 s"


def test_command_that_cannot_start_uses_no_attempt(cli, client) -> None:
    client.queue("q").put("job")
    assert cli("queue", "get", "q", "--", "/no/such/command").code == 2
    assert client.queue("q").get(timeout=0).attempt == 1


def test_shell_schedules_and_group_members_are_escaped(cli, client) -> None:
    cli.ok("queue", "schedule", "q", "s\x1b", "v\x1b", "--cron", "0 3 * * *")
    assert cli.ok("queue", "schedules", "q").startswith(b"s\\x1b\tv\\x1b\t")
    assert [cli("queue", "unschedule", "q", "s\x1b").code for _ in range(2)] == [0, 1]
    assert cli("queue", "schedule", "q", "s", "v", "--cron", "never").code == 2
    with client.group("g", ttl=600).join("d\x1b", member_id="m\x1b"):
        assert cli.ok("group", "list", "g") == b"m\\x1b\td\\x1b\n"


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
async def test_worker_needs_only_its_prefix_and_stops_waiting_when_it_loses_that(virtual_cluster) -> None:
    auth = virtual_cluster.client().auth
    for name in ("root", "worker"):
        await auth.add_user(name, "secret")
        await auth.add_role(name)
        await auth.grant_role(name, name)
    await auth.grant_permission("worker", "readwrite", "q/", prefix=True)
    await auth.enable()
    root, worker = (virtual_cluster.client(user=name, password="secret") for name in ("root", "worker"))
    queue = worker.queue("q")
    await queue.schedule("s", "tick", every=1)
    async with queue.get() as job:
        assert (await queue.unschedule("s"), await queue.failed()) == (True, {})
        with pytest.raises(PermissionDenied):
            await job.finish(Increment("elsewhere"))
    waiting = await start_waiting(queue)
    await root.auth.revoke_role("worker", "worker")
    with pytest.raises(PermissionDenied):
        await asyncio.wait_for(waiting, 5)
