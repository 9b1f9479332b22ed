"""Short fuzzing runs. Use `python -m tests.api.frontend` for longer ones."""

import pytest

from tests.api.frontend.fuzz import SEED_INPUTS, fuzz_frontend
from tests.coverage_guided import assert_fuzzer_finds_nothing
from tests.seeds import fresh


@pytest.mark.parametrize("clock_speed", [0, 255])
def test_seed_inputs(clock_speed):
    for seed in SEED_INPUTS:
        fuzz_frontend(bytes([clock_speed]) + seed)


@pytest.mark.long
@pytest.mark.needs(module="atheris")
@pytest.mark.parametrize(("seed", "runs"), [(1, 500), fresh("fuzzers", 2000)])
def test_coverage_guided(tmp_path, seed, runs):
    assert_fuzzer_finds_nothing("tests.api.frontend", tmp_path, seed=seed, runs=runs)
