"""Watches on real nodes deliver every event once and in order across leader changes."""

import asyncio
import itertools
from collections.abc import Sequence
from contextlib import suppress

import grpc.aio
import pytest
from kvclient import Compacted
from kvproto.etcd.rpc_pb2 import Event, WatchCreateRequest, WatchRequest, WatchResponse

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import connect, peers_of, retry
from tests.e2e.etcdctl import Etcdctl
from tests.e2e.load import WriteLoad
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
        self.prefix = prefix
        self._task = asyncio.create_task(self._run())

    async def stop_at(self, *, revision: int) -> None:
        await until(lambda: self.revision >= revision or self._task.done())
        assert not self._task.done(), self._task.result()  # raises the error that has ended the watch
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
        end = self.prefix[:-1] + bytes([self.prefix[-1] + 1])
        create = WatchCreateRequest(
            key=self.prefix, range_end=end, start_revision=self.revision + 1, progress_notify=True, prev_kv=True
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


async def test_resumed_watches_have_no_gaps_or_duplicates(short_election_timeout_cluster: LocalCluster) -> None:
    cluster = short_election_timeout_cluster
    endpoints = cluster.endpoints
    watchers = [
        ResumingWatcher(endpoints[first:] + endpoints[:first], prefix)
        for first in range(len(endpoints))
        for prefix in (b"l", b"load/", b"load/000", b"load/0001")
    ]
    puts = await asyncio.to_thread(write_during_leader_faults, cluster)
    for watcher in watchers:
        expected = [(revision, key, value) for revision, key, value in puts if key.startswith(watcher.prefix)]
        await watcher.stop_at(revision=expected[-1][0])
        assert watcher.events == expected
    assert sum(watcher.streams for watcher in watchers) > len(watchers), "no watcher had to resume"


def write_during_leader_faults(cluster: LocalCluster) -> list[tuple[int, bytes, bytes]]:
    """Write the keys `load/0000` to `load/0011`, and return every put as (revision, key, value)."""
    with WriteLoad(cluster, writers_per_node=2, key_count=12, timeout_s=WAIT_S) as load:
        for fault in (kill_and_restart, pause, LocalCluster.restart):
            load.wait_for_progress()
            fault(cluster, cluster.wait_settled())
        load.wait_for_progress()
    return load.acknowledged_puts()


def kill_and_restart(cluster: LocalCluster, node_id: int) -> None:
    cluster.kill(node_id)
    cluster.restart(node_id)


def pause(cluster: LocalCluster, node_id: int) -> None:
    """Pause the leader until another node has taken over."""
    cluster.pause(node_id)
    try:
        cluster.wait_settled()
    finally:
        cluster.resume(node_id)


@pytest.mark.needs("etcdctl")
def test_quiet_watches_survive_compaction_and_restart(cluster: LocalCluster) -> None:
    node, other = peers_of(cluster, cluster.wait_settled())
    with connect(cluster, other) as writer, connect(cluster, node) as reader:
        start = writer.put("quiet/key", "first").revision
        etcdctl, command = Etcdctl(cluster.endpoint(node)), ("watch", "--prefix", "quiet/", f"--rev={start}")
        with (
            reader.watch("quiet/", prefix=True) as watch,
            etcdctl.stream(*command, "--progress-notify") as read_line,
        ):
            assert [read_line() for _ in range(3)] == ["PUT\n", "quiet/key\n", "first\n"]
            for _ in range(3):  # nobody reads `watch` meanwhile
                writer.put("other", "1")
                writer.delete("other")
                writer.maintenance.compact(revision := writer.put("other", "2").revision)
                assert read_line() == f"progress notify: {revision}\n"
            reader.get("other")  # follows the notification on the client's connection
            cluster.kill(node)
            writer.put("quiet/key", "second")
            cluster.restart(node)
            assert next(watch).value == b"second"
            assert [read_line() for _ in range(3)] == ["PUT\n", "quiet/key\n", "second\n"]


def test_compaction_during_an_outage_ends_only_the_watch_that_missed_an_event(cluster: LocalCluster) -> None:
    node, other = peers_of(cluster, cluster.wait_settled())
    with connect(cluster, other) as writer, connect(cluster, node) as reader:
        reader.put("quiet", "first")
        reader.put("changed", "first")
        with reader.watch("quiet") as quiet, reader.watch("changed") as changed:
            cluster.kill(node)
            writer.put("changed", "missed")
            writer.put("other", "1")
            writer.maintenance.compact(writer.put("other", "2").revision)
            cluster.restart(node)
            retry(reader.get, "other")
            writer.put("quiet", "second")
            writer.put("changed", "second")
            assert next(quiet).value == b"second"
            with suppress(Compacted):  # unless the watch resumed before the node had applied the compaction
                assert next(changed).value == b"missed"
