"""What clients are told after members have died."""

import threading

import grpc
import pytest

from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def test_lag_of_a_dead_former_leader_is_unknown(kv_cluster, kv_client):
    kv_client.put("key", "value")
    kv_cluster.kill(dead := kv_cluster.leader())
    kv_cluster.leader()
    (member,) = block_until(lambda: [m for m in kv_client.members() if m.is_reachable is False and m.member_id == dead])
    assert member.lag_slots is None


def test_silent_require_leader_streams_end_with_the_quorum(kv_cluster):
    done = threading.Event()
    with grpc.insecure_channel(kv_cluster.endpoint(1)) as channel:
        streams = [
            channel.stream_stream(path)(iter(done.wait, True), metadata=[("hasleader", "true")], timeout=WAIT_S)
            for path in ("/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive")
        ]
        try:
            kv_cluster.kill(2)
            kv_cluster.kill(3)
            assert [stream.details() for stream in streams] == ["etcdserver: no leader"] * 2
        finally:
            done.set()
