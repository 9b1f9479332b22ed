"""`--leader-priority` on real nodes."""

import pytest

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import connect, leader_of, peers_of, retry
from tests.waiting import block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def test_leadership_moves_to_the_node_with_the_highest_priority(short_election_timeout_cluster: LocalCluster) -> None:
    cluster = short_election_timeout_cluster
    preferred, distant = peers_of(cluster, leader_of(cluster))
    cluster.restart(distant, environment={"KV_LEADER_PRIORITY": "0"})
    cluster.wait_settled()
    cluster.restart(preferred, environment={"KV_LEADER_PRIORITY": "2"})
    cluster.wait_settled()
    block_until(lambda: cluster.leader() == preferred)
    cluster.kill(preferred)
    with connect(cluster, distant) as client:
        retry(client.put, "key", "value")
    block_until(lambda: cluster.leader() != distant)
