"""Deliberate bugs in job queues."""

from typing import Final

from kvclient.recipes.work_queue import AsyncJob
from kvclient.recipes.worker import Worker

from kvstore.replica.steady_time import SteadyTime
from kvstore.state.apply import Executor
from kvstore.state.operations.queue import QueueRules, QueueStep
from kvstore.state.space import _drop_txn_values
from kvstore.state.steady_clock import SteadyReading
from tests.mutants.mutant import Edit, Mutant

_STATE: Final = "tests/state/test_queues.py"
_RULES: Final = "tests/client/recipes/queues/test_rules.py"
_SIMULATED: Final = {
    "hands out a job before it is due": Edit(QueueStep._remove_next, '"due", draft.now_ms', '"due", _TIME_MAX_MS'),
    "hands out a job that a worker has": Edit(QueueStep._remove_next, '"taken", draft.now_ms', '"taken", _TIME_MAX_MS'),
    "loses the job of a dead worker": Edit(QueueStep._remove_next, "keys + expired", "keys"),
    "applies the writes of a worker that lost its job": Edit(
        QueueStep._finish, "None:\n        raise JobNotHeld", "None:\n        return"
    ),
    "counts a released job as an attempt": Edit(QueueStep._release, "job.attempts - 1", "job.attempts"),
    "retries a failed job for ever": Edit(
        QueueStep._fail, "job.attempts - job.deaths < self._attempts_max(job)", "True"
    ),
    "blames a job for the death of a worker that had others": Edit(
        QueueStep._end_expired_claim, "if not job.is_liable:", "if False:"
    ),
    "ignores the attempts that were given with a job": Edit(QueueStep._attempts_max, "job.attempts_max or ", ""),
}

MUTANTS: Final = (
    *(
        Mutant(description, edit, test="tests/sim/test_jobs.py::test_steps_of_competing_workers_match_the_model")
        for description, edit in _SIMULATED.items()
    ),
    Mutant(
        "measures the delays of jobs on the wall clock",
        Edit(SteadyReading.advanced, "origin.steady_ms or self.estimate_ms(origin)", "origin.time_ms"),
        test="tests/sim/test_jobs.py::test_steady_clock_counts_true_time_through_wrong_clocks_and_crashes[1]",
    ),
    Mutant(
        "runs a job early after a step of the clock and a restart",
        Edit(SteadyTime.needs_batch, "> _STEP_MS", "< 0"),
        test=f"{_RULES}::test_delay_passes_while_the_store_is_closed_but_not_by_an_earlier_step[3 nodes]",
    ),
    Mutant(
        "stops the delays of jobs while the cluster is down",
        Edit(SteadyReading.estimate_ms, "max(0, origin.time_ms - self.time_ms)", "0"),
        test=f"{_RULES}::test_delay_passes_while_the_store_is_closed_but_not_by_an_earlier_step[3 nodes]",
    ),
    Mutant(
        "starts a job beside a suspect",
        Edit(Worker.admit, "self._exclusive is not None", "False"),
        test=f"{_RULES}::test_busy_worker_drains_for_a_suspect_and_then_runs_it_alone",
    ),
    Mutant(
        "lets a worker take its own job after a stall",
        Edit(AsyncJob._renew_first, "in names", "not in names"),
        test=f"{_RULES}::test_job_that_blocks_the_loop_is_not_taken_again_on_it[False]",
    ),
    Mutant(
        "gives a suspect to a worker that has other jobs",
        Edit(QueueStep._remove_next, "job.is_suspect and not self._request.accepts_suspect", "False"),
        test=f"{_STATE}::test_suspect_waits_first_in_line_for_a_worker_that_runs_it_alone",
    ),
    Mutant(
        "copies the long tail of an entry",
        Edit(QueueStep._is_oversized, "> BOOKKEEPING_BYTES_MAX", "< 0"),
        test=f"{_STATE}::test_worker_keeps_a_job_whose_entry_was_given_a_long_tail",
    ),
    Mutant(
        "gives a second job to a repeated take",
        Edit(QueueStep._take, "held or ", ""),
        test=f"{_STATE}::test_repeated_take_gets_the_same_job_after_a_restart_and_compaction",
    ),
    Mutant(
        "blames a worker for an outage",
        Edit(QueueStep._end_expired_claim, "draft.now_ms < grace_end_ms", "False"),
        test=f"{_STATE}::test_claim_that_expires_soon_after_an_outage_is_extended_once",
    ),
    Mutant(
        "lets the steps of a queue fill the disk",
        Edit(QueueStep.plan, "raise NoSpace", "pass"),
        test=f"{_STATE}::test_overdrawn_store_allows_only_the_steps_that_drain_a_queue",
    ),
    Mutant(
        "replays an old log by the new rules",
        Edit(Executor.apply, "self.version < QUEUES_VERSION", "False"),
        test=f"{_STATE}::test_step_in_an_older_log_is_refused_and_not_applied_differently",
    ),
    Mutant(
        "lets a worker learn about a queue that it may not read",
        Edit(QueueRules.access, "other_reads=others", "other_reads=()"),
        test=f"{_STATE}::test_preferring_a_queue_needs_permission_to_read_it",
    ),
    Mutant(
        "lets a producer read jobs",
        Edit(QueueRules.access, "request.action != QueueOp.ENQUEUE", "False"),
        test=f"{_STATE}::test_only_adding_a_job_works_without_read_permission",
    ),
    Mutant(
        "empties the writes that finish a job in a full store",
        Edit(_drop_txn_values, "finishes_job(branch, _new_keys(branch, index))", "False"),
        test="tests/client/recipes/queues/test_work_queue.py::test_backlog_that_reached_the_quota_drains",
    ),
)
