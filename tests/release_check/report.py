"""The end of a release check: how to replay each failure, and one table."""

from collections.abc import Sequence

from tests.release_check.runner import Job, Journal, Outcome, format_duration

_LOG_LINES = 15
_NOT_RUN = "NOT RUN"


def results(jobs: Sequence[Job], journal: Journal) -> dict[str, str]:
    """Return the result of each check. It is `Outcome.PASSED` only if every job has run, and every run has passed."""
    outcomes: dict[str, set[str]] = {job.check: set() for job in jobs}
    for job in jobs:
        outcomes[job.check] |= {run.outcome for run in journal.runs_of(job)} or {_NOT_RUN}
    return {
        check: Outcome.FAILED if Outcome.FAILED in found else found.pop() if len(found) == 1 else Outcome.UNFINISHED
        for check, found in outcomes.items()
    }


def describe_failures(jobs: Sequence[Job], journal: Journal) -> str:
    """Return the end of the log of each run that has failed, and the command that replays it."""
    lines = []
    for job in jobs:
        for run in journal.runs_of(job):
            if run.outcome is Outcome.FAILED:
                log = journal.log_path(run)
                lines += ["", f"FAILED {run}"]
                lines += [f"  | {line[:200]}" for line in log.read_text(errors="replace").splitlines()[-_LOG_LINES:]]
                lines += [f"  log: {log}", f"  replay: {journal.replay(job, run)}"]
    return "\n".join(lines)


def table(jobs: Sequence[Job], journal: Journal) -> str:
    """Return a Markdown table with a row for each check. A test counts once, on however many seeds it has run."""
    rows = [("Check", "Result", "Jobs passed", "Tests passed", "Runs on fresh seeds", "Time")]
    for check, result in results(jobs, journal).items():
        own = {job: journal.runs_of(job) for job in jobs if job.check == check}
        runs = [run for each in own.values() for run in each]
        passed_jobs = sum({run.outcome for run in each} == {Outcome.PASSED} for each in own.values())
        tests = sum(len(job.tests) for job in own)
        passed_tests = sum(
            len(set(job.tests).difference(*(journal.tests_left(job, run) for run in each)))
            for job, each in own.items()
            if each
        )
        earlier = sum(run.failures for run in runs if run.outcome is Outcome.PASSED)
        rows.append(
            (
                check,
                f"{result} (earlier failures: {earlier})" if earlier else result,
                f"{passed_jobs} of {len(own)}",
                f"{passed_tests} of {tests}" if tests else "",
                str(sum(run.seed is not None for run in runs) or ""),
                format_duration(sum(run.seconds for run in runs)),
            )
        )
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, tuple("-" * width for width in widths))
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows)
