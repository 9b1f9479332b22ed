"""Trouble that no other leader would escape causes no harmful handover."""

from pathlib import Path

import pytest

from tests.outages.control import Trouble, compare_seed, measure

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [7, 8, 13])
def test_seed_does_as_well_as_without_handovers(seed: int, tmp_path: Path) -> None:
    outcome = compare_seed(seed, tmp_path)
    assert outcome.check is None, outcome.history


def test_leader_stays_if_the_quorum_needs_a_member_behind_a_narrow_link(tmp_path: Path) -> None:
    trouble = Trouble(priorities=(1, 0, 1), down=(3,), slow=(2,), bytes_per_s=500_000, value_bytes=500_000)
    result, _ = measure(trouble, tmp_path)
    assert (result.elections, result.failed_puts) == (0, 0)
    assert result.puts >= 30  # the link carries 45


def test_checkpoints_on_equally_slow_disks_cause_no_election_and_fail_no_put(tmp_path: Path) -> None:
    result, _ = measure(Trouble(sync_s=(0.7, 0.8), writers=3, spreads_writers=True), tmp_path)
    assert (result.elections, result.failed_puts) == (0, 0)
