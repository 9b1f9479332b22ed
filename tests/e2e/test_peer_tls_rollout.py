"""Turns peer TLS on in a running cluster, as in the guide "Secure a cluster"."""

import asyncio
import itertools
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from kvclient import Client
from kvproto import paxos_pb2 as pb

from kvstore.net.tls.authority import Authority
from kvstore.peers.transport.connector import Connector
from tests.e2e.nodes import Node, peer_list
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def ask_in_plaintext(node: Node) -> str:
    """Ask a peer port for the member list without a certificate, and return the refusal, or `answered`."""
    connector = Connector(tls=None)
    call = connector.call_join(node.peer_address, pb.JoinRequest(), timeout_s=WAIT_S)
    return "answered" if asyncio.run(call) is not None else connector.access_errors.get(node.peer_address, "")


def test_no_write_fails_while_peer_tls_is_turned_on(nodes: dict[int, Node], tmp_path: Path) -> None:
    members = {node_id: nodes[node_id] for node_id in (1, 2, 3)}
    peers, authority = peer_list(*members.values()), Authority.create(tmp_path / "certs")
    for node_id, node in members.items():
        authority.issue_node(node_id, ["127.0.0.1"])
        node.start("--id", node_id, "--peers", peers)
    for node in members.values():
        node.wait_voting()
    endpoints, stop, written = [node.client_address for node in members.values()], threading.Event(), []

    def write() -> None:
        with Client(endpoints, timeout=WAIT_S) as client:
            while not stop.wait(0.01):  # paced, to leave the processors to the starting nodes
                client.put(f"key/{len(written)}", "")
                written.append(None)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            for mode, (node_id, node) in itertools.product(("allow", "prefer", "require"), members.items()):
                cert, key = authority.directory.node(node_id)
                # A caller that has not shown whether it speaks TLS must not keep the node from stopping.
                with socket.create_connection(tuple(node.peer_address.split(":"))):
                    node.stop()
                node.start(
                    *("--id", node_id, "--peers", peers, "--peer-tls-mode", mode, "--peer-cert-file", cert),
                    *("--peer-key-file", key, "--peer-trusted-ca-file", authority.directory.ca.cert),
                ).wait_voting()
                block_until(lambda target=len(written) + 5: len(written) >= target or writer.done())  # noqa: B008
                node.wait_for_output("accepting client requests")  # which is logged after the warning
                assert ("peers are not authenticated" in node.output) == (mode != "require")
                expected = "requires TLS" if mode == "require" else "answered"
                block_until(lambda node=node, expected=expected: expected in ask_in_plaintext(node))
        finally:
            stop.set()
        writer.result()

    for node in members.values():
        assert all(member.peerURLs[0].startswith("https://") for member in node.member_rpc("List").members)
        with Client(node.client_address, timeout=WAIT_S) as client:
            assert len(client.get("key/", prefix=True)) == len(written)
