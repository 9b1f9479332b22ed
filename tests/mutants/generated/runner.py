"""A pytest plugin that runs the collected tests against each mutant, in a forked process.

Cosmic Ray's own runner edits the files and starts a whole test run for each mutant, which would take days. Here the
tests first run once to record the values of every condition. A mutant then meets only the tests that it can affect.
"""

import builtins
import hashlib
import inspect
import os
import resource
import signal
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from itertools import groupby, zip_longest

import pytest
from _pytest.runner import runtestprotocol
from diskcache import Cache
from parso.tree import BaseNode, NodeOrLeaf

from tests.mutants.generated.operators import Generated
from tests.mutants.generated.packages import Package
from tests.mutants.mutant import Edit, Mutant

_CAUGHT = 10  # an exit status
_HANG_S = 30  # over a hundred times as long as a test that is not marked slow


class Runner:
    """Tests the mutants, and saves each result at once. A result counts until its function or its test is edited.

    Args:
        mutants: All those of the package, so that one recording serves every choice among them.
        budgets_s: By the name of each mutant to test, the processor time after which it meets no further tests.
        listed: The names of the expected survivors, which are not printed.
    """

    def __init__(
        self,
        package: Package,
        mutants: list[Generated],
        results: Cache,
        *,
        budgets_s: dict[str, float],
        listed: set[str],
    ) -> None:
        self._slow_tests = tuple(f"tests/{path}" for path in package.slow_tests)
        self._mutants = mutants
        self._results = results
        self._budgets_s = budgets_s
        self._listed = listed
        self._version = _digest("".join(mutant.name + mutant.source for mutant in mutants))
        self._tests: dict[str, pytest.Function] = {}
        self._seconds: dict[str, float] = {}
        self._is_mutated = False
        self.survivors: list[Generated] = []

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("the tests could not be collected")
        for item in session.items:
            if item.get_closest_marker("slow") and not item.nodeid.startswith(self._slow_tests):
                continue
            if "kv_cluster" not in item.fixturenames:  # on the real clock, a failure need not be due to the mutant
                self._tests[f"{item.nodeid} {_digest(inspect.getsource(item.function))}"] = item
        affected = self._affected_tests()
        chosen = [mutant for mutant in self._mutants if mutant.name in self._budgets_s]
        for _, group in groupby(chosen, lambda mutant: mutant.function):
            mutants = list(group)
            # A test that reaches the rare branches of a function is probably about that function.
            relevance: Counter[str] = Counter()
            for mutant in mutants:
                for test in affected[mutant.name]:
                    relevance[test] += 1 / len(affected[mutant.name])
            catches: Counter[str] = Counter()
            for mutant in mutants:
                tests = sorted(
                    affected[mutant.name], key=lambda test: (-catches[test], self._seconds[test] / relevance[test])
                )
                if test := self._find_failing_test(mutant, tests):
                    catches[test] += 1
                    continue
                self.survivors.append(mutant)
                if mutant.name not in self._listed:
                    print(f"{mutant.place}: {mutant.name} (affects {len(tests)} tests)", flush=True)
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        if self._is_mutated and call.excinfo:
            os._exit(_CAUGHT)  # formatting a failure takes longer than most tests

    def _affected_tests(self) -> dict[str, list[str]]:
        """Return, by the name of a mutant, the passing tests in which it would change a value."""
        new_tests = [test for test in self._tests if (self._version, test) not in self._results]
        if status := _in_child(partial(self._record_values, new_tests)):
            raise RuntimeError(f"the run without mutants ended with status {status}")
        affected = defaultdict(list)
        for test in self._tests:
            self._seconds[test], names = self._results.get((self._version, test), (0, ()))
            for name in names:
                affected[name].append(test)
        return affected

    def _record_values(self, tests: list[str]) -> None:
        seen: set[tuple[int, bool]] = set()

        def record(expression: int, value: object) -> object:
            seen.add((expression, bool(value)))
            return value

        builtins.record_value = record
        expressions = {id(mutant.expression) for mutant in self._mutants}
        edits = [
            Edit(function, mutant.source, _with_recording(mutant.expression.get_root_node(), expressions))
            for function, mutant in {mutant.function: mutant for mutant in self._mutants}.items()
        ]
        with Mutant("records values", *edits).activate():
            for test, next_test in zip_longest(tests, tests[1:]):
                seen.clear()
                started = time.process_time()
                if not self._passes(test, next_test):
                    print(f"ignoring {self._tests[test].nodeid}, which does not pass without a mutant", flush=True)
                    continue
                seconds = time.process_time() - started
                names = [
                    mutant.name
                    for mutant in self._mutants
                    if any((id(mutant.expression), value) in seen for value in mutant.differs_at)
                ]
                self._results[self._version, test] = seconds, names

    def _find_failing_test(self, mutant: Generated, tests: list[str]) -> str | None:
        key = mutant.name, _digest(mutant.source)
        failed, passed = self._results.get(key, (None, set()))
        if failed in self._tests:
            return failed
        chosen = []
        total_s = 0.0
        for test in tests:
            if test not in passed and total_s < self._budgets_s[mutant.name]:
                chosen.append(test)
                total_s += self._seconds[test]
        if not chosen:
            return None
        status = _in_child(partial(self._run_mutated, mutant, chosen))
        if status == 0:
            self._results[key] = None, passed | set(chosen)
            return None
        if status not in (_CAUGHT, -signal.SIGXCPU, -signal.SIGALRM, -signal.SIGSEGV):
            raise RuntimeError(f"the run of {mutant.name} ended with status {status}")
        failed = self._results.pop(("running", os.getpid()))
        self._results[key] = failed, passed
        return failed

    def _run_mutated(self, mutant: Generated, tests: list[str]) -> None:
        self._is_mutated = True
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with mutant.build().activate():
            for test, next_test in zip_longest(tests, tests[1:]):
                self._results["running", os.getppid()] = test
                # A mutant may loop or wait for ever.
                limit_s = int(time.process_time() + 5 * self._seconds[test]) + 3
                resource.setrlimit(resource.RLIMIT_CPU, (limit_s, resource.RLIM_INFINITY))
                signal.alarm(_HANG_S + int(20 * self._seconds[test]))
                self._passes(test, next_test)

    def _passes(self, test: str, next_test: str | None) -> bool:
        reports = runtestprotocol(self._tests[test], log=False, nextitem=self._tests.get(next_test))
        return all(report.passed for report in reports)


def _with_recording(node: NodeOrLeaf, expressions: set[int]) -> str:
    """Return the code of a node, with each of the expressions passed through `record_value`."""
    if isinstance(node, BaseNode):
        code = "".join(_with_recording(child, expressions) for child in node.children)
    else:
        code = node.get_code()
    if id(node) not in expressions:
        return code
    prefix = node.get_first_leaf().prefix
    code = code.removeprefix(prefix)
    if node.parent.type == "simple_stmt":  # a check matters most when it raises, and so has no value
        return f"{prefix}record_value({id(node)}, True); {code}"
    return f"{prefix}record_value({id(node)}, ({code}))"


def _in_child(work: Callable[[], None]) -> int:
    """Run `work` in a forked process, and return its exit status, or the negative number of a fatal signal."""
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    try:
        work()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]
