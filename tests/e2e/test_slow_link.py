"""A follower catches up behind a token bucket filter (`tc tbf`), with each node in its own network namespace."""

import asyncio
import itertools
import json
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
from kvclient import AsyncClient

from tests.deploy.hosts import NEEDS_NAMESPACES, Host, private_network
from tests.waiting import WAIT_S

pytestmark = [*NEEDS_NAMESPACES, pytest.mark.needs("tc")]


@dataclass(frozen=True)
class Case:
    behind_mb: float
    link_mbit: float
    queue_ms: int
    writes_mbit: float
    value_bytes: int


def command(hosts: list[Host], host: Host, directory: Path) -> list[str]:
    peers = ",".join(f"{node_id}={peer.address}:2380" for node_id, peer in enumerate(hosts, 1))
    node_id = hosts.index(host) + 1
    return ["kv-server", f"--id={node_id}", f"--peers={peers}", f"--data-dir={directory}/{node_id}", "--insecure"]


async def revision_of(host: Host) -> int:
    async with AsyncClient(f"{host.address}:2379", timeout=2, exactly_once=False) as client:
        (status,) = await client.status()
    return 0 if status.error else status.revision


async def catch_up(hosts: list[Host], directory: Path, case: Case) -> tuple[float, float]:
    """Return the seconds that a follower needs, and the ratio of the bytes on its link to the bytes that it missed."""
    keys, value = (f"key{number}" for number in itertools.count()), bytes(case.value_bytes)
    for host in hosts:
        host.start(command(hosts, host, directory))
    async with asyncio.timeout(WAIT_S):
        while not all([await revision_of(host) for host in hosts]):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    async with AsyncClient([f"{host.address}:2379" for host in hosts], timeout=WAIT_S, exactly_once=False) as client:
        await client.put("first", "")
        follower = next(host for host, s in zip(hosts, await client.status(), strict=True) if s.leader != s.member_id)
    follower.kill()
    others = [f"{host.address}:2379" for host in hosts if host is not follower]
    async with AsyncClient(others, timeout=WAIT_S, exactly_once=False) as client:
        for _ in range(int(case.behind_mb * 1e6) // case.value_bytes):
            revision = (await client.put(next(keys), value)).revision
        shape = f"tbf rate {case.link_mbit}mbit burst 32kb latency {case.queue_ms}ms"
        await asyncio.to_thread(
            subprocess.run, ["tc", "qdisc", "add", "dev", follower.interface, "root", *shape.split()], check=True
        )
        follower.start(command(hosts, follower, directory))
        started_at, interval_s = time.monotonic(), 8 * case.value_bytes / (case.writes_mbit * 1e6)

        async def write() -> None:
            nonlocal revision
            for number in itertools.count():
                await asyncio.sleep(started_at + number * interval_s - time.monotonic())
                revision = (await client.put(next(keys), value)).revision

        async with asyncio.timeout(2 * WAIT_S), asyncio.TaskGroup() as tasks:
            writer = tasks.create_task(write())
            while revision > await revision_of(follower):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            writer.cancel()
    elapsed_s = time.monotonic() - started_at
    statistics = await asyncio.to_thread(
        subprocess.check_output, ["tc", "-s", "-j", "qdisc", "show", "dev", follower.interface]
    )
    link_bytes = json.loads(statistics)[0]["bytes"]
    print(f"{case}: {elapsed_s:.1f} s, {link_bytes / 2**20:.1f} MiB")
    return elapsed_s, link_bytes / (revision * case.value_bytes)


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(Case(4, 8, 400, 2, 20_000), marks=pytest.mark.slow, id="small"),
        pytest.param(Case(20, 24, 400, 7, 100_000), marks=pytest.mark.release("faults"), id="24 Mbit/s"),
        pytest.param(Case(20, 24, 400, 7, 4_000), marks=pytest.mark.release("faults"), id="small values"),
        pytest.param(Case(14, 8, 400, 2, 1_400_000), marks=pytest.mark.release("faults"), id="large values"),
        pytest.param(Case(4, 4, 3000, 1, 20_000), marks=pytest.mark.release("faults"), id="long queue"),
        pytest.param(Case(10, 24, 20, 7, 100_000), marks=pytest.mark.release("faults"), id="short queue"),
    ],
)
def test_follower_catches_up_with_little_sent_twice(tmp_path: Path, case: Case) -> None:
    with private_network(tmp_path) as network:
        hosts = [network.add_host(user="0:0", mounts={str(tmp_path): tmp_path}) for _ in range(3)]
        _, ratio = asyncio.run(catch_up(hosts, tmp_path, case))
    assert ratio < 1.3  # the headers of TCP and the layers below it add 5%
