"""Watches on real nodes deliver every event once and in order across leader changes."""

import asyncio
import itertools
from collections.abc import Sequence

import grpc.aio
import pytest
from kvclient import AsyncClient, Put
from kvproto.etcd.rpc_pb2 import Event, WatchCreateRequest, WatchRequest, WatchResponse

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import leader_of
from tests.waiting import WAIT_S, until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

_RETRY_DELAY_S = 0.02


class ResumingWatcher:
    """A raw gRPC watch on a prefix that resumes at the next endpoint whenever its stream ends.

    `events` collects (revision, key, value), starting at revision 1.
    """

    def __init__(self, endpoints: Sequence[str], prefix: bytes) -> None:
        self.events: list[tuple[int, bytes, bytes]] = []
        self.revision = 0
        self.streams = 0
        self._endpoints = itertools.cycle(endpoints)
        self._prefix = prefix
        self._task = asyncio.create_task(self._run())

    def has_reached(self, revision: int) -> bool:
        if self._task.done():
            self._task.result()  # propagate its exception
        return self.revision >= revision

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        while True:
            async with grpc.aio.insecure_channel(next(self._endpoints)) as channel:
                call = channel.stream_stream("/etcdserverpb.Watch/Watch")()
                try:
                    await call.write(self._request().SerializeToString())
                    self.streams += 1
                    while (data := await call.read()) is not grpc.aio.EOF:
                        self._handle(WatchResponse.FromString(data))
                except grpc.RpcError:
                    await asyncio.sleep(_RETRY_DELAY_S)

    def _request(self) -> WatchRequest:
        end = self._prefix[:-1] + bytes([self._prefix[-1] + 1])
        create = WatchCreateRequest(
            key=self._prefix, range_end=end, start_revision=self.revision + 1, progress_notify=True, prev_kv=True
        )
        return WatchRequest(create_request=create)

    def _handle(self, response: WatchResponse) -> None:
        assert not response.canceled, response
        if response.created:
            return
        for event in response.events:
            assert event.type == Event.PUT, event
            assert self.revision < event.kv.mod_revision <= response.header.revision
            assert event.prev_kv.version == event.kv.version - 1
            self.events.append((event.kv.mod_revision, event.kv.key, event.kv.value))
        self.revision = response.header.revision


async def test_resumed_watches_have_no_gaps_or_duplicates(cluster: LocalCluster) -> None:
    written: dict[int, list[tuple[bytes, bytes]]] = {}
    stop = asyncio.Event()

    async def write_until_stopped(client: AsyncClient, writer: int) -> None:
        number = 0
        while not stop.is_set():
            number += 1
            pairs = [(b"%s/%d" % (name, writer), b"%d" % number) for name in (b"one", b"two")]
            if number % 3:
                written[(await client.put(*pairs[0])).revision] = pairs[:1]
            else:
                result = await client.txn().then(*(Put(key, value) for key, value in pairs)).commit()
                written[result.revision] = pairs

    endpoints = cluster.endpoints
    watchers = {
        prefix: [ResumingWatcher(endpoints[first:] + endpoints[:first], prefix) for first in range(len(endpoints))]
        for prefix in (b"one/", b"two/1", b"o", b"t")
    }
    all_watchers = [watcher for group in watchers.values() for watcher in group]
    async with AsyncClient(endpoints, timeout=WAIT_S) as client:
        writers = [asyncio.create_task(write_until_stopped(client, writer)) for writer in range(4)]
        for fault in (kill, pause, terminate):
            await wait_for_writes(written)
            await asyncio.to_thread(fault, cluster, leader_of(cluster))
        await wait_for_writes(written)
        stop.set()
        await asyncio.gather(*writers)
        last = (await client.txn().then(Put("one/1", "end"), Put("two/1", "end")).commit()).revision
        written[last] = [(b"one/1", b"end"), (b"two/1", b"end")]
    await until(lambda: all(watcher.has_reached(last) for watcher in all_watchers))

    for prefix, group in watchers.items():
        expected = [
            (r, key, value) for r, pairs in sorted(written.items()) for key, value in pairs if key.startswith(prefix)
        ]
        for watcher in group:
            assert watcher.events == expected
    assert sum(watcher.streams for watcher in all_watchers) > len(all_watchers), "no watcher had to resume"
    for watcher in all_watchers:
        await watcher.stop()


async def wait_for_writes(written: dict[int, object]) -> None:
    target = len(written) + 100
    await until(lambda: len(written) >= target)


def kill(cluster: LocalCluster, node_id: int) -> None:
    cluster.kill(node_id)
    cluster.restart(node_id)


def terminate(cluster: LocalCluster, node_id: int) -> None:
    cluster.terminate(node_id)
    cluster.restart(node_id)


def pause(cluster: LocalCluster, node_id: int) -> None:
    """Pause the leader until another node has taken over."""
    cluster.pause(node_id)
    try:
        leader_of(cluster)
    finally:
        cluster.resume(node_id)
