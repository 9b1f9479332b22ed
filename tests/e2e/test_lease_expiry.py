"""TTLs on real nodes, across elections and restarts."""

import time
from collections.abc import Callable

import pytest
from kvclient import Client

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import connect, kill_simultaneously, leader_of, peers_of, retry

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

TTL_S = 6
PERIOD_S = 2.5
POLL_S = 0.05


def move_leader(cluster: LocalCluster, client: Client) -> None:
    client.maintenance.move_leader(peers_of(cluster, leader_of(cluster))[0])


def restart_cluster(cluster: LocalCluster, _client: Client) -> None:
    kill_simultaneously(cluster, cluster.node_ids)
    for node_id in cluster.node_ids:
        cluster.restart(node_id)
    cluster.wait_started()


@pytest.mark.parametrize("disturb", [move_leader, restart_cluster])
def test_key_expires_although_the_leader_keeps_changing(
    cluster: LocalCluster, disturb: Callable[[LocalCluster, Client], None]
) -> None:
    with connect(cluster) as client:
        requested_at = time.monotonic()
        client.put("key", "value", ttl=TTL_S)
        disturbed_at = time.monotonic()
        latest, elections = disturbed_at + TTL_S + 2, 0
        while (now := time.monotonic()) and retry(client.get, "key") is not None:
            assert now < latest, f"the key is still there after {elections} elections"
            if now - disturbed_at > PERIOD_S:
                disturb(cluster, client)
                disturbed_at, elections = time.monotonic(), elections + 1
                latest += 1 + disturbed_at - now
            time.sleep(POLL_S)
        assert time.monotonic() - requested_at >= TTL_S
        assert elections


def test_renewing_holder_keeps_its_lease_when_the_leader_is_killed(cluster: LocalCluster) -> None:
    with connect(cluster) as client, client.lease(ttl=TTL_S) as lease:
        client.put("key", "value", lease=lease.lease_id)
        cluster.kill(leader_of(cluster))
        assert not lease.wait_until_lost(timeout=TTL_S + 2)
        assert client.get("key") is not None
