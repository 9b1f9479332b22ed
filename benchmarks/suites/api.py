"""Benchmarks of leases and MVCC compaction."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final

import grpc.aio
from kvclient import Client
from kvproto.etcd import rpc_pb2 as rpc

from benchmarks import BenchmarkError, Json
from benchmarks.clusters import Cluster
from benchmarks.harness import Benchmark, Harness, Row, Suite, compare_put_p99
from benchmarks.load.loops import summarize_latencies

_GRANTS_IN_FLIGHT: Final = 512
_LEASES_WITH_KEYS: Final = 1000
_REVISIONS_PER_KEY: Final = 10


class _LeaseClient:
    """Manages the leases with ids 1 to `count`. Some get a key, whose deletion reveals when the lease expired."""

    def __init__(self, channel: Any, count: int) -> None:
        self._channel = channel
        # At 2500 grants per second or more, all leases are granted before the first expires.
        self._ttl_s = 10 + count // 2500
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
    lease_count = harness.settings.large_key_count // 10  # 100,000 in a full run
    return asyncio.run(_run_leases(cluster, cluster.find_follower(), count=lease_count))


async def _run_leases(cluster: Cluster, node_id: int, *, count: int) -> Json:
    async with grpc.aio.insecure_channel(cluster.endpoint(node_id), [("grpc.enable_http_proxy", 0)]) as channel:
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
    yield Row("Expiry delay beyond the TTL", f"p50 {p50_ms:,.0f} ms, maximum {max_ms:,.0f} ms")


def _measure_compaction(harness: Harness) -> Json:
    """Measure the latency of a light put load while a long history is compacted."""
    revisions = harness.settings.large_key_count  # As many revisions as the large-database benchmarks have keys.
    cluster, keys = harness.start_cluster(), revisions // _REVISIONS_PER_KEY
    generator = harness.start_load_generator(cluster)
    harness.write_keys(cluster, keys, times=_REVISIONS_PER_KEY)
    workload = harness.settings.client_library_workload("put", in_flight=4, keys=keys)
    client = harness.enter_context(Client(cluster.endpoints_leader_first(), shuffle_endpoints=False))
    before = generator.run(workload)
    # This call does not wait for the old revisions to be deleted, which the nodes do in the background.
    client.maintenance.compact(client.status()[0].revision)
    during = generator.run(workload)
    start = time.monotonic()
    # A physical compaction returns only when the old revisions have been deleted.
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
    "Measure leases and compaction.",
    {
        "leases": Benchmark(_measure_leases, _summarize_leases),
        "compaction": Benchmark(_measure_compaction, _summarize_compaction),
    },
)
