"""Checks the decided steps of the queue workload against a model that shares no code with the store."""

from collections.abc import Iterable
from math import inf
from typing import Final, NamedTuple

from kvproto.command_pb2 import Origin
from kvproto.etcd.rpc_pb2 import QueueOp, TxnResponse
from kvproto.status import Code

from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.state.results import CommandResult, Rejection

_STEPS_OF_A_HOLDER: Final = (QueueOp.RENEW, QueueOp.FINISH, QueueOp.FAIL, QueueOp.RELEASE)


class _Job(NamedTuple):
    """A job. The smallest is the next to be taken."""

    free_at_ms: float  # infinite once the job is set aside
    is_taken: bool
    id: int
    value: bytes
    attempts_max: int  # 0 if the job has none of its own
    attempts: int = 0
    unproven_deaths: int = 0
    token: int = 0
    was_due_ms: float = 0
    is_liable: bool = False
    is_suspect: bool = False
    is_extended: bool = False  # a claim that expires soon after an outage is extended once


def check_queue(steps: Iterable[tuple[QueueOp, Origin, CommandResult]], tracker: InvariantTracker) -> None:
    """Check that every job is handed out when it is due, in order, and is finished only by its latest worker."""
    queue = _Queue()
    count = now_ms = 0

    def expect(actual: object, expected: object) -> None:
        tracker.checks["Exactly once"] += 1
        if actual != expected:
            problem = f"the queue step {step} gave {actual}, not {expected}"
            tracker.fail("Exactly once", f"{problem}; the jobs are {queue.jobs}")

    for step, origin, response in steps:
        is_lost = step.action in _STEPS_OF_A_HOLDER and queue.held_with(step.token) is None
        is_reported_lost = isinstance(response, Rejection) and response.code is Code.ABORTED
        if isinstance(response, TxnResponse) or is_reported_lost:
            expect(is_reported_lost, is_lost)
        if not isinstance(response, TxnResponse):
            continue
        result = response.responses[0].response_queue
        expect(result.now_ms >= now_ms, expected=True)
        now_ms = result.now_ms
        count += 1
        expect(response.responses[1].response_increment.value, count)
        resumed_ms = max(0, now_ms - origin.since_outage_ms) if origin.since_outage_ms else 0
        match step.action:
            case QueueOp.ENQUEUE:
                due_ms = now_ms + step.duration_ms
                queue.jobs[result.job_id] = _Job(due_ms, False, result.job_id, step.value, step.attempts_max)
            case QueueOp.TAKE:
                job = queue.take(step, now_ms=now_ms, resumed_ms=resumed_ms)
                expected = (job.id, job.value, job.attempts) if job else (0, b"", 0)
                expect((result.job_id, result.value, result.attempt), expected)
            case QueueOp.PURGE:
                expect(result.count, queue.purge_waiting(now_ms, count_max=result.count if result.has_more else None))
            case QueueOp.RETRY_ALL:
                expect(result.count, queue.retry_all(now_ms, count_max=result.count if result.has_more else None))
            case _:
                queue.change_held_job(step, now_ms=now_ms)


class _Queue:
    """The model."""

    def __init__(self) -> None:
        self.jobs: dict[int, _Job] = {}

    def held_with(self, token: int) -> _Job | None:
        return next((job for job in self.jobs.values() if job.token == token), None)

    def take(self, step: QueueOp, *, now_ms: int, resumed_ms: int) -> _Job | None:
        """Return the job that the step's token holds already, or else claim the first that is due."""
        job = self.held_with(step.token) or self._start_attempt(step, now_ms=now_ms, resumed_ms=resumed_ms)
        if job is not None:
            self._claim(job, step, now_ms=now_ms)
        return job

    def change_held_job(self, step: QueueOp, *, now_ms: int) -> None:
        job = self.held_with(step.token)
        assert job is not None, "the step has succeeded"
        match step.action:
            case QueueOp.RENEW:
                self._claim(job, step, now_ms=now_ms)
            case QueueOp.RELEASE:
                due_ms = job.was_due_ms if step.keeps_place and job.was_due_ms else now_ms
                self._give_back(job._replace(attempts=job.attempts - 1), due_ms)
            case QueueOp.FAIL:
                is_last = step.is_final or _has_used_up_attempts(job, step)
                self._give_back(job, inf if is_last else now_ms + step.duration_ms)
            case QueueOp.FINISH:
                del self.jobs[job.id]

    def purge_waiting(self, now_ms: int, *, count_max: int | None) -> int:
        waiting = sorted(job for job in self.jobs.values() if job.free_at_ms <= now_ms)
        purged = sorted(waiting, key=lambda job: job.is_taken)[:count_max]
        for job in purged:
            del self.jobs[job.id]
        return len(purged)

    def retry_all(self, now_ms: int, *, count_max: int | None) -> int:
        failed = [job for _, job in sorted(self.jobs.items()) if job.free_at_ms == inf][:count_max]
        for job in failed:
            self._give_back(job._replace(attempts=0, unproven_deaths=0), now_ms)
        return len(failed)

    def _start_attempt(self, step: QueueOp, *, now_ms: int, resumed_ms: int) -> _Job | None:
        job = min(self.jobs.values(), default=None)
        if job is None or job.free_at_ms > now_ms:
            return None
        if job.is_taken:
            if resumed_ms and now_ms < resumed_ms + step.duration_ms and not job.is_extended:
                self.jobs[job.id] = job._replace(free_at_ms=resumed_ms + step.duration_ms, is_extended=True)
                return None
            job = _after_death(job, step)
            if job.is_liable and _has_used_up_attempts(job, step):
                self.jobs[job.id] = job._replace(free_at_ms=inf)
                return None
        if job.is_suspect and not step.accepts_suspect:
            self._give_back(job, job.free_at_ms)
            return None
        return job._replace(attempts=job.attempts + 1, was_due_ms=job.free_at_ms)

    def _claim(self, job: _Job, step: QueueOp, *, now_ms: int) -> None:
        held = job._replace(is_taken=True, token=step.token, is_liable=step.is_liable, is_extended=False)
        self.jobs[job.id] = held._replace(free_at_ms=now_ms + step.duration_ms)

    def _give_back(self, job: _Job, free_at_ms: float) -> None:
        self.jobs[job.id] = job._replace(free_at_ms=free_at_ms, is_taken=False, token=0)


def _has_used_up_attempts(job: _Job, step: QueueOp) -> bool:
    return job.attempts - job.unproven_deaths >= (job.attempts_max or step.attempts_max)


def _after_death(job: _Job, step: QueueOp) -> _Job:
    if job.is_liable:
        return job._replace(unproven_deaths=0) if job.is_suspect else job
    may_be_last = job.attempts + 1 >= (job.attempts_max or step.attempts_max)
    is_suspect = job.is_suspect or job.unproven_deaths > 0 or may_be_last
    return job._replace(unproven_deaths=job.unproven_deaths + 1, is_suspect=is_suspect)
