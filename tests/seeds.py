"""Seeds for tests: fixed ones, and fresh ones for `make release-check`, which passes them as TEST_SEED."""

import os
from collections.abc import Iterable

import pytest

SEED_VARIABLE = "TEST_SEED"
SEED = int(os.environ.get(SEED_VARIABLE, "1000"))


def fresh(check: str, *others: object, offset: int = 0) -> object:
    """Return the parameters `(seed, *others)`, which only the release check named `check` runs, on many seeds."""
    marks = [pytest.mark.release(check), pytest.mark.search]
    return pytest.param(SEED + offset, *others, marks=marks, id=f"fresh+{offset}" if offset else "fresh")


def seeds(fixed: Iterable[int], check: str, *, per_run: int = 1) -> list[object]:
    """Return the `fixed` seeds, and `per_run` fresh ones: enough to be worth the start of a process."""
    return [*fixed, *(fresh(check, offset=offset) for offset in range(per_run))]
