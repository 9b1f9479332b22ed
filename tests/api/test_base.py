"""Behaviour that all services share: deadlines, waiting for a leader, and time and memory budgets for reads.

`election_grace_s` is how long a node without a leader lets calls wait for one. `_READ_MEMORY_UNITS_MAX` is the memory
that all unfinished reads may hold together, in multiples of `BYTES_PER_WORK_UNIT`.
"""

import asyncio
import itertools
import weakref

import pytest
from kvproto.etcd.rpc_pb2 import WatchCreateRequest
from kvproto.session_pb2 import Read

from kvstore.api import Context, all_methods, pacing, waits
from kvstore.api.concurrency import _watch_events
from kvstore.api.errors import ClusterIdMismatch, NoLeader, TimedOut
from kvstore.api.kv import KvService
from kvstore.api.waits import Deadlines
from kvstore.api.watch import WatchService
from kvstore.callers import Scheduler
from kvstore.callers.tree import SLICE_S
from kvstore.state.mvcc import ranges
from kvstore.state.resumable import BYTES_PER_WORK_UNIT
from tests.api.fake_replica import FakeReplica, kv_handler
from tests.api.helpers import call_batch, stream_of
from tests.api.session.client import open_session
from tests.state.helpers import entry, get, put, txn
from tests.waiting import start_task

MB = 1_000_000
REQUIRE_LEADER = (("hasleader", "true"),)  # the gRPC metadata of etcd's WithRequireLeader


async def test_deadline_passes_results_and_errors_through():
    async def fail() -> None:
        raise ValueError("a fault")

    deadlines = Deadlines(60)
    assert await deadlines.wait(asyncio.sleep(0, "done"), Context(60)) == "done"
    with pytest.raises(ValueError, match="a fault"):
        await deadlines.wait(fail(), Context(60))


@pytest.mark.parametrize("timeouts_s", list(itertools.permutations([0.1, 1, 60])))
async def test_calls_time_out_on_time_in_whatever_order_they_began(timeouts_s):
    deadlines = Deadlines(3)
    loop = asyncio.get_running_loop()

    async def time_call(timeout_s: float) -> float:
        started_at = loop.time()
        with pytest.raises(TimedOut):
            await deadlines.wait(asyncio.Event().wait(), Context(timeout_s))
        return loop.time() - started_at

    expected_s = [min(timeout_s, 3) for timeout_s in timeouts_s]
    assert await asyncio.gather(*map(time_call, timeouts_s)) == pytest.approx(expected_s, abs=0.06)


async def test_calls_far_from_their_timeout_do_not_wake_the_node():
    checks = []
    deadlines = Deadlines(7, is_busy=lambda: checks.append(None))
    for _ in range(100):
        await deadlines.wait(asyncio.sleep(0.1), Context(60))
    assert len(checks) <= 2


async def test_long_apply_that_ends_just_before_the_server_timeout_extends_it():
    loop = asyncio.get_running_loop()
    applied_at = loop.time() + 6
    deadlines = Deadlines(7, is_busy=lambda: loop.time() < applied_at)
    assert await deadlines.wait(asyncio.sleep(7.5, "done"), Context(60)) == "done"


async def test_deadlines_are_independent():
    deadlines = Deadlines(60)
    tasks = [
        await start_task(deadlines.wait(asyncio.Event().wait(), Context(timeout_s))) for timeout_s in (0.01, 60, 0.05)
    ]
    for short in (tasks[0], tasks[2]):
        with pytest.raises(TimedOut):
            await short
        assert short.cancelling() == 0
    assert not tasks[1].done()
    tasks[1].cancel()
    with pytest.raises(asyncio.CancelledError):
        await tasks[1]


async def test_error_raised_on_cancellation_replaces_timeout():
    async def write() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise ValueError("write was not applied") from None

    call = asyncio.create_task(Deadlines(60).wait(write(), Context(0.01)))
    with pytest.raises(ValueError, match="write was not applied"):
        await call
    assert call.cancelling() == 0


async def test_deadline_applies_during_cleanup_of_cancelled_task():
    deadlines = Deadlines(60)

    async def work() -> str:
        try:
            await deadlines.wait(asyncio.Event().wait(), Context(60))
        finally:
            with pytest.raises(TimedOut):
                await deadlines.wait(asyncio.Event().wait(), Context(0.01))
        return "unreachable"

    task = await start_task(work())
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_calls_and_streams_outlast_an_election(monkeypatch):
    monkeypatch.setattr(waits, "NO_LEADER_DELAY_S", 0)  # how long sessions wait for a leader; must not apply here
    replica, context = FakeReplica(), Context(metadata=REQUIRE_LEADER)
    watches, creates = WatchService(replica), [WatchCreateRequest(key=b"a", start_revision=1)]
    streams = [_watch_events(watches, creates, context) for _ in range(2)]
    old_watch = await start_task(anext(streams[0]))
    replica.election_grace_s = 600
    replica.change_leadership(has_leader=False)
    new_watch = await start_task(anext(streams[1]))
    call = await start_task(kv_handler(replica, "put")(put(b"a"), context))
    done, _ = await asyncio.wait((old_watch, new_watch, call), timeout=0.02)
    assert not done

    replica.change_leadership(has_leader=True)

    assert (await call).header.revision == 2
    assert (await old_watch).events == (await new_watch).events
    for stream in streams:
        await stream.aclose()


@pytest.mark.parametrize(
    ("grace_s", "context"),
    [
        (0.01, Context(metadata=REQUIRE_LEADER)),
        (600, Context(timeout_s=0.02, metadata=REQUIRE_LEADER)),
        (600, Context(metadata=(*REQUIRE_LEADER, ("kvstore-fail-fast", "true")))),
    ],
    ids=["grace period", "deadline", "fail fast"],
)
async def test_wait_for_a_leader_is_bounded(grace_s, context, replica):
    replica.has_leader, replica.election_grace_s = False, grace_s
    handler = kv_handler(replica, "put")
    listeners = list(replica.leader_listeners)
    with pytest.raises(NoLeader):
        await asyncio.wait_for(handler(put(b"a"), context), 60)
    assert (replica.proposed, replica.leader_listeners) == ([], listeners)


async def test_concurrent_reads_share_one_budget_per_iteration(replica):
    """All reads together may do only a limited amount of work in each event loop iteration."""
    replica.apply_all([entry(put(b"k%d" % n)) for n in range(900)])
    kv, request = KvService.create(replica), get(b"k", b"l", serializable=True)
    scheduler = Scheduler(clock=itertools.count(step=SLICE_S / 8).__next__)
    account = scheduler.open(scheduler.pool("test"), "host")
    reads = [account.spawn(kv.range(request, Context(account=account))) for _ in range(20)]
    reads += [account.spawn(kv.txn(txn(success=[request]), Context(account=account))) for _ in range(20)]
    iterations = 0
    while not all(read.done() for read in reads):
        await asyncio.sleep(0)
        iterations += 1
    await asyncio.gather(*reads)
    assert iterations >= 10  # if each read had its own budget, all would finish in one event loop iteration


async def test_small_reads_finish_in_one_event_loop_iteration():
    kv, request = KvService.create(FakeReplica()), get(b"k", b"l", serializable=True)
    reads = [asyncio.create_task(kv.range(request, Context())) for _ in range(200)]
    await asyncio.sleep(0)
    assert [read.result().count for read in reads] == [0] * 200


def test_server_timeout_is_extended_during_a_long_apply():
    """While the node is busy applying a large write, only the client's timeout applies."""
    deadlines = Deadlines(0.01, is_busy=lambda: True)
    assert asyncio.run(deadlines.wait(asyncio.sleep(0.1, "done"), Context(60))) == "done"


def replica_with_data(megabytes: int) -> FakeReplica:
    replica = FakeReplica()
    replica.apply_all([entry(put(b"k%d" % n, bytes(MB))) for n in range(megabytes)])
    return replica


async def test_concurrent_large_ranges_use_bounded_memory(monkeypatch):
    scans, memory_samples = weakref.WeakSet(), []
    run = ranges.RangeScan.run

    def measured_run(scan, **options):
        scans.add(scan)
        for cost in run(scan, **options):
            memory_samples.append(sum(active.response_bytes for active in scans))
            yield cost

    monkeypatch.setattr(ranges.RangeScan, "run", measured_run)
    monkeypatch.setattr(pacing, "_READ_MEMORY_UNITS_MAX", 4 * MB // BYTES_PER_WORK_UNIT)
    kv = KvService.create(replica_with_data(10))

    async def count() -> int:
        return len((await kv.range(get(b"k", b"l"), Context())).kvs)

    assert await asyncio.gather(*(count() for _ in range(12))) == [10] * 12
    assert max(memory_samples) < 27 * MB  # two 10 MB responses, the shared 4 MB and some slack, instead of 120 MB


async def test_queued_session_reads_all_complete(monkeypatch):
    monkeypatch.setattr(pacing, "_READ_MEMORY_UNITS_MAX", MB // BYTES_PER_WORK_UNIT)
    async with open_session(replica_with_data(9)) as client:
        for number in range(6):
            client.send(reads=(Read(read_id=number, range=get(b"k", b"l")),))
        counts = []
        while len(counts) < 6:
            counts += [len(response.range.kvs) for response in (await client.receive()).reads]
        assert counts == [9] * 6


async def test_every_method_rejects_a_call_for_another_cluster(replica):
    for method in all_methods(replica).values():
        request, context = method.request_class(), Context(metadata=[("kvstore-cluster-id", "c2")])
        if method.handler is None:
            call = anext(method.stream_handler(stream_of(request), context))
        else:
            call = method.handler(request, context)
        with pytest.raises(ClusterIdMismatch):
            await call
        if method.batch_handler is not None:
            (response,) = await call_batch(method, [request], context)
            assert isinstance(response, ClusterIdMismatch)
