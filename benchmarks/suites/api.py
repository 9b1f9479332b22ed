"""Benchmarks of watches, leases and MVCC compaction."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from statistics import median
from typing import Any, Final

import grpc.aio
from kvclient import Client
from kvproto.etcd import rpc_pb2 as rpc

from benchmarks import BenchmarkError, Json
from benchmarks.clusters import Cluster
from benchmarks.harness import MB, Benchmark, Harness, Row, Suite, compare_put_p99, compare_samples
from benchmarks.load.loops import summarize_latencies

_WATCH_STREAMS: Final = 100
_FIRST_UNWATCHED_KEY: Final = 1 << 24
_GRANTS_IN_FLIGHT: Final = 512
_LEASES_WITH_KEYS: Final = 1000
_REVISIONS_PER_KEY: Final = 10


def _measure_watches(harness: Harness) -> Json:
    """Measure event latency, memory and CPU time with all watches on the leader."""
    settings, cluster = harness.settings, harness.start_cluster()
    leader, watches = str(cluster.find_leader()), 10 * settings.keys
    per_stream = watches // _WATCH_STREAMS
    puts: Json = {"count": int(200 * settings.seconds), "per_second": 200, "value_bytes": settings.value_bytes}
    unwatched_puts = puts | {"keys": 100, "first_key": _FIRST_UNWATCHED_KEY}
    writer, background_writer = (harness.start_generator(cluster, "watchers") for _ in range(2))
    writer.call("put", **unwatched_puts | {"count": 200})  # Warm up.
    initial_rss = cluster.rss_bytes()[leader]
    data: Json = {"watches": watches, "prefix_watches": _WATCH_STREAMS}

    with closing(harness.start_generator(cluster, "watchers")) as watcher:
        watcher.call("watch", streams=_WATCH_STREAMS, per_stream=per_stream, mode="distinct_keys")
        writer.call("put", **puts, keys=watches)
        events = watcher.call("collect_events", count=puts["count"])
        data["distinct_keys"] = {"events": events, "rss_growth_bytes": cluster.rss_bytes()[leader] - initial_rss}

    with closing(harness.start_generator(cluster, "watchers")) as watcher:
        watcher.call("watch", streams=_WATCH_STREAMS, per_stream=per_stream, mode="same_key")
        rounds = []
        for _ in range(settings.rounds):
            baseline = background_writer.call("put", **unwatched_puts)
            background_writer.send("put", **unwatched_puts)
            writer.call("put", **puts | {"count": 1}, keys=1)
            events = watcher.call("collect_events", count=watches)
            rounds.append({"events": events, "baseline_puts": baseline, "puts": background_writer.receive()})
        data["same_key"] = {"rounds": rounds, "rss_growth_bytes": cluster.rss_bytes()[leader] - initial_rss}

    with closing(harness.start_generator(cluster, "watchers")) as watcher:
        watcher.call("watch", streams=_WATCH_STREAMS, per_stream=1, mode="prefix")
        count, cpu_start = int(1000 * settings.seconds), cluster.cpu_seconds()[leader]
        result = writer.call("put", count=count, per_second=1000, keys=settings.keys, value_bytes=settings.value_bytes)
        events = watcher.call("collect_events", count=count * _WATCH_STREAMS)
        cpu_us = (cluster.cpu_seconds()[leader] - cpu_start) / events["events"] * 1e6
        data["prefix"] = {"puts": result, "events": events, "cpu_us": cpu_us}

    if str(cluster.find_leader()) != leader:
        raise BenchmarkError(f"node {leader} lost leadership under the watch load")
    return data


def _summarize_watches(data: Json) -> Iterator[Row]:
    watches, events = f"{data['watches']:,} watches", data["distinct_keys"]["events"]
    latency = f"p50 {events['p50_ms']:.1f} ms, p99 {events['p99_ms']:.1f} ms"
    yield Row(f"Event latency, {watches} on distinct keys", latency, "p99 ≤ 100 ms", events["p99_ms"] <= 100)

    rounds = data["same_key"]["rounds"]
    fan_out_ms = median(result["events"]["max_ms"] for result in rounds)
    yield Row(f"Fan-out of one event to {watches}", f"{fan_out_ms:,.0f} ms", "≤ 4 s", fan_out_ms <= 4000)
    during, before = ([result[phase]["p99_ms"] for result in rounds] for phase in ("puts", "baseline_puts"))
    yield compare_samples("Put p99 during vs before the fan-out", during, before, " ms", at_most=2)

    growth_mb = max(data[mode]["rss_growth_bytes"] for mode in ("distinct_keys", "same_key")) / MB
    yield Row(f"Memory for {watches}", f"{growth_mb:.0f} MB", "< 300 MB", growth_mb < 300)

    prefix = data["prefix"]
    lag_ms = prefix["events"]["final_lag_ms"]
    label = (
        f"Lag of the slowest of {data['prefix_watches']} prefix watches at {prefix['puts']['per_second']:,.0f} puts/s"
    )
    yield Row(label, f"{lag_ms:.0f} ms, {prefix['cpu_us']:.1f} µs of CPU per event", "≤ 1 s", lag_ms <= 1000)


class _LeaseClient:
    """Manages the leases with ids 1 to `count`. Some get a key, whose deletion reveals when the lease expired."""

    def __init__(self, channel: Any, count: int) -> None:
        self._channel = channel
        self._ttl_s = 10 + count // 1500  # Long enough to grant all leases before the first expires.
        self._lease_ids = range(1, count + 1)
        self._ids_with_keys = self._lease_ids[:: max(1, count // _LEASES_WITH_KEYS)]
        self._renewed_at: dict[int, float] = {}

    async def grant_all(self) -> None:
        grant = self._channel.unary_unary("/etcdserverpb.Lease/LeaseGrant", rpc.LeaseGrantRequest.SerializeToString)
        put = self._channel.unary_unary("/etcdserverpb.KV/Put", rpc.PutRequest.SerializeToString)
        remaining_ids = iter(self._lease_ids)

        async def grant_remaining() -> None:
            for lease_id in remaining_ids:
                await grant(rpc.LeaseGrantRequest(ID=lease_id, TTL=self._ttl_s))
                if lease_id in self._ids_with_keys:
                    await put(rpc.PutRequest(key=b"leased/%d" % lease_id, lease=lease_id))

        await asyncio.gather(*(grant_remaining() for _ in range(_GRANTS_IN_FLIGHT)))

    async def renew_all(self) -> None:
        async def generate_requests() -> AsyncIterator[bytes]:
            for lease_id in self._lease_ids:
                self._renewed_at[lease_id] = time.monotonic()
                yield rpc.LeaseKeepAliveRequest(ID=lease_id).SerializeToString()

        async for message in self._channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")(generate_requests()):
            response = rpc.LeaseKeepAliveResponse.FromString(message)
            if self._ttl_s != response.TTL:
                raise BenchmarkError(f"lease {response.ID} expired before its renewal; this machine is too slow")

    async def wait_for_expiry(self) -> list[float]:
        """Return, for each key, the seconds between the end of its lease's TTL and its delete event."""
        create = rpc.WatchCreateRequest(key=b"leased/", range_end=b"leased0", start_revision=1)
        create.filters.append(rpc.WatchCreateRequest.NOPUT)
        request = rpc.WatchRequest(create_request=create).SerializeToString()
        delays_s: list[float] = []
        async for message in self._channel.stream_stream("/etcdserverpb.Watch/Watch")(iter([request])):
            now = time.monotonic()
            for event in rpc.WatchResponse.FromString(message).events:
                lease_id = int(event.kv.key.removeprefix(b"leased/"))
                delays_s.append(now - self._renewed_at[lease_id] - self._ttl_s)
            if len(delays_s) == len(self._ids_with_keys):
                return delays_s
        raise BenchmarkError(f"the watch ended after {len(delays_s)} of {len(self._ids_with_keys)} delete events")


def _measure_leases(harness: Harness) -> Json:
    """Grant leases through a follower, renew each once, and let them expire."""
    cluster = harness.start_cluster()
    return asyncio.run(_run_leases(cluster, cluster.find_follower(), count=100 * harness.settings.keys))


async def _run_leases(cluster: Cluster, node_id: int, *, count: int) -> Json:
    async with grpc.aio.insecure_channel(cluster.endpoint(node_id)) as channel:
        client, start = _LeaseClient(channel, count), time.monotonic()
        await client.grant_all()
        granted_at, cpu_start = time.monotonic(), cluster.cpu_seconds()[str(node_id)]
        await client.renew_all()
        renewed_at, cpu_end = time.monotonic(), cluster.cpu_seconds()[str(node_id)]
        delays_s = await client.wait_for_expiry()
    if min(delays_s) < 0:
        raise BenchmarkError(f"a lease expired {-min(delays_s) * 1000:.1f} ms early")
    return {
        "count": count,
        "grants_per_second": count / (granted_at - start),
        "renewals_per_second": count / (renewed_at - granted_at),
        "renewal_cpu_us": (cpu_end - cpu_start) / count * 1e6,
        "expiry_delay": summarize_latencies(delays_s),
    }


def _summarize_leases(data: Json) -> Iterator[Row]:
    yield Row(f"Grants of {data['count']:,} leases through a follower", f"{data['grants_per_second']:,.0f}/s")
    renewals = f"{data['renewals_per_second']:,.0f}/s, {data['renewal_cpu_us']:.0f} µs of CPU each"
    yield Row("Keep-alives on one stream", renewals)
    p50_ms, max_ms = data["expiry_delay"]["p50_ms"], data["expiry_delay"]["max_ms"]
    yield Row("Expiry delay beyond the TTL", f"p50 {p50_ms:,.0f} ms, maximum {max_ms:,.0f} ms", "≤ 5 s", max_ms <= 5000)


def _measure_compaction(harness: Harness) -> Json:
    """Measure the latency of a light put load while a long history is compacted."""
    cluster, keys = harness.start_cluster(), harness.settings.large_keys // _REVISIONS_PER_KEY
    generator = harness.start_generator(cluster)
    for _ in range(_REVISIONS_PER_KEY):
        harness.fill(generator, keys)
    workload = harness.settings.make_workload("put", in_flight=4, keys=keys)
    client = harness.enter_context(Client(cluster.endpoints_leader_first()))
    before = generator.run(workload)
    client.maintenance.compact(client.status()[0].revision)
    during = generator.run(workload)
    start = time.monotonic()
    client.maintenance.compact(client.status()[0].revision, physical=True, timeout=600)
    return {
        "revisions": keys * _REVISIONS_PER_KEY,
        "before_p99_ms": before["p99_ms"],
        "during_p99_ms": during["p99_ms"],
        "load_s": workload.warmup_s + workload.seconds,
        "physical_s": time.monotonic() - start,
    }


def _summarize_compaction(data: Json) -> Iterator[Row]:
    yield compare_put_p99(f"compaction of {data['revisions']:,} revisions", data)
    yield Row(f"Physical compaction, requested {data['load_s']:.0f} s later", f"{data['physical_s']:.1f} s")


SUITE: Final = Suite(
    "api",
    "Measure watches, leases and compaction.",
    {
        "watches": Benchmark(_measure_watches, _summarize_watches),
        "leases": Benchmark(_measure_leases, _summarize_leases),
        "compaction": Benchmark(_measure_compaction, _summarize_compaction),
    },
)
