"""A fixed few seeds of the search. `python -m tests.outages` and the release check try new ones."""

from pathlib import Path

import pytest

from tests.outages.run import run_seed

_CLONING_SEEDS = (28, 44, 84, 100)


@pytest.mark.long
@pytest.mark.parametrize("seed", [200, 201, 202, 203, *_CLONING_SEEDS])
def test_seed_has_no_outage(seed: int, tmp_path: Path) -> None:
    outcome = run_seed(seed, tmp_path)
    assert outcome.check is None, outcome.history
