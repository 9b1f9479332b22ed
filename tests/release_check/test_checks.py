"""Every test belongs to a command, and only the release check gives it fresh seeds."""

import os
import re
import subprocess
import sys

import pytest

from tests.release_check.checks import CHECKS, collect_tests, plan
from tests.release_check.plugin import CollectedTest
from tests.release_check.runner import ROOT
from tests.seeds import SEED_VARIABLE


def selected_by(target: str, path: str = "tests", **environment: str) -> set[str]:
    command = ["make", "--old-file=setup", target, f"ARGS={path} --collect-only -q -n0 --junitxml={os.devnull}"]
    output = subprocess.check_output(command, cwd=ROOT, env=os.environ | environment, text=True)
    return {line for line in output.splitlines() if line.startswith("tests/")}


@pytest.mark.long
def test_every_test_belongs_to_one_command() -> None:
    tests, fast, gate = collect_tests(), selected_by("test"), selected_by("test-ci")
    regression = selected_by("test-all", MAKE="true")  # which then installs nothing
    jobs = plan(CHECKS, tests, budget_s=5400)
    release = [test for job in jobs for test in job.tests]
    assert len(release) == len(set(release))
    assert len({(job.check, job.name) for job in jobs}) == len(jobs)
    assert not fast & gate
    assert fast | gate < regression
    assert regression | set(release) == {test.id for test in tests}
    # A Hypothesis test among the regression tests is also a search of the release check, with other examples.
    again = [job for job in jobs if regression.intersection(job.tests)]
    assert {(job.check, job.is_search) for job in again} == {("generated", True)}

    packages = {path.parent.name for path in ROOT.glob("kvstore/*/__init__.py")}
    assert packages | {"client", "e2e", "releases"} <= {test.split("/")[1] for test in fast}


@pytest.mark.slow
def test_folder_whose_tests_need_no_tools_installs_none() -> None:
    selected = selected_by("test-all", "tests/recovery", MAKE="false")
    assert {test.split("/")[1] for test in selected} == {"recovery"}


@pytest.mark.slow
def test_gate_has_a_smoke_test_for_each_subject() -> None:
    text = "".join(path.read_text() for path in ROOT.glob("tests/**/test_*.py"))
    required = {
        "kill",
        "power loss",
        "corrupt log",
        "snapshot",
        "upgrade",
        "access control",
        "backup",
        "etcdctl",
        "README",
    }
    assert required <= set(re.findall(r'mark\.smoke\("([^"]+)"\)', text))


def test_plan_refuses_an_unknown_check_and_an_empty_one() -> None:
    with pytest.raises(ValueError, match="unknown check 'kils'"):
        plan(CHECKS, [CollectedTest("tests/test_a.py::test_b", "kils", is_search=False)], budget_s=60)
    with pytest.raises(ValueError, match="neither tests nor commands"):
        plan(CHECKS, [], budget_s=60)


@pytest.mark.slow
def test_no_test_takes_a_seed_from_the_system_or_the_clock() -> None:
    pattern = re.compile(r"\bRandom\((\)|time\.|os\.)|SystemRandom|derandomize=")
    paths = set(ROOT.glob("tests/**/*.py")) - {ROOT / "tests/conftest.py", ROOT / "tests/release_check/test_checks.py"}
    assert not [path for path in paths if pattern.search(path.read_text())]


@pytest.mark.long
def test_random_examples_depend_on_the_seed_alone(tmp_path) -> None:
    (tmp_path / "test_draws.py").write_text(
        "import random\n"
        "from hypothesis import given, strategies as st\n"
        "def test_plain(): print('\\nrandom', random.random())\n"
        "@given(st.integers(), st.text())\n"
        "def test_generated(number, text): print('\\nhypothesis', number, ascii(text))\n"
    )

    def draws(*options: str, **seed: str) -> list[list[str]]:
        environment = {name: value for name, value in os.environ.items() if name != SEED_VARIABLE} | seed
        command = [sys.executable, "-m", "pytest", "-s", "-p", "tests.conftest", *options, tmp_path]
        output = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
        return [re.findall(rf"^{source} .*", output, re.MULTILINE) for source in ("random", "hypothesis")]

    import_more = ("-p", "tests.fuzzing")  # Hypothesis would draw on the constants of that module
    fixed, fresh = draws(), draws(**{SEED_VARIABLE: "7"})
    assert draws(*import_more) == fixed
    assert draws(*import_more, **{SEED_VARIABLE: "7"}) == fresh
    assert all(one != other for one, other in zip(fixed, fresh, strict=True))
