"""A node that waits for its peers says if they cannot reach the address that it has bound."""

import asyncio
import logging
from unittest.mock import Mock

import pytest

from kvstore.peers.transport.connector import Connector
from kvstore.server.background.advertise import warn_while_unreachable
from kvstore.server.config import addresses
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.startup.founding import describe_peer_listener
from tests.waiting import until


@pytest.mark.parametrize(("other", "needs_remedy"), [("192.0.2.1", True), ("127.0.0.2", False)])
def test_own_name_resolves_to_loopback(other, needs_remedy):
    text = describe_peer_listener(ServerConfig.build(id=1, peers=f"1=localhost:2380,2={other}:2380"))
    assert "listens for peers on 127.0.0.1:2380" in text
    assert ("--listen-peer 0.0.0.0:2380" in text) == needs_remedy


@pytest.fixture
def remote_names(monkeypatch):
    """Make this machine's 127.0.0.1 look like another host to the diagnoses, if it is called `localhost`."""
    look_up = addresses.look_up
    monkeypatch.setattr(addresses, "look_up", lambda host: ["192.0.2.1"] if host == "localhost" else look_up(host))


@pytest.mark.slow
@pytest.mark.parametrize(("other", "needs_remedy"), [("192.0.2.1", True), ("127.0.0.2", False)])
async def test_member_on_loopback_is_not_called_a_copy(caplog, other, needs_remedy):
    config = ServerConfig.build(id=1, listen_peer="localhost:2380")
    node = Mock(configuration=lambda: Mock(addresses={1: "localhost:2380", 2: f"{other}:2380"}))
    task = asyncio.create_task(warn_while_unreachable(config, node, Mock(unconfirmed_by={2})))
    try:
        await until(lambda: any(hasattr(record, "remedy") for record in caplog.records))
    finally:
        task.cancel()
    (remedy,) = [record.remedy for record in caplog.records if hasattr(record, "remedy")]
    assert ("--listen-peer 0.0.0.0:2380" in remedy) == needs_remedy
    assert ("force-new-cluster" in remedy) != needs_remedy


@pytest.mark.slow
async def test_member_on_loopback_is_told_even_if_no_peer_can_reject_it(caplog):
    """That happens if all nodes restart with their own names mapped to 127.0.1.1."""
    config = ServerConfig.build(id=1, listen_peer="localhost:2380")
    addresses = {1: "localhost:2380", 2: "192.0.2.1:2380"}
    node = Mock(configuration=lambda: Mock(addresses=addresses), status=lambda: Mock(connected=()))
    task = asyncio.create_task(warn_while_unreachable(config, node, Mock(unconfirmed_by=set())))
    try:
        await until(lambda: any("--listen-peer" in getattr(record, "remedy", "") for record in caplog.records))
    finally:
        task.cancel()


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.usefixtures("remote_names")
async def test_join_names_the_peer_ports_that_are_on_loopback(virtual_cluster, caplog, monkeypatch):
    async def no_reply(*_args, **_kwargs):
        return None

    def reasons():
        return [record.reason for record in caplog.records if record.msg == "not ready"]

    caplog.set_level(logging.INFO)
    monkeypatch.setattr(Connector, "call_join", no_reply)
    member = virtual_cluster.config(1)
    virtual_cluster.settings |= {"join": f"localhost:{member.listen_client.port}"}
    adding = asyncio.create_task(virtual_cluster.add())
    try:
        await until(lambda: any("waiting to join" in reason for reason in reasons()))
    finally:
        adding.cancel()
    for node_id in (1, 2):
        assert f"--listen-peer 0.0.0.0:{virtual_cluster.config(node_id).listen_peer.port}" in reasons()[-1]
