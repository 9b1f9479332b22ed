"""A pytest plugin that tells the release check which tests exist, and which have passed."""

import json
from pathlib import Path
from typing import NamedTuple

import pytest


class CollectedTest(NamedTuple):
    """A test's node id, the check that runs it (or None), and whether that check gives it fresh seeds."""

    id: str
    check: str | None
    is_search: bool


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--list-to", type=Path, help="write the tests and their checks to this file, as JSON")
    parser.addoption("--passed-to", type=Path, help="append the id of each test that passes to this file")


def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("--passed-to"):
        config.pluginmanager.register(_PassRecorder(path))


def pytest_collection_finish(session: pytest.Session) -> None:
    if path := session.config.getoption("--list-to"):
        path.write_text(json.dumps([_classify(item) for item in session.items]))


def _classify(item: pytest.Item) -> CollectedTest:
    names = {marker.args[0] if marker.args else "" for marker in item.iter_markers("release")}
    if len(names) > 1:
        raise pytest.UsageError(f"{item.nodeid} belongs to several checks: {sorted(names)}; keep one")
    if names:
        return CollectedTest(item.nodeid, names.pop(), is_search=item.get_closest_marker("search") is not None)
    if item.get_closest_marker("hypothesis"):  # `make test-all` runs fixed examples, and a seed gives it others
        return CollectedTest(item.nodeid, "generated", is_search=True)
    return CollectedTest(item.nodeid, None, is_search=False)


class _PassRecorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._not_passed: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a test after its teardown, unless one of its phases has failed or was skipped."""
        if not report.passed:
            self._not_passed.add(report.nodeid)
        if report.when == "teardown" and report.nodeid not in self._not_passed:
            with self._path.open("a") as file:
                print(report.nodeid, file=file)
