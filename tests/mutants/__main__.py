"""Check that every mutant (deliberate bug) is caught, by the test that it names or by a simulation seed.

A mutant is a set of edits to the source code. If it names no test, the simulator runs with the seed that caught it last
time, which is saved in caught.json. If that seed no longer catches it, other seeds are tried. A new seed is saved at
once, so an interrupted run loses nothing.

A test or seed that also fails without the mutant does not count. One test of each file is run again to check that: the
test suite shows that the others pass.
"""

import argparse
import io
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from typing import NamedTuple

import pytest

from tests.mutants.catalogue import MUTANTS, load_seeds, save_seed
from tests.mutants.mutant import ROOT, Mutant, is_caused_by_outdated_mutant
from tests.mutants.seed_search import fails_unmutated, find_seed

_passed_files: set[str] = set()


class _Outcome(NamedTuple):
    ok: bool
    text: str


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("words", nargs="*", help="select mutants whose description contains one of these")
    parser.add_argument("--applies", action="store_true", help="only check that edits apply and named tests exist")
    parser.add_argument(
        "--only", choices=("scripted", "seeded"), help="select mutants that name a test (scripted) or do not (seeded)"
    )
    parser.add_argument("--seeds", type=int, default=30, help="new seeds to try per mutant (default: %(default)s)")
    parser.add_argument("--first-seed", type=int, default=1, help="first new seed to try (default: %(default)s)")
    parser.add_argument("--find-test", nargs="+", metavar="PATH", help="look here for a test that catches each mutant")
    parser.add_argument("--verbose", action="store_true", help="print the events that led to each violation")
    options = parser.parse_args()
    selected = [
        mutant
        for mutant in MUTANTS
        if any(words in mutant.description for words in options.words or [""])
        and options.only in (None, "scripted" if mutant.test else "seeded")
    ]
    if not selected:
        parser.error(f"no mutant matches {options.words}")
    failures = 0
    for mutant in selected:
        outcome = _check(mutant, options)
        failures += not outcome.ok
        if outcome.text:
            print(f"{'ok  ' if outcome.ok else 'FAIL'} {mutant.description}: {outcome.text}", flush=True)
    print(f"{len(selected) - failures} of {len(selected)} {'apply' if options.applies else 'caught'}")
    return 1 if failures else 0


def _check(mutant: Mutant, options: argparse.Namespace) -> _Outcome:
    try:
        mutant.validate()
    except (ValueError, SyntaxError) as error:
        return _Outcome(ok=False, text=f"out of date: {error}")
    if options.applies:
        return _Outcome(ok=True, text="")
    if options.find_test or mutant.test:
        return _check_tests(mutant, options.find_test or [mutant.test])
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    detection = find_seed(mutant, load_seeds().get(mutant.description), seeds)
    if detection is None:
        return _Outcome(ok=False, text=f"survives; continue with --first-seed {seeds.stop}, or use --find-test")
    if fails_unmutated(mutant, detection.seed):
        return _Outcome(ok=False, text=f"seed {detection.seed} fails without the mutant too")
    save_seed(mutant, detection.seed)
    return _Outcome(
        ok=True, text=detection.text if options.verbose else f"seed {detection.seed}, {detection.invariant}"
    )


def _check_tests(mutant: Mutant, tests: Sequence[str]) -> _Outcome:
    with mutant.activate():
        run = _PytestRun(tests)
    if not run.failed_test:
        return _Outcome(ok=False, text=f"no test fails:\n{run.output.getvalue()}")
    if is_caused_by_outdated_mutant(run.error):
        return _Outcome(ok=False, text=f"out of date: {run.error}")
    file = run.failed_test.partition("::")[0]
    if file not in _passed_files and _PytestRun([run.failed_test]).status != pytest.ExitCode.OK:
        return _Outcome(ok=False, text=f"{run.failed_test} fails without the mutant too")
    _passed_files.add(file)
    return _Outcome(ok=True, text=f"{run.failed_test} ({type(run.error).__name__})")


class _PytestRun:
    """Runs tests in this process, where the mutant is active, up to the first failure."""

    def __init__(self, tests: Sequence[str]) -> None:
        self.failed_test = ""
        self.error: BaseException | None = None
        self.output = io.StringIO()
        flags = ["-xq", "--tb=no", "--assert=plain", "-p", "no:cacheprovider", "-m", "not release"]
        with redirect_stdout(self.output):
            self.status = pytest.main([*flags, *(f"{ROOT}/{test}" for test in tests)], plugins=[self])

    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo[None]) -> None:
        if call.excinfo and not call.excinfo.errisinstance(pytest.skip.Exception):
            self.failed_test, self.error = item.nodeid, call.excinfo.value


if __name__ == "__main__":
    sys.exit(main())
