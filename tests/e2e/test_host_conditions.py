"""Real nodes with few file descriptors."""

import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.net.http2.frames import PREFACE, SETTINGS, frame
from tests.e2e.clusters import connect, read_output, run_cluster, server_with_prelude

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def test_failover_and_rejoin_while_idle_connections_fill_both_ports(tmp_path: Path) -> None:
    command = server_with_prelude("import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))")
    with run_cluster(tmp_path, server_command=command) as cluster, ExitStack() as sockets:
        leader = cluster.wait_settled()
        for node_id in cluster.node_ids:
            # Each port gets more connections than the node has file descriptors.
            for address in [cluster.endpoint(node_id), cluster.peer_address(node_id)] * 140:
                connection = sockets.enter_context(socket.create_connection(address.split(":")))
                connection.sendall(PREFACE + frame(SETTINGS, 0, 0))  # the HTTP/2 handshake; no flags, stream 0

        cluster.kill(leader)
        with connect(cluster) as client:
            client.put("key", "value")
        cluster.restart(leader)
        with connect(cluster, leader) as client:
            assert client.get("key") is not None

        for node_id in cluster.node_ids:
            log = read_output(cluster, node_id)
            assert "Too many open files" not in log
            assert "Traceback" not in log
            # The warning is rate-limited. The killed leader may have had no time to log it.
            assert 0 < log.count("connection limit reached") < 150 or node_id == leader
