"""Each node enforces its own `--max-request-bytes` and `--max-txn-ops`, yet all replicas apply the same writes."""

import asyncio
import base64
import json
from collections.abc import Iterator

import grpc
import pytest
from kvclient import AsyncClient, Client, Get, InvalidArgument, Put
from kvclient.types import PutResult
from kvproto.etcd import rpc_pb2 as rpc

from tests.e2e.nodes import Node, peer_list, unstarted_nodes
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

HIGH, DEFAULT, LOW = 1, 2, 3  # node ids, named after each node's limits
FLAGS = {
    HIGH: (f"--max-request-bytes={32 << 20}", "--max-txn-ops=1000"),
    DEFAULT: (),
    LOW: ("--max-request-bytes=1000", "--max-txn-ops=4"),
}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[int, Node]]:
    with unstarted_nodes(tmp_path_factory.mktemp("limits"), count=3) as nodes:
        peers = peer_list(*nodes.values())
        for node_id, node in nodes.items():
            node.start("--id", node_id, "--peers", peers, *FLAGS[node_id])
        yield {node_id: node.wait_voting() for node_id, node in nodes.items()}


def make_leader(nodes: dict[int, Node], node_id: int) -> None:
    """Make the node under test the leader, because a client with a session always moves to the leader."""
    nodes[node_id].call_rpc("KV/Range", rpc.RangeRequest(key=b"catch up"))  # waits until the node is up to date
    leader = nodes[node_id].call_rpc("Maintenance/Status", rpc.StatusRequest()).leader
    nodes[leader].call_rpc("Maintenance/MoveLeader", rpc.MoveLeaderRequest(targetID=node_id))


def assert_replicas_agree(nodes: dict[int, Node]) -> None:
    for node in nodes.values():
        node.call_rpc("KV/Range", rpc.RangeRequest(key=b"catch up"))  # waits until the node is up to date
    assert len({node.call_rpc("Maintenance/HashKV", rpc.HashKVRequest()).hash for node in nodes.values()}) == 1


@pytest.mark.parametrize("exactly_once", [False, True])
@pytest.mark.parametrize(("node_id", "limit"), [(HIGH, 1000), (DEFAULT, 128), (LOW, 4)])
def test_transaction_limit(nodes: dict[int, Node], node_id: int, limit: int, exactly_once: bool) -> None:
    make_leader(nodes, node_id)
    keys = [f"key/{index}" for index in range(limit + 1)]
    with Client(nodes[node_id].client_address, timeout=WAIT_S, exactly_once=exactly_once) as client:
        for operations in ([Put(key, "") for key in keys], [Get(key) for key in keys]):
            assert client.txn().then(*operations[:limit]).commit().succeeded
            with pytest.raises(InvalidArgument, match="too many operations"):
                client.txn().then(*operations).commit()
    assert_replicas_agree(nodes)


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_lowered_size_limit_applies_to_each_put_of_a_batch(nodes: dict[int, Node], exactly_once: bool) -> None:
    make_leader(nodes, LOW)
    async with AsyncClient(nodes[LOW].client_address, timeout=WAIT_S, exactly_once=exactly_once) as client:
        puts = (client.put("key", bytes(size)) for size in (900, 1100, 900))
        results = await asyncio.gather(*puts, return_exceptions=True)
    assert list(map(type, results)) == [PutResult, InvalidArgument, PutResult]


def test_nospace_alarm_for_member_zero(nodes: dict[int, Node]) -> None:
    """As in etcd, an alarm request may omit the member id. The alarm still blocks writes on every node."""
    node, alarms = nodes[DEFAULT], [rpc.AlarmMember(memberID=0, alarm="NOSPACE")]
    for action in ("ACTIVATE", "ACTIVATE", "GET"):
        assert node.call_rpc("Maintenance/Alarm", rpc.AlarmRequest(action=action, alarm="NOSPACE")).alarms == alarms
    assert "ALARM NOSPACE" in node.http("/health")
    with pytest.raises(grpc.RpcError, match="database space exceeded"):
        nodes[LOW].put_test_key("value")
    assert node.call_rpc("Maintenance/Alarm", rpc.AlarmRequest(action="DEACTIVATE", alarm="NOSPACE")).alarms == alarms
    nodes[LOW].put_test_key("value")


@pytest.mark.parametrize("size", [9_000_000, pytest.param((32 << 20) - 100, marks=pytest.mark.release("scale"))])
def test_raised_size_limit(nodes: dict[int, Node], size: int) -> None:
    with pytest.raises(grpc.RpcError, match="request is too large"):
        nodes[DEFAULT].put_test_key("x" * 1_800_000)
    body = json.dumps({"key": "YQ==", "value": base64.b64encode(bytes(4_000_000)).decode()})
    assert nodes[HIGH].http("/v3/kv/put", body).startswith("200")
    with (
        Client(nodes[HIGH].client_address, timeout=WAIT_S, exactly_once=False) as writer,
        Client(nodes[LOW].client_address, timeout=WAIT_S) as reader,
    ):
        with reader.watch("large") as watch:
            writer.put("large", bytes(size))
            assert len(next(watch).value) == size
        assert len(reader.get("large").value) == size
    assert_replicas_agree(nodes)
