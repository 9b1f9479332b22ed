"""The load generator worker for watch benchmarks.

Each value starts with the time of its put on the system-wide monotonic clock, so that a watcher in another process can
compute the event's latency. The worker uses raw gRPC to keep client overhead low.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, Literal

import grpc.aio
from kvproto.etcd.rpc_pb2 import PutRequest, WatchCreateRequest, WatchRequest, WatchResponse

from benchmarks import Json
from benchmarks.load.clients import KEY_FORMAT
from benchmarks.load.loops import summarize_latencies

_CHANNELS: Final = 8
_TIMEOUT_S: Final = 60.0


class WatchWorker:
    """Creates watches or sends timestamped puts through one endpoint."""

    def __init__(self, endpoint: str) -> None:
        # Channels with equal options would share one connection.
        self._channels: list[Any] = [
            grpc.aio.insecure_channel(endpoint, options=(("benchmark.channel", index),)) for index in range(_CHANNELS)
        ]
        self._readers: list[asyncio.Task[None]] = []
        self._watch_count = 0
        self._latencies: list[float] = []
        self._last_latency_by_watch: dict[tuple[int, int], float] = {}

    async def watch(self, streams: int, per_stream: int, mode: Literal["distinct_keys", "same_key", "prefix"]) -> None:
        """Create watches and wait until the server has confirmed all of them."""
        for stream in range(streams):
            requests = [
                WatchCreateRequest(key=b"key-", range_end=b"key.")
                if mode == "prefix"
                else WatchCreateRequest(key=KEY_FORMAT % (index if mode == "distinct_keys" else 0))
                for index in range(stream * per_stream, (stream + 1) * per_stream)
            ]
            self._readers.append(asyncio.create_task(self._read_stream(stream, requests)))
        await self._wait_until(lambda: self._watch_count == streams * per_stream)

    async def collect_events(self, count: int) -> Json:
        """Wait for `count` events, then return and reset their latency statistics.

        `final_lag_ms` is the highest latency among the last events of all watches.
        """
        await self._wait_until(lambda: len(self._latencies) >= count)
        latencies, self._latencies = self._latencies, []
        final_lag_s, self._last_latency_by_watch = max(self._last_latency_by_watch.values()), {}
        return {"events": len(latencies), **summarize_latencies(latencies), "final_lag_ms": final_lag_s * 1000}

    async def put(self, *, count: int, per_second: float, keys: int, value_bytes: int, first_key: int = 0) -> Json:
        """Send timestamped puts at a fixed rate. Return the achieved rate and the puts' latencies."""
        rpc = self._channels[0].unary_unary("/etcdserverpb.KV/Put")

        async def time_put(key: int) -> float:
            start_ns = time.monotonic_ns()
            value = start_ns.to_bytes(8, "big").ljust(value_bytes, b"v")
            await rpc(PutRequest(key=KEY_FORMAT % key, value=value).SerializeToString())
            return (time.monotonic_ns() - start_ns) / 1e9

        start, tasks = time.monotonic(), []
        for index in range(count):
            await asyncio.sleep(max(0.0, start + index / per_second - time.monotonic()))
            tasks.append(asyncio.create_task(time_put(first_key + index % keys)))
        latencies = await asyncio.gather(*tasks)
        return {"per_second": count / (time.monotonic() - start), **summarize_latencies(latencies)}

    async def close(self) -> None:
        """Cancel the watches and close the channels."""
        for task in self._readers:
            task.cancel()
        await asyncio.gather(*self._readers, return_exceptions=True)
        await asyncio.gather(*(channel.close() for channel in self._channels))

    async def _read_stream(self, stream: int, requests: Sequence[WatchCreateRequest]) -> None:
        call = self._channels[stream % _CHANNELS].stream_stream("/etcdserverpb.Watch/Watch")()
        for request in requests:
            await call.write(WatchRequest(create_request=request).SerializeToString())
        while data := await call.read():  # grpc.aio.EOF is falsy.
            now = time.monotonic()
            response = WatchResponse.FromString(data)
            self._watch_count += response.created
            for event in response.events:
                latency = now - int.from_bytes(event.kv.value[:8], "big") / 1e9
                self._latencies.append(latency)
                self._last_latency_by_watch[stream, response.watch_id] = latency

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + _TIMEOUT_S
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError(f"timed out with {self._watch_count} watches and {len(self._latencies)} events")
            await asyncio.sleep(0.01)
