"""Runs jobs in parallel within a budget of time, and keeps a journal from which it can resume.

First every job runs once. Then the searches run on further seeds, and each check gets an equal share of the time left.
"""

import json
import os
import secrets
import shlex
import shutil
import signal
import subprocess
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from enum import StrEnum
from math import inf
from pathlib import Path
from statistics import mean

from tests.seeds import SEED_VARIABLE

ROOT = Path(__file__).parents[2]
PYTEST_PLUGIN = ("-p", "tests.release_check.plugin")

OVERTIME_S = 1800
"""A job that still runs this long after the end of the budget is taken to hang."""
_DRAIN_S = 60
"""To repeat a search that needs an idle machine, cores may stand idle for this long."""
_CLEANUP_S = 30


@dataclass(frozen=True)
class Job:
    """A command, which passes if its status is 0 and all its `tests` have passed.

    Attributes:
        name: Unique within the check.
        command: Its words. A search gets its seed as `{seed}`, and in the environment. `{directory}` becomes that of
            the journal.
        tests: If the command is pytest, the node ids to append.
        is_alone: Whether nothing else may run beside it.
        reads: Files and folders that it depends on, apart from the product, its tests and the module that it runs.
    """

    check: str
    name: str
    command: tuple[str, ...]
    tests: tuple[str, ...] = ()
    is_search: bool = False
    is_alone: bool = False
    reads: tuple[str, ...] = ()


class Outcome(StrEnum):
    PASSED = "passed"
    FAILED = "FAILED"
    UNFINISHED = "UNFINISHED"


@dataclass
class Run:
    """A job on one seed. If it has not passed, resuming runs the same seed again, and `failures` remembers that."""

    check: str
    name: str
    seed: int | None
    outcome: Outcome = Outcome.UNFINISHED
    seconds: float = 0
    failures: int = 0

    def __str__(self) -> str:
        return f"{self.check}: {self.name}" + ("" if self.seed is None else f", seed {self.seed}")


class Journal:
    """The runs on one version of the product, their logs, and the time that the release check has spent on it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._path = directory / "journal.json"
        saved = json.loads(self._path.read_text()) if self._path.exists() else {"spent_s": 0, "hashes": {}, "runs": []}
        self.spent_s: float = saved["spent_s"]
        self._hashes: dict[str, str] = saved["hashes"]
        self.runs = [Run(**fields | {"outcome": Outcome(fields["outcome"])}) for fields in saved["runs"]]

    def save(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        temporary = self._path.with_suffix(".tmp")
        saved = {"spent_s": self.spent_s, "hashes": self._hashes, "runs": list(map(asdict, self.runs))}
        temporary.write_text(json.dumps(saved, indent=1))
        temporary.replace(self._path)

    def forget_changed(self, hashes: Mapping[str, str]) -> list[str]:
        """Delete the runs and logs of each check whose hash has changed, and return the names of those that had runs.

        Their share of the spent time goes back to the budget, so that their searches get as much time again.
        """
        changed = {check for check, current in hashes.items() if self._hashes.get(check) != current}
        forgotten = sorted(changed & {run.check for run in self.runs})
        total_s = sum(run.seconds for run in self.runs)
        self.runs = [run for run in self.runs if run.check not in changed]
        if total_s:
            self.spent_s *= sum(run.seconds for run in self.runs) / total_s
        for check in changed:
            shutil.rmtree(self.directory / check, ignore_errors=True)
        self._hashes |= hashes
        self.save()
        return forgotten

    def runs_of(self, job: Job) -> list[Run]:
        return [run for run in self.runs if (run.check, run.name) == (job.check, job.name)]

    def log_path(self, run: Run) -> Path:
        return self.directory / run.check / f"{run.name}{'' if run.seed is None else f'-{run.seed}'}.log"

    def passed_tests_path(self, run: Run) -> Path:
        return self.log_path(run).with_suffix(".passed")

    def tests_left(self, job: Job, run: Run) -> list[str]:
        """Return the job's tests that have failed, were skipped or have not run."""
        path = self.passed_tests_path(run)
        passed = set(path.read_text().splitlines() if path.exists() else ())
        return [test for test in job.tests if test not in passed]

    def command_left(self, job: Job, run: Run) -> list[str]:
        """Return the command that runs what has not passed. That is all of it if pytest has failed after its tests."""
        directory = os.path.relpath(self.directory, ROOT)
        words = [word.replace("{seed}", str(run.seed)).replace("{directory}", directory) for word in job.command]
        return [*words, *(self.tests_left(job, run) or job.tests)]

    def replay(self, job: Job, run: Run) -> str:
        """Return `command_left` with its seed, for a shell in the repository's root."""
        prefix = f"{SEED_VARIABLE}={run.seed} " if job.tests and job.is_search else ""
        return prefix + shlex.join(self.command_left(job, run))


@dataclass
class _Process:
    job: Job
    run: Run
    popen: subprocess.Popen[bytes]
    started_at: float


class Runner:
    """Runs what `journal` does not show as passed, and then more seeds, in up to `slots` processes.

    No job starts after `budget_s`, but one that has started may finish. Earlier invocations count against the time for
    further seeds, but not against that for first runs, so that resuming always makes progress.
    """

    def __init__(
        self,
        jobs: Sequence[Job],
        journal: Journal,
        *,
        budget_s: float,
        slots: int,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._jobs, self._journal, self._slots, self._clock = jobs, journal, slots, clock
        self._started_at, self._spent_before_s = clock(), journal.spent_s
        self._deadline = self._started_at + budget_s
        self._running: list[_Process] = []
        self._due: deque[tuple[Job, Run | None]] = deque()
        for job in jobs:
            runs = journal.runs_of(job)
            self._due += [(job, run) for run in runs if run.outcome is not Outcome.PASSED] if runs else [(job, None)]

    def run(self) -> None:
        """Return when nothing more fits the budget. On an exception, such as Ctrl-C, stop the jobs first."""
        try:
            while self._start_next() or self._wait():
                pass
        finally:
            _stop([process.popen for process in self._running])
            for process in list(self._running):
                self._record(process, Outcome.UNFINISHED)

    def _start_next(self) -> bool:
        """Start the job whose turn it is, if there is room for it, and return whether there was."""
        if len(self._running) >= self._slots or self._clock() >= self._deadline:
            return False
        job, run = self._due[0] if self._due else (self._next_search(), None)
        if job is None or any(job.is_alone or process.job.is_alone for process in self._running):
            return False
        if self._due:
            self._due.popleft()
        if run is None:
            # Fresh seeds lie far above the fixed ones, and a search may use those that follow its own.
            run = Run(job.check, job.name, seed=10**6 + secrets.randbelow(10**9) if job.is_search else None)
            self._journal.runs.append(run)
        self._start(job, run)
        return True

    def _next_search(self) -> Job | None:
        """Return the search that has had the least time, within the check that has had the least, of those that fit."""
        now, typical_s, job_s, check_s = self._clock(), {}, Counter(), Counter()
        for job in (job for job in self._jobs if job.is_search):
            runs = self._journal.runs_of(job)
            passed_s = [run.seconds for run in runs if run.outcome is Outcome.PASSED]
            if passed_s and not any(run.outcome is Outcome.FAILED for run in runs):
                typical_s[job] = mean(passed_s)
                job_s[job] = typical_s[job] * len(runs) * (self._slots if job.is_alone else 1)
                check_s[job.check] += job_s[job]
        idle_in_s = max((each.started_at + typical_s.get(each.job, inf) - now for each in self._running), default=0)
        fitting = [
            job
            for job, seconds in typical_s.items()
            if now + seconds <= self._deadline - self._spent_before_s and not (job.is_alone and idle_in_s > _DRAIN_S)
        ]
        return min(fitting, key=lambda job: (check_s[job.check], job_s[job]), default=None)

    def _start(self, job: Job, run: Run) -> None:
        log_path, command = self._journal.log_path(run), self._journal.command_left(job, run)
        if job.tests:
            command += [*PYTEST_PLUGIN, f"--passed-to={self._journal.passed_tests_path(run)}"]
        environment = {name: value for name, value in os.environ.items() if name != SEED_VARIABLE}
        if job.is_search:
            environment[SEED_VARIABLE] = str(run.seed)
        run.outcome = Outcome.UNFINISHED
        self._save()
        self._show("started", run)
        log_path.parent.mkdir(exist_ok=True)
        started_at = self._clock()
        with log_path.open("a") as log:
            print(f"$ {self._journal.replay(job, run)}", file=log, flush=True)
            popen = subprocess.Popen(
                command,
                cwd=ROOT,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # so that `_stop` reaches its children
            )
            self._running.append(_Process(job, run, popen, started_at))

    def _wait(self) -> bool:
        """Wait until a job ends, and record it. Return False if none runs."""
        while self._running:
            for process in self._running:
                status = process.popen.poll()
                if status is not None or self._clock() > self._deadline + OVERTIME_S:
                    _stop([process.popen])
                    has_passed = status == 0 and not self._journal.tests_left(process.job, process.run)
                    self._record(process, Outcome.PASSED if has_passed else Outcome.FAILED)
                    return True
            time.sleep(0.05)
        return False

    def _record(self, process: _Process, outcome: Outcome) -> None:
        run, seconds = process.run, self._clock() - process.started_at
        self._running.remove(process)
        run.outcome = outcome
        run.seconds += seconds
        run.failures += outcome is Outcome.FAILED
        self._save()
        log = f"; see {self._journal.log_path(run)}" if outcome is Outcome.FAILED else ""
        self._show(outcome, f"{run} ({seconds:.0f} s){log}")

    def _save(self) -> None:
        self._journal.spent_s = self._spent_before_s + self._clock() - self._started_at
        self._journal.save()

    def _show(self, event: str, subject: object) -> None:
        elapsed = format_duration(self._clock() - self._started_at)
        print(f"{elapsed:>6}  {len(self._due):3} waiting  {event:10} {subject}", flush=True)


def _stop(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    """Interrupt the processes, so that tests remove their nodes and mounts, and then kill what is left."""
    for process in processes:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGINT)
    for process in processes:
        with suppress(subprocess.TimeoutExpired):
            process.wait(_CLEANUP_S)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def format_duration(seconds: float) -> str:
    """Return minutes and seconds, such as `75:03`."""
    return "{}:{:02}".format(*divmod(round(seconds), 60))
