"""The queue workload, and the check of its decided steps against a model that shares no code with the store.

Each transaction has one step, and increments a counter. The counter shows whether a step's writes took effect once.
"""

from collections.abc import Iterable
from typing import NamedTuple

from kvproto.command_pb2 import Origin
from kvproto.etcd.rpc_pb2 import IncrementOp, QueueOp, RequestOp, TxnRequest, TxnResponse
from kvproto.status import Code

from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.sim.events import Attempt
from kvstore.sim.workloads.clients import Client, Script, Sleep
from kvstore.state.results import CommandResult, Rejection


def use_queue(client: Client, *, timeout_s: float) -> Script:
    """Add and run jobs. The worker is often slower than its TTL, and sometimes dies, which loses its token."""
    rng, token, has_job = client.rng, 0, False
    while not client.stopping:
        if not token or rng.random() < 0.1:
            token, has_job = rng.getrandbits(63) + 1, False
        action = rng.choice(
            ("FINISH", "FINISH", "FAIL", "RENEW", "RELEASE") if has_job else ("ENQUEUE", "TAKE", "TAKE")
        )
        step = QueueOp(name=b"jobs", action=action, token=token, value=b"%d" % rng.getrandbits(32), attempts_max=2)
        step.duration_ms = rng.choice((0, int(1000 * timeout_s)))
        count = RequestOp(request_increment=IncrementOp(key=b"steps", delta=1))
        txn = TxnRequest(success=[RequestOp(request_queue=step), count])
        reply = yield Attempt(client.any_node(), txn, timeout_s)
        if isinstance(reply, TxnResponse):
            has_job = action == "RENEW" or reply.responses[0].response_queue.attempt > 0
        elif isinstance(reply, Rejection):
            has_job = False
        yield Sleep(rng.expovariate(5 / timeout_s))


class _Job(NamedTuple):
    free_at_ms: float  # infinite once the job is set aside
    is_taken: bool
    id: int
    value: bytes
    attempts: int = 0
    token: int = 0
    term: int = 0  # a claim that expires in another term is extended once


def check_queue(steps: Iterable[tuple[QueueOp, Origin, CommandResult]], tracker: InvariantTracker) -> None:
    """Check that every job is handed out when it is due, in order, and is finished only by its latest worker."""
    jobs: dict[int, _Job] = {}
    count = now_ms = 0

    def expect(actual: object, expected: object) -> None:
        tracker.checks["Exactly once"] += 1
        if actual != expected:
            tracker.fail("Exactly once", f"the queue step {step} gave {actual}, not {expected}; the jobs are {jobs}")

    for step, origin, response in steps:
        term = 0 if origin.uptime_ms else origin.round  # a sole voter extends no claims
        job = next((job for job in jobs.values() if job.token == step.token), None)
        is_lost = job is None and step.action not in (step.ENQUEUE, step.TAKE)
        if isinstance(response, TxnResponse) or (isinstance(response, Rejection) and response.code is Code.ABORTED):
            expect(isinstance(response, Rejection), is_lost)
        if not isinstance(response, TxnResponse):
            continue
        result, count = response.responses[0].response_queue, count + 1
        if result.now_ms < now_ms:
            return  # the cluster's time was reset, which moves due times
        now_ms, until_ms = result.now_ms, result.now_ms + step.duration_ms
        expect(response.responses[1].response_increment.value, count)
        if step.action == step.ENQUEUE:
            job = _Job(until_ms, False, result.job_id, step.value)
        elif step.action == step.TAKE:
            if not job and (first := min(jobs.values(), default=None)) and first.free_at_ms <= now_ms:
                jobs[first.id] = first._replace(free_at_ms=float("inf"))
                job = first._replace(attempts=first.attempts + 1) if first.attempts < step.attempts_max else None
                if term and first.term and term != first.term:
                    jobs[first.id], job = first._replace(free_at_ms=until_ms, term=0), None
            expect(
                (result.job_id, result.value, result.attempt), (job.id, job.value, job.attempts) if job else (0, b"", 0)
            )
        if job is None:
            continue
        if step.action in (step.TAKE, step.RENEW):
            job = job._replace(free_at_ms=until_ms, is_taken=True, token=step.token, term=term)
        elif step.action == step.FAIL:
            job = _Job(until_ms, False, job.id, job.value, job.attempts)
        elif step.action == step.RELEASE:
            job = _Job(now_ms, False, job.id, job.value, job.attempts - 1)
        jobs[job.id] = job
        if step.action == step.FINISH or (step.action == step.FAIL and job.attempts == step.attempts_max):
            del jobs[job.id]
