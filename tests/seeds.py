"""Seeds for parametrized tests."""

from collections.abc import Sequence

import pytest


def seeds(numbers: Sequence[int], *, in_ci: int) -> list[object]:
    """Return `numbers` as parameters. All but the first `in_ci` repeat the same paths, and run only as soak tests."""
    return [*numbers[:in_ci], *(pytest.param(number, marks=pytest.mark.soak) for number in numbers[in_ci:])]
