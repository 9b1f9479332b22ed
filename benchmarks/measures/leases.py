"""Leases by the hundred thousand, through a follower: granted, renewed, and left to end, each at its time."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable
from typing import Any, Final

import grpc.aio
from google.protobuf.message import Message
from kvproto.etcd import rpc_pb2 as rpc

from benchmarks.errors import BenchmarkError
from benchmarks.figures import Bench
from benchmarks.stats import percentile
from benchmarks.stores import Store
from benchmarks.stores.port import cpu_s

__all__ = ["many_leases"]

_GRANTS_IN_FLIGHT: Final = 512
_KEYS: Final = 1000
"""So many of the leases have a key: its deletion tells when they ended."""


def many_leases(store: Store, bench: Bench) -> dict[str, Any]:
    """A hundred times as many as other figures have keys."""
    count = 100 * bench.sizes.keys
    endpoint = store.leader_first()[1]
    follower = store.node_ids[store.endpoints.index(endpoint)]
    bench.steps.step(f"{count:,} leases")
    return asyncio.run(_live_and_end(endpoint, store.pid(follower), count=count, ttl_s=10 + count // 1500))


async def _live_and_end(endpoint: str, pid: int, *, count: int, ttl_s: int) -> dict[str, Any]:
    async with grpc.aio.insecure_channel(endpoint) as channel:
        client = _Client(channel, count=count, ttl_s=ttl_s)
        granted_s = await _timed(client.grant())
        busy = cpu_s(pid)
        renewed_s = await _timed(client.renew())
        cpu_us = (cpu_s(pid) - busy) / count * 1e6
        late_ms = sorted(late_s * 1000 for late_s in await client.ends())
    if late_ms[0] < 0:
        raise BenchmarkError(f"a lease ended {-late_ms[0]:.1f} ms early")
    return {
        "count": count,
        "granted_per_second": count / granted_s,
        "renewed_per_second": count / renewed_s,
        "renewal_cpu_us": cpu_us,
        "late_p50_ms": percentile(late_ms, 50),
        "late_worst_ms": late_ms[-1],
    }


class _Client:
    """Owns the leases 1 to ``count``; times are of when it sent or heard something."""

    def __init__(self, channel: grpc.aio.Channel, *, count: int, ttl_s: int) -> None:
        self._count = count
        self._ttl_s = ttl_s
        self._with_keys = range(1, count + 1, max(1, count // _KEYS))
        self._renewed_at: dict[int, float] = {}
        self._grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant", _encode, rpc.LeaseGrantResponse.FromString)
        self._put = channel.unary_unary("/etcdserverpb.KV/Put", _encode, rpc.PutResponse.FromString)
        self._keep_alive = channel.stream_stream(
            "/etcdserverpb.Lease/LeaseKeepAlive", _encode, rpc.LeaseKeepAliveResponse.FromString
        )
        self._watch = channel.stream_stream("/etcdserverpb.Watch/Watch", _encode, rpc.WatchResponse.FromString)

    async def grant(self) -> None:
        lease_ids = iter(range(1, self._count + 1))

        async def some() -> None:
            for lease_id in lease_ids:
                await self._grant(rpc.LeaseGrantRequest(ID=lease_id, TTL=self._ttl_s))
                if lease_id in self._with_keys:
                    await self._put(rpc.PutRequest(key=b"leased/%d" % lease_id, lease=lease_id))

        await asyncio.gather(*(some() for _ in range(_GRANTS_IN_FLIGHT)))

    async def renew(self) -> None:
        """All of them, on one stream."""

        async def requests() -> AsyncIterator[rpc.LeaseKeepAliveRequest]:
            for lease_id in range(1, self._count + 1):
                self._renewed_at[lease_id] = time.monotonic()
                yield rpc.LeaseKeepAliveRequest(ID=lease_id)

        async for response in self._keep_alive(requests()):
            if self._ttl_s != response.TTL:
                raise BenchmarkError(f"lease {response.ID} ended before it was renewed: this machine is too slow")

    async def ends(self) -> list[float]:
        """How long after its time each key went, in seconds."""

        async def requests() -> AsyncIterator[rpc.WatchRequest]:
            wanted = rpc.WatchCreateRequest(key=b"leased/", range_end=b"leased0", start_revision=1)
            wanted.filters.append(rpc.WatchCreateRequest.NOPUT)
            yield rpc.WatchRequest(create_request=wanted)

        late_s: list[float] = []
        async for response in self._watch(requests()):
            now = time.monotonic()
            for event in response.events:
                lease_id = int(event.kv.key.removeprefix(b"leased/"))
                late_s.append(now - self._renewed_at[lease_id] - self._ttl_s)
            if len(late_s) == len(self._with_keys):
                return late_s
        raise BenchmarkError(f"the watch ended after {len(late_s)} of {len(self._with_keys)} leases")


async def _timed(work: Awaitable[None]) -> float:
    begun = time.monotonic()
    await work
    return time.monotonic() - begun


def _encode(message: Message) -> bytes:
    return message.SerializeToString()
