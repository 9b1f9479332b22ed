"""Helpers for the tests of queues on the virtual clock."""

import asyncio
from contextlib import suppress

from kvclient import AsyncClient
from kvclient.recipes.worker import Claims, Worker

from kvstore.replica.cluster_clock import ClusterClock
from tests.virtual.cluster import VirtualCluster


async def start_waiting(queue) -> asyncio.Future:
    waiting = asyncio.ensure_future(queue.get())
    await asyncio.sleep(0.05)
    return waiting


def in_new_process(cluster: VirtualCluster) -> AsyncClient:
    """Return a client that shares no worker with the others."""
    client = cluster.client()
    client._connections.claims = Claims(client._connections, Worker())
    return client


async def kill(worker: AsyncClient) -> None:
    """End a client as the death of its process would: without releasing its jobs."""
    worker._connections.claims = None
    await worker.close()


class WallClocks:
    """Sets the wall clocks of a cluster's nodes, also of those that start later."""

    def __init__(self, cluster: VirtualCluster, monkeypatch) -> None:
        self._cluster = cluster
        self._errors_s = dict.fromkeys(cluster.node_ids, 0.0)
        local_ms = ClusterClock.local_ms
        monkeypatch.setattr(ClusterClock, "local_ms", lambda clock: max(0, local_ms(clock) + self._error_ms(clock)))

    def set_error(self, seconds: float, *node_ids: int) -> None:
        """Make the clocks of these nodes, or of all, show that much more than the true time."""
        self._errors_s |= dict.fromkeys(node_ids or self._errors_s, seconds)

    def _error_ms(self, clock: ClusterClock) -> int:
        for node_id, error_s in self._errors_s.items():
            with suppress(KeyError):
                if self._cluster.server(node_id)._clock is clock:
                    return int(error_s * 1000)
        return 0
