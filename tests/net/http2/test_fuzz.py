"""Short fuzzing runs. Use `python -m tests.net.http2` for longer ones."""

from random import Random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tests.coverage_guided import assert_fuzzer_finds_nothing
from tests.net.http2.fuzz import SEED_INPUTS, fuzz_connection
from tests.seeds import fresh, seeds


@given(st.binary(max_size=300))
@example(b"")
@settings(max_examples=200, deadline=None)
def test_random_bytes(data):
    fuzz_connection(data)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds([0], "fuzzers", per_run=5))
def test_mutated_valid_frames(seed):
    rng = Random(seed)
    for _ in range(2000):
        data = bytearray(b"".join(rng.choices(SEED_INPUTS, k=rng.randint(1, 3))))
        for _ in range(rng.randint(0, 4)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        # The first byte selects how many bytes the server receives at a time, and how it responds to calls.
        fuzz_connection(bytes([rng.randrange(256)]) + data)


@pytest.mark.long
@pytest.mark.needs(module="atheris")
@pytest.mark.parametrize(("seed", "runs"), [(1, 15000), fresh("fuzzers", 60_000)])
def test_coverage_guided(tmp_path, seed, runs):
    assert_fuzzer_finds_nothing("tests.net.http2", tmp_path, seed=seed, runs=runs)
