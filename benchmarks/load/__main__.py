"""The load generator subprocess, which `LoadGenerator` starts with the arguments `CLIENT ENDPOINT...`.

It reads one JSON request per line from stdin, calls that method on the worker for CLIENT, and prints the result.
The load is a closed loop: each task sends its next request once the previous one has finished.
"""

import asyncio
import gc
import json
import sys
from collections.abc import Callable, Sequence
from typing import Any

from benchmarks import Json
from benchmarks.load.clients import ASYNC_CLIENTS
from benchmarks.load.loops import ClientWorkload, ClosedLoop


class AsyncWorker:
    """Runs request loops over asyncio clients, which are connected on demand and reused."""

    def __init__(self, connect: Callable[[Sequence[str]], Any], endpoints: Sequence[str]) -> None:
        self._connect = connect
        self._endpoints = endpoints
        self._clients: list[Any] = [connect(endpoints)]

    async def run(self, **workload: Any) -> Json:
        """Run a workload to its end and return the result."""
        await self.start(**workload)
        return await self._load_task

    async def start(self, **workload: Any) -> None:
        """Start a workload in the background."""
        self._clients += [self._connect(self._endpoints) for _ in range(len(self._clients), workload["clients"])]
        clients = self._clients[: workload["clients"]]
        self._load = ClosedLoop(ClientWorkload(**workload))
        self._load_task = asyncio.create_task(self._load.run_tasks(clients))

    async def stop(self) -> Json:
        """Stop the background workload and return its result."""
        self._load.stop()
        return await self._load_task

    async def close(self) -> None:
        """Close all clients."""
        await asyncio.gather(*(client.close() for client in self._clients))


async def _serve(client: str, endpoints: Sequence[str]) -> None:
    worker = AsyncWorker(ASYNC_CLIENTS[client], endpoints)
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
