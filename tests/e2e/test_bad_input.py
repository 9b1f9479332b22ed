"""Invalid input on the client and peer ports gets the right error and does not harm the cluster."""

import contextlib
import socket
from collections.abc import Iterator, Mapping
from random import Random
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from kvclient import Client
from kvproto import paxos_pb2 as pb
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.peers.transport.handshake import PROTOCOL_VERSION
from kvstore.state.limits.state_limits import REQUEST_BYTES_MAX
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import call_rpc, get_value, read_output
from tests.state.helpers import get, put, txn
from tests.waiting import WAIT_S

pytestmark = pytest.mark.e2e

INVALID = grpc.StatusCode.INVALID_ARGUMENT


@pytest.fixture(autouse=True)
def check_cluster_survives(shared_cluster: LocalCluster, shared_clients: Mapping[int, Client]) -> Iterator[None]:
    """After every test, check that the same processes still serve reads and writes."""
    cluster = shared_cluster
    processes = [cluster.process(i) for i in cluster.node_ids]
    shared_clients[1].put("before", "value")
    yield
    for client in shared_clients.values():
        assert get_value(client, "before") == b"value"
        client.put("after", "value")
    assert [cluster.process(i) for i in cluster.node_ids] == processes
    assert all(map(cluster.is_alive, cluster.node_ids))
    assert not any("Traceback" in read_output(cluster, i) for i in cluster.node_ids)


@pytest.fixture(scope="module")
def node_ids(shared_cluster: LocalCluster) -> dict[str, int]:
    leader = shared_cluster.leader()
    return {"leader": leader, "follower": leader % 3 + 1}


@pytest.fixture(params=["leader", "follower"])
def node_id(request: pytest.FixtureRequest, node_ids: dict[str, int]) -> int:
    return node_ids[request.param]


@pytest.fixture
def channel(shared_cluster: LocalCluster, node_id: int) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(shared_cluster.endpoint(node_id)) as channel:
        yield channel


def error_of(channel: grpc.Channel, method: str, request: Any) -> tuple[grpc.StatusCode, str]:
    data = request if isinstance(request, bytes) else request.SerializeToString()
    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(f"/etcdserverpb.{method}")(data, timeout=WAIT_S)
    return caught.value.code(), caught.value.details()


def put_of_size(size: int) -> rpc.PutRequest:
    """Return a put request that serializes to exactly `size` bytes."""
    request = rpc.PutRequest(key=b"large", value=b"x" * (size - 20))  # leaves room for the key and the field headers
    request.value += b"x" * (size - request.ByteSize())
    assert request.ByteSize() == size
    return request


def txn_of_puts(operations: int) -> rpc.TxnRequest:
    return txn(success=[put(b"many/%d" % number, b"x") for number in range(operations)])


@pytest.mark.slow
def test_empty_keys(channel: grpc.Channel) -> None:
    for method, request in [
        ("KV/Put", put(b"", b"x")),
        ("KV/Range", rpc.RangeRequest()),
        ("KV/DeleteRange", rpc.DeleteRangeRequest()),
        ("KV/Txn", rpc.TxnRequest(compare=[rpc.Compare()])),
        ("KV/Txn", txn(success=[put(b"", b"x")])),
    ]:
        assert error_of(channel, method, request) == (INVALID, "etcdserver: key is not provided")


@pytest.mark.slow
def test_request_size_limit(channel: grpc.Channel) -> None:
    for size in (REQUEST_BYTES_MAX - 1, REQUEST_BYTES_MAX):
        call_rpc(channel, "KV/Put", put_of_size(size))
        assert call_rpc(channel, "KV/Range", get(b"large")).kvs[0].value == put_of_size(size).value

    too_large = (INVALID, "etcdserver: request is too large")
    assert error_of(channel, "KV/Put", put_of_size(REQUEST_BYTES_MAX + 1)) == too_large
    assert error_of(channel, "KV/Txn", txn(success=[put_of_size(REQUEST_BYTES_MAX)])) == too_large
    assert call_rpc(channel, "KV/Range", get(b"large")).kvs[0].value == put_of_size(REQUEST_BYTES_MAX).value


@pytest.mark.slow
def test_grpc_message_size_limit(channel: grpc.Channel) -> None:
    code, text = error_of(channel, "KV/Put", put_of_size(8 * REQUEST_BYTES_MAX))

    assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "larger than max" in text


def test_txn_operation_limit(channel: grpc.Channel) -> None:
    assert len(call_rpc(channel, "KV/Txn", txn_of_puts(128)).responses) == 128
    assert error_of(channel, "KV/Txn", txn_of_puts(129)) == (INVALID, "etcdserver: too many operations in txn request")


def test_invalid_kv_requests(channel: grpc.Channel) -> None:
    codes = grpc.StatusCode
    for method, request, code, message in [
        ("KV/Range", get(b"k", revision=2**40), codes.OUT_OF_RANGE, "mvcc: required revision is a future revision"),
        ("KV/Txn", txn(success=[put(b"k")] * 2), INVALID, "duplicate key given in txn request"),
        ("KV/Put", put(b"k", lease=7), codes.NOT_FOUND, "requested lease not found"),
        ("KV/Put", rpc.PutRequest(key=b"absent", ignore_value=True), INVALID, "key not found"),
    ]:
        assert error_of(channel, method, request) == (code, f"etcdserver: {message}")
    inverted_range = call_rpc(channel, "KV/Range", get(b"z", b"a"))
    assert (len(inverted_range.kvs), inverted_range.count) == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["KV/Put", "KV/Range", "KV/Txn", "Maintenance/Status", "Cluster/MemberList"])
def test_malformed_protobuf(channel: grpc.Channel, method: str) -> None:
    # The first is an endless varint. The others end with a field header that announces more bytes than follow.
    for garbage in (b"\xff" * 64, b"\x0a\xff\xff\xff\xff\x0f", Random(1).randbytes(512) + b"\x0a\x7f"):
        code, text = error_of(channel, method, garbage)
        assert code is grpc.StatusCode.INTERNAL
        assert text.startswith("grpc: error unmarshalling request: ")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["KV/Unknown", "Unknown/Put", ""])
def test_unknown_methods(channel: grpc.Channel, method: str) -> None:
    assert error_of(channel, method, b"")[0] is grpc.StatusCode.UNIMPLEMENTED


def test_binary_keys_and_values(channel: grpc.Channel) -> None:
    for key in (b"\x00", b"\xff", b"\xff\xfe\x00", bytes(range(256)), "ключ/🔑".encode()):
        value = key[::-1] + b"\x00"
        call_rpc(channel, "KV/Put", put(key, value))
        (kv,) = call_rpc(channel, "KV/Range", get(key)).kvs
        assert (kv.key, kv.value) == (key, value)
        call_rpc(channel, "KV/DeleteRange", rpc.DeleteRangeRequest(key=key))


@pytest.mark.slow
@pytest.mark.parametrize("port", ["client", "peer"])
@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: example\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(500),
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\xff" * 4096,
        bytes(range(256)) * 64,
        b"",
    ],
    ids=["HTTP/1.1", "TLS", "HTTP/2, then garbage", "garbage", "empty"],
)
def test_wrong_protocol(shared_cluster: LocalCluster, port: str, data: bytes) -> None:
    for node_id in shared_cluster.node_ids:
        address = shared_cluster.endpoint(node_id) if port == "client" else shared_cluster.peer_address(node_id)
        connection = socket.create_connection(address.split(":"), timeout=30)
        with connection, contextlib.suppress(OSError):  # the server may close the connection at any point
            connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(4096):
                pass


@pytest.fixture
def peer_channel(shared_cluster: LocalCluster, node_id: int) -> Iterator[tuple[int, grpc.Channel]]:
    with grpc.insecure_channel(shared_cluster.peer_address(node_id)) as channel:
        yield node_id, channel


def handshake(**fields: Any) -> pb.Handshake:
    """Return the first message of a peer stream, by default from node 2 of another cluster.

    A storage id identifies a node's data directory, and the incarnation counts the node's starts. In these tests
    an acceptor id equals the node id. `CHANNEL_CONSENSUS` selects the stream that carries votes and heartbeats.
    """
    defaults = {
        "protocol_version": PROTOCOL_VERSION,
        "cluster_id": b"another!",
        "acceptor_id": 2,
        "storage_id": b"b" * 16,
        "incarnation": 1,
    }
    defaults["configuration"] = {"voters": [1]}  # older than any real one
    return pb.Handshake(**{**defaults, "to_acceptor_id": 1, "channel": pb.CHANNEL_CONSENSUS, **fields})


def send_frames(channel: grpc.Channel, *frames: bytes) -> list[pb.HandshakeReply]:
    method = channel.stream_stream("/kvstore.paxos.v1.Peer/Link", None, pb.HandshakeReply.FromString)
    return list(method(iter(frames), timeout=30))


@pytest.mark.parametrize("frame", [b"\xff" * 100, b"", b"\x0a\x02\x08"], ids=["garbage", "empty", "truncated"])
def test_peer_stream_without_handshake(peer_channel: tuple[int, grpc.Channel], frame: bytes) -> None:
    _, channel = peer_channel

    with pytest.raises(grpc.RpcError) as caught:
        send_frames(channel, frame)

    assert caught.value.code() is INVALID


def test_handshake_from_another_cluster(peer_channel: tuple[int, grpc.Channel]) -> None:
    node_id, channel = peer_channel

    (reply,) = send_frames(channel, pb.Frame(handshake=handshake(to_acceptor_id=node_id)).SerializeToString())

    assert not reply.accepted
    assert reply.reason.startswith(f"node 2 belongs to cluster {b'another!'.hex()}, this node to cluster ")


def test_invalid_handshake_fields(peer_channel: tuple[int, grpc.Channel]) -> None:
    node_id, channel = peer_channel
    other = node_id % 3 + 1
    # The Hello RPC reveals the ids that a valid handshake needs.
    hello = channel.unary_unary("/kvstore.paxos.v1.Peer/Hello", None, pb.HelloReply.FromString)
    info = hello(pb.HelloRequest(protocol_version=PROTOCOL_VERSION, node_id=other).SerializeToString(), timeout=30)
    storage_ids = {member.node_id: member.storage_id for member in info.known_storage_ids}
    valid = {
        "cluster_id": info.cluster_id,
        "acceptor_id": other,
        "storage_id": storage_ids[other],
        "to_acceptor_id": node_id,
    }

    def rejection_reason(**fields: Any) -> str:
        (reply,) = send_frames(channel, pb.Frame(handshake=handshake(**valid | fields)).SerializeToString())
        assert not reply.accepted
        return reply.reason

    assert "supports version 1, but" in rejection_reason(protocol_version=1)
    assert rejection_reason(to_acceptor_id=9) == f"node {other} dialed node 9, but reached node {node_id}"
    assert rejection_reason(acceptor_id=9) == "node 9 is not a member: the configuration has nodes 1, 2, 3"
    assert (
        rejection_reason(acceptor_id=node_id, storage_id=storage_ids[node_id])
        == f"two nodes are running with node id {node_id}"
    )
    wrong_storage_id_reason = rejection_reason(storage_id=b"\x01" * 16)
    assert storage_ids[other].hex() in wrong_storage_id_reason
    assert (b"\x01" * 16).hex() in wrong_storage_id_reason
    # An old incarnation is no evidence against the member, because the caller is not the process at its address.
    assert rejection_reason(incarnation=0).startswith(f"node {node_id} has not reached this process at the address")


@pytest.mark.parametrize("method", ["Hello", "Join"])
def test_malformed_peer_request(peer_channel: tuple[int, grpc.Channel], method: str) -> None:
    _, channel = peer_channel

    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(f"/kvstore.paxos.v1.Peer/{method}")(b"\xff" * 10, timeout=30)

    assert (caught.value.code(), caught.value.details()) == (INVALID, f"malformed {method}Request")


@pytest.mark.slow
def test_health_service(channel: grpc.Channel) -> None:
    stub = health_pb2_grpc.HealthStub(channel)

    for service in ("", "etcdserverpb.KV", "etcdserverpb.Maintenance", "etcdserverpb.Cluster"):
        response = stub.Check(health_pb2.HealthCheckRequest(service=service), timeout=30)
        assert response.status == health_pb2.HealthCheckResponse.SERVING


@pytest.mark.slow
def test_reflection_lists_services(channel: grpc.Channel) -> None:
    stub = reflection_pb2_grpc.ServerReflectionStub(channel)
    request = reflection_pb2.ServerReflectionRequest(list_services="")

    (response,) = stub.ServerReflectionInfo(iter([request]), timeout=30)

    names = {service.name for service in response.list_services_response.service}
    assert {"etcdserverpb.KV", "etcdserverpb.Cluster", "etcdserverpb.Maintenance", "grpc.health.v1.Health"} <= names


@pytest.mark.slow
def test_replicas_converge_after_bad_input(shared_cluster: LocalCluster) -> None:
    shared_cluster.wait_settled(*shared_cluster.node_ids)
