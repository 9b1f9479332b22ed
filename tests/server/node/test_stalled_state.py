"""What the clients of a whole server see while a checkpoint keeps it from applying."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from pathlib import Path

import pytest
from kvclient import AsyncClient, KvError, Unavailable
from kvclient._connection.session import in_flight
from kvclient.errors import FailedPrecondition

from kvstore.state.store import Phase
from tests.virtual.cluster import VirtualCluster
from tests.virtual.disk import LOG, STATE
from tests.virtual.faulty import FaultyCluster
from tests.waiting import WAIT_S, until

# Nothing listens there, so clients cannot follow the leader, and stay on the node that they chose.
pytestmark = pytest.mark.kv_cluster(advertise_client="http://127.0.0.1:1")

MOVED_WITHIN_S = 4.0


@asynccontextmanager
async def stalled_state(cluster: VirtualCluster, node_id: int) -> AsyncIterator[None]:
    """Start a checkpoint that ends only after the block."""
    node, held = cluster.node(node_id), []
    thread = cluster.node_loop(node_id)._state_thread
    await until(lambda: node.store.phase is not Phase.CHECKPOINTING)
    thread.submit = lambda *arguments: held.append(arguments)
    node.inbox.post(lambda _now: node.replica.request_checkpoint())
    await until(lambda: held)
    try:
        yield
    finally:
        del thread.submit
        thread.submit(*held[0])


def pick(cluster: VirtualCluster, role: str) -> tuple[int, list[int]]:
    node_id = cluster.leader if role == "leader" else cluster.followers[0]
    return node_id, [other for other in cluster.node_ids if other != node_id]


@pytest.mark.long
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_watches_and_waiters_move_to_another_node(virtual_cluster: VirtualCluster, role: str) -> None:
    cluster = virtual_cluster
    stalled, others = pick(cluster, role)
    client, other = cluster.client(stalled, *others), cluster.client(*others)

    async def take_lock() -> None:
        async with client.lock("lock"):
            pass

    async def get_elected() -> None:
        async with client.election("election").campaign("second"):
            pass

    async with client.watch("key") as watch:
        async with other.lock("lock"), other.election("election").campaign("first"):
            waits = asyncio.gather(take_lock(), get_elected())
            await asyncio.sleep(1.0)
            await (stall := stalled_state(cluster, stalled)).__aenter__()
            deadline = asyncio.get_running_loop().time() + MOVED_WITHIN_S
        try:
            async with asyncio.timeout_at(deadline):
                await other.put("key", "value")
                assert (await anext(watch)).value == b"value"
                await waits
        finally:
            await stall.__aexit__(None, None, None)


@pytest.mark.long
@pytest.mark.parametrize("exactly_once", [True, False])
async def test_node_refuses_exactly_the_calls_that_would_wait(
    virtual_cluster: VirtualCluster, exactly_once: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A random pause can leave a retry in flight just as the client gives up on the node. Its outcome is then unknown.
    monkeypatch.setattr(in_flight, "backoff_delay_s", lambda _rng, _rounds: 0.4 * in_flight.FAILOVER_AFTER_S)
    cluster = virtual_cluster
    stalled, others = pick(cluster, "follower")
    client = cluster.client(stalled, exactly_once=exactly_once, timeout=2.0)
    async with client.lease(3) as lease:
        await client.put("key", "before", lease=lease.lease_id)
        async with stalled_state(cluster, stalled):
            await cluster.client(*others).put("other", "during")
            await asyncio.sleep(MOVED_WITHIN_S)
            write = asyncio.create_task(client.put("key", "refused"))
            assert (await client.get("key", serializable=True)).value == b"before"
            for call in (lambda: write, lambda: client.get("key"), client.watch("key").__aenter__):
                with pytest.raises(Unavailable, match="stepped aside: the disk has stalled"):
                    await call()
            newcomer = cluster.client(stalled, *others, exactly_once=exactly_once, timeout=1.0)
            assert (await newcomer.get("key")).value == b"before"
        await until(lambda: not cluster.node(stalled).health.impairments)
        assert (await client.get("other")).value == b"during"
        assert (await client.get("key")).value == b"before"


@pytest.mark.slow
async def test_session_leaves_the_node_before_its_own_timeout(virtual_cluster: VirtualCluster) -> None:
    """With one endpoint, as behind a load balancer, a client is very patient. It must also connect anew."""
    cluster = virtual_cluster
    stalled, others = pick(cluster, "follower")
    targets = iter([stalled])

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def balance(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        node_reader, node_writer = await asyncio.open_connection(*cluster.endpoint(next(targets, others[0])).split(":"))
        await asyncio.gather(relay(reader, node_writer), relay(node_reader, writer))

    async with await asyncio.start_server(balance, "127.0.0.1") as balancer:
        endpoint = f"127.0.0.1:{balancer.sockets[0].getsockname()[1]}"
        async with AsyncClient(endpoint, timeout=WAIT_S) as client, client.watch("key") as watch:
            await client.put("other", "before")
            async with stalled_state(cluster, stalled), asyncio.timeout(MOVED_WITHIN_S):
                await client.put("key", "value")
                assert (await anext(watch)).value == b"value"


@pytest.mark.long
@pytest.mark.parametrize("priority", [1, 2])
async def test_writes_resume_beside_a_slow_follower_after_each_stall(tmp_path: Path, priority: int) -> None:
    cluster = FaultyCluster(tmp_path)
    cluster.node_settings[1] = {"leader_priority": priority}
    async with cluster:
        await asyncio.sleep(5.0)  # for the priority to take effect
        stalled, (slow, healthy) = cluster.leader, cluster.followers
        client = cluster.client(healthy, exactly_once=False)

        async def write_for(seconds: float) -> None:
            for _ in range(round(seconds / 0.2)):
                async with asyncio.timeout(2.0):
                    await client.put("key", "value")
                await asyncio.sleep(0.2)

        with cluster.machine(slow).disk.slow(0.4):
            for _ in range(3):
                await write_for(4.0)
                if cluster.leader != stalled:
                    await client.maintenance.move_leader(stalled)
                with cluster.stalled(stalled, STATE):
                    await write_for(3.0)
                    assert cluster.leader == healthy


@pytest.mark.slow
async def test_long_checkpoint_fails_no_call(virtual_cluster: VirtualCluster) -> None:
    cluster = virtual_cluster
    stalled, _ = pick(cluster, "follower")
    refusals: list[None] = []
    cluster.node(stalled).cannot_apply_listeners.add(lambda: refusals.append(None))
    async with stalled_state(cluster, stalled):
        await asyncio.sleep(1.8 * cluster.election_timeout_s)
    assert not refusals


@pytest.mark.slow
async def test_write_in_progress_is_answered_after_the_stall(virtual_cluster: VirtualCluster) -> None:
    cluster = virtual_cluster
    stalled, _ = pick(cluster, "follower")
    async with stalled_state(cluster, stalled):
        write = asyncio.create_task(cluster.client(stalled, exactly_once=False).put("key", "value"))
        await asyncio.sleep(MOVED_WITHIN_S)
    assert (await write).revision


@pytest.mark.slow
async def test_leadership_is_not_moved_to_a_stalled_node(virtual_cluster: VirtualCluster) -> None:
    cluster = virtual_cluster
    leader, (stalled, _) = cluster.leader, cluster.followers
    async with stalled_state(cluster, stalled):
        await asyncio.sleep(MOVED_WITHIN_S)
        with pytest.raises(FailedPrecondition, match="bad leader transferee"):
            await cluster.client(leader).maintenance.move_leader(stalled)
    assert cluster.leader == leader


async def probe(cluster: VirtualCluster, node_id: int, path: str) -> bool:
    reader, writer = await asyncio.open_connection(*cluster.endpoint(node_id).split(":"))
    with closing(writer):
        writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        return b" 200 " in await reader.readline()


async def succeeds(call: Awaitable[object]) -> bool:
    with suppress(KvError):
        await call
        return True
    return False


@pytest.mark.long
@pytest.mark.parametrize(
    ("nodes", "stalled", "files"),
    [(3, "all", ()), (3, "all", (LOG,)), (3, "followers", ()), (3, "one follower", (LOG,)), (1, "all", ())],
)
async def test_health_checks_fail_while_stalled_disks_stop_writes(
    tmp_path: Path, nodes: int, stalled: str, files: tuple[str, ...]
) -> None:
    """`kv-client health` and `etcdctl endpoint health` list the alarms."""
    async with FaultyCluster(tmp_path, nodes=nodes) as cluster:
        victims = {"all": cluster.node_ids, "followers": cluster.followers, "one follower": cluster.followers[:1]}
        client = cluster.client()
        await client.put("key", "before")
        with ExitStack() as stalls:
            for node_id in victims[stalled]:
                stalls.enter_context(cluster.stalled(node_id, *files))
            can_write = await succeeds(client.put("key", "during", timeout=20))
            assert can_write == (stalled == "one follower")
            await asyncio.sleep(3)
            for node_id in cluster.node_ids:
                direct = cluster.client(node_id, timeout=2)
                assert await probe(cluster, node_id, "/health") == can_write
                assert await succeeds(direct.maintenance.alarms()) == can_write
                can_read = await succeeds(direct.get("key", serializable=True))
                assert await probe(cluster, node_id, "/readyz/serializable_read") == can_read
                assert await probe(cluster, node_id, "/livez")
        await client.put("key", "after", timeout=20)
        assert await client.maintenance.alarms(timeout=20) == ()
