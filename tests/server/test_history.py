"""Whole servers near their quota: what history they keep, and what deleting the rest does to their clients."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from random import Random

import pytest
from kvclient import AsyncClient, Compacted, ResourceExhausted

from kvstore.peers.snapshot.stream import FrameDecoder
from kvstore.replica.requests.cluster_clock import ClusterClock
from kvstore.server.node.disk_thread import DiskThread
from tests.metrics import scrape
from tests.virtual.cluster import VirtualCluster
from tests.virtual.disk import LOG
from tests.virtual.faulty import FaultyCluster
from tests.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

QUOTA_BYTES = 12 << 20


@pytest.mark.long
@pytest.mark.parametrize("retention", [None, "1h"])
async def test_deleted_keys_do_not_fill_the_store(tmp_path, caplog, retention) -> None:
    settings = {"auto_compaction_retention": retention} if retention else {}
    async with VirtualCluster(tmp_path, nodes=1, quota_backend_bytes=QUOTA_BYTES, **settings) as cluster:
        client = cluster.client()
        with pytest.raises(ResourceExhausted) if retention else nullcontext():
            for _ in range(200):
                await client.put("key", bytes(100_000))
                await client.delete("key")
        assert (cluster.node(1).store.compacted_revision == 0) == bool(retention)
        metrics = await asyncio.to_thread(scrape, cluster.endpoint(1))
        assert (metrics("kvstore_early_compactions_total") == 0) == bool(retention)
        assert metrics("kvstore_history_size_bytes") == pytest.approx(QUOTA_BYTES, rel=0.2)
        assert (metrics("kvstore_required_size_bytes") > 0.8 * QUOTA_BYTES) == bool(retention)
        assert caplog.text.count("compacting history early") == (0 if retention else 1)


async def put_all(client: AsyncClient, keys: Sequence[str], size_bytes: int) -> None:
    count = max(1, min(100, 200_000 // size_bytes))
    for start in range(0, len(keys), count):
        await asyncio.gather(*(client.put(key, bytes(size_bytes)) for key in keys[start : start + count]))


async def disarm(client: AsyncClient) -> None:
    (alarm,) = await client.maintenance.alarms()
    await client.maintenance.disarm(alarm)


async def fill(cluster: VirtualCluster, client: AsyncClient, share: float, *, key: str = "") -> None:
    """Add keys, or rewrite `key`, until the leader's database takes a share of the quota."""
    store = cluster.node(cluster.leader).store
    while store.size_in_use_bytes() < share * QUOTA_BYTES:
        await client.put(key or f"live/{store.revision}", bytes(100_000))


@pytest.mark.long
@pytest.mark.parametrize(("live_share", "writers", "size_bytes"), [(0, 1, 1_000_000), (0.74, 4, 100_000)])
async def test_steady_rewriting_of_ten_quotas_is_never_refused(tmp_path, live_share, writers, size_bytes) -> None:
    async with VirtualCluster(tmp_path, quota_backend_bytes=QUOTA_BYTES) as cluster:
        client = cluster.client(cluster.followers[0])
        await fill(cluster, client, live_share)

        async def rewrite(key: str) -> None:
            for _ in range(10):
                for _ in range(QUOTA_BYTES // size_bytes // writers):
                    await client.put(key, bytes(size_bytes))
                for store in (cluster.node(node_id).store for node_id in cluster.node_ids):
                    copied_bytes = sum(len(record) for _, record in store.unlogged_records())
                    assert store.used_pages_bytes() - copied_bytes < 2 * QUOTA_BYTES

        await asyncio.gather(*(rewrite(f"hot/{number}") for number in range(writers)))


@pytest.mark.long
@pytest.mark.parametrize("stalls_leader", [True, False])
async def test_records_that_wait_for_a_stalled_log_take_nothing_of_the_quota(tmp_path, stalls_leader) -> None:
    async with FaultyCluster(tmp_path, quota_backend_bytes=QUOTA_BYTES) as cluster:
        client, node_id = cluster.client(), cluster.leader if stalls_leader else cluster.followers[0]
        store = cluster.node(node_id).store
        await fill(cluster, client, 0.74)
        with cluster.machine(node_id).disk.stalled(LOG):
            await put_all(client, ["hot"] * 100, 100_000)
            assert sum(len(record) for _, record in store.unlogged_records()) > QUOTA_BYTES / 2
            await until(lambda: store.size_in_use_bytes() < QUOTA_BYTES)
        assert not await client.maintenance.alarms()


@pytest.mark.kv_cluster(nodes=1, quota_backend_bytes=QUOTA_BYTES)
async def test_setting_can_be_rolled_back_after_new_keys_have_filled_the_store(virtual_cluster: VirtualCluster) -> None:
    client = virtual_cluster.client()
    good = await client.put("setting", "good")
    await client.put("setting", "evil")
    with pytest.raises(ResourceExhausted):
        await fill(virtual_cluster, client, 2)
    await asyncio.sleep(5)
    await disarm(client)
    await client.rollback("setting", to=good.revision)
    assert (await client.get("setting")).value == b"good"


@pytest.mark.kv_cluster(nodes=1, quota_backend_bytes=QUOTA_BYTES)
async def test_old_setting_is_readable_until_the_alarm_ends_and_the_deleted_keys_make_room(virtual_cluster) -> None:
    client = virtual_cluster.client()
    good = await client.put("setting", "good")
    await client.put("setting", "evil")
    with pytest.raises(ResourceExhausted):
        await fill(virtual_cluster, client, 2)
    await client.delete("live/", prefix=True)
    await asyncio.sleep(5)
    assert (await client.get("setting", revision=good.revision)).value == b"good"
    await disarm(client)
    await asyncio.sleep(5)
    await client.put("large", bytes(1_000_000))
    await asyncio.sleep(5)
    with pytest.raises(Compacted):
        await client.rollback("setting", to=good.revision)


@pytest.mark.long
@pytest.mark.parametrize(("source", "rewritten_share"), [("follower", 1.5), ("leader", 0.3)])
@pytest.mark.kv_cluster(quota_backend_bytes=QUOTA_BYTES)
async def test_backup_of_a_nearly_full_store_survives_compactions(virtual_cluster, source, rewritten_share) -> None:
    cluster, client = virtual_cluster, virtual_cluster.client()
    await fill(cluster, client, 0.74)
    await fill(cluster, client, 0.98, key="hot")
    node = cluster.node(cluster.leader if source == "leader" else cluster.followers[0])
    revision, decoder = node.store.revision, FrameDecoder()
    async for chunk in node.snapshot():
        list(decoder.feed(chunk))
        await client.put("hot", bytes(int(len(chunk) * rewritten_share)))
        await asyncio.sleep(0.1)
    assert decoder.has_ended
    assert node.store.compacted_revision > revision
    await until(lambda: not node.store.has_garbage)


@pytest.mark.long
@pytest.mark.parametrize("defragments", [True, False])
@pytest.mark.kv_cluster(quota_backend_bytes=QUOTA_BYTES, auto_compaction_retention="0")
async def test_compact_defragment_and_disarm_while_an_application_retries(virtual_cluster, defragments) -> None:
    cluster, client, follower = virtual_cluster, virtual_cluster.client(), virtual_cluster.followers[0]
    with pytest.raises(ResourceExhausted):
        await put_all(client, ["hot"] * 10_000, 2000)

    async def retry() -> None:
        while True:
            with suppress(ResourceExhausted):
                await client.put("hot", bytes(100_000))
                return

    async with asyncio.TaskGroup() as application:
        operator, store = cluster.client(follower), cluster.node(follower).store
        await operator.get("hot")
        application.create_task(asyncio.wait_for(retry(), WAIT_S))
        await operator.maintenance.compact(store.revision)
        if defragments:
            await operator.maintenance.defragment()
            assert store.size_bytes() < QUOTA_BYTES / 4
        await disarm(operator)
    assert not await client.maintenance.alarms()


class SlowVolume:
    """Delays a node's syncs as a volume would that serves its queue at 120 writes a second."""

    def __init__(self, cluster: VirtualCluster, node_id: int) -> None:
        self._wal = cluster.config(node_id).data_dir / "state.db-wal"
        self._busy_until = 0.0
        node_loop = cluster.node_loop(node_id)
        self._delay(node_loop._log_thread, lambda: 1)
        self._delay(node_loop._state_thread, self._count_checkpoint_writes)

    def _delay(self, thread: DiskThread, count_writes: Callable[[], int]) -> None:
        loop, submit = asyncio.get_running_loop(), thread.submit

        def submit_slowly(job: Callable[[], None], on_done: Callable[[Exception | None], None]) -> None:
            done_at = self._busy_until = max(self._busy_until, loop.time()) + count_writes() / 120
            submit(job, lambda error: loop.call_at(done_at, on_done, error))

        thread.submit = submit_slowly

    def _count_checkpoint_writes(self) -> int:
        """Count three syncs, and a write for each series of adjacent pages (https://sqlite.org/fileformat2.html)."""
        wal = self._wal.read_bytes()
        frames = range(32, len(wal), 24 + int.from_bytes(wal[8:12]))
        pages = {int.from_bytes(wal[at : at + 4]) for at in frames if wal[at + 8 : at + 16] == wal[16:24]}
        return 3 + sum(page - 1 not in pages for page in pages)


@pytest.mark.long
@pytest.mark.parametrize(("count", "physical"), [(20_000, False), (6000, True)])
async def test_garbage_collection_yields_to_writes_on_slow_volumes(virtual_cluster, count, physical) -> None:
    cluster, client, loop = virtual_cluster, virtual_cluster.client(), asyncio.get_running_loop()
    keys = [f"key/{number}" for number in range(count)]
    await put_all(client, keys + Random(0).sample(keys, count // 10), 2000)
    nodes = [cluster.node(node_id) for node_id in cluster.node_ids]
    ballots, revision = [node.replica.promised for node in nodes], nodes[0].store.revision
    for node_id in cluster.node_ids:
        SlowVolume(cluster, node_id)

    async def probe() -> None:
        started_at = loop.time()
        await client.put("probe", "value")
        assert loop.time() - started_at < 1.0
        assert [node.health.reason for node in nodes] == [""] * 3
        await asyncio.sleep(0.2)

    compaction = asyncio.create_task(client.maintenance.compact(revision, physical=physical, timeout=120))
    async with asyncio.timeout(120):
        while not compaction.done() or any(node.store.has_garbage for node in nodes):
            await probe()
    await compaction
    # The last deletions reach the disk only in the next checkpoint, which must not stall writes either.
    for _ in range(10):
        await probe()
    assert [node.replica.promised for node in nodes] == ballots


async def test_every_node_logs_that_the_time_was_set_back(virtual_cluster, monkeypatch, caplog) -> None:
    client = virtual_cluster.client()
    await client.put("key", "value")
    local_ms = ClusterClock.local_ms
    monkeypatch.setattr(ClusterClock, "local_ms", lambda clock: local_ms(clock) - 3 * 3_600_000)
    for _ in range(5):  # the nodes exchange the readings of their clocks each second
        await asyncio.sleep(1)
        await client.put("key", "value")
    steps_s = [record.set_back_s for record in caplog.records if hasattr(record, "set_back_s")]
    assert steps_s == pytest.approx([3 * 3600] * 3, abs=5)


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=1, quota_backend_bytes=1 << 20)
@pytest.mark.parametrize("restarts", [False, True])
async def test_large_delete_can_be_undone_after_small_writes(virtual_cluster, restarts: bool) -> None:
    client = virtual_cluster.client()
    store = virtual_cluster.node(1).store
    keys = [f"app/{number}" for number in range(4400)]
    await put_all(client, keys, 1)
    revision = store.revision
    assert store.size_in_use_bytes() < 0.65 * (1 << 20)
    await client.delete("app/", prefix=True)
    assert store.size_in_use_bytes() > 1 << 20
    if restarts:
        await virtual_cluster.terminate(1)
        await virtual_cluster.restart(1)
    for _ in range(10):
        await client.put("heartbeat", "")
        await asyncio.sleep(1)
    await client.rollback("app/", prefix=True, to=revision)
    assert (await client.get("app/", prefix=True, count_only=True)).count == len(keys)
