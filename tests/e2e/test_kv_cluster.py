"""The `kv-cluster` command line, with `up` running in the background and other commands controlling its nodes."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.net.ports import PORTS_PER_NODE, free_base_port, is_free
from tests.e2e.kv_cluster_command import RunningCluster, cluster_up
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[RunningCluster]:
    with cluster_up(tmp_path, free_base_port(nodes=3)) as cluster:
        yield cluster


def test_kill_restart_pause_resume_and_down(cluster: RunningCluster) -> None:
    output = cluster.output.read_text()
    assert "3 nodes are up" in output
    assert "Web console: http://127.0.0.1:" in output
    assert f"export KV_ENDPOINTS={','.join(cluster.endpoints)}" in output
    assert cluster.kv_client("put", "key", "value") == "OK\n"

    assert cluster.run("kill", "2") == "node 2 is dead\n"
    cluster.wait_for_output("node 2 was killed by SIGKILL")
    assert " dead " in cluster.status_row(2)
    assert cluster.kv_client("put", "key", "without node 2") == "OK\n"
    second_kill = cluster.run_unchecked("kill", "2")
    assert second_kill.returncode == 3
    assert second_kill.stderr.startswith("Error: node 2 is already dead")

    assert cluster.run("restart", "2") == f"node 2 is ready on {cluster.endpoints[1]}\n"
    cluster.wait_for_output("node 2 was restarted")
    assert cluster.run("pause", "3") == "node 3 is paused\n"
    assert " paused " in cluster.status_row(3)
    assert cluster.kv_client("get", "key") == "without node 2\n"
    assert cluster.run("resume", "3") == "node 3 is running\n"
    block_until(lambda: " serving " in cluster.status_row(3))
    unknown_node = cluster.run_unchecked("pause", "9")
    assert unknown_node.returncode == 3
    assert unknown_node.stderr.startswith("Error: there is no node 9")

    assert cluster.run("down") == "the cluster is down\n"
    assert cluster.up_process.wait(timeout=WAIT_S) == 0
    assert all(map(is_free, cluster.endpoints))
    status = cluster.run_unchecked("status")
    assert status.returncode == 3
    assert status.stderr.startswith("Error: no cluster is running in ")


def test_ctrl_c_stops_nodes_and_keeps_data(cluster: RunningCluster, tmp_path: Path) -> None:
    cluster.kv_client("put", "key", "value")
    cluster.up_process.send_signal(signal.SIGINT)
    assert cluster.up_process.wait(timeout=WAIT_S) == 0
    assert all(map(is_free, cluster.endpoints))

    with cluster_up(tmp_path, cluster.base_port) as second:
        assert second.kv_client("get", "key") == "value\n"
    assert second.up_process.returncode == 0


def test_membership_changes_are_kept_for_the_next_run(tmp_path: Path) -> None:
    base_port = free_base_port(nodes=4)
    with cluster_up(tmp_path, base_port) as cluster:
        cluster.kv_client("put", "key", "value")
        assert cluster.run("add") == f"node 4 has joined on 127.0.0.1:{base_port + 3 * PORTS_PER_NODE}\n"
        cluster.run("remove", "1")
        cluster.wait_for_output("node 1 was removed")
        cluster.run("replace", "2")
    # The cluster keeps its ports too, and refuses to start on others.
    assert f"has base port {base_port}" in cluster.run_unchecked("up", "--base-port", str(base_port + 50)).stderr
    with cluster_up(tmp_path, base_port) as cluster:
        block_until(lambda: " serving " in cluster.status_row(4))
        assert cluster.kv_client("get", "key") == "value\n"
