"""A fleet of services on real nodes, through every fault of the `fleet` benchmark.

In a failover, a node's services must reconnect before their leases end, so the fleet that a cluster carries is in
proportion to the machine's speed. A slow machine therefore gets a smaller one.
"""

import asyncio
import socket
import time
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.clusters import KvStoreCluster
from benchmarks.fleet.trial import FAULTS, Trial, run_trial
from benchmarks.harness import Harness, SharedClusters
from benchmarks.settings import FULL

# A 2.0 GHz Xeon with an unoptimized Python reaches 2,100 to 2,600. It carries half of each fleet, but not the whole.
FULL_SIZE_CONNECTIONS_PER_S = 5000
MEASURED_CONNECTIONS = 10_000


async def measure_connections_per_s() -> float:
    """Return how fast asyncio opens, uses and closes connections.

    No code of the product takes part, so a slower product does not get an easier test.
    """
    started_at = time.monotonic()
    for _ in range(MEASURED_CONNECTIONS):
        ends = [await asyncio.open_connection(sock=end) for end in socket.socketpair()]
        for _, writer in ends:
            writer.write(b"hello\n")
        for reader, writer in ends:
            await reader.readline()
            writer.close()
            await writer.wait_closed()
    return MEASURED_CONNECTIONS / (time.monotonic() - started_at)


@pytest.mark.release("fleet")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("full", [Trial(services=4000), Trial(services=750, is_secure=True)], ids=["plain", "secure"])
def test_fleet_loses_no_lease(tmp_path: Path, full: Trial) -> None:
    share = min(1, asyncio.run(measure_connections_per_s(), debug=False) / FULL_SIZE_CONNECTIONS_PER_S)
    trial = replace(full, services=round(share * full.services))
    print(f"{trial.services} of {full.services} services")

    with SharedClusters() as shared, Harness(FULL, tmp_path, shared, show_progress=print) as harness:
        phases = run_trial(harness, KvStoreCluster, trial)

    losses = {name: phase["lost_leases"] for name, phase in phases.items()}
    assert losses == dict.fromkeys(["start", "idle", "change", *FAULTS], 0)
    assert phases["idle"]["slots_per_second"] < 15
