"""Trouble that no other leader would escape causes no harmful handover."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.outages.control import Trouble, compare_seed, measure

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.parametrize("seed", [7, 8, 13])
def test_seed_does_as_well_as_without_handovers(seed: int, tmp_path: Path) -> None:
    outcome = compare_seed(seed, tmp_path)
    assert outcome.check is None, outcome.history


@pytest.mark.long
@pytest.mark.parametrize("exactly_once", [False, True])
def test_leader_stays_if_the_quorum_needs_a_member_behind_a_narrow_link(exactly_once: bool, tmp_path: Path) -> None:
    """With the default timeout, a put takes longer than a session waits for a silent node. Resending fills the link."""
    trouble = Trouble(priorities=(1, 0, 1), down=(3,), slow=(2,), bytes_per_s=500_000, value_bytes=500_000)
    result, _ = measure(replace(trouble, exactly_once=exactly_once, timeout_s=5), tmp_path)
    assert (result.elections, result.failed_puts) == (0, 0)
    assert result.puts >= 30  # the link carries 45


@pytest.mark.long
def test_shell_loops_send_each_value_across_a_narrow_link_once(tmp_path: Path) -> None:
    """The commands go to the leader. One value alone takes longer than a session waits for a silent node."""
    value_bytes = 1_000_000
    trouble = Trouble(priorities=(1, 0, 1), down=(3,), slow=(2,), bytes_per_s=500_000, value_bytes=value_bytes)
    loops = replace(trouble, endpoints=(1, 2, 3), is_shell_loop=True, exactly_once=True, timeout_s=5)
    result, _ = measure(loops, tmp_path)
    assert (result.elections, result.failed_puts) == (0, 0)
    assert result.puts * value_bytes >= 40 * trouble.bytes_per_s  # in 45 s


@pytest.mark.long
def test_priority_causes_no_election_across_the_slow_link_that_the_quorum_needs(tmp_path: Path) -> None:
    trouble = Trouble(priorities=(1, 0, 0, 0, 1), down=(4, 5), slow=(3,), delay_s=0.64, writers=4)
    result, history = measure(trouble, tmp_path, seed=5)
    assert "node 2: became leader" in history.format_lines(is_complete=True), "choose a seed with which node 2 wins"
    assert (result.elections, result.handovers) == (1, 0)


@pytest.mark.long
def test_checkpoints_on_equally_slow_disks_cause_no_election_and_fail_no_put(tmp_path: Path) -> None:
    result, _ = measure(Trouble(sync_s=(0.7, 0.8), writers=3, spreads_writers=True), tmp_path)
    assert (result.elections, result.failed_puts) == (0, 0)
