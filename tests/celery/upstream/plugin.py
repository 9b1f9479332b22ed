"""A pytest plugin that expects the failures which the guide explains, and no others."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from celery.result import allow_join_result

GUIDE = Path(__file__).parents[3] / "docs/guides/celery.md"


@pytest.fixture(autouse=True)
def _join_stays_allowed() -> Iterator[None]:
    """Undo what a test does by creating a worker: that makes `result.get()` raise in all later tests of the process."""
    with allow_join_result():
        yield


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    explained = set(re.findall(r"`(test_[\w:]+)`", GUIDE.read_text()))
    for item in items:
        class_name = item.cls.__name__ if item.cls else ""
        if explained & {class_name, item.originalname, f"{class_name}::{item.originalname}"}:
            # Not strict: a test counts as passed if only its subtests fail, or only its teardown.
            item.add_marker(pytest.mark.xfail(reason=f"see {GUIDE.name}", strict=False))
