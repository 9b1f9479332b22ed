"""A lock call takes several writes and reads, and so does its cleanup. Wherever it is reset, its memory is charged."""

import math
import tracemalloc

import pytest
from kvproto.etcd.lock_pb2 import LockRequest

from kvstore.net.http2 import frames
from tests.callers.every_call import CASES, NAME, Node, send
from tests.callers.test_every_call import cheap_password_hashes, cyclic_garbage  # noqa: F401 - a fixture
from tests.state.helpers import entry, get, put
from tests.virtual.cluster import VirtualCluster

CALLS = 50
RESETS = b"".join(
    frames.frame(frames.RST_STREAM, 0, 2 * n + 1, frames.ErrorCode.CANCEL.to_bytes(4)) for n in range(CALLS)
)
LOCK = next(case for case in CASES if case.name == "grpc-Lock/Lock")


pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]
either_lease = pytest.mark.parametrize("lease", [0, 1], ids=["implicit lease", "own lease"])


async def reset_after(node: Node, request: LockRequest, steps: int):
    """Let calls have the results of `steps` round trips, and reset them. Yield after each step of their cleanup."""
    results, deliver = [], node.node.deliver_to_clients
    with node.connect() as connection, pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.node, "deliver_to_clients", results.extend)
        await send(connection, await node.encode(LOCK._replace(request=request), CALLS))
        await node.wait_until_idle()
        while steps >= 0 or results:
            if steps == 0:
                await send(connection, RESETS)
            else:
                deliver(results)
                results.clear()
            await node.wait_until_idle()
            if (steps := steps - 1) < 0:
                yield


@pytest.mark.long
@either_lease
async def test_reset_calls_are_charged_until_they_have_cleaned_up(virtual_cluster: VirtualCluster, lease: int):
    node = Node(virtual_cluster)
    await node.fill(1024)
    for steps in range(4):
        tracemalloc.start()
        try:
            with cyclic_garbage() as garbage:
                uncharged = [
                    tracemalloc.get_traced_memory()[0] - node.scheduler.held_bytes
                    async for _ in reset_after(node, LockRequest(name=NAME, lease=lease), steps)
                ]
        finally:
            tracemalloc.stop()
        kept_by_the_store = uncharged[-1]
        assert (max(uncharged) - kept_by_the_store < CALLS * 4096, garbage) == (True, {}), (steps, uncharged)


@either_lease
async def test_cleanups_enter_the_log_through_the_write_window(virtual_cluster: VirtualCluster, lease: int):
    node = Node(virtual_cluster)
    await node.fill(1024)
    node.scheduler.writes._latency_s = math.inf  # or the results that are kept back would widen the window
    await node.write(entry(put((name := bytes(50_000)) + b"/holder")))
    async for _ in reset_after(node, LockRequest(name=name, lease=lease), 12):
        assert sum(write.size_bytes for write in node.node._writes) < 3 << 20
    assert node.node.store.range(get(name + b"/", name + b"0", count_only=True)).count == 1
