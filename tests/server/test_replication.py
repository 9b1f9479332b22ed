"""Replication, failover, leadership transfer, snapshots and compaction, as the clients of whole servers see them."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import grpc.aio
import pytest
from kvclient import AsyncClient, Compacted, KvError, Unavailable, UnknownOutcome
from kvproto.etcd.rpc_pb2 import PutRequest
from kvsim.linearizability.checker import check
from kvsim.linearizability.history import Recorder

from kvstore.paxos.types import Slot
from tests.e2e.load import RandomOperations
from tests.e2e.verify import check_disks_agree, merge_logs, read_disk, to_linearizability_log
from tests.virtual.cluster import VirtualCluster
from tests.waiting import start_task, until


@pytest.fixture
def cluster(virtual_cluster: VirtualCluster) -> VirtualCluster:
    return virtual_cluster


def client_per_node(cluster: VirtualCluster) -> dict[int, AsyncClient]:
    """Return clients that stay with their node, which one with a session would leave for the leader."""
    return {node_id: cluster.client(node_id, exactly_once=False) for node_id in cluster.node_ids}


async def value_of(client: AsyncClient, key: str) -> bytes | None:
    return entry.value if (entry := await client.get(key)) else None


@asynccontextmanager
async def repeating(*calls: Callable[[], Awaitable[object]]) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Repeat each call in a task of its own. Yield a function that waits until each has been made twice more."""
    counts, is_stopping = [0] * len(calls), False

    async def repeat(index: int) -> None:
        while not is_stopping:
            await calls[index]()
            counts[index] += 1

    async def progress() -> None:
        before = list(counts)
        await until(lambda: all(count >= earlier + 2 for count, earlier in zip(counts, before, strict=True)))

    async with asyncio.TaskGroup() as tasks:
        for index in range(len(calls)):
            tasks.create_task(repeat(index))
        yield progress
        is_stopping = True


@pytest.mark.slow
async def test_write_is_immediately_visible_on_every_node(cluster: VirtualCluster) -> None:
    clients, revisions = client_per_node(cluster), []
    for round_ in range(3):
        for node_id, writer in clients.items():
            written = f"{round_} through {node_id}"
            revisions.append((await writer.put("key", written)).revision)
            for reader in clients.values():
                assert await value_of(reader, "key") == written.encode()

    assert revisions == sorted(set(revisions))


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=5)
async def test_five_nodes_tolerate_two_failures(cluster: VirtualCluster) -> None:
    clients = client_per_node(cluster)
    await clients[1].put("before", "all five")
    down = [cluster.leader, cluster.followers[0]]
    await cluster.kill(*down)

    survivors = [clients[i] for i in cluster.node_ids if i not in down]
    for writer in survivors:
        await writer.put("during", "three")
        for reader in survivors:
            assert (await value_of(reader, "before"), await value_of(reader, "during")) == (b"all five", b"three")

    await cluster.restart(*down)
    for node_id in down:
        assert await value_of(clients[node_id], "during") == b"three"


@pytest.mark.slow
async def test_crash_of_all_nodes_keeps_data_revisions_and_ballots(cluster: VirtualCluster) -> None:
    clients = client_per_node(cluster)
    last = [(await client.put(f"key {i}", f"value {i}")).revision for i, client in clients.items()][-1]
    ballot = cluster.node(cluster.leader).replica.promised

    await cluster.kill(*cluster.node_ids)
    await cluster.restart(*cluster.node_ids)

    assert cluster.node(await cluster.settled()).replica.promised > ballot
    for client in clients.values():
        assert [kv.value for kv in await client.get("key", prefix=True)] == [b"value 1", b"value 2", b"value 3"]
    assert (await clients[1].put("after", "the crash")).revision == last + 1


@pytest.mark.slow
async def test_leadership_transfer_causes_no_client_errors(cluster: VirtualCluster) -> None:
    """Covers both kvclient, which retries writes, and plain gRPC clients, which never do."""
    client, put = cluster.client(), PutRequest(key=b"plain").SerializeToString()
    channels = [grpc.aio.insecure_channel(endpoint) for endpoint in cluster.endpoints]
    writers = [lambda channel=channel: channel.unary_unary("/etcdserverpb.KV/Put")(put) for channel in channels]
    async with channels[0], channels[1], channels[2], repeating(*writers, lambda: client.put("key", "")) as progress:
        for _ in range(3):
            successor = cluster.leader % 3 + 1
            await client.maintenance.move_leader(successor)
            assert await cluster.settled() == successor
            await progress()


@pytest.mark.slow
async def test_returning_follower_catches_up_without_an_election(cluster: VirtualCluster) -> None:
    """Pre-vote keeps the follower, whose election timer has expired, from deposing the leader."""
    clients, leader, follower = client_per_node(cluster), cluster.leader, cluster.followers[0]
    ballot = cluster.node(leader).replica.promised

    with cluster.isolated(follower):
        await clients[leader].put("key", "value")
        await asyncio.sleep(2.5 * cluster.election_timeout_s)

    assert await value_of(clients[follower], "key") == b"value"
    assert (await cluster.settled(), cluster.node(leader).replica.promised) == (leader, ballot)


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=5)
async def test_minority_with_the_leader_cannot_read_or_write_and_catches_up(cluster: VirtualCluster) -> None:
    minority, majority = [cluster.leader, cluster.followers[0]], cluster.followers[1:]
    client = cluster.client(*minority, exactly_once=False)
    cluster.partition(minority, majority)

    assert await cluster.settled(*majority) in majority
    await cluster.client(*majority).put("key", "majority")
    for call in (client.put("key", "minority", timeout=0.5), client.get("key", timeout=0.5)):
        with pytest.raises(KvError):
            await call
    assert await client.get("key", serializable=True) is None

    cluster.heal()
    assert (await client.get("key", revision=2)).value == b"majority"


@pytest.mark.slow
async def test_partial_partitions_stop_only_the_node_that_hears_nothing(cluster: VirtualCluster) -> None:
    clients, leader, (one, other) = client_per_node(cluster), cluster.leader, cluster.followers
    cluster.partition(one, other)
    for node_id in (one, other):
        await clients[node_id].put("key", f"through {node_id}")
        assert await value_of(clients[node_id], "key") == f"through {node_id}".encode()

    cluster.partition(leader, one, one_way=True)
    await clients[other].put("later", "value")
    assert await clients[one].get("later", serializable=True) is None
    cluster.heal()
    assert await value_of(clients[one], "later") == b"value"


@pytest.mark.slow
async def test_pending_write_fails_when_its_node_crashes(cluster: VirtualCluster) -> None:
    leader = cluster.leader
    with cluster.isolated(leader):
        write = await start_task(cluster.client(leader, exactly_once=False).put("key", "value", timeout=1))
        await until(lambda: cluster.node(leader).replica.writes.pending_count)
        await cluster.kill(leader)
        with pytest.raises(UnknownOutcome):
            await write


@pytest.mark.long
async def test_abandoned_write_is_followed_until_it_is_lost_and_is_not_sent_again(cluster: VirtualCluster) -> None:
    follower = cluster.followers[0]
    client, writes = cluster.client(follower, exactly_once=False), cluster.node(follower).replica.writes
    revision = (await client.put("key", "first")).revision
    with cluster.isolated(follower):
        with pytest.raises(UnknownOutcome):
            await client.put("key", "lost", timeout=cluster.election_timeout_s / 4)
        await until(lambda: writes.abandoned)
        await asyncio.sleep(20)
    await until(lambda: not writes.abandoned and not writes.pending_count)
    assert (await client.put("key", "last")).revision == revision + 1


@pytest.mark.slow
async def test_client_skips_dead_endpoint(cluster: VirtualCluster) -> None:
    await cluster.kill(1)

    client = cluster.client()
    await client.put("key", "value")
    assert await value_of(client, "key") == b"value"
    with pytest.raises(Unavailable):
        await cluster.client(1).put("key", "value", timeout=1)


@pytest.mark.slow
@pytest.mark.kv_cluster(log_retention_slots=100)
async def test_lagging_follower_installs_a_snapshot(cluster: VirtualCluster, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    lagging = cluster.followers[0]
    others, missing = set(cluster.node_ids) - {lagging}, Slot(cluster.node(lagging).store.applied_end + 1)
    await cluster.kill(lagging)
    client = cluster.client(*others)
    while any(cluster.node_loop(i)._log.slot_range[0] <= missing for i in others):
        last = await client.put("key", "value")
    await cluster.kill(*others)  # which have queued messages for the lagging node

    await cluster.restart(*cluster.node_ids)
    leader = await cluster.settled()

    assert caplog.messages.count("installed snapshot") == 1
    assert len({cluster.node(i).store.state_hash for i in cluster.node_ids}) == 1
    await cluster.kill(leader if leader != lagging else min(others))  # every quorum now needs the node that lagged
    assert (await cluster.client(lagging).put("key", "value")).revision == last.revision + 1


# Revision mode compacts only after the history has grown by 1,000 revisions.
@pytest.mark.slow
@pytest.mark.parametrize(("mode", "retention", "writes"), [("periodic", "200ms", 2), ("revision", "5", 1006)])
async def test_auto_compaction(tmp_path, mode: str, retention: str, writes: int) -> None:
    settings = {"auto_compaction_mode": mode, "auto_compaction_retention": retention}
    async with VirtualCluster(tmp_path, nodes=1, **settings) as cluster:
        client = cluster.client()
        results = await asyncio.gather(*(client.put("key", str(number)) for number in range(writes)))
        await until(lambda: cluster.node(1).store.compacted_revision > results[0].revision)
        with pytest.raises(Compacted):
            await client.get("key", revision=results[0].revision)
        assert (await client.get("key", revision=results[-1].revision)).value == b"%d" % (writes - 1)


@pytest.mark.long
@pytest.mark.kv_cluster(log_retention_slots=10**9)
async def test_history_is_linearizable_under_crashes_and_partitions(cluster: VirtualCluster) -> None:
    recorder = Recorder()

    def caller(node_id: int, *, exactly_once: bool) -> Callable[[], Awaitable[object]]:
        others = set(cluster.node_ids) - {node_id}
        client = cluster.client(node_id, *others, exactly_once=exactly_once, timeout=3)
        operations = RandomOperations(recorder, f"{node_id}.{exactly_once}")

        async def call() -> None:
            await operations.send_next(client)
            await asyncio.sleep(0.05)  # so that an election timeout does not take thousands of operations

        return call

    callers = [
        caller(node_id, exactly_once=exactly_once) for node_id in cluster.node_ids for exactly_once in (True, False)
    ]
    async with repeating(*callers) as progress:
        for choose_victim in (lambda: cluster.leader, lambda: cluster.followers[0]):
            await progress()
            victim = choose_victim()
            await cluster.kill(victim)
            await progress()
            await cluster.restart(victim)
            await cluster.settled()
            victim = choose_victim()
            with cluster.isolated(victim):
                await cluster.settled(*set(cluster.node_ids) - {victim})
                await asyncio.sleep(0.5)
            await cluster.settled()
        await progress()
    await cluster.settled()
    await cluster.terminate(*cluster.node_ids)

    disks = [read_disk(cluster.node_dir(node_id), node_id) for node_id in cluster.node_ids]
    check_disks_agree(disks)
    history = recorder.history()
    verdict = check(history, {"all nodes": to_linearizability_log(merge_logs(disks))})
    assert verdict.ok, str(verdict)
    assert len(history.operations) > 100
