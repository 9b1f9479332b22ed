"""The faults of `FaultyCluster` have the effects that the outage search relies on."""

import asyncio
import itertools
from pathlib import Path

import pytest
from kvclient import KvError

from kvstore.testing.cluster import NodeFailed
from tests.virtual.disk import LOG
from tests.virtual.faulty import FaultyCluster


@pytest.mark.slow
@pytest.mark.parametrize("loses_power", [False, True])
async def test_only_a_power_loss_discards_what_is_not_synced(loses_power: bool, tmp_path: Path) -> None:
    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        client = cluster.client(exactly_once=False)
        await client.put("synced", "")
        with cluster.stalled(1, LOG):
            with pytest.raises(KvError):
                await client.put("unsynced", "", timeout=1)
            await (cluster.cut_power if loses_power else cluster.kill)(1)
        await cluster.restart(1)
        keys = [kv.key for kv in await client.get("", prefix=True)]
        assert keys == ([b"synced"] if loses_power else [b"synced", b"unsynced"])


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["pause", "cut", "delay"])
async def test_call_waits_for_the_end_of_a_fault(fault: str, tmp_path: Path) -> None:
    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        client, links = cluster.client(exactly_once=False), cluster.links(1, with_clients=True)
        await client.put("key", "old")
        faults = {
            "pause": cluster.machine(1).paused(),
            "cut": cluster.network.cut(links),
            "delay": cluster.network.slowed(links, delay_s=0.6),
        }
        with faults[fault]:
            put = asyncio.ensure_future(client.put("key", "new"))
            await asyncio.sleep(0.5)
            assert not put.done()
        await put


@pytest.mark.long
@pytest.mark.parametrize("is_leader", [False, True])
@pytest.mark.parametrize("fault", ["cut", "slow disk"])
async def test_node_that_is_killed_during_its_stop_can_start_again(fault: str, is_leader: bool, tmp_path: Path) -> None:
    """The kernel releases the ports and locks of a killed process, however far its own clean-up has come."""
    async with FaultyCluster(tmp_path) as cluster:
        for steps in itertools.count(1):
            victim = cluster.leader if is_leader else cluster.followers[0]
            faults = {
                "cut": cluster.network.cut(cluster.links(victim)),
                "slow disk": cluster.machine(victim).disk.slow(0.4),
            }
            with faults[fault]:
                stopping = asyncio.create_task(cluster.terminate(victim))
                await asyncio.sleep(0.2 * steps)
                if stopping.done():
                    break
                await cluster.kill(victim)
                await stopping
            await cluster.restart(victim)
            await cluster.settled()
        assert steps > 1


@pytest.mark.slow
async def test_exit_without_a_declared_cause_fails_the_test(tmp_path: Path) -> None:
    async def fail_a_sync() -> None:
        async with FaultyCluster(tmp_path) as cluster:
            with cluster.machine(cluster.followers[0]).disk.failing():
                await cluster.client().put("key", "value")
                await asyncio.sleep(1)

    with pytest.raises(NodeFailed, match="Input/output error"):
        await fail_a_sync()
