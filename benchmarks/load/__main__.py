"""The load generator subprocess, which `LoadGenerator` starts with the arguments `CLIENT ENDPOINT...`.

It reads one JSON request per line from stdin, calls that method on the worker for CLIENT, and prints the result.
"""

import asyncio
import gc
import json
import sys
from collections.abc import Sequence
from typing import Any

from benchmarks import Json
from benchmarks.load.clients import ASYNC_CLIENTS, BLOCKING_CLIENTS, AsyncAdapter
from benchmarks.load.loops import ClosedLoop, Workload, fill, probe


class AsyncWorker:
    """Runs request loops over asyncio clients, which are connected on demand and reused."""

    def __init__(self, adapter: type[AsyncAdapter], endpoints: Sequence[str]) -> None:
        self._adapter = adapter
        self._endpoints = endpoints
        self._clients: list[AsyncAdapter] = []

    async def run(self, **workload: Any) -> Json:
        """Run a workload to its end and return the result."""
        await self.start(**workload)
        return await self._load_task

    async def start(self, **workload: Any) -> None:
        """Start a workload in the background."""
        clients = await self.connect(workload["clients"])
        self._load = ClosedLoop(Workload(**workload))
        self._load_task = asyncio.create_task(self._load.run_tasks(clients))

    async def stop(self) -> Json:
        """Stop the background workload and return its result."""
        self._load.stop()
        return await self._load_task

    async def fill(self, keys: int, value_bytes: int) -> float:
        """Write every key, and return the rate in keys per second."""
        return await fill(await self.connect(2), keys=keys, value_bytes=value_bytes)

    async def start_probe(self, value_bytes: int) -> None:
        """Start open-loop puts. A library without failover gets one client per node."""
        clients = await self.connect(1 if self._adapter.fails_over else len(self._endpoints))
        self._probe_stop = asyncio.Event()
        self._probe_task = asyncio.create_task(probe(clients, self._probe_stop, value_bytes=value_bytes))

    async def stop_probe(self) -> list[float]:
        """Stop the open-loop puts and return their acknowledgement times."""
        self._probe_stop.set()
        return await self._probe_task

    async def connect(self, count: int) -> list[AsyncAdapter]:
        """Return `count` connected clients, or as many as the library allows."""
        for index in range(len(self._clients), min(count, self._adapter.max_clients)):
            client = self._adapter()
            await client.connect(self._endpoints, index)
            self._clients.append(client)
        return self._clients[:count]

    async def close(self) -> None:
        """Close all clients."""
        await asyncio.gather(*(client.close() for client in self._clients))


class BlockingWorker:
    """Runs workloads in threads that share one blocking client."""

    def __init__(self, client: Any) -> None:
        self._client = client

    async def run(self, **workload: Any) -> Json:
        """Run a workload to its end and return the result."""
        return await asyncio.to_thread(ClosedLoop(Workload(**workload)).run_threads, self._client)

    async def close(self) -> None:
        """Close the client."""
        await asyncio.to_thread(self._client.close)


async def _serve(client: str, endpoints: Sequence[str]) -> None:
    worker: Any
    if client == "watchers":
        from benchmarks.load.watchers import WatchWorker  # noqa: PLC0415 - its protobuf modules conflict with aetcd's

        worker = WatchWorker(endpoints[0])
    elif client in BLOCKING_CLIENTS:
        worker = BlockingWorker(BLOCKING_CLIENTS[client](endpoints))
    else:
        worker = AsyncWorker(ASYNC_CLIENTS[client], endpoints)
        await worker.connect(1)
    gc.freeze()  # Keep the imported libraries out of garbage collections during measurements.
    try:
        print(json.dumps("ready"), flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            method, arguments = json.loads(line)
            print(json.dumps(await getattr(worker, method)(**arguments)), flush=True)
    finally:
        await worker.close()


if __name__ == "__main__":
    asyncio.run(_serve(sys.argv[1], sys.argv[2:]))
