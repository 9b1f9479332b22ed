"""Checks the decided steps of the queue workload against a model that shares no code with the store."""

from collections.abc import Iterable
from math import inf
from typing import NamedTuple

from kvproto.command_pb2 import Origin
from kvproto.etcd.rpc_pb2 import QueueOp, TxnResponse
from kvproto.status import Code

from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.state.results import CommandResult, Rejection


class _Job(NamedTuple):
    """A job. The smallest is the next to be taken."""

    free_at_ms: float  # infinite once the job is set aside
    is_taken: bool
    id: int
    value: bytes
    attempts: int = 0
    token: int = 0
    term: int = 0  # a claim that expires in another term is extended once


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
        is_lost = step.action not in (QueueOp.ENQUEUE, QueueOp.TAKE) and queue.held_with(step.token) is None
        is_reported_lost = isinstance(response, Rejection) and response.code is Code.ABORTED
        if isinstance(response, TxnResponse) or is_reported_lost:
            expect(is_reported_lost, is_lost)
        if not isinstance(response, TxnResponse):
            continue
        result = response.responses[0].response_queue
        if result.now_ms < now_ms:
            return  # the cluster's time was reset, which moves due times
        now_ms = result.now_ms
        count += 1
        expect(response.responses[1].response_increment.value, count)
        term = 0 if origin.uptime_ms else origin.round  # a sole voter extends no claims
        match step.action:
            case QueueOp.ENQUEUE:
                queue.jobs[result.job_id] = _Job(now_ms + step.duration_ms, False, result.job_id, step.value)
            case QueueOp.TAKE:
                job = queue.take(step, now_ms=now_ms, term=term)
                expected = (job.id, job.value, job.attempts) if job else (0, b"", 0)
                expect((result.job_id, result.value, result.attempt), expected)
            case _:
                queue.change_held_job(step, now_ms=now_ms, term=term)


class _Queue:
    """The model."""

    def __init__(self) -> None:
        self.jobs: dict[int, _Job] = {}

    def held_with(self, token: int) -> _Job | None:
        return next((job for job in self.jobs.values() if job.token == token), None)

    def take(self, step: QueueOp, *, now_ms: int, term: int) -> _Job | None:
        """Return the job that the step's token holds already, or else claim the first that is due."""
        job = self.held_with(step.token) or self._start_attempt(step, now_ms=now_ms, term=term)
        if job is not None:
            self._claim(job, step, now_ms=now_ms, term=term)
        return job

    def change_held_job(self, step: QueueOp, *, now_ms: int, term: int) -> None:
        job = self.held_with(step.token)
        assert job is not None, "the step has succeeded"
        match step.action:
            case QueueOp.RENEW:
                self._claim(job, step, now_ms=now_ms, term=term)
            case QueueOp.RELEASE:
                self.jobs[job.id] = _Job(now_ms, False, job.id, job.value, job.attempts - 1)
            case QueueOp.FAIL if job.attempts != step.attempts_max:
                self.jobs[job.id] = _Job(now_ms + step.duration_ms, False, job.id, job.value, job.attempts)
            case QueueOp.FAIL | QueueOp.FINISH:
                del self.jobs[job.id]

    def _start_attempt(self, step: QueueOp, *, now_ms: int, term: int) -> _Job | None:
        first = min(self.jobs.values(), default=None)
        if first is None or first.free_at_ms > now_ms:
            return None
        if term and first.term and term != first.term:
            self.jobs[first.id] = first._replace(free_at_ms=now_ms + step.duration_ms, term=0)
            return None
        if first.attempts >= step.attempts_max:
            self.jobs[first.id] = first._replace(free_at_ms=inf)
            return None
        return first._replace(attempts=first.attempts + 1)

    def _claim(self, job: _Job, step: QueueOp, *, now_ms: int, term: int) -> None:
        until_ms = now_ms + step.duration_ms
        self.jobs[job.id] = job._replace(free_at_ms=until_ms, is_taken=True, token=step.token, term=term)
