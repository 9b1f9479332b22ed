"""No acknowledged write is lost when nodes are killed repeatedly under load.

Half of the kills happen at failpoints, named places in the code at which a node crashes itself. A failpoint is *missed*
if the test kills a node that was set to crash there but has not yet done so. Once in every `KILLS_PER_CYCLE` kills, all
nodes are killed together.
"""

from pathlib import Path

import pytest

from tests.e2e.kill_loop import FAILPOINTS, KILLS_PER_CYCLE, WRITES_IN_FLIGHT_MIN, run_kill_loop
from tests.seeds import fresh

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


# Every write adds a row, and a restart takes time for each. More kills therefore come from more seeds.
@pytest.mark.parametrize(("seed", "kills"), [fresh("kills", KILLS_PER_CYCLE)])
def test_acknowledged_writes_survive_kills(tmp_path: Path, kills: int, seed: int) -> None:
    report = run_kill_loop(tmp_path, kills=kills, seed=seed)
    print(report)

    # The loop has checked the data. These assertions check that it injected enough faults under enough load.
    assert report.kills == kills
    assert report.leader_kills * 4 >= kills  # what a cycle has at least, whatever the seed
    assert report.failpoint_kills.total() + report.failpoints_missed == kills // 2
    assert report.failpoints_missed <= kills // KILLS_PER_CYCLE
    assert len(set(FAILPOINTS) - set(report.failpoint_kills)) <= report.failpoints_missed
    assert report.whole_cluster_kills == kills // KILLS_PER_CYCLE
    assert report.fewest_writes_in_flight >= WRITES_IN_FLIGHT_MIN, "a kill happened under too little load"
    assert report.acknowledged > 100 * kills
