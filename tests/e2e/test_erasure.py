"""`kv-client compaction --erase` leaves a discarded value in no file of any node."""

import sys
from pathlib import Path
from subprocess import CompletedProcess

import pytest
from kvclient import Client, Compare, Delete, Get, KvError, Put

import kvstore
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e import fork_server
from tests.e2e.clusters import connect, kv_admin, run_cluster, server_with_prelude
from tests.e2e.test_readers import endless_reads
from tests.erasure import SECRET, files_with
from tests.waiting import block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def write_and_delete_secrets(client: Client) -> int:
    """Write the secret in every way, among keys that stay, and return the revision from which it is gone."""
    for value in (SECRET, SECRET * 20_000):  # the second fills overflow pages
        client.put("secret/put", value)
        client.put_many({f"secret/batch/{number}": value for number in range(3)})
        client.put("kept/overwritten", value)
        client.put("kept/overwritten", "harmless")
        lease = client.grant_lease(60)
        client.put("leased", value, lease=lease)
        client.revoke_lease(lease)
    # Small rows share their pages with rows that stay.
    for number in range(20):
        client.put_many({f"kept/{number}/{i}": "harmless" for i in range(20)} | {f"secret/{number}": SECRET})
    client.txn().when(Compare.value("secret/put") != SECRET).then(Put("secret/txn", SECRET)).commit()
    # A session keeps its last response.
    return client.txn().then(Get("secret/put"), Get("secret/txn"), Delete("secret/", prefix=True)).commit().revision


def compaction(endpoint: str, *arguments: object) -> CompletedProcess[str]:
    return fork_server.run([sys.executable, "-m", "kvcli", "--endpoints", endpoint, "compaction", *arguments])


def test_no_file_of_any_node_has_the_value(cluster: LocalCluster) -> None:
    with connect(cluster) as writer, connect(cluster, 2, exactly_once=False) as unary, connect(cluster) as client:
        unary.put("secret/unary", SECRET)
        revision = write_and_delete_secrets(writer)
        assert all(files_with(cluster.node_dir(node_id)) for node_id in cluster.node_ids)

        with endless_reads(cluster, 1):
            result = compaction(cluster.endpoint(3), revision, "--erase")
            assert result.returncode == 0, result.stderr
            assert files_with(cluster.data_dir) == []
        assert "backups" in result.stderr
        assert f"revision {revision}" in result.stderr

        client.put("kept/last", "harmless")
        for node_id in cluster.node_ids:
            cluster.kill(node_id)
            kv_admin("check", cluster.node_dir(node_id))
            cluster.restart(node_id)
        cluster.wait_settled()
        assert [kv.value for kv in client.range("kept/", "kept0")] == [b"harmless"] * 402
        assert files_with(cluster.data_dir) == []


# Each of the two databases is replaced with four renames.
KILL_AT_RENAME = """
import itertools, os, signal, sys
renames = itertools.count(1)
def on_event(event, arguments):
    if event == "os.rename" and ".db" in os.path.basename(arguments[0]) and "FATAL_RENAME" in os.environ:
        if next(renames) == int(os.environ["FATAL_RENAME"]):
            os.kill(os.getpid(), signal.SIGKILL)
sys.addaudithook(on_event)
"""


@pytest.mark.long
def test_kill_at_each_rename_of_a_database_loses_nothing(tmp_path: Path) -> None:
    with run_cluster(tmp_path, nodes=1, server_command=server_with_prelude(KILL_AT_RENAME)) as cluster:
        for rename in range(1, 9):
            cluster.restart(1, environment={"FATAL_RENAME": str(rename)})
            cluster.wait_settled()
            with connect(cluster) as client:
                client.put("key", SECRET)
                client.put("key", "harmless")
                client.incr("counter")
                revision = client.get("counter").mod_revision
                with pytest.raises(KvError):
                    client.maintenance.compact(revision, erase=True, timeout=3)
            block_until(lambda: not cluster.is_alive(1))

            cluster.restart(1)
            cluster.wait_settled()
            with connect(cluster) as client:
                assert [client.get(key).value for key in ("key", "counter")] == [b"harmless", b"%d" % rename]
                client.maintenance.compact(revision, erase=True)
            assert files_with(tmp_path) == []


def test_no_file_of_an_embedded_store_has_the_value(tmp_path: Path) -> None:
    with kvstore.open(tmp_path / "store") as kv:
        revision = write_and_delete_secrets(kv)
        assert files_with(tmp_path)
        kv.maintenance.compact(revision, erase=True)
        assert files_with(tmp_path) == []
        assert kv.get("kept/overwritten").value == b"harmless"
        kv.put("kept/overwritten", "new")
        assert kv.get("kept/overwritten").value == b"new"
