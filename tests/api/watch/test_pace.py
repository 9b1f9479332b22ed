"""How much of the loop's time is left to others, and to whom more of it."""

import pytest

from kvstore.api.watch.service import PAUSE_S, step_delay_s


@pytest.mark.parametrize(
    ("worked_s", "was_full", "was_written", "rest"),
    [
        (0.0001, False, True, 0.0),  # too little to rest from
        (0.002, False, True, 0.002),  # half of the time is for others
        (0.002, True, False, 0.002),  # many watches, but nobody who writes
        (0.0001, True, True, PAUSE_S),
        (0.002, True, True, PAUSE_S),
        (3 * PAUSE_S, True, True, 3 * PAUSE_S),  # a slow machine: half of its time all the same
    ],
)
def test_rests(worked_s: float, was_full: bool, was_written: bool, rest: float) -> None:
    assert step_delay_s(step_cpu_s=worked_s, budget_spent=was_full, had_writes=was_written) == rest
