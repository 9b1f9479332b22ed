"""The runner, on small fake jobs. Each takes one tick of the test's clock, however long it really runs."""

import subprocess
import sys
from collections import Counter
from itertools import count
from pathlib import Path

import psutil
import pytest

from tests.release_check import report
from tests.release_check.runner import OVERTIME_S, ROOT, Job, Journal, Runner
from tests.waiting import block_until

pytestmark = pytest.mark.slow


class Bench:
    """Runs shell scripts in a directory as jobs. Each first appends its check and seed to the file `ticks`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "ticks").touch()

    def job(self, check: str, script: str = "true", *, name: str = "job", **options: bool) -> Job:
        return Job(
            check, name, ("sh", "-c", f"cd {self.directory}; echo {check} {{seed}} >>ticks; {script}"), **options
        )

    def ticks(self) -> list[list[str]]:
        return [line.split() for line in (self.directory / "ticks").read_text().splitlines()]

    def counts(self) -> Counter[str]:
        return Counter(check for check, _seed in self.ticks())

    @property
    def journal(self) -> Journal:
        return Journal(self.directory / "state")

    def run(self, *jobs: Job, budget_s: float = 100, slots: int = 1, clock=None) -> dict[str, str]:
        Runner(jobs, self.journal, budget_s=budget_s, slots=slots, clock=clock or (lambda: len(self.ticks()))).run()
        return report.results(jobs, self.journal)


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path)


def test_fixed_jobs_run_once_and_the_checks_share_the_rest_on_fresh_seeds(bench, capsys):
    searches = [bench.job("wide", name=name, is_search=True) for name in "abc"]
    jobs = bench.job("fixed"), *searches, bench.job("narrow", 'test "$TEST_SEED" = {seed}', is_search=True)
    assert set(bench.run(*jobs, budget_s=13).values()) == {"passed"}
    assert bench.counts() == {"fixed": 1, "wide": 6, "narrow": 6}
    seeds, output = {seed for check, seed in bench.ticks() if check != "fixed"}, capsys.readouterr().out
    assert len(seeds) == 12
    assert all(f"seed {seed}" in output for seed in seeds)


def test_what_the_budget_leaves_out_has_not_passed_and_resuming_runs_only_that(bench):
    jobs = bench.job("first"), bench.job("half", name="a"), bench.job("half", name="b"), bench.job("last")
    assert bench.run(*jobs, budget_s=2) == {"first": "passed", "half": "UNFINISHED", "last": "NOT RUN"}
    assert set(bench.run(*jobs, budget_s=2).values()) == {"passed"}
    assert bench.counts() == {"first": 1, "half": 2, "last": 1}


def test_resuming_searches_only_for_the_rest_of_the_budget(bench):
    job = bench.job("search", is_search=True)
    for budget_s, total in ((3, 3), (3, 3), (5, 5)):
        bench.run(job, budget_s=budget_s)
        assert bench.counts() == {"search": total}


def test_failed_seed_is_replayed_and_never_replaced_by_a_fresh_one(bench):
    script = "test -e mended || test $(wc -l <ticks) = 1 || { echo broken; false; }"
    job = bench.job("search", script, is_search=True)
    for _ in range(2):
        assert bench.run(job, budget_s=10) == {"search": "FAILED"}
    _, (_, failed_seed), (_, resumed_seed) = bench.ticks()
    assert resumed_seed == failed_seed

    text = report.describe_failures([job], bench.journal)
    assert "| broken" in text
    assert subprocess.run(["sh", "-c", text.partition("replay: ")[2]], check=False).returncode == 1
    assert bench.ticks()[-1] == ["search", failed_seed]

    (bench.directory / "mended").touch()
    assert bench.run(job, budget_s=1) == {"search": "passed"}
    assert "earlier failures: 2" in report.table([job], bench.journal)


def test_jobs_run_in_parallel_except_those_that_need_an_idle_machine(bench):
    def together(own: str, other: str) -> Job:
        return bench.job(own, f"touch {own}; until test -e {other}; do sleep 0.01; done; sleep 0.1; touch {own}.ended")

    alone = bench.job("alone", "test -e a.ended && test -e b.ended && sleep 0.1 && ! test -e c", is_alone=True)
    results = bench.run(together("a", "b"), together("b", "a"), alone, bench.job("c", "touch c"), slots=3)
    assert set(results.values()) == {"passed"}


def test_interruption_stops_the_children_and_keeps_the_seed(bench):
    child, raised = bench.directory / "child", count()
    script = "test -e child || { sleep 600 & echo $! >pid; mv pid child; wait; }"
    jobs = bench.job("fixed"), bench.job("search", script, is_search=True)

    def clock_until_ctrl_c() -> float:
        if child.exists() and not next(raised):
            raise KeyboardInterrupt
        return 0

    with pytest.raises(KeyboardInterrupt):
        bench.run(*jobs, clock=clock_until_ctrl_c)
    assert report.results(jobs, bench.journal) == {"fixed": "passed", "search": "UNFINISHED"}
    block_until(lambda: not is_running(int(child.read_text())))
    assert set(bench.run(*jobs, budget_s=1).values()) == {"passed"}
    _, interrupted, resumed = bench.ticks()
    assert resumed == interrupted


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_job_that_hangs_fails(bench):
    job = bench.job("stuck", "exec sleep 600")
    assert bench.run(job, budget_s=1, clock=lambda: 2 * OVERTIME_S * len(bench.ticks())) == {"stuck": "FAILED"}


def test_skipped_test_has_not_passed_and_resuming_runs_only_such_tests(bench, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (bench.directory / "test_fake.py").write_text(
        "import pathlib, pytest\n"
        "here = pathlib.Path(__file__).parent\n"
        "def test_once(): (here / 'ran').mkdir()\n"
        "def test_skips(): (here / 'tool').exists() or pytest.skip()\n"
    )
    command = ("env", "-C", str(bench.directory), f"PYTHONPATH={ROOT}", sys.executable, "-m", "pytest")
    job = Job("fake", "job", command, tests=("test_fake.py::test_once", "test_fake.py::test_skips"))
    assert bench.run(job) == {"fake": "FAILED"}
    assert "| 0 of 1      | 1 of 2 " in report.table([job], bench.journal)
    assert report.describe_failures([job], bench.journal).endswith("pytest test_fake.py::test_skips")
    (bench.directory / "tool").touch()
    assert bench.run(job) == {"fake": "passed"}


def test_changed_check_starts_again_with_its_share_of_the_budget(bench):
    jobs = bench.job("kept", is_search=True), bench.job("edited", is_search=True)
    assert bench.journal.forget_changed({"kept": "a", "edited": "a"}) == []
    bench.run(*jobs, budget_s=6)
    assert bench.journal.forget_changed({"edited": "a"}) == []

    assert bench.journal.forget_changed({"edited": "b"}) == ["edited"]
    assert report.results(jobs, bench.journal) == {"kept": "passed", "edited": "NOT RUN"}
    assert not (bench.journal.directory / "edited").exists()  # which lists the tests that have passed
    assert bench.journal.forget_changed({"kept": "a", "edited": "b"}) == []
    bench.run(*jobs, budget_s=6)
    assert bench.counts() == {"kept": 3, "edited": 6}
