"""Restoring real nodes from a backup, and its effect on clients that stay connected to the same addresses.

A *pipelined* client (the default) sends its requests over one gRPC stream and opens its own session. Other clients use
etcd's unary RPCs, and their writes share a session that the node opens.
"""

import asyncio
import shutil
import sqlite3
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import grpc
import pytest
from kvcli.common import ExitCode
from kvclient import AsyncClient, Client, ClusterChanged, Compacted, UnknownOutcome
from kvclient._connection.session.driver import STREAM_METHOD
from kvclient.api import keep_alive
from kvclient.errors import ClusterChangedLeaseLost
from kvproto.session_pb2 import ClientBatch, Open

from kvstore.admin.restore import restore
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import connect, get_value, kv_admin, run_cluster, script_path
from tests.waiting import WAIT_S, block_until, start_task

pytestmark = pytest.mark.e2e

TTL_S = 3600


@pytest.fixture
def single_node(tmp_path: Path) -> Iterator[LocalCluster]:
    with run_cluster(tmp_path / "cluster", nodes=1) as cluster:
        yield cluster


def back_up(cluster: LocalCluster) -> Path:
    backup = cluster.data_dir / "backup.db"
    with connect(cluster, exactly_once=False) as client:
        client.put("saved", "yes")
        client.maintenance.snapshot(backup)
    return backup


def restore_all(cluster: LocalCluster, backup: Path) -> None:
    for node_id in cluster.node_ids:
        cluster.kill(node_id)
    for node_id in cluster.node_ids:
        shutil.rmtree(cluster.node_dir(node_id))
        restore(backup, cluster.node_dir(node_id))
        cluster.restart(node_id)
    cluster.wait_settled()


@pytest.mark.smoke("backup")
@pytest.mark.slow
def test_restored_cluster_keeps_history_and_revisions(tmp_path: Path) -> None:
    backup = tmp_path / "backup.db"
    with run_cluster(tmp_path / "old") as cluster, connect(cluster) as client:
        client.put("key", "first")
        revision = client.put("key", "second").revision
        kv_admin("backup", cluster.endpoint(1), backup)
        client.put("key", "after the backup")
    for node_id in cluster.node_ids:
        kv_admin("restore", backup, "--bump-revision", 0, "--data-dir", tmp_path / "new" / str(node_id))
    with run_cluster(tmp_path / "new") as cluster, connect(cluster) as client:
        entry = client.get("key")
        assert (entry.value, entry.mod_revision) == (b"second", revision)
        assert get_value(client, "key", revision=revision - 1) == b"first"
        assert client.put("key", "third").revision == revision + 1


@pytest.mark.slow
def test_client_cannot_resume_node_owned_session(single_node: LocalCluster) -> None:
    with connect(single_node, exactly_once=False) as client, grpc.insecure_channel(single_node.endpoint(1)) as channel:
        client.put("key", "before")
        # The node has opened session 1 for that put.
        request = ClientBatch(open=Open(session=1)).SerializeToString()
        with pytest.raises(grpc.RpcError, match="cannot resume session 1"):
            list(channel.stream_stream(STREAM_METHOD)(iter([request]), timeout=WAIT_S))
        client.put("key", "after")


@pytest.mark.slow
def test_reused_session_id_does_not_acknowledge_write(single_node: LocalCluster) -> None:
    backup = back_up(single_node)
    with ExitStack() as stack:
        old = [stack.enter_context(connect(single_node, exactly_once=mode)) for mode in (True, True, True, False)]
        for client in old:
            client.put("old", "lost")
        restore_all(single_node, backup)
        with connect(single_node) as new:  # its session gets an id that was in use before the restore
            new.put("new", "1")
            new.put("new", "2")
            for number, client in enumerate(old):
                with pytest.raises(ClusterChanged) as caught:
                    client.put(f"key{number}", "rejected")
                assert not isinstance(caught.value, UnknownOutcome)
                client.put(f"key{number}", "stored")
                assert new.get(f"key{number}").version == 1


@pytest.mark.slow
def test_write_is_stored_after_a_file_level_rollback(single_node: LocalCluster, tmp_path: Path) -> None:
    """The rollback keeps the cluster id, and `new` gets the session id that `old` had.

    Only the secret token needed to resume a session keeps `old` from resuming the session of `new`.
    """
    back_up(single_node)
    single_node.terminate(1)
    shutil.copytree(single_node.node_dir(1), tmp_path / "copy")
    single_node.restart(1)
    with connect(single_node) as old, connect(single_node) as new:
        old.put("old", "lost")
        single_node.kill(1)
        shutil.rmtree(single_node.node_dir(1))
        (tmp_path / "copy").rename(single_node.node_dir(1))
        single_node.restart(1)
        new.put("new", "1")
        new.put("new", "2")
        old.put("old", "stored")
        assert new.get("old").value == b"stored"


@pytest.mark.slow
def test_restore_fails_watches_and_increases_fencing_tokens(cluster: LocalCluster) -> None:
    backup = back_up(cluster)
    with connect(cluster) as client:
        # Fencing tokens must also increase when the same backup is restored a second time.
        for _ in range(2):
            with client.watch("key") as watch:
                assert client.put("key", "lost").revision == watch.next(timeout=WAIT_S).revision
                with client.lock("lock", TTL_S) as old:
                    pass
                restore_all(cluster, backup)
                with pytest.raises(ClusterChanged):
                    watch.next(timeout=WAIT_S)
            assert client.get("key") is None
            with client.lock("lock", TTL_S) as new:
                assert new.fencing_token > old.fencing_token
            with pytest.raises(Compacted):  # what a client that ignores the cluster id sees
                client.watch("key", start_revision=watch.revision + 1).next(timeout=WAIT_S)
        revision = client.put("key", "final").revision
    for endpoint in cluster.endpoints:
        with Client(endpoint, timeout=WAIT_S, exactly_once=False) as client:
            assert client.get("key").mod_revision == revision


@pytest.mark.slow
def test_restore_ends_leases_locks_and_elections(single_node: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leases are in the backup. Each holder has its own client, so each must detect the new cluster id itself."""
    monkeypatch.setattr(keep_alive, "RENEWALS_PER_TTL", TTL_S * 4)  # renew four times per second
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        clients = [stack.enter_context(connect(single_node)) for _ in range(5)]
        leadership = clients[0].election("election", TTL_S).campaign("me")
        holders = [leadership, clients[1].lease(TTL_S), clients[2].lock("lock", TTL_S)]
        for holder in holders:
            holder.acquire()
        leaders = clients[3].election("election").observe()
        assert next(leaders).value == b"me"
        observer = pool.submit(next, leaders)
        manually_renewed_lease = clients[4].grant_lease(TTL_S).lease_id
        command = [script_path("kv-client"), "--endpoints", single_node.endpoint(1), "--timeout", str(WAIT_S)]
        command += ["lock", "lock", "--ttl", str(TTL_S)]
        waiter = stack.enter_context(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
        stack.callback(waiter.kill)
        # The lock's holder and the waiting process each have a key under this prefix.
        block_until(lambda: clients[4].get("lock/", prefix=True).count == 2)

        restore_all(single_node, back_up(single_node))

        for holder in holders:
            assert holder.wait_until_lost(timeout=WAIT_S)
            with pytest.raises(ClusterChangedLeaseLost):
                holder.__exit__(None, None, None)
        with pytest.raises(ClusterChangedLeaseLost):
            leadership.proclaim("still me")
        clients[0].delete(leadership.key)
        assert observer.result(WAIT_S) is None
        with pytest.raises(ClusterChanged):
            clients[4].renew_lease(manually_renewed_lease)
        assert "cluster id changed" in waiter.communicate(timeout=WAIT_S)[1]
        assert waiter.returncode == ExitCode.FAILED
        for client in clients:
            client.put("key", "value", ttl=TTL_S)


@pytest.mark.slow
async def test_restore_fails_pending_write_and_lock_but_not_read(single_node: LocalCluster) -> None:
    backup = await asyncio.to_thread(back_up, single_node)
    locked = asyncio.Event()

    async def hold_lock() -> None:
        async with client.lock("lock", TTL_S):
            locked.set()
            await asyncio.sleep(WAIT_S)

    async with AsyncClient(single_node.endpoints, timeout=WAIT_S) as client:
        holder = asyncio.create_task(hold_lock())
        await locked.wait()
        await client.put("key", "lost")
        single_node.pause(1)
        write = await start_task(client.put("key", "in flight"))
        read = await start_task(client.get("key"))
        await asyncio.to_thread(restore_all, single_node, backup)
        with pytest.raises(ClusterChanged) as caught:
            await write
        assert isinstance(caught.value, UnknownOutcome)
        with pytest.raises(ClusterChangedLeaseLost):
            await holder
        assert await read is None
        await client.put("key", "stored")


@pytest.mark.slow
@pytest.mark.parametrize("is_database", [False, True])
def test_manually_copied_backup_is_rejected(single_node: LocalCluster, is_database: bool) -> None:
    backup = back_up(single_node)
    single_node.kill(1)
    if is_database:
        backup.unlink()
        with closing(sqlite3.connect(single_node.node_dir(1) / "state.db")) as connection:
            connection.execute("VACUUM INTO ?", (str(backup),))
    for file in single_node.node_dir(1).iterdir():
        file.unlink()
    backup.rename(single_node.node_dir(1) / "state.db")
    single_node.restart(1)
    block_until(lambda: not single_node.is_alive(1))
    assert "kv-admin restore" in single_node.log_tail(1)


@pytest.mark.slow
def test_mirror_rolls_back_with_the_cluster(single_node: LocalCluster) -> None:
    """A mirror is the client's local copy of a prefix, kept current by a watch."""
    backup = back_up(single_node)
    with connect(single_node) as client, client.mirror("") as mirror:
        assert mirror.wait_for(client.put("lost", "soon").revision)
        restore_all(single_node, backup)
        block_until(lambda: mirror == {"saved": b"yes"})
        client.put("new", "yes")
        block_until(lambda: "new" in mirror)
