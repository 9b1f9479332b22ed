"""Checks the GitHub workflows without running them."""

import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
WORKFLOWS = sorted((ROOT / ".github/workflows").glob("*.yml"))


@pytest.mark.needs("actionlint")
def test_actionlint_accepts_the_workflows() -> None:
    subprocess.run(["actionlint", *WORKFLOWS], cwd=ROOT, check=True)


def test_workflows_call_make_targets_that_exist() -> None:
    text = "".join(path.read_text() for path in WORKFLOWS)
    # In steps, and in the matrix.
    calls = re.findall(r"(?:run: make(?: --\S+)*|^ +-) ([a-z -]+)(?:ARGS=.*)?$", text, re.MULTILINE)
    called = set(" ".join(calls).split())
    assert {"test", "test-slow", "test-soak", "dist"} <= called
    assert called <= set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
