"""Nodes that start on an empty directory, as they do before their volume is mounted.

`unmount` and `mount` exchange a node's directory by renaming it. As in a container, the node cannot see that a volume
is missing.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from kvclient import KvError

from kvstore.acceptor_log.errors import DirectoryUnusable
from kvstore.admin.restore import hold_for_restore, restore, write_backup
from tests.virtual.faulty import FaultyCluster
from tests.waiting import until

pytestmark = pytest.mark.long


@asynccontextmanager
async def running(tmp_path: Path, *, nodes: int = 3, **settings: Any) -> AsyncIterator[FaultyCluster]:
    """Yield a cluster that has one key. The settings apply from the next start of each node, as after an upgrade."""
    async with FaultyCluster(tmp_path, nodes=nodes) as cluster:
        await cluster.client().put("key", "value")
        cluster.settings.update(settings)
        yield cluster


async def unmount(cluster: FaultyCluster, *node_ids: int) -> None:
    """Stop nodes, and start them on empty directories."""
    await cluster.terminate(*node_ids)
    for node_id in node_ids:
        directory = cluster.node_dir(node_id)
        directory.rename(directory.with_suffix(".volume"))
        directory.mkdir()
        cluster.start(node_id)


def mount(cluster: FaultyCluster, *node_ids: int) -> None:
    for directory in map(cluster.node_dir, node_ids):
        directory.rename(directory.with_suffix(".hidden"))
        directory.with_suffix(".volume").rename(directory)


async def assert_waiting(cluster: FaultyCluster, *node_ids: int) -> None:
    """Check that the nodes write nothing, and tell clients which file they are waiting for."""
    await asyncio.sleep(10)
    for node_id in node_ids:
        assert not list(cluster.node_dir(node_id).iterdir())
        with pytest.raises(KvError, match=str(cluster.node_dir(node_id) / "init")):
            await cluster.client(node_id, timeout=2).get("key")


async def assert_serving(cluster: FaultyCluster, *node_ids: int) -> None:
    await cluster.settled(*node_ids)
    for node_id in node_ids:
        assert (await cluster.client(node_id).get("key")).value == b"value"


@pytest.mark.parametrize("auto_join", [False, True])
@pytest.mark.parametrize("nodes", [1, 3])
async def test_nodes_wait_for_their_volumes(tmp_path: Path, nodes: int, auto_join: bool) -> None:
    async with running(tmp_path, nodes=nodes, require_init=True, auto_join=auto_join) as cluster:
        await unmount(cluster, *cluster.node_ids)
        await assert_waiting(cluster, *cluster.node_ids)
        mount(cluster, *cluster.node_ids)
        await assert_serving(cluster, *cluster.node_ids)


async def test_files_of_an_unfinished_first_start_are_no_permission(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        await cluster.terminate(*cluster.node_ids)
        for node_id in cluster.node_ids:  # each node waits alone for the other initial members
            await unmount(cluster, node_id)
            await until((cluster.node_dir(node_id) / "state.db").exists)
            await cluster.terminate(node_id)
        cluster.settings["require_init"] = True
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        with pytest.raises(KvError, match="/init"):
            await cluster.client(timeout=10).get("key")


async def test_first_node_of_a_grown_cluster_founds_no_second_cluster(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=1) as cluster:
        await cluster.add()
        await cluster.add()
        cluster.settings["require_init"] = True
        await unmount(cluster, 1)
        await assert_waiting(cluster, 1)


async def test_init_file_permits_one_new_cluster(tmp_path: Path) -> None:
    async with running(tmp_path, require_init=True) as cluster:
        await unmount(cluster, 1, 2, 3)
        files = [cluster.node_dir(node_id) / "init" for node_id in (1, 2, 3)]
        files[0].touch()
        await assert_waiting(cluster, 2, 3)
        await cluster.kill(1)  # the permission outlasts a start that is interrupted
        cluster.start(1)
        files[1].touch()
        files[2].touch()
        await cluster.settled(1, 2, 3)
        assert await cluster.client().get("key") is None
        assert not any(file.exists() for file in files)

        files[0].touch()  # as a provisioning script does when it runs again
        await cluster.restart(1)
        assert not files[0].exists()


@pytest.mark.parametrize("is_lost", [False, True])
async def test_node_with_replace_in_its_settings_waits(tmp_path: Path, is_lost: bool) -> None:
    async with running(tmp_path, require_init=True) as cluster:
        cluster.node_settings[3] = {"replace": True}
        await unmount(cluster, 3)
        await assert_waiting(cluster, 3)
        if is_lost:
            (cluster.node_dir(3) / "init").touch()
        else:
            mount(cluster, 3)
        await assert_serving(cluster, 3)
        assert not (cluster.node_dir(3) / "init").exists()


async def test_failed_restore_is_no_permission_to_replace_a_member(tmp_path: Path) -> None:
    async with running(tmp_path, require_init=True) as cluster:
        voters = cluster.node(1).configuration().voters
        cluster.node_settings[3] = {"replace": True}
        await unmount(cluster, 3)
        await assert_waiting(cluster, 3)
        with hold_for_restore(cluster.node_dir(3)):
            pass
        await asyncio.sleep(10)
        await cluster.terminate(3)
        cluster.start(3)
        await asyncio.sleep(10)
        assert cluster.node(1).configuration().voters == voters
        (cluster.node_dir(3) / "init").touch()
        await assert_serving(cluster, 3)


@pytest.mark.parametrize("has_init_file", [False, True])
async def test_restored_directories_need_no_init_file(tmp_path: Path, has_init_file: bool) -> None:
    async with running(tmp_path, require_init=True) as cluster:
        await cluster.terminate(1, 2, 3)
        backup = tmp_path / "backup.db"
        write_backup(Path(shutil.copy(cluster.node_dir(1) / "state.db", tmp_path)), backup)
        await unmount(cluster, 1, 2, 3)
        await assert_waiting(cluster, 1, 2, 3)  # a restore that fails early leaves the directories like this
        for node_id in (1, 2, 3):
            directory = cluster.node_dir(node_id)
            if has_init_file:
                await cluster.terminate(node_id)
                (directory / "init").touch()
            with hold_for_restore(directory):
                await asyncio.sleep(1)
                restore(backup, directory)
                await asyncio.sleep(1)
            await asyncio.sleep(1)
            await cluster.terminate(node_id)
            cluster.start(node_id)
        await assert_serving(cluster, 1, 2, 3)


@pytest.mark.parametrize("auto_join", [False, True])
async def test_missing_directory_is_an_error(tmp_path: Path, auto_join: bool) -> None:
    async with running(tmp_path, require_init=True, auto_join=auto_join) as cluster:
        await cluster.terminate(3)
        shutil.rmtree(cluster.node_dir(3))
        cluster.start(3)
        assert isinstance(await cluster.failure(), DirectoryUnusable)
        await cluster.kill(3)
        assert not cluster.node_dir(3).exists()


@pytest.mark.parametrize("require_init", [False, True])
async def test_node_with_auto_join_returns_to_its_real_directory(tmp_path: Path, require_init: bool) -> None:
    async with running(tmp_path, auto_join=True, require_init=require_init) as cluster:
        first_voters = cluster.node(1).configuration().voters
        await unmount(cluster, 3)
        await assert_serving(cluster, 3)
        assert cluster.node(1).configuration().voters != first_voters, "the node has not replaced itself"
        await cluster.client().put("later", "value")

        await cluster.terminate(3)
        mount(cluster, 3)
        cluster.start(3)
        await asyncio.sleep(10)
        await assert_serving(cluster, 3)
        assert (await cluster.client(3).get("later")).value == b"value"


async def test_majority_that_has_replaced_itself_waits_for_a_hidden_directory(tmp_path: Path, caplog) -> None:
    async with running(tmp_path, auto_join=True) as cluster:
        caplog.set_level("INFO")
        for node_id in (2, 3):
            await unmount(cluster, node_id)
            await assert_serving(cluster, node_id)
        await cluster.terminate(2, 3)
        mount(cluster, 2, 3)
        cluster.start(2)
        cluster.start(3)
        await asyncio.sleep(60)
        with pytest.raises(KvError):
            await cluster.client(timeout=5).put("key", "lost")
        assert not [record for record in caplog.records if "delete" in str(vars(record).get("reason"))]

        # This is the remedy in docs/operate/membership.md.
        await cluster.terminate(2)
        directory = cluster.node_dir(2)
        directory.rename(directory.with_suffix(".volume"))
        directory.with_suffix(".hidden").rename(directory)
        cluster.start(2)
        await asyncio.sleep(30)
        await assert_serving(cluster, 1, 2, 3)
        await cluster.terminate(2)
        mount(cluster, 2)
        cluster.start(2)
        await asyncio.sleep(10)
        await assert_serving(cluster, 1, 2, 3)


async def test_empty_file_is_no_data(tmp_path: Path) -> None:
    """A slow copy into the directory begins with such a file."""
    async with running(tmp_path, nodes=1, require_init=True) as cluster:
        await unmount(cluster, 1)
        (cluster.node_dir(1) / "acceptor.db").touch()
        await asyncio.sleep(10)
        with pytest.raises(KvError, match="has no data"):
            await cluster.client(timeout=2).put("key", "lost")
