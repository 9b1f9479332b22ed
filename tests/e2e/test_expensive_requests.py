"""Three real nodes reject small requests that would read huge amounts of data, and keep serving."""

import json
from pathlib import Path

import grpc
import psutil
import pytest
from google.protobuf.json_format import MessageToJson
from kvclient import Client, Get, Put, ResourceExhausted
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import call_rpc, connect, run_cluster
from tests.http_client import fetch_status_and_body
from tests.state.helpers import get, put, txn
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def check_rejected(endpoint: str, prefix: bytes, limit: str) -> None:
    """Check that a transaction that reads `prefix` 127 times fails with an error that names `limit`.

    The transaction also puts the key `marker`, which must never appear. That makes 128 operations, the most allowed by
    default. The transaction is sent over gRPC, as JSON and through kvclient, and then once more without the put.
    """
    request = txn(success=[put(b"marker"), *[get(prefix, prefix + b"\xff")] * 127])
    with grpc.insecure_channel(endpoint) as channel, pytest.raises(grpc.RpcError, match=limit) as caught:
        call_rpc(channel, "KV/Txn", request)
    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    status, _, body = fetch_status_and_body(f"http://{endpoint}/v3/kv/txn", MessageToJson(request)).partition(" ")
    assert (status, json.loads(body)["message"]) == ("429", caught.value.details())
    with Client(endpoint, timeout=WAIT_S) as client:
        for writes in ([Put("marker", "")], []):
            with pytest.raises(ResourceExhausted, match=f"{limit}.*paginated"):
                client.txn().then(*writes, *[Get(prefix, prefix=True)] * 127).commit()


def check_replicas_agree(cluster: LocalCluster) -> None:
    hashes = set()
    for endpoint in cluster.endpoints:
        with grpc.insecure_channel(endpoint) as channel:
            assert call_rpc(channel, "KV/Range", get(b"marker")).count == 0
            hashes.add(call_rpc(channel, "Maintenance/HashKV", rpc.HashKVRequest()).hash)
    assert len(hashes) == 1


def test_cluster_survives_expensive_requests(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", flags=()) as cluster:
        leader = cluster.wait_settled()
        follower = leader % 3 + 1
        with grpc.insecure_channel(cluster.endpoint(leader)) as channel:
            for n in range(8):
                call_rpc(channel, "KV/Put", put(b"big/%d" % n, bytes(1_000_000)))
            for n in range(100):
                call_rpc(channel, "KV/Txn", txn(success=[put(b"small/%d.%d" % (n, i), bytes(100)) for i in range(100)]))
            # Send puts with an unknown field that is nested about as deeply as protobuf can parse. The bytes 0x7b and
            # 0x7c open and close one level of nesting.
            for depth in (98, 99, 100):
                request = put(b"deep").SerializeToString() + b"\x7b" * depth + b"\x7c" * depth
                channel.unary_unary("/etcdserverpb.KV/Put")(request, timeout=WAIT_S)

        leader_process = psutil.Process(cluster.process(leader).pid)
        for node_id, prefix, limit in ((leader, b"big/", "16 MiB"), (follower, b"small/", "100000 keys")):
            before_s = leader_process.cpu_times().user
            check_rejected(cluster.endpoint(node_id), prefix, limit)
            # `check_rejected` sends four requests.
            assert (leader_process.cpu_times().user - before_s) / 4 < 1.5, "CPU seconds per request"
        assert leader_process.memory_info().rss < 500 << 20

        cluster.kill(follower)
        cluster.restart(follower)
        cluster.wait_settled()
        with connect(cluster, follower) as client:
            client.put("after", "1")
        check_replicas_agree(cluster)
