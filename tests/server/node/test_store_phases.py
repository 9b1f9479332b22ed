"""Whatever uses a running node's store from outside its loop copes with finding it in any phase."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from itertools import count

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import PutRequest

from kvstore.peers.snapshot.stream import FrameDecoder
from kvstore.state.resumable import WORK_PER_ITERATION
from kvstore.state.store import WRITABLE_PHASES, Phase, StoreMaintainer
from tests.virtual.cluster import VirtualCluster
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]


@asynccontextmanager
async def uncommitted(cluster: VirtualCluster) -> AsyncIterator[None]:
    await cluster.client(1).put("last", "value")
    yield


@asynccontextmanager
async def in_slot(cluster: VirtualCluster) -> AsyncIterator[None]:
    """Apply a slot that ends only after the block."""
    node, is_held = cluster.node(1), True
    apply = node.store._executor.apply

    def apply_slowly(slot, entry):
        result = yield from apply(slot, entry)
        while is_held:
            yield WORK_PER_ITERATION
        return result

    node.store._executor.apply = apply_slowly
    node.inbox.post(lambda _now: node.replica.writes.submit_without_deduplication(Entry(put=PutRequest(key=b"last"))))
    await until(lambda: node.store.phase is Phase.IN_SLOT)
    try:
        yield
    finally:
        is_held = False


@asynccontextmanager
async def checkpointing(cluster: VirtualCluster) -> AsyncIterator[None]:
    node = cluster.node(1)
    await until(lambda: node.store.phase in WRITABLE_PHASES)
    node.replica.commit_state()
    job = node.store.begin_checkpoint()
    try:
        yield
    finally:
        job()
        node.store.end_checkpoint()
        node.inbox.post(lambda _now: None)  # wakes the loop


async def back_up(cluster: VirtualCluster, _patch: pytest.MonkeyPatch) -> None:
    decoder = FrameDecoder()
    async for chunk in cluster.node(1).snapshot():
        list(decoder.feed(chunk))
    assert decoder.has_ended


async def defragment(cluster: VirtualCluster, _patch: pytest.MonkeyPatch) -> None:
    await cluster.client().maintenance.defragment()
    assert not cluster.node(1).store.has_garbage


async def suspect_a_stuck_reader(_cluster: VirtualCluster, patch: pytest.MonkeyPatch) -> None:
    sizes = count(1 << 30)
    patch.setattr("kvstore.server.background.stuck_readers._size_bytes", lambda _wal: next(sizes))
    patch.setattr(StoreMaintainer, "is_checkpoint_blocked", True)


async def stop(cluster: VirtualCluster, _patch: pytest.MonkeyPatch) -> None:
    await cluster.terminate(1)


@pytest.mark.long
@pytest.mark.parametrize("action", [back_up, defragment, suspect_a_stuck_reader, stop])
@pytest.mark.parametrize("hold", [uncommitted, in_slot, checkpointing])
async def test_node_survives(
    virtual_cluster: VirtualCluster,
    monkeypatch: pytest.MonkeyPatch,
    hold: Callable[[VirtualCluster], AbstractAsyncContextManager[None]],
    action: Callable[[VirtualCluster, pytest.MonkeyPatch], Awaitable[None]],
) -> None:
    cluster, client = virtual_cluster, virtual_cluster.client()
    store = cluster.node(1).store
    store.pause_garbage_collection(cluster, size_bytes_max=1 << 30)
    for value in ("old", "new"):
        await client.put("key", value)
    await client.maintenance.compact(store.revision)
    async with hold(cluster):
        assert store.phase is Phase[hold.__name__.upper()]
        store.resume_garbage_collection(cluster)
        acting = asyncio.ensure_future(action(cluster, monkeypatch))
        await asyncio.sleep(2.5 if action is suspect_a_stuck_reader else 0.3)  # that takes two periodic checks
    await acting
    await cluster.restart(1)  # raises if the node has failed
    assert (await client.get("key")).value == b"new"
