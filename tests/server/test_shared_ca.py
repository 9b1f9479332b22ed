"""A client must not be able to act as a cluster member, even if one CA signs the certificates of both.

Every certificate here names a host and is valid for both server and client authentication.
"""

from dataclasses import replace

import pytest
from kvclient import Client
from kvproto import paxos_pb2 as pb

from kvstore.acceptor_log.types import STORAGE_ID_BYTES
from kvstore.net.ports import PORTS_PER_NODE
from kvstore.peers.transport.codec import join_to_wire
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.fields import configuration_from_wire
from kvstore.peers.transport.snapshots import SnapshotTransferError
from kvstore.replica.membership.changes import Join, next_configuration
from tests.net.tls.certificates import issue_for_host, logged_reasons, tls_credentials
from tests.peers.transport.peers import make_handshake, running_link
from tests.peers.transport.snapshot_fakes import MemoryDestination
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

NODE_HOST = "127.0.0.1"


def use_host_certificates(monkeypatch, **settings) -> None:
    """Give nodes peer certificates that name a host but no node id, and add `settings` to their peer TLS config."""
    configure = InProcessCluster._configure

    def configure_with_host(cluster, node_id):
        config = configure(cluster, node_id)
        cert, key = issue_for_host(cluster.certs, NODE_HOST, f"db{node_id}")
        tls = replace(config.peer_tls, cert_file=cert, key_file=key, **settings)
        return replace(config, peer_tls=tls)

    monkeypatch.setattr(InProcessCluster, "_configure", configure_with_host)


def connect_as_root(cluster, node_id=1) -> Client:
    return Client(cluster.endpoint(node_id), timeout=WAIT_S, **cluster.client_options)


def peer_address(cluster, node_id: int) -> str:
    first_port = int(cluster.endpoint(1).partition(":")[2])
    client_port = first_port + PORTS_PER_NODE * (node_id - 1)
    return f"{NODE_HOST}:{client_port + 1}"  # the peer port follows the client port


@pytest.fixture(scope="module")
def victim():
    """Run a cluster that has the unprivileged user mallory, and whose node 3 is down."""
    with InProcessCluster(secure=True) as cluster:
        with connect_as_root(cluster) as root:
            root.auth.add_user("mallory", password=None)
        cluster.kill(3)
        yield cluster


@pytest.mark.parametrize(
    ("name", "host", "member_id", "join_refusal", "stream_refusal"),
    [
        pytest.param("app", "app.example", 9, "member add --id 9 app.example:1", "known members", id="new member"),
        pytest.param("app", NODE_HOST, 9, "member add", "known members", id="new member on a node's host"),
        pytest.param("app", "app.example", 3, "member update", "wrong host name", id="replacement"),
        pytest.param("mallory", NODE_HOST, 3, "belongs to a user", "belongs to a user", id="user on a node's host"),
    ],
)
@pytest.mark.real_clock
async def test_client_cannot_join_copy_data_or_forge_members(
    victim, caplog, *, name, host, member_id, join_refusal, stream_refusal
):
    """An attacker, whose certificate has the common name `name` and is valid for `host`, poses as `member_id`.

    `join_refusal` is part of the error for its Join call, and `stream_refusal` is part of the errors for its snapshot
    download and its stream of Paxos messages.
    """
    connector = Connector(tls_credentials(victim.certs, issue_for_host(victim.certs, host, name)))
    address = peer_address(victim, 1)

    async def call_join(**fields):
        request = pb.JoinRequest(**fields)
        return await connector.call_join(address, request, timeout_s=WAIT_S)

    before = await call_join()  # an empty request lists the members
    storage_id = b"x" * STORAGE_ID_BYTES  # identifies a node's log on disk
    join = Join(member_id, f"{host}:1", storage_id, replace=member_id == 3)
    assert await call_join(join=join_to_wire(join)) is None
    assert join_refusal in connector.access_errors[address]

    forged = next_configuration(configuration_from_wire(before.configuration), join)  # as if the join had succeeded
    claims = {
        "cluster_id": before.cluster_id,
        "acceptor_id": forged.acceptor_id_of(member_id),
        "storage_id": join.storage_id,
        "address": join.address,
        "configuration": forged,
    }
    with pytest.raises(SnapshotTransferError, match=stream_refusal):
        await MemoryDestination().fetch(connector, address, make_handshake(**claims))
    caplog.clear()
    async with running_link(address, connector=connector, **claims):  # opens the stream of Paxos messages
        await until(lambda: stream_refusal in logged_reasons(caplog))
    assert (await call_join()).configuration == before.configuration


@pytest.mark.long
@pytest.mark.parametrize("is_down", [True, False], ids=["down", "partitioned"])
def test_lagging_node_follows_a_leader_that_was_added_meanwhile(monkeypatch, is_down):
    use_host_certificates(monkeypatch)
    cluster = InProcessCluster(nodes=1, secure=True, heartbeat_ms=100, election_timeout_ms=1000)
    with cluster, connect_as_root(cluster) as root:
        root.cluster.add_member(peer_address(cluster, 2), learner=True)
        cluster.add(learner=True)  # starts the node that was just announced
        if is_down:
            cluster.kill(2)
        else:
            cluster.partition(1, 2)  # drops messages, but leaves the connections open
        root.put("key", "value")
        root.cluster.add_member(peer_address(cluster, 3))
        cluster.add()
        with Client([cluster.endpoint(n) for n in (1, 3)], timeout=WAIT_S, **cluster.client_options) as voters:
            voters.maintenance.move_leader(3)
        if is_down:
            cluster.restart(2)
        cluster.heal()
        with connect_as_root(cluster, 2) as lagging:
            assert lagging.get("key").value == b"value"


@pytest.mark.long
@pytest.mark.parametrize("settings", [{"allowed_cns": ("db1", "db2")}, {"allowed_hostnames": (NODE_HOST,)}], ids=str)
def test_allowed_name_joins_without_member_add_even_if_it_is_a_user(monkeypatch, settings):
    use_host_certificates(monkeypatch, **settings)
    with InProcessCluster(nodes=1, secure=True) as cluster, connect_as_root(cluster) as root:
        root.auth.add_user("db2", password=None)
        assert cluster.add() == 2
