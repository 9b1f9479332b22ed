"""A check keeps its result until the product or one of its own files changes."""

import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from tests.release_check.runner import Job
from tests.release_check.sources import Sources

JOBS = (
    Job("kills", "file", ("pytest",), tests=("tests/e2e/test_kills.py::test_one",)),
    Job("outages", "module", ("python", "-m", "tests.outages")),
    Job("wheels", "make", ("make", "wheels"), reads=("Makefile", ".ci")),
)
TEST_KILLS = """
'''See docs/about.md'''
from tests.e2e import load
import kvstore.node
GUIDE, CHART, SCRIPT, COMMAND = "docs/guide.md", "deploy/chart", "script.py", "python -m tests.tool"
"""
# Each file's text, and what a change of it starts again.
FILES = {
    "kvstore/node.py": ("", {"product"}),
    "requirements.lock": ("", {"product"}),
    "tests/e2e/test_kills.py": (TEST_KILLS, {"kills"}),
    "tests/conftest.py": ("", {"kills"}),
    "tests/e2e/load.py": ("from benchmarks.proxy import Proxy", {"kills"}),
    "tests/e2e/script.py": ("", {"kills"}),
    "tests/e2e/disk.c": ("", {"kills"}),
    "tests/tool/__main__.py": ("", {"kills"}),
    "docs/guide.md": ("", {"kills"}),
    "deploy/chart/templates/pod.yaml": ("", {"kills"}),
    "tests/outages/__main__.py": ("import benchmarks.proxy", {"outages"}),
    "benchmarks/proxy.py": ("", {"kills", "outages"}),
    "benchmarks/__init__.py": ("", {"kills", "outages"}),
    ".ci/test-versions": ("", {"wheels"}),
    "tests/e2e/test_other.py": ("from tests.e2e import load, unused", set()),
    "tests/e2e/unused.py": ("", set()),
    "docs/about.md": ("", set()),
    "README.md": ("", set()),
}


@pytest.fixture
def repository(tmp_path: Path, monkeypatch) -> Path:
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    for name, (text, _) in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    subprocess.run("git init --quiet && git add .", shell=True, cwd=tmp_path, check=True)
    return tmp_path


def hashes(repository: Path, jobs=JOBS) -> set[tuple[str, str]]:
    sources = Sources(repository)
    return {("product", sources.product_hash()), *sources.check_hashes(jobs).items()}


@pytest.mark.slow
def test_results_belong_to_one_state_of_the_files_that_they_depend_on(repository):
    before = hashes(repository)
    for name, (text, expected) in FILES.items():
        (repository / name).write_text(f"{text}\n# edited\n")
        assert {changed for changed, _ in hashes(repository) - before} == expected, name
        (repository / name).write_text(text)
    (repository / "kvstore/untracked.log").touch()
    assert hashes(repository) == before

    (repository / "docs/guide.md").unlink()
    longer = replace(JOBS[1], command=(*JOBS[1].command, "--longer"))
    assert {changed for changed, _ in hashes(repository, (JOBS[0], longer)) - before} == {"kills", "outages"}
