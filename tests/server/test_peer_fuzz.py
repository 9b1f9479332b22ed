"""No request of a non-member on the peer port can stop a node. The port has no TLS here, so every request is parsed.

Members are trusted to follow Paxos. The decoding of their messages is fuzzed in `tests/peers/transport/test_codec.py`.

The port has four gRPC methods: Link carries the messages between two members, Snapshot downloads a snapshot, Hello
exchanges node and cluster ids, and Join admits a new node.
"""

import socket
from random import Random

import grpc
import pytest
from kvclient import Client
from kvproto import paxos_pb2 as pb

from kvstore.net.http2.frames import PREFACE, SETTINGS, frame
from kvstore.peers.transport import wire
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.fuzzing import mutate, randomize
from tests.seeds import fresh
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S


def random_call(rng: Random, cluster_id: bytes) -> tuple[str, bytes]:
    """Return a method and a plausible request, of which some fields or bytes are random."""
    # A storage id identifies a data directory, so a random one is never a member's.
    # `incarnation` is the number of times that the sender has started.
    # `CHANNEL_BULK` marks a connection for large transfers, such as snapshots.
    node_id = rng.randrange(1, 4)
    sender = {"protocol_version": LATEST_CLUSTER_VERSION, "storage_id": rng.randbytes(16)}
    handshake = pb.Handshake(
        **sender,
        acceptor_id=node_id,
        cluster_id=cluster_id,
        to_acceptor_id=1,
        channel=pb.CHANNEL_BULK,
        incarnation=1,
        configuration={"voters": [1]},
    )
    join = pb.JoinMember(node_id=rng.randrange(2, 99), storage_id=rng.randbytes(16), version=LATEST_CLUSTER_VERSION)
    method, request = rng.choice(
        [
            (wire.LINK_METHOD, pb.Frame(handshake=handshake)),
            (wire.SNAPSHOT_METHOD, pb.SnapshotRequest(handshake=handshake)),
            (wire.HELLO_METHOD, pb.HelloRequest(**sender, node_id=node_id)),
            (wire.JOIN_METHOD, pb.JoinRequest(join=join, cluster_id=cluster_id)),
        ]
    )
    randomize(request, rng)
    return method, mutate(request.SerializeToString(), rng) if rng.random() < 0.2 else request.SerializeToString()


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "count"), [(300, 300), fresh("fuzzers", 3000)])
def test_random_peer_requests_leave_the_node_serving(seed, count, caplog):
    rng = Random(seed)
    with InProcessCluster(nodes=1) as cluster, Client(cluster.endpoints, timeout=WAIT_S) as client:
        host, client_port = cluster.endpoint(1).split(":")
        port = int(client_port) + 1  # the peer port
        with grpc.insecure_channel(f"{host}:{port}") as channel:
            cluster_id = pb.HelloReply.FromString(channel.unary_unary(wire.HELLO_METHOD)(b"")).cluster_id
        assert cluster_id
        for _ in range(count // 20):
            with grpc.insecure_channel(f"{host}:{port}") as channel:
                for method, request in (random_call(rng, cluster_id) for _ in range(20)):
                    try:
                        channel.unary_unary(method)(request, timeout=WAIT_S)
                    except grpc.RpcError as error:
                        if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                            pytest.fail(f"no response to {method} {request}")
            with socket.create_connection((host, port)) as sock:
                # HTTP/2 frames of random type and flags on stream 1.
                frames = (frame(rng.randrange(11), rng.randrange(8), 1, rng.randbytes(8)) for _ in range(5))
                sock.sendall(mutate(PREFACE + frame(SETTINGS, 0, 0) + b"".join(frames), rng))
        client.put("key", "value")
    assert not [record.exc_info for record in caplog.records if record.exc_info]
