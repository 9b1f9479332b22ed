"""Workloads on etcd's gRPC API, identical for kvstore and etcd.

A workload is a coroutine that prepares its data, measures one round and returns the result. Every response is decoded
and checked; an error or a wrong answer fails the benchmark. Values start with their key, so that reads can be checked.
"""

import asyncio
import itertools
import os
import random
import signal
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, TypeVar

import uvloop
from kvproto.etcd import rpc_pb2 as rpc

from benchmarks import BenchmarkError, Json
from benchmarks.clusters import Cluster
from benchmarks.load.channel import Channel
from benchmarks.load.loops import summarize_latencies
from benchmarks.packet_loss import packets_dropped
from benchmarks.settings import Settings

_CONNECTIONS: Final = 4
_ROUND_TIMEOUT_S: Final = 900  # includes writing millions of keys
_MEASUREMENT_TIMEOUT_S: Final = 60
_OBJECT_BYTES: Final = 2_000
"""The value size that stands for a Kubernetes object."""
_PAGE_KEYS: Final = 500
_TXN_PUTS: Final = 100
_WATCH_STREAMS: Final = 20
_LEASE_TTL_S: Final = 3_600
_SCATTER_PRIME: Final = 2_654_435_761  # multiplying by it modulo n permutes the numbers below n
_PROBE_INTERVAL_S: Final = 0.01
_FAILOVER_TIMEOUT_S: Final = 30

T = TypeVar("T")


@dataclass(frozen=True)
class Dataset:
    """The keys numbered from 0 to `count` - 1 under a prefix."""

    prefix: bytes
    count: int
    value_bytes: int

    def key(self, index: int | None = None) -> bytes:
        """Return the key with this number, by default a random one."""
        return b"%b%09d" % (self.prefix, int(random.random() * self.count) if index is None else index)

    def value(self, key: bytes) -> bytes:
        """Return the value of `key`."""
        return key + self._padding

    @cached_property
    def _padding(self) -> bytes:
        return random.Random(0).randbytes(self.value_bytes - len(self.key(0)))


def run(workload: Callable[["Runner"], Awaitable[T]], cluster: Cluster, settings: Settings) -> T:
    """Run one round of a workload against a cluster's leader, and return its result.

    Raises:
        BenchmarkError: If a request fails, a response is wrong or the round times out.
    """

    async def connect_and_run() -> T:
        with Runner(cluster, settings) as runner:
            runner.channels += [await runner.connect(leader) for _ in range(_CONNECTIONS)]
            return await asyncio.wait_for(workload(runner), _ROUND_TIMEOUT_S)

    leader = cluster.leader()
    try:
        return uvloop.run(connect_and_run())
    except (BenchmarkError, OSError) as error:
        for node_id in cluster.node_ids:
            cluster.check_alive(node_id)  # If a node crashed, report that instead of the lost connection.
        raise BenchmarkError(f"{cluster.name}: {str(error) or 'timed out'}") from error


class Runner(ExitStack):
    """The connections and measuring loops of one round. `channels` are connections to the leader."""

    def __init__(self, cluster: Cluster, settings: Settings) -> None:
        super().__init__()
        self.cluster = cluster
        self.settings = settings
        self.channels: list[Channel] = []
        self._node_channels: dict[int, Channel] = {}  # reused, so that no TLS handshake falls into a measurement

    async def connect(self, node_id: int) -> Channel:
        """Open a connection that lasts until the end of the round."""
        host, port = self.cluster.endpoint(node_id).split(":")
        _, channel = await asyncio.get_running_loop().create_connection(
            Channel, host, int(port), ssl=self.cluster.tls_context
        )
        self.callback(channel.close)
        return channel

    async def write(self, data: Dataset, indexes: range | None = None) -> int:
        """Write some or all keys of a dataset in scattered order, 100 per transaction. Return their number."""
        indexes = range(data.count) if indexes is None else indexes
        keys = (data.key(indexes[i * _SCATTER_PRIME % len(indexes)]) for i in range(len(indexes)))

        async def write_batches(channel: Channel) -> None:
            while batch := list(itertools.islice(keys, _TXN_PUTS)):
                request = rpc.TxnRequest()
                for key in batch:
                    put = request.success.add().request_put
                    put.key, put.value = key, data.value(key)
                response = rpc.TxnResponse.FromString(await channel.call("KV/Txn", request))
                check(response.succeeded and len(response.responses) == len(batch), "a batch of puts")

        await asyncio.gather(*map(write_batches, self.channels * 2))
        return len(indexes)

    async def write_missing_keys(self, data: Dataset) -> Dataset:
        """Write those keys of a dataset that no earlier round has written, and return the dataset."""
        if (existing := self.cluster.key_counts[data.prefix]) < data.count:
            await self.write(data, range(existing, data.count))
            self.cluster.key_counts[data.prefix] = data.count
            self.cluster.wait_serving()  # Let followers catch up, or the next read from one could time out.
        return data

    async def wait_until_nodes_caught_up(self) -> int:
        """Wait until every node has applied all writes, and return the revision."""
        for node_id in self.cluster.node_ids:
            if node_id not in self._node_channels:
                self._node_channels[node_id] = await self.connect(node_id)
            # A linearizable read of any key returns only once the node has caught up.
            response = await _range(self._node_channels[node_id], rpc.RangeRequest(key=b"missing"))
        return response.header.revision

    async def measure(self, work: Awaitable[int]) -> Json:
        """Return the rate and the CPU time per operation of `work`, which returns its number of operations."""
        await self.wait_until_nodes_caught_up()
        server_s, client_s, start = self.cluster.total_cpu_seconds(), time.process_time(), time.perf_counter()
        count = await asyncio.wait_for(work, _MEASUREMENT_TIMEOUT_S)
        elapsed_s, client_s = time.perf_counter() - start, time.process_time() - client_s
        await self.wait_until_nodes_caught_up()  # Count the CPU time that lagging followers still need for this round.
        return {
            "per_second": count / elapsed_s,
            "server_cpu_us": (self.cluster.total_cpu_seconds() - server_s) / count * 1e6,
            "client_cpu_us": client_s / count * 1e6,
        }

    async def repeat(
        self, step: Callable[[Channel], Awaitable[object]], *, in_flight: int, operations_per_step: int = 1
    ) -> Json:
        """Measure `in_flight` workers that each repeat `step`, which counts as `operations_per_step` operations.

        The workers are spread over `channels`. If there are more channels than workers, each uses several in turn.
        """
        latencies_s: list[float] = []

        async def work(worker: int, deadline: float) -> None:
            for channel in itertools.cycle(self.channels[worker % len(self.channels) :: in_flight]):
                start = time.perf_counter()
                await step(channel)
                latencies_s.append((now := time.perf_counter()) - start)
                if now >= deadline:
                    return

        async def run_for(seconds: float) -> int:
            latencies_s.clear()
            deadline = time.perf_counter() + seconds
            await asyncio.gather(*(work(worker, deadline) for worker in range(in_flight)))
            return len(latencies_s) * operations_per_step

        await run_for(self.settings.warmup_s)
        return await self.measure(run_for(self.settings.seconds)) | summarize_latencies(latencies_s)


def check(is_correct: object, request: str) -> None:
    """Fail the benchmark unless the response to `request` is correct."""
    if not is_correct:
        raise BenchmarkError(f"wrong response to {request}")


def default_dataset(settings: Settings, count: int | None = None) -> Dataset:
    """Return the keys that plain puts and gets use, by default `settings.keys` of them."""
    return Dataset(b"key-", count or settings.keys, settings.value_bytes)


async def through_follower(workload: Callable[[Runner], Awaitable[T]], runner: Runner) -> T:
    """Run a workload with its `channels` connected to a follower instead of the leader."""
    follower = await asyncio.to_thread(runner.cluster.find_follower)
    runner.channels = [await runner.connect(follower) for _ in range(_CONNECTIONS)]
    return await workload(runner)


async def over_all_nodes(workload: Callable[[Runner], Awaitable[T]], runner: Runner, *, connections: int) -> T:
    """Run a workload with that many `channels`, spread evenly over the nodes. Every node gets at least one."""
    node_ids = runner.cluster.node_ids
    targets = itertools.islice(itertools.cycle(node_ids), max(connections, len(node_ids)))
    runner.channels = [await runner.connect(node_id) for node_id in targets]
    return await workload(runner)


# Writes


async def _put(channel: Channel, data: Dataset, lease: int = 0) -> None:
    key = data.key()
    response = await channel.call("KV/Put", rpc.PutRequest(key=key, value=data.value(key), lease=lease))
    check(rpc.PutResponse.FromString(response).header.revision > 1, "a put")


async def _grant(channel: Channel) -> int:
    encoded = await channel.call("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=_LEASE_TTL_S))
    response = rpc.LeaseGrantResponse.FromString(encoded)
    check(response.ID and response.TTL == _LEASE_TTL_S, "a lease grant")
    return response.ID


async def _prepare_updates(runner: Runner, data: Dataset) -> Callable[[Channel], Awaitable[None]]:
    """Return a function that updates a key as Kubernetes does. Concurrent calls use different keys."""
    request = rpc.RangeRequest(key=data.key(0), range_end=data.key(data.count), keys_only=True)
    kvs = list((await _range(runner.channels[0], request)).kvs)
    idle = deque((kv.key, kv.mod_revision) for kv in random.sample(kvs, len(kvs)))

    async def update(channel: Channel) -> None:
        key, revision = idle.popleft()
        txn = rpc.TxnRequest()
        txn.compare.add(key=key, target=rpc.Compare.MOD, mod_revision=revision)
        txn.success.add(request_put=rpc.PutRequest(key=key, value=data.value(key)))
        txn.failure.add().request_range.key = key
        response = rpc.TxnResponse.FromString(await channel.call("KV/Txn", txn))
        check(response.succeeded and response.header.revision > revision, "a compare-and-put")
        idle.append((key, response.header.revision))

    return update


async def puts(runner: Runner, *, in_flight: int = 256) -> Json:
    """Overwrite random keys."""
    data = await runner.write_missing_keys(default_dataset(runner.settings))
    return await runner.repeat(lambda channel: _put(channel, data), in_flight=in_flight)


async def large_puts(runner: Runner) -> Json:
    """Write values of 100 kB."""
    data = Dataset(b"large/", runner.settings.keys, 100_000)
    return await runner.repeat(lambda channel: _put(channel, data), in_flight=8)


async def transactions(runner: Runner, *, in_flight: int = 64) -> Json:
    """Run transactions that put a key if its revision is unchanged, and otherwise get it."""
    data = await runner.write_missing_keys(Dataset(b"txn/", max(runner.settings.keys, in_flight), _OBJECT_BYTES))
    return await runner.repeat(await _prepare_updates(runner, data), in_flight=in_flight)


async def leased_puts(runner: Runner) -> Json:
    """Put random keys, each with one of 16 leases."""
    data = replace(default_dataset(runner.settings), prefix=b"leased/")
    leases = await asyncio.gather(*(_grant(runner.channels[0]) for _ in range(16)))
    return await runner.repeat(lambda channel: _put(channel, data, random.choice(leases)), in_flight=64)


async def lease_grants(runner: Runner) -> Json:
    """Grant leases that outlast the run."""
    return await runner.repeat(_grant, in_flight=64)


async def sustained_writes(
    runner: Runner, *, data: Dataset, delete_share: float, periods: int, period_s: float, periods_per_compaction: int
) -> Json:
    """Write random keys with one request in flight on each channel, and compact the history at regular intervals.

    As in Kubernetes, each compaction discards the history from before the previous interval. A `delete_share` of the
    requests delete their key. The result has the rate, the latencies and the size of the data for each period.
    """
    await runner.write_missing_keys(data)
    latencies_s: list[float] = []

    async def write(channel: Channel) -> None:
        while True:
            start = time.perf_counter()
            if random.random() < delete_share:
                response = await channel.call("KV/DeleteRange", rpc.DeleteRangeRequest(key=data.key()))
                check(rpc.DeleteRangeResponse.FromString(response).deleted <= 1, "a delete")
            else:
                await _put(channel, data)
            latencies_s.append(time.perf_counter() - start)

    async def compact() -> None:
        revision = 0
        while True:
            await asyncio.sleep(periods_per_compaction * period_s)
            if revision:
                await runner.channels[0].call("KV/Compact", rpc.CompactionRequest(revision=revision))
            revision = (await _range(runner.channels[0], rpc.RangeRequest(key=b"missing"))).header.revision

    results = []
    tasks = [asyncio.create_task(work) for work in (compact(), *map(write, runner.channels))]
    try:
        for _ in range(periods):
            start = time.perf_counter()
            failed, _ = await asyncio.wait(tasks, timeout=period_s, return_when=asyncio.FIRST_EXCEPTION)
            for task in failed:
                task.result()
            rate = len(latencies_s) / (time.perf_counter() - start)
            disk_bytes = max(runner.cluster.disk_bytes().values())
            results.append({"per_second": rate, **summarize_latencies(latencies_s), "disk_bytes": disk_bytes})
            latencies_s.clear()
    finally:
        for task in tasks:
            task.cancel()
    return {"period_s": period_s, "periods": results}


async def _unused_keys(runner: Runner) -> Dataset:
    """Return as many keys as one bulk load writes, under a prefix that no earlier round has used."""
    revision = await runner.wait_until_nodes_caught_up()
    return Dataset(b"bulk/%d/" % revision, runner.settings.bulk_keys, runner.settings.value_bytes)


async def bulk_load(runner: Runner) -> Json:
    """Create keys under a new prefix."""
    return await runner.measure(runner.write(await _unused_keys(runner)))


async def range_delete(runner: Runner) -> Json:
    """Delete a prefix with one request."""
    data = await runner.write_missing_keys(await _unused_keys(runner))

    async def delete() -> int:
        request = rpc.DeleteRangeRequest(key=data.key(0), range_end=data.key(data.count))
        response = rpc.DeleteRangeResponse.FromString(await runner.channels[0].call("KV/DeleteRange", request))
        check(response.deleted == data.count, "a range delete")
        return data.count

    return await runner.measure(delete())


# Reads


async def _range(channel: Channel, request: rpc.RangeRequest) -> rpc.RangeResponse:
    return rpc.RangeResponse.FromString(await channel.call("KV/Range", request))


async def _get(channel: Channel, data: Dataset) -> None:
    key = data.key()
    kvs = (await _range(channel, rpc.RangeRequest(key=key))).kvs
    check(kvs and kvs[0].value == data.value(key), "a get")


async def _list(channel: Channel, data: Dataset, indexes: range, *, limit: int = 0, revision: int = 0) -> None:
    """Read a range, and check its size, its first and last entry and a random one."""
    start, end = data.key(indexes.start), data.key(indexes.stop)
    response = await _range(channel, rpc.RangeRequest(key=start, range_end=end, limit=limit, revision=revision))
    expected = indexes[: limit or None]
    check((response.count, len(response.kvs)) == (len(indexes), len(expected)), "a range")
    for position in (0, random.randrange(len(expected)), -1):
        kv = response.kvs[position]
        check(kv.value == data.value(data.key(expected[position])), "a range")
        check(kv.mod_revision <= (revision or response.header.revision), "a range at a revision")


async def _page(channel: Channel, data: Dataset, revision: int = 0) -> None:
    first = random.randint(0, data.count - _PAGE_KEYS)
    await _list(channel, data, range(first, data.count), limit=_PAGE_KEYS, revision=revision)


async def _prepare_objects(runner: Runner) -> Dataset:
    """Return the dataset for range reads, writing it if needed. `settings.listed_keys` is its number of keys."""
    return await runner.write_missing_keys(Dataset(b"objects/", runner.settings.listed_keys, _OBJECT_BYTES))


async def gets(runner: Runner, *, in_flight: int = 256) -> Json:
    """Read random keys linearizably."""
    data = await runner.write_missing_keys(default_dataset(runner.settings))
    return await runner.repeat(lambda channel: _get(channel, data), in_flight=in_flight)


async def pages(runner: Runner, *, older: bool = False) -> Json:
    """Read pages that start at random keys. With `older`, read at a revision since which 20% of the keys changed."""
    data, revision = await _prepare_objects(runner), 0
    if older:
        revision = await runner.wait_until_nodes_caught_up()
        await runner.write(data, range(0, data.count, 5))
    return await runner.repeat(lambda channel: _page(channel, data, revision), in_flight=4)


async def uncached_pages(runner: Runner) -> Json:
    """Read pages from anywhere in a large dataset, by default of a million keys.

    Each request's range is kept short, because etcd counts all keys in the range one by one, even beyond the limit.
    """
    data = await runner.write_missing_keys(default_dataset(runner.settings, runner.settings.large_key_count))

    async def read(channel: Channel) -> None:
        length = random.randint(_PAGE_KEYS, runner.settings.listed_keys)
        first = random.randint(0, data.count - length)
        await _list(channel, data, range(first, first + length), limit=_PAGE_KEYS)

    return await runner.repeat(read, in_flight=4)


async def full_lists(runner: Runner) -> Json:
    """Read a whole prefix in one response."""
    data = await _prepare_objects(runner)
    return await runner.repeat(lambda channel: _list(channel, data, range(data.count)), in_flight=1)


async def counts(runner: Runner) -> Json:
    """Count the keys under a prefix, starting at one of the first 100."""
    data = await _prepare_objects(runner)

    async def count(channel: Channel) -> None:
        first = random.randrange(100)
        request = rpc.RangeRequest(key=data.key(first), range_end=data.key(data.count), count_only=True)
        check((await _range(channel, request)).count == data.count - first, "a count")

    return await runner.repeat(count, in_flight=4)


# Watches


class _WatchStream:
    """A stream of identical watches on a dataset. Checks the revision and value of each response's last event."""

    def __init__(
        self, channel: Channel, data: Dataset, *, watches: int = 1, start_revision: int = 0, prev_kv: bool = False
    ) -> None:
        self._data, self._watches, self._prev_kv = data, watches, prev_kv
        self._last_revisions: dict[int, int] = {}
        self._events = 0
        self._changed = asyncio.Event()
        end = data.key(data.count) if data.count > 1 else b""
        create = rpc.WatchCreateRequest(key=data.key(0), range_end=end, start_revision=start_revision, prev_kv=prev_kv)
        requests = [rpc.WatchRequest(create_request=create)] * watches
        self._call = channel.call("Watch/Watch", *requests, on_message=self._on_response)
        self._call.add_done_callback(lambda _: self._changed.set())

    async def wait(self, events: int) -> int:
        """Wait until all watches exist and have received `events` events each. Return the total."""
        while len(self._last_revisions) < self._watches or self._events < events * self._watches:
            if self._call.done():
                self._call.result()
            self._changed.clear()
            await self._changed.wait()
        check(self._events == events * self._watches, "a watch: too many events")
        return self._events

    def _on_response(self, encoded: bytes) -> None:
        response = rpc.WatchResponse.FromString(encoded)
        if events := response.events:
            last, watch_id = events[-1], response.watch_id
            kv = last.kv
            check(kv.mod_revision > self._last_revisions[watch_id] and kv.value == self._data.value(kv.key), "a watch")
            if self._prev_kv:
                check(last.prev_kv.version == kv.version - 1, "a watch with prev_kv")
            self._last_revisions[watch_id] = kv.mod_revision
            self._events += len(events)
        else:
            check(response.created and not response.canceled, f"a watch: {response.cancel_reason}")
            self._last_revisions[response.watch_id] = 0
        self._changed.set()


async def watch_fan_out(runner: Runner) -> Json:
    """Put a key that has many watches. Each put waits for the previous one's events, to prevent event batching."""
    # `settings.keys` serves here as the total number of watches, which are divided evenly among the streams.
    data, watches = replace(await _unused_keys(runner), count=1), runner.settings.keys // _WATCH_STREAMS
    streams = [_WatchStream(runner.channels[i % _CONNECTIONS], data, watches=watches) for i in range(_WATCH_STREAMS)]
    await asyncio.gather(*(stream.wait(0) for stream in streams))
    put_counts = itertools.count(1)

    async def put_and_wait(channel: Channel) -> None:
        await _put(channel, data)
        count = next(put_counts)
        for stream in streams:
            await stream.wait(count)

    return await runner.repeat(put_and_wait, in_flight=1, operations_per_step=watches * _WATCH_STREAMS)


async def watch_replay(runner: Runner, *, prev_kv: bool = False) -> Json:
    """Replay past events to a watch: the creation of many keys or, with `prev_kv`, an update of every 2 kB object."""
    if prev_kv:
        data = await _prepare_objects(runner)
        start = await runner.wait_until_nodes_caught_up() + 1
        await runner.write(data)
    else:
        data = await runner.write_missing_keys(
            Dataset(b"replay/", 4 * runner.settings.bulk_keys, runner.settings.value_bytes)
        )
        first = (await _range(runner.channels[0], rpc.RangeRequest(key=data.key(0)))).kvs[0]
        # Start a little earlier, because concurrent transactions may have committed before the one with key 0.
        start = max(1, first.create_revision - 100)

    async def replay() -> int:
        return await _WatchStream(runner.channels[0], data, start_revision=start, prev_kv=prev_kv).wait(data.count)

    return await runner.measure(replay())


async def mixed(runner: Runner) -> Json:
    """Send 50% gets, 35% compare-and-puts, 14% leased puts and 1% pages, with four `prev_kv` watches open."""
    data, leased = await _prepare_objects(runner), replace(default_dataset(runner.settings), prefix=b"leased/")
    update, lease, updates = await _prepare_updates(runner, data), await _grant(runner.channels[0]), 0
    streams = [_WatchStream(channel, data, prev_kv=True) for channel in runner.channels]
    await asyncio.gather(*(stream.wait(0) for stream in streams))
    draws = itertools.cycle(random.sample(range(100), 100))

    async def send(channel: Channel) -> None:
        nonlocal updates
        if (draw := next(draws)) < 50:
            await _get(channel, data)
        elif draw < 85:
            updates += 1
            await update(channel)
        elif draw < 99:
            await _put(channel, leased, lease)
        else:
            await _page(channel, data)

    result = await runner.repeat(send, in_flight=64)
    load_end = time.perf_counter()
    await asyncio.gather(*(stream.wait(updates) for stream in streams))
    # Count the time that the watches took to catch up, so that a store gains nothing by letting them fall behind.
    result["per_second"] /= 1 + (time.perf_counter() - load_end) / runner.settings.seconds
    return result


# Failover


async def failover(runner: Runner, *, fault: signal.Signals = signal.SIGKILL, drops_packets: bool = False) -> Json:
    """Send the leader a signal, and measure the time until a new put through another node succeeds.

    With `drops_packets`, which needs `private_loopback`, the leader's kernel falls silent too.
    """
    cluster, data = runner.cluster, default_dataset(runner.settings)
    leader = cluster.leader()
    channels = [await runner.connect(node_id) for node_id in cluster.node_ids if node_id != leader]
    for channel in channels:
        await _put(channel, data)
    os.kill(cluster.pid(leader), fault)
    start = time.perf_counter()
    try:
        with packets_dropped(cluster.pid(leader)) if drops_packets else nullcontext():
            outage_s = await asyncio.wait_for(_wait_writable(channels, data), _FAILOVER_TIMEOUT_S) - start
    finally:
        if fault == signal.SIGSTOP:
            cluster.kill(leader)
    cluster.restart(leader)
    cluster.wait_serving()
    await asyncio.sleep(runner.settings.settle_s)  # Let the cluster become idle before the next round.
    return {"outage_ms": outage_s * 1000}


async def _wait_writable(channels: Sequence[Channel], data: Dataset) -> float:
    """Start a put every 10 ms, since earlier ones may hang, and return the time of the first success."""
    successes: list[float] = []
    attempts: list[asyncio.Task[None]] = []

    async def attempt(channel: Channel) -> None:
        with suppress(BenchmarkError):
            await _put(channel, data)
            successes.append(time.perf_counter())

    while not successes:
        await asyncio.sleep(_PROBE_INTERVAL_S)  # The first pause lets the signal take effect.
        attempts.append(asyncio.create_task(attempt(channels[len(attempts) % len(channels)])))
    return successes[0]
