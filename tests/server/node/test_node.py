"""The node's event loop, tested below the API on the nodes of a virtual cluster."""

import asyncio
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import PutRequest, PutResponse, RangeRequest

from kvstore.acceptor_log.errors import DiskFull, LogWriteFailed
from kvstore.api.errors import ApiError, NoLeader, NotProposed, SnapshotFailed, TooManyRequests
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.leadership.member_state import Impairment
from kvstore.replica.messages import Forward
from kvstore.server.background.advertise import publish_member
from kvstore.server.node.node import _BACKUPS_MAX, Node
from tests.virtual.cluster import VirtualCluster
from tests.waiting import start_task, until


def nodes_of(cluster: VirtualCluster) -> list[Node]:
    return [cluster.node(node_id) for node_id in cluster.node_ids]


def follower_of(cluster: VirtualCluster) -> Node:
    return cluster.node(cluster.followers[0])


def has_pending_requests(node: Node) -> bool:
    return bool(node._writes or node._reads)


def put(key: bytes, value: bytes = b"value") -> Entry:
    return Entry(put=PutRequest(key=key, value=value))


async def isolate_all(cluster: VirtualCluster) -> None:
    cluster.partition(1, 2, 3)
    await until(lambda: all(node.status().leader is None for node in nodes_of(cluster)))


@pytest.fixture
def cluster(virtual_cluster: VirtualCluster) -> VirtualCluster:
    return virtual_cluster


single_node = pytest.mark.kv_cluster(nodes=1)


@pytest.mark.slow
async def test_write_is_applied_locally_before_it_is_acknowledged(cluster: VirtualCluster) -> None:
    for node in nodes_of(cluster):
        result = await node.write(put(b"key"))
        assert node.store.range(RangeRequest(key=b"key")).kvs[0].mod_revision == result.header.revision
    await until(lambda: len({node.store.state_hash for node in nodes_of(cluster)}) == 1)


@pytest.mark.slow
async def test_acknowledged_write_is_on_a_majority_of_disks(cluster: VirtualCluster) -> None:
    def count_copies() -> int:
        logs = cluster.data_dir.glob("*/acceptor.db*")
        return len({file.parent for file in logs if b"unique marker" in file.read_bytes()})

    await cluster.node(1).write(put(b"unique marker"))
    assert count_copies() >= 2


@pytest.mark.slow
async def test_linearizable_read_on_any_node_sees_acknowledged_writes(cluster: VirtualCluster) -> None:
    for number, writer in enumerate(nodes_of(cluster) * 5):
        await writer.write(put(b"key", b"%d" % number))
        for reader in nodes_of(cluster):
            await reader.wait_for_read_index()
            assert reader.store.range(RangeRequest(key=b"key")).kvs[0].value == b"%d" % number


@pytest.mark.slow
async def test_rejection_by_the_state_machine_is_raised(cluster: VirtualCluster) -> None:
    with pytest.raises(ApiError, match="etcdserver: key not found"):
        await follower_of(cluster).write(Entry(put=PutRequest(key=b"key", ignore_value=True)))


@pytest.mark.slow
@single_node
async def test_batch_beyond_the_pending_limit_is_rejected_whole(cluster: VirtualCluster) -> None:
    node = cluster.node(1)
    # The default limit on pending writes from plain etcd clients. The two arguments do not affect it.
    limit = ReplicaConfig(acceptor_id=1, incarnation=1).sessionless_writes_max
    with pytest.raises(TooManyRequests):
        await node.write_all([put(b"key") for _ in range(limit + 1)])
    results = await node.write_all([put(b"a"), put(b"b")])
    assert [result.header.revision for result in results] == [2, 3]  # the rejected puts took no revision


@single_node
async def test_partly_proposed_batch_has_an_unknown_outcome(cluster: VirtualCluster, monkeypatch) -> None:
    """The request is cancelled as soon as the first of its 50 puts is applied."""

    node = cluster.node(1)
    monkeypatch.setattr(node.replica.writes, "_window", 1)  # one write in flight at a time
    task = await start_task(node.write_all([put(b"key") for _ in range(50)]))
    node.add_apply_listener(task.cancel)
    await asyncio.wait([task])
    assert task.cancelled(), "the client must not be told that nothing was proposed"
    assert 2 < (await node.write(put(b"later"))).header.revision < 50


@pytest.mark.slow
async def test_write_that_times_out_without_a_leader_fails_definitely(cluster: VirtualCluster) -> None:
    await isolate_all(cluster)
    node = cluster.node(1)
    with pytest.raises(NoLeader):
        async with asyncio.timeout(0.1):
            await node.write(put(b"key"))
    assert not has_pending_requests(node)


@pytest.mark.slow
async def test_write_cancelled_after_forwarding_has_an_unknown_outcome(cluster: VirtualCluster, monkeypatch) -> None:
    follower = follower_of(cluster)
    send = follower._transport.send

    def cancel_on_forward(envelopes) -> None:
        send(envelopes)
        if any(isinstance(envelope.message, Forward) for envelope in envelopes):
            task.cancel()

    monkeypatch.setattr(follower._transport, "send", cancel_on_forward)
    task = asyncio.create_task(follower.write(put(b"key")))
    await asyncio.wait([task])
    assert task.cancelled()
    assert not has_pending_requests(follower)


async def retire(node: Node) -> None:
    node.set_impairment(Impairment.COPYING_STATE, "test")
    await node.wait_for_handover()


@pytest.mark.slow
async def test_leadership_transfer(cluster: VirtualCluster) -> None:
    leader = cluster.node(cluster.leader)
    await retire(leader)
    assert not leader.is_leader
    await until(lambda: any(node.is_leader for node in nodes_of(cluster) if node is not leader))
    assert isinstance(await leader.write(put(b"after")), PutResponse)


@pytest.mark.slow
async def test_leadership_transfer_returns_on_a_follower(cluster: VirtualCluster) -> None:
    await retire(follower_of(cluster))


@single_node
async def test_leadership_transfer_returns_on_a_single_node(cluster: VirtualCluster) -> None:
    await retire(cluster.node(1))


@pytest.mark.slow
async def test_listeners_are_notified_of_leader_changes(cluster: VirtualCluster) -> None:
    leaders: dict[Node, int | None] = {}

    def listen(node: Node) -> None:
        node.add_leader_listener(lambda: leaders.update({node: node.status().leader}))

    for node in nodes_of(cluster):
        listen(node)
    cluster.partition(1, 2, 3)  # isolates every node
    await until(lambda: list(leaders.values()) == [None] * 3)
    cluster.heal()
    await until(lambda: any(set(leaders.values()) == {i} and cluster.node(i).is_leader for i in cluster.node_ids))


@single_node
async def test_log_write_failure_stops_the_node_without_a_response(cluster: VirtualCluster, monkeypatch) -> None:
    def fail(_write: object, *, sync: bool) -> None:
        raise DiskFull("acceptor.db", reason="injected")

    node = cluster.node(1)
    monkeypatch.setattr(cluster.node_loop(1)._log, "append", fail)
    task = await start_task(node.write(put(b"key")))
    assert isinstance(await cluster.failure(), DiskFull)
    assert not task.done()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@single_node
async def test_failed_sync_stops_the_node_without_a_response(cluster: VirtualCluster, monkeypatch) -> None:
    def fail() -> None:
        raise LogWriteFailed("acceptor.db", reason="injected")

    node = cluster.node(1)
    monkeypatch.setattr(cluster.node_loop(1)._log, "sync", fail)
    task = await start_task(node.write(put(b"key")))
    assert isinstance(await cluster.failure(), LogWriteFailed)
    assert not task.done()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@single_node
async def test_publishing_an_unchanged_member_writes_nothing(cluster: VirtualCluster, monkeypatch) -> None:
    """A node publishes its name and URLs by writing them to the replicated member list."""

    node = cluster.node(1)
    monkeypatch.setattr(node, "write_all", write_all := AsyncMock())
    await publish_member(cluster.config(1), node)
    write_all.assert_not_called()


@pytest.mark.slow
async def test_publishing_can_be_cancelled_without_a_leader(cluster: VirtualCluster, monkeypatch) -> None:
    """A cancelled write raises a retryable error instead of CancelledError, and publish_member must not retry it."""

    await isolate_all(cluster)
    node = cluster.node(1)
    monkeypatch.setattr(node, "wait_for_read_index", AsyncMock())  # as if the leader was lost just after the read
    task = await start_task(publish_member(replace(cluster.config(1), name="renamed"), node))
    assert has_pending_requests(node)
    task.cancel()
    await until(task.done)
    assert isinstance(task.exception(), NoLeader | NotProposed)
    assert not has_pending_requests(node)


@single_node
async def test_concurrent_backups_are_limited(cluster: VirtualCluster) -> None:
    node = cluster.node(1)
    async with AsyncExitStack() as downloads:
        for _ in range(_BACKUPS_MAX):
            await anext(await downloads.enter_async_context(aclosing(node.snapshot())))
        with pytest.raises(SnapshotFailed, match="retry later"):
            await anext(node.snapshot())
    assert [chunk async for chunk in node.snapshot()]


@pytest.mark.slow
async def test_leader_sends_a_write_before_syncing_its_own_log(cluster: VirtualCluster, monkeypatch) -> None:
    leader = cluster.node(cluster.leader)
    log = cluster.node_loop(cluster.leader)._log
    append, queued = log.append, []

    def record_queues(write, *, sync: bool) -> None:
        queued.append(sum(len(link.queue) for link in leader._transport.links if link.is_up))
        append(write, sync=sync)

    monkeypatch.setattr(log, "append", record_queues)
    await leader.write(put(b"key"))
    assert set(queued) == {0}, "no message may still be waiting to be sent when the log write begins"
