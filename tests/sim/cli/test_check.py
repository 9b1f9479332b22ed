"""`kv-sim check`: coverage report, failure reproduction and minimization."""

import json
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kvsim import INVARIANTS
from kvsim.cli.check import minimize
from kvsim.cli.common import FAULT_NAMES, parallel_map

from tests.sim.cli.helpers import break_value_selection, kv_sim, kv_sim_subprocess


@pytest.mark.long
def test_passing_run_reports_coverage() -> None:
    output = kv_sim("check --seeds 2 --nodes 3 --jobs 1")
    for row in (*INVARIANTS, *FAULT_NAMES.values(), "client operations", "leader changes"):
        assert f"│ {row} " in output


@pytest.mark.long
def test_result_is_independent_of_job_count() -> None:
    serial, parallel = (
        kv_sim_subprocess(f"check --seeds 2 --profile membership --nodes 3 --jobs {jobs} -o json") for jobs in (1, 2)
    )
    assert serial == parallel
    assert json.loads(serial)["seeds"] == 2


def test_parallel_map_preserves_order() -> None:
    assert list(parallel_map(abs, iter(range(-40, 0)), processes=2)) == list(range(40, 0, -1))


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    ["--nodes 3,5 --faults crash,pause,loss,partition", "--profile membership --nodes 3 --faults partition --minimize"],
)
def test_printed_command_reproduces_violation(monkeypatch: pytest.MonkeyPatch, options: str) -> None:
    break_value_selection(monkeypatch)  # new leaders ignore the values reported in promises
    output = kv_sim(f"check --seeds 100 --jobs 1 {options}", exit_code=1)
    [headline] = re.findall(r"seed \d+ violates Value selection .*", output)
    command = output.rpartition("To reproduce: kv-sim ")[2]
    if "--minimize" in options:
        assert len(command.split("--plan")[1].split(",")) <= 5  # `--plan` lists the ids of the faults to inject
    assert headline in kv_sim(command, exit_code=1)
    monkeypatch.undo()
    kv_sim(command)


@pytest.mark.slow
def test_fired_min_fails_on_low_coverage() -> None:
    """`--fired-min` is the number of times that each fault type must occur."""
    output = kv_sim("check --seeds 1 --faults crash --nodes 3 --fired-min 1000", exit_code=1)
    assert "insufficient coverage: crash fired" in output


@pytest.mark.slow
@given(st.sets(st.integers(1, 40)), st.sets(st.integers(1, 40)))
def test_minimize_keeps_only_required_faults(required: set[int], extra: set[int]) -> None:
    """The integers are fault ids, and a run fails whenever it includes all of the `required` faults."""
    assert minimize(sorted(required | extra), fails=required.issubset) == tuple(sorted(required))
