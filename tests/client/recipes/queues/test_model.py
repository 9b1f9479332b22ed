"""Drives the public API of a queue at random, with faults: no job is lost, early, stuck or wrongly set aside."""

import asyncio
import shutil
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import wraps
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test
from kvclient import JobLost, KvError, QueueEmpty, Unavailable, UnknownOutcome
from kvclient._connection.manager import ConnectionManager
from kvclient.errors import Code
from kvclient.types import AsyncJob

from tests.client.recipes.queues.helpers import WallClocks, in_new_process, kill
from tests.virtual.clock import VirtualLoop
from tests.virtual.cluster import VirtualCluster

TTL_S = 2
BACKOFF_S = 1
SLACK_S = 0.3  # by which a delay may be longer or shorter, for each restart of the nodes
FAULTS = st.sampled_from([None, None, None, "refused", "unanswered"])
WORKERS = st.integers(0, 1)
INDEXES = st.integers(0, 9)


@dataclass
class Job:
    """What is known of a job. It may be taken from `free_at` on, and must be available by `free_by`."""

    attempts: int
    free_at: float
    free_by: float
    failures: int = 0
    deaths: int = 0
    has_died_alone: bool = False
    is_failed: bool = False
    held: "Held | None" = None

    @property
    def may_be_set_aside(self) -> bool:
        return self.failures + (self.deaths if self.has_died_alone else 0) >= self.attempts


@dataclass(eq=False)
class Held:
    job: AsyncJob
    worker: int
    is_alone: bool


def on_loop(method):
    return wraps(method)(lambda self, **arguments: self.runner.run(method(self, **arguments)))


class QueueMachine(RuleBasedStateMachine):
    def __init__(self, nodes: int) -> None:
        super().__init__()
        self.runner, self.patches = asyncio.Runner(loop_factory=VirtualLoop), pytest.MonkeyPatch()
        self.directory = Path(tempfile.mkdtemp())
        self.cluster = VirtualCluster(self.directory, nodes=nodes)
        self.jobs: dict[int, Job] = {}
        self.held: list[Held] = []
        self.fault: tuple[asyncio.Task, str] | None = None
        self.clocks = WallClocks(self.cluster, self.patches)
        for name in ("run_pipelined", "run_unary"):
            self.patches.setattr(ConnectionManager, name, self._with_faults(getattr(ConnectionManager, name)))
        self.runner.run(self.cluster.__aenter__())
        self.workers = [in_new_process(self.cluster), in_new_process(self.cluster)]
        self.admin = self.cluster.client()

    def _with_faults(self, send):
        async def faulty(*arguments, **options):
            if self.fault is None or self.fault[0] is not asyncio.current_task():
                return await send(*arguments, **options)
            is_write = send.__name__ == "run_pipelined"
            if not is_write and self.fault[1] == "unanswered":  # save this fault for a write
                return await send(*arguments, **options)
            (_, kind), self.fault = self.fault, None
            if kind == "refused":
                raise Unavailable(code=Code.UNAVAILABLE, message="injected", endpoint="")
            with suppress(JobLost):
                await send(*arguments, **options)
            raise UnknownOutcome(code=Code.UNAVAILABLE, message="injected", endpoint="")

        return faulty

    async def call(self, function: Callable[[], Awaitable], fault: str | None) -> tuple[bool, object]:
        """Return whether the call was executed, and its result or error."""
        self.fault = fault and (asyncio.current_task(), fault)
        try:
            return True, await function()
        except KvError as error:
            if error.message != "injected" and not isinstance(error, QueueEmpty | JobLost):
                raise
            return not isinstance(error, Unavailable), error
        finally:
            self.fault = None

    def queue(self, worker: int):
        return self.workers[worker].queue("q", ttl=TTL_S, backoff=BACKOFF_S)

    def free(self, job: Job, *, after_s: float, within_s: float = 0) -> None:
        job.held, job.free_at = None, time.monotonic() + after_s
        job.free_by = job.free_at + within_s

    def abandon(self, held: Held) -> None:
        """Record that nothing renews a claim any more. One that outlasts an outage is extended."""
        self.held.remove(held)
        job = self.jobs[held.job.job_id]
        job.deaths, job.has_died_alone = job.deaths + 1, job.has_died_alone or held.is_alone
        self.free(job, after_s=0, within_s=2 * TTL_S)

    async def ids(self, state: str | None = None) -> set[int]:
        return {job.job_id async for job in self.admin.queue("q").jobs(state)}

    @rule(delay=st.sampled_from([0, 0, 0, 1, 5]), attempts=st.integers(1, 3), count=st.integers(1, 3), fault=FAULTS)
    @on_loop
    async def put(self, delay, attempts, count, fault) -> None:
        queue, now = self.admin.queue("q", attempts=attempts), time.monotonic()
        for _ in range(count):
            is_applied, _ = await self.call(lambda: queue.put("job", delay=delay), fault)
            added = await self.ids() - self.jobs.keys()
            assert len(added) == is_applied
            self.jobs |= {job_id: Job(attempts, now + delay, time.monotonic() + delay) for job_id in added}

    @rule(worker=WORKERS, count=st.integers(1, 3), fault=FAULTS)
    @on_loop
    async def get(self, worker, count, fault) -> None:
        for _ in range(count):
            await self._get(worker, fault)

    async def _get(self, worker: int, fault: str | None) -> None:
        others, now = [held for held in self.held if held.worker == worker], time.monotonic()
        _, taken = await self.call(lambda: self.queue(worker).get(timeout=0), fault)
        if isinstance(taken, QueueEmpty) and not others:
            idle = [job for job in self.jobs.values() if not (job.held or job.is_failed or job.may_be_set_aside)]
            assert not [job for job in idle if job.free_by + SLACK_S < now], "a job is stuck"
        if isinstance(taken, KvError):
            return
        job = self.jobs[taken.job_id]
        assert not job.held, "a job was taken from a live worker"
        assert not job.is_failed
        assert time.monotonic() >= job.free_at - SLACK_S, "a job is early"
        assert taken.attempt == job.failures + job.deaths + 1
        for held in others:
            held.is_alone = False
        job.held = Held(taken, worker, is_alone=not others)
        self.held.append(job.held)

    @precondition(lambda self: self.held)
    @rule(index=INDEXES, end=st.sampled_from(["finish", "fail", "fail", "give up", "release"]), fault=FAULTS)
    @on_loop
    async def end(self, index, end, fault) -> None:
        held = self.held[index % len(self.held)]
        job, taken = self.jobs[held.job.job_id], held.job
        function = (lambda: taken.fail(retry=False)) if end == "give up" else getattr(taken, end)
        is_applied, result = await self.call(function, fault)
        assert not isinstance(result, JobLost), "a job was taken from a live worker"
        if not is_applied:
            self.abandon(held)
            return
        self.held.remove(held)
        if end == "finish":
            del self.jobs[taken.job_id]
        elif end == "release":
            self.free(job, after_s=0)
        else:
            self.free(job, after_s=BACKOFF_S << job.failures, within_s=BACKOFF_S << job.failures + job.deaths)
            job.failures += 1
            job.is_failed = end == "give up" or job.failures >= job.attempts

    @rule(worker=WORKERS, is_killed=st.booleans())
    @on_loop
    async def replace_worker(self, worker, is_killed) -> None:
        await (kill(self.workers[worker]) if is_killed else self.workers[worker].close())
        self.workers[worker] = in_new_process(self.cluster)
        for held in [held for held in self.held if held.worker == worker]:
            if is_killed:
                self.abandon(held)
            else:
                self.held.remove(held)
                self.free(self.jobs[held.job.job_id], after_s=0)

    @precondition(lambda self: self.jobs)
    @rule(index=INDEXES, fault=FAULTS)
    @on_loop
    async def cancel(self, index, fault) -> None:
        job_id = sorted(self.jobs)[index % len(self.jobs)]
        may_go = job_id in await self.ids("waiting") | await self.ids("delayed")
        is_applied, result = await self.call(lambda: self.admin.queue("q").cancel(job_id), fault)
        assert isinstance(result, KvError) or result == may_go
        if is_applied and may_go:
            assert not self.jobs.pop(job_id).held

    @rule(state=st.sampled_from(["waiting", "delayed", "failed"]), fault=FAULTS)
    @on_loop
    async def purge(self, state, fault) -> None:
        before = await self.ids(state)
        is_applied, _ = await self.call(lambda: self.admin.queue("q").purge(state), fault)
        for job_id in before if is_applied else ():
            assert not self.jobs.pop(job_id).held

    @rule(fault=FAULTS)
    @on_loop
    async def retry_all(self, fault) -> None:
        is_applied, _ = await self.call(self.admin.queue("q").retry_all, fault)
        for job_id, job in self.jobs.items():
            if is_applied and job.is_failed:
                self.jobs[job_id] = Job(job.attempts, time.monotonic(), time.monotonic())

    @rule(seconds=st.sampled_from([0.45, 1.3, 4.5]))
    @on_loop
    async def wait(self, seconds) -> None:
        await asyncio.sleep(seconds)

    @rule(error_s=st.sampled_from([0, 30, -30, 7200, -7200, -1.7e9]))
    def step_clocks(self, error_s) -> None:
        self.clocks.set_error(error_s)

    @rule(index=INDEXES, is_killed=st.booleans())
    @on_loop
    async def restart_node(self, index, is_killed) -> None:
        node = self.cluster.node_ids[index % len(self.cluster.node_ids)]
        if is_killed:
            await self.cluster.kill(node)
        await self.cluster.restart(node)
        await self.cluster.settled()
        await asyncio.sleep(TTL_S / 2)  # in which the workers renew
        for job in self.jobs.values():
            job.free_by += SLACK_S + (TTL_S if job.deaths else 0)

    @invariant()
    @on_loop
    async def queue_has_the_jobs_of_the_model(self) -> None:
        states = {job.job_id: job.state async for job in self.admin.queue("q").jobs()}
        assert states.keys() == self.jobs.keys(), "a job is lost, or has come back"
        for job_id, job in self.jobs.items():
            if states[job_id] == "failed" and not job.is_failed:
                assert job.may_be_set_aside, "a job was wrongly set aside"
                assert not job.held
                job.is_failed = True
            assert job.is_failed == (states[job_id] == "failed"), "a job has not paid for its failures"

    def teardown(self) -> None:
        try:
            self.runner.run(self._drain())
        finally:
            self.runner.run(self.cluster.__aexit__())
            self.runner.close()
            self.patches.undo()
            shutil.rmtree(self.directory)

    async def _drain(self) -> None:
        for worker in self.workers:
            await worker.close()
        queue = self.admin.queue("q", ttl=TTL_S)
        async with asyncio.timeout(60):
            while await queue.size():
                with suppress(QueueEmpty):
                    await (await queue.get(timeout=1)).finish()


@pytest.mark.parametrize(
    ("nodes", "examples"),
    [
        pytest.param(1, 12, marks=pytest.mark.slow),
        pytest.param(1, 300, marks=pytest.mark.soak),
        pytest.param(3, 100, marks=pytest.mark.soak),
    ],
)
def test_queue_agrees_with_its_model(nodes, examples) -> None:
    options = settings(max_examples=examples, stateful_step_count=40, derandomize=examples < 100)
    run_state_machine_as_test(lambda: QueueMachine(nodes), settings=options)
