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
    called = set(" ".join(re.findall(r"run: make ([a-z -]+)", text)).split())
    assert {"test", "test-all", "release-check", "dist"} <= called
    assert "run: .ci/run" in text
    assert called <= set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
