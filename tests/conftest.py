"""Suite-wide configuration: the environment, external tools, test order, async tests and seeds."""

import asyncio
import gc
import inspect
import logging
import os
import random
import shutil
import signal
import sys
import warnings
from collections import defaultdict
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack
from importlib.util import find_spec
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.environment import standard_environment
from tests.faults import faults_without_effect, forget_faults
from tests.seeds import SEED, SEED_VARIABLE
from tests.virtual import clock

if TYPE_CHECKING:  # importing the server would slow down every run of a single test of the core
    from tests.virtual.cluster import VirtualCluster

# The examples of a test depend only on its code and on TEST_SEED, not on earlier runs or on the machine's speed.
settings.register_profile(
    "repeatable",
    derandomize=SEED_VARIABLE not in os.environ,
    database=None,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("repeatable")
# Nor on the tests that ran before it: Hypothesis would draw on the constants of whichever modules they have imported.
# It has no setting for this.
providers._get_local_constants = lambda: providers._local_constants

# Files that run for about a minute or more, although they have few slow tests.
SLOWEST_FILES = {"test_simulation", "test_replicas_agree", "test_every_call", "test_slow_storage", "test_corrupt_log"}
# What `.ci/install-tools --gate` provides.
GATE_PROGRAMS = frozenset({"cc", "curl", "etcd", "etcdctl"})


@pytest.fixture(scope="session")
def kv_cluster_class() -> type:
    """Run the nodes of the `kv_cluster` fixture in this process, which is faster."""
    from tests.virtual.threaded import InProcessCluster

    return InProcessCluster


@pytest.fixture
def virtual_cluster(request: pytest.FixtureRequest, tmp_path: Path) -> "VirtualCluster":
    """Provide a settled cluster to an `async def` test. The `kv_cluster` marker gives its settings."""
    from tests.virtual.cluster import VirtualCluster

    marker = request.node.get_closest_marker("kv_cluster")
    return VirtualCluster(tmp_path / "cluster", **marker.kwargs if marker else {})


@pytest.fixture(autouse=True)
def ordered_endpoints() -> Iterator[None]:
    """Let clients try their endpoints in the given order, so that tests can aim faults. Override this to shuffle."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvclient._connection.context.ClientContext.shuffled", lambda _context, choices: choices)
        yield


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--fail-on-skip", action="store_true", help="fail the run if any test is skipped")
    parser.addoption("--soak-minutes", type=float, default=5, help="duration of the long run in tests/soak")


@pytest.hookimpl(tryfirst=True)  # before Hypothesis reads its option
def pytest_configure(config: pytest.Config) -> None:
    config.option.hypothesis_seed = os.environ.get(SEED_VARIABLE)
    # grpc.aio sometimes wakes an event loop that was just closed. asyncio logs a harmless error for that.
    logging.getLogger("asyncio").addFilter(lambda record: "PollerCompletionQueue" not in record.getMessage())
    # A shell's background jobs and their children ignore SIGINT, but tests stop child processes with it.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # Likewise for SIGQUIT, and for SIGHUP under `nohup`. An empty handler keeps the test run immune to the signal, but
    # is not inherited by the programs that the tests start.
    for name in ("SIGQUIT", "SIGHUP"):
        number = getattr(signal, name, None)  # Windows has neither
        if number is not None and signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda _number, _frame: None)


@pytest.hookimpl(wrapper=True)
def pytest_sessionstart(session: pytest.Session) -> Iterator[None]:
    """Replace the environment before the tests are imported, but after the workers have started with the user's."""
    yield
    cleanup = ExitStack()
    cleanup.enter_context(standard_environment())
    session.config.add_cleanup(cleanup.close)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Keep tests out of `make test` that are long or need a program, and skip them if the program is missing."""
    if item.get_closest_marker("long") or item.get_closest_marker("needs"):
        item.add_marker(pytest.mark.slow)
    for marker in list(item.iter_markers("needs")):
        if item.get_closest_marker("smoke") and (marker.kwargs or not GATE_PROGRAMS.issuperset(marker.args)):
            raise pytest.UsageError(f"{item.nodeid} is a smoke test, so it may need only {sorted(GATE_PROGRAMS)}")
        if (module := marker.kwargs.get("module")) and find_spec(module) is None:
            item.add_marker(pytest.mark.skip(reason=f"{module} is not installed; run `make test-all`"))
        for program in marker.args:
            if shutil.which(program) is None:
                item.add_marker(pytest.mark.skip(reason=f"{program} is not installed; run `make tools`"))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Alternate files of end-to-end tests, which often wait, with other files, which keep the cores busy.

    `SLOWEST_FILES` come first, then files with many slow tests, so that the parallel workers finish together.
    """
    by_path: dict[Path, list[pytest.Item]] = defaultdict(list)
    for item in items:
        by_path[item.path].append(item)
    files = sorted(
        by_path.values(), key=lambda file: (file[0].path.stem not in SLOWEST_FILES, -_count_marked(file, "slow"))
    )
    waiting = [file for file in files if _count_marked(file, "e2e")]
    computing = [file for file in files if not _count_marked(file, "e2e")]
    items[:] = [item for pair in zip_longest(waiting, computing, fillvalue=()) for file in pair for item in file]


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Exempt the tests and their modules from garbage collection, and collect as rarely as a node does.

    Scanning them takes a quarter of the time to load them, and later pauses in-process nodes for too long.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000, 50, 100)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Collect what a failed test has left open. The warning about it would otherwise fail some later test."""
    failed_before = item.session.testsfailed
    result = yield
    if item.session.testsfailed > failed_before:
        for name in ("last_type", "last_value", "last_traceback", "last_exc"):  # where pytest keeps the test's frames
            vars(sys).pop(name, None)
        with warnings.catch_warnings(action="ignore", category=ResourceWarning):
            gc.collect()
    return result


def pytest_runtest_setup() -> None:
    random.seed(SEED)
    forget_faults()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Fail a test that has passed although one of its faults had no effect. See `tests/faults.py`."""
    result = yield
    # A search on fresh seeds is exempt, because some seeds draw only harmless faults.
    if (lines := faults_without_effect()) and not item.get_closest_marker("search"):
        pytest.fail(f"these lines inject a fault that had no effect: {', '.join(lines)}", pytrace=False)
    return result


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run each `async def` test on a new virtual clock, with the `VirtualCluster`s among its fixtures started."""
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return None
    from tests.virtual.cluster import VirtualCluster

    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    clusters = {fixture for fixture in pyfuncitem.funcargs.values() if isinstance(fixture, VirtualCluster)}

    async def run() -> None:
        async with AsyncExitStack() as cleanup:
            for cluster in clusters:
                await cleanup.enter_async_context(cluster)
            await test(**arguments)

    is_real = any(map(pyfuncitem.get_closest_marker, ("real_clock", "e2e", "needs")))
    (asyncio.run if is_real and not clusters else clock.run)(run())
    return True


def pytest_sessionfinish(session: pytest.Session) -> None:
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if session.config.getoption("--fail-on-skip") and reporter is not None and reporter.stats.get("skipped"):
        reporter.write_line("\nERROR: tests were skipped, and --fail-on-skip is set", red=True)
        session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED


def _count_marked(items: list[pytest.Item], marker: str) -> int:
    return sum(item.get_closest_marker(marker) is not None for item in items)
