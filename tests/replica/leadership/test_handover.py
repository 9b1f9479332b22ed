"""Handovers between replicas whose messages take no time. `tests/sim/test_leader_priority.py` has the others."""

from itertools import combinations

import pytest

from kvstore.replica.leadership.member_state import Impairment
from tests.replica.cluster import Cluster


@pytest.mark.parametrize("retiring", list(combinations((1, 2, 3), 2)))
def test_two_retiring_nodes_do_not_hand_leadership_back_and_forth(retiring: tuple[int, int]) -> None:
    cluster = Cluster(5)
    leader, *_ = cluster.elect()
    first, second = (member for member in cluster.up if member.node_id in retiring)
    if leader is not first:
        leader.replica.transfer_leadership(cluster.now, to=first.node_id)
        cluster.run(0.5)
    assert cluster.leader() is first
    round_before = first.replica.status().ballot.round

    for member in (first, second):  # the leader has yet to hear of the other's impairment
        member.replica.health.set_impairment(Impairment.STOPPING, "test")
    cluster.run(1.0)

    assert cluster.leader().node_id not in retiring
    assert cluster.leader().replica.status().ballot.round <= round_before + 2
