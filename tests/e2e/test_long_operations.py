"""Three real nodes keep their leader and their clients' locks while they read and delete 200,000 keys."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from typing import Any

import grpc
import pytest
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import call_rpc, client_per_node, status_of
from tests.e2e.etcdctl import Etcdctl
from tests.state.helpers import compact, delete, get, grant, put, revoke, txn

# The real timeouts are the point, so this needs an idle machine. tests/replica/requests/test_applier.py checks the
# same on a virtual clock.
pytestmark = [pytest.mark.e2e, pytest.mark.release("long-operations")]

KEYS = 200_000
KEY_RANGE = (b"k/", b"k0")
LEASE_ID = 7
TIMEOUT_S = 300


def watch(channel: grpc.Channel, **options: Any) -> Iterator[rpc.WatchResponse]:
    stub = channel.stream_stream(
        "/etcdserverpb.Watch/Watch", rpc.WatchRequest.SerializeToString, rpc.WatchResponse.FromString
    )
    request = rpc.WatchRequest(
        create_request=rpc.WatchCreateRequest(key=KEY_RANGE[0], range_end=KEY_RANGE[1], **options)
    )
    responses: Iterator[rpc.WatchResponse] = stub(iter([request]), timeout=TIMEOUT_S)
    assert next(responses).created
    return responses


@pytest.mark.needs("etcdctl")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("method", "command"),
    [
        ("KV/DeleteRange", delete(*KEY_RANGE)),
        ("Lease/LeaseRevoke", revoke(LEASE_ID)),
    ],
    ids=["delete", "revoke"],
)
def test_leader_and_locks_survive(short_election_timeout_cluster: LocalCluster, method: str, command: Any) -> None:
    cluster = short_election_timeout_cluster
    with ExitStack() as stack:
        options = [("grpc.max_receive_message_length", -1)]
        channels = {
            n: stack.enter_context(grpc.insecure_channel(cluster.endpoint(n), options)) for n in cluster.node_ids
        }
        # Only the revoke case attaches the keys to a lease.
        lease = (
            call_rpc(channels[1], "Lease/LeaseGrant", grant(LEASE_ID, 3600)).ID if command == revoke(LEASE_ID) else 0
        )
        # Nested transactions put 2000 keys per request without exceeding the limit on operations in a transaction.
        for first in range(0, KEYS, 2000):
            groups = [
                [put(b"k/%06d" % (n + i), b"v", lease=lease) for i in range(100)]
                for n in range(first, first + 2000, 100)
            ]
            call_rpc(channels[1], "KV/Txn", txn(success=[txn(success=group) for group in groups]))
        count_request = get(*KEY_RANGE, count_only=True)
        assert [call_rpc(channel, "KV/Range", count_request).count for channel in channels.values()] == [KEYS] * 3

        leader_id = cluster.wait_settled()
        follower_id = leader_id % 3 + 1
        term = status_of(cluster, leader_id).raftTerm
        leader, follower = channels[leader_id], channels[follower_id]
        clients = stack.enter_context(client_per_node(cluster))
        locks = [stack.enter_context(client.lock(f"lock{n}", ttl=5)) for n, client in clients.items()]
        etcdctl = Etcdctl(cluster.endpoint(follower_id))
        # `etcdctl lock` prints the key of its lock, and holds the lock for as long as it runs.
        read_line = stack.enter_context(etcdctl.stream("lock", "--ttl=5", "etcdctl"))
        lock_keys = [read_line().strip().encode(), *(lock.key for lock in locks)]

        if lease:
            request = rpc.LeaseTimeToLiveRequest(ID=lease, keys=True)
            assert len(call_rpc(leader, "Lease/LeaseTimeToLive", request).keys) == KEYS
        else:
            assert len(call_rpc(leader, "KV/Range", get(*KEY_RANGE, sort_target=rpc.RangeRequest.MOD)).kvs) == KEYS
        # The revoke case watches the deletion as it happens. The delete case replays it from history afterwards.
        live_watch = watch(leader) if lease else None
        deletion = stack.enter_context(ThreadPoolExecutor(1)).submit(call_rpc, follower, method, command)
        count_request.serializable = True
        while not wait([deletion], timeout=1).done:
            # The deletion takes seconds, but is atomic.
            assert call_rpc(leader, "KV/Range", count_request).count in (0, KEYS)
        revision = deletion.result().header.revision
        assert len(next(live_watch or watch(leader, start_revision=revision)).events) == KEYS

        call_rpc(leader, "KV/Compact", compact(revision))
        count_request.serializable = False
        assert [call_rpc(channel, "KV/Range", count_request).count for channel in channels.values()] == [0] * 3
        hashes = {call_rpc(channel, "Maintenance/HashKV", rpc.HashKVRequest()).hash for channel in channels.values()}
        assert len(hashes) == 1
        assert all(call_rpc(leader, "KV/Range", get(key)).count for key in lock_keys)
        assert all(lock.is_held for lock in locks)
        assert [status_of(cluster, n).raftTerm for n in cluster.node_ids] == [term] * 3
