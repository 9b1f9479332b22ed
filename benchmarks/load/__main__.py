"""The load generator subprocess, which `LoadGenerator` starts with the arguments `CLIENT ENDPOINT...`.

It reads one JSON workload per line from stdin, runs it through CLIENT, and prints the result.
The load is a closed loop: each task sends its next request once the previous one has finished.
"""

import asyncio
import gc
import json
import sys
from collections.abc import Sequence

from benchmarks.load.clients import ASYNC_CLIENTS
from benchmarks.load.loops import ClientWorkload, ClosedLoop


async def _serve(library: str, endpoints: Sequence[str]) -> None:
    client = ASYNC_CLIENTS[library](endpoints)
    gc.freeze()  # Keep the imported libraries out of garbage collections during measurements.
    try:
        print(json.dumps("ready"), flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            load = ClosedLoop(ClientWorkload(**json.loads(line)))
            print(json.dumps(await load.run_tasks(client)), flush=True)
    finally:
        await client.close()


if __name__ == "__main__":
    asyncio.run(_serve(sys.argv[1], sys.argv[2:]))
