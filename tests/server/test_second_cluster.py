"""The founders of a cluster that has grown lose their disks, and start again with their original flags."""

import asyncio
import shutil
from pathlib import Path

import pytest
from kvclient import KvError

from kvstore.admin.restore import hold_for_restore, restore, write_backup
from kvstore.server.startup.refusals import ClusterMismatch
from tests.virtual.cluster import VirtualCluster

pytestmark = pytest.mark.long


async def grow(cluster: VirtualCluster, *, by: int) -> None:
    await cluster.client().put("key", "value")
    for _ in range(by):
        await cluster.add()


async def lose_disks(cluster: VirtualCluster, *node_ids: int) -> None:
    await cluster.kill(*node_ids)
    for node_id in node_ids:
        shutil.rmtree(cluster.node_dir(node_id))
    await asyncio.sleep(10)  # the other members slow down their dialing


async def refusal(cluster: VirtualCluster) -> ClusterMismatch:
    cluster._servers.start(cluster.config(1))
    error = await cluster.failure()
    await cluster.kill(1)
    assert isinstance(error, ClusterMismatch)
    return error


@pytest.mark.parametrize("secure", [False, True])
async def test_first_node_founds_nothing_and_its_remedy_rejoins(tmp_path: Path, secure: bool) -> None:
    async with VirtualCluster(tmp_path, nodes=1, secure=secure) as cluster:
        await grow(cluster, by=2)
        await lose_disks(cluster, 1)
        await refusal(cluster)
        (remedy,) = (await refusal(cluster)).remedies  # the first attempt has left nothing that permits a second

        cluster.settings.update(remedy.flags)
        await cluster.restart(1)
        await cluster.settled(1, 2, 3)
        assert (await cluster.client(1).get("key")).value == b"value"


@pytest.mark.parametrize("settings", [{"auto_join": True}, {"require_init": True}])
async def test_no_setting_lets_the_first_node_found_a_cluster(tmp_path: Path, settings: dict[str, bool]) -> None:
    async with VirtualCluster(tmp_path, nodes=1) as cluster:
        await grow(cluster, by=2)
        await lose_disks(cluster, 1)
        cluster.settings.update(settings)
        if "require_init" in settings:
            cluster.node_dir(1).mkdir()
            (cluster.node_dir(1) / "init").touch()
        await refusal(cluster)


async def test_restored_first_node_starts_once_the_old_members_have_stopped(tmp_path: Path) -> None:
    async with VirtualCluster(tmp_path, nodes=1) as cluster:
        await grow(cluster, by=2)
        await cluster.terminate(1)
        backup = tmp_path / "backup.db"
        write_backup(Path(shutil.copy(cluster.node_dir(1) / "state.db", tmp_path)), backup)
        await lose_disks(cluster, 1)
        with hold_for_restore(cluster.node_dir(1)):
            restore(backup, cluster.node_dir(1))
        await refusal(cluster)

        await cluster.kill(2, 3)
        await cluster.restart(1)
        assert (await cluster.client(1).get("key")).value == b"value"


async def test_three_founders_found_nothing_beside_the_added_members(tmp_path: Path) -> None:
    async with VirtualCluster(tmp_path, nodes=3) as cluster:
        await grow(cluster, by=2)
        await lose_disks(cluster, 1, 2, 3)
        for node_id in (1, 2, 3):
            cluster._servers.start(cluster.config(node_id))
            await asyncio.sleep(1)
        with pytest.raises(KvError, match="founds no cluster"):
            await cluster.client(1, 2, 3, timeout=10).get("key")

        await cluster.kill(*cluster.node_ids)
        cluster._servers.failures.clear()  # the last founder may have exited before it heard from its peers
        await cluster.restart(1, 2, 3)
        assert await cluster.client(1, 2, 3).get("key") is None


async def test_single_node_of_a_fixture_does_not_wait_for_calls(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    async with VirtualCluster(tmp_path, nodes=1) as cluster:
        assert loop.time() - started_at < 0.5
        assert not (cluster.node_dir(1) / "init").exists()
